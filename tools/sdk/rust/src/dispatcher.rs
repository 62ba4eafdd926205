//! A consumer or effect on one shard: pops span partitions, each runs on its own, and steps and acks share requests.
//!
//! See docs/adr/0097-effects-share-requests.md for what differs for effects.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::breaker::Breaker;
use crate::error::Error;
use crate::intake::Hold;
use crate::lease::Lease;
use crate::message::{Ack, Delivery, Status, Step};
use crate::pool::{Lender, Load, Prepared, Slots};
use crate::pop_size::PopSize;
use crate::subscription::{
    Batch, Handler, Pop, REJECTED_DELAY, Response, Session, SharedSteps, handle_all, probe_path, wait_to_pop,
};

/// The daemon's default limit.
const MAX_PARTITIONS: usize = 64;
/// A consumer's partitions are fetched ahead if they are expected to start within this time.
const PREFETCH: Duration = Duration::from_millis(25);
/// A large pop size fetches no more partitions ahead, because after a crash each leased one gets a turn of its own.
const MAX_PREFETCHED: usize = 2 * MAX_PARTITIONS;
/// A partition that has not started by then goes back to the queue.
const START_WITHIN: Duration = Duration::from_secs(1);
/// The longest time that acks and steps wait for others.
const ACK_WITHIN: Duration = Duration::from_millis(50);
/// A shard that has not responded for this long is [quiet](crate::pool).
const QUIET_AFTER: Duration = Duration::from_millis(100);

/// Messages that run in order.
struct Held {
    messages: Vec<Delivery>,
    batch: Batch,
    lease: Arc<Lease>,
    /// When it must leave the list that it is in.
    deadline: Instant,
}

/// What is left of an effect's lease.
struct Unreported {
    /// Their names by id.
    partitions: HashMap<String, String>,
    /// A report has left a partition leased.
    needs_release: bool,
    _effect: Hold,
}

/// The maximum that a request can deliver.
struct Asked {
    partitions: usize,
    messages: usize,
}

enum Event {
    Handled(Held, Duration),
    StepsTaken,
    /// A long poll has `reported` no batches. There is no response if the worker stops, or a shared report fails.
    Responded {
        response: Option<Response>,
        reported: Vec<Held>,
        asked: Asked,
    },
    /// A task that changes no count.
    Ended,
}

#[derive(Serialize)]
struct Report<'a> {
    steps: Vec<&'a Step>,
    acknowledgments: Vec<&'a Ack>,
    pop: bool,
}

pub(crate) struct Dispatcher<H> {
    handler: Arc<H>,
    session: Session,
    path: String,
    concurrency: usize,
    lender: Arc<Lender>,
    /// The running batches that have lent their slots.
    stalled: usize,
    pub(crate) others: Load,
    size: PopSize,
    waiting: VecDeque<Held>,
    finished: VecDeque<Held>,
    steps: Vec<SharedSteps>,
    share: mpsc::UnboundedSender<SharedSteps>,
    shared: mpsc::UnboundedReceiver<SharedSteps>,
    leases: HashMap<String, Unreported>,
    tasks: JoinSet<Result<Event, Error>>,
    running: usize,
    step_requests: usize,
    reports: usize,
    /// Since when a report has been in flight without a response to any.
    reporting_since: Instant,
    polling_since: Option<Instant>,
    pub(crate) popped_at: Option<Instant>,
    /// The last pop got less than it asked for.
    is_drained: bool,
    /// What is waiting, running or finished, plus the maximum that the requests in flight can deliver.
    partitions: usize,
    messages: usize,
    /// A moving average.
    batch_time: Duration,
    pop_after: Instant,
    is_stopping: bool,
}

