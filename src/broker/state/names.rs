//! The partitions of a queue, by name and in the order of their creation.
//!
//! A million names would be a million strings more: a row holds a hash of the name and who has it, 12 bytes, and the
//! partition itself is asked for its name. Rows stand in the order of creation, which is that of the partitions'
//! numbers, so that a list can go on behind any partition.
//!
//! Invariants:
//! - Rows ascend, except while a checkpoint is read: `settle` puts them in order behind it.
//! - The row of a removed partition stays as a gap. There are never more gaps than partitions, but for a few.
//!
//! Must not: hold names.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cursors::sharded::ShardedTable;
use super::{Partition, Table};
use crate::types::PartitionId;

/// Hash of the name; the partition's number in halves, the higher one with `GONE`. No padding.
type Row = [u32; 3];

/// Marks the row of a removed partition. No log has 2^63 partitions.
const GONE: u32 = 1 << 31;

/// Gaps that are not worth the work of closing them.
const GAPS: usize = 64;

/// Partitions that one step of a walk collects: about 20 µs.
const ROWS_PER_STEP: usize = 16_384;

/// The table.
#[derive(Debug, Default)]
pub struct Names {
    rows: Vec<Row>,
    /// Places in `rows`, by the hash that is there.
    places: ShardedTable<u32>,
    /// What clients do not know, so that they cannot choose names that collide.
    seed: u64,
    /// Rows were added out of order.
    mixed: bool,
}

fn id_of(&[_, low, high]: &Row) -> PartitionId {
    PartitionId(u64::from(high & !GONE) << 32 | u64::from(low))
}

fn is_there(&[_, _, high]: &Row) -> bool {
    high & GONE == 0
}

/// The partitions of a table that goes, one by one.
#[derive(Debug)]
pub(in crate::broker) struct IntoValues(std::vec::IntoIter<Row>);

impl Iterator for IntoValues {
    type Item = PartitionId;

    fn next(&mut self) -> Option<PartitionId> {
        self.0.find(is_there).map(|row| id_of(&row))
    }
}

/// The table places rows by the high bits of 64 as well: the 32 that are kept are spread over them.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// Where the row at a place belongs in the table of places.
fn spread_at(rows: &[Row], place: u32) -> u64 {
    rows.get(place as usize).map_or(0, |[hash, ..]| spread(*hash))
}

impl Names {
    /// No partitions yet.
    #[must_use]
    pub fn new(seed: u64) -> Names {
        Names { seed, ..Names::default() }
    }

    fn hash(&self, name: &str) -> u32 {
        (xxh3_64_with_seed(name.as_bytes(), self.seed) >> 32) as u32
    }

    /// The partition of that name.
    #[must_use]
    pub fn get(&self, partitions: &Table<PartitionId, Partition>, name: &str) -> Option<PartitionId> {
        let hash = self.hash(name);
        let row = |place: &u32| self.rows.get(*place as usize);
        let same = |place: &u32| {
            row(place).is_some_and(|row| {
                let [known, ..] = row;
                *known == hash && partitions.get(&id_of(row)).is_some_and(|partition| partition.name == name)
            })
        };
        self.places.find(spread(hash), same).and_then(row).map(id_of)
    }

