//! Subscriptions: a group gets what is pushed from its first pop on, also to queues that are born between two of its pops.
//!
//! Purpose: remember since when a group asks for queues that are not there, so that it begins then where it meets them.
//!
//! A group is registered in queues that exist. A pop by namespace or task means those to come as well, and a pop of one
//! partition may be there before its queue, which it must not create. While such a pop is parked, `register_parked`
//! registers its group in whatever appears. Between two pops nobody is there, and the next one would begin with itself.
//!
//! Groups are registered when they come, not in each new queue at once: groups that never come again would make every queue
//! and every push slower.
//!
//! Invariants:
//! - Every such pop leaves a subscription, whatever its start position, because retention has to wait for its group.
//! - Deleting a queue subscribes its groups to the next queue of that name.
//! - What a pop asks for is written once, and its last use once a day.
//! - A full table rejects new entries. Only `expiry` and `admin` remove entries of other groups.

pub(crate) mod admin;
pub(in crate::broker) mod expiry;

use super::Dispatcher;
use super::claim::PopStop;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::RequestError;
use crate::broker::protocol::pop::{Pop, PopTarget, StartRequest};
use crate::broker::protocol::step::{NoRoom, Wait};
use crate::broker::staging::Staging;
use crate::broker::state::State;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::attribute::delivery::Subscriber;
use crate::format::attribute::former_name::FormerName;
use crate::format::delta::{Delta, StartPolicy};
use crate::format::subscription::{Subscription, Wanted, group_hash};
use crate::sorted::SharedSort as _;
use crate::types::{QueueId, WallTime};

/// Approximate memory of a subscription, without its group's name.
const SUBSCRIPTION_BYTES: u64 = 250;

/// Maximum number of subscriptions.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 100_000;

/// Pops of absent queues are rejected from this number on, which leaves capacity for pops by namespace or task.
const BY_NAME_MAX: usize = 90_000;

/// Maximum number of remembered groups of deleted queues. Groups that start at the first message get only half of it:
/// they miss nothing by registering late, and most temporary queues have only such groups.
pub(crate) const DELETED_QUEUE_GROUPS_MAX: usize = 50_000;

/// A pop records the use of a subscription if the last record is older than this.
const REFRESH_US: u64 = 86_400_000_000;

/// Records that one step stages or examines.
const RECORDS_PER_STEP: usize = 512;

/// Numbers of subscriptions, by the limit that they count against.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableUsage {
    pub(crate) subscriptions: usize,
    pub(crate) deleted_queues: usize,
}

impl TableUsage {
    fn of(state: &State) -> TableUsage {
        let subscriptions = state.subscriptions.len();
        TableUsage {
            subscriptions,
            deleted_queues: state.attributes.count::<Subscriber>().saturating_sub(subscriptions),
        }
    }
}

