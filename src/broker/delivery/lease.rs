//! Extends, shortens and returns leases.
//!
//! A lease covers all claims of one pop, so it can span several cursors. Each function here stages one record for each
//! cursor that it changes, and none of them moves a cursor's offset. Only a live lease can be changed: one that has
//! expired or was fully acknowledged is treated as unknown, unless the request asks to accept an expired one.

use comb_storage::format::delta::{Cause, CursorState, Delta, Lease};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::types::{GroupId, LeaseId, PartitionId};
use smallvec::SmallVec;
use smol_str::SmolStr;

use super::tasks::ExtendLease;
use crate::evidence::extend::judge_extension;
use crate::protocol::step::Interrupt;
use crate::protocol::{ExtendReply, Reference};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::DELTA_BYTES;

/// A cursor with a live lease: its key, its state and that lease.
pub(super) type LeasedCursor = ((PartitionId, GroupId), CursorState, Lease);

/// Returns a cursor with this lease ending now, if it still carries the lease although that has expired.
///
/// This is safe because an expiry by itself changes nothing. Whatever claims the partition or moves its cursor
/// replaces the lease, and only then is the expiry counted. Under a contract an expiry puts operations in doubt, so it is
/// final. It also is if all messages of the lease have been removed.
pub(super) fn revived(cx: &Staging<'_>, key: CursorKey, cursor: CursorState, id: LeaseId) -> CursorState {
    let expired = cursor.lease.filter(|lease| {
        lease.id == id
            && lease.expires < cx.now
            && cx.state.ledger().contract(key.1).is_none()
            && cx.state.loaded(key.0).is_some_and(|partition| partition.start <= lease.end)
    });
    expired.map_or(cursor, |lease| CursorState { lease: Some(Lease { expires: cx.now, ..lease }), ..cursor })
}

/// Returns the cursors in which this lease is live.
pub(super) fn held_by(cx: &Staging<'_>, lease: LeaseId) -> SmallVec<[LeasedCursor; 4]> {
    cursors_of(cx, lease, false)
}

/// Like `held_by`. With `accepts_expired`, it includes the cursors in memory in which the lease can be `revived`.
fn cursors_of(cx: &Staging<'_>, lease: LeaseId, accepts_expired: bool) -> SmallVec<[LeasedCursor; 4]> {
    // A lease is changed as a whole, so the caller's token must allow all of its queues that still exist.
    let is_allowed =
        |key: &(PartitionId, GroupId)| cx.sees_partition(key.0) || !cx.state.groups().contains_key(&key.1);
    let Some(holders) = cx.state.leased_cursors(lease).filter(|keys| keys.iter().all(is_allowed)) else {
        return SmallVec::new();
    };
    let held = holders.iter().filter_map(|key| {
        cx.state.groups().get(&key.1)?; // a cursor can outlive its deleted group and queue
        let cursor = cx.state.cursor(*key)?;
        let cursor = if accepts_expired { revived(cx, *key, cursor, lease) } else { cursor };
        let live = live_lease(&cursor, cx.now).filter(|live| live.id == lease)?;
        Some((*key, cursor, live))
    });
    held.collect()
}

/// Extends a lease in all its partitions to `seconds` from now. A lease that already lasts longer is not shortened.
pub(crate) fn extend(
    cx: &mut Staging<'_>,
    &ExtendLease { lease, seconds, accepts_expired }: &ExtendLease,
) -> Result<ExtendReply, Interrupt> {
    let held = match lease {
        Reference::Id(lease) => cursors_of(cx, lease, accepts_expired),
        Reference::Absent | Reference::Malformed => SmallVec::new(),
    };
    let judged = match held.first() {
        Some((.., live)) => judge_extension(cx, live.id, held.iter().map(|(key, ..)| *key), seconds),
        None => Ok(None),
    };
    let contracted = match judged {
        Ok(contracted) => contracted,
        Err(refusal) => {
            let reply = ExtendReply { refusal: Some(refusal), ..ExtendReply::default() };
            return Ok(reply);
        }
    };
    let until = cx.now.plus_seconds(u64::from(seconds));
    let mut earliest = None;
    for (key, mut cursor, mut live) in held.iter().copied() {
        if live.expires < until {
            // Space is checked per cursor, so a large lease can span several commits. After a wait, the cursors that
            // were already extended are skipped.
            cx.room(DELTA_BYTES)?;
            live.expires = until;
            cursor.lease = Some(live);
            cx.stage_cursor(key, Cause::Extend, cursor);
        }
        earliest = Some(earliest.map_or(live.expires, |time| live.expires.min(time)));
    }
    if let Some((lease_use, _)) = contracted {
        cx.room(DELTA_BYTES)?;
        cx.stage(&Delta::Ledger(LedgerDelta::LeaseUse(lease_use)));
    }
    Ok(ExtendReply {
        renewed: u32::try_from(held.len()).unwrap_or(u32::MAX),
        expires: earliest.map(|time| cx.wall_of(time)),
        left: contracted.map(|(_, left)| left),
        refusal: None,
    })
}

/// Lets a partition's live lease expire after at most `seconds`, because its holder is not expected to use it again.
pub(crate) fn expire_soon(
    cx: &mut Staging<'_>,
    lease: LeaseId,
    partition: PartitionId,
    seconds: u64,
) -> Result<(), Interrupt> {
    let expires = cx.now.plus_seconds(seconds);
    for (key, cursor, live) in held_by(cx, lease) {
        if key.0 == partition && expires < live.expires {
            cx.room(DELTA_BYTES)?;
            cx.stage_cursor(
                key,
                Cause::Extend,
                CursorState { lease: Some(Lease { expires, ..live }), ..cursor },
            );
        }
    }
    Ok(())
}

/// Returns claims that did not reach their worker, in the partitions `only` or in all. The delivery counts neither as
/// an attempt nor as a retry. A claim that is partly acknowledged did reach its worker, and stays leased.
pub(crate) fn return_lease(
    cx: &mut Staging<'_>,
    lease: LeaseId,
    only: Option<&[PartitionId]>,
) -> Result<(), Interrupt> {
    let mut held = held_by(cx, lease);
    held.retain(|((partition, _), ..)| only.is_none_or(|only| only.contains(partition)));
    held.retain(|(_, cursor, _)| cursor.attempts > 0 && cursor.attempt_first == cursor.next);
    for (key, mut cursor, _) in held {
        cx.room(DELTA_BYTES)?;
        cursor.lease = None;
        cursor.attempts -= 1;
        cx.stage_cursor(key, Cause::Return, cursor);
    }
    Ok(())
}

/// Ends the rest of a lease of a consumer group with a contract, as its expiry would, but without counting a failure.
pub struct ReleaseLease {
    pub lease: LeaseId,
    pub queue: SmolStr,
    pub group: SmolStr,
}

impl Task for ReleaseLease {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        let group =
            cx.state.queue_named(&self.queue).and_then(|queue| queue.groups.get(&*self.group).copied());
        let group = group.filter(|group| cx.state.ledger().contract(*group).is_some());
        for (key, cursor, _) in held_by(cx, self.lease) {
            if Some(key.1) == group {
                cx.room(DELTA_BYTES)?;
                cx.stage_cursor(key, Cause::Return, CursorState { lease: None, ..cursor });
            }
        }
        Ok(())
    }
}
