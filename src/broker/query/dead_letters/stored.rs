//! Merges the stored dead letters into a walk over those in memory.

use std::collections::BinaryHeap;
use std::ops::Range;

use comb_storage::format::table::{FIRST_LETTER, IdSet, RowKey};

use super::{LetterFilter, Walk};
use crate::protocol::step::Wait;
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
