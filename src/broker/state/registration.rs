//! Applies the records that register, change, rename, retire and remove consumer groups.
//!
//! A renamed group keeps its old names reserved. A *subscription* records what a group asked for before it was
//! registered in a queue.
//!
//! This module applies records and looks groups up. It makes no decisions.

use std::sync::Arc;

use comb_storage::engine::Impossible;
use comb_storage::format::attribute::{AttributeRecord, FormerName, Key, Owner, Subscriber};
use comb_storage::format::delta::{GroupDef, StartPolicy};
use comb_storage::format::subscription::{Subscription, Wanted, group_hash};
use comb_storage::types::{GroupId, LogId, WallTime};

use super::graveyard::Grave;
use super::{Group, Queue, State, Touched, impossible};
use crate::protocol::BrokerError;

/// Maximum successive renames that a lookup follows.
const RENAMES_MAX: usize = 16;

/// Hashes of the targets that cover a queue: its name, then the filters that match it.
pub(super) fn targets(log: LogId, queue: &Queue) -> [u64; 4] {
    let (namespace, task) = (Some(queue.namespace.as_str()), Some(queue.task.as_str()));
    let labels = |namespace, task| Wanted::Labels { namespace, task };
    [Wanted::Queue(&queue.name), labels(namespace, None), labels(None, task), labels(namespace, task)]
        .map(|wanted| Subscription::new(log, "", wanted).wanted)
}

