//! Subscriptions, which let a consumer group receive everything that is pushed after its first pop, even to queues that
//! do not exist yet.
//!
//! A group can be registered only in an existing queue. But a pop by namespace or task also covers future queues, and a
//! pop of one partition may arrive before its queue exists and must not create it. While such a pop is parked,
//! `Dispatcher::register_parked` registers its group in each new queue. If the queue appears between two pops, however,
//! the group would start at the second pop and miss the messages before it. A *subscription* prevents this: it stores
//! what the group asked for and since when, and that time becomes the group's start position in the new queue.
//!
//! A group is registered when it next pops, and not as soon as a queue is created, because groups that never return
//! would slow down every queue and every push.
//!
//! - Every such pop leaves a subscription, whatever its start position, because retention has to wait for its group.
//! - Deleting a queue subscribes its groups to the next queue of that name.
//! - A subscription is written once, and its time of last use is updated at most once a day.
//! - A full table rejects new entries. Only `expiry` and `admin` remove the entries of other groups.

pub(crate) mod admin;
pub(crate) mod expiry;

use comb_storage::format::attribute::{FormerName, Subscriber};
use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::format::subscription::{Subscription, Wanted, group_hash};
use comb_storage::types::{QueueId, WallTime};

use super::Dispatcher;
use super::claim::PopStop;
use crate::evidence::EvidenceKeeper;
use crate::protocol::BrokerError;
use crate::protocol::pop::{Pop, PopTarget, StartRequest};
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::Staging;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// Approximate memory of a subscription, without its group's name.
const SUBSCRIPTION_BYTES: u64 = 250;

/// Maximum number of subscriptions.
pub const SUBSCRIPTIONS_MAX: usize = 100_000;

/// With this many subscriptions, a pop that names a missing queue can no longer add one. The remaining capacity is left
/// for pops by namespace or task.
const BY_NAME_MAX: usize = 90_000;

/// Maximum number of remembered groups of deleted queues. Groups that start at the first message get only half of it:
/// they miss nothing by registering late, and most temporary queues have only such groups.
pub const DELETED_QUEUE_GROUPS_MAX: usize = 50_000;

/// A pop updates a subscription's time of last use if the stored time is older than this, in microseconds.
const REFRESH_US: u64 = 86_400_000_000;

/// Maximum number of records that one step stages or examines.
const RECORDS_PER_STEP: usize = 512;

/// The numbers of entries that count against `SUBSCRIPTIONS_MAX` and against `DELETED_QUEUE_GROUPS_MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableUsage {
    pub subscriptions: usize,
    pub deleted_queues: usize,
}

