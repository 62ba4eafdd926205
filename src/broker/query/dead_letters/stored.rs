//! Merges the stored dead letters into a walk over those in memory, or counts them without reading them.

use std::collections::BinaryHeap;
use std::ops::Range;

use comb_storage::format::table::{END, FIRST_LETTER, IdSet, RowKey};
use comb_storage::types::{PartitionId, WallTime};

use super::{LetterFilter, Walk};
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::{LetterKey, State};

/// Bounds of the rows that one step reads. Each can have a long reason.
const ROWS_MIN: usize = 4;
const ROWS_MAX: usize = 256;

/// Loads the partition that a filter names, which knows its stored dead letters.
pub(super) fn need_origin(state: &State, filter: &LetterFilter) -> Result<(), Wait> {
    let names = filter.queue.as_deref().zip(filter.partition.as_deref());
    state.need_named(names.filter(|_| !state.store.letters.is_empty()))
}

/// Disjoint sets that include every row that matches.
fn row_sets<'a>(state: &'a State, filter: &LetterFilter) -> Vec<&'a IdSet> {
    let letters = &state.store.letters;
    let Some(queue) = &filter.queue else { return vec![letters.rows()] };
    let Some(queue) = state.queue_named(queue) else { return Vec::new() };
    if let Some(name) = &filter.partition {
        let id = state.resident_named(queue, name);
        return id.into_iter().flat_map(|id| letters.of_partition(id)).map(|pairs| &pairs.rows).collect();
    }
    let name = |group| state.group_of_letters(group).map(|group| &*group.name);
    let groups = letters.of_queue(queue.id);
    let groups =
        groups.filter(|(group, _)| filter.group.is_none() || filter.group.as_deref() == name(**group));
    groups.map(|(_, pairs)| &pairs.rows).collect()
}

/// Whether every row of `row_sets` matches, apart from its time. Matches can then be counted without reading them.
pub(crate) fn is_countable(cx: &Staging<'_>, filter: &LetterFilter) -> bool {
    let LetterFilter { id, queue, group, partition, error, error_hash, transaction, place, from: _, to: _ } =
        filter;
    let has_sets = match (queue, group, partition) {
        (None, None, None) => cx.scope().is_none(),
        (Some(queue), _, None) | (Some(queue), None, _) => cx.sees(queue),
        _ => false,
    };
    has_sets && (id, error, error_hash, transaction, place) == (&None, &None, &None, &None, &None)
}

/// Moves a walk past at most `most` of its next matches without reading them, and returns their number. It passes none
/// unless they are stored, and the walk has already reached the stored ones.
pub(crate) fn skip_letters(cx: &Staging<'_>, walk: &mut Walk, most: u64) -> Result<u64, Wait> {
    let (state, end) = (&*cx.state, walk.below_row);
    let Some(below) = walk.below.filter(|_| end != END && !walk.over && is_countable(cx, &walk.filter))
    else {
        return Ok(0);
    };
    need_origin(state, &walk.filter)?;
    // It stops before the next dead letter in memory, so that the order is the same however far a walk has skipped.
    let unstored = state.dead_letters().range(..below).next_back().map(|((failed, _), _)| *failed);
    let oldest = unstored.max(walk.filter.from).unwrap_or(WallTime(0));
    let sets = row_sets(state, &walk.filter);
    let count = |first: u64| sets.iter().map(|set| set.count_within(PartitionId(first)..end)).sum::<u64>();
    let (mut low, mut high) = (state.store.letters.first_after(oldest).0.min(end.0), end.0);
    if count(low) > most {
        while low < high {
            let middle = low.midpoint(high);
            if count(middle) > most { low = middle + 1 } else { high = middle }
        }
    }
    walk.below_row = PartitionId(low);
    Ok(count(low))
}

/// The rows of some sets below a key, in descending order.
fn descending(sets: Vec<&IdSet>, below: RowKey) -> impl Iterator<Item = RowKey> {
    let mut rests: Vec<_> = sets.into_iter().map(|set| set.within(FIRST_LETTER..below)).collect();
    let mut heads: BinaryHeap<_> =
        rests.iter_mut().enumerate().filter_map(|(at, rest)| Some((rest.next_back()?, at))).collect();
    std::iter::from_fn(move || {
        let (row, at) = heads.pop()?;
        heads.extend(rests.get_mut(at)?.next_back().map(|next| (next, at)));
        Some(row)
    })
}

/// Takes the next keys that a walk found in memory, newest first, and makes them the next keys of all dead letters in
/// `range`. `State::letter` knows each of them in this step. Returns whether it has left any for a later step.
pub(super) fn merge_stored(
    state: &State,
    walk: &mut Walk,
    range: Range<LetterKey>,
    keys: &mut Vec<LetterKey>,
) -> Result<bool, Wait> {
    let letters = &state.store.letters;
    if !letters.may_have(range.start.0) {
        return Ok(false);
    }
    if walk.named.is_some() {
        keys.first().map_or(Ok(()), |key| state.need_letter(key))?;
        let cold = keys.iter().skip(1).position(|key| !state.knows_letter(key));
        return Ok(cold.inspect(|at| keys.truncate(at + 1)).is_some());
    }
    let newer = keys.partition_point(|key| !letters.may_have(key.0));
    if newer > 0 {
        keys.truncate(newer);
        return Ok(true);
    }
    need_origin(state, &walk.filter)?;
    let below = walk.below_row.min(letters.first_after(range.end.0));
    let mut rest = descending(row_sets(state, &walk.filter), below);
    let rows: Vec<_> = rest.by_ref().take(state.store.batch().clamp(ROWS_MIN, ROWS_MAX)).collect();
    state.need_letter_rows(rows.iter().copied())?;
    let mut oldest = range.start;
    for (row, key) in rows.into_iter().filter_map(|row| Some((row, letters.in_row(row)?.key()))) {
        if key >= range.end {
            walk.below_row = row;
        }
        keys.extend(range.contains(&key).then_some(key));
        oldest = key;
    }
    let has_more = oldest > range.start && rest.next().is_some();
    keys.retain(|key| !has_more || *key >= oldest);
    keys.sort_by(|one, other| other.cmp(one));
    Ok(has_more)
}
