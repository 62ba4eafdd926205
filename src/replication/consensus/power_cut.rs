//! Keeps a member that has lost power from electing a leader that lacks what this member has confirmed (`docs/adr/0109`).
//!
//! After a power cut, damage to the last batch of the Raft log looks like a torn write, and the member forgets that batch. If it
//! was committed, another member has it. The member therefore takes part in an election only if all voters have reported
//! their logs, and it supports only the most complete one. The wait ends once it has caught up with a leader. It also has a
//! deadline, so that a machine that does not come back cannot keep the cluster down.

use super::Consensus;
use super::library::Raft;
use crate::io::Fs;
use crate::replication::api::NodeId;

/// The length of the wait, in election timeouts.
const WAIT_TIMEOUTS: u64 = 30;

/// The format version from which every member reports the last entry of its log.
const SINCE_FORMAT: u16 = 6;

/// The tick at which the wait of a starting member ends, if it has to wait.
pub(super) fn deadline(raft: &Raft<impl Fs>, may_have_lost_power: bool, election_ticks: u64) -> Option<u64> {
    let has_others = raft.members().voters().any(|voter| voter.id != raft.id());
    (may_have_lost_power && has_others && raft.log().format() >= SINCE_FORMAT).then(|| {
        tracing::info!(
            "the machine may have lost power, so this node votes only when all members respond, or after {WAIT_TIMEOUTS} \
             election timeouts"
        );
        WAIT_TIMEOUTS * election_ticks
    })
}

impl<F: Fs> Consensus<F> {
    /// The term and the index of a member's last entry, unless it does not report.
    fn last_entry_of(&self, id: NodeId) -> Option<(u64, u64)> {
        let last = match id == self.me.raft.id() {
            true => self.point(self.me.raft.last_index())?,
            false => self.peers.health(id)?.last.0,
        };
        Some((last.term, last.index))
    }

    fn has_all_entries_of(&self, id: NodeId, other: NodeId) -> bool {
        self.last_entry_of(id).zip(self.last_entry_of(other)).is_some_and(|(own, theirs)| own >= theirs)
    }

    /// Whether the wait allows a vote for this candidate, which can be this node.
    pub(super) fn may_elect(&self, candidate: NodeId) -> bool {
        self.me.power_cut_until.is_none()
            || self.me.raft.members().voters().all(|voter| self.has_all_entries_of(candidate, voter.id))
    }

    pub(super) fn review_power_cut(&mut self) {
        let (Some(deadline), raft) = (self.me.power_cut_until, &self.me.raft) else { return };
        let has_caught_up = raft.leader().is_some_and(|leader| self.has_all_entries_of(raft.id(), leader));
        if !has_caught_up && self.peers.now() < deadline {
            return;
        }
        let silent = raft.members().voters().filter(|voter| self.last_entry_of(voter.id).is_none());
        let silent: Vec<&str> = silent.map(|voter| &*voter.address).collect();
        if raft.leader().is_none() && !silent.is_empty() {
            tracing::warn!(
                silent = silent.join(", "),
                "this node may have lost power, and now votes although some members do not respond. If its disk has damaged \
                 the last write, and only they have it too, that write is lost; check the kernel log, and keep their data"
            );
        }
        self.me.power_cut_until = None;
    }
}