impl<H: Handler> Dispatcher<H> {
    pub(crate) fn new((handler, beside): Prepared<H>, session: Session, slots: Arc<Slots>) -> Self {
        let ((share, shared), mut tasks) = (mpsc::unbounded_channel(), JoinSet::new());
        tasks.spawn(async { beside.await.map(|()| Event::Ended) });
        let subscription = session.subscription();
        Dispatcher {
            path: subscription.path(),
            concurrency: subscription.options.concurrency,
            lender: Arc::new(Lender { slots, lent: AtomicUsize::new(0) }),
            stalled: 0,
            others: Load::default(),
            size: PopSize::new(&subscription.options),
            handler,
            session,
            waiting: VecDeque::new(),
            finished: VecDeque::new(),
            steps: Vec::new(),
            share,
            shared,
            leases: HashMap::new(),
            tasks,
            running: 0,
            step_requests: 0,
            reports: 0,
            reporting_since: Instant::now(),
            polling_since: None,
            popped_at: None,
            is_drained: false,
            partitions: 0,
            messages: 0,
            batch_time: 2 * PREFETCH,
            pop_after: Instant::now(),
            is_stopping: false,
        }
    }

    /// Applies what has happened. If nothing has, it returns `None` and wakes the caller later.
    pub(crate) fn apply_events(&mut self, cx: &mut Context<'_>) -> Option<Result<(), Error>> {
        let mut result = None;
        if let Poll::Ready(mut ended) = self.tasks.poll_join_next(cx) {
            while let Some(event) = ended.take().or_else(|| self.tasks.try_join_next()) {
                let applied = event.unwrap_or(Err(Error::Interrupted)).and_then(|event| self.apply(event));
                result = Some(result.unwrap_or(Ok(())).and(applied));
            }
        }
        result.or_else(|| {
            self.shared.poll_recv_many(cx, &mut self.steps, MAX_PARTITIONS).is_ready().then_some(Ok(()))
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The next time at which it has work without an event.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let held = self.waiting.front().into_iter().chain(self.finished.front()).map(|held| held.deadline);
        let steps = self.steps.first().map(|first| first.since + ACK_WITHIN);
        let pauses = self.quiet_from().into_iter().chain([self.pop_after]).filter(|time| *time > now);
        held.chain(steps).chain(pauses).min()
    }

    fn is_spread(&self) -> bool {
        self.session.placement.shards.len() > 1
    }

    fn quiet_from(&self) -> Option<Instant> {
        let poll = self.polling_since.map(|since| if self.is_drained { since } else { since + QUIET_AFTER });
        let report = (self.reports > 0).then(|| self.reporting_since + QUIET_AFTER);
        poll.into_iter().chain(report).min().filter(|_| self.is_spread())
    }

    /// Reads what other tasks change, so that it stays the same while the capacity is divided.
    pub(crate) fn observe(&mut self, is_stopping: bool) {
        (self.is_stopping, self.stalled) = (is_stopping, self.lender.lent.load(Ordering::Relaxed));
    }

    pub(crate) fn load(&self, now: Instant) -> Load {
        if self.stalled > 0 || now < self.pop_after || self.quiet_from().is_some_and(|time| time <= now) {
            return Load { partitions: self.waiting.len(), ..Load::default() };
        }
        let (partitions, starved) = (self.partitions - self.running, usize::from(self.partitions == 0));
        Load { partitions, messages: self.messages, active: 1, starved }
    }

    /// The deadline of the batch that has waited longest for a slot.
    pub(crate) fn start_by(&self) -> Option<Instant> {
        self.waiting.front().map(|held| held.deadline)
    }

    /// Starts that batch, for which the caller has taken a slot.
    pub(crate) fn start_batch(&mut self) {
        let Some(mut held) = self.waiting.pop_front() else { return };
        if *self.session.host.is_blocked.borrow() {
            self.lender.slots.give_back();
            return self.hand_back(held);
        }
        self.running += 1;
        let lender = self.is_spread().then(|| Arc::clone(&self.lender));
        let (handler, session) = (Arc::clone(&self.handler), Session { lender, ..self.session.clone() });
        self.tasks.spawn(async move {
            let started = Instant::now();
            handle_all(&*handler, &session, &held.lease, &mut held.batch, &held.messages).await?;
            Ok(Event::Handled(held, started.elapsed()))
        });
    }

    fn hand_back(&mut self, mut held: Held) {
        self.size.current = self.size.min;
        held.batch.acks.extend(held.messages.first().map(Delivery::hand_back));
        self.finished.push_back(Held { deadline: Instant::now(), ..held });
        self.batch_time = START_WITHIN;
    }

    /// Returns the batches that cannot start, and sends the steps and acks that are due.
    pub(crate) fn report(&mut self, now: Instant) {
        while self
            .start_by()
            .is_some_and(|time| now >= time || self.is_stopping || !self.session.takes_messages())
            && let Some(held) = self.waiting.pop_front()
        {
            self.hand_back(held);
        }
        self.steps.extend(std::iter::from_fn(|| self.shared.try_recv().ok()));
        self.send_steps(now);
        self.send_reports(now);
    }

    fn send_steps(&mut self, now: Instant) {
        while let Some(first) = self.steps.first() {
            if self.step_requests > 0 && self.steps.len() < MAX_PARTITIONS && now < first.since + ACK_WITHIN {
                return;
            }
            self.step_requests += 1;
            let parts: Vec<_> = self.steps.drain(..self.steps.len().min(MAX_PARTITIONS)).collect();
            let session = self.session.clone();
            self.tasks.spawn(async move {
                let steps: Vec<_> = parts.iter().flat_map(|part| &part.steps).collect();
                if let Ok(mut results) = session.try_steps(steps, Duration::ZERO).await.map(Vec::into_iter) {
                    for part in parts {
                        let _ = part.results.send(results.by_ref().take(part.steps.len()).collect());
                    }
                }
                Ok(Event::StepsTaken)
            });
        }
    }

    fn max_partitions(&self) -> usize {
        if self.handler.shares_leases() { MAX_PARTITIONS } else { 1 }
    }

    /// An effect that cannot share its leases keeps them small too.
    fn max_messages(&self) -> usize {
        if self.handler.shares_leases() { self.size.current } else { self.size.min }
    }

    /// The partitions that a pop may take, if its request reports so many partitions and messages.
    fn capacity(&self, now: Instant, partitions: usize, messages: usize) -> usize {
        if now < self.pop_after || self.is_stopping {
            return 0;
        }
        let ahead = PREFETCH.subsec_micros() / self.batch_time.as_micros().max(1) as u32;
        // A crash costs every leased effect a failure, so none is fetched ahead.
        let depth = if H::RESERVES { 1 } else { 1 + ahead as usize };
        let room = |concurrency: usize, other_partitions: usize, other_messages: usize| {
            let held = self.messages - messages + other_messages;
            // With the current size as the limit, one slow partition from a large pop would stop all others.
            let is_full = held + self.max_messages() > concurrency.saturating_mul(self.size.max);
            let limit = concurrency.saturating_mul(self.size.min).max(MAX_PREFETCHED);
            let target = if is_full { 0 } else { concurrency.saturating_mul(depth).min(limit) };
            target.saturating_sub(self.partitions - partitions + other_partitions)
        };
        let running_elsewhere = (self.lender.slots.taken() + self.stalled).saturating_sub(self.running);
        let overall =
            room(self.concurrency, self.others.partitions + running_elsewhere, self.others.messages);
        let share = room(self.concurrency.div_ceil(self.others.active + 1), 0, 0);
        overall.min(share).min(self.max_partitions())
    }

    fn send_reports(&mut self, now: Instant) {
        while let Some(first) = self.finished.front() {
            let (mut count, mut messages, mut is_full) = (0, 0, false);
            while !is_full && let Some(held) = self.finished.get(count) {
                (count, messages) = (count + 1, messages + held.messages.len());
                // The daemon takes several failures in one request for a failed batch, and would allow extra retries.
                let has_failed = matches!(held.batch.acks.last(), Some(Ack { status: Status::Failed, .. }));
                is_full = has_failed || messages >= self.max_messages() || count >= self.max_partitions();
            }
            // A suspect may have sent its acks already, and a pop without acks would be a long poll.
            let may_pop = self.session.takes_messages()
                && self.others.starved == 0
                && !(first.batch.acks.is_empty() && first.batch.steps.is_empty())
                && !self.handler.breaker().is_some_and(Breaker::is_open);
            let partitions = if may_pop { self.capacity(now, count, messages) } else { 0 };
            // The result of an effect never waits for another handler, which may kill the process.
            let awaits_handlers = !self.waiting.is_empty() || (self.running > 0 && partitions == 0);
            let may_grow = self.reports > 0 || (awaits_handlers && !H::RESERVES);
            if may_grow && !is_full && now < first.deadline {
                return;
            }
            self.partitions -= count;
            self.messages -= messages;
            if self.reports == 0 {
                self.reporting_since = now;
            }
            self.reports += 1;
            if partitions > 0 {
                self.popped_at = Some(now);
            }
            let batches = self.finished.drain(..count).collect();
            self.request(batches, partitions);
        }
    }

    pub(crate) fn keep_polling(&mut self, now: Instant) {
        // A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
        let partitions = self.capacity(now, 0, 0).min(self.lender.slots.free());
        if partitions > 0 && self.polling_since.is_none() && self.reports < self.concurrency {
            (self.polling_since, self.popped_at) = (Some(now), Some(now));
            self.request(Vec::new(), partitions);
        }
    }

    fn request(&mut self, batches: Vec<Held>, partitions: usize) {
        let size = self.max_messages();
        let asked = Asked { partitions: partitions.min(size), messages: partitions.min(1) * size };
        self.partitions += asked.partitions;
        self.messages += asked.messages;
        let (handler, session) = (Arc::clone(&self.handler), self.session.clone());
        let path = format!("{}&batch={size}&partitions={}", self.path, asked.partitions.max(1));
        self.tasks.spawn(async move {
            let report = Report {
                steps: batches.iter().flat_map(|held| &held.batch.steps).collect(),
                acknowledgments: batches.iter().flat_map(|held| &held.batch.acks).collect(),
                pop: partitions > 0,
            };
            let poll = async {
                let path = wait_to_pop(&*handler, session.placement.shard, &path).await;
                session.poll(&path).await
            };
            let path = probe_path(&*handler, &path);
            let response = match batches.len() {
                0 => session.until_stopped(poll).await.transpose()?,
                2.. if H::RESERVES => session.try_pop(&path, report, Pop::Once).await.ok(),
                _ => Some(session.pop(&path, report).await?),
            };
            Ok(Event::Responded { response, reported: batches, asked })
        });
    }

    fn apply(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Handled(held, time) => {
                self.running -= 1;
                self.lender.slots.give_back();
                self.size.adapt(&held.messages, held.batch.completed, time);
                self.batch_time = (7 * self.batch_time + time.min(START_WITHIN)) / 8;
                self.finished.push_back(Held { deadline: Instant::now() + ACK_WITHIN, ..held });
            }
            Event::StepsTaken => self.step_requests -= 1,
            Event::Ended => {}
            Event::Responded { response, reported, asked } => {
                match reported.len() {
                    0 => self.polling_since = None,
                    _ => (self.reports, self.reporting_since) = (self.reports - 1, Instant::now()),
                }
                self.partitions -= asked.partitions;
                self.messages -= asked.messages;
                let Some(mut response) = response else {
                    self.reports += reported.len();
                    reported.into_iter().for_each(|held| self.request(vec![held], 0));
                    return Ok(());
                };
                let before = (self.partitions, self.messages);
                self.receive(&mut response);
                if asked.partitions > 0 {
                    self.is_drained = self.partitions < before.0 + asked.partitions
                        && self.messages < before.1 + asked.messages;
                }
                if H::RESERVES {
                    self.release(reported, &response);
                } else {
                    let acks = reported.iter().flat_map(|held| &held.batch.acks);
                    self.session.registration.in_hand.forget_accepted(acks, &response.acks);
                    self.session.count_batches(0, reported.len());
                }
                let pause = response.check(&self.session.placement.queue, H::RESERVES)?;
                self.pop_after = self.pop_after.max(Instant::now() + pause);
            }
        }
        Ok(())
    }

    /// Frees the partitions of effects that no ack has released, as after an unknown outcome.
    fn release(&mut self, mut reported: Vec<Held>, response: &Response) {
        let has_unknown = reported.iter().any(|held| held.batch.has_unknown());
        let (mut steps, mut acks) = (response.steps.iter(), response.acks.iter());
        let (mut left, mut ended) = (Vec::new(), Vec::new());
        for Held { batch, messages, .. } in &mut reported {
            batch.clear_steps(&mut steps);
            let released = batch.acks.iter().zip(&mut acks).filter(|(_, result)| result.lease_released);
            let released: HashSet<_> = released.map(|(ack, _)| &ack.partition_id).collect();
            for Delivery { lease_id, partition_id, .. } in &*messages {
                let Some(lease) = self.leases.get_mut(lease_id) else { continue };
                if let Some(name) = lease.partitions.remove(partition_id)
                    && !released.contains(partition_id)
                {
                    lease.needs_release = true;
                    left.push((lease_id, name));
                }
                if lease.partitions.is_empty() {
                    ended
                        .extend(lease.needs_release.then(|| json!({"releaseLease": lease_id, "pop": false})));
                    self.leases.remove(lease_id);
                }
            }
        }
        // A message from the review queue has the name of its original partition, which may be running.
        left.retain(|(id, name)| {
            self.leases.get(*id).is_some_and(|lease| lease.partitions.values().all(|other| other != name))
        });
        let left: Vec<_> = left
            .iter()
            .filter_map(|(id, name)| Some((self.handler.release_path(name)?, json!({"leaseId": id}))))
            .collect();
        let was_rejected = response.acks.iter().any(|ack| !ack.success);
        let (handler, session, path) = (Arc::clone(&self.handler), self.session.clone(), self.path.clone());
        self.tasks.spawn(async move {
            if was_rejected {
                sleep(REJECTED_DELAY).await;
            }
            for (path, body) in left {
                let _: Result<IgnoredAny, _> = session.request(Method::POST, &path, body).await;
            }
            for body in ended {
                session.pop(&path, body).await?;
            }
            if has_unknown {
                handler.reported_unknown();
            }
            session.count_batches(0, reported.len());
            Ok(Event::Ended)
        });
    }

    fn receive(&mut self, response: &mut Response) {
        let messages = response.take_messages(self.session.subscription());
        self.messages += messages.len();
        let batches: Vec<_> = divide(messages).into_iter().map(|each| (each, Batch::default())).collect();
        let messages = || batches.iter().flat_map(|(messages, _)| messages);
        let Some(first) = messages().next() else { return };
        if H::RESERVES {
            let unreported = Unreported {
                partitions: messages()
                    .map(|each| (each.partition_id.clone(), each.partition.clone()))
                    .collect(),
                needs_release: false,
                _effect: self.session.intake.held_effects.clone(),
            };
            self.leases.insert(first.lease_id.clone(), unreported);
        }
        let heartbeats = batches.iter().map(|(_, batch)| batch.heartbeat.clone()).collect();
        let lease = Arc::new(Lease::keep(&self.session, response, first, heartbeats));
        let deadline = Instant::now() + START_WITHIN;
        self.partitions += batches.len();
        self.session.count_batches(batches.len(), 0);
        for (messages, mut batch) in batches {
            // An attempt that waits for the rate limit delays its whole request.
            batch.share = (!response.limited).then(|| self.share.clone());
            self.waiting.push_back(Held { messages, batch, lease: Arc::clone(&lease), deadline });
        }
    }
}

/// Divides a pop by partition, but joins those with a common operation, because each has its owner token.
fn divide(messages: Vec<Delivery>) -> Vec<Vec<Delivery>> {
    fn operations(messages: &[Delivery]) -> impl Iterator<Item = &String> {
        messages.iter().filter_map(|message| Some(&message.operation.as_ref()?.id))
    }
    let mut batches: Vec<Vec<Delivery>> = Vec::new();
    // A pop lists its partitions one after another.
    let mut rest = messages.into_iter().peekable();
    while let Some(first) = rest.next() {
        let (partition, mut own) = (first.partition_id.clone(), vec![first]);
        own.extend(std::iter::from_fn(|| rest.next_if(|next| next.partition_id == partition)));
        let ids: HashSet<_> = operations(&own).collect();
        let joined: Vec<_> =
            batches.extract_if(.., |batch| operations(batch).any(|id| ids.contains(id))).flatten().collect();
        own.splice(..0, joined);
        batches.push(own);
    }
    batches
}