impl State {
    pub(crate) fn apply_group(&mut self, def: &GroupDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.created);
        if let StartPolicy::From(time) = def.start
            && time <= def.created
        {
            self.note_stamp(time);
        }
        self.next_group = self.next_group.max(GroupId(def.group.0 + 1));
        let Some(queue) = self.queues.get_mut(&def.queue) else {
            return self.skip_if_catching_up(format_args!(
                "group {} belongs to unknown queue {}",
                def.group, def.queue
            ));
        };
        if self.groups.retired().contains_key(&def.group) {
            if let Some(group) = self.groups.any_mut(def.group).filter(|_| def.retired) {
                group.name = def.name.into();
            }
            if def.retired || self.catching_up {
                return Ok(()); // what was deleted stays so
            }
            return Err(impossible(format!("group {} was deleted", def.group)));
        }
        if def.retired {
            let mut group = self.take_group(def.group).unwrap_or_else(|| self.new_group(def));
            // The record is absolute: who meets the group in it only must come to the same.
            (group.name, group.start, group.conflating) = (def.name.into(), def.start, def.conflating);
            self.groups.insert_retired(group);
            return Ok(());
        }
        let (name, queue_name): (Arc<str>, _) = (def.name.into(), Arc::clone(&queue.name));
        if let Some(other) = queue.groups.insert(Arc::clone(&name), def.group)
            && other != def.group
            && !self.catching_up
        {
            return Err(impossible(format!("group {} has the same name as group {other}", def.group)));
        }
        if let Some(group) = self.groups.any_mut(def.group).filter(|group| group.name != name) {
            let old = std::mem::replace(&mut group.name, Arc::clone(&name));
            if queue.groups.get(&old) == Some(&def.group) {
                queue.groups.remove(&old);
            }
            // Indexes and long polls know a group by its name, so they see one group go and another appear.
            let touched = [
                Touched::GroupGone(def.group),
                Touched::Queue(def.queue),
                Touched::Group(def.queue, def.group),
            ];
            self.touched.extend(touched);
        }
        self.fulfil_subscription(&name, &queue_name);
        match self.groups.any_mut(def.group) {
            None => self.groups.insert(self.new_group(def)),
            Some(group) => {
                if group.start != def.start {
                    group.start = def.start;
                    self.seeds.retain(|(_, known), _| *known != def.group);
                    self.touched.push(Touched::Group(def.queue, def.group));
                }
                (group.conflating, group.created) = (def.conflating, def.created);
            }
        }
        Ok(())
    }

    /// In recovery, the manifest and its dead letters precede the group.
    fn new_group(&self, def: &GroupDef<'_>) -> Group {
        let stored = self.store.letters.of_group(def.queue, def.group).map_or(0, |copies| copies.rows.len());
        Group { letters: u32::try_from(stored).unwrap_or(u32::MAX), ..Group::new(def) }
    }

    /// A group is gone that has no dead letters.
    pub(super) fn apply_group_deleted(&mut self, id: GroupId) -> Result<(), Impossible> {
        let Some(group) = self.groups.remove_retired(id).or_else(|| self.take_group(id)) else {
            return Ok(());
        };
        if group.letters > 0 && !self.catching_up {
            return Err(impossible(format!("a record deletes group {id}, which still has dead letters")));
        }
        if let Some(internal) = group.dead_letter_partition {
            self.take_partition(internal);
            self.attributes.release_partition(internal);
        }
        Ok(())
    }

    /// Takes a group out of sight. Its cursors go a bounded number at a time.
    fn take_group(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.remove(id)?;
        self.attributes.release(Owner::Group(id));
        if let Some(queue) = self.queues.get_mut(&group.queue) {
            if queue.groups.get(&group.name) == Some(&id) {
                queue.groups.remove(&group.name);
            }
            self.graveyard.push(Grave::of_group(queue.partitions.resident_ids(), id));
            self.graveyard.push(Grave::of_lanes(self.ledger.forget_group(id), id));
        }
        self.touched.push(Touched::GroupGone(id));
        // Whoever waits with its name registers it anew.
        self.touched.push(Touched::Queue(group.queue));
        Some(group)
    }

    /// The group that dead letters name: it may be deleted.
    #[must_use]
    pub(crate) fn group_of_letters(&self, id: GroupId) -> Option<&Group> {
        self.groups.any(id)
    }

    /// The new name from a rename in exactly this queue, or in [`FormerName::ALL_QUEUES`].
    pub(crate) fn renamed_to(&self, queue: &str, group: &str) -> Option<&str> {
        let former = self.attributes.get::<FormerName>(FormerName::key(queue, group))?;
        (former.from == group && former.queue == queue).then_some(&former.to)
    }

    /// The names that a group was given after this one, in order. A registered name has no successor.
    pub(crate) fn later_names<'a>(&'a self, queue: &'a str, group: &'a str) -> impl Iterator<Item = &'a str> {
        let next = move |name: &&'a str| {
            let to =
                self.renamed_to(queue, name).or_else(|| self.renamed_to(FormerName::ALL_QUEUES, name))?;
            let is_registered = self.queue_named(queue).is_some_and(|queue| queue.groups.contains_key(*name));
            (!is_registered && to != group).then_some(to)
        };
        std::iter::successors(next(&group), next).take(RENAMES_MAX)
    }

    /// Rejects a reserved name. Every request that can create a group, or state for one, checks this first.
    pub(crate) fn check_group_name(&self, queue: &str, group: &str) -> Result<(), BrokerError> {
        let Some(name) = self.later_names(queue, group).last() else { return Ok(()) };
        Err(BrokerError::GroupRenamed(format!(
            "consumer group {group:?} was renamed to {name:?}; use the new name, or ask an admin to free the old one \
             for a new group with `combctl groups free`"
        )))
    }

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
    fn fulfil_subscription(&mut self, group: &str, queue: &str) {
        if self.attributes.count::<Subscriber>() > 0 {
            let subscription = Subscription::new(self.log, group, Wanted::Queue(queue));
            self.store_subscriber(&AttributeRecord::remove::<Subscriber>(Subscriber::key(subscription)));
        }
    }

    /// The record that states the same. Replay over a checkpoint skips the registration if the group or its queue was
    /// deleted while the checkpoint was taken.
    pub(crate) fn subscription_ended_by(&self, def: &GroupDef<'_>) -> Option<AttributeRecord> {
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
    pub(crate) fn subscribed_since(&self, group: &str, queue: &Queue) -> Option<WallTime> {
        self.applicable_subscription(group_hash(self.log, group), targets(self.log, queue), queue)
            .map(|(since, _)| since)
    }

    /// Whether a group asked for anything that is not fulfilled.
    #[must_use]
    pub fn is_subscribed(&self, group: u64) -> bool {
        self.subscriptions_of(group).next().is_some()
    }

    /// The subscriptions of a group, including those to deleted queues.
    pub(crate) fn subscriptions_of(&self, group: u64) -> impl Iterator<Item = Subscription> {
        let all = Subscription { group, wanted: 0 }..=Subscription { group, wanted: u64::MAX };
        let deleted = self.deleted_queues_of(group).map(Subscriber::subscription);
        self.subscriptions.range(all).map(|(subscription, _)| *subscription).chain(deleted)
    }
}
