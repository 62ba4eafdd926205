//! The bytes that queues and partitions take in the segments of a recovered directory, measured as the daemon does.

use std::collections::BTreeMap;

use comb_broker::state::{ArchiveShares, Round, State, Tally};
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::types::{FileNumber, Offset, PartitionId, QueueId};

use crate::directory::messages::Messages;
use crate::directory::partitions::PartitionWalk;
use crate::failure::Failure;

/// Stored bytes by owner.
#[derive(Default)]
pub(crate) struct DiskUse {
    /// Messages, dead letters and messages under review.
    pub(crate) queues: BTreeMap<QueueId, u64>,
    pub(crate) dead_letters: BTreeMap<QueueId, u64>,
    /// Settled operations in the evidence archives.
    pub(crate) evidence: BTreeMap<QueueId, u64>,
    pub(crate) segments: BTreeMap<FileNumber, u64>,
}

/// The stored bytes of a partition. Those in an unreadable offloaded segment are estimated.
///
/// # Errors
/// An index file is corrupt, and so is its segment.
pub(crate) fn partition_bytes(
    messages: &mut Messages,
    state: &mut State,
    id: PartitionId,
) -> Result<u64, Failure> {
    let mut tally = Tally::new(id, Offset(0));
    loop {
        match tally.advance(state, &mut { usize::MAX }) {
            Ok(true) => return Ok(tally.bytes()),
            Ok(false) => {}
            Err(lookup) => match messages.cache_runs(state, lookup) {
                Err(Failure::Lost(_) | Failure::Outage(_)) => {
                    lookup.segment().into_iter().for_each(|segment| state.index_mut().set_unreadable(segment))
                }
                result => result?,
            },
        }
    }
}

impl DiskUse {
    /// Measures every partition.
    ///
    /// # Errors
    /// As `partition_bytes`.
    pub(crate) fn measure(messages: &mut Messages, state: &mut State) -> Result<DiskUse, Failure> {
        let mut used = DiskUse::default();
        // No queue lists the internal partitions, but those are always in memory.
        let mut resident: Vec<_> = state.partitions().values().map(|partition| partition.id).collect();
        resident.sort_unstable();
        resident.iter().try_for_each(|id| used.add(messages, state, *id))?;
        for mut walk in state.queues().keys().copied().map(PartitionWalk::new).collect::<Vec<_>>() {
            while let Some(id) = walk.next(state)? {
                if resident.binary_search(&id).is_err() {
                    used.add(messages, state, id)?;
                }
            }
        }
        Ok(used)
    }

    fn add(&mut self, messages: &mut Messages, state: &mut State, id: PartitionId) -> Result<(), Failure> {
        let bytes = partition_bytes(messages, state, id)?;
        let Some(partition) = state.partitions().get(&id) else { return Ok(()) };
        *self.queues.entry(partition.queue).or_default() += bytes;
        if partition.dead_letters_of().is_some() {
            *self.dead_letters.entry(partition.queue).or_default() += bytes;
        }
        for span in partition.spans.iter() {
            *self.segments.entry(span.segment()).or_default() += span.stored_bytes().unwrap_or(0);
        }
        if state.ledger().archives.contains(&partition.queue) {
            let (start, end) = (partition.start, partition.next);
            let (mut shares, mut round) = (ArchiveShares::default(), Round::new(start, end));
            while let Some(offset) = shares.wanted(&round, start)
                && let Ok(Some(run)) = messages.run(state, id, offset)
            {
                // Reporting corruption is the job of `verify`.
                let stored = messages.stored_run(&run).unwrap_or_default();
                shares.add(&mut round, &run, id, stored.get(RUN_HEADER_BYTES..).unwrap_or_default());
            }
            shares.divide(start, bytes, &mut self.evidence);
        }
        Ok(())
    }
}
