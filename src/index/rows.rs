//! The rows of one segment in memory: its runs and the ids of its messages, in commit order.
//!
//! Must not: be changed once the segment is sealed; whoever builds the index file reads it meanwhile.

use std::collections::BTreeMap;

use hashbrown::{HashMap, HashTable};
use smallvec::SmallVec;

use super::id_query::IdQuery;
use super::row_lists::RowLists;
use super::runs::{Place, Run};
use super::{IdHit, Ids};
use crate::format::run::{Packing, RunForm, RunHeader};
use crate::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

/// An id with more copies than this in a segment is also indexed by offset.
const MAX_CHAIN: usize = 16;

/// Approximate memory per entry of that index.
const REPEATED_ROW_BYTES: usize = 28;

/// One run. 56 bytes.
#[derive(Clone, Copy, Debug)]
struct ResidentRun {
    partition: PartitionId,
    base: Offset,
    created: WallTime,
    logged: LogTime,
    count: u32,
    bytes: u32,
    /// Byte of its header in the segment; segments are smaller than 4 GiB.
    position: u32,
    /// Row of its first id.
    first_id: u32,
    /// Whether it has ids only.
    bare: bool,
    packing: Packing,
}

/// One message. 40 bytes.
#[derive(Clone, Copy, Debug)]
struct ResidentId {
    hash: [u64; 2],
    id: [u64; 2],
    run: u32,
    /// Row of the one before it with the same partition and hash, plus 1; 0 for none.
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

fn fingerprint_of(runs: &[ResidentRun], ids: &[ResidentId], row: u32) -> u64 {
    ids.get(row as usize).map_or(0, |id| {
        fingerprint(runs.get(id.run as usize).map_or(PartitionId(0), |run| run.partition), id.hash)
    })
}

/// Number of a row; rows are messages of one segment, which has fewer than 2³² bytes.
fn number(index: usize) -> u32 {
    u32::try_from(index).unwrap_or_else(|_| unreachable!("a segment holds fewer than 2^32 messages"))
}

/// The rows.
#[derive(Debug, Default)]
pub struct SegmentRows {
    runs: Vec<ResidentRun>,
    ids: Vec<ResidentId>,
    /// The newest row of each partition and hash.
    table: HashTable<u32>,
    /// The rows of frequently repeated ids, by offset.
    repeated: HashMap<(PartitionId, IdHash), BTreeMap<Offset, u32>>,
    repeated_rows: usize,
    /// Partitions with readable messages here.
    partitions: Vec<PartitionId>,
    pub(super) lists: RowLists,
    /// Whether compaction moved runs here. Their spans are merged when the rows are evicted.
    pub(super) has_moved: bool,
}

impl SegmentRows {
    /// Rows with room for so many ids, so that growing seldom interrupts whoever appends.
    #[must_use]
    pub fn with_capacity(ids: usize) -> SegmentRows {
        SegmentRows {
            ids: Vec::with_capacity(ids),
            table: HashTable::with_capacity(ids),
            ..SegmentRows::default()
        }
    }

    /// Also makes room for about this many runs.
    pub(super) fn with_runs(mut self, runs: usize) -> SegmentRows {
        self.runs.reserve_exact(runs + runs / 16);
        self
    }

    pub(super) fn reserve(&mut self, ids: usize) {
        self.ids.reserve(ids);
        self.table.reserve(ids, |row| fingerprint_of(&self.runs, &self.ids, *row));
    }

    /// Adds a run with the ids of its messages. The row's number.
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
        for (hash, id) in ids {
            let hash = halves(hash.0);
            let at = number(self.ids.len());
            self.ids.push(ResidentId { hash, id: halves(id.0), run: row, previous: 0 });
            let print = fingerprint(run.partition, hash);
            let (rows, messages) = (&self.runs, &self.ids);
            let same = |other: &u32| {
                messages.get(*other as usize).is_some_and(|other| {
                    other.hash == hash
                        && rows.get(other.run as usize).is_some_and(|row| row.partition == run.partition)
                })
            };
            let previous = match self.table.find_mut(print, same) {
                Some(newest) => std::mem::replace(newest, at) + 1,
                None => {
                    self.table.insert_unique(print, at, |other| fingerprint_of(rows, messages, *other));
                    0
                }
            };
            if let Some(id) = self.ids.last_mut() {
                id.previous = previous;
            }
            if previous != 0 {
                self.index_repeat((run.partition, IdHash(whole(hash))), at);
            }
        }
        row
    }

