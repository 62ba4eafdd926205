//! Which consumer groups read which partitions of a queue, and the signals that wake their long polls.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Notify;

use super::{Name, Pop};

/// Wakes one long poll, which passes the notification on when it ends.
pub type Signal = Arc<Notify>;

/// Estimated memory of a subscription and its group, without the names.
const SUBSCRIPTION_BYTES: u64 = 640;

/// A partition, or `None` for all of them, and a group.
type Key = (Option<Name>, Name);

fn key(pop: &Pop) -> Key {
    (pop.partition.clone(), Name::clone(&pop.group))
}

fn memory((partition, group): &Key) -> u64 {
    SUBSCRIPTION_BYTES + (partition.as_deref().map_or(0, str::len) + 2 * group.len()) as u64
}

struct Subscription {
    signal: Signal,
    used_at: u64,
}

impl Subscription {
    fn is_polled(&self) -> bool {
        Arc::strong_count(&self.signal) > 1
    }
}

#[derive(Default)]
pub(super) struct Subscriptions {
    entries: BTreeMap<Key, Subscription>,
    memory: u64,
}

impl Subscriptions {
    pub(super) fn count(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn memory(&self) -> u64 {
        self.memory
    }

    pub(super) fn memory_for(pop: &Pop) -> u64 {
        memory(&key(pop))
    }

    /// Marks an existing subscription as used.
    pub(super) fn renew(&mut self, pop: &Pop, now: u64) -> Option<Signal> {
        let subscription = self.entries.get_mut(&key(pop))?;
        subscription.used_at = now;
        Some(Signal::clone(&subscription.signal))
    }

    pub(super) fn insert(&mut self, pop: &Pop, now: u64) -> Signal {
        let signal = Signal::default();
        self.memory += Subscriptions::memory_for(pop);
        self.entries.insert(key(pop), Subscription { signal: Signal::clone(&signal), used_at: now });
        signal
    }

    /// The groups that read a partition. A group can appear twice.
    pub(super) fn readers(&self, partition: &Name) -> impl Iterator<Item = &Name> + use<'_> {
        [None, Some(Name::clone(partition))].into_iter().flat_map(|wanted| {
            let keys = self.entries.range((wanted.clone(), Name::default())..).map(|(key, _)| key);
            keys.take_while(move |key| key.0 == wanted).map(|(_, group)| group)
        })
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = &Name> {
        self.entries.keys().map(|(_, group)| group)
    }

    /// The signals of the group's subscriptions that cover this partition.
    pub(super) fn signals(&self, partition: &Name, group: &Name) -> impl Iterator<Item = &Signal> {
        self.covering(partition, group).map(|subscription| &subscription.signal)
    }

    fn covering(&self, partition: &Name, group: &Name) -> impl Iterator<Item = &Subscription> {
        let keys = [None, Some(Name::clone(partition))].map(|partition| (partition, Name::clone(group)));
        keys.into_iter().filter_map(|key| self.entries.get(&key))
    }

    pub(super) fn wake(&self, partition: &Name, group: &Name) {
        self.signals(partition, group).for_each(|signal| signal.notify_one());
    }

    pub(super) fn wake_all(&self) {
        self.entries.values().for_each(|subscription| subscription.signal.notify_one());
    }

    pub(super) fn is_polled(&self) -> bool {
        self.entries.values().any(Subscription::is_polled)
    }

    /// Removes the subscriptions without a long poll that `is_unused` selects by partition and time of last use.
    pub(super) fn evict(&mut self, is_unused: impl Fn(Option<&Name>, u64) -> bool) {
        self.retain(|key, entry| entry.is_polled() || !is_unused(key.0.as_ref(), entry.used_at));
    }

    /// Removes a group's subscriptions. Its long polls wake up and subscribe again.
    pub(super) fn remove_group(&mut self, group: &str) {
        let own = self.entries.iter().filter(|((_, name), _)| **name == *group);
        own.for_each(|(_, entry)| entry.signal.notify_one());
        self.retain(|(_, name), _| **name != *group);
    }

    fn retain(&mut self, keep: impl Fn(&Key, &Subscription) -> bool) {
        self.entries.retain(|key, entry| keep(key, entry));
        self.memory = self.entries.keys().map(memory).sum();
    }

    /// Marks the subscriptions that have a long poll, or whose group is working, as used.
    pub(super) fn renew_active(&mut self, is_working: impl Fn(&Name) -> bool, now: u64) {
        let active =
            self.entries.iter_mut().filter(|((_, group), entry)| entry.is_polled() || is_working(group));
        active.for_each(|(_, entry)| entry.used_at = now);
    }

    /// When the group last read this partition.
    pub(super) fn used_at(&self, partition: &Name, group: &Name) -> Option<u64> {
        self.covering(partition, group).map(|subscription| subscription.used_at).max()
    }
}
