//! Queue policies: retry backoff, per-message retry budgets, delivery limits and backlog limits.
//!
//! Durable state is kept in attributes that exist only while a policy is in effect, so other queues pay for a lookup in
//! an empty table at most. `docs/QUEUE-OPTIONS.md` describes the behaviour.

use crate::broker::protocol::settings::QueueDefaults;
use crate::broker::staging::Staging;
use crate::broker::state::journal::Journal;
use crate::format::attribute::Owner;
use crate::format::attribute::policy::{BacklogLimit, QueuePolicy};
use crate::types::QueueId;

/// Sets the options of new queues. Call it at startup, after `count_in`.
pub(in crate::broker) fn set_queue_defaults(cx: &mut Staging<'_, impl Journal>, defaults: QueueDefaults) {
    let stored = cx.state.attributes.range::<QueuePolicy>(..).map(|(_, policy)| policy);
    stored.chain([&defaults.policy]).for_each(|policy| announce_policy(cx, policy));
    *cx.defaults = defaults;
}

/// Stages a queue's policy if it changes. The record is smaller than 80 bytes.
pub(in crate::broker) fn stage_policy(
    cx: &mut Staging<'_, impl Journal>,
    queue: QueueId,
    policy: QueuePolicy,
) {
    let before = cx.state.policy(queue);
    if policy == QueuePolicy::default() {
        cx.remove_attribute::<QueuePolicy>(Owner::Queue(queue));
    } else if policy != before {
        announce_policy(cx, &policy);
        cx.set_attribute(Owner::Queue(queue), policy);
    }
    if policy.max_backlog != before.max_backlog {
        cx.backlogs.forget(queue);
    }
}

/// Tells handles that policies are in use.
fn announce_policy(cx: &Staging<'_, impl Journal>, policy: &QueuePolicy) {
    let meters = &cx.meters.all.policies;
    meters.any_policy.raise((*policy != QueuePolicy::default()).into());
    meters.any_backlog_limit.raise((policy.max_backlog != BacklogLimit::default()).into());
}
