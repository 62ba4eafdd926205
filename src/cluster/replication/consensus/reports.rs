//! Exchanges health reports with the other members, and passes their consequences to the replica.
//!
//! The members' free disk space becomes a limit for the leader (`docs/adr/0062`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use comb_storage::engine::replicated::{Allowance, Space};
use comb_storage::io::Fs;
use comb_storage::types::FileNumber;

use super::Consensus;
use super::completeness::Completeness;
use super::library::Raft;
use super::peers::Peers;
use crate::replication::agreement::Profile;
use crate::replication::api::NodeId;
use crate::replication::health::{Activity, Finding, Health, Wishes};
use crate::replication::membership::Member;
use crate::replication::messages::{Donors, Order};
use crate::replication::wire::{Body, Sender, Wire};

/// Maximum corrupt files that a report names.
const NAMED_FILES: usize = 8;

impl<F: Fs> Consensus<F> {
    /// The other members. One that this node replaces has its address, and would never respond.
    pub(super) fn others(&self) -> impl Iterator<Item = &Member> {
        let members = self.me.raft.members().0.iter();
        members.filter(|member| {
            member.id != self.me.raft.id() && !member.address.eq_ignore_ascii_case(&self.address)
        })
    }

    pub(super) fn allowance(&self) -> Allowance {
        let (raft, activity) = (&self.me.raft, self.data.activity(&self.me.raft));
        match activity {
            Activity::Fetching => Allowance::default(),
            _ => own_allowance(
                raft,
                self.data.facts().space,
                self.reserve_bytes,
                activity == Activity::Blocked,
            ),
        }
    }

    pub(super) fn health(&self) -> Health {
        let (raft, facts) = (&self.me.raft, self.data.facts());
        let status = self.data.open_data().map(|data| &data.status);
        let suspects = status.map(|status| status.suspects.list()).unwrap_or_default();
        let findings = status.map(|status| status.meters().tiering.findings.load_full());
        let findings = findings.iter().flat_map(|findings| findings.iter());
        let lost_end =
            matches!(self.me.completeness, Completeness::Lacks(_)).then(|| "the end of the Raft log".into());
        Health {
            version: env!("CARGO_PKG_VERSION").into(),
            term: raft.term(),
            committed: self.point(raft.committed()).unwrap_or_default(),
            applied: self.data.applied(raft),
            activity: if self.is_stopping { Activity::Recovering } else { self.data.activity(raft) },
            voters: raft.members().voters().map(|voter| voter.id).collect(),
            silent: self.others().map(|other| other.id).filter(|id| self.peers.seen(*id).is_none()).collect(),
            diverged: self.me.diverged.iter().copied().collect(),
            free_bytes: raft.log().free_bytes(),
            allowance: self.allowance(),
            live_segments: facts.live_segments,
            wishes: if self.data.is_ready(raft) { facts.wishes } else { Wishes::default() },
            corrupt: suspects
                .iter()
                .take(NAMED_FILES)
                .map(|suspect| suspect.to_string().into())
                .chain(lost_end)
                .collect(),
            last: self.point(raft.last_index()).unwrap_or_default(),
            has_lost_power: self.me.power_cut.is_some(),
            knows_early_vote: self.early_vote.is_known,
            saved: self.early_vote.saved.clone(),
            weaknesses: self.weaknesses.clone(),
            profile: self.profile.1.clone(),
            leader_time: self.me.leader_time,
            is_old_copy: status.is_some_and(|status| status.is_old_copy.load(Ordering::Relaxed)),
            erased: status.map(|status| *status.meters().erasure.erased.lock()).unwrap_or_default(),
            archive: findings
                .map(|it| Finding { code: it.code.name().into(), message: it.message().into() })
                .collect(),
        }
    }

    pub(super) fn send_report(&self, to: NodeId, address: &Arc<str>) {
        if !self.me.raft.log().entries.base().is_blank() {
            self.send(to, address, Body::Health(self.health().encode().into()));
        }
    }

    /// Reports to all members, and to a leader that this node does not know as a member yet.
    pub(super) fn send_reports(&self) {
        if self.me.is_removed {
            return;
        }
        let raft = &self.me.raft;
        let leader = raft.leader().filter(|id| raft.members().get(*id).is_none());
        let leader = leader.and_then(|id| Some((id, self.peers.address(id)?)));
        for (id, address) in self.others().map(|other| (other.id, &other.address)).chain(leader) {
            self.send_report(id, address);
        }
    }

    pub(super) fn receive_report(&mut self, from: Sender, mut report: Bytes) {
        let Ok(health) = Health::take(&mut report) else { return };
        let is_member = self.me.raft.members().get(from.id).is_some();
        if is_member && self.report_diverges(&health) {
            self.note_divergence(from.id);
        }
        if is_member && !self.me.diverged.contains(&from.id) {
            self.me.leader_time = self.me.leader_time.max(health.leader_time);
        }
        self.peers.note_report(from, health);
        self.compare_settings();
    }

