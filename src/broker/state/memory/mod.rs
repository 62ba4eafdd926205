//! Estimates the memory of the state from the sizes of its tables (`docs/adr/0054`).
//!
//! The constants include each entry's share of the indexes and of the features' tables. `tests/process/budget.rs` compares
//! the estimate with the memory of a real daemon.

mod census;
pub(crate) mod sizer;

use comb_storage::format::ledger::Operation;
use comb_storage::format::row::Space;
use comb_storage::index::Span;

use self::census::{Census, Tally};
use super::cursors::Cursors;
use super::{Partition, Queue, Queues, State};
use crate::memory::{Part, Reserve, Sizes};

/// A partition's entry in the table: its hash, id and value.
const PARTITION_ENTRY_BYTES: u64 = 16 + size_of::<Partition>() as u64;

/// A partition with a short name and one span, including its slots in the tables by id and by name.
const PARTITION_BYTES: u64 = PARTITION_ENTRY_BYTES + 47;

/// A queue without its texts, including its meters and its entries in the index of namespaces.
const QUEUE_BYTES: u64 = size_of::<Queue>() as u64 + 1500;

/// A consumer group without its name, including its empty ready list and its meters.
const GROUP_BYTES: u64 = 900;

/// A partition in the ready list of one group.
pub(crate) const READY_BYTES: u64 = 68;

/// Everything that a partition takes for one group that consumes it.
pub(crate) const PAIR_BYTES: u64 = READY_BYTES + Cursors::FULL_BYTES;

/// A partition with a short name, one span and one group.
pub(crate) const PLAIN_BYTES: u64 = PARTITION_BYTES + PAIR_BYTES;
/// A lease's entry, and its entry among the remembered deliveries.
const LEASE_BYTES: u64 = 250;

const ATTRIBUTE_BYTES: u64 = 150;
const SUBSCRIPTION_BYTES: u64 = 60;
const OPERATION_BYTES: u64 = size_of::<Operation>() as u64 + 200;
pub(crate) const CONTRACT_BYTES: u64 = 2048;

/// A dead letter, as far as admission is concerned.
pub(crate) const LETTER_BYTES: u64 = 1000;

/// The longest name that needs no allocation.
const INLINE_NAME_BYTES: usize = 23;

/// What the allocator takes for a block.
fn block(bytes: usize) -> u64 {
    (bytes + bytes / 16).next_multiple_of(16) as u64
}

fn name_bytes(name: &str) -> u64 {
    if name.len() > INLINE_NAME_BYTES { block(16 + name.len()) } else { 0 }
}

/// A new partition with this name.
pub(crate) fn partition_bytes(name: &str) -> u64 {
    PARTITION_BYTES + name_bytes(name)
}

/// A new queue whose name, namespace and task are this long together.
pub(crate) fn queue_bytes(text_bytes: usize) -> u64 {
    QUEUE_BYTES + 2 * text_bytes as u64
}

/// A new consumer group with this name, without its cursors.
pub(crate) fn group_bytes(name: &str) -> u64 {
    GROUP_BYTES + 2 * name.len() as u64
}

/// A run of so many messages: its span, and its index rows until its segment has an index file.
pub(crate) fn run_bytes(messages: u64) -> u64 {
    size_of::<Span>() as u64 + comb_storage::index::unindexed_bytes(1, messages)
}

/// What the census of the queues finds.
#[derive(Clone, Copy, Debug, Default)]
struct QueueTally {
    bytes: u64,
    /// Of their stored partitions.
    summary_bytes: u64,
    /// Partitions of queues that have no consumer group.
    unread: u64,
    /// Partitions, once for each group of their queue.
    pairs: u64,
    groups_max: u64,
}

impl Tally for QueueTally {
    fn and(self, other: QueueTally) -> QueueTally {
        QueueTally {
            bytes: self.bytes + other.bytes,
            summary_bytes: self.summary_bytes + other.summary_bytes,
            unread: self.unread + other.unread,
            pairs: self.pairs + other.pairs,
            groups_max: self.groups_max.max(other.groups_max),
        }
    }
}

impl QueueTally {
    fn of(state: &State, queue: &Queue) -> QueueTally {
        let (partitions, groups) = (queue.partitions.resident_len() as u64, queue.groups.len() as u64);
        let texts = [&*queue.name, &queue.namespace, &queue.task, &queue.options.retention_sink_hold];
        QueueTally {
            bytes: queue_bytes(texts.iter().map(|text| text.len()).sum()),
            summary_bytes: state.store.summary_bytes(queue.id),
            unread: if groups == 0 { partitions } else { 0 },
            pairs: partitions * groups,
            groups_max: groups,
        }
    }
}

