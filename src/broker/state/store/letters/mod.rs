//! Dead letters outside memory (`docs/adr/0070`).
//!
//! A dead letter is either in `State::dead_letters` and the next checkpoint, or *stored* as a row of a table. A stored
//! one never changes. It is read into a cache when a task needs it, and removing it clears its bits.
//!
//! Invariants:
//! - The keys of rows ascend with the times of failure, and a key is not used again.
//! - `Letters::origins` has exactly the stored dead letters of the partitions in memory.
//!
//! The functions that find and count dead letters cover both kinds. Counts and offsets need no read. To get a dead
//! letter itself, a task first calls one of the `need` functions in the same step.

mod flush;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use comb_storage::engine::Impossible;
use comb_storage::format::table::{END, IdSet, LetterRow, LetterSummary, Pairs, RowKey};
use comb_storage::types::{DeadLetterId, GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};
use hashbrown::HashMap;
use smol_str::SmolStr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{BATCH, Store};
use crate::protocol::step::{Wait, Wanted};
use crate::state::{DeadLetter, LetterKey, Queue, State};

/// The cache holds no more than this, apart from what tasks have pinned.
const CACHE_BYTES: usize = 2 << 20;
/// A cached dead letter without its texts.
const CACHED_BYTES: usize = 400;

#[derive(Debug)]
struct Cached {
    letter: DeadLetter,
    queue: QueueId,
    partition_name: SmolStr,
}

impl Cached {
    fn bytes(&self) -> usize {
        CACHED_BYTES + self.letter.error.len() + self.partition_name.len()
    }
}

/// Everything that the state knows about stored dead letters.
#[derive(Debug, Default)]
pub(crate) struct Letters {
    pub(super) summary: LetterSummary,
    /// Their offsets in the partitions that they came from. A partition needs more than one `Pairs` if its messages
    /// failed out of order or in several groups.
    origins: BTreeMap<PartitionId, Vec<Pairs>>,
    pub(in crate::state) origin_bytes: u64,
    cache: BTreeMap<RowKey, Cached>,
    cached_ids: HashMap<DeadLetterId, RowKey>,
    /// Candidates for eviction, oldest first.
    queued: VecDeque<RowKey>,
    cache_bytes: usize,
    flush: Option<flush::Flush>,
    /// The dead letters that were passed over and stay in memory, when they were last counted.
    held: usize,
    pub(super) retry: Option<LogTime>,
    pub(super) loaded: u64,
}

impl Letters {
    pub(crate) fn len(&self) -> u64 {
        self.summary.live.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.summary.live.is_empty()
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.flush.is_some()
    }

    pub(super) fn is_cached(&self, row: RowKey) -> bool {
        self.cache.contains_key(&row)
    }

    /// The offsets of a group's copies.
    pub(in crate::state) fn of_group(&self, queue: QueueId, group: GroupId) -> Option<&Pairs> {
        self.summary.copies.get(&queue)?.get(&group)
    }

    pub(crate) fn of_queue(&self, queue: QueueId) -> impl Iterator<Item = (&GroupId, &Pairs)> {
        self.summary.copies.get(&queue).into_iter().flatten()
    }

