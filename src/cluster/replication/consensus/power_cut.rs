//! Keeps a member that has lost power from electing a leader that lacks what this member has confirmed (`docs/adr/0109`).
//!
//! After a power cut, damage to the last batch of the Raft log looks like a torn write, and the member forgets that batch. If it
//! was committed, another member has it. The member therefore takes part in an election only if all voters have reported
//! their logs, and it supports only the most complete one. The wait ends once it has caught up with a leader. It also has a
//! deadline, so that a machine that does not come back cannot keep the cluster down. A leader that is elected
//! meanwhile tells its ledger, as a single node does. A file keeps this state across restarts.

use std::io;
use std::sync::atomic::Ordering;

use comb_storage::engine::LossMarker;
use comb_storage::format::OLDEST_CLUSTER_VERSION;
use comb_storage::io::Fs;
use comb_storage::types::Seq;

use super::Consensus;
use super::library::Raft;
use crate::replication::api::NodeId;
use crate::replication::health::Activity;

/// The length of the wait, in election timeouts.
const WAIT_TIMEOUTS: u64 = 30;

/// The state of a member that may have lost its last batch.
#[derive(Clone, Copy)]
pub(super) enum PowerCut {
    /// Until `deadline`, it supports only the most complete log. If it `has_restarted`, an earlier wait may have expired.
    Waiting { deadline: u64, has_restarted: bool },
    /// The wait is over, and a voter is still silent, or has commits that the leader lacks.
    Expired,
    /// Until this tick, it only makes a new leader tell its ledger, because the present one may fail before it has done so.
    Ending(u64),
}

impl PowerCut {
    /// The state of a member that starts after a power cut.
    pub(super) fn begin(raft: &Raft<impl Fs>, election_ticks: u64) -> io::Result<Option<PowerCut>> {
        let log = raft.log();
        // A new log has no sign of a clean stop, but has nothing to lose either.
        let is_new = log.entries.mark(raft.last_index()).seq == Seq(0);
        // An outdated node leaves its directory as it is, and its former release may have kept no such sign.
        if is_new || log.format() < OLDEST_CLUSTER_VERSION {
            return Ok(None);
        }
        let has_restarted = LossMarker::PowerCut.exists(&log.place().fs, &log.place().layout);
        LossMarker::PowerCut.create(&log.place().fs, &log.place().layout)?;
        Ok(Some(PowerCut::Waiting { deadline: WAIT_TIMEOUTS * election_ticks, has_restarted }))
    }
}

/// The text of the problem of such a member, with its remedy.
pub(super) fn problem(silent: &str) -> String {
    format!(
        "may have lost power, and does not hear from {silent}, which delays its first vote by up to {WAIT_TIMEOUTS} election \
         timeouts; start the missing members with their data, because the only intact copy of the last write can be there"
    )
}

impl<F: Fs> Consensus<F> {
    /// The term and the index of a member's last entry, unless it does not report.
    fn last_entry_of(&self, id: NodeId) -> Option<(u64, u64)> {
        let last = match id == self.me.raft.id() {
            true => self.point(self.me.raft.last_index())?,
            false => self.peers.health(id)?.last,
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

    /// Whether a leader serves requests, and has therefore queued its report.
    fn is_served(&self) -> bool {
        let leader = self.me.raft.leader().and_then(|id| self.peers.health(id));
        self.data.is_leading() || leader.is_some_and(|health| health.activity == Activity::Serving)
    }

    /// Whether the wait allows a vote for this candidate, which can be this node.
    pub(super) fn may_elect(&self, candidate: NodeId) -> bool {
        !matches!(self.me.power_cut, Some(PowerCut::Waiting { .. }))
            || self.me.raft.members().voters().all(|voter| self.has_all_entries_of(candidate, voter.id))
    }

    /// Whether this node may have elected a leader without knowing the logs of all voters.
    pub(super) fn has_voted_early(&self) -> bool {
        matches!(self.me.power_cut, Some(PowerCut::Expired | PowerCut::Waiting { has_restarted: true, .. }))
    }

    pub(super) fn review_power_cut(&mut self) {
        let (Some(state), raft) = (self.me.power_cut, &self.me.raft) else { return };
        let has_caught_up = raft.leader().is_some_and(|leader| self.has_all_entries_of(raft.id(), leader));
        let ending = PowerCut::Ending(self.peers.after(2));
        self.me.power_cut = match state {
            PowerCut::Waiting { has_restarted, .. } if has_caught_up => {
                Some(if has_restarted { PowerCut::Expired } else { ending })
            }
            PowerCut::Waiting { deadline, .. } if self.peers.now() >= deadline => {
                let silent = self.silent_voters().join(", ");
                if raft.leader().is_none() && !silent.is_empty() {
                    tracing::warn!(silent, "this node {}. It now votes without them", problem(&silent));
                }
                Some(PowerCut::Expired)
            }
            PowerCut::Expired if has_caught_up && self.voters_in_doubt().is_empty() => Some(ending),
            PowerCut::Ending(_) if !self.is_served() => Some(ending),
            PowerCut::Ending(end) if self.peers.now() >= end => {
                LossMarker::PowerCut.remove(&raft.log().place().fs, &raft.log().place().layout);
                None
            }
            _ => Some(state),
        };
    }

    /// Makes a leader that is about to serve report the power cut of any voter to its ledger.
    pub(super) fn pass_on_power_cut(&self) {
        let raft = &self.me.raft;
        let has_lost_power = |id| self.peers.health(id).is_some_and(|health| health.has_lost_power);
        if raft.is_leader()
            && !self.data.is_leading()
            && (self.me.power_cut.is_some() || raft.members().voters().any(|it| has_lost_power(it.id)))
            && let Some(data) = self.data.open_data()
        {
            data.status.may_have_lost_power.store(true, Ordering::Release);
        }
    }
}