/// The memory of the state at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) sizes: Sizes,
    pub(crate) reserve: Reserve,
    /// The mean memory of a resident partition, including what its groups will need.
    pub(crate) partition_bytes: u64,
    /// Partitions, once for each group of their queue.
    pub(crate) pairs: u64,
    /// An upper bound of `pairs`, which can be out of date if there are many queues.
    pub(crate) pairs_max: u64,
    /// The largest number of consumer groups in one queue.
    pub(crate) groups_max: u64,
}

/// Measures the state. Its cost is bounded by the entries that were added since the last measurement.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    partitions: Census<u64>,
    queues: Census<QueueTally>,
    groups: Census<u64>,
}

impl Meter {
    /// `has_changed`: records were applied since the last call.
    pub(crate) fn measure(&mut self, state: &State, has_changed: bool) -> Footprint {
        let partitions = self.partitions.update(state.resident_count(), has_changed, |position| {
            let Some(partition) = state.partitions.at(position) else { return 0 };
            partition_bytes(&partition.name) + block(partition.spans.heap_bytes())
        });
        let queues = self.queues.update(state.queues.len(), has_changed, |position| {
            state
                .queues
                .get_index(position)
                .map(|(_, queue)| QueueTally::of(state, queue))
                .unwrap_or_default()
        });
        let groups = self.groups.update(state.groups.len(), has_changed, |position| {
            state.groups.get_index(position).map_or(0, |(_, group)| group_bytes(&group.name))
        });
        let (index, ledger) = (state.index.memory(), &state.ledger);
        let count = |entries: usize, bytes: u64| entries as u64 * bytes;
        let mut sizes = Sizes::default();
        for (part, bytes) in [
            (Part::Partitions, partitions + queues.summary_bytes + state.store.memory_bytes()),
            (Part::Cursors, state.cursors.memory_bytes() + count(state.leases.len(), LEASE_BYTES)),
            (Part::Cursors, state.seeds.allocation_size() as u64),
            (Part::Queues, queues.bytes + groups + count(state.groups.retired().len(), GROUP_BYTES)),
            (Part::DeadLetters, state.dead_letters.heap_bytes() + state.store.letters.memory_bytes()),
            (Part::Evidence, count(ledger.operations.len(), OPERATION_BYTES)),
            (Part::Evidence, count(ledger.contracts.len(), CONTRACT_BYTES)),
            (Part::Evidence, count(ledger.uses.len() + ledger.floors.len() + ledger.lanes.len(), 80)),
            (Part::Index, index.unindexed),
            (Part::Filters, index.filters),
            (
                Part::Attributes,
                count(state.attributes.total(), ATTRIBUTE_BYTES) + state.attributes.text_bytes,
            ),
            (Part::Attributes, count(state.subscriptions.len(), SUBSCRIPTION_BYTES)),
            (Part::Keys, state.rows(Space::KeyValue).memory_bytes()),
            (Part::Timers, state.rows(Space::Timers).memory_bytes()),
            (Part::Streams, state.rows(Space::Streams).memory_bytes()),
            (Part::Traces, state.traces.bytes()),
            (Part::Caches, index.cached),
        ] {
            sizes.add(part, bytes);
        }
        // The first settled operation creates the archive, which is a queue and cannot be rejected.
        let needs_archive = ledger.archives.is_empty() && !ledger.contracts.is_empty();
        let reserve = Reserve {
            cursors: queues.unread * PAIR_BYTES + u64::from(needs_archive) * (QUEUE_BYTES + PARTITION_BYTES),
            scans: 0,
            next_group: if state.can_page() { 0 } else { count(state.resident_count(), PAIR_BYTES) },
            rebuild: index.build,
            resize: resize_bytes(&state.queues),
        };
        let pairs_max = if self.queues.is_current() { queues.pairs } else { u64::MAX };
        let resident_bytes =
            partitions + state.store.letters.origin_bytes + (queues.pairs + queues.unread) * PAIR_BYTES;
        let attributes = sizes.get(Part::Attributes).min(count(state.resident_count(), 2 * ATTRIBUTE_BYTES));
        let partition_bytes =
            ((resident_bytes + attributes) / state.resident_count().max(1) as u64).max(PLAIN_BYTES);
        Footprint {
            sizes,
            reserve,
            partition_bytes,
            pairs: queues.pairs,
            pairs_max,
            groups_max: queues.groups_max,
        }
    }

    /// Whether the last measurement included every change.
    pub(crate) fn is_current(&self) -> bool {
        self.partitions.is_current() && self.queues.is_current() && self.groups.is_current()
    }
}

/// The temporary memory for copying the table of queues, if it will soon be full.
fn resize_bytes(queues: &Queues) -> u64 {
    // Each entry has its hash and id, and the new index has twice as many slots.
    let entry_bytes = 16 + size_of::<Queue>() + 21;
    let is_nearly_full = queues.len() + queues.len() / 16 >= queues.capacity();
    if is_nearly_full { (queues.capacity() * entry_bytes) as u64 } else { 0 }
}
