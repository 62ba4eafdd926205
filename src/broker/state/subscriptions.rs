//! What groups asked for before it was there.
//!
//! Must not: decide anything.

use super::{Queue, State};
use crate::format::attribute::delivery::Subscriber;
use crate::format::attribute::{AttributeRecord, Key};
use crate::format::delta::GroupDef;
use crate::format::subscription::{Subscription, Wanted, group_hash};
use crate::types::{LogId, WallTime};

/// Hashes of the targets that cover a queue: its name, then the filters that match it.
pub(super) fn targets(log: LogId, queue: &Queue) -> [u64; 4] {
    let (namespace, task) = (Some(queue.namespace.as_str()), Some(queue.task.as_str()));
    let labels = |namespace, task| Wanted::Labels { namespace, task };
    [Wanted::Queue(&queue.name), labels(namespace, None), labels(None, task), labels(namespace, task)]
        .map(|wanted| Subscription::new(log, "", wanted).wanted)
}

impl State {
    /// Every subscription has a `Subscriber` attribute, which indexes it by target. A later record adds the name.
    pub(super) fn apply_subscribed(&mut self, subscription: Subscription, since: WallTime) {
        self.note_stamp(since);
        self.subscriptions.insert(subscription, since);
        let key = Subscriber::key(subscription);
        if self.attributes.get::<Subscriber>(key).is_none() {
            self.store_subscriber(&AttributeRecord::set(key, Subscriber::default()));
        }
    }

    pub(super) fn apply_unsubscribed(&mut self, group: Option<u64>, until: WallTime) {
        let ends = |subscription: Subscription, since| {
            since <= until && group.is_none_or(|group| subscription.group == group)
        };
        let mut ended: Vec<Key> = Vec::new();
        self.subscriptions.retain(|subscription, since| {
            ended.extend(ends(*subscription, *since).then(|| Subscriber::key(*subscription)));
            !ends(*subscription, *since)
        });
        if let Some(group) = group {
            ended.extend(self.deleted_queues_of(group));
        }
        for key in ended {
            self.store_subscriber(&AttributeRecord::remove::<Subscriber>(key));
        }
    }

    /// A group is registered in a queue: what it asked for by the queue's name is fulfilled.
    pub(super) fn fulfil_subscription(&mut self, group: &str, queue: &str) {
        if self.attributes.count::<Subscriber>() > 0 {
            let subscription = Subscription::new(self.log, group, Wanted::Queue(queue));
            self.store_subscriber(&AttributeRecord::remove::<Subscriber>(Subscriber::key(subscription)));
        }
    }

    /// The record that states the same. Replay over a checkpoint skips the registration if the group or its queue was
    /// deleted while the checkpoint was taken.
    pub(in crate::broker) fn subscription_ended_by(&self, def: &GroupDef<'_>) -> Option<AttributeRecord> {
        let queue = self.queues.get(&def.queue).filter(|_| !def.retired)?;
        let key = Subscriber::key(Subscription::new(self.log, def.name, Wanted::Queue(&queue.name)));
        self.attributes.get::<Subscriber>(key).map(|_| AttributeRecord::remove::<Subscriber>(key))
    }

    fn store_subscriber(&mut self, record: &AttributeRecord) {
        self.store_attribute(record).expect("the owner of a subscriber is the log, which always exists");
    }

    /// A group's subscriptions to deleted queues, which have no `subscribed` record.
    fn deleted_queues_of(&self, group: u64) -> impl Iterator<Item = Key> {
        self.attributes.range::<Subscriber>(..).map(|(key, _)| key).filter(move |key| {
            let subscription = Subscriber::subscription(*key);
            subscription.group == group && !self.subscriptions.contains_key(&subscription)
        })
    }

    /// The subscription that determines where a group starts in a queue with these `targets`, and its start time.
    pub(super) fn applicable_subscription(
        &self,
        group: u64,
        [name, filters @ ..]: [u64; 4],
        queue: &Queue,
    ) -> Option<(WallTime, Subscription)> {
        let find = |wanted| {
            let subscription = Subscription { group, wanted };
            let deleted = || self.attributes.get::<Subscriber>(Subscriber::key(subscription))?.last_used;
            // The wall clock may have been set back since the deletion.
            let whole_queue = || deleted().map(|time| time.min(queue.created));
            Some((self.subscriptions.get(&subscription).copied().or_else(whole_queue)?, subscription))
        };
        find(name).or_else(|| {
            filters.into_iter().filter_map(find).min().filter(|(since, _)| *since < queue.created)
        })
    }

    /// Since when a group that is not registered in a queue wants its messages, if it asked for them before. What it said
    /// of the queue by name counts; of what matches it otherwise, the first that is older than the queue.
    #[must_use]
    pub fn subscribed_since(&self, group: &str, queue: &Queue) -> Option<WallTime> {
        self.applicable_subscription(group_hash(self.log, group), targets(self.log, queue), queue)
            .map(|(since, _)| since)
    }

    /// Whether a group asked for anything that is not fulfilled.
    #[must_use]
    pub fn is_subscribed(&self, group: u64) -> bool {
        self.subscriptions_of(group).next().is_some()
    }

    /// The subscriptions of a group, including those to deleted queues.
    pub(in crate::broker) fn subscriptions_of(&self, group: u64) -> impl Iterator<Item = Subscription> {
        let all = Subscription { group, wanted: 0 }..=Subscription { group, wanted: u64::MAX };
        let deleted = self.deleted_queues_of(group).map(Subscriber::subscription);
        self.subscriptions.range(all).map(|(subscription, _)| *subscription).chain(deleted)
    }
}
