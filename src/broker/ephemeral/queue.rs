//! One ephemeral queue: its bounds, deliveries, leases and expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::partition::{Cursor, Lease, Message, Partition};
use super::subscriptions::{Signal, Subscriptions};
use super::{
    Ack, Counters, Delivery, Name, Options, Outcome, Pop, Popped, Rejection, Slowest, after_seconds,
};

// Estimated memory of each structure with its index entries, without names and payloads.
const QUEUE_BYTES: u64 = 4096;
const PARTITION_BYTES: u64 = 1280;
const CURSOR_BYTES: u64 = 640;
const MESSAGE_BYTES: u64 = 128;
const LEASE_BYTES: u64 = 160;

// These bound the work of one request.
pub(super) const MAX_SUBSCRIPTIONS: u64 = 16_384;
const MAX_CURSORS: u64 = 100_000;

/// Messages, cursors and leases that one step of expiry visits.
pub(super) const EXPIRY_BUDGET: usize = 1024;

/// Idle subscriptions are looked for this many times per `subscriptionIdleSeconds`.
const SWEEPS_PER_IDLE_TIME: u64 = 4;

#[derive(Default)]
struct Group {
    /// The partitions in which it has a message to deliver.
    ready: BTreeSet<Name>,
    /// Partitions take turns: the next pop starts after this one.
    last_served: Name,
    skipped: u64,
}

/// Everything that a reset discards.
#[derive(Default)]
pub struct Contents {
    /// A partition exists while it has messages.
    partitions: BTreeMap<Name, Partition>,
    /// The partitions by their oldest message.
    heads: BTreeMap<u64, Name>,
    /// The partition of each lease, by deadline, message and group.
    leases: BTreeMap<(u64, u64, Name), Name>,
    length: u64,
    payload_bytes: u64,
    name_bytes: u64,
    cursors: u64,
    /// Leased and returned messages of all cursors.
    unsettled: u64,
}

impl Contents {
    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    pub fn partitions(&self) -> u64 {
        self.partitions.len() as u64
    }

    /// The number of cursors that are charged after an addition. A push pays for one per partition in advance, so
    /// that the first consumer can always start.
    fn charged_cursors(&self, partitions: u64, cursors: u64) -> u64 {
        (self.partitions() + partitions).max(self.cursors + cursors)
    }

    /// The memory for more partitions and cursors.
    fn growth(&self, partitions: u64, cursors: u64) -> Result<u64, Rejection> {
        let charged = self.charged_cursors(partitions, cursors);
        if charged > MAX_CURSORS {
            return Err(Rejection::Quota { what: "pairs of a partition and a group", limit: MAX_CURSORS });
        }
        Ok(partitions * PARTITION_BYTES + (charged - self.charged_cursors(0, 0)) * CURSOR_BYTES)
    }

    fn memory(&self) -> u64 {
        self.payload_bytes
            + self.name_bytes
            + self.length * MESSAGE_BYTES
            + self.partitions() * PARTITION_BYTES
            + self.charged_cursors(0, 0) * CURSOR_BYTES
            + self.unsettled * LEASE_BYTES
    }

    /// The stored copy of a partition's name, which all indexes share.
    fn name(&self, partition: &str) -> Option<Name> {
        self.partitions.get_key_value(partition).map(|(name, _)| Name::clone(name))
    }

    fn oldest(&self) -> Option<&Message> {
        self.partitions.get(self.heads.values().next()?)?.ring.oldest()
    }

    /// Frees the messages of a partition that are before `seq`, or that no group needs.
    fn trim(&mut self, name: &str, seq: u64) {
        let Some(partition) = self.partitions.get_mut(name) else { return };
        let floor = partition.floor().max(seq);
        let head = partition.ring.oldest().filter(|head| head.seq < floor);
        let Some(name) = head.and_then(|head| self.heads.remove(&head.seq)) else { return };
        let (count, bytes) = partition.ring.remove_before(floor);
        self.length -= count;
        self.payload_bytes -= bytes;
        if let Some(head) = partition.ring.oldest() {
            self.heads.insert(head.seq, name);
        } else {
            self.cursors -= partition.cursors.len() as u64;
            self.name_bytes -= name.len() as u64;
            self.partitions.remove(&name);
        }
    }
}

