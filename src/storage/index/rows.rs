//! The in-memory index rows of one segment: its runs and the ids of its messages, in commit order.
//!
//! A hash table maps a partition and transaction id hash to the newest message with that id. Each message links to the
//! previous one with the same id, which forms a *chain*, and names its run, which gives its offset.
//!
//! Copying or rehashing all rows of a large segment would block the storage thread for too long. So the rows are
//! stored in chunks. When the hash table is full, it is kept beside its successor, and each later append enters a
//! few of the old messages there, from the newest to the oldest. Until that has finished, a search tries both tables.
//!
//! The rows must not change once the segment is sealed, because the maintenance thread then reads them to write the
//! index file.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use smallvec::SmallVec;

use super::id_table::IdTable;
use super::row_lists::RowLists;
use super::runs::{Place, Run};
use super::search::IdQuery;
use super::{IdHit, Ids};
use crate::chunked::Chunked;
use crate::format::run::{Packing, RunForm, RunHeader};
use crate::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

/// If an id has more messages than this in a segment, they are also indexed by offset in `SegmentRows::repeated`.
const MAX_CHAIN: usize = 16;

/// The approximate memory of one entry in `SegmentRows::repeated`.
const REPEATED_ROW_BYTES: usize = 28;

/// The index row of one run. It takes 56 bytes.
#[derive(Clone, Copy, Debug)]
struct ResidentRun {
    partition: PartitionId,
    base: Offset,
    created: WallTime,
    logged: LogTime,
    count: u32,
    bytes: u32,
    /// The byte position of the run's header in the segment, which is smaller than 4 GiB.
    position: u32,
    /// The index of the run's first message in `SegmentRows::ids`.
    first_id: u32,
    /// Whether the run holds only ids, without payloads.
    bare: bool,
    packing: Packing,
}

/// The index row of one message. It takes 40 bytes.
#[derive(Clone, Copy, Debug)]
struct ResidentId {
    hash: [u64; 2],
    id: [u64; 2],
    run: u32,
    /// One more than the index of the previous message with the same partition and hash, or 0 if there is none.
    previous: u32,
}

fn halves(value: u128) -> [u64; 2] {
    [value as u64, (value >> 64) as u64]
}

fn whole([low, high]: [u64; 2]) -> u128 {
    u128::from(low) | u128::from(high) << 64
}

