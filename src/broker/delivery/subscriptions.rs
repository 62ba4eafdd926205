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
//! - What a pop asks for is written once. Later ones look it up.

use super::Dispatcher;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::pop::{Pop, PopTarget, StartRequest};
use crate::broker::protocol::step::{Block, NoRoom};
use crate::broker::staging::Staging;
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::format::attribute::delivery::Subscriber;
use crate::format::delta::{Delta, StartPolicy};
use crate::format::subscription::{Subscription, Wanted, group_hash};
use crate::types::{QueueId, WallTime};

/// Maximum number of subscriptions, about 250 bytes each. Bounds the memory used by pops of queues that never exist.
const SUBSCRIPTIONS_MAX: usize = 100_000;

/// Of so many the oldest one goes when there are too many.
const FORGOTTEN_SHARE: usize = 10;

/// Maximum number of remembered groups of deleted queues. The limit is separate, so that temporary queues cannot evict
/// the subscriptions of pops.
const DELETED_QUEUE_GROUPS_MAX: usize = 50_000;

/// Records that the deletion of a queue stages in one step.
const RECORDS_PER_STEP: usize = 512;

impl Dispatcher {
    /// Deletes a group from a queue in which it is only subscribed, or from a deleted queue.
    pub(super) fn unsubscribe_from(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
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
                subscribe_anew(cx, group, queue);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Remembers what a pop asks for that may not be there yet.
pub(super) fn subscribe_to_wanted(cx: &mut Staging<'_, impl Journal>, pop: &Pop) -> Result<(), NoRoom> {
    let wanted = match &pop.target {
        PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => Wanted::Queue(queue),
        PopTarget::Discovery { namespace, task } => {
            Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() }
        }
    };
    let subscription =
        scoped_subscription(cx, pop).unwrap_or_else(|| Subscription::new(cx.state.log(), &pop.group, wanted));
    let known = cx.state.attributes.get::<Subscriber>(Subscriber::key(subscription));
    if known.is_some_and(|subscriber| *subscriber.group == *pop.group) {
        return Ok(());
    }
    cx.room(3 * DELTA_BYTES + pop.group.len() as u64)?;
    let since = match (cx.state.subscriptions.get(&subscription), pop.start) {
        (Some(since), _) => *since, // only the name is missing
        (None, StartRequest::Arrived(time)) => time,
        (None, _) => cx.stamp(),
    };
    if cx.state.subscriptions.len() >= SUBSCRIPTIONS_MAX {
        let mut times: Vec<_> = cx.state.subscriptions.values().copied().collect();
        let (_, until, _) = times.select_nth_unstable(SUBSCRIPTIONS_MAX / FORGOTTEN_SHARE);
        cx.stage(&Delta::Unsubscribed { group: None, until: *until });
    }
    stage_subscription(cx, subscription, &pop.group, since);
    Ok(())
}

/// Subscribes a group to a queue that it does not read yet, so that a message replayed to it alone is kept and delivered.
pub(in crate::broker) fn subscribe_recipient(cx: &mut Staging<'_, impl Journal>, group: &str, queue: &str) {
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

fn stage_subscription(
    cx: &mut Staging<'_, impl Journal>,
    subscription: Subscription,
    group: &str,
    since: WallTime,
) {
    cx.stage(&Delta::Subscribed { subscription, since });
    cx.set_attribute(Subscriber::key(subscription), Subscriber { group: group.into(), queue_deleted: None });
}

/// Subscribes the groups of a queue that is about to be deleted to its name. Continues where an earlier call stopped.
pub(in crate::broker) fn remember_groups(
    cx: &mut Staging<'_, impl Journal>,
    queue: QueueId,
) -> Result<(), Block> {
    let Some(queue) = cx.state.queues.get(&queue) else { return Ok(()) };
    let key =
        |group: &str| Subscriber::key(Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name)));
    let groups = queue.groups.iter().map(|(name, id)| (*id, key(name)));
    let mut missing: Vec<_> =
        groups.filter(|(_, key)| cx.state.attributes.get::<Subscriber>(*key).is_none()).collect();
    missing.sort_unstable(); // the log must not depend on hash order
    if missing.len() == queue.groups.len() {
        evict_groups_of_deleted_queues(cx)?;
    }
    for (id, key) in missing.iter().take(RECORDS_PER_STEP) {
        let Some(group) = cx.state.groups.get(id).map(|group| group.name.clone()) else { continue };
        cx.room(DELTA_BYTES + group.len() as u64).map_err(|NoRoom| Block::Room)?;
        let queue_deleted = Some(cx.stamp());
        cx.set_attribute(*key, Subscriber { group, queue_deleted });
    }
    if missing.len() > RECORDS_PER_STEP { Err(Block::Yield) } else { Ok(()) }
}

/// Removes the oldest of them, a batch per step, until they are within their limit.
fn evict_groups_of_deleted_queues(cx: &mut Staging<'_, impl Journal>) -> Result<(), Block> {
    if cx.state.attributes.count::<Subscriber>() < cx.state.subscriptions.len() + DELETED_QUEUE_GROUPS_MAX {
        return Ok(());
    }
    let mut all: Vec<_> = cx.state.subscribers_of_deleted_queues().collect();
    if all.len() < DELETED_QUEUE_GROUPS_MAX {
        return Ok(());
    }
    for (_, key) in all.select_nth_unstable(RECORDS_PER_STEP).0 {
        cx.room(DELTA_BYTES).map_err(|NoRoom| Block::Room)?;
        cx.remove_attribute::<Subscriber>(*key);
    }
    Err(Block::Yield)
}

/// Where the group of a pop begins in a queue that it is registered in now.
pub(super) fn start_in(cx: &mut Staging<'_, impl Journal>, queue: QueueId, pop: &Pop) -> StartPolicy {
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
pub(super) fn unsubscribe(cx: &mut Staging<'_, impl Journal>, group: &str) {
    let group = group_hash(cx.state.log(), group);
    if cx.state.is_subscribed(group) {
        let until = cx.stamp();
        cx.stage(&Delta::Unsubscribed { group: Some(group), until });
    }
}

/// A group was forgotten in one queue. It begins anew there, whatever it asked for before. At most two records.
pub(super) fn subscribe_anew(cx: &mut Staging<'_, impl Journal>, group: &str, queue: QueueId) {
    let Some(queue) = cx.state.queues.get(&queue) else { return };
    if cx.state.subscribed_since(group, queue).is_some() {
        let subscription = Subscription::new(cx.state.log(), group, Wanted::Queue(&queue.name));
        let since = cx.stamp();
        stage_subscription(cx, subscription, group, since);
    }
}

/// The subscription of a discovery pop with a scoped token. Its key includes the scope, so it matches no queue by
/// itself: the group neither shows up in other queues nor delays their retention.
fn scoped_subscription(cx: &Staging<'_, impl Journal>, pop: &Pop) -> Option<Subscription> {
    let (PopTarget::Discovery { namespace, task }, Some(scope)) = (&pop.target, &pop.presence.scope) else {
        return None;
    };
    let wanted = Wanted::Labels { namespace: namespace.as_deref(), task: task.as_deref() };
    Some(Subscription::new(cx.state.log(), &pop.group, wanted).within(scope.patterns()))
}