/// The unsettled messages of a queue, by partition and by group.
pub struct Depth {
    pub partitions: Vec<PartitionDepth>,
    pub groups: BTreeMap<Name, GroupDepth>,
}

pub struct PartitionDepth {
    pub name: Name,
    pub pending: u64,
    pub bytes: u64,
}

pub struct GroupDepth {
    pub pending: u64,
    pub leased: u64,
    pub skipped: u64,
}

pub struct Queue {
    options: Options,
    is_declared: bool,
    idle_ms: u64,
    used_at: u64,
    /// When it last looked for idle subscriptions.
    swept_at: u64,
    counters: Counters,
    contents: Contents,
    groups: BTreeMap<Name, Group>,
    subscriptions: Subscriptions,
}

impl Queue {
    pub(super) fn new(options: Options, idle_ms: u64, now: u64) -> Queue {
        Queue {
            options,
            is_declared: false,
            idle_ms,
            used_at: now,
            swept_at: now,
            counters: Counters::default(),
            contents: Contents::default(),
            groups: BTreeMap::new(),
            subscriptions: Subscriptions::default(),
        }
    }

    pub fn options(&self) -> Options {
        self.options
    }

    pub fn is_declared(&self) -> bool {
        self.is_declared
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    pub fn groups(&self) -> u64 {
        self.groups.len() as u64
    }

    pub(super) fn empty_memory(name: &str) -> u64 {
        QUEUE_BYTES + name.len() as u64
    }

    pub fn memory(&self, name: &str) -> u64 {
        Queue::empty_memory(name) + self.contents.memory() + self.subscriptions.memory()
    }

    pub(super) fn declare(&mut self, options: Options) {
        (self.options, self.is_declared) = (options, true);
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        self.subscriptions.wake_all();
    }

    /// Empties the queue. Its groups stay subscribed.
    pub(super) fn reset(&mut self) -> Contents {
        self.groups.values_mut().for_each(|group| *group = Group::default());
        std::mem::take(&mut self.contents)
    }

    fn check_bounds(&self, length: u64, bytes: u64) -> Result<(), Rejection> {
        if length > self.options.max_length {
            Err(Rejection::Full { option: "maxLength", limit: self.options.max_length, slowest: None })
        } else if bytes > self.options.max_bytes {
            Err(Rejection::Full { option: "maxBytes", limit: self.options.max_bytes, slowest: None })
        } else {
            Ok(())
        }
    }

    /// Among the groups that need the oldest message, the one that has been idle for longest.
    fn slowest(&self, now: u64) -> Option<Slowest> {
        let (seq, name) = self.contents.heads.first_key_value()?;
        let behind =
            self.contents.partitions.get(name)?.cursors.iter().filter(|(_, cursor)| cursor.floor() <= *seq);
        let (used_at, group) =
            behind.filter_map(|(group, _)| Some((self.subscriptions.used_at(name, group)?, group))).min()?;
        Some(Slowest { group: Name::clone(group), idle_ms: now.saturating_sub(used_at) })
    }

    /// Appends at least one message, using at most `free` bytes. With `dropOldest`, `expire` removes the excess.
    pub(super) fn push(
        &mut self,
        partition: &str,
        payloads: Vec<Arc<str>>,
        first_seq: u64,
        free: u64,
        now: u64,
    ) -> Result<(), Rejection> {
        let sizes = payloads.iter().map(|payload| payload.len() as u64);
        let (count, bytes) = (payloads.len() as u64, sizes.clone().sum::<u64>());
        if self.options.drop_oldest {
            self.check_bounds(1, sizes.max().unwrap_or(0))?;
        } else if let Err(Rejection::Full { option, limit, .. }) =
            self.check_bounds(self.contents.length + count, self.contents.payload_bytes + bytes)
        {
            return Err(Rejection::Full { option, limit, slowest: self.slowest(now) });
        }
        let free = free.checked_sub(bytes + count * MESSAGE_BYTES).ok_or(Rejection::Memory)?;
        let name = match self.contents.name(partition) {
            Some(name) => name,
            None => self.add_partition(partition.into(), first_seq, free, now)?,
        };
        let partition = self.contents.partitions.get_mut(&name).expect("it was just found or added");
        for (seq, payload) in (first_seq..).zip(payloads) {
            partition.ring.push(Message { seq, pushed_at: now, payload });
        }
        for group in partition.cursors.keys() {
            subscribed(&mut self.groups, group).ready.insert(Name::clone(&name));
            self.subscriptions.wake(&name, group);
        }
        self.contents.length += count;
        self.contents.payload_bytes += bytes;
        self.counters.pushed += count;
        self.used_at = now;
        Ok(())
    }

    fn add_partition(&mut self, name: Name, first_seq: u64, free: u64, now: u64) -> Result<Name, Rejection> {
        if self.contents.growth(1, self.subscriptions.readers(&name).count() as u64).is_err() {
            self.evict_subscriptions(now);
        }
        let cursors: BTreeMap<_, _> =
            self.subscriptions.readers(&name).map(|group| (Name::clone(group), Cursor::default())).collect();
        let contents = &mut self.contents;
        if contents.growth(1, cursors.len() as u64)? + name.len() as u64 > free {
            return Err(Rejection::Memory);
        }
        contents.cursors += cursors.len() as u64;
        contents.name_bytes += name.len() as u64;
        contents.heads.insert(first_seq, Name::clone(&name));
        contents.partitions.insert(Name::clone(&name), Partition { cursors, ..Partition::default() });
        Ok(name)
    }

    /// The existing partitions that a pop reads, and in which its group has no cursor.
    fn unread_partitions(&self, pop: &Pop) -> Vec<Name> {
        let partitions = match &pop.partition {
            Some(name) => self.contents.partitions.range::<Name, _>(name..=name),
            None => self.contents.partitions.range::<Name, _>(..),
        };
        partitions
            .filter(|(_, partition)| !partition.cursors.contains_key(&pop.group))
            .map(|(name, _)| Name::clone(name))
            .collect()
    }

    fn subscription_memory(&self, pop: &Pop) -> Result<u64, Rejection> {
        if self.subscriptions.count() >= MAX_SUBSCRIPTIONS {
            return Err(Rejection::Quota { what: "subscriptions", limit: MAX_SUBSCRIPTIONS });
        }
        Ok(self.contents.growth(0, self.unread_partitions(pop).len() as u64)?
            + Subscriptions::memory_for(pop))
    }

    fn subscribe(&mut self, pop: &Pop, free: &mut u64, now: u64) -> Result<Signal, Rejection> {
        if let Some(signal) = self.subscriptions.renew(pop, now) {
            return Ok(signal);
        }
        let bytes = self.subscription_memory(pop).or_else(|_| {
            self.evict_subscriptions(now);
            self.subscription_memory(pop)
        })?;
        *free = free.checked_sub(bytes).ok_or(Rejection::Memory)?;
        let unread = self.unread_partitions(pop);
        for name in &unread {
            if let Some(partition) = self.contents.partitions.get_mut(name) {
                partition.cursors.insert(Name::clone(&pop.group), Cursor::default());
            }
        }
        self.contents.cursors += unread.len() as u64;
        self.groups.entry(Name::clone(&pop.group)).or_default().ready.extend(unread);
        Ok(self.subscriptions.insert(pop, now))
    }

    /// Makes room at a quota: removes idle subscriptions, and those to a single partition that is empty.
    fn evict_subscriptions(&mut self, now: u64) {
        self.evict(now, |is_idle, is_empty| is_idle || is_empty);
    }

    /// Removes subscriptions, selected by whether they are idle and whether they are to a single, empty partition.
    fn evict(&mut self, now: u64, select: fn(bool, bool) -> bool) {
        let idle_ms = self.idle_ms;
        self.unsubscribe(|subscriptions, contents| {
            subscriptions.evict(|partition, used_at| {
                select(
                    used_at + idle_ms <= now,
                    partition.is_some_and(|name| !contents.partitions.contains_key(name)),
                )
            });
        });
    }

    /// Applies `subscriptionIdleSeconds`. A group that holds a lease is still working.
    fn expire_subscriptions(&mut self, now: u64) {
        let seconds = self.options.subscription_idle_seconds;
        self.counters.expired_subscriptions += self.unsubscribe(|subscriptions, contents| {
            let cursors = contents.partitions.values().flat_map(|partition| &partition.cursors);
            let working: BTreeSet<&Name> =
                cursors.filter(|(_, cursor)| !cursor.leased.is_empty()).map(|(group, _)| group).collect();
            subscriptions.renew_active(|group| working.contains(group), now);
            subscriptions.evict(|_, used_at| after_seconds(used_at, seconds) <= now);
        });
    }

    /// Returns whether the group existed.
    pub(super) fn delete_group(&mut self, group: &str) -> bool {
        self.unsubscribe(|subscriptions, _| subscriptions.remove_group(group)) > 0
    }

    /// Lets `remove` remove subscriptions, frees what only they needed, and returns their number.
    fn unsubscribe(&mut self, remove: impl FnOnce(&mut Subscriptions, &Contents)) -> u64 {
        let Queue { contents, groups, subscriptions, .. } = self;
        let before = subscriptions.count();
        remove(subscriptions, contents);
        if subscriptions.count() == before {
            return 0;
        }
        let mut changed = BTreeSet::new();
        for (name, partition) in &mut contents.partitions {
            partition.cursors.retain(|group, cursor| {
                if subscriptions.signals(name, group).next().is_some() {
                    return true;
                }
                for (seq, lease) in &cursor.leased {
                    contents.leases.remove(&(lease.deadline, *seq, Name::clone(group)));
                }
                contents.unsettled -= (cursor.leased.len() + cursor.returned.len()) as u64;
                contents.cursors -= 1;
                subscribed(groups, group).ready.remove(name);
                changed.insert(Name::clone(name));
                false
            });
        }
        changed.iter().for_each(|name| contents.trim(name, 0));
        let remaining: BTreeSet<_> = subscriptions.groups().collect();
        groups.retain(|group, _| remaining.contains(group));
        before - subscriptions.count()
    }

    /// The partitions that have messages for a pop, in the order in which it reads them.
    fn ready(&self, pop: &Pop) -> impl Iterator<Item = &Name> + use<'_> {
        let ranges =
            self.groups.get(&pop.group).map(|Group { ready, last_served, .. }| match &pop.partition {
                Some(name) => [ready.range::<Name, _>(name..=name), Default::default()],
                None => [
                    ready.range::<Name, _>((Excluded(last_served), Unbounded)),
                    ready.range::<Name, _>(..=last_served),
                ],
            });
        ranges.into_iter().flatten().flatten()
    }