    /// The partition must be in memory.
    pub(crate) fn of_partition(&self, id: PartitionId) -> &[Pairs] {
        self.origins.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Those of the changed partitions, for the manifest.
    pub(super) fn origins_in(&self, changed: &IdSet) -> Vec<(&PartitionId, &Vec<Pairs>)> {
        self.origins.iter().filter(|(id, _)| changed.contains(**id)).collect()
    }

    pub(super) fn take_origin(&mut self, id: PartitionId) -> Vec<Pairs> {
        let origin = self.origins.remove(&id).unwrap_or_default();
        self.origin_bytes -= origin.iter().map(Pairs::bytes).sum::<u64>();
        origin
    }

    fn put_origin(&mut self, id: PartitionId, mut origin: Vec<Pairs>) {
        origin.retain(|pairs| !pairs.rows.is_empty());
        if !origin.is_empty() {
            origin.shrink_to_fit();
            self.origin_bytes += origin.iter().map(Pairs::bytes).sum::<u64>();
            self.origins.insert(id, origin);
        }
    }

    /// Takes what a partition's row says. A removal does not rewrite that row, so some of it can be out of date.
    pub(super) fn load_origin(&mut self, id: PartitionId, mut origin: Vec<Pairs>) {
        origin.iter_mut().for_each(|pairs| pairs.retain(&self.summary.live));
        self.put_origin(id, origin);
    }

    pub(super) fn install(&mut self, row: RowKey, bytes: &[u8]) -> io::Result<()> {
        let LetterRow { queue, partition_name, def } = LetterRow::decode(bytes).map_err(io::Error::other)?;
        let cached = Cached { letter: DeadLetter::new(&def), queue, partition_name: partition_name.into() };
        self.cache_bytes += cached.bytes();
        self.cached_ids.insert(def.id, row);
        self.cache.insert(row, cached);
        self.queued.push_back(row);
        self.loaded += 1;
        Ok(())
    }

    fn uncache(&mut self, row: RowKey) -> Option<Cached> {
        let cached = self.cache.remove(&row)?;
        self.cached_ids.remove(&cached.letter.id);
        self.cache_bytes -= cached.bytes();
        if self.queued.len() > 2 * self.cache.len() + BATCH {
            self.queued.retain(|row| self.cache.contains_key(row));
        }
        Some(cached)
    }

    /// Every row from this key on failed after `time`.
    pub(crate) fn first_after(&self, time: WallTime) -> RowKey {
        self.summary.marks.range(WallTime(time.0.saturating_add(1))..).next().map_or(END, |(_, row)| *row)
    }

    /// A time before which about `count` more rows failed than before `time`. `None` if there are not as many.
    pub(crate) fn time_after_rows(&self, time: WallTime, count: u64) -> Option<WallTime> {
        let mut later = self.summary.marks.range(WallTime(time.0.saturating_add(1))..);
        later.nth((count / flush::MARK_ROWS) as usize).map(|(time, _)| *time)
    }

    /// The rows between the two marks around a time.
    fn rows_around(&self, time: WallTime) -> impl Iterator<Item = RowKey> {
        let first = self.summary.marks.range(..=time).next_back().map_or(END, |(_, row)| *row);
        self.summary.live.within(first..self.first_after(time))
    }

    /// Removes the mark at or before a time if none of its rows is left.
    fn trim_mark(&mut self, time: WallTime) {
        if self.rows_around(time).next().is_none()
            && let Some((&mark, _)) = self.summary.marks.range(..=time).next_back()
        {
            self.summary.marks.remove(&mark);
        }
    }

    /// An estimate, in constant time.
    pub(in crate::state) fn memory_bytes(&self) -> u64 {
        let flush = self.flush.as_ref().map_or(0, |flush| flush.bytes);
        self.origin_bytes + 2 * self.len() + (40 * self.summary.marks.len() + self.cache_bytes + flush) as u64
    }

    pub(crate) fn rows(&self) -> &IdSet {
        &self.summary.live
    }

    /// Whether a dead letter that failed at this time can be a stored one.
    pub(crate) fn may_have(&self, failed: WallTime) -> bool {
        !self.is_empty() && failed <= self.summary.newest
    }

    /// The row of a cached dead letter.
    pub(crate) fn row_of(&self, id: DeadLetterId) -> Option<RowKey> {
        self.cached_ids.get(&id).copied()
    }

    /// The dead letter of a cached row.
    pub(crate) fn in_row(&self, row: RowKey) -> Option<&DeadLetter> {
        self.cache.get(&row).map(|cached| &cached.letter)
    }

    fn cached(&self, id: DeadLetterId) -> Option<&Cached> {
        self.cache.get(&self.row_of(id)?)
    }

    fn rows_at(&self, partition: PartitionId, offset: Offset) -> impl Iterator<Item = RowKey> {
        self.of_partition(partition).iter().filter_map(move |pairs| pairs.row_at(offset))
    }
}

impl Store {
    fn letter_hash(&self, id: DeadLetterId) -> u64 {
        xxh3_64_with_seed(&id.0.to_le_bytes(), self.seed)
    }

    /// Shrinks the cache by a bounded amount.
    pub(crate) fn evict_letters(&mut self) {
        let most = self.limits.resident.saturating_mul(CACHED_BYTES).min(CACHE_BYTES);
        for _ in 0..self.letters.queued.len().min(4 * BATCH) {
            if self.letters.cache_bytes <= most {
                return;
            }
            let Some(row) = self.letters.queued.pop_front() else { return };
            match self.letters.cache.get(&row) {
                Some(cached) if self.has_pin(row, || self.letter_hash(cached.letter.id)) => {
                    self.letters.queued.push_back(row)
                }
                _ => drop(self.letters.uncache(row)),
            }
        }
    }