impl Dispatcher {
    /// Deletes a group from a queue in which it is only subscribed, or from a deleted queue.
    pub(super) fn unsubscribe_from(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        group: &str,
        queue: &str,
    ) -> Result<(), NoRoom> {
        cx.room(4 * DELTA_BYTES + 2 * group.len() as u64)?;
        let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(queue));
        match cx.state.queue_named(queue) {
            None if !cx.state.subscriptions.contains_key(&subscription) => {
                cx.remove_attribute::<Subscriber>(Subscriber::key(subscription));
            }
            Some(known)
                if !known.groups.contains_key(group) && cx.state.subscribed_since(group, known).is_some() =>
            {
                // The record that registers a group ends its subscription to the queue's name.
                let queue = known.id;
                let id = self.register_at_first(cx, keeper, queue, group).map_err(|_| NoRoom)?;
                cx.stage(&Delta::GroupDeleted(id));
                resubscribe(cx, group, queue);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Remembers what a pop asks for that may not be there yet.
pub(super) fn subscribe_to_wanted(cx: &mut Staging<'_>, pop: &Pop) -> Result<(), PopStop> {
    let wanted = match &pop.target {
        PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => Wanted::Queue(queue),
        PopTarget::Discovery { namespace, task } => {
            Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() }
        }
    };
    let subscription =
        scoped_subscription(cx, pop).unwrap_or_else(|| Subscription::new(cx.state.log(), &pop.group, wanted));
    let known = cx.state.attributes.get::<Subscriber>(Subscriber::key(subscription));
    let is_current = |subscriber: &Subscriber| {
        *subscriber.group == *pop.group
            && subscriber.last_used.is_some_and(|used| cx.view().age_us(used) < REFRESH_US)
    };
    let is_new = match known {
        Some(subscriber) if is_current(subscriber) => return Ok(()),
        known => known.is_none(),
    };
    if is_new {
        let queue = if let Wanted::Queue(queue) = wanted { queue } else { FormerName::ALL_QUEUES };
        cx.state.check_group_name(queue, &pop.group).map_err(PopStop::Rejected)?;
    }
    let limit = if matches!(wanted, Wanted::Queue(_)) { BY_NAME_MAX } else { SUBSCRIPTIONS_MAX };
    if is_new && cx.state.subscriptions.len() >= limit {
        return Err(PopStop::Rejected(RequestError::LimitReached(format!(
            "this pop would subscribe its consumer group to queues that do not exist yet, and the limit of {limit} \
             subscriptions is reached; create the queue and pop it by name, or find unused subscriptions with \
             `combctl groups subscriptions` and delete them with `combctl groups unsubscribe`"
        ))));
    }
    cx.room(2 * DELTA_BYTES + pop.group.len() as u64)?;
    if is_new {
        cx.serve_consumer();
        cx.admit_memory(SUBSCRIPTION_BYTES + pop.group.len() as u64).map_err(PopStop::Rejected)?;
        let since = if let StartRequest::Arrived(time) = pop.start { time } else { cx.stamp() };
        cx.stage(&Delta::Subscribed { subscription, since });
    }
    let subscriber = Subscriber { group: pop.group.as_str().into(), last_used: Some(cx.moment()) };
    cx.set_attribute(Subscriber::key(subscription), subscriber);
    Ok(())
}

/// Subscribes a group to a queue that it does not read yet, so that a message replayed to it alone is kept and delivered.
pub(in crate::broker) fn subscribe_recipient(cx: &mut Staging<'_>, group: &str, queue: &str) {
    let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(queue));
    let is_consumer = match cx.state.queue_named(queue) {
        Some(known) => known.groups.contains_key(group) || cx.state.subscribed_since(group, known).is_some(),
        None => cx.state.subscriptions.contains_key(&subscription),
    };
    if !is_consumer {
        let since = cx.stamp();
        stage_subscription(cx, subscription, group, since);
    }
}

fn stage_subscription(cx: &mut Staging<'_>, subscription: Subscription, group: &str, since: WallTime) {
    cx.stage(&Delta::Subscribed { subscription, since });
    cx.set_attribute(
        Subscriber::key(subscription),
        Subscriber { group: group.into(), last_used: Some(since) },
    );
}

/// Gives a subscription to another group, unless that has it already. At most three records.
pub(super) fn move_subscription(cx: &mut Staging<'_>, old: Subscription, group: &str) {
    let Some(last_used) =
        cx.state.attributes.get::<Subscriber>(Subscriber::key(old)).map(|known| known.last_used)
    else {
        return;
    };
    let new = Subscription { group: group_hash(cx.state.log(), group), ..old };
    if cx.state.attributes.get::<Subscriber>(Subscriber::key(new)).is_none() {
        if let Some(&since) = cx.state.subscriptions.get(&old) {
            cx.stage(&Delta::Subscribed { subscription: new, since });
        }
        cx.set_attribute(Subscriber::key(new), Subscriber { group: group.into(), last_used });
    }
    cx.remove_attribute::<Subscriber>(Subscriber::key(old));
}

/// Subscribes the groups of a queue that is about to be deleted to its name. Continues where an earlier call stopped.
/// A deletion must always succeed, so groups that exceed the limit are not subscribed.
pub(in crate::broker) fn remember_groups(cx: &mut Staging<'_>, queue: QueueId) -> Result<(), Wait> {
    let Some(queue) = cx.state.queues.get(&queue) else { return Ok(()) };
    let key =
        |group: &str| Subscriber::key(Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name)));
    let groups = queue.groups.values().filter_map(|id| cx.state.groups.get(id));
    let mut missing: Vec<_> = groups
        .map(|group| (group.start == StartPolicy::All, group.id, key(&group.name), group.name.clone()))
        .filter(|(_, _, key, _)| cx.state.attributes.get::<Subscriber>(*key).is_none())
        .collect();
    missing.shared_sort(); // the log must not depend on hash order
    let (name, count) = (queue.name.clone(), missing.len());
    for (done, (starts_at_first, _, key, group)) in missing.into_iter().enumerate() {
        if TableUsage::of(cx.state).deleted_queues
            >= DELETED_QUEUE_GROUPS_MAX / if starts_at_first { 2 } else { 1 }
        {
            if !starts_at_first {
                tracing::warn!(
                    queue = &*name,
                    group = &*group,
                    groups = count - done,
                    "the limit of {DELETED_QUEUE_GROUPS_MAX} remembered groups of deleted queues is reached, so if this \
                     queue is created again, these groups start at their next pop; free entries with `combctl groups unsubscribe`"
                );
            }
            break;
        }
        if done == RECORDS_PER_STEP {
            return Err(Wait::Yield);
        }
        cx.room(DELTA_BYTES + group.len() as u64).map_err(|NoRoom| Wait::Room)?;
        let last_used = Some(cx.stamp());
        cx.set_attribute(key, Subscriber { group, last_used });
    }
    Ok(())
}

