//! Detects members whose committed history differs from this node's, and ignores them from then on.
//!
//! Raft assumes that no node forgets what it has confirmed. A member that is started from an old copy has forgotten,
//! and can form a majority with a lagging one. Neither history may then overwrite the other (`docs/adr/0061`).

use comb_storage::io::Fs;

use super::Consensus;
use crate::replication::api::NodeId;
use crate::replication::health::{Health, Point};
use crate::replication::wire::{Payload, RaftMessage};

pub(super) const REMEDY: &str = "A member was probably started from an old copy of its directory, and each history may hold \
    confirmed writes that the other lacks. Nothing is overwritten. Save the node that has no leader with `combctl backup`, \
    then restart it with an empty directory, or create a new cluster from it (docs/CLUSTER.md#diverged-histories)";

impl<F: Fs> Consensus<F> {
    pub(super) fn point(&self, index: u64) -> Option<Point> {
        let entries = &self.me.raft.log().entries;
        Some(Point { index, term: entries.term(index)?, mark: entries.mark(index) })
    }

    fn committed_point(&self, index: u64) -> Option<Point> {
        self.point(index).filter(|_| (1..=self.me.raft.committed()).contains(&index))
    }

    /// Whether a member's report contradicts this node's history.
    pub(super) fn report_diverges(&self, health: &Health) -> bool {
        let (raft, theirs) = (&self.me.raft, health.committed);
        // A leader has every entry that was committed up to its term.
        let must_have =
            raft.is_leader() && health.term <= raft.term() && theirs.index >= raft.log().entries.base().index;
        health.diverged.contains(&raft.id())
            || self.committed_point(theirs.index).is_some_and(|own| own != theirs)
            || (must_have && self.point(theirs.index) != Some(theirs))
    }

    /// Whether a leader's entries contradict committed ones, or a follower confirms entries that were never sent.
    pub(super) fn message_diverges(&self, message: &RaftMessage) -> bool {
        let raft = &self.me.raft;
        let differs = |index, term, mark: Option<_>| {
            self.committed_point(index)
                .is_some_and(|own| own.term != term || mark.is_some_and(|mark| mark != own.mark))
        };
        let mark =
            |payload: &Payload| if let Payload::Commit(commit) = payload { Some(commit.mark) } else { None };
        if message.confirms_entries() {
            return raft.is_leader() && message.term == raft.term() && message.index > raft.last_index();
        }
        message.term >= raft.term()
            && ((message.is_append()
                && message.log_term > 0
                && differs(message.index, message.log_term, None))
                || message.entries.iter().any(|entry| differs(entry.index, entry.term, mark(&entry.payload)))
                || message
                    .snapshot
                    .as_ref()
                    .is_some_and(|base| differs(base.index, base.term, Some(base.mark))))
    }

    pub(super) fn note_divergence(&mut self, id: NodeId) {
        if id != self.me.raft.id() && self.me.diverged.insert(id) {
            let member =
                self.me.raft.members().get(id).map_or_else(|| id.to_string(), |it| it.address.to_string());
            tracing::error!(member, "the histories of this node and another member have diverged. {REMEDY}");
        }
    }

    /// Whether the members that may share this node's history are no majority.
    pub(super) fn is_outvoted(&self) -> bool {
        let voters = || self.me.raft.members().voters();
        !self.me.diverged.is_empty()
            && voters().filter(|it| self.me.diverged.contains(&it.id)).count() * 2 >= voters().count()
    }

    pub(super) fn ignores(&self, id: NodeId) -> bool {
        self.me.diverged.contains(&id) || self.is_outvoted()
    }
}
