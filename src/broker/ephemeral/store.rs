//! All ephemeral queues, their shared memory limit, and the schedule of their expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::{Ack, Contents, Counters, Limits, Name, Options, Outcome, Pop, Popped, Queue, Rejection};

/// Consumers may always exceed the allowance of producers by this much.
const CONSUMER_BYTES_MIN: u64 = 1 << 20;

struct Entry {
    name: Name,
    queue: Queue,
    /// Its time in the schedule, which is not after `Queue::due`.
    scheduled: u64,
}

pub struct Store {
    limits: Limits,
    queues: BTreeMap<Name, Box<Entry>>,
    schedule: BTreeSet<(u64, Name)>,
    next_seq: u64,
    memory: u64,
    /// What `memory` may grow to, as far as the memory budget of the process is concerned.
    allowed: u64,
    counters: Counters,
}

impl Store {
    pub fn new(limits: Limits) -> Store {
        Store {
            limits,
            queues: BTreeMap::new(),
            schedule: BTreeSet::new(),
            next_seq: 0,
            memory: 0,
            allowed: u64::MAX,
            counters: Counters::default(),
        }
    }

    /// The estimated memory of all queues.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    /// Lets producers add so many bytes until the next call.
    pub fn allow_growth(&mut self, bytes: u64) {
        self.allowed = self.memory.saturating_add(bytes);
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    pub fn count(&self) -> usize {
        self.queues.len()
    }

    pub fn get(&self, name: &str) -> Option<&Queue> {
        self.queues.get(name).map(|entry| &entry.queue)
    }

    /// The queues in name order.
    pub fn list(&self, from: Bound<&str>) -> impl Iterator<Item = (&str, &Queue)> {
        self.queues.range::<str, _>((from, Bound::Unbounded)).map(|(name, entry)| (&**name, &entry.queue))
    }

    /// The memory for messages and new queues. The last eighth is kept for consumers, so that they can drain queues.
    fn free_for_producers(&self) -> u64 {
        (self.limits.memory_bytes / 8 * 7).min(self.allowed).saturating_sub(self.memory)
    }

    fn free_for_consumers(&self) -> u64 {
        let allowed = self.allowed.saturating_add(self.allowed / 8).saturating_add(CONSUMER_BYTES_MIN);
        self.limits.memory_bytes.min(allowed).saturating_sub(self.memory)
    }

    /// Checks that the queue exists or can be created.
    pub fn admit(&self, name: &str) -> Result<(), Rejection> {
        let fits = Queue::empty_memory(name) <= self.free_for_producers() || self.queues.contains_key(name);
        if fits { Ok(()) } else { Err(Rejection::Memory) }
    }

    /// Creates the queue if it is missing, and returns whether it was.
    fn create(&mut self, name: &str, now: u64) -> bool {
        if self.queues.contains_key(name) {
            return false;
        }
        self.memory += Queue::empty_memory(name);
        let (name, queue) = (Name::from(name), Queue::new(self.limits.defaults, self.limits.idle_ms, now));
        self.queues.insert(Name::clone(&name), Box::new(Entry { name, queue, scheduled: u64::MAX }));
        true
    }

    /// Changes a queue, and updates the totals and the schedule.
    fn update<T>(&mut self, name: &str, change: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        let Entry { name, queue, scheduled } = &mut **self.queues.get_mut(name)?;
        let (memory, counters) = (queue.memory(name), queue.counters());
        let result = change(queue);
        self.memory = self.memory - memory + queue.memory(name);
        self.counters.add_change(counters, queue.counters());
        let due = queue.due();
        if due < *scheduled {
            self.schedule.remove(&(*scheduled, Name::clone(name)));
            self.schedule.insert((due, Name::clone(name)));
            *scheduled = due;
        }
        Some(result)
    }

    /// Runs a request that creates its queue, unless it is rejected.
    fn creating<T>(
        &mut self,
        name: &str,
        now: u64,
        request: impl FnOnce(&mut Store) -> Option<Result<T, Rejection>>,
    ) -> Result<T, Rejection> {
        self.admit(name)?;
        let is_new = self.create(name, now);
        let result = request(self).expect("the queue was just created");
        if is_new && result.is_err() {
            self.delete(name);
        }
        result
    }

    pub fn push(
        &mut self,
        name: &str,
        partition: &str,
        payloads: Vec<Arc<str>>,
        now: u64,
    ) -> Result<(), Rejection> {
        if payloads.is_empty() {
            return Ok(());
        }
        let first_seq = self.next_seq;
        self.next_seq += payloads.len() as u64;
        self.creating(name, now, |store| {
            let free = store.free_for_producers();
            store.update(name, |queue| {
                queue.push(partition, payloads, first_seq, free, now).map(|()| queue.expire(now))
            })
        })
    }

    pub fn pop(&mut self, name: &str, pop: &Pop, now: u64) -> Result<Popped, Rejection> {
        self.creating(name, now, |store| {
            let free = store.free_for_consumers();
            store.update(name, |queue| queue.pop(pop, free, now))
        })
    }

    pub fn ack(&mut self, name: &str, group: &Name, acks: &[Ack<'_>], now: u64) -> Vec<Outcome> {
        self.update(name, |queue| queue.ack(group, acks, now))
            .unwrap_or_else(|| vec![Outcome::Unknown; acks.len()])
    }

    /// Applies a declaration that is already durable, so it cannot be rejected.
    pub fn declare(&mut self, name: &str, options: Options, now: u64) {
        self.create(name, now);
        self.update(name, |queue| queue.declare(options));
    }

    /// Returns the contents, so that the caller can free them without holding up other requests.
    pub fn reset(&mut self, name: &str) -> Option<Contents> {
        self.update(name, Queue::reset)
    }

    /// Returns whether the group existed.
    pub fn delete_group(&mut self, name: &str, group: &str) -> bool {
        self.update(name, |queue| queue.delete_group(group)).unwrap_or(false)
    }

    pub fn delete(&mut self, name: &str) -> Option<Queue> {
        let Entry { name, queue, scheduled } = *self.queues.remove(name)?;
        self.memory -= queue.memory(&name);
        self.schedule.remove(&(scheduled, name));
        queue.wake_all();
        Some(queue)
    }

    /// Does one bounded step of a queue's expiry. Returns whether more remains.
    pub fn expire(&mut self, name: &str, now: u64) -> bool {
        let Some(entry) = self.queues.get_mut(name).filter(|entry| entry.scheduled <= now) else {
            return false;
        };
        self.schedule.remove(&(entry.scheduled, Name::clone(&entry.name)));
        entry.scheduled = u64::MAX;
        self.update(name, |queue| queue.expire(now));
        if self.get(name).is_some_and(|queue| queue.is_collectable(now)) {
            self.delete(name);
        }
        self.get(name).is_some_and(|queue| queue.due() <= now)
    }

    /// Does one step for the queue that is due first. Returns whether there was one.
    pub fn expire_next(&mut self, now: u64) -> bool {
        let Some((_, name)) = self.schedule.first().filter(|(due, _)| *due <= now).cloned() else {
            return false;
        };
        self.expire(&name, now);
        true
    }

    pub fn wake_all(&self) {
        self.queues.values().for_each(|entry| entry.queue.wake_all());
    }
}
