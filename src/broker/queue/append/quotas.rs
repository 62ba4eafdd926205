//! Checks an append against the quotas of the policies that match its queues: stored bytes, partitions and queues.
//!
//! The first estimate assumes that every message is new. Only a request that does not fit by that estimate is
//! deduplicated, so that it is rejected only for what it really adds.

use comb_storage::format::attribute::Quota;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::types::GroupId;
use hashbrown::HashMap;

use super::plan::{is_new_partition, plan_append};
use crate::protocol::PushGroup;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::policies::admission::{Demand, QuotaHold};

/// Admits all batches of a request or none. `finished` are the consumer groups whose messages the same commit
/// acknowledges or replays. The result keeps the admitted amounts from other requests until it is dropped.
#[inline]
pub(super) fn admit_quotas(
    cx: &Staging<'_>,
    batches: &[PushGroup],
    finished: impl IntoIterator<Item = GroupId>,
) -> Result<Vec<QuotaHold>, Interrupt> {
    if cx.policies.is_empty() {
        return Ok(Vec::new());
    }
    let mut demand = demand_of(cx, batches, |batch| {
        ((RUN_HEADER_BYTES + batch.entries.len()) as u64, is_new_partition(cx, batch))
    });
    if cx.awaits_measurement(&demand) {
        return Err(Wait::Yield.into());
    }
    if !cx.fits_quotas(&demand) {
        let mut lookups = Vec::new();
        demand = demand_of(cx, batches, |batch| {
            let mut plan = plan_append(cx, batch);
            lookups.append(&mut plan.lookups);
            (plan.cost(batch).0, plan.partition.is_none())
        });
        let groups = finished.into_iter().filter_map(|id| cx.state.group_of_letters(id));
        demand.drained.extend(groups.flat_map(|group| cx.policies.of_queue(group.queue)).copied());
        // The resend of a stored push must succeed even at the quota.
        if !lookups.is_empty() && !cx.fits_quotas(&demand) {
            return Err(Wait::Index(lookups).into());
        }
        cx.admit_demand(&demand)?;
    }
    Ok(cx.hold_quotas(&demand))
}

/// Sums what the batches add to each policy. `growth` returns the bytes that a batch stores, and whether it creates its
/// partition.
fn demand_of(
    cx: &Staging<'_>,
    batches: &[PushGroup],
    mut growth: impl FnMut(&PushGroup) -> (u64, bool),
) -> Demand {
    let (mut demand, mut new_queues) = (Demand::default(), HashMap::new());
    for batch in batches {
        let policies = match cx.state.queue_named(&batch.queue) {
            Some(queue) => cx.policies.of_queue(queue.id),
            None => new_queues
                .entry(&batch.queue)
                .or_insert_with(|| {
                    let policies = cx.policies.matching(&batch.queue);
                    demand.add(&policies, Quota::Queues, 1);
                    policies
                })
                .as_slice(),
        };
        if !policies.is_empty() {
            let (bytes, creates_partition) = growth(batch);
            demand.add(policies, Quota::StoredBytes, bytes);
            demand.add(policies, Quota::Partitions, (bytes > 0 && creates_partition).into());
        }
    }
    demand
}
