//! Sends the requests of a [`Schedule`]. Each is a task of its own, so that it outlives a cancelled caller.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::Method;
use serde::Serialize;
use serde::de::Error as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::connections::RESPONSE_TIMEOUT;
use crate::delays::{MAX_OPERATIONS, TIMERS_PATH, TimerResults};
use crate::error::Error;
use crate::message::{Push, PushResult};
use crate::router::Target;
use crate::schedule::{ChannelId, Entry, Few, MAX_MESSAGES, Outcome, Request, SLOW, Schedule};
use crate::shards::{Map, is_keyless};
use crate::transport::{Outgoing, Transport, back_off, unexpected};

/// Keeps a deadline from overflowing.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// A resend that meets a full queue or an unavailable shard keeps its turn for this long, which limits the rate of such requests.
const REST: Duration = Duration::from_millis(50);
const CALLERS_PER_WAKE: usize = 32;

fn encode<T: Serialize>(messages: &[Push<T>], indexes: &[usize], map: &Map) -> Result<Vec<u8>, Error> {
    let mut items = Vec::with_capacity(512);
    for message in indexes.iter().filter_map(|index| messages.get(*index)) {
        message.serialize_for(map, &mut serde_json::Serializer::new(&mut items)).map_err(Error::Serialize)?;
        items.push(b',');
    }
    Ok(items)
}

/// The messages of one call.
struct Call<'a, T> {
    messages: &'a [Push<T>],
    /// The same messages with their trace context.
    traced: Option<Vec<Push<&'a T>>>,
    resend_until: Instant,
}

/// Collects the outcomes of the parts of a call.
pub(crate) struct Gathered {
    results: Vec<Option<PushResult>>,
    error: Option<Error>,
}

impl Gathered {
    pub(crate) fn new(messages: usize) -> Gathered {
        Gathered { results: vec![None; messages], error: None }
    }

    pub(crate) fn add(&mut self, indexes: &[usize], outcome: Outcome) {
        let (results, error) = match outcome {
            Ok(results) => (results.into_iter().map(Some).collect(), None),
            Err(Error::Partial { results, cause }) => (results, Some(*cause)),
            Err(error) => (Vec::new(), Some(error)),
        };
        self.error = self.error.take().or(error);
        for (index, result) in indexes.iter().zip(results) {
            if let Some(place) = self.results.get_mut(*index) {
                *place = result;
            }
        }
    }

    pub(crate) fn finish(self) -> Outcome {
        match self.error {
            None => Ok(self.results.into_iter().flatten().collect()),
            Some(error) if self.results.iter().all(Option::is_none) => Err(error),
            Some(error) => Err(Error::Partial { results: self.results, cause: Box::new(error) }),
        }
    }
}

/// Fails the messages whose id is in use with other data, because that data was not stored.
pub(crate) fn reject_differing(outcome: Outcome) -> Outcome {
    let differs = |result: &PushResult| result.payload_differs == Some(true);
    let (mut results, mut error) = match outcome {
        Ok(results) if results.iter().any(differs) => (results.into_iter().map(Some).collect(), None),
        Err(Error::Partial { results, cause }) => (results, Some(*cause)),
        outcome => return outcome,
    };
    for differing in results.iter_mut().filter_map(|result| result.take_if(|it| differs(it))) {
        let message = format!(
            "the transaction id {:?} is in use with other data, so the message was not stored; give it another id",
            differing.transaction_id
        );
        error.get_or_insert(Error::rejected(409, "payload_differs", message));
    }
    Gathered { results, error }.finish()
}

/// Sends either delayed messages or immediate ones, because they have different routes.
pub(crate) struct Producer {
    delayed: bool,
    transport: Arc<Transport>,
    retry_for: Duration,
    hasher: RandomState,
    schedule: Mutex<Schedule>,
    /// How long each caller of the last large request ran after it was woken.
    nanos_per_caller: AtomicU64,
}

impl Producer {
    pub(crate) fn new(transport: Arc<Transport>, retry_for: Duration, delayed: bool) -> Arc<Producer> {
        let retry_for = retry_for.min(FOREVER);
        let schedule = Mutex::new(Schedule::new(if delayed { MAX_OPERATIONS } else { MAX_MESSAGES }));
        let (hasher, nanos_per_caller) = (RandomState::new(), AtomicU64::new(0));
        Arc::new(Producer { delayed, transport, retry_for, hasher, schedule, nanos_per_caller })
    }