    /// Until when the window buffer holds the available messages back.
    fn window_end(&self, pop: &Pop) -> Option<u64> {
        let Options { window_ms, window_count, .. } = self.options;
        let wanted = match (window_ms, window_count) {
            (0, 0) => return None,
            (_, 0) => pop.batch,
            _ => pop.batch.min(window_count),
        };
        let (mut available, mut end) = (0, pop.deadline);
        for name in self.ready(pop) {
            let Partition { ring, cursors } = self.contents.partitions.get(name)?;
            let cursor = cursors.get(&pop.group)?;
            available += cursor.available(ring);
            if available >= wanted {
                return None;
            }
            if window_ms > 0 {
                end = end.min(cursor.peek(ring)?.pushed_at.saturating_add(window_ms));
            }
        }
        Some(end)
    }

    /// Subscribes the group if necessary, and delivers messages, using at most `free` bytes.
    pub(super) fn pop(&mut self, pop: &Pop, mut free: u64, now: u64) -> Result<Popped, Rejection> {
        let signal = self.subscribe(pop, &mut free, now)?;
        self.used_at = now;
        if let Some(retry_at) = self.window_end(pop).filter(|end| now < *end) {
            return Ok(Popped { messages: Vec::new(), signal, retry_at });
        }
        let mut batch = Batch { messages: Vec::new(), bytes: 0, new_leases: free / LEASE_BYTES };
        while (batch.messages.len() as u64) < pop.batch {
            let Some(name) = self.ready(pop).next().cloned() else { break };
            let is_drained = self.deliver(&name, pop, &mut batch, now);
            if pop.auto_ack {
                self.contents.trim(&name, 0);
            }
            let group = subscribed(&mut self.groups, &pop.group);
            if pop.partition.is_none() {
                group.last_served = Name::clone(&name);
            }
            if batch.messages.is_empty() {
                return Err(Rejection::Memory);
            }
            if !is_drained {
                break;
            }
            group.ready.remove(&name);
        }
        self.counters.popped += batch.messages.len() as u64;
        Ok(Popped { messages: batch.messages, signal, retry_at: pop.deadline })
    }

