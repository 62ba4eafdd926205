//! Finds and lists dead letters.
//!
//! Purpose: one way to say which dead letters are meant, and one walk that finds them, for whatever is done to them.
//!
//! Invariants:
//! - Reading changes nothing.
//! - A walk goes from the newest failure down in bounded steps. What fails after it began is not met.
//!
//! Must not: read payloads; a row says where its copy is.

pub(crate) mod by_error;
pub(crate) mod list;
pub(super) mod reasons;
mod stored;

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::reason;
use comb_storage::format::table::{END, RowKey};
use comb_storage::index::IdQuery;
use comb_storage::types::{DeadLetterId, IdHash, Offset, PartitionId, WallTime};
use smol_str::SmolStr;

use self::reasons::Reasons;
pub(crate) use self::stored::{is_countable, skip_letters};
use crate::encryption::is_encrypted_text;
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::letters::LetterKey;
use crate::state::{DeadLetter, Group, Queue, State};

/// What one step looks at: a letter is one unit, and so are some bytes of its error text where that is searched.
const UNITS_PER_STEP: usize = 1024;

/// Bytes of text that are searched in one unit.
const TEXT_PER_UNIT: usize = 512;

/// Groups whose copies are searched for a transaction id in one step.
const SEARCHED_PER_STEP: usize = 64;

/// Which dead letters are meant: all that match whatever is set.
#[derive(Clone, Debug, Default)]
pub struct LetterFilter {
    /// This one.
    pub id: Option<DeadLetterId>,
    /// Of this queue.
    pub queue: Option<String>,
    /// Of this group, deleted or not.
    pub group: Option<String>,
    /// Of partitions of this name.
    pub partition: Option<String>,
    /// Failed at this time or later.
    pub from: Option<WallTime>,
    /// Failed before this time.
    pub to: Option<WallTime>,
    /// With this text in their error text.
    pub error: Option<String>,
    /// Whose whole error text has this hash.
    pub error_hash: Option<u128>,
    /// Of messages with this transaction id.
    pub transaction: Option<IdHash>,
    /// Of messages that were in this partition.
    pub place: Option<PartitionId>,
}

impl LetterFilter {
    /// The time before which the dead letters that match now have failed.
    pub(crate) fn end(&self, state: &State) -> WallTime {
        let now = WallTime(state.last_stamp().0 + 1);
        self.to.map_or(now, |to| to.min(now))
    }
}

/// A walk over the dead letters that match.
#[derive(Debug, Default)]
pub struct Walk {
    pub filter: LetterFilter,
    /// It goes on below this key; nothing before the first step.
    below: Option<LetterKey>,
    /// It has passed the stored dead letters from this row on.
    below_row: RowKey,
    /// Partitions of copies that are still to be searched for the transaction id, each below an offset.
    unsearched: Vec<(PartitionId, Offset)>,
    /// The letters that were looked up by an id, in ascending order. Nothing: any letter may match.
    named: Option<BTreeSet<LetterKey>>,
    /// There are no more.
    over: bool,
    /// The units of all its steps.
    units: usize,
    reasons: Reasons,
    /// Encrypted reasons are read even if the filter does not search them, as `error_of` requires.
    reads_errors: bool,
}

impl Walk {
    pub(crate) fn new(filter: LetterFilter) -> Walk {
        Walk { reads_errors: filter.error_hash.is_some(), filter, below_row: END, ..Walk::default() }
    }

    /// Makes `error_of` available.
    pub(crate) fn reading_errors(self) -> Walk {
        Walk { reads_errors: true, ..self }
    }

    /// The hash and at least the prefix of the plaintext reason of a letter that the last step has returned.
    pub(crate) fn error_of(&self, cx: &Staging<'_>, letter: &DeadLetter) -> (u128, Arc<str>) {
        match is_encrypted_text(&letter.error).then(|| self.reasons.get(cx, letter)).flatten() {
            Some(whole) => (reason::hash(whole.as_bytes()), whole),
            None => (cx.state.dead_letters().reasons().hash(letter), Arc::clone(&letter.error)),
        }
    }