    async fn post(&self, body: Vec<u8>, channel: &ChannelId) -> Outcome {
        let path = if self.delayed { TIMERS_PATH } else { "/api/v1/push" };
        // A small push on a dead connection must fail in time for a resend.
        let deadline = RESPONSE_TIMEOUT / if body.len() < 1 << 20 { 3 } else { 1 };
        let mut request = Outgoing::new(Method::POST, path, body, channel.token.as_deref());
        request.deadlines = (deadline, deadline);
        let target = Target::Routed(channel.shard, channel.rules);
        if !self.delayed {
            return self.transport.send(target, &request, Duration::ZERO).await;
        }
        let TimerResults { results } = self.transport.send(target, &request, Duration::ZERO).await?;
        Ok(results.into_iter().map(PushResult::from).collect())
    }

    fn update<R>(self: &Arc<Self>, change: impl FnOnce(&mut Schedule) -> R) -> R {
        let lock = || self.schedule.lock().unwrap_or_else(PoisonError::into_inner);
        let mut schedule = lock();
        let result = change(&mut schedule);
        // A runtime that has stopped drops a new task at once, which calls this function again and passes the task's turn on.
        // Only one call starts tasks, so that thousands of waiting channels cannot overflow the stack.
        if !std::mem::replace(&mut schedule.is_starting, true) {
            while let Some((runtime, channel)) = schedule.starts.pop_front() {
                drop(schedule);
                let producer = Arc::clone(self);
                runtime.spawn(Exchange { producer, channel, request: None, ended: None }.run());
                schedule = lock();
            }
            schedule.is_starting = false;
        }
        result
    }

    fn entry<T: Serialize>(
        &self,
        Call { messages, traced, resend_until }: &Call<'_, T>,
        shard: u8,
        indexes: &[usize],
        map: &Map,
    ) -> Result<Entry, Error> {
        let own = || indexes.iter().filter_map(|index| messages.get(*index));
        let hashes = own().map(|each| {
            // With automatic partitions, each shard has its own `Default`.
            let shard = if is_keyless(&each.partition) && map.uses_ids(&each.queue) { shard } else { 0 };
            let partition = self.hasher.hash_one((&each.queue, each.requested_partition(), shard));
            (partition, self.hasher.hash_one((partition, &each.transaction_id)))
        });
        let (mut partitions, ids): (Few<_>, _) = hashes.unzip();
        partitions.sort_unstable();
        partitions.dedup();
        let plain = || encode(messages, indexes, map);
        Ok(Entry {
            queue: self.hasher.hash_one(own().next().map(|first| &first.queue)),
            partitions,
            ids,
            items: traced.as_deref().map_or_else(plain, |traced| encode(traced, indexes, map))?,
            resend_until: *resend_until,
            runtime: Handle::current(),
            waiter: None,
            is_sent: false,
        })
    }