    /// Forgets the stored dead letters of a deleted queue, without reading them.
    pub(super) fn drop_letters(&mut self, queue: QueueId) {
        let letters = &mut self.letters;
        let Some(groups) = letters.summary.copies.remove(&queue) else { return };
        for live in self.tables.iter_mut().map(|open| &mut open.live).chain([&mut letters.summary.live]) {
            groups.values().for_each(|pairs| live.remove_all(&pairs.rows));
        }
        let cached = letters.cache.iter().filter(|(_, cached)| cached.queue == queue);
        for row in cached.map(|(row, _)| *row).collect::<Vec<_>>() {
            letters.uncache(row);
        }
        for mark in letters.summary.marks.keys().copied().collect::<Vec<_>>() {
            letters.trim_mark(mark);
        }
    }
}

impl State {
    /// Removes a stored dead letter. Outside recovery, the caller has loaded it.
    pub(in crate::state) fn take_stored_letter(
        &mut self,
        id: DeadLetterId,
    ) -> Result<Option<DeadLetter>, Impossible> {
        if let Some(wanted) = self.wanted_letters([id]) {
            self.read_now(&wanted).map_err(|error| {
                Impossible::NotLoaded(format!("dead letter {} cannot be loaded: {error}", id.text()))
            })?;
        }
        let letters = &mut self.store.letters;
        let found = letters.row_of(id).and_then(|row| Some((row, letters.uncache(row)?)));
        let Some((row, Cached { letter, queue, .. })) = found else { return Ok(None) };
        self.store.tables.iter_mut().any(|open| open.live.remove(row));
        letters.summary.live.remove(row);
        letters.trim_mark(letter.failed);
        let groups = letters.summary.copies.entry(queue).or_default();
        let copies = groups.entry(letter.group).or_default();
        copies.remove(letter.copy_offset, row);
        if copies.rows.is_empty() {
            groups.remove(&letter.group);
        }
        if groups.is_empty() {
            letters.summary.copies.remove(&queue);
        }
        let mut origin = letters.take_origin(letter.partition);
        origin.iter_mut().for_each(|pairs| pairs.remove(letter.offset, row));
        letters.put_origin(letter.partition, origin);
        Ok(Some(letter))
    }

    /// Checks that the segments have a copy for every stored dead letter.
    pub(super) fn verify_stored_letters(&self) -> Result<(), Impossible> {
        for (group, copies) in self.store.letters.summary.copies.values().flatten() {
            let id = self.group_of_letters(*group).and_then(|group| group.dead_letter_partition);
            let Some(partition) = id.and_then(|id| self.resident(id)) else { continue };
            let found: u64 =
                partition.spans.iter().map(|span| copies.count_in(&(span.base..span.end()))).sum();
            if found < copies.rows.len() {
                return Err(Impossible::Record(format!(
                    "the copy of a dead letter in partition {} is missing: a segment was truncated or removed",
                    partition.id
                )));
            }
        }
        Ok(())
    }

    /// Suspends the task until all these rows are cached. It gives up those of its previous call, and of `need_next`.
    pub(crate) fn need_letter_rows(&self, rows: impl Iterator<Item = RowKey>) -> Result<(), Wait> {
        let mut walked: Vec<_> = rows.collect();
        let Some(cold) = walked.iter().position(|row| self.is_cold(*row)) else { return Ok(()) };
        // The task fails if the first one cannot be read.
        walked.swap(0, cold);
        Err(Wait::Tables(Box::new(Wanted { walked, ..Wanted::default() })))
    }

    /// Whether `letter` answers without a read.
    pub(crate) fn knows_letter(&self, key: &LetterKey) -> bool {
        !self.store.letters.may_have(key.0) || self.letter(key).is_some()
    }

    /// Precedes `letter`. It also loads those that failed at about the same time.
    pub(crate) fn need_letter(&self, key: &LetterKey) -> Result<(), Wait> {
        if self.knows_letter(key) {
            Ok(())
        } else {
            self.need_letter_rows(self.store.letters.rows_around(key.0))
        }
    }

    pub(crate) fn letter(&self, key: &LetterKey) -> Option<&DeadLetter> {
        self.dead_letters.get(key).or_else(|| Some(&self.store.letters.cached(key.1)?.letter))
    }

    fn wanted_letters(&self, ids: impl IntoIterator<Item = DeadLetterId>) -> Option<Wanted> {
        if self.store.letters.is_empty() {
            return None;
        }
        let absent = ids.into_iter().filter(|id| self.letter_with_id(*id).is_none());
        let names: Vec<_> = absent.filter_map(|id| self.undecided_hash(self.store.letter_hash(id))).collect();
        (!names.is_empty()).then(|| Wanted { names, ..Wanted::default() })
    }

    /// Precedes `letter_with_id`.
    pub(crate) fn need_letter_ids(&self, ids: impl IntoIterator<Item = DeadLetterId>) -> Result<(), Wait> {
        self.wanted_letters(ids).map_or(Ok(()), |wanted| Err(Wait::Tables(Box::new(wanted))))
    }

