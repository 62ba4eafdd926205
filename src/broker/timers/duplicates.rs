//! Finds out, when a timer is scheduled, whether deduplication would drop its message.

use hashbrown::{HashMap, HashSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::agenda::Agenda;
use super::schedule::{Schedule, TimerOp};
use super::timer_of;
use crate::broker::protocol::{PushGroup, RequestError};
use crate::broker::rules::auto_partitions::Siblings;
use crate::broker::rules::create::options_on_use;
use crate::broker::rules::repeated_ids::{data_differs, has_contract};
use crate::broker::staging::Staging;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::rows::Row;
use crate::format::entry::{self, Entry};
use crate::format::row::Space;
use crate::format::timer::{Timer, row_key};
use crate::index::{IdHit, Lookup};
use crate::types::{IdHash, Offset, PartitionId};

/// What else has a timer's transaction id, in its partition and within the deduplication window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Collision {
    Message,
    Timer,
}

pub(super) fn id_of(timer: &Timer<'_>) -> IdHash {
    entry::peek(timer.entry).expect("decoding checked the entry's length").0
}

/// A hash of what deduplication compares: queue, partition and transaction id.
pub(super) fn identity(timer: &Timer<'_>) -> u64 {
    let names = [timer.queue, timer.partition];
    names.iter().fold(id_of(timer).0 as u64, |seed, name| xxh3_64_with_seed(name.as_bytes(), seed))
}

fn window_seconds(cx: &Staging<'_>, queue: &str) -> u64 {
    let stored = cx.state.queue_named(queue).map(|queue| queue.options.dedup_window_seconds);
    stored.unwrap_or_else(|| options_on_use(cx, queue).base.dedup_window_seconds).into()
}

/// The newest message with this id that is still in the deduplication window after `delay_us`, and its partition.
pub(super) fn stored_copy(
    cx: &Staging<'_>,
    message: &PushGroup,
    delay_us: u64,
    asked: &mut Vec<Lookup>,
) -> Option<(PartitionId, IdHit)> {
    let (queue, hash) = (cx.state.queue_named(&message.queue)?, message.items.first()?.hash);
    let window = queue.options.dedup_window_seconds;
    let since = cx.now.plus_us(delay_us).minus_seconds(window.into());
    if window == 0 || since > cx.now {
        return None;
    }
    cx.find_named((queue, &message.partition), hash, since, asked).or_else(|| {
        Some(Siblings::of(cx, queue, &message.partition)?.find(cx, (&message.entries, hash), since, asked)?.0)
    })
}

/// Whether one of the queue's first groups holds this message under a live lease.
pub(super) fn is_leased(cx: &Staging<'_>, queue: &str, partition: PartitionId, offset: Offset) -> bool {
    const GROUPS_MAX: usize = 64;
    let groups = cx.state.queue_named(queue).into_iter().flat_map(|it| it.groups.values()).take(GROUPS_MAX);
    groups.filter_map(|group| cx.state.resident_cursor((partition, *group))).any(|cursor| {
        live_lease(&cursor, cx.now).is_some_and(|lease| (cursor.next..=lease.end).contains(&offset))
    })
}

/// Whether a timer redelivers the message that has its id: its transaction moves a cursor past that message, or it
/// replaces such a timer. If this adds lookups to `asked`, the result is incomplete.
pub(super) fn repeats_id(
    cx: &Staging<'_>,
    message: &PushGroup,
    replaced: Option<&Row>,
    moved: &[(CursorKey, Offset)],
    asked: &mut Vec<Lookup>,
) -> bool {
    let is_acked = stored_copy(cx, message, 0, asked).is_some_and(|(partition, hit)| {
        moved.iter().filter(|(key, _)| key.0 == partition).any(|(key, next)| {
            cx.state.cursor(*key).is_some_and(|cursor| (cursor.next..*next).contains(&hit.offset))
        })
    });
    let is_inherited = replaced.and_then(timer_of).is_some_and(|old| {
        old.repeats_id
            && old.partition == message.partition
            && message.items.iter().any(|item| item.hash == id_of(&old))
    });
    (is_acked || is_inherited) && cx.allows_format(Timer::REPEATS_SINCE_FORMAT)
}

/// Under a contract, rejects a delayed push whose id is pending with other data, in the table or earlier in `ops`.
pub(super) fn check_payloads(cx: &Staging<'_>, ops: &[TimerOp]) -> Result<(), RequestError> {
    // By queue and the key's prefix, which has only the transaction id.
    let (mut earlier, mut withdrawn) = (HashMap::new(), HashSet::new());
    for op in ops.iter().filter(|op| op.by_id && has_contract(cx, &op.queue)) {
        let id = (&op.queue, op.key.rsplit_once(':').unwrap_or_default().0);
        let Some(Schedule { message, .. }) = &op.schedule else {
            withdrawn.insert(id);
            continue;
        };
        let pending = cx.state.rows(Space::Timers).get(&row_key(&op.queue, &op.key)).and_then(timer_of);
        let first =
            *earlier.entry((&op.queue, &op.key)).or_insert(pending.map_or(&*message.entries, |it| it.entry));
        if !withdrawn.contains(&id) && data_differs(cx, first, &message.entries) {
            let id = Entry::decode(first).map(|(entry, _)| entry.transaction_id.to_string());
            return Err(RequestError::PayloadDiffers(id.unwrap_or_default()));
        }
    }
    Ok(())
}

/// The collision of a timer that was just staged. `repeats_id` has made the lookups in this step.
pub(super) fn collision(
    cx: &Staging<'_>,
    agenda: &Agenda,
    row: &Row,
    message: &PushGroup,
    delay_us: u64,
) -> Option<Collision> {
    let timer = timer_of(row).filter(|timer| !timer.repeats_id)?;
    if stored_copy(cx, message, delay_us, &mut Vec::new()).is_some() {
        return Some(Collision::Message);
    }
    let window_us = window_seconds(cx, timer.queue) * 1_000_000;
    (window_us > 0 && agenda.has_twin(&timer, window_us)).then_some(Collision::Timer)
}