    /// Schedules one part per shard, for a new call or in the place of a part that was split under an older map.
    fn split<T: Serialize>(
        self: &Arc<Self>,
        call: &Call<'_, T>,
        mut replaced: Option<Part<'_>>,
    ) -> Result<Few<Part<'_>>, Error> {
        let map = &self.transport.router.routes().map;
        let indexes =
            replaced.as_ref().map_or_else(|| (0..call.messages.len()).collect(), |it| it.indexes.clone());
        let mut groups: Few<(u8, Few<usize>, Option<Entry>)> = Few::new();
        for (index, each) in indexes.into_iter().filter_map(|index| Some((index, call.messages.get(index)?)))
        {
            let shard = map.owner_of_message(&each.queue, &each.partition, &each.transaction_id);
            match groups.iter_mut().find(|group| group.0 == shard) {
                Some((_, indexes, _)) => indexes.push(index),
                None => groups.push((shard, Few::from_buf([index]), None)),
            }
        }
        for (shard, indexes, entry) in &mut groups {
            *entry = Some(self.entry(call, *shard, indexes, map)?);
        }
        let mut parts = Few::new();
        let add = |schedule: &mut Schedule, first| {
            for (shard, indexes, entry) in groups {
                let part = Part { producer: self, first, indexes, shard, rules: map.rules.len() };
                part.number().zip(entry).into_iter().for_each(|(number, entry)| schedule.add(number, entry));
                parts.push(part);
            }
        };
        self.update(|schedule| match replaced.as_mut().and_then(|part| Some((part.number()?, part))) {
            Some((number, part)) => {
                part.indexes.clear();
                schedule.replace(number, |schedule| add(schedule, part.first));
            }
            None => {
                let first = schedule.reserve(call.messages.len());
                add(schedule, first);
            }
        });
        Ok(parts)
    }

    /// Stores the messages of one call. `traced` is the same messages with their trace context.
    pub(crate) async fn store<T: Serialize>(
        self: &Arc<Self>,
        messages: &[Push<T>],
        traced: Option<Vec<Push<&T>>>,
    ) -> Outcome {
        let call = Call { messages, traced, resend_until: Instant::now() + self.retry_for };
        let mut parts = self.split(&call, None)?;
        while let [only] = parts.as_slice() {
            match only.store(&call).await {
                Err(error) if error.is_rerouted() => parts = self.split(&call, parts.pop())?,
                outcome => return outcome,
            }
        }
        let (mut running, mut gathered) = (FuturesUnordered::new(), Gathered::new(messages.len()));
        loop {
            for part in parts.drain(..) {
                running.push(async { (part.store(&call).await, part) });
            }
            match running.next().await {
                Some((Err(error), part)) if error.is_rerouted() => parts = self.split(&call, Some(part))?,
                Some((outcome, part)) => gathered.add(&part.indexes, outcome),
                None => return gathered.finish(),
            }
        }
    }
}

/// The messages of a call that belong to one shard. Dropping it withdraws them.
struct Part<'a> {
    producer: &'a Arc<Producer>,
    /// The number of the call's first message.
    first: u64,
    /// The positions of its messages in the call. It is empty if other parts have replaced this one.
    indexes: Few<usize>,
    shard: u8,
    /// The number of rules in the map that chose the shard.
    rules: usize,
}

impl Part<'_> {
    /// The number of its entry.
    fn number(&self) -> Option<u64> {
        Some(self.first + *self.indexes.first()? as u64)
    }

    async fn store<T: Serialize>(&self, call: &Call<'_, T>) -> Outcome {
        let (Call { messages, resend_until, .. }, transport) = (call, &self.producer.transport);
        let (number, mut is_traced, mut failures) = (self.number().unwrap_or(0), call.traced.is_some(), 0);
        loop {
            let error = match self.submit(number, failures > 0, *resend_until).await {
                Ok(mut results) => {
                    let own = self.indexes.iter().filter_map(|index| messages.get(*index));
                    for (result, message) in results.iter_mut().zip(own) {
                        if result.partition.is_empty() {
                            result.partition.push_str(message.requested_partition());
                        }
                    }
                    return Ok(results);
                }
                Err(error) => error,
            };
            if error.has_reason("bad_headers") && std::mem::take(&mut is_traced) {
                // Tracing must not fail a push.
                let items = encode(messages, &self.indexes, &transport.router.routes().map)?;
                self.producer.update(|schedule| schedule.replace_items(number, items));
                continue;
            }
            let never_fits = matches!(error, Error::Rejected { oversized: true, .. });
            if never_fits || !transport.may_resend(&error) || Instant::now() >= *resend_until {
                return Err(error);
            }
            transport.warn(&error);
            failures += 1;
            back_off(failures).await;
        }
    }

    async fn submit(&self, number: u64, alone: bool, resend_until: Instant) -> Outcome {
        let transport = &self.producer.transport;
        // The token function may depend on the caller's task.
        let token = transport.token().await?.map(Arc::from);
        let (sender, mut receiver) = oneshot::channel();
        self.producer
            .update(|schedule| schedule.submit(number, token, (self.shard, self.rules), alone, sender));
        loop {
            match timeout(SLOW, &mut receiver).await {
                Ok(Ok(outcome)) => return outcome,
                // The call passes a slow request, and ends when a request of its own would have timed out.
                Err(_) if resend_until.elapsed() < transport.round_timeout(self.shard) => {
                    self.producer.update(|schedule| schedule.offer(number));
                }
                _ => {
                    let routes = transport.router.routes();
                    let nodes = &routes.link(self.shard)?.nodes;
                    let url = nodes.url(nodes.current());
                    let shard =
                        (routes.map.version > 0).then(|| format!("shard {} is unavailable: ", self.shard));
                    let shard = shard.unwrap_or_default();
                    return Err(Error::Unavailable(format!("{shard}no response from {url}: timed out")));
                }
            }
        }
    }
}

