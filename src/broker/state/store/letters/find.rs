//! Finds and counts dead letters, stored or not. Counts and offsets need no read. To get a dead letter itself, a task
//! first calls one of the `need` functions in the same step.

use std::ops::Range;

use smol_str::SmolStr;

use super::{Cached, Letters};
use crate::broker::protocol::step::{Wait, Wanted};
use crate::broker::state::{DeadLetter, LetterKey, Queue, State};
use crate::format::table::ids::IdSet;
use crate::format::table::letters::RowKey;
use crate::format::table::summary::Pairs;
use crate::sorted::{SharedSort as _, SortedSet};
use crate::types::{DeadLetterId, Offset, PartitionId, WallTime};

impl Letters {
    pub(in crate::broker) fn rows(&self) -> &IdSet {
        &self.summary.live
    }

    /// Whether a dead letter that failed at this time can be a stored one.
    pub(in crate::broker) fn may_have(&self, failed: WallTime) -> bool {
        !self.is_empty() && failed <= self.summary.newest
    }

    /// The row of a cached dead letter.
    pub(in crate::broker) fn row_of(&self, id: DeadLetterId) -> Option<RowKey> {
        self.cached_ids.get(&id).copied()
    }

    /// The dead letter of a cached row.
    pub(in crate::broker) fn in_row(&self, row: RowKey) -> Option<&DeadLetter> {
        self.cache.get(&row).map(|cached| &cached.letter)
    }

    fn cached(&self, id: DeadLetterId) -> Option<&Cached> {
        self.cache.get(&self.row_of(id)?)
    }

    fn rows_at(&self, partition: PartitionId, offset: Offset) -> impl Iterator<Item = RowKey> {
        self.of_partition(partition).iter().filter_map(move |pairs| pairs.row_at(offset))
    }
}

impl State {
    /// Suspends the task until all these rows are cached. It gives up those of its previous call, and of `need_next`.
    pub(in crate::broker) fn need_letter_rows(&self, rows: impl Iterator<Item = RowKey>) -> Result<(), Wait> {
        let mut walked: Vec<_> = rows.collect();
        let Some(cold) = walked.iter().position(|row| self.is_cold(*row)) else { return Ok(()) };
        // The task fails if the first one cannot be read.
        walked.swap(0, cold);
        Err(Wait::Tables(Box::new(Wanted { walked, ..Wanted::default() })))
    }

    /// Whether `letter` answers without a read.
    pub(in crate::broker) fn knows_letter(&self, key: &LetterKey) -> bool {
        !self.store.letters.may_have(key.0) || self.letter(key).is_some()
    }

    /// Precedes `letter`. It also loads those that failed at about the same time.
    pub(in crate::broker) fn need_letter(&self, key: &LetterKey) -> Result<(), Wait> {
        if self.knows_letter(key) {
            Ok(())
        } else {
            self.need_letter_rows(self.store.letters.rows_around(key.0))
        }
    }

    pub(in crate::broker) fn letter(&self, key: &LetterKey) -> Option<&DeadLetter> {
        self.dead_letters.get(key).or_else(|| Some(&self.store.letters.cached(key.1)?.letter))
    }

    pub(super) fn wanted_letters(&self, ids: impl IntoIterator<Item = DeadLetterId>) -> Option<Wanted> {
        if self.store.letters.is_empty() {
            return None;
        }
        let absent = ids.into_iter().filter(|id| self.letter_with_id(*id).is_none());
        let names: Vec<_> = absent.filter_map(|id| self.undecided_hash(self.store.letter_hash(id))).collect();
        (!names.is_empty()).then(|| Wanted { names, ..Wanted::default() })
    }

    /// Precedes `letter_with_id`.
    pub(in crate::broker) fn need_letter_ids(
        &self,
        ids: impl IntoIterator<Item = DeadLetterId>,
    ) -> Result<(), Wait> {
        self.wanted_letters(ids).map_or(Ok(()), |wanted| Err(Wait::Tables(Box::new(wanted))))
    }

    pub(in crate::broker) fn letter_with_id(&self, id: DeadLetterId) -> Option<&DeadLetter> {
        match self.dead_letter_times.get(&id) {
            Some(failed) => self.dead_letters.get(&(*failed, id)),
            None => Some(&self.store.letters.cached(id)?.letter),
        }
    }

