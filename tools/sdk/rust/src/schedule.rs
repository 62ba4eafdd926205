//! Decides which pushes share a request. It does no I/O; see `docs/adr/0080-libraries-combine-requests.md`.
//!
//! A call is sent after the earlier calls for its partitions have ended, or in the same request as they are.
//!
//! The calls of a failed request continue in channels of their own. Only `MAX_TURNS` of those send at a time, which bounds
//! the connections. The others wait in one line per queue, and the lines take turns, so a full queue cannot starve another.
//!
//! A call that spans shards is one entry per shard. Each shard has its own channels and turns, so none delays another.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::Error;
use crate::hashing::{NumberMap, NumberSet};
use crate::message::PushResult;

pub(crate) const MAX_MESSAGES: usize = 1000;
const MAX_BYTES: usize = 512 << 10;
const MAX_REQUESTS: usize = 4;
const MAX_TURNS: usize = 16;
/// After this time, a request no longer delays the calls for other partitions.
pub(crate) const SLOW: Duration = Duration::from_secs(1);

pub(crate) type Outcome = Result<Vec<PushResult>, Error>;

/// A list that needs no allocation for a single push.
pub(crate) type Few<T> = SmallVec<[T; 1]>;

/// One call of `push` or `push_many`, or its part for one shard. Names are hashed; a collision only makes a call wait for another.
pub(crate) struct Entry {
    /// The queue of its first message.
    pub(crate) queue: u64,
    /// Without repeats.
    pub(crate) partitions: Few<u64>,
    /// The partition and transaction id of each message.
    pub(crate) ids: Few<u64>,
    /// Its messages as JSON, each followed by a comma.
    pub(crate) items: Vec<u8>,
    pub(crate) resend_until: Instant,
    pub(crate) runtime: Handle,
    /// Set while the caller is waiting for an outcome.
    pub(crate) waiter: Option<(ChannelId, oneshot::Sender<Outcome>)>,
    pub(crate) is_sent: bool,
}

#[derive(Default)]
struct Partition {
    /// The unfinished calls, oldest first.
    entries: VecDeque<u64>,
    /// How many of them are in flight.
    sent: usize,
}

/// Where a channel waits for a turn.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Line {
    /// 0 for several queues.
    queue: u64,
    resends: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ChannelId {
    pub(crate) token: Option<Arc<str>>,
    pub(crate) shard: u8,
    /// The number of rules in the map that chose the shard.
    pub(crate) rules: usize,
    /// 0 for the channel in which calls start, which needs no turn.
    number: u64,
    line: Line,
}

/// Calls that may share a request.
#[derive(Default)]
struct Channel {
    /// The unsent calls that are first in all their partitions.
    ready: BTreeSet<u64>,
    requests: usize,
    busy_until: Option<Instant>,
}

/// The turns of one shard.
#[derive(Default)]
struct Turns {
    /// The numbers of the channels that may send.
    taken: HashSet<u64>,
    waiting: BTreeMap<(Line, u64), ChannelId>,
    /// The line that got the last turn.
    last_line: Line,
}

#[derive(Default)]
pub(crate) struct Request {
    entries: Vec<u64>,
    partitions: NumberSet,
    pub(crate) messages: usize,
}

#[derive(Default)]
pub(crate) struct Schedule {
    max_messages: usize,
    entries: NumberMap<Entry>,
    partitions: NumberMap<Partition>,
    channels: HashMap<ChannelId, Channel>,
    last_number: u64,
    turns: BTreeMap<u8, Turns>,
    /// The requests to start. Each needs a `take` and a `finish`.
    pub(crate) starts: VecDeque<(Handle, ChannelId)>,
    /// A caller is working through `starts`.
    pub(crate) is_starting: bool,
}

