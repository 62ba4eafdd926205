//! Dead letters outside memory (`docs/adr/0070`).
//!
//! A dead letter is either in `State::dead_letters` and the next checkpoint, or *stored* as a row of a table. A stored
//! one never changes. It is read into a cache when a task needs it, and removing it clears its bits.
//!
//! Invariants:
//! - The keys of rows ascend with the times of failure, and a key is not used again.
//! - `Letters::origins` has exactly the stored dead letters of the partitions in memory.

mod find;
mod flush;

use std::collections::VecDeque;
use std::io;

use hashbrown::HashMap;
use smol_str::SmolStr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{BATCH, Store};
use crate::broker::state::{DeadLetter, State};
use crate::engine::machine::Impossible;
use crate::format::table::ids::IdSet;
use crate::format::table::letters::{END, LetterRow, RowKey};
use crate::format::table::summary::{LetterSummary, Pairs};
use crate::sorted::SortedMap;
use crate::types::{DeadLetterId, GroupId, LogTime, PartitionId, QueueId, WallTime};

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
pub(in crate::broker) struct Letters {
    pub(super) summary: LetterSummary,
    /// Their offsets in the partitions that they came from. A partition needs more than one `Pairs` if its messages
    /// failed out of order or in several groups.
    origins: SortedMap<PartitionId, Vec<Pairs>>,
    pub(in crate::broker::state) origin_bytes: u64,
    cache: SortedMap<RowKey, Cached>,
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
    pub(in crate::broker) fn len(&self) -> u64 {
        self.summary.live.len()
    }

    pub(in crate::broker) fn is_empty(&self) -> bool {
        self.summary.live.is_empty()
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.flush.is_some()
    }

    pub(super) fn is_cached(&self, row: RowKey) -> bool {
        self.cache.contains_key(&row)
    }

    /// The offsets of a group's copies.
    pub(in crate::broker::state) fn of_group(&self, queue: QueueId, group: GroupId) -> Option<&Pairs> {
        self.summary.copies.get(&queue)?.get(&group)
    }

    pub(in crate::broker) fn of_queue(&self, queue: QueueId) -> impl Iterator<Item = (&GroupId, &Pairs)> {
        self.summary.copies.get(&queue).into_iter().flatten()
    }

    /// The partition must be in memory.
    pub(in crate::broker) fn of_partition(&self, id: PartitionId) -> &[Pairs] {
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
    pub(in crate::broker) fn first_after(&self, time: WallTime) -> RowKey {
        self.summary.marks.range(WallTime(time.0.saturating_add(1))..).next().map_or(END, |(_, row)| *row)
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
    pub(in crate::broker::state) fn memory_bytes(&self) -> u64 {
        let flush = self.flush.as_ref().map_or(0, |flush| flush.bytes);
        self.origin_bytes + 2 * self.len() + (40 * self.summary.marks.len() + self.cache_bytes + flush) as u64
    }
}

impl Store {
    fn letter_hash(&self, id: DeadLetterId) -> u64 {
        xxh3_64_with_seed(&id.0.to_le_bytes(), self.seed)
    }

    /// Shrinks the cache by a bounded amount.
    pub(in crate::broker) fn evict_letters(&mut self) {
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
    pub(in crate::broker::state) fn take_stored_letter(
        &mut self,
        id: DeadLetterId,
    ) -> Result<Option<DeadLetter>, Impossible> {
        if let Some(wanted) = self.wanted_letters([id]) {
            self.read_now(&wanted).map_err(|error| {
                Impossible(format!("dead letter {} {}: {error}", id.text(), Impossible::NOT_LOADED))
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
                return Err(Impossible(format!(
                    "the copy of a dead letter in partition {} is missing: a segment was truncated or removed",
                    partition.id
                )));
            }
        }
        Ok(())
    }
}