    /// Whether it took its first step.
    pub(super) fn is_begun(&self) -> bool {
        self.below.is_some()
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over
    }
}

/// The next dead letters that match, newest first. There may be more even if there are none in this step.
pub(crate) fn walk_letters(cx: &Staging<'_>, walk: &mut Walk) -> Result<Vec<LetterKey>, Wait> {
    let Some(below) = walk.below else {
        cx.state.need_letter_ids(walk.filter.id)?;
        cx.state.need(walk.filter.place)?;
        begin_walk(cx.state, walk);
        return Ok(Vec::new());
    };
    if !walk.unsearched.is_empty() {
        search_copies(cx, walk)?;
        return Ok(Vec::new());
    }
    let above = (walk.filter.from.unwrap_or(WallTime(0)), DeadLetterId(0));
    if above >= below {
        walk.over = true;
        return Ok(Vec::new());
    }
    let mut keys: Vec<LetterKey> = match (&walk.named, &walk.filter.queue) {
        (Some(named), _) => named.range(above..below).rev().take(UNITS_PER_STEP).copied().collect(),
        (None, Some(queue)) => {
            let letters = cx.state.queue_named(queue).map(|queue| queue.letters.range(above..below));
            letters.into_iter().flat_map(Iterator::rev).take(UNITS_PER_STEP).copied().collect()
        }
        (None, None) => {
            let letters = cx.state.dead_letters().range(above..below).rev();
            letters.take(UNITS_PER_STEP).map(|(key, _)| *key).collect()
        }
    };
    let has_more = stored::merge_stored(cx.state, walk, above..below, &mut keys)?;
    let candidate =
        |key: &LetterKey| cx.state.letter(key).filter(|letter| is_meant(cx, letter, &walk.filter));
    let full = walk.units + UNITS_PER_STEP;
    let mut matching = Vec::new();
    for (at, key) in keys.iter().enumerate() {
        let letter = candidate(key);
        let is_read = walk.reads_errors && letter.is_some_and(|letter| is_encrypted_text(&letter.error));
        let (is_match, searched) = match (letter, walk.filter.error.as_deref().or(is_read.then_some(""))) {
            (Some(letter), Some(text)) => match walk.reasons.search(cx, letter, text) {
                Some(result) => result,
                None if matching.is_empty() => {
                    let next = keys.iter().skip(at).filter_map(candidate);
                    let undecided =
                        next.filter(|it| is_encrypted_text(&it.error) || !it.error.contains(text));
                    return Err(walk.reasons.read(cx, undecided));
                }
                None => return Ok(matching),
            },
            (letter, _) => (letter.is_some(), 0),
        };
        let has_hash = |hash| letter.is_some_and(|letter| walk.error_of(cx, letter).0 == hash);
        let is_match = is_match && walk.filter.error_hash.is_none_or(has_hash);
        walk.below = Some(*key);
        walk.below_row = cx.state.store.letters.row_of(key.1).unwrap_or(walk.below_row);
        matching.extend(is_match.then_some(*key));
        walk.units += 1 + searched / TEXT_PER_UNIT;
        if walk.units >= full {
            return Ok(matching);
        }
    }
    walk.over = !has_more;
    Ok(matching)
}

fn begin_walk(state: &State, walk: &mut Walk) {
    let filter = &walk.filter;
    walk.below = Some((filter.end(state), DeadLetterId(0)));
    if let Some(id) = filter.id {
        walk.named = Some(state.letter_with_id(id).map(DeadLetter::key).into_iter().collect());
    } else if filter.transaction.is_some() {
        let queue = match (filter.place, &filter.queue) {
            (Some(place), _) => state.loaded(place).map(|partition| partition.queue),
            (None, Some(queue)) => state.queue_named(queue).map(|queue| queue.id),
            (None, None) => None,
        };
        walk.named = Some(BTreeSet::new());
        if queue.is_some() || (filter.place.is_none() && filter.queue.is_none()) {
            let groups = state.groups_with_letters(queue);
            walk.unsearched =
                groups.filter_map(|group| Some((group.dead_letter_partition?, Offset(u64::MAX)))).collect();
        }
    }
}

