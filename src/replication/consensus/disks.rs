//! Turns the members' free disk space into a limit for the leader (`docs/adr/0062`).

use super::library::Raft;
use super::peers::Peers;
use crate::engine::replicated::{Allowance, Space};
use crate::io::Fs;
use crate::sorted::SharedSort as _;
use crate::types::FileNumber;

fn segment_bytes(raft: &Raft<impl Fs>) -> u64 {
    raft.log().entries.base().geometry.map_or(1, |geometry| geometry.segment_bytes)
}

/// The free space that the engine needs to prepare a segment.
pub(super) fn ample_bytes(raft: &Raft<impl Fs>, space: Space, reserve_bytes: u64) -> u64 {
    reserve_bytes + space.checkpoint_bytes + segment_bytes(raft)
}

/// The segments that this node can store.
pub(super) fn own(raft: &Raft<impl Fs>, space: Space, reserve_bytes: u64, is_blocked: bool) -> Allowance {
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

/// What the reachable followers that vote can store, the most first. Release 0.2.0 reports no limit.
fn of_followers(raft: &Raft<impl Fs>, peers: &Peers) -> Vec<Allowance> {
    let followers = raft.members().voters().filter(|voter| peers.recent(voter.id).is_some());
    let mut all: Vec<_> = followers
        .map(|voter| peers.health(voter.id).map_or(Allowance::UNLIMITED, |health| health.allowance))
        .collect();
    all.shared_sort_by_key(|allowance| (std::cmp::Reverse(allowance.pushes), allowance.full_free_bytes));
    all
}

/// What the leader may write, so that a majority can apply it. Its engine knows the limits of its own disk.
pub(super) fn of_majority(raft: &Raft<impl Fs>, peers: &Peers) -> Allowance {
    let (mut followers, needed) = (of_followers(raft, peers), raft.members().voters().count() / 2);
    let last_needed =
        |all: &[Allowance]| all.iter().take(needed).next_back().copied().unwrap_or(Allowance::UNLIMITED);
    let mut allowance = last_needed(&followers);
    followers.shared_sort_by_key(|allowance| std::cmp::Reverse(allowance.moves));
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
    of_followers(raft, peers).iter().filter(has_room).count() * 2 > raft.members().voters().count()
}
