//! The partitions in memory (`docs/adr/0095`).
//!
//! The public `State::partitions` copies and rehashes all entries when it grows. A daemon therefore moves its partitions
//! to a sharded table while they are still few. They keep their positions, so a checkpoint can continue across the move.
//!
//! Invariant: at least one of the two tables is empty.

use super::cursors::{CursorKey, Row, Rows};
use super::{Partition, State, Table};
use crate::types::{GroupId, PartitionId};

/// Maximum entries in a daemon's public table of partitions or leases, which is full at this size.
const PLAIN_MAX: usize = 14_336;

type Plain = Table<PartitionId, Partition>;

fn key(id: PartitionId) -> CursorKey {
    (id, GroupId(0))
}

impl Row for Partition {
    fn key(&self) -> CursorKey {
        key(self.id)
    }
}

/// Its methods take the public table as an argument, so that callers can borrow the other fields of the state.
#[derive(Debug, Default)]
pub(super) struct Sharded {
    rows: Rows<Partition>,
    is_allowed: bool,
}

impl Sharded {
    #[inline]
    pub(super) fn get<'a>(&'a self, plain: &'a Plain, id: PartitionId) -> Option<&'a Partition> {
        if plain.is_empty() { self.rows.get(key(id)) } else { plain.get(&id) }
    }

    #[inline]
    pub(super) fn get_mut<'a>(
        &'a mut self,
        plain: &'a mut Plain,
        id: PartitionId,
    ) -> Option<&'a mut Partition> {
        if plain.is_empty() { self.rows.get_mut(key(id)) } else { plain.get_mut(&id) }
    }

    pub(super) fn swap_remove(&mut self, plain: &mut Plain, id: PartitionId) -> Option<Partition> {
        if plain.is_empty() { self.rows.swap_remove(key(id)) } else { plain.swap_remove(&id) }
    }
}

impl State {
    pub(in crate::broker) fn allow_sharding(&mut self, is_allowed: bool) {
        self.sharded.is_allowed = is_allowed;
    }

    pub(in crate::broker) fn resident_count(&self) -> usize {
        self.partitions.len() + self.sharded.rows.len()
    }

    pub(super) fn resident_at(&self, position: usize) -> Option<&Partition> {
        self.sharded.rows.at(position).or_else(|| Some(self.partitions.get_index(position)?.1))
    }

    pub(in crate::broker) fn residents(&self) -> impl Iterator<Item = &Partition> {
        (0..self.resident_count()).filter_map(|position| self.resident_at(position))
    }

    /// A low `memory.partitions` lowers the limit, so that the simulator uses the sharded tables too.
    pub(super) fn is_plain_table_full(&self, entries: usize) -> bool {
        self.sharded.is_allowed && entries >= PLAIN_MAX.min(self.store.limits.resident)
    }

    pub(super) fn add_partition(&mut self, partition: Partition) {
        let (is_full, rows) = (self.is_plain_table_full(self.partitions.len()), &mut self.sharded.rows);
        if is_full {
            std::mem::take(&mut self.partitions).into_values().for_each(|moved| drop(rows.insert(moved)));
            self.partitions_peak = 0;
        }
        if rows.len() > 0 {
            rows.insert(partition);
        } else {
            self.partitions_peak = self.partitions_peak.max(self.partitions.len() + 1);
            self.partitions.insert(partition.id, partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::broker::tests::bench::{Bench, pinned, span};

    #[test]
    fn partitions_keep_their_positions_and_messages_in_the_sharded_table() {
        let names = ["a", "b", "c", "d", "e"];
        for is_allowed in [false, true] {
            let mut bench = Bench::new();
            bench.core.state.allow_sharding(is_allowed);
            bench.core.state.store.limits.resident = 3;
            for name in names.repeat(2) {
                bench.push("q", name, 1);
            }
            let state = &bench.core.state;
            assert_eq!(state.residents().map(|it| it.name.as_str()).collect::<Vec<_>>(), names);
            assert_eq!(state.partitions.len(), if is_allowed { 0 } else { 5 });
            assert_eq!(bench.spans(pinned("q", "b")), span("b", 0, 1));
        }
    }
}
