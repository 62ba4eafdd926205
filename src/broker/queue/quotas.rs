//! Admits pushes against the quotas of their teams.

use hashbrown::HashMap;

use super::push::plan_push;
use crate::broker::protocol::PushGroup;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::staging::policies::admission::{Demand, QuotaHold};
use crate::format::attribute::policy_definition::Quota;
use crate::format::run::RUN_HEADER_BYTES;
use crate::types::GroupId;

/// Admits all pushes of a request or none. `finished` are the consumer groups whose messages the same commit acknowledges
/// or replays. A request that takes several steps keeps the result until it ends.
#[inline]
pub(super) fn admit_quotas(
    cx: &Staging<'_>,
    pushes: &[PushGroup],
    finished: impl IntoIterator<Item = GroupId>,
) -> Result<Vec<QuotaHold>, Interrupt> {
    if cx.policies.is_empty() {
        return Ok(Vec::new());
    }
    let mut demand = demand_of(cx, pushes, |push| {
        let queue = cx.state.queue_named(&push.queue);
        let partition = queue.and_then(|queue| cx.state.loaded_named(queue, &push.partition));
        ((RUN_HEADER_BYTES + push.entries.len()) as u64, partition.is_none())
    });
    if cx.awaits_measurement(&demand) {
        return Err(Wait::Yield.into());
    }
    // Only a request that may not fit is planned twice.
    if !cx.fits_quotas(&demand) {
        let mut lookups = Vec::new();
        demand = demand_of(cx, pushes, |push| {
            let mut plan = plan_push(cx, push);
            lookups.append(&mut plan.asked);
            (plan.cost(push).0, plan.creates_partition())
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

/// `growth` returns the bytes that a push stores, and whether it creates its partition.
fn demand_of(
    cx: &Staging<'_>,
    pushes: &[PushGroup],
    mut growth: impl FnMut(&PushGroup) -> (u64, bool),
) -> Demand {
    let (mut demand, mut new_queues) = (Demand::default(), HashMap::new());
    for push in pushes {
        let policies = match cx.state.queue_named(&push.queue) {
            Some(queue) => cx.policies.of_queue(queue.id),
            None => new_queues
                .entry(&push.queue)
                .or_insert_with(|| {
                    let policies = cx.policies.matching(&push.queue);
                    demand.add(&policies, Quota::Queues, 1);
                    policies
                })
                .as_slice(),
        };
        if !policies.is_empty() {
            let (bytes, creates_partition) = growth(push);
            demand.add(policies, Quota::StoredBytes, bytes);
            demand.add(policies, Quota::Partitions, (bytes > 0 && creates_partition).into());
        }
    }
    demand
}