impl Drop for Part<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number() {
            self.producer.update(|schedule| schedule.remove(number));
        }
    }
}

/// One request. It is finished when it is dropped, so that the end of its runtime strands no call of another one.
struct Exchange {
    producer: Arc<Producer>,
    channel: ChannelId,
    request: Option<Request>,
    /// After the request, the callers that have yet to get their outcomes.
    ended: Option<VecDeque<(oneshot::Sender<Outcome>, Outcome)>>,
}

impl Exchange {
    async fn run(mut self) {
        // The callers that the previous request has just woken join this one.
        yield_now().await;
        let mut body = Vec::from(if self.producer.delayed { r#"{"operations":["# } else { r#"{"items":["# });
        let request = self.producer.update(|schedule| schedule.take(&self.channel, &mut body));
        let count = self.request.insert(request).messages;
        if count == 0 {
            return;
        }
        body.pop(); // the last comma
        body.extend_from_slice(b"]}");
        let started = Instant::now();
        let outcome = self.producer.post(body, &self.channel).await.and_then(|results| match results.len() {
            length if length == count => Ok(results),
            length => {
                Err(unexpected(201, &serde_json::Error::invalid_length(length, &"a result per message")))
            }
        });
        if let (Err(error), Some(request)) = (&outcome, &self.request)
            && (error.status() == Some(429) || (self.channel.rules > 0 && error.is_node_failure()))
            && self.producer.update(|schedule| schedule.is_early_resend(&self.channel, request))
        {
            sleep(REST).await;
        }
        let round_trip = started.elapsed();
        let callers = self.finish(outcome);
        if callers > CALLERS_PER_WAKE {
            self.wake_many(callers, round_trip).await;
        }
    }

    /// If all callers are woken at once, the daemon is idle while they prepare their next calls, and they are idle during
    /// the next request. Waking a few at a time lets that request start early, so that both sides work at once. That also
    /// doubles the requests, so it is done only if the callers are expected to take more than half a round trip.
    async fn wake_many(&mut self, callers: usize, round_trip: Duration) {
        let expected = self.producer.nanos_per_caller.load(Relaxed) * callers as u64;
        let step = if Duration::from_nanos(expected) > round_trip / 2 { CALLERS_PER_WAKE } else { callers };
        let started = Instant::now();
        for _ in 0..callers.div_ceil(step) {
            self.wake_callers(step);
            yield_now().await;
        }
        self.producer.nanos_per_caller.store(started.elapsed().as_nanos() as u64 / callers as u64, Relaxed);
    }

    /// Passes the turn on, and returns the number of callers to wake.
    fn finish(&mut self, outcome: Outcome) -> usize {
        let mut ended = VecDeque::from(self.producer.update(|schedule| {
            let request =
                self.request.take().unwrap_or_else(|| schedule.take(&self.channel, &mut Vec::new()));
            schedule.finish(&self.channel, request, outcome)
        }));
        // This task is on the runtime of the first caller, which may stop running it as soon as that call returns.
        ended.rotate_left(ended.len().min(1));
        self.ended.insert(ended).len()
    }

    fn wake_callers(&mut self, max: usize) {
        let ended = self.ended.get_or_insert_default();
        for (caller, outcome) in ended.drain(..max.min(ended.len())) {
            let _ = caller.send(outcome);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if self.ended.is_none() {
            self.finish(Err(Error::Unavailable("the request was interrupted".to_owned())));
        }
        self.wake_callers(usize::MAX);
    }
}