    /// Precedes `letters_of`.
    pub(in crate::broker) fn need_letters_of(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<(), Wait> {
        if self.store.letters.is_empty() {
            return Ok(());
        }
        self.need(self.store.letters.rows_at(partition, offset).chain([partition]))
    }

    /// The dead letters of a message, ordered by id.
    pub(in crate::broker) fn letters_of(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> impl Iterator<Item = &DeadLetter> {
        let unstored = self.unstored_in(partition, &(offset..Offset(offset.0.saturating_add(1))));
        let stored = self.store.letters.rows_at(partition, offset).map(|row| self.store.letters.in_row(row));
        let mut letters: Vec<_> =
            unstored.map(|(_, id)| self.letter_with_id(id)).chain(stored).flatten().collect();
        letters.shared_sort_by_key(|letter| letter.id);
        letters.into_iter()
    }

    /// The name of the partition that a dead letter came from.
    pub(in crate::broker) fn origin_name(&self, letter: &DeadLetter) -> Option<&SmolStr> {
        let resident = self.resident(letter.partition).map(|partition| &partition.name);
        resident.or_else(|| Some(&self.store.letters.cached(letter.id)?.partition_name))
    }

    pub(in crate::broker) fn letters_in_queue(&self, queue: &Queue) -> u64 {
        queue.letters.len() as u64
            + self.store.letters.of_queue(queue.id).map(|(_, pairs)| pairs.rows.len()).sum::<u64>()
    }

    /// The partition must be in memory, as for the following functions.
    pub(in crate::broker) fn letters_in_partition(&self, id: PartitionId) -> u64 {
        let stored: u64 = self.store.letters.of_partition(id).iter().map(|pairs| pairs.rows.len()).sum();
        stored + self.letters_from.get(&id).map_or(0, |count| u64::from(*count))
    }

    fn unstored_in(
        &self,
        id: PartitionId,
        range: &Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (Offset, DeadLetterId)> + use<'_> {
        let keys = (id, range.start, DeadLetterId(0))..(id, range.end.max(range.start), DeadLetterId(0));
        self.letters_at.range(keys).map(|(_, offset, id)| (*offset, *id))
    }

    /// The offsets in a range that have a dead letter.
    pub(in crate::broker) fn dead_offsets(&self, id: PartitionId, range: Range<Offset>) -> SortedSet<Offset> {
        let stored = self.store.letters.of_partition(id).iter().flat_map(|pairs| pairs.offsets_in(&range));

        self.unstored_in(id, &range).map(|(offset, _)| offset).chain(stored).collect()
    }

    pub(in crate::broker) fn first_dead(&self, id: PartitionId, range: Range<Offset>) -> Option<Offset> {
        let stored =
            self.store.letters.of_partition(id).iter().filter_map(|pairs| pairs.offsets_in(&range).next());
        stored.chain(self.unstored_in(id, &range).next().map(|(offset, _)| offset)).min()
    }

    /// The newest offset from `from` to before `to` whose message became a dead letter.
    #[must_use]
    pub fn last_dead(&self, partition: PartitionId, from: Offset, to: Offset) -> Option<Offset> {
        let (range, stored) = (from..to, self.store.letters.of_partition(partition));
        let stored = stored.iter().filter_map(|pairs| pairs.offsets_in(&range).next_back());
        stored.chain(self.unstored_in(partition, &range).next_back().map(|(offset, _)| offset)).max()
    }

    fn stored_copies(&self, copies: PartitionId) -> Option<&Pairs> {
        let partition = self.resident(copies)?;
        self.store.letters.of_group(partition.queue, partition.dead_letters_of()?)
    }

    /// The row to load before `letter_of_copy`.
    pub(in crate::broker) fn row_of_copy(&self, copies: PartitionId, offset: Offset) -> Option<RowKey> {
        self.stored_copies(copies)?.row_at(offset)
    }

    pub(in crate::broker) fn letter_of_copy(
        &self,
        copies: PartitionId,
        offset: Offset,
    ) -> Option<&DeadLetter> {
        match self.copies.get(&(copies, offset)) {
            Some(key) => self.dead_letters.get(key),
            None => self.store.letters.in_row(self.row_of_copy(copies, offset)?),
        }
    }

    /// The copies in a range whose dead letters exist.
    pub(in crate::broker) fn count_copies(&self, id: PartitionId, range: Range<Offset>) -> u64 {
        self.copies.range((id, range.start)..(id, range.end)).count() as u64
            + self.stored_copies(id).map_or(0, |pairs| pairs.count_in(&range))
    }

    /// The first of those.
    pub(in crate::broker) fn first_copy(&self, id: PartitionId, range: Range<Offset>) -> Option<Offset> {
        let unstored =
            self.copies.range((id, range.start)..(id, range.end)).next().map(|((_, offset), _)| *offset);
        self.stored_copies(id)
            .and_then(|pairs| pairs.offsets_in(&range).next())
            .into_iter()
            .chain(unstored)
            .min()
    }
}