    /// Adds the messages of a ready partition to a batch. Returns whether all of them fit.
    fn deliver(&mut self, name: &Name, pop: &Pop, batch: &mut Batch, now: u64) -> bool {
        let Contents { partitions, leases, unsettled, .. } = &mut self.contents;
        let Partition { ring, cursors } = partitions.get_mut(name).expect("a ready partition exists");
        let (group, cursor) = cursors
            .range_mut::<Name, _>(&pop.group..=&pop.group)
            .next()
            .expect("a ready partition has the group's cursor");
        let deadline = after_seconds(now, self.options.lease_seconds);
        while let Some(&Message { seq, ref payload, .. }) = cursor.peek(ring) {
            if !batch.admit(pop, payload, !pop.auto_ack && seq >= cursor.next) {
                return false;
            }
            let earlier = cursor.returned.remove(&seq);
            *unsettled -= u64::from(earlier.is_some());
            let attempts = earlier.unwrap_or(0) + 1;
            cursor.next = cursor.next.max(seq + 1);
            if !pop.auto_ack {
                *unsettled += 1;
                cursor.leased.insert(seq, Lease { attempts, deadline });
                leases.insert((deadline, seq, Name::clone(group)), Name::clone(name));
            }
            batch.messages.push(Delivery {
                partition: Name::clone(name),
                seq,
                payload: Arc::clone(payload),
                attempts,
            });
        }
        true
    }