    /// Finds the settings because of which this node must leave the leadership to others.
    pub(super) fn compare_settings(&mut self) {
        let known = || self.others().filter_map(|other| Some((other, self.peers.profile(other.id)?)));
        let mut weaknesses: Vec<Arc<str>> = Vec::new();
        if known().any(|(_, profile)| *profile != self.profile.0) {
            let is_present = |other: &Member| {
                other.is_voter
                    && !self.ignores(other.id)
                    && self.peers.seen(other.id).or(self.peers.recent(other.id)).is_some()
            };
            let profiles: Vec<Profile> = known()
                .map(|(other, profile)| if is_present(other) { profile.clone() } else { profile.absent() })
                .collect();
            weaknesses
                .extend(self.profile.0.weaknesses(&Vec::from_iter(&profiles)).into_iter().map(Arc::from));
        }
        if weaknesses != self.weaknesses && !weaknesses.is_empty() {
            let settings = weaknesses.join(", ");
            tracing::warn!(
                settings,
                "this node will not lead, because other members have stronger settings; give all the same"
            );
        }
        self.weaknesses = weaknesses;
    }

    /// Tells a leading replica how much the majority can store, if that has changed.
    pub(super) fn limit_leader(&mut self) {
        if self.me.raft.is_leader() {
            self.data.allow(majority_allowance(&self.me.raft, &self.peers));
        }
    }

    /// Once per heartbeat: starts repairs, and has the leader do what the members' repairs and full disks wait for.
    pub(super) fn tend_data(&mut self) {
        if self.data.open_data().is_some_and(|data| !data.status.suspects.list().is_empty()) {
            let reachable = self
                .others()
                .filter(|other| self.peers.health(other.id).is_some() && !self.ignores(other.id));
            (self.outlets.replica)(Order::Repair(Donors {
                me: self.sender(),
                members: reachable.cloned().collect(),
            }));
        }
        if self.data.is_leading() {
            let others = self.others().filter(|other| !self.ignores(other.id));
            let wishes = others.filter_map(|other| Some(self.peers.health(other.id)?.wishes));
            for wishes in
                wishes.chain([self.data.facts().wishes]).filter(|wishes| *wishes != Wishes::default())
            {
                (self.outlets.replica)(Order::Grant(wishes));
            }
        }
        let leader = self.me.raft.leader().and_then(|leader| self.peers.health(leader));
        if let Some(leader) =
            leader.filter(|leader| leader.activity == Activity::Serving && leader.corrupt.is_empty())
        {
            self.data.skip_if_blocked(&self.me.raft, leader.live_segments, leader.committed.mark.seq);
        }
    }
}

fn segment_bytes(raft: &Raft<impl Fs>) -> u64 {
    raft.log().entries.base().geometry.map_or(1, |geometry| geometry.segment_bytes)
}

/// The free space that the engine needs to prepare a segment.
pub(super) fn ample_bytes(raft: &Raft<impl Fs>, space: Space, reserve_bytes: u64) -> u64 {
    reserve_bytes + space.checkpoint_bytes + segment_bytes(raft)
}

/// The segments that this node can store.
pub(super) fn own_allowance(
    raft: &Raft<impl Fs>,
    space: Space,
    reserve_bytes: u64,
    is_blocked: bool,
) -> Allowance {
    let (log, last) = (raft.log(), space.last_segment.max(raft.log().entries.base().mark.segment).0);
    let beyond = |kept_bytes| log.free_bytes().saturating_sub(kept_bytes) / segment_bytes(raft);
    let is_exhausted = is_blocked || space.lacks_cursor_file || log.is_low_on_space();
    let pushes = match space.is_full {
        _ if is_exhausted => 0,
        true => last.saturating_sub(space.uses_reserve.into()),
        // The Raft log and the indexes grow with the segments.
        false => last + beyond(reserve_bytes + space.checkpoint_bytes) / 3,
    };
    Allowance {
        pushes: FileNumber(pushes),
        moves: FileNumber(last + beyond(reserve_bytes / 2)),
        full_free_bytes: (is_exhausted || space.is_full).then(|| log.free_bytes()),
    }
}

/// What the reachable followers that vote can store, the most first. One without a recent report sets no limit.
fn follower_allowances(raft: &Raft<impl Fs>, peers: &Peers) -> Vec<Allowance> {
    let followers = raft.members().voters().filter(|voter| peers.recent(voter.id).is_some());
    let mut all: Vec<_> = followers
        .map(|voter| peers.health(voter.id).map_or(Allowance::UNLIMITED, |health| health.allowance))
        .collect();
    all.sort_by_key(|allowance| (std::cmp::Reverse(allowance.pushes), allowance.full_free_bytes));
    all
}

/// What the leader may write, so that a majority can apply it. Its engine knows the limits of its own disk.
fn majority_allowance(raft: &Raft<impl Fs>, peers: &Peers) -> Allowance {
    let (mut followers, needed) = (follower_allowances(raft, peers), raft.members().voters().count() / 2);
    let last_needed =
        |all: &[Allowance]| all.iter().take(needed).next_back().copied().unwrap_or(Allowance::UNLIMITED);
    let mut allowance = last_needed(&followers);
    followers.sort_by_key(|allowance| std::cmp::Reverse(allowance.moves));
    allowance.moves = last_needed(&followers).moves;
    if raft.log().is_low_on_space() {
        (allowance.pushes, allowance.full_free_bytes) = (FileNumber(0), Some(raft.log().free_bytes()));
    }
    allowance
}

/// Whether the followers alone are a majority with space for another segment.
pub(super) fn followers_have_room(raft: &Raft<impl Fs>, peers: &Peers) -> bool {
    let active = raft.log().entries.mark(raft.committed()).segment;
    let has_room =
        |allowance: &&Allowance| allowance.full_free_bytes.is_none() && allowance.pushes > active.next();
    follower_allowances(raft, peers).iter().filter(has_room).count() * 2 > raft.members().voters().count()
}
