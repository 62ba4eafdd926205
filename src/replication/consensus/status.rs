//! Publishes this node's view of the cluster.

use std::sync::Arc;

use super::problems::{self, Known};
use super::{Consensus, TICKS_PER_HEARTBEAT};
use crate::io::Fs;
use crate::replication::api::{ClusterStatus, MemberStatus, NodeId, Role};
use crate::replication::health::Health;
use crate::replication::membership::Member;
use crate::sorted::SharedSort as _;
use crate::sync::Mutex;

/// A follower is current while it lacks at most this many of the leader's committed entries.
const CURRENT_LAG: u64 = 256;

/// A member lags if it has not applied this many entries, even if they are recent.
const HEALTHY_LAG: u64 = 8192;

/// The last published status.
pub(in crate::replication) type SharedStatus = Arc<Mutex<ClusterStatus>>;

impl<F: Fs> Consensus<F> {
    fn role(&self) -> Role {
        let raft = &self.me.raft;
        match raft.members().get(raft.id()) {
            _ if self.me.is_removed => Role::Removed,
            None => Role::Waiting,
            Some(_) if raft.is_leader() => Role::Leader,
            Some(_) if raft.is_candidate() => Role::Candidate,
            Some(member) if member.is_voter => Role::Follower,
            Some(_) => Role::Learner,
        }
    }

    fn leader(&self) -> Option<(NodeId, Arc<str>)> {
        let id = self.me.raft.leader().filter(|id| !self.me.is_removed && !self.ignores(*id))?;
        let address = if id == self.me.raft.id() { &self.address } else { self.peers.address(id)? };
        Some((id, Arc::clone(address)))
    }

    /// The highest commit index of this node and its leader.
    pub(super) fn cluster_commit(&self) -> u64 {
        let leader = self.me.raft.leader().and_then(|leader| self.peers.recent(leader));
        self.me.raft.committed().max(leader.map_or(0, |leader| leader.commit))
    }

    fn known<'a>(&'a self, member: &'a Member, own: &'a Health) -> Known<'a> {
        let health = if member.id == self.me.raft.id() { Some(own) } else { self.peers.health(member.id) };
        let probed = self.peers.seen(member.id).map(|sender| (sender.is_ready, sender.commit));
        let other = self.peers.profile(member.id).filter(|profile| **profile != self.profile.0);
        Known {
            member,
            state: health.map(|health| (health.is_ready(), health.applied)).or(probed),
            health,
            differences: other.map(|other| self.profile.0.differences(other)).unwrap_or_default(),
        }
    }

    /// Publishes changes of role, leader and members at once, and positions on each tick. Returns whether one of the
    /// former changed.
    pub(super) fn publish(&self, has_ticked: bool) -> bool {
        let (raft, role, leader) = (&self.me.raft, self.role(), self.leader());
        let mut status = self.status.lock();
        let members = &raft.members().0;
        let is_listed = |listed: &MemberStatus| {
            raft.members().get(listed.id).is_some_and(|member| member.is_voter == listed.is_voter)
        };
        let has_changed = (status.role, status.term, &status.leader) != (role, raft.term(), &leader)
            || status.members.len() != members.len()
            || !status.members.iter().all(is_listed);
        if !has_changed && !has_ticked {
            return false;
        }
        if leader != status.leader {
            let address = leader.as_ref().map_or("none", |(_, address)| address);
            tracing::info!(term = raft.term(), ?role, leader = address, "the leader changed");
        }
        let (own, commit) = (self.health(), self.cluster_commit());
        let known: Vec<Known<'_>> = members.iter().map(|member| self.known(member, &own)).collect();
        let due_index = self.earlier_commits[0].min(commit).max(commit.saturating_sub(HEALTHY_LAG));
        let problems = problems::list(&known, leader.as_ref().map(|(id, _)| *id), due_index);
        let mut members: Vec<MemberStatus> = (known.iter())
            .map(|&Known { member, state, health, .. }| MemberStatus {
                id: member.id,
                address: Arc::clone(&member.address),
                is_voter: member.is_voter,
                matched_index: raft.matched(member.id),
                is_reachable: raft
                    .is_leader()
                    .then(|| member.id == raft.id() || self.peers.recent(member.id).is_some()),
                format_version: self.format_of(member.id).filter(|_| raft.is_leader()),
                is_ready: state.map(|(is_ready, _)| is_ready),
                applied_lag: state.map(|(_, applied)| commit.saturating_sub(applied)),
                free_bytes: health.map(|health| health.free_bytes),
                version: match health {
                    Some(health) => Some(health.version.to_string()),
                    None => {
                        (state.is_some() && !self.exchanges_reports(member.id)).then(|| "0.2.0".to_owned())
                    }
                },
                is_old_copy: health.is_some_and(|health| health.is_old_copy.0),
                erased: health
                    .filter(|health| health.is_ready())
                    .map(|health| health.erased.0)
                    .or_else(|| Some(status.members.iter().find(|it| it.id == member.id)?.erased))
                    .unwrap_or_default(),
                heard: if member.id == raft.id() {
                    self.peers.now()
                } else {
                    self.peers.reported_at(member.id)
                } / TICKS_PER_HEARTBEAT,
            })
            .collect();
        members.shared_sort_by(|a, b| a.address.cmp(&b.address));
        let leader_commit =
            leader.as_ref().map(|(id, _)| self.peers.recent(*id).map_or(0, |sender| sender.commit));
        let base = raft.log().entries.base();
        *status = ClusterStatus {
            cluster: Some(base.cluster).filter(|cluster| *cluster != 0),
            node: Some(raft.id()),
            role,
            term: raft.term(),
            leader,
            last_index: raft.last_index(),
            commit_index: raft.committed(),
            applied_index: self.data.applied(raft),
            purged_index: base.index,
            snapshot: self.data.snapshot_progress(),
            is_current: self.data.is_ready(raft)
                && leader_commit.is_some_and(|commit| raft.last_index() + CURRENT_LAG >= commit),
            format_version: (!base.is_blank()).then(|| self.format()),
            members,
            problems,
            weaknesses: self.weaknesses.iter().map(ToString::to_string).collect(),
            repaired_files: self.counters.repaired_files.get(),
            fetched_bytes: self.counters.fetched_bytes.get(),
            snapshots_started: self.counters.snapshots_started.get(),
        };
        has_changed
    }
}