    /// For each name, a partition whose name has the same hash. The caller compares the names.
    pub(in crate::broker) fn candidates<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
    ) -> Vec<Option<PartitionId>> {
        let hashes: Vec<u32> = names.map(|name| self.hash(name)).collect();
        let row = |place: &u32| self.rows.get(*place as usize);
        let find =
            |hash| self.places.find(spread(hash), |place| row(place).is_some_and(|[it, ..]| *it == hash));
        hashes.into_iter().map(|hash| find(hash).and_then(row).map(id_of)).collect()
    }

    /// Adds a partition under a name that no other one has.
    pub fn insert(&mut self, name: &str, id: PartitionId) {
        let hash = self.hash(name);
        self.mixed |= self.rows.last().is_some_and(|last| id_of(last) >= id);
        let place = u32::try_from(self.rows.len()).unwrap_or_else(|_| {
            unreachable!("the partitions of a queue and as many gaps are fewer than 2^32")
        });
        self.rows.push([hash, (id.0 & u64::from(u32::MAX)) as u32, (id.0 >> 32) as u32]);
        self.places.insert_unique(spread(hash), place, |place| spread_at(&self.rows, *place));
    }

    /// Removes a partition.
    pub fn remove(&mut self, name: &str, id: PartitionId) {
        let same = |place: &u32| self.rows.get(*place as usize).is_some_and(|row| id_of(row) == id);
        let hasher = |place: &u32| spread_at(&self.rows, *place);
        let Some(place) = self.places.remove(spread(self.hash(name)), same, hasher) else { return };
        if let Some([_, _, high]) = self.rows.get_mut(place as usize) {
            *high |= GONE;
        }
        if self.rows.len() > 2 * self.places.len() + GAPS {
            self.rebuild();
        }
    }

    /// Puts rows in order that were added out of it.
    pub(in crate::broker) fn settle(&mut self) {
        if self.mixed {
            self.rebuild();
        }
    }

    fn rebuild(&mut self) {
        self.rows.retain(is_there);
        self.rows.shrink_to_fit();
        if std::mem::take(&mut self.mixed) {
            self.rows.sort_unstable_by_key(id_of);
        }
        self.places = ShardedTable::with_capacity(self.rows.len());
        for (place, [hash, ..]) in (0..).zip(&self.rows) {
            self.places.insert_unique(spread(*hash), place, |place| spread_at(&self.rows, *place));
        }
    }

    /// All partitions, in the order of their creation, one by one; the table goes.
    pub(in crate::broker) fn into_values(self) -> IntoValues {
        IntoValues(self.rows.into_iter())
    }

    /// All partitions, in the order of their creation.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = PartitionId> {
        self.rows.iter().filter(|row| is_there(row)).map(id_of)
    }

    /// Those that were created behind this one, whether it is there or not, in the order of their creation.
    pub fn behind(&self, id: PartitionId) -> impl Iterator<Item = PartitionId> {
        let first = self.rows.partition_point(|row| id_of(row) <= id);
        self.rows.get(first..).unwrap_or_default().iter().filter(|row| is_there(row)).map(id_of)
    }

    /// Goes on collecting all partitions, in the order of their creation, behind the last one that is there. Whether that
    /// was the last step. One that comes or goes meanwhile may be there or not; every other one is, once.
    pub(in crate::broker) fn collect(&self, collected: &mut Vec<PartitionId>) -> bool {
        let behind = collected.last().copied().unwrap_or_default();
        let most = collected.len() + ROWS_PER_STEP;
        collected.extend(self.behind(behind).take(ROWS_PER_STEP));
        collected.len() < most
    }

    /// How many.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.places.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(names: &Names, behind: u64) -> Vec<u64> {
        names.behind(PartitionId(behind)).map(|id| id.0).collect()
    }

    #[test]
    fn partitions_stay_in_order_while_some_go() {
        let mut names = Names::new(7);
        for id in 1..=1000 {
            names.insert(&id.to_string(), PartitionId(id));
        }
        for id in (1..=1000).filter(|id| id % 100 != 0) {
            names.remove(&id.to_string(), PartitionId(id));
            names.remove(&id.to_string(), PartitionId(id));
            assert!(names.rows.len() <= 2 * names.len() + GAPS, "gaps are closed");
        }
        assert_eq!(names.len(), 10);
        assert_eq!(listed(&names, 0), [100, 200, 300, 400, 500, 600, 700, 800, 900, 1000]);
        assert_eq!(listed(&names, 750), [800, 900, 1000]);
        assert_eq!(listed(&names, 900), [1000]);
        assert_eq!(names.into_values().count(), 10);
    }

    #[test]
    fn what_a_checkpoint_brings_out_of_order_is_put_in_order() {
        let mut names = Names::new(7);
        for id in [5, 4, 1 << 40, 2, 3, 1] {
            names.insert(&id.to_string(), PartitionId(id));
        }
        names.remove("4", PartitionId(4));
        names.settle();
        assert_eq!(listed(&names, 1), [2, 3, 5, 1 << 40]);
        names.remove("5", PartitionId(5));
        assert_eq!(names.len(), 4);
    }

    #[test]
    fn collecting_in_steps_meets_every_partition_once_whatever_comes_meanwhile() {
        let mut names = Names::new(7);
        let name = |id: u64| format!("p{id}");
        for id in 1..=40_000 {
            names.insert(&name(id), PartitionId(id));
        }
        let (mut collected, mut steps, mut next) = (Vec::new(), 0, 40_001);
        while !names.collect(&mut collected) {
            steps += 1;
            names.remove(&name(steps), PartitionId(steps));
            for _ in 0..if steps == 1 { 30_000 } else { 1 } {
                names.insert(&name(next), PartitionId(next));
                next += 1;
            }
        }
        assert!(steps > 3, "{steps}");
        assert!(collected.is_sorted_by(|one, other| one < other), "none is there twice");
        let stayed = |id: &&PartitionId| (steps + 1..=40_000).contains(&id.0);
        assert_eq!(collected.iter().filter(stayed).count() as u64, 40_000 - steps);
    }
}
