//! Shortens the duplicate search for transaction ids that contain a time (`UUIDv7`).
//!
//! An id is normally stored after the time that it contains, so the search can skip the older segments. A client with a
//! fast clock breaks that assumption, so such ids are recorded in [`IdTimes`], which then widens the search. The record
//! is complete because `stage_append` stores every message that a push can duplicate, and calls [`record`] for the same
//! commit.

use comb_storage::format::attribute::Owner;
use comb_storage::format::attribute::id_times::{IdTimes, seconds};
use comb_storage::format::entry::id_seconds;
use comb_storage::types::LogTime;

use crate::protocol::PushGroup;
use crate::staging::Staging;
use crate::state::State;

/// The entries whose ids deduplication must search for. Ids that the daemon generated and repeats within the batch are
/// left out.
pub(super) fn searched(batch: &PushGroup) -> impl Iterator<Item = &[u8]> {
    batch.messages().filter(|(item, _)| !item.minted && item.repeat_of.is_none()).map(|(_, entry)| entry)
}

/// The first log time, from `since` on, at which the id of one of these entries can have been stored.
#[inline]
pub(super) fn earliest<'a>(
    state: &State,
    entries: impl IntoIterator<Item = &'a [u8]>,
    since: LogTime,
) -> LogTime {
    let mut times = entries.into_iter().map(id_seconds);
    let range = times.next().flatten().and_then(|first| {
        times.try_fold((first, first), |(oldest, newest), time| Some((oldest.min(time?), newest.max(time?))))
    });
    let bound = range.and_then(|(oldest, newest)| {
        Some(state.attributes().get::<IdTimes>(Owner::Log)?.earliest(oldest..=newest, since))
    });
    bound.unwrap_or(since)
}

/// Updates [`IdTimes`] for the ids of these entries, if necessary. Call it before the entries are staged. The record
/// fits the space that `batch_cost` reserves.
#[inline]
pub(super) fn record<'a>(cx: &mut Staging<'_>, entries: impl Iterator<Item = &'a [u8]> + Clone) {
    let (ids, now) = (entries.filter_map(id_seconds), seconds(cx.now.0));
    let stored = cx.state.attributes().get::<IdTimes>(Owner::Log);
    if stored.is_some_and(|stored| ids.clone().max().is_none_or(|newest| stored.is_usual(newest, now))) {
        return;
    }
    let origin = seconds(cx.wall_of(cx.now).0) - now;
    let known_from = if cx.state.index().segment_count() == 0 { 0 } else { now + 1 };
    let mut times = stored.cloned().unwrap_or(IdTimes::new(origin, known_from));
    times.move_origin(origin, now);
    ids.for_each(|time| times.record(time, now));
    if stored != Some(&times) {
        cx.set_attribute(Owner::Log, times);
    }
}