/// Looks for copies with the transaction id: they carry it for as long as they are there, the messages that they
/// are copies of may be gone.
fn search_copies(cx: &Staging<'_>, walk: &mut Walk) -> Result<(), Wait> {
    let Some(hash) = walk.filter.transaction else { return Ok(()) };
    let (mut left, named) = (UNITS_PER_STEP, walk.named.get_or_insert_default());
    for _ in 0..SEARCHED_PER_STEP {
        let Some((id, end)) = walk.unsearched.last_mut() else { break };
        let is_resident = cx
            .state
            .loaded(*id)
            .is_none_or(|copies| cx.state.index().is_resident(&copies.spans, Offset(0), None));
        let query = IdQuery { offsets: Offset(0)..*end, limit: left, ..IdQuery::newest(*id, hash) };
        let mut asked = Vec::new();
        let hits = cx.query_ids(&query, |_| is_resident, &mut asked);
        Wait::for_lookups(asked)?;
        cx.state.need_letter_rows(hits.iter().filter_map(|hit| cx.state.row_of_copy(*id, hit.offset)))?;
        named.extend(
            hits.iter().filter_map(|hit| cx.state.letter_of_copy(*id, hit.offset)).map(DeadLetter::key),
        );
        left -= hits.len();
        if let Some(oldest) = hits.last().filter(|_| left == 0) {
            *end = oldest.offset;
            break;
        }
        walk.unsearched.pop();
    }
    Ok(())
}

/// Whether a dead letter matches the names in a filter, and the caller may see it.
fn is_meant(cx: &Staging<'_>, letter: &DeadLetter, filter: &LetterFilter) -> bool {
    let Some((queue, partition, group)) = origin(cx.state, letter) else { return false };
    let fits = |asked: &Option<String>, known: &str| asked.as_deref().is_none_or(|asked| asked == known);
    fits(&filter.queue, &queue.name)
        && fits(&filter.group, &group.name)
        && fits(&filter.partition, partition)
        && cx.sees(&queue.name)
        && filter.place.is_none_or(|place| place == letter.partition)
}

/// Where a letter comes from; nothing once its queue is deleted.
pub(crate) fn origin<'a>(
    state: &'a State,
    letter: &DeadLetter,
) -> Option<(&'a Queue, &'a SmolStr, &'a Group)> {
    let partition = state.origin_name(letter)?;
    let group = state.group_of_letters(letter.group)?;
    Some((state.queues().get(&group.queue)?, partition, group))
}

/// How many letters match, where that is counted already.
fn letters_counted(state: &State, filter: &LetterFilter) -> Option<u64> {
    let LetterFilter { id, queue, group, partition, from, to, error, error_hash, transaction, place } =
        filter;
    if error_hash.is_some()
        || (id, from, to, error, transaction, place) != (&None, &None, &None, &None, &None, &None)
    {
        return None;
    }
    let known = queue.as_deref().map(|name| state.queue_named(name));
    Some(match (known, group, partition) {
        (Some(None), ..) => 0,
        (None, None, None) => {
            state.dead_letters().len().saturating_sub(state.buried_letters()) as u64
                + state.store.letters.len()
        }
        (Some(Some(queue)), None, None) => state.letters_in_queue(queue),
        (known, Some(group), None) => {
            let groups = state.groups_with_letters(known.flatten().map(|queue| queue.id));
            groups.filter(|known| *known.name == **group).map(|known| u64::from(known.letters)).sum()
        }
        (Some(Some(queue)), None, Some(partition)) => {
            let partition = state.resident_named(queue, partition);
            partition.map_or(0, |partition| state.letters_in_partition(partition))
        }
        (_, _, Some(_)) => return None,
    })
}
