//! Lets an offline command read the partitions of a paged state, a few at a time.
//!
//! The command loads what it is about to read, on its own thread, and releases it afterwards. It uses the daemon's loads and
//! evictions, so a loaded partition looks as if it had always been in memory. In a state without tables, nothing is
//! loaded or released. Every error is that of an unreadable table.

use std::io;

use crate::broker::protocol::step::{Wait, Wanted};
use crate::broker::state::State;
use crate::broker::state::ledger::report::linked_deliveries;
use crate::format::ledger::Operation;
use crate::format::table::ids::IdSet;
use crate::format::table::row::PartitionRow;
use crate::sorted::SortedMap;
use crate::types::{FileNumber, Offset, PartitionId, QueueId};

fn load(state: &mut State, needed: Result<(), Wait>) -> io::Result<()> {
    match needed {
        Err(Wait::Tables(wanted)) => state.read_now(&wanted).map_err(io::Error::other),
        _ => Ok(()),
    }
}

/// Brings partitions into memory.
pub fn load_partitions(state: &mut State, ids: &[PartitionId]) -> io::Result<()> {
    load(state, state.need(ids.iter().copied()))
}

/// Brings a partition into memory by its name, and returns its id if it exists.
pub fn load_named(state: &mut State, queue: &str, name: &str) -> io::Result<Option<PartitionId>> {
    load(state, state.need_named([(queue, name)]))?;
    Ok(state.queue_named(queue).and_then(|queue| state.resident_named(queue, name)))
}

/// Brings the dead letters of an operation's report into memory.
pub fn load_letters(state: &mut State, operation: &Operation) -> io::Result<()> {
    linked_deliveries(operation).try_for_each(|delivery| {
        // Only the partition knows the rows of its dead letters.
        load_partitions(state, &[delivery.partition])?;
        load(state, state.need_letters_of(delivery.partition, delivery.offset))
    })
}

/// Removes all stored partitions from memory. From now on the state may only be read, and not be copied.
pub fn release_partitions(state: &mut State) {
    state.store.is_read_only = true;
    state.store.limits.fix(0);
    while state.evict_partitions(|_, _| true) {}
}

/// Whether a partition is in a table and not in memory.
#[must_use]
pub fn is_on_disk(state: &State, id: PartitionId) -> bool {
    state.is_cold(id)
}

/// The queue, the name and the next offset of a partition, without loading it.
pub fn peek_partition(state: &State, id: PartitionId) -> io::Result<Option<(QueueId, String, Offset)>> {
    if !state.is_cold(id) {
        return Ok(state.resident(id).map(|it| (it.queue, it.name.to_string(), it.next)));
    }
    let queries = state.queries(&Wanted { ids: vec![id], ..Wanted::default() });
    let Some((_, row)) = queries.iter().flat_map(|query| query.run().rows).next() else { return Ok(None) };
    let row = row?;
    let def = PartitionRow::decode(id, &row).map_err(io::Error::other)?.def;
    Ok(Some((def.queue, def.name.to_owned(), def.next)))
}

/// For each segment, the partitions that have messages in it.
#[derive(Debug)]
pub struct PartitionsBySegment(SortedMap<FileNumber, IdSet>);

impl PartitionsBySegment {
    /// Reads all tables once. Unreadable rows are skipped.
    #[must_use]
    pub fn new(state: &State) -> PartitionsBySegment {
        let mut all = SortedMap::<FileNumber, IdSet>::new();
        state.all_spans().for_each(|(id, span)| _ = all.entry(span.segment).or_default().insert(id));
        PartitionsBySegment(all)
    }

    /// Those of one segment, in ascending order.
    #[must_use]
    pub fn of(&self, segment: FileNumber) -> Vec<PartitionId> {
        self.0.get(&segment).map(|ids| ids.iter().collect()).unwrap_or_default()
    }
}
