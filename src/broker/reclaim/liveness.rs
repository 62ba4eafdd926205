//! Which messages and ids of a segment are still needed.
//!
//! An id that deduplication or an acknowledgement may still ask for is kept without its message.

use comb_storage::engine::extraction::{Kept, Stretch};
use comb_storage::format::run::{RunForm, RunHeader};
use comb_storage::types::{FileNumber, Offset, PartitionId};

use crate::staging::Staging;
use crate::state::State;
use crate::state::cursors::live_lease;

/// Why a run does not move now.
pub(super) enum Stuck {
    /// The next group commit, or the next segment, makes room.
    Later,
    /// The disk is full, and what is left of the last segment is too small.
    Full,
    /// It cannot be moved.
    Broken(String),
}

/// How many messages of a stretch count. A lease over offsets that are gone counts as one: the ids are asked for.
/// A partition on disk gives 0; the caller counts those separately.
pub(super) fn counts(cx: &Staging<'_>, segment: FileNumber, stretch: &Stretch) -> u64 {
    let state = &*cx.state;
    let Stretch { partition, base, end, .. } = *stretch;
    let Some(partition) = state.resident(partition) else { return 0 };
    if !state.queues().contains_key(&partition.queue) {
        return 0;
    }
    let here = partition.spans.overlap(segment, base.max(partition.start), end);
    if partition.dead_letters_of().is_some() {
        return if here == 0 { 0 } else { state.count_copies(partition.id, base..end) };
    }
    if here > 0 { here } else { u64::from(is_leased(cx, partition.id, base, end)) }
}

/// Whether a live lease is over offsets that are gone.
fn is_leased(cx: &Staging<'_>, partition: PartitionId, base: Offset, end: Offset) -> bool {
    let state = &*cx.state;
    let Some(known) = state.loaded(partition) else { return false };
    let Some(queue) = state.queues().get(&known.queue) else { return false };
    queue.groups.values().any(|group| {
        let cursor = state.cursor((partition, *group));
        let lease = cursor.and_then(|cursor| live_lease(&cursor, cx.now).map(|lease| (cursor, lease)));
        lease.is_some_and(|(cursor, lease)| cursor.next < end && lease.end >= base)
    })
}

/// What must be kept of a run when its segment is dropped. Its partition must not be cold.
pub(super) fn kept_of(cx: &Staging<'_>, segment: FileNumber, run: &RunHeader) -> Option<Kept> {
    let state = &*cx.state;
    let Some(partition) = state.loaded(run.partition) else {
        // Tombstones, and the ids that they lead to. Those of a deleted queue cannot be told from them.
        let is_needed = cx.tombstones_since().is_some_and(|since| run.logged >= since);
        return is_needed.then_some(Kept::Ids);
    };
    let queue = state.queues().get(&partition.queue)?;
    // Elsewhere is a later copy.
    let is_here = partition.spans.overlap(segment, run.base, run.end()) > 0;
    if partition.dead_letters_of().is_some() {
        let copy = state.first_copy(run.partition, run.base..run.end());
        return (is_here && copy.is_some()).then_some(Kept::Messages);
    }
    if run.form != RunForm::Bare && run.end() > partition.start {
        return is_here.then_some(Kept::Messages);
    }
    let horizon = queue.options.id_horizon_seconds();
    let is_known =
        run.logged >= cx.now.minus_seconds(horizon) || is_leased(cx, run.partition, run.base, run.end());
    is_known.then_some(Kept::Ids)
}

/// Has the first of these partitions loaded if it is cold, and some of the others with it.
pub(super) fn load_first(state: &mut State, ids: impl Iterator<Item = PartitionId>) -> Result<(), Stuck> {
    let mut ids = ids.peekable();
    match state.store.is_used().then(|| ids.peek().copied()).flatten().filter(|id| state.is_cold(*id)) {
        None => Ok(()),
        Some(id) if state.store.is_unreadable(id) => {
            Err(Stuck::Broken(format!("partition {id} cannot be loaded")))
        }
        Some(_) if state.store.is_loading() => Err(Stuck::Later),
        Some(_) => state.need_next(ids).map_err(|wait| {
            state.store.prefetch(wait);
            Stuck::Later
        }),
    }
}
