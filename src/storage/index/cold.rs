//! A cache of runs that were read from index files, for the pop that requested them and for later pops.
//!
//! Each lookup result is stored as one *window* of consecutive runs. The oldest window is evicted first. Evicting is
//! always safe, because a miss only causes another lookup.

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::runs::Run;
use crate::sharded::{NeighbourHash, ShardedTable};
use crate::types::{FileNumber, Offset, PartitionId};

/// The maximum size of the cache in bytes.
pub const BYTES_MAX: u64 = 16 << 20;

/// Runs of a partition in offset order, without a gap. They may lie in several segments.
#[derive(Debug)]
struct RunWindow {
    age: u64,
    offsets: std::ops::Range<Offset>,
    runs: Box<[Run]>,
}

type PartitionWindows = (PartitionId, SmallVec<[RunWindow; 1]>);

fn hash_of(partition: PartitionId) -> u64 {
    NeighbourHash::of(partition.0, 0).wide()
}

/// A size-limited cache of the runs that lookups have returned, by partition.
#[derive(Debug, Default)]
pub struct ColdRows {
    windows: ShardedTable<PartitionWindows>,
    ages: VecDeque<(u64, PartitionId)>,
    last_age: u64,
    bytes: usize,
    /// The number of bytes by which the memory budget has lowered the capacity below `BYTES_MAX`.
    withheld: u64,
    /// The number of `forget_partition` removals since their entries were last purged from `ages`.
    forgotten: usize,
}

impl ColdRows {
    /// Adds consecutive runs of a partition, in offset order.
    pub fn insert(&mut self, partition: PartitionId, runs: Vec<Run>) {
        let Some((first, last)) = runs.first().zip(runs.last()) else { return };
        self.last_age += 1;
        let offsets = first.base..last.end();
        let window = RunWindow { age: self.last_age, offsets, runs: runs.into_boxed_slice() };
        self.bytes += bytes_of(&window);
        self.ages.push_back((self.last_age, partition));
        let hash = hash_of(partition);
        match self.windows.find_mut(hash, |it| it.0 == partition) {
            Some((_, windows)) => windows.push(window),
            None => self.windows.insert_unique(hash, (partition, [window].into()), |it| hash_of(it.0)),
        }
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes() > BYTES_MAX - self.withheld && self.ages.len() > 1 {
            let Some((age, partition)) = self.ages.pop_front() else { break };
            self.remove(partition, |window| window.age == age);
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Sets the capacity, clamped to between an eighth of `BYTES_MAX` and `BYTES_MAX`. The minimum leaves space for the
    /// pops in progress.
    pub fn limit(&mut self, bytes: u64) {
        self.withheld = BYTES_MAX - bytes.clamp(BYTES_MAX / 8, BYTES_MAX);
        self.evict();
    }

    /// Evicts all windows of a removed partition. After many removals, it also shrinks `ages`.
    pub fn forget_partition(&mut self, partition: PartitionId) {
        let Some((_, windows)) = self.take(partition) else { return };
        self.bytes -= windows.iter().map(bytes_of).sum::<usize>();
        self.forgotten += 1;
        if self.forgotten > self.windows.len() {
            self.forgotten = 0;
            self.ages.retain(|(_, id)| self.windows.find(hash_of(*id), |it| it.0 == *id).is_some());
            self.ages.shrink_to_fit();
        }
    }

    fn take(&mut self, partition: PartitionId) -> Option<PartitionWindows> {
        self.windows.remove(hash_of(partition), |it| it.0 == partition, |it| hash_of(it.0))
    }

    fn remove(&mut self, partition: PartitionId, which: impl Fn(&RunWindow) -> bool) {
        let Some((_, windows)) = self.windows.find_mut(hash_of(partition), |it| it.0 == partition) else {
            return;
        };
        windows.retain(|window| {
            let is_removed = which(window);
            self.bytes -= if is_removed { bytes_of(window) } else { 0 };
            !is_removed
        });
        if windows.is_empty() {
            self.take(partition);
        }
    }

    /// Returns the cached run that contains `offset` in this segment.
    #[must_use]
    pub fn get(&self, segment: FileNumber, partition: PartitionId, offset: Offset) -> Option<Run> {
        self.reader(partition).run(segment, offset).copied()
    }

    pub(super) fn reader(&self, partition: PartitionId) -> ColdReader<'_> {
        ColdReader { cache: self, partition, rest: &[] }
    }
}

/// Reads the cached runs of one partition. Consecutive runs need no search.
pub(super) struct ColdReader<'a> {
    cache: &'a ColdRows,
    partition: PartitionId,
    /// The runs after the one that was returned last.
    rest: &'a [Run],
}

impl<'a> ColdReader<'a> {
    /// Returns the run that contains `offset` in this segment. The segment must match, because after compaction the
    /// cache can hold a copy of the run in another one.
    pub(super) fn run(&mut self, segment: FileNumber, offset: Offset) -> Option<&'a Run> {
        let holds = |run: &Run| run.place.segment == segment && (run.base..run.end()).contains(&offset);
        if !self.rest.first().is_some_and(holds) {
            // Search the newest window first, because it is the most likely to match.
            let (_, windows) =
                self.cache.windows.find(hash_of(self.partition), |it| it.0 == self.partition)?;
            self.rest = windows.iter().rev().filter(|window| window.offsets.contains(&offset)).find_map(
                |window| {
                    let at = window.runs.partition_point(|run| run.end() <= offset);
                    window.runs.get(at..).filter(|rest| rest.first().is_some_and(holds))
                },
            )?;
        }
        self.rest.split_off_first()
    }
}

fn bytes_of(window: &RunWindow) -> usize {
    2 * size_of::<RunWindow>() + window.runs.len() * size_of::<Run>() + 64
}