impl Schedule {
    pub(crate) fn new(max_messages: usize) -> Schedule {
        Schedule { max_messages, ..Schedule::default() }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Reserves a number for each message of a call, and returns the first. A part has that of its first message.
    pub(crate) fn reserve(&mut self, messages: usize) -> u64 {
        self.last_number += messages as u64;
        self.last_number + 1 - messages as u64
    }

    /// Gives an entry its position, which it keeps across resends until `remove`.
    pub(crate) fn add(&mut self, call: u64, entry: Entry) {
        for key in &entry.partitions {
            let entries = &mut self.partitions.entry(*key).or_default().entries;
            entries.insert(entries.partition_point(|earlier| *earlier < call), call);
        }
        self.entries.insert(call, entry);
    }

    /// Replaces an entry that is not submitted by its parts under a newer map, before any later call can start.
    pub(crate) fn replace(&mut self, call: u64, add_parts: impl FnOnce(&mut Schedule)) {
        let replaced = self.unlink(call);
        add_parts(self);
        replaced.into_iter().flat_map(|entry| entry.partitions).for_each(|key| self.advance(key));
    }

    pub(crate) fn replace_items(&mut self, call: u64, items: Vec<u8>) {
        self.entries.entry(call).and_modify(|entry| entry.items = items);
    }

    pub(crate) fn submit(
        &mut self,
        call: u64,
        token: Option<Arc<str>>,
        (shard, rules): (u8, usize),
        alone: bool,
        sender: oneshot::Sender<Outcome>,
    ) {
        let number = if alone { self.next_number() } else { 0 };
        let Some(entry) = self.entries.get_mut(&call) else { return };
        let line = if alone { Line { queue: entry.queue, resends: true } } else { Line::default() };
        entry.waiter = Some((ChannelId { token, shard, rules, number, line }, sender));
        self.offer(call);
    }

    /// Withdraws a call. One that is in flight holds its partitions until the request ends.
    pub(crate) fn remove(&mut self, call: u64) {
        let Some(entry) = self.entries.get_mut(&call) else { return };
        let is_sent = entry.is_sent;
        if let Some((id, _)) = entry.waiter.take()
            && let Some(channel) = self.channels.get_mut(&id)
        {
            channel.ready.remove(&call);
            self.wake(&id);
        }
        if !is_sent && let Some(entry) = self.unlink(call) {
            entry.partitions.into_iter().for_each(|key| self.advance(key));
        }
    }

    fn unlink(&mut self, call: u64) -> Option<Entry> {
        let entry = self.entries.remove(&call)?;
        for key in &entry.partitions {
            if let Some(partition) = self.partitions.get_mut(key)
                && let Ok(index) = partition.entries.binary_search(&call)
            {
                partition.entries.remove(index);
            }
        }
        Some(entry)
    }

    fn first(&self, key: u64) -> Option<u64> {
        self.partitions.get(&key)?.entries.front().copied()
    }

    fn advance(&mut self, key: u64) {
        match self.first(key) {
            Some(call) => self.offer(call),
            None => drop(self.partitions.remove(&key)),
        }
    }

    /// Starts a request for this call if nothing is in its way.
    pub(crate) fn offer(&mut self, call: u64) {
        let Some(Entry { waiter: Some((id, _)), is_sent: false, partitions, .. }) = self.entries.get(&call)
        else {
            return;
        };
        let is_ready = || self.channels.get(id).is_some_and(|channel| channel.ready.contains(&call));
        if (partitions.len() > 1 && is_ready()) || partitions.iter().all(|key| self.first(*key) == Some(call))
        {
            let id = id.clone();
            self.channels.entry(id.clone()).or_default().ready.insert(call);
            self.wake(&id);
        }
    }

    /// Takes a channel without calls out of its line, or passes its turn to the next line.
    fn release(&mut self, id: &ChannelId) {
        let Turns { taken, waiting, last_line } = self.turns.entry(id.shard).or_default();
        waiting.remove(&(id.line, id.number));
        if taken.remove(&id.number)
            && let Some((&key, _)) = waiting.range((*last_line, u64::MAX)..).chain(&*waiting).next()
            && let Some(next) = waiting.remove(&key)
        {
            *last_line = next.line;
            self.wake(&next);
        }
    }

    /// Whether a request resends a call that has time for another attempt.
    pub(crate) fn is_early_resend(&self, id: &ChannelId, request: &Request) -> bool {
        let first = request.entries.first().and_then(|call| self.entries.get(call));
        id.line.resends && first.is_some_and(|entry| Instant::now() < entry.resend_until)
    }

    fn wake(&mut self, id: &ChannelId) {
        let (Some(channel), now) = (self.channels.get_mut(id), Instant::now()) else { return };
        let Turns { taken, waiting, .. } = self.turns.entry(id.shard).or_default();
        if channel.requests == 0 && channel.ready.is_empty() {
            self.channels.remove(id);
            self.release(id);
        } else if id.number != 0 && taken.len() >= MAX_TURNS && !taken.contains(&id.number) {
            waiting.insert((id.line, id.number), id.clone());
        } else if channel.requests < MAX_REQUESTS
            && channel.busy_until.is_none_or(|time| now >= time)
            && let Some(first) = channel.ready.first().and_then(|call| self.entries.get(call))
        {
            channel.busy_until = Some(now + SLOW);
            channel.requests += 1;
            taken.extend((id.number != 0).then_some(id.number));
            self.starts.push_back((first.runtime.clone(), id.clone()));
        }
    }

    /// Fills a request, and appends its items to `body`.
    pub(crate) fn take(&mut self, id: &ChannelId, body: &mut Vec<u8>) -> Request {
        let (mut request, mut followers, mut ids) =
            (Request::default(), VecDeque::new(), NumberSet::default());
        let Some(channel) = self.channels.get_mut(id) else { return request };
        while let Some(call) = channel.ready.first().copied().or_else(|| followers.pop_front()) {
            let entry = self.entries.get_mut(&call).expect("a listed call exists");
            let is_next = |key| {
                self.partitions.get(key).is_some_and(|Partition { entries, sent }| {
                    entries.get(*sent) == Some(&call) && (*sent == 0 || request.partitions.contains(key))
                })
            };
            let may_follow = || {
                entry.waiter.as_ref().is_some_and(|(channel, _)| channel == id)
                    && !entry.is_sent
                    && entry.partitions.iter().all(is_next)
                    // The daemon merges equal ids within a request, even in a queue without deduplication.
                    && !entry.ids.iter().any(|id| ids.contains(id))
            };
            if channel.ready.is_empty() && !may_follow() {
                continue;
            }
            let messages = request.messages + entry.ids.len();
            if request.messages > 0
                && (messages > self.max_messages || body.len() + entry.items.len() > MAX_BYTES)
            {
                channel.busy_until = None;
                break;
            }
            channel.ready.pop_first();
            (entry.is_sent, request.messages) = (true, messages);
            ids.extend(&entry.ids);
            body.extend_from_slice(&entry.items);
            request.entries.push(call);
            for key in &entry.partitions {
                request.partitions.insert(*key);
                let partition = self.partitions.entry(*key).or_default();
                partition.sent += 1;
                followers.extend(partition.entries.get(partition.sent));
            }
        }
        self.wake(id);
        request
    }

    /// Returns the outcomes to pass to the callers.
    pub(crate) fn finish(
        &mut self,
        id: &ChannelId,
        request: Request,
        outcome: Outcome,
    ) -> Vec<(oneshot::Sender<Outcome>, Outcome)> {
        let ended = match outcome {
            Ok(results) => {
                let mut results = results.into_iter();
                let outcomes = request.entries.iter().filter_map(|call| {
                    let entry = self.unlink(*call)?;
                    let own = results.by_ref().take(entry.ids.len()).collect();
                    Some((entry.waiter?.1, Ok(own)))
                });
                outcomes.collect()
            }
            Err(error) => self.split(&request.entries, &error),
        };
        if let Some(channel) = self.channels.get_mut(id) {
            channel.requests -= 1;
            channel.busy_until = None;
        }
        for key in request.partitions {
            self.partitions.entry(key).or_default().sent = 0;
            self.advance(key);
        }
        self.wake(id);
        ended
    }

    /// Sends each half again, so that a call fails only for its own reasons. Queues are separated first.
    fn split(&mut self, calls: &[u64], error: &Error) -> Vec<(oneshot::Sender<Outcome>, Outcome)> {
        let (first, second, mut failed) = (self.next_number(), self.next_number(), Vec::new());
        let queues: BTreeSet<u64> =
            calls.iter().filter_map(|call| Some(self.entries.get(call)?.queue)).collect();
        let middle = queues.iter().nth(queues.len() / 2).filter(|_| queues.len() > 1);
        for (index, call) in calls.iter().enumerate() {
            let entry = self.entries.get_mut(call).expect("a call in flight is kept");
            entry.is_sent = false;
            let is_final = calls.len() == 1
                || error.is_rerouted()
                || (concerns_all(error) && Instant::now() >= entry.resend_until);
            match entry.waiter.take() {
                None => drop(self.unlink(*call)),
                Some((_, sender)) if is_final => failed.push((sender, Err(error.duplicate()))),
                Some((channel, sender)) => {
                    let (is_first, queue) = match middle {
                        Some(middle) => (entry.queue < *middle, 0),
                        None => (2 * index < calls.len(), entry.queue),
                    };
                    let (number, line) =
                        (if is_first { first } else { second }, Line { queue, resends: false });
                    entry.waiter = Some((ChannelId { number, line, ..channel }, sender));
                }
            }
        }
        failed
    }
}

fn concerns_all(error: &Error) -> bool {
    !matches!(error, Error::Rejected { status, code, .. }
        if (*status < 500 && *status != 421) || code == "encryption_key_missing" || code == "storage_full")
}