impl TableUsage {
    fn of(state: &State) -> TableUsage {
        let subscriptions = state.subscriptions().len();
        TableUsage {
            subscriptions,
            deleted_queues: state.attributes().count::<Subscriber>().saturating_sub(subscriptions),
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
            None if !cx.state.subscriptions().contains_key(&subscription) => {
                cx.remove_attribute::<Subscriber>(Subscriber::key(subscription));
            }
            Some(known)
                if !known.groups.contains_key(group) && cx.state.subscribed_since(group, known).is_some() =>
            {
                // The record that registers a group ends its subscription to the queue's name.
                let queue = known.id;
                let id = self.register_at(cx, keeper, queue, group, StartPolicy::All).map_err(|_| NoRoom)?;
                cx.stage(&Delta::GroupDeleted(id));
                resubscribe(cx, group, queue);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Subscribes the pop's consumer group to the queue name or filter that the pop asks for, or updates the time of last
/// use of that subscription.
pub(super) fn subscribe_to_wanted(cx: &mut Staging<'_>, pop: &Pop) -> Result<(), PopStop> {
    let wanted = match &pop.target {
        PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => Wanted::Queue(queue),
        PopTarget::Discovery { namespace, task } => {
            Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() }
        }
    };
    let subscription =
        scoped_subscription(cx, pop).unwrap_or_else(|| Subscription::new(cx.state.log(), &pop.group, wanted));
    let known = cx.state.attributes().get::<Subscriber>(Subscriber::key(subscription));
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
    if is_new && cx.state.subscriptions().len() >= limit {
        return Err(PopStop::Rejected(BrokerError::LimitReached(format!(
            "this pop would subscribe its consumer group to queues that do not exist yet, and the limit of {limit} \
             subscriptions is reached; create the queue and pop it by name, or find unused subscriptions with \
             `combctl groups subscriptions` and delete them with `combctl groups unsubscribe`"
        ))));
    }
    cx.room(2 * DELTA_BYTES + pop.group.len() as u64)?;
    if is_new {
        cx.serve_consumer();
        cx.admit_memory(SUBSCRIPTION_BYTES + pop.group.len() as u64).map_err(PopStop::Rejected)?;
        let since = if let StartRequest::Arrived(time) | StartRequest::Unfinished(Some(time)) = pop.start {
            time
        } else {
            cx.stamp()
        };
        cx.stage(&Delta::Subscribed { subscription, since });
    }
    let subscriber = Subscriber { group: pop.group.as_str().into(), last_used: Some(cx.moment()) };
    cx.set_attribute(Subscriber::key(subscription), subscriber);
    Ok(())
}

/// Subscribes a consumer group to a queue that it does not read yet, so that a message that is replayed only to this
/// group is retained and delivered.
pub(crate) fn subscribe_recipient(cx: &mut Staging<'_>, group: &str, queue: &str) {
    let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(queue));
    let is_consumer = match cx.state.queue_named(queue) {
        Some(known) => known.groups.contains_key(group) || cx.state.subscribed_since(group, known).is_some(),
        None => cx.state.subscriptions().contains_key(&subscription),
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

/// Moves a subscription to another consumer group. If that group already has it, the old one is only removed. This
/// stages at most three records.
pub(super) fn move_subscription(cx: &mut Staging<'_>, old: Subscription, group: &str) {
    let Some(last_used) =
        cx.state.attributes().get::<Subscriber>(Subscriber::key(old)).map(|known| known.last_used)
    else {
        return;
    };
    let new = Subscription { group: group_hash(cx.state.log(), group), ..old };
    if cx.state.attributes().get::<Subscriber>(Subscriber::key(new)).is_none() {
        if let Some(&since) = cx.state.subscriptions().get(&old) {
            cx.stage(&Delta::Subscribed { subscription: new, since });
        }
        cx.set_attribute(Subscriber::key(new), Subscriber { group: group.into(), last_used });
    }
    cx.remove_attribute::<Subscriber>(Subscriber::key(old));
}

/// Before a queue is deleted, subscribes its consumer groups to the queue's name. After a wait, it resumes where the
/// earlier call stopped. A deletion must always succeed, so groups that exceed the limit are not subscribed.
pub(crate) fn remember_groups(cx: &mut Staging<'_>, queue: QueueId) -> Result<(), Wait> {
    let Some(queue) = cx.state.queues().get(&queue) else { return Ok(()) };
    let key =
        |group: &str| Subscriber::key(Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name)));
    let groups = queue.groups.values().filter_map(|id| cx.state.groups().get(id));
    let mut missing: Vec<_> = groups
        .map(|group| (group.start == StartPolicy::All, group.id, key(&group.name), group.name.clone()))
        .filter(|(_, _, key, _)| cx.state.attributes().get::<Subscriber>(*key).is_none())
        .collect();
    missing.sort(); // the log must not depend on hash order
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

/// The start position for the pop's consumer group in a queue in which it is being registered. A pop for new messages
/// starts at the time of its subscription, if that is earlier than its arrival.
pub(super) fn start_in(cx: &mut Staging<'_>, queue: QueueId, pop: &Pop) -> StartPolicy {
    match pop.start {
        StartRequest::All => StartPolicy::All,
        StartRequest::From(time) => StartPolicy::From(time),
        StartRequest::New | StartRequest::Unfinished(None) => StartPolicy::From(cx.stamp()),
        StartRequest::Arrived(time) | StartRequest::Unfinished(Some(time)) => {
            let queue = cx.state.queues().get(&queue);
            let since = queue.and_then(|queue| cx.state.subscribed_since(&pop.group, queue));
            let since = since.or_else(|| {
                let since = *cx.state.subscriptions().get(&scoped_subscription(cx, pop)?)?;
                (since < queue?.created).then_some(since)
            });
            StartPolicy::From(since.map_or(time, |since| since.min(time)))
        }
    }
}

/// Removes all subscriptions of a consumer group that is being deleted from every queue. This stages at most one
/// record.
pub(super) fn unsubscribe(cx: &mut Staging<'_>, group: &str) {
    let group = group_hash(cx.state.log(), group);
    if cx.state.is_subscribed(group) {
        let until = cx.stamp();
        cx.stage(&Delta::Unsubscribed { group: Some(group), until });
    }
}

/// Restarts a group's subscription to one queue at the current time, after the group was deleted from that queue.
/// Otherwise an older subscription would deliver the old messages again. This stages at most two records.
pub(super) fn resubscribe(cx: &mut Staging<'_>, group: &str, queue: QueueId) {
    let Some(queue) = cx.state.queues().get(&queue) else { return };
    if cx.state.subscribed_since(group, queue).is_some() {
        let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name));
        let since = cx.stamp();
        stage_subscription(cx, subscription, group, since);
    }
}

/// The subscription of a discovery pop with a scoped token. Its key includes the scope, so it matches no queue by
/// itself: the group neither shows up in other queues nor delays their retention.
fn scoped_subscription(cx: &Staging<'_>, pop: &Pop) -> Option<Subscription> {
    let (PopTarget::Discovery { namespace, task }, Some(scope)) = (&pop.target, &pop.scope) else {
        return None;
    };
    let wanted = Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() };
    Some(Subscription::new(cx.state.log(), &pop.group, wanted).within(scope.patterns()))
}
