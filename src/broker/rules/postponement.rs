//! Postponement: a `failed` ack that uses no retry, because the worker was told to come back later.
//!
//! A message can be postponed until a day after its first postponement. From then on such an ack is an ordinary
//! failure, so that a target that never recovers cannot block a partition forever.

use comb_storage::format::attribute::Postponed;
use comb_storage::types::Offset;

use super::decide::{Found, Item};
use crate::protocol::{AckStatus, RetryAfter};
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::policies::cursor_owner;

const LIMIT_US: u64 = 86_400 * 1_000_000;

/// Turns the items that postpone their messages into `retry` acks, unless a delay would end after the limit. Returns
/// the record to store if this is the first postponement of the earliest one. `delay_of` gives the delay of an item.
///
/// A cursor has one record, which also applies to the messages before its own: they were withheld by the same delay.
pub(crate) fn postpone(
    cx: &Staging<'_>,
    key: CursorKey,
    items: &mut [Item<'_>],
    delay_of: impl Fn(usize) -> Option<RetryAfter>,
) -> Option<Postponed> {
    let asked = |index: usize, item: &Item<'_>| -> Option<(Offset, u32)> {
        let delay = delay_of(index).filter(|delay| delay.postpones && delay.ms > 0)?;
        let Found::In(offset) = item.found else { return None };
        (item.status == AckStatus::Failed).then_some((offset, delay.ms))
    };
    let all = items.iter().enumerate().filter_map(|(index, item)| asked(index, item));
    let (offset, ms) = all.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))?;
    let known = cx.state.attributes().get::<Postponed>(cursor_owner(key)).filter(|it| it.offset >= offset);
    let first = Postponed { offset, epoch: cx.epoch(), logged: cx.now, wall: cx.wall_of(cx.now) };
    let limit = match known {
        Some(known) => cx.state.age.deadline_in(known.epoch, known.logged, known.wall, LIMIT_US),
        None => cx.now.plus_us(LIMIT_US),
    };
    // Without the record there would be no limit.
    if !cx.state.allows_format(7) || cx.now.plus_us(u64::from(ms) * 1000) > limit {
        return None;
    }
    for (index, item) in items.iter_mut().enumerate() {
        if asked(index, item).is_some() {
            item.status = AckStatus::Retry;
        }
    }
    known.is_none().then_some(first)
}
