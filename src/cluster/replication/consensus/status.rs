//! Publishes this node's view of the cluster, and its problems. Unless a problem forbids it, any one node can be
//! stopped.

use std::sync::Arc;

use comb_broker::memory::mib;
use comb_storage::io::Fs;
use comb_storage::problems::{ARCHIVE_NOT_BEGUN, Code, Problem};
use comb_storage::sync::Mutex;

use super::divergence::REMEDY;
use super::{Consensus, TICKS_PER_HEARTBEAT};
use crate::replication::api::{ClusterStatus, MemberStatus, NodeId, Role};
use crate::replication::health::{Activity, Health};
use crate::replication::membership::Member;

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
        let other = self.peers.profile(member.id).filter(|profile| **profile != self.profile.0);
        Known {
            member,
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
        let problems = match self.is_outdated() {
            true => vec![self.outdated_problem()],
            false => list_problems(&known, leader.as_ref().map(|(id, _)| *id), due_index),
        };
        let mut members: Vec<MemberStatus> = (known.iter())
            .map(|&Known { member, health, .. }| MemberStatus {
                id: member.id,
                address: Arc::clone(&member.address),
                is_voter: member.is_voter,
                matched_index: raft.matched(member.id),
                is_reachable: raft
                    .is_leader()
                    .then(|| member.id == raft.id() || self.peers.recent(member.id).is_some()),
                format_version: self.format_of(member.id).filter(|_| raft.is_leader()),
                is_ready: health.map(Health::is_ready),
                applied_lag: health.map(|health| commit.saturating_sub(health.applied)),
                free_bytes: health.map(|health| health.free_bytes),
                version: health.map(|health| health.version.to_string()),
                is_old_copy: health.is_some_and(|health| health.is_old_copy),
                erased: health
                    .filter(|health| health.is_ready())
                    .map(|health| health.erased)
                    .or_else(|| Some(status.members.iter().find(|it| it.id == member.id)?.erased))
                    .unwrap_or_default(),
                heard: if member.id == raft.id() {
                    self.peers.now()
                } else {
                    self.peers.reported_at(member.id)
                } / TICKS_PER_HEARTBEAT,
            })
            .collect();
        members.sort_by(|a, b| a.address.cmp(&b.address));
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

/// What this node knows about a member.
pub(super) struct Known<'a> {
    pub(super) member: &'a Member,
    /// `None` if it is unreachable.
    pub(super) health: Option<&'a Health>,
    /// The settings in which it differs from this node.
    pub(super) differences: Vec<String>,
}

