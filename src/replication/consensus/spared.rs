//! Keeps a leader from overwriting what may be the only intact copy of a confirmed write (`docs/adr/0109`).
//!
//! A member that has lost power can have lost its last batch. If it then votes without another member, the leader can lack a
//! write that the two have confirmed. Nobody can tell that write from one that was never confirmed. The leader therefore sends no
//! entries to a member that returns with other commits, until an operator has replaced that member or the majority needs it.

use super::Consensus;
use crate::io::Fs;
use crate::problems::Code;
use crate::replication::api::NodeId;
use crate::replication::health::{Activity, Health};

pub(in crate::replication) const PROBLEM: &str = "has writes from just before a power cut that the leader may lack, and keeps them until the majority needs it; they were \
     probably never confirmed, unless another member's disk has lost them. Save it with `combctl backup`, then restart it with an \
     empty directory (docs/CLUSTER.md#diverged-histories)";

#[derive(Default)]
pub(super) struct Spared {
    /// Whether a member has voted without the others, and a voter has been in doubt ever since.
    has_early_vote: bool,
    /// While this node leads: the members that may have the only intact copy of a confirmed write.
    pub(super) members: Vec<NodeId>,
    /// Those in which it replaces such a copy, because the majority needs them.
    overruled: Vec<NodeId>,
}

impl<F: Fs> Consensus<F> {
    /// Whether a member has uncommitted commits of an earlier term that this node's log does not show.
    fn has_other_commits(&self, health: &Health) -> bool {
        let (raft, last) = (&self.me.raft, health.last.0);
        let entries = &raft.log().entries;
        last.term < raft.term()
            && last.mark.seq > health.committed.mark.seq
            && entries.mark(entries.index_of(last.mark.seq)) != last.mark
    }

    /// The other voters that have such commits, or do not report.
    pub(super) fn voters_in_doubt(&self) -> Vec<NodeId> {
        let voters = self.others().filter(|other| other.is_voter).map(|voter| voter.id);
        voters
            .filter(|id| self.peers.health(*id).is_none_or(|health| self.has_other_commits(health)))
            .collect()
    }

    /// Returns the members to which this node must send neither entries nor a snapshot now.
    pub(super) fn review_spared(&mut self) -> Vec<NodeId> {
        let raft = &self.me.raft;
        let reports = || {
            let voters = self.others().filter(|other| other.is_voter);
            voters.filter_map(|voter| Some((voter.id, self.peers.health(voter.id)?)))
        };
        // The member that has voted can fail first.
        let has_early_vote = self.me.spared.has_early_vote
            || self.has_voted_early()
            || reports().any(|(_, it)| it.has_voted_early.0);
        let mut withheld = if has_early_vote { self.voters_in_doubt() } else { Vec::new() };
        if withheld.is_empty() || !raft.is_leader() {
            self.me.spared = Spared { has_early_vote: !withheld.is_empty(), ..Spared::default() };
            return Vec::new();
        }
        let stores = |it: &Health| it.activity != Activity::Blocked && it.allowance.full_free_bytes.is_none();
        let followers = reports().filter(|(id, it)| !withheld.contains(id) && stores(it)).count();
        let is_needed = followers < raft.members().voters().count() / 2;
        let returned: Vec<_> =
            withheld.iter().copied().filter(|id| self.peers.health(*id).is_some()).collect();
        let known = if is_needed { &self.me.spared.overruled } else { &self.me.spared.members };
        for member in self.others().filter(|other| returned.contains(&other.id) && !known.contains(&other.id))
        {
            if is_needed {
                self.report_replacement(&member.address);
            } else {
                tracing::error!(member = &*member.address, "a member {PROBLEM}");
            }
        }
        if is_needed {
            // A member gets entries only after its report, so that a replacement is noticed.
            withheld.retain(|id| !returned.contains(id));
            self.me.spared = Spared { has_early_vote, members: Vec::new(), overruled: returned };
        } else {
            self.me.spared = Spared { has_early_vote, members: returned, overruled: Vec::new() };
        }
        withheld
    }

    fn report_replacement(&self, member: &str) {
        let cause =
            "the majority has needed a member, so its writes from just before a power cut were replaced";
        let remedy = "if another member's disk has reported errors, resend what was confirmed just before that power cut";
        tracing::error!(member, "{cause}; {remedy}");
        if let Some(data) = self.data.open_data() {
            data.status.meters().problems.note_harm(Code::Corrupt.because(cause).remedy(remedy));
        }
    }
}