    pub(crate) fn letter_with_id(&self, id: DeadLetterId) -> Option<&DeadLetter> {
        self.dead_letters.with_id(id).or_else(|| Some(&self.store.letters.cached(id)?.letter))
    }

    /// Precedes `letters_of`.
    pub(crate) fn need_letters_of(&self, partition: PartitionId, offset: Offset) -> Result<(), Wait> {
        if self.store.letters.is_empty() {
            return Ok(());
        }
        self.need(self.store.letters.rows_at(partition, offset).chain([partition]))
    }

    /// The dead letters of a message, ordered by id.
    pub(crate) fn letters_of(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> impl Iterator<Item = &DeadLetter> {
        let unstored =
            self.dead_letters.of_messages(partition, &(offset..Offset(offset.0.saturating_add(1))));
        let stored = self.store.letters.rows_at(partition, offset).map(|row| self.store.letters.in_row(row));
        let mut letters: Vec<_> =
            unstored.map(|(_, id)| self.letter_with_id(id)).chain(stored).flatten().collect();
        letters.sort_by_key(|letter| letter.id);
        letters.into_iter()
    }

    /// The name of the partition that a dead letter came from.
    pub(crate) fn origin_name(&self, letter: &DeadLetter) -> Option<&SmolStr> {
        let resident = self.resident(letter.partition).map(|partition| &partition.name);
        resident.or_else(|| Some(&self.store.letters.cached(letter.id)?.partition_name))
    }

    pub(crate) fn letters_in_queue(&self, queue: &Queue) -> u64 {
        queue.letters.len() as u64
            + self.store.letters.of_queue(queue.id).map(|(_, pairs)| pairs.rows.len()).sum::<u64>()
    }

    /// The partition must be in memory, as for the following functions.
    pub(crate) fn letters_in_partition(&self, id: PartitionId) -> u64 {
        let stored: u64 = self.store.letters.of_partition(id).iter().map(|pairs| pairs.rows.len()).sum();
        stored + u64::from(self.dead_letters.count_from(id))
    }

    /// The offsets in a range that have a dead letter.
    pub(crate) fn dead_offsets(&self, id: PartitionId, range: Range<Offset>) -> BTreeSet<Offset> {
        let stored = self.store.letters.of_partition(id).iter().flat_map(|pairs| pairs.offsets_in(&range));

        self.dead_letters.of_messages(id, &range).map(|(offset, _)| offset).chain(stored).collect()
    }

    pub(crate) fn first_dead(&self, id: PartitionId, range: Range<Offset>) -> Option<Offset> {
        let stored = self.store.letters.of_partition(id).iter().filter_map(|pairs| pairs.first_in(&range));
        stored.chain(self.dead_letters.of_messages(id, &range).next().map(|(offset, _)| offset)).min()
    }

    /// The newest offset from `from` to before `to` whose message became a dead letter.
    #[must_use]
    pub(crate) fn last_dead(&self, partition: PartitionId, from: Offset, to: Offset) -> Option<Offset> {
        let (range, stored) = (from..to, self.store.letters.of_partition(partition));
        let stored = stored.iter().filter_map(|pairs| pairs.offsets_in(&range).next_back());
        stored
            .chain(self.dead_letters.of_messages(partition, &range).next_back().map(|(offset, _)| offset))
            .max()
    }

    pub(super) fn stored_copies(&self, copies: PartitionId) -> Option<&Pairs> {
        let partition = self.resident(copies)?;
        self.store.letters.of_group(partition.queue, partition.dead_letters_of()?)
    }

    /// The row to load before `letter_of_copy`.
    pub(crate) fn row_of_copy(&self, copies: PartitionId, offset: Offset) -> Option<RowKey> {
        self.stored_copies(copies)?.row_at(offset)
    }

    pub(crate) fn letter_of_copy(&self, copies: PartitionId, offset: Offset) -> Option<&DeadLetter> {
        self.dead_letters
            .of_copy(copies, offset)
            .or_else(|| self.store.letters.in_row(self.row_of_copy(copies, offset)?))
    }

    /// The copies in a range whose dead letters exist.
    pub(crate) fn count_copies(&self, id: PartitionId, range: Range<Offset>) -> u64 {
        self.dead_letters.copies_in(id, &range).count() as u64
            + self.stored_copies(id).map_or(0, |pairs| pairs.count_in(&range))
    }

    /// The first of those.
    pub(crate) fn first_copy(&self, id: PartitionId, range: Range<Offset>) -> Option<Offset> {
        let unstored = self.dead_letters.copies_in(id, &range).next();
        self.stored_copies(id).and_then(|pairs| pairs.first_in(&range)).into_iter().chain(unstored).min()
    }
}