/// `due_index` has been committed for so long that every member should have applied it.
pub(super) fn list_problems(members: &[Known<'_>], leader: Option<NodeId>, due_index: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    let leader = members.iter().find(|known| Some(known.member.id) == leader);
    if leader.is_none_or(|leader| leader.health.is_some_and(|health| health.activity != Activity::Serving)) {
        problems.push(Code::NoLeader.generic().forbidding_stop(true));
    }
    if members.iter().filter(|known| known.member.is_voter).count() < 3 {
        problems.push(Code::TooFewVoters.generic().forbidding_stop(true));
    }
    for known in members {
        let address = &known.member.address;
        // The differences are relative to this node.
        let has_other_archive =
            |known: &Known<'_>| known.differences.iter().any(|name| name == "archive.url");
        let is_moving = leader.is_some_and(|leader| has_other_archive(leader) != has_other_archive(known));
        member_problems(known, members, (due_index, is_moving), &mut |code, forbids_stop, text| {
            let problem = code.because(format!("{address} {text}")).split_remedy();
            let problem = if code == Code::NotReady { problem.runbook_of(Code::NoLeader) } else { problem };
            problems.push(problem.member(address).forbidding_stop(forbids_stop));
        });
    }
    problems
}

/// `is_moving` says that the member has another `archive.url` than the leader.
fn member_problems(
    known: &Known<'_>,
    members: &[Known<'_>],
    (due_index, is_moving): (u64, bool),
    add: &mut dyn FnMut(Code, bool, &str),
) {
    let Some(health) = known.health else {
        return add(Code::Unreachable, true, "does not respond");
    };
    let voters = || members.iter().filter(|other| other.member.is_voter);
    if !known.member.is_voter {
        add(Code::Learner, true, "does not vote yet");
    }
    if health.is_old_copy {
        // A second such member would make the leader hold the work under a contract.
        add(Code::NotReady, true, "has just started on a copy of its directory; wait a few seconds");
    }
    match health.activity {
        Activity::Recovering => add(Code::NotReady, true, "is opening or closing its data directory; wait"),
        Activity::Fetching => add(Code::NotReady, true, "is copying data from another member"),
        Activity::Blocked => {
            add(Code::NotReady, true, "cannot apply commits until its disk has space; enlarge it")
        }
        _ if !health.is_ready()
            || health.applied < due_index
            || !voters().map(|it| &it.member.id).eq(&health.voters) =>
        {
            add(Code::Lagging, true, "has not applied recent commits");
        }
        _ => {}
    }
    let addresses = |ids: &[NodeId]| {
        let named = members.iter().filter(|other| other.health.is_some() && ids.contains(&other.member.id));
        Some(named.map(|other| &*other.member.address).collect::<Vec<_>>().join(", "))
            .filter(|text| !text.is_empty())
    };
    if let Some(others) = addresses(&health.silent) {
        add(
            Code::Unreachable,
            true,
            &format!("receives nothing from {others}; check the network and the certificates"),
        );
    }
    let missing = voters().filter(|voter| voter.health.is_none()).map(|voter| &*voter.member.address);
    if let Some(missing) = health.has_lost_power.then(|| missing.collect::<Vec<_>>().join(", "))
        && !missing.is_empty()
    {
        add(Code::Unreachable, true, &super::power_cut::problem(&missing));
    }
    if members.iter().any(|other| health.diverged.contains(&other.member.id)) {
        let others = addresses(&health.diverged).unwrap_or_else(|| "an unreachable member".to_owned());
        add(Code::Diverged, true, &format!("has diverged from {others}; {REMEDY}"));
    }
    for file in &health.saved {
        add(Code::Diverged, false, &super::early_vote::problem(file));
    }
    if let Some(free_bytes) = health.allowance.full_free_bytes {
        let free = mib(free_bytes);
        add(Code::DiskFull, true, &format!("has a full disk ({free} free, including its reserve)"));
    }
    if !health.corrupt.is_empty() {
        let files = health.corrupt.join(", ");
        let remedy = "it repairs itself if a reachable member or the archive has a copy. Otherwise run `combctl verify` there";
        add(Code::Corrupt, true, &format!("has corruption in {files}; {remedy}"));
    }
    for finding in &health.archive {
        if is_moving && finding.message.starts_with(ARCHIVE_NOT_BEGUN) {
            let remedy = "give the other members the same archive.url, or correct this one";
            add(
                Code::DifferentSettings,
                false,
                &format!("has a new archive, which begins once it is the leader's; {remedy}"),
            );
            continue;
        }
        let code = Code::ALL.iter().copied().find(|code| code.name() == &*finding.code);
        add(code.unwrap_or(Code::ArchiveFailing), true, &format!("reports: {}", finding.message));
    }
    if !health.weaknesses.is_empty() {
        let eligible =
            voters().filter(|voter| voter.health.is_none_or(|health| health.weaknesses.is_empty())).count();
        let settings = health.weaknesses.join(", ");
        add(Code::WeakerSettings, eligible < 2, &format!("does not lead because of {settings}"));
    } else if !known.differences.is_empty() {
        let settings = known.differences.join(", ");
        add(Code::DifferentSettings, false, &format!("differs from this node in {settings}"));
    }
}
