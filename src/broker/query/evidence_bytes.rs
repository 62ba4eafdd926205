//! Measures the bytes that each queue's settled operations take in the evidence archives.

use std::collections::BTreeMap;

use bytes::Bytes;
use comb_storage::types::{Offset, PartitionId, QueueId};

use crate::protocol::step::{Interrupt, Wait};
use crate::staging::feature::Feature;
use crate::staging::task::Task;
use crate::staging::{Staging, View};
use crate::state::archive_shares::{ArchiveShares, Round};
use crate::state::usage::Tally;

/// Entries that one step decodes, and its budget for a tally.
const UNITS_PER_STEP: usize = 512;

/// What earlier measurements have read of each archive.
#[derive(Default)]
pub struct EvidenceShares(BTreeMap<PartitionId, ArchiveShares>);

impl Feature for EvidenceShares {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> EvidenceShares {
        EvidenceShares::default()
    }
}

#[derive(Default)]
pub struct MeasureEvidence {
    /// The archives that remain; listed in the first step.
    archives: Option<Vec<(PartitionId, Round, Tally)>>,
    totals: BTreeMap<QueueId, u64>,
}

impl Task for MeasureEvidence {
    type Output = BTreeMap<QueueId, u64>;
    type Uses<'a> = &'a mut EvidenceShares;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, known: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let archives = self.archives.get_or_insert_with(|| {
            let queues = cx.state.ledger().archives.iter().filter_map(|id| cx.state.queues().get(id));
            let partitions = queues.filter_map(|queue| cx.state.loaded(queue.partitions.values().next()?));
            partitions
                .map(|it| (it.id, Round::new(it.start, it.next), Tally::new(it.id, Offset(0))))
                .collect()
        });
        known.0.retain(|id, _| cx.state.loaded(*id).is_some());
        let mut budget = UNITS_PER_STEP;
        while let Some((id, round, tally)) = archives.last_mut() {
            if !tally.advance(cx.state, &mut budget).map_err(|lookup| Wait::Index(vec![lookup]))? {
                return Err(Wait::Yield.into());
            }
            if let Some(archive) = cx.state.loaded(*id) {
                let shares = known.0.entry(*id).or_default();
                while let Some(offset) = shares.wanted(round, archive.start) {
                    if budget == 0 {
                        return Err(Wait::Yield.into());
                    }
                    let run = match cx.state.runs(archive, offset).next() {
                        // Queues must be listed and changed while offloaded evidence cannot be read.
                        Some(Ok(run))
                            if !(cx.tier.is_remote(run.place.segment)
                                && cx.tier.fetcher.is_failing(run.place.segment)) =>
                        {
                            run
                        }
                        Some(Err(lookup))
                            if lookup
                                .segment()
                                .is_none_or(|segment| !cx.state.index().is_unreadable(segment)) =>
                        {
                            return Err(Wait::Index(vec![lookup]).into());
                        }
                        _ => break,
                    };
                    let entries = cx.entries(*id, &run, offset)?.unwrap_or_else(|_| Bytes::new());
                    shares.add(round, &run, *id, &entries);
                    budget = budget.saturating_sub(run.count as usize);
                }
                shares.divide(archive.start, tally.bytes(), &mut self.totals);
            }
            archives.pop();
        }
        Ok(std::mem::take(&mut self.totals))
    }
}
