//! Compares a starting member's Raft log with its data, before the member votes or campaigns (`docs/adr/0105`).
//!
//! The end of the Raft log can be lost without a trace, because that looks like a torn write. The data holds only committed
//! entries, so a log that ends before the data may have lost entries that this member has confirmed. Raft would then let it
//! elect a leader that lacks them. The same state arises harmlessly if the member stopped just after it installed a snapshot.
//! It therefore keeps its id, but votes only for a member whose log reaches its data, until a leader has filled its own.

use comb_storage::io::Fs;
use comb_storage::types::Seq;

use super::Consensus;
use super::library::Raft;
use crate::replication::api::NodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Completeness {
    /// The data has not been recovered yet.
    Unknown,
    /// The log ends before the data, which ends with this commit.
    Lacks(Seq),
    Complete,
}

impl Completeness {
    /// A node outside any cluster has confirmed nothing.
    pub(super) fn of(raft: &Raft<impl Fs>) -> Completeness {
        if raft.log().entries.base().is_blank() { Completeness::Complete } else { Completeness::Unknown }
    }
}

impl<F: Fs> Consensus<F> {
    /// The last commit in the Raft log.
    fn last_seq(&self) -> Seq {
        let entries = &self.me.raft.log().entries;
        entries.mark(entries.last_index()).seq
    }

    /// Takes the last commit of the recovered data. Without usable data there is nothing to compare.
    pub(super) fn compare_data(&mut self, data: Option<Seq>) {
        if self.me.completeness != Completeness::Unknown {
            return;
        }
        // No one can fill the log of an only member, which fails with its own error when it tries to lead.
        let lacking = data.filter(|seq| *seq > self.last_seq() && self.others().next().is_some());
        self.me.completeness = lacking.map_or(Completeness::Complete, Completeness::Lacks);
        if let Some(seq) = lacking {
            tracing::error!(
                "the Raft log ends at seq {} and the data at seq {seq}, so the log may have lost confirmed commits. This \
                 node does not lead until another member has supplied them; start all members, and check the disk",
                self.last_seq()
            );
        }
    }

    pub(super) fn review_completeness(&mut self) {
        if matches!(self.me.completeness, Completeness::Lacks(seq) if seq <= self.last_seq()) {
            self.me.completeness = Completeness::Complete;
        }
    }

    pub(super) fn may_vote_for(&self, candidate: NodeId) -> bool {
        match self.me.completeness {
            _ if !self.may_elect(candidate) => false,
            Completeness::Unknown => false,
            Completeness::Lacks(seq) => {
                self.peers.health(candidate).is_some_and(|it| it.last.mark.seq >= seq)
            }
            Completeness::Complete => true,
        }
    }
}