/// Where the group of a pop begins in a queue that it is registered in now.
pub(super) fn start_in(cx: &mut Staging<'_>, queue: QueueId, pop: &Pop) -> StartPolicy {
    match pop.start {
        StartRequest::All => StartPolicy::All,
        StartRequest::From(time) => StartPolicy::From(time),
        StartRequest::New => StartPolicy::From(cx.stamp()),
        StartRequest::Arrived(time) => {
            let queue = cx.state.queues.get(&queue);
            let since = queue.and_then(|queue| cx.state.subscribed_since(&pop.group, queue));
            let since = since.or_else(|| {
                let since = *cx.state.subscriptions.get(&scoped_subscription(cx, pop)?)?;
                (since < queue?.created).then_some(since)
            });
            StartPolicy::From(since.map_or(time, |since| since.min(time)))
        }
    }
}

/// A group is forgotten in every queue, and so is what it asked for. At most one record.
pub(super) fn unsubscribe(cx: &mut Staging<'_>, group: &str) {
    let group = group_hash(cx.state.log(), group);
    if cx.state.is_subscribed(group) {
        let until = cx.stamp();
        cx.stage(&Delta::Unsubscribed { group: Some(group), until });
    }
}

/// A group was forgotten in one queue. It begins anew there, whatever it asked for before. At most two records.
pub(super) fn resubscribe(cx: &mut Staging<'_>, group: &str, queue: QueueId) {
    let Some(queue) = cx.state.queues.get(&queue) else { return };
    if cx.state.subscribed_since(group, queue).is_some() {
        let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name));
        let since = cx.stamp();
        stage_subscription(cx, subscription, group, since);
    }
}

/// The subscription of a discovery pop with a scoped token. Its key includes the scope, so it matches no queue by
/// itself: the group neither shows up in other queues nor delays their retention.
fn scoped_subscription(cx: &Staging<'_>, pop: &Pop) -> Option<Subscription> {
    let (PopTarget::Discovery { namespace, task }, Some(scope)) = (&pop.target, &pop.presence.scope) else {
        return None;
    };
    let wanted = Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() };
    Some(Subscription::new(cx.state.log(), &pop.group, wanted).within(scope.patterns()))
}