    pub(super) fn ack(&mut self, group: &Name, acks: &[Ack<'_>], now: u64) -> Vec<Outcome> {
        self.used_at = now;
        let outcomes =
            acks.iter().map(|ack| self.end_lease(group, *ack).unwrap_or(Outcome::Unknown)).collect();
        for partition in acks.iter().map(|ack| ack.partition).collect::<BTreeSet<_>>() {
            self.contents.trim(partition, 0);
        }
        outcomes
    }

    fn end_lease(&mut self, group: &Name, Ack { partition, seq, completed }: Ack<'_>) -> Option<Outcome> {
        let name = self.contents.name(partition)?;
        let cursor = self.contents.partitions.get_mut(partition)?.cursors.get_mut(group)?;
        let lease = cursor.leased.remove(&seq)?;
        self.contents.leases.remove(&(lease.deadline, seq, Name::clone(group)));
        if completed {
            self.counters.acked += 1;
        } else if lease.attempts > self.options.retry_limit {
            self.counters.dropped_retry += 1;
        } else {
            cursor.returned.insert(seq, lease.attempts);
            self.subscriptions.wake(&name, group);
            subscribed(&mut self.groups, group).ready.insert(name);
            return Some(Outcome::Redelivered);
        }
        self.contents.unsettled -= 1;
        Some(Outcome::Acked)
    }

    fn overflows(&self) -> bool {
        self.options.drop_oldest
            && self.check_bounds(self.contents.length, self.contents.payload_bytes).is_err()
    }

    fn idle_at(&self) -> u64 {
        if self.is_declared { u64::MAX } else { self.used_at + self.idle_ms }
    }

    /// When the oldest message expires.
    fn message_due(&self) -> u64 {
        match (self.contents.oldest(), self.options.ttl_seconds) {
            (None, _) => u64::MAX,
            (Some(_), 0) => self.idle_at(),
            (Some(oldest), ttl) => after_seconds(oldest.pushed_at, ttl).min(self.idle_at()),
        }
    }

    fn lease_due(&self) -> u64 {
        self.contents.leases.keys().next().map_or(u64::MAX, |(deadline, ..)| *deadline)
    }

    fn sweep_at(&self) -> u64 {
        let interval = match self.options.subscription_idle_seconds {
            0 => self.idle_ms,
            seconds => (after_seconds(0, seconds) / SWEEPS_PER_IDLE_TIME).min(self.idle_ms),
        };
        self.swept_at + interval
    }

    /// When `expire` has work, or the queue can be removed.
    pub(super) fn due(&self) -> u64 {
        if self.overflows() {
            0
        } else {
            self.message_due().min(self.lease_due()).min(self.idle_at()).min(self.sweep_at())
        }
    }

    pub(super) fn is_collectable(&self, now: u64) -> bool {
        self.contents.length == 0 && self.idle_at() <= now
    }

    /// Does one bounded step of dropping messages and ending leases.
    pub(super) fn expire(&mut self, now: u64) {
        if self.idle_at() <= now
            && (self.subscriptions.is_polled()
                || self.contents.leases.keys().next_back().is_some_and(|(deadline, ..)| now < *deadline))
        {
            self.used_at = now;
        }
        if self.sweep_at() <= now {
            self.swept_at = now;
            self.evict(now, |is_idle, is_empty| is_idle && is_empty);
            if self.options.subscription_idle_seconds > 0 {
                self.expire_subscriptions(now);
            }
        }
        let mut work = 0;
        while work < EXPIRY_BUDGET {
            let cursors = if self.overflows() {
                self.counters.dropped_bounds += 1;
                self.drop_oldest()
            } else if self.message_due() <= now {
                self.counters.dropped_ttl += 1;
                self.drop_oldest()
            } else if self.lease_due() <= now {
                self.expire_lease()
            } else {
                break;
            };
            work += 1 + cursors.unwrap_or(0);
        }
    }

    /// Treats the earliest lease as failed. Returns the number of cursors visited.
    fn expire_lease(&mut self) -> Option<usize> {
        let ((_, seq, group), name) = self.contents.leases.pop_first()?;
        let cursors = self.contents.partitions.get(&name)?.cursors.len();
        if self.end_lease(&group, Ack { partition: &name, seq, completed: false })? == Outcome::Redelivered {
            return Some(1);
        }
        self.contents.trim(&name, 0);
        Some(cursors)
    }

    /// Drops the oldest message, even if it is leased. Returns the number of cursors visited.
    fn drop_oldest(&mut self) -> Option<usize> {
        let contents = &mut self.contents;
        let (seq, name) = contents.heads.first_key_value().map(|(seq, name)| (*seq, Name::clone(name)))?;
        let Partition { ring, cursors } = contents.partitions.get_mut(&name)?;
        let visited = cursors.len();
        for (group, cursor) in cursors {
            if let Some(lease) = cursor.leased.remove(&seq) {
                contents.leases.remove(&(lease.deadline, seq, Name::clone(group)));
                contents.unsettled -= 1;
            } else if cursor.returned.remove(&seq).is_some() {
                contents.unsettled -= 1;
            } else if cursor.next <= seq {
                cursor.next = seq + 1;
            } else {
                continue;
            }
            let group = subscribed(&mut self.groups, group);
            group.skipped += 1;
            if cursor.peek(ring).is_none() {
                group.ready.remove(&name);
            }
        }
        contents.trim(&name, seq + 1);
        Some(visited)
    }

    /// With a group, each partition reports what that group has not settled. Otherwise it reports all it stores.
    pub fn depth(&self, group: Option<&str>) -> Depth {
        let empty = |group: &Group| GroupDepth { pending: 0, leased: 0, skipped: group.skipped };
        let mut groups: BTreeMap<_, _> =
            self.groups.iter().map(|(name, group)| (Name::clone(name), empty(group))).collect();
        let mut partitions = Vec::new();
        for (name, Partition { ring, cursors }) in &self.contents.partitions {
            let pending = |cursor: &Cursor| cursor.available(ring) + cursor.leased.len() as u64;
            for (group, cursor) in cursors {
                if let Some(depth) = groups.get_mut(group) {
                    depth.pending += pending(cursor);
                    depth.leased += cursor.leased.len() as u64;
                }
            }
            let pending = pending(group.and_then(|group| cursors.get(group)).unwrap_or(&Cursor::default()));
            partitions.push(PartitionDepth { name: Name::clone(name), pending, bytes: ring.bytes() });
        }
        Depth { partitions, groups }
    }
}

fn subscribed<'a>(groups: &'a mut BTreeMap<Name, Group>, name: &str) -> &'a mut Group {
    groups.get_mut(name).expect("a group exists while it has a cursor or a subscription")
}

/// The messages of a pop so far.
struct Batch {
    messages: Vec<Delivery>,
    bytes: u64,
    /// How many more leases fit in memory.
    new_leases: u64,
}

impl Batch {
    /// Accounts for one more message, if it fits.
    fn admit(&mut self, pop: &Pop, payload: &str, is_new_lease: bool) -> bool {
        let bytes = self.bytes + payload.len() as u64;
        let is_full =
            self.messages.len() as u64 == pop.batch || (bytes > pop.bytes && !self.messages.is_empty());
        if is_full || (is_new_lease && self.new_leases == 0) {
            return false;
        }
        self.bytes = bytes;
        self.new_leases -= u64::from(is_new_lease);
        true
    }
}
