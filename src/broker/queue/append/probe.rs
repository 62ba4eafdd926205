//! Resolves the partitions of a push, and rules out duplicates, for many partitions at once.
//!
//! With many partitions nearly every table access misses the processor's cache. Each loop here does one kind of access
//! for all partitions, so that the misses overlap instead of following each other.

use comb_storage::format::attribute::{Owner, Predecessors};
use comb_storage::types::{Offset, PartitionId};

use super::id_times;
use crate::protocol::PushGroup;
use crate::rules::auto_partitions::Siblings;
use crate::staging::Staging;
use crate::state::names::NAMES_TOGETHER;

/// An existing partition that holds none of a batch's ids. This result is valid until the partition is appended to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbedPartition {
    pub(super) partition: PartitionId,
    /// The partition's next offset at the time of the probe.
    pub(super) next: Offset,
}

/// Probes up to `NAMES_TOGETHER` leading batches that belong to one queue. `None` means that a batch needs
/// `plan_append`. The result is empty if the queue does not exist, or if only one batch could be probed.
pub(crate) fn probe(cx: &Staging<'_>, batches: &[PushGroup]) -> Vec<Option<ProbedPartition>> {
    let (state, now) = (&*cx.state, cx.now);
    let batches = batches.get(..NAMES_TOGETHER).unwrap_or(batches);
    let Some(batches @ [first, _, ..]) = batches.chunk_by(|one, other| one.queue == other.queue).next()
    else {
        return Vec::new();
    };
    let Some(queue) = state.queue_named(&first.queue) else { return Vec::new() };
    let partitions = queue.partitions.candidates(state, batches.iter().map(|batch| batch.partition.as_str()));
    // A partition that replaces a removed one needs the full search, because the index has the older ids under the id
    // of the removed partition.
    let has_successors = state.attributes().count::<Predecessors>() > 0;
    let is_successor =
        |id| has_successors && state.attributes().get::<Predecessors>(Owner::Partition(id)).is_some();
    let verified = partitions.iter().zip(batches).map(|(partition, batch)| {
        let partition =
            partition.filter(|partition| partition.name == batch.partition && !is_successor(partition.id))?;
        Siblings::of(cx, queue, &batch.partition)
            .is_none()
            .then_some(ProbedPartition { partition: partition.id, next: partition.next })
    });
    let mut probes: Vec<Option<ProbedPartition>> = verified.collect();
    for partition in partitions.iter().flatten() {
        // This brings the last span into the processor's cache, because the append reads it.
        std::hint::black_box(partition.spans.end());
    }
    let window = u64::from(queue.options.dedup_window_seconds);
    let mut ids = Vec::with_capacity(batches.len());
    for (index, ((probe, partition), batch)) in probes.iter().zip(&partitions).zip(batches).enumerate() {
        if let Some(partition) = partition.filter(|_| probe.is_some() && window > 0) {
            let sent = batch.items.iter().filter(|item| !item.minted);
            ids.extend(sent.map(|item| (index, (partition.id, item.hash))));
        }
    }
    let since =
        id_times::earliest(state, batches.iter().flat_map(id_times::searched), now.minus_seconds(window));
    let known = state.index().may_know_each(ids.iter().map(|(_, id)| *id), since);
    for ((index, _), is_known) in ids.iter().zip(known) {
        if is_known && let Some(probe) = probes.get_mut(*index) {
            *probe = None;
        }
    }
    probes
}