    /// Notes a partition that has a span here; the same one may come often in a row.
    pub(super) fn note_partition(&mut self, partition: PartitionId) {
        if self.partitions.last() != Some(&partition) {
            self.partitions.push(partition);
        }
    }

    /// Partitions with spans here, some more than once.
    #[must_use]
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// A run.
    #[must_use]
    pub fn run(&self, row: u32, segment: FileNumber) -> Option<Run> {
        let row = self.runs.get(row as usize)?;
        Some(Run {
            base: row.base,
            count: row.count,
            bytes: row.bytes,
            packing: row.packing,
            created: row.created,
            logged: row.logged,
            place: Place { segment, position: u64::from(row.position) },
        })
    }

    /// Whether a message of a partition may have this id, by seven bits of it: one access to memory. Never wrong when it says no,
    /// and about one time in ten when it says yes.
    pub(super) fn may_have(&self, partition: PartitionId, hash: IdHash) -> bool {
        let mut is_like_one = false;
        let like_one = |_: &u32| {
            is_like_one = true;
            false
        };
        self.table.find(fingerprint(partition, halves(hash.0)), like_one);
        is_like_one
    }

    /// Whether a message of a partition has this id.
    pub(super) fn has(&self, partition: PartitionId, hash: IdHash) -> bool {
        self.newest(partition, hash).is_some()
    }

    /// The newest row of a partition and hash.
    fn newest(&self, partition: PartitionId, hash: IdHash) -> Option<u32> {
        let hash = halves(hash.0);
        let is_it = |row: &u32| {
            self.ids.get(*row as usize).is_some_and(|id| {
                id.hash == hash
                    && self.runs.get(id.run as usize).is_some_and(|run| run.partition == partition)
            })
        };
        self.table.find(fingerprint(partition, hash), is_it).copied()
    }

    /// The messages of a partition with this id, in the order of commits, newest first.
    pub fn find(&self, partition: PartitionId, hash: IdHash) -> impl Iterator<Item = IdHit> {
        self.chain(self.newest(partition, hash)).filter_map(|row| self.hit(row))
    }

    /// A row and the earlier rows with the same partition and hash.
    fn chain(&self, newest: Option<u32>) -> impl Iterator<Item = u32> {
        std::iter::successors(newest, |row| self.ids.get(*row as usize)?.previous.checked_sub(1))
    }

    fn hit(&self, row: u32) -> Option<IdHit> {
        let id = self.ids.get(row as usize)?;
        let run = self.runs.get(id.run as usize)?;
        let offset = Offset(run.base.0 + u64::from(row - run.first_id));
        Some(IdHit { offset, id: MessageId(whole(id.id)), logged: run.logged })
    }

    /// Adds the newest row of a repeated id to `repeated`, once its chain is too long to search.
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

    /// The start of a query's range without the copies from before `since`. Log time grows with the offset.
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

    /// Messages, those without a payload included.
    #[must_use]
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// Log time of the newest append.
    #[must_use]
    pub fn last_logged(&self) -> LogTime {
        self.runs.iter().map(|run| run.logged).max().unwrap_or(LogTime(0))
    }

    /// Bytes of memory, about.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let runs = self.runs.len() * size_of::<ResidentRun>();
        let ids = self.ids.len() * (size_of::<ResidentId>() + 8) + self.repeated_rows * REPEATED_ROW_BYTES;
        (runs + ids + self.partitions.len() * size_of::<PartitionId>() + self.lists.bytes()) as u64
    }

    /// Every run in commit order, with the ids of its messages: what an index file is built from. Each is the
    /// partition, the run, whether it has ids only, and the ids.
    pub fn each(
        &self,
        segment: FileNumber,
        mut take: impl FnMut(PartitionId, Run, bool, &mut dyn Iterator<Item = (IdHash, MessageId)>),
    ) {
        for (index, row) in self.runs.iter().enumerate() {
            let Some(run) = self.run(number(index), segment) else { continue };
            let from = row.first_id as usize;
            let to = self.runs.get(index + 1).map_or(self.ids.len(), |next| next.first_id as usize);
            let ids = self.ids.get(from..to).unwrap_or_default();
            let mut ids = ids.iter().map(|id| (IdHash(whole(id.hash)), MessageId(whole(id.id))));
            take(row.partition, run, row.bare, &mut ids);
        }
    }
}
