//! Appends messages that were accepted earlier and have no client to reject them to.

use super::backpressure::admit_timers;
use super::growth::admit_growth;
use super::push::{plan_push, stage_push};
use super::quotas::admit_quotas;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, PushGroup, RequestError};
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::state::journal::Fit;
use crate::meters::Event;

/// Stages all new messages or none, and returns the number of duplicates. The caller can then stage `record_bytes` of
/// its own in the same commit. The batches must name different partitions.
pub(in crate::broker) fn append_deferred(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    batches: &mut [PushGroup],
    mut record_bytes: u64,
) -> Result<u64, Interrupt> {
    cx.check_owner(|parts| batches.iter().for_each(|batch| parts.queue(&batch.queue)))?;
    super::push::need_partitions(cx, &*batches)?;
    cx.encrypt_overtaken(batches.iter_mut())?;
    // A message larger than the whole limit would wait forever, so an empty queue takes it.
    let is_single = matches!(batches, [batch] if batch.items.len() == 1);
    match admit_timers(cx, keeper, retention, batches) {
        Err(Interrupt::Failed(RequestError::BacklogFull(full))) if full.backlog == 0 && is_single => {}
        admitted => drop(admitted?),
    }
    admit_quotas(cx, batches, [])?;
    cx.serve_consumer();
    admit_growth(cx, batches)?;
    let (mut plans, mut lookups, mut run_bytes) = (Vec::with_capacity(batches.len()), Vec::new(), 0);
    for batch in batches.iter() {
        let mut plan = plan_push(cx, batch);
        let (runs, records) = plan.cost(batch);
        run_bytes += runs;
        record_bytes += records;
        lookups.append(&mut plan.asked);
        plans.push(plan);
    }
    if !lookups.is_empty() {
        return Err(Wait::Index(lookups).into());
    }
    match cx.journal.fits(run_bytes, record_bytes) {
        Fit::Now => {}
        Fit::Later => return Err(Wait::Room.into()),
        Fit::Full { free_bytes, .. } => return Err(cx.storage_full(free_bytes).into()),
        Fit::TooLarge { limit } => return Err(BrokerError::GroupTooLarge { bytes: run_bytes, limit }.into()),
    }
    let mut all_duplicates = 0;
    for (batch, plan) in batches.iter().zip(plans) {
        let stored = plan.size().messages;
        let duplicates = stage_push(cx, batch, plan).len() as u64 - stored;
        if let Some(queue) = cx.state.queue_named(&batch.queue).map(|queue| queue.id) {
            cx.meters.count(
                cx.state,
                queue,
                &[(Event::PushMessages, stored), (Event::PushDuplicates, duplicates)],
            );
        }
        all_duplicates += duplicates;
    }
    Ok(all_duplicates)
}
