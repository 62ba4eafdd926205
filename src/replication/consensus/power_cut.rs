//! Keeps a member that has lost power from electing a leader that lacks what this member has confirmed (`docs/adr/0109`).
//!
//! After a power cut, damage to the last batch of the Raft log looks like a torn write, and the member forgets that batch. If it
//! was committed, another member has it. The member therefore takes part in an election only if all voters have reported
//! their logs, and it supports only the most complete one. The wait ends once it has caught up with a leader. It also has a
//! deadline, so that a machine that does not come back cannot keep the cluster down. A leader that may then lack the batch
//! tells its ledger, as a single node does.

use std::sync::atomic::Ordering;

use super::Consensus;
use super::library::Raft;
use crate::io::Fs;
use crate::replication::api::NodeId;

/// The length of the wait, in election timeouts.
const WAIT_TIMEOUTS: u64 = 30;

/// The format version from which every member reports the last entry of its log.
const SINCE_FORMAT: u16 = 6;

/// The state of a member that may have lost its last batch.
#[derive(Clone, Copy)]
pub(super) enum PowerCut {
    /// Until this tick, it supports only the most complete log.
    Waiting(u64),
    /// The wait is over, and it has not heard from all voters since.
    Expired,
}

impl PowerCut {
    /// The state of a member that starts after a power cut.
    pub(super) fn begin(raft: &Raft<impl Fs>, election_ticks: u64) -> Option<PowerCut> {
        let applies = !raft.log().entries.base().is_blank() && raft.log().format() >= SINCE_FORMAT;
        applies.then_some(PowerCut::Waiting(WAIT_TIMEOUTS * election_ticks))
    }
}

/// The text of the problem of such a member, with its remedy.
pub(super) fn problem(silent: &str) -> String {
    format!(
        "may have lost power, and waits up to {WAIT_TIMEOUTS} election timeouts for {silent} before it votes; if its disk has \
         reported errors, run `combctl backup` on each missing member before you start it, because the only intact copy of the \
         last write can be there"
    )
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

    /// The addresses of the voters that do not report.
    fn silent_voters(&self) -> Vec<&str> {
        let silent = self.me.raft.members().voters().filter(|voter| self.last_entry_of(voter.id).is_none());
        silent.map(|voter| &*voter.address).collect()
    }

    /// Whether the wait allows a vote for this candidate, which can be this node.
    pub(super) fn may_elect(&self, candidate: NodeId) -> bool {
        !matches!(self.me.power_cut, Some(PowerCut::Waiting(_)))
            || self.me.raft.members().voters().all(|voter| self.has_all_entries_of(candidate, voter.id))
    }

    pub(super) fn review_power_cut(&mut self) {
        let (Some(state), raft) = (self.me.power_cut, &self.me.raft) else { return };
        let has_caught_up = raft.leader().is_some_and(|leader| self.has_all_entries_of(raft.id(), leader));
        self.me.power_cut = match state {
            PowerCut::Waiting(_) if has_caught_up => None,
            PowerCut::Waiting(deadline) if self.peers.now() >= deadline => {
                let silent = self.silent_voters().join(", ");
                if raft.leader().is_none() && !silent.is_empty() {
                    tracing::warn!(silent, "this node {}. It now votes without them", problem(&silent));
                }
                Some(PowerCut::Expired)
            }
            PowerCut::Expired if self.silent_voters().is_empty() => None,
            _ => Some(state),
        };
    }

    /// Makes a leader that is about to serve report a power cut to its ledger, unless an intact log has vouched for its own.
    pub(super) fn pass_on_power_cut(&self) {
        let raft = &self.me.raft;
        if !raft.is_leader() || self.data.is_leading() {
            return;
        }
        let has_lost_power = |id| self.peers.health(id).is_some_and(|health| health.has_lost_power.0);
        let was_cut = self.me.power_cut.is_some() || raft.members().voters().any(|it| has_lost_power(it.id));
        if was_cut
            && (raft.members().voters().count() == 1 || !self.silent_voters().is_empty())
            && let Some(data) = self.data.open_data()
        {
            data.status.may_have_lost_power.store(true, Ordering::Release);
        }
    }
}