fn fingerprint(partition: PartitionId, hash: [u64; 2]) -> u64 {
    let [low, _] = hash;
    low ^ partition.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// The partition and the transaction id hash of a message.
type Key = (PartitionId, [u64; 2]);

fn key_of(runs: &Chunked<ResidentRun>, ids: &Chunked<ResidentId>, row: u32) -> Option<Key> {
    let id = ids.get(row as usize)?;
    Some((runs.get(id.run as usize)?.partition, id.hash))
}

/// Whether the message in this row has the key. The hashes are compared first, which usually saves reading the run.
#[inline]
fn has_key(runs: &Chunked<ResidentRun>, ids: &Chunked<ResidentId>, row: u32, (partition, hash): Key) -> bool {
    ids.get(row as usize).is_some_and(|id| {
        id.hash == hash && runs.get(id.run as usize).is_some_and(|run| run.partition == partition)
    })
}

/// Converts a vector index to a row number. It fits, because a segment is smaller than 4 GiB.
fn number(index: usize) -> u32 {
    u32::try_from(index).unwrap_or_else(|_| unreachable!("a segment holds fewer than 2^32 messages"))
}

/// The index rows of one segment, searchable by transaction id.
#[derive(Debug, Default)]
pub struct SegmentRows {
    runs: Chunked<ResidentRun>,
    ids: Chunked<ResidentId>,
    /// For each partition and transaction id hash, the index in `ids` of the newest message.
    table: IdTable,
    /// The previous `table`, until its ids have moved.
    outgrown: IdTable,
    /// The messages before this index in `ids` may be missing from `table`.
    unmoved: usize,
    /// For each frequently repeated id, the indexes in `ids` of its messages, by offset.
    repeated: HashMap<(PartitionId, IdHash), BTreeMap<Offset, u32>>,
    repeated_rows: usize,
    /// The partitions that have a span in this segment. A partition can appear more than once.
    partitions: Vec<PartitionId>,
    pub(super) lists: RowLists,
    /// Whether compaction has moved runs into this segment. If so, eviction merges their spans.
    pub(super) has_moved: bool,
}

impl SegmentRows {
    /// Creates empty rows whose hash table has capacity for `ids` messages.
    #[must_use]
    pub fn with_capacity(ids: usize) -> SegmentRows {
        SegmentRows { table: IdTable::with_capacity(ids), ..SegmentRows::default() }
    }

    /// Replaces the hash table with an empty one. At least a third of that remains for new messages, and each of them
    /// moves two old ones, so the move ends before the table is full again.
    #[cold]
    fn grow(&mut self, coming: usize) {
        self.move_ids(self.unmoved);
        let larger = IdTable::with_capacity((self.ids.len() + coming).div_ceil(2) * 3);
        (self.outgrown, self.unmoved) = (std::mem::replace(&mut self.table, larger), self.ids.len());
    }

    /// Enters the last `count` unmoved messages in the table, unless it has a later message with the same key.
    fn move_ids(&mut self, count: usize) {
        let rows = self.unmoved.saturating_sub(count)..self.unmoved;
        self.unmoved = rows.start;
        for row in rows.rev().map(number) {
            key_of(&self.runs, &self.ids, row).and_then(|key| self.enter(key, row));
        }
        if self.unmoved == 0 {
            self.outgrown = IdTable::default();
        }
    }

    /// Enters a message unless the table has a later one with its key, and returns the one that it had.
    #[inline]
    fn enter(&mut self, key: Key, row: u32) -> Option<u32> {
        self.table.raise(fingerprint(key.0, key.1), row, |other| has_key(&self.runs, &self.ids, other, key))
    }

    #[inline]
    fn find_in(&self, table: &IdTable, key: Key) -> Option<u32> {
        table.find(fingerprint(key.0, key.1), |row| has_key(&self.runs, &self.ids, row, key))
    }

    #[inline]
    fn find_unmoved(&self, key: Key) -> Option<u32> {
        if self.unmoved == 0 { None } else { self.find_in(&self.outgrown, key) }
    }

    /// Adds a run and the ids of its messages. Returns the run's row number.
    pub(super) fn push(&mut self, run: &RunHeader, ids: &[(IdHash, MessageId)], position: u64) -> u32 {
        let row = number(self.runs.len());
        self.has_moved |= run.form == RunForm::Moved;
        self.runs.push(ResidentRun {
            partition: run.partition,
            base: run.base,
            created: run.created,
            logged: run.logged,
            count: run.count,
            bytes: run.bytes,
            position: u32::try_from(position).unwrap_or_else(|_| unreachable!("a segment is below 4 GiB")),
            first_id: number(self.ids.len()),
            bare: run.form == RunForm::Bare,
            packing: run.packing,
        });
        if self.ids.len() + ids.len() > self.table.capacity() {
            self.grow(ids.len());
        }
        for (hash, id) in ids {
            let (key, at) = ((run.partition, halves(hash.0)), number(self.ids.len()));
            let previous = self.enter(key, at).or_else(|| self.find_unmoved(key));
            let link = previous.map_or(0, |previous| previous + 1);
            self.ids.push(ResidentId { hash: key.1, id: halves(id.0), run: row, previous: link });
            if previous.is_some() {
                self.index_repeat((run.partition, *hash), at);
            }
        }
        if self.unmoved > 0 {
            self.move_ids(2 * ids.len());
        }
        row
    }

    /// Records that a partition has a span in this segment. Only consecutive duplicates are left out.
    pub(super) fn note_partition(&mut self, partition: PartitionId) {
        if self.partitions.last() != Some(&partition) {
            self.partitions.push(partition);
        }
    }

    /// Returns the partitions that have a span in this segment, possibly with duplicates.
    #[must_use]
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// Returns the run with this row number. `segment` is the number of the segment that these rows describe.
    #[must_use]
    pub fn run(&self, row: u32, segment: FileNumber) -> Option<Run> {
        let ResidentRun { base, count, bytes, packing, created, logged, position, .. } =
            *self.runs.get(row as usize)?;
        let place = Place { segment, position: u64::from(position) };
        Some(Run { base, count, bytes, packing, created, logged, place })
    }

    /// Loads what the searches for these ids need into the processor's cache.
    pub(super) fn prefetch(&self, ids: impl Iterator<Item = (PartitionId, IdHash)>) {
        let slots = ids.map(|(partition, hash)| fingerprint(partition, halves(hash.0)));
        std::hint::black_box(
            slots.fold(0, |all, print| all | self.table.touch(print) | self.outgrown.touch(print)),
        );
    }

    /// Whether a message of a partition has this id.
    #[inline]
    pub(super) fn has(&self, partition: PartitionId, hash: IdHash) -> bool {
        self.newest(partition, hash).is_some()
    }

    /// Returns the index in `ids` of the newest message with this partition and hash.
    #[inline]
    fn newest(&self, partition: PartitionId, hash: IdHash) -> Option<u32> {
        let key = (partition, halves(hash.0));
        self.find_in(&self.table, key).or_else(|| self.find_unmoved(key))
    }

    /// Iterates over the messages of a partition that have this id, starting with the last one committed.
    pub fn find(&self, partition: PartitionId, hash: IdHash) -> impl Iterator<Item = IdHit> {
        self.chain(self.newest(partition, hash)).filter_map(|row| self.hit(row))
    }

    /// Iterates over `newest` and the earlier messages with the same partition and hash, as indexes into `ids`.
    fn chain(&self, newest: Option<u32>) -> impl Iterator<Item = u32> {
        std::iter::successors(newest, |row| self.ids.get(*row as usize)?.previous.checked_sub(1))
    }

    fn hit(&self, row: u32) -> Option<IdHit> {
        let id = self.ids.get(row as usize)?;
        let run = self.runs.get(id.run as usize)?;
        let offset = Offset(run.base.0 + u64::from(row - run.first_id));
        Some(IdHit { offset, id: MessageId(whole(id.id)), logged: run.logged })
    }

    /// Adds a new message with a repeated id to `repeated`, if the id's chain is longer than `MAX_CHAIN`. The first
    /// time, it adds the whole chain.
    #[cold]
    fn index_repeat(&mut self, key: (PartitionId, IdHash), newest: u32) {
        let missing = match self.repeated.contains_key(&key) {
            true => 1,
            false if self.chain(Some(newest)).count() > MAX_CHAIN => MAX_CHAIN + 1,
            false => return,
        };
        let rows =
            self.chain(Some(newest)).take(missing).filter_map(|row| Some((self.hit(row)?.offset, row)));
        let rows: SmallVec<[(Offset, u32); 1]> = rows.collect();
        self.repeated_rows += rows.len();
        self.repeated.entry(key).or_default().extend(rows);
    }

    /// Returns the offset at which to start reading `rows`, skipping messages from before `query.since`. Binary search
    /// works because log time increases with the offset.
    fn first_recent(&self, rows: &BTreeMap<Offset, u32>, query: &IdQuery) -> Offset {
        let (mut low, mut high) = (query.offsets.start, query.offsets.end);
        while low < high && query.since > LogTime(0) {
            let middle = Offset(low.0.midpoint(high.0));
            match rows.range(middle..high).next().and_then(|(_, row)| self.hit(*row)) {
                Some(hit) if hit.logged < query.since => low = hit.offset.next(),
                _ => high = middle,
            }
        }
        low
    }

    /// Merges this segment's hits for a query into `result`.
    pub(super) fn query(&self, query: &IdQuery, result: &mut Ids) {
        match self.repeated.get(&(query.partition, query.hash)) {
            Some(_) if query.offsets.is_empty() => {}
            Some(rows) => {
                let rows = rows.range(self.first_recent(rows, query)..query.offsets.end);
                query.merge_ascending(result, rows.filter_map(|(_, row)| self.hit(*row)));
            }
            None => query.merge(result, self.find(query.partition, query.hash)),
        }
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Returns the number of messages, including those of which only the id is stored.
    #[must_use]
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// Returns the log time of the newest append.
    #[must_use]
    pub fn last_logged(&self) -> LogTime {
        self.runs.iter().map(|run| run.logged).max().unwrap_or(LogTime(0))
    }

    /// Returns the approximate memory of the rows in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let runs = self.runs.len() * size_of::<ResidentRun>();
        let ids = self.ids.len() * (size_of::<ResidentId>() + 8) + self.repeated_rows * REPEATED_ROW_BYTES;
        (runs + ids + self.partitions.len() * size_of::<PartitionId>() + self.lists.bytes()) as u64
    }

    /// Calls `take` for every run in commit order, to build the index file. The arguments are the partition, the run,
    /// whether it holds only ids, and the ids of its messages.
    pub fn each(
        &self,
        segment: FileNumber,
        mut take: impl FnMut(PartitionId, Run, bool, &mut dyn Iterator<Item = (IdHash, MessageId)>),
    ) {
        for (index, row) in self.runs.iter().enumerate() {
            let Some(run) = self.run(number(index), segment) else { continue };
            let from = row.first_id as usize;
            let to = self.runs.get(index + 1).map_or(self.ids.len(), |next| next.first_id as usize);
            let ids = (from..to).filter_map(|row| self.ids.get(row));
            let mut ids = ids.map(|id| (IdHash(whole(id.hash)), MessageId(whole(id.id))));
            take(row.partition, run, row.bare, &mut ids);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(base: u64, count: u32) -> RunHeader {
        RunHeader {
            partition: PartitionId(1 + base % 3),
            base: Offset(base),
            count,
            bytes: 0,
            created: WallTime(0),
            logged: LogTime(0),
            form: RunForm::Bare,
            packing: Packing::default(),
        }
    }

    #[test]
    fn the_table_grows_a_little_with_each_append_and_finds_every_id_meanwhile() {
        let (mut rows, mut model) = (SegmentRows::default(), HashMap::<_, Vec<u64>>::new());
        let (mut base, mut searched_while_moving) = (0, 0);
        for count in [1, 7, 2, 30].repeat(400) {
            // A quarter of the ids repeat earlier ones.
            let hash = |offset: u64| {
                let name = if offset.is_multiple_of(4) { offset / 8 } else { offset };
                IdHash(xxhash_rust::xxh3::xxh3_128(&name.to_le_bytes()))
            };
            let (run, offsets) = (run(base, count), base..base + u64::from(count));
            let ids: Vec<_> = offsets.clone().map(|offset| (hash(offset), MessageId(0))).collect();
            let (unmoved, capacity) = (rows.unmoved, rows.table.capacity());
            rows.push(&run, &ids, 0);
            let has_grown = rows.table.capacity() != capacity;
            let moved = unmoved + if has_grown { base as usize } else { 0 } - rows.unmoved;
            assert!(moved <= 4 * ids.len(), "at offset {base}");
            offsets
                .for_each(|offset| model.entry((run.partition, hash(offset))).or_default().insert(0, offset));
            base += u64::from(count);

            searched_while_moving += usize::from(rows.unmoved > 0);
            for earlier in (0..base).rev().step_by(1 + base as usize / 40) {
                for key in (1..=3).map(|partition| (PartitionId(partition), hash(earlier))) {
                    let found: Vec<_> = rows.find(key.0, key.1).map(|hit| hit.offset.0).collect();
                    assert_eq!(found, model.get(&key).cloned().unwrap_or_default());
                }
            }
        }
        assert!(searched_while_moving > 100, "{searched_while_moving}");
    }
}
