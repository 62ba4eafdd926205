//! A consumer's loop: pops span partitions, each partition runs on its own, and their acks share requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::consumer::Consumer;
use crate::error::Error;
use crate::message::{Ack, Delivery, Status};
use crate::subscription::{Batch, Lease, Response, Session, Tasks, handle_all};

/// The daemon's default limit.
const MAX_PARTITIONS: usize = 64;
/// Partitions are fetched ahead if they are expected to start within this time.
const PREFETCH: Duration = Duration::from_millis(25);
/// A partition that has not started by then goes back to the queue.
const START_WITHIN: Duration = Duration::from_secs(1);
/// The longest time that acks wait for others.
const ACK_WITHIN: Duration = Duration::from_millis(50);

/// The messages of one partition.
struct Held {
    messages: Vec<Delivery>,
    acks: Vec<Ack>,
    lease: Arc<Lease>,
    /// When it must leave the list that it is in.
    deadline: Instant,
}

enum Event {
    Handled(Held, Duration),
    /// A long poll has `reported` no batches, and has no response if the worker stops.
    Responded {
        response: Option<Response>,
        reported: usize,
        partitions: usize,
    },
}

#[derive(Serialize)]
struct Report<'a> {
    acknowledgments: Vec<&'a Ack>,
    pop: bool,
}

struct Dispatcher {
    consumer: Arc<Consumer>,
    session: Session,
    path: String,
    concurrency: usize,
    batch: usize,
    waiting: VecDeque<Held>,
    finished: VecDeque<Held>,
    tasks: JoinSet<Result<Event, Error>>,
    running: usize,
    reports: usize,
    is_polling: bool,
    /// What is waiting, running or finished, plus the maximum that the requests in flight can deliver.
    partitions: usize,
    messages: usize,
    /// A moving average.
    batch_time: Duration,
    pop_after: Instant,
    /// Stops the worker, while the other handlers still finish and report.
    fail: Option<oneshot::Sender<Error>>,
}

pub(crate) fn spawn(consumer: Consumer, session: &Session, tasks: &mut Tasks) -> Result<(), Error> {
    let (fail, failed) = oneshot::channel();
    let dispatcher = Dispatcher {
        path: consumer.subscription.path()? + "&retryPerMessage=true",
        concurrency: consumer.subscription.options.concurrency,
        batch: consumer.subscription.options.batch as usize,
        consumer: Arc::new(consumer),
        session: session.clone(),
        waiting: VecDeque::new(),
        finished: VecDeque::new(),
        tasks: JoinSet::new(),
        running: 0,
        reports: 0,
        is_polling: false,
        partitions: 0,
        messages: 0,
        batch_time: 2 * PREFETCH,
        pop_after: Instant::now(),
        fail: Some(fail),
    };
    tasks.spawn(dispatcher.run());
    tasks.spawn(async { failed.await.map_or(Ok(()), Err) });
    Ok(())
}

impl Dispatcher {
    async fn run(mut self) -> Result<(), Error> {
        loop {
            let (now, is_stopping) = (Instant::now(), self.is_stopping());
            self.start_batches(now);
            self.send_reports(now);
            self.keep_polling(now);
            let deadlines =
                self.waiting.front().into_iter().chain(self.finished.front()).map(|held| held.deadline);
            let deadline = deadlines.chain((self.pop_after > now).then_some(self.pop_after)).min();
            let mut ended = tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next() => Some(ended),
                () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => None,
                _ = self.session.stopping.wait_for(|stopping| *stopping), if !is_stopping => None,
                else => return Ok(()),
            };
            while let Some(event) = ended.take().or_else(|| self.tasks.try_join_next()) {
                if let Err(error) =
                    event.unwrap_or(Err(Error::Interrupted)).and_then(|event| self.apply(event))
                    && let Some(fail) = self.fail.take()
                {
                    let _ = fail.send(error);
                }
            }
        }
    }

    fn is_stopping(&self) -> bool {
        self.fail.is_none() || self.session.is_stopping()
    }

    fn start_batches(&mut self, now: Instant) {
        while let Some(mut held) = self.waiting.pop_front() {
            if self.running < self.concurrency {
                self.running += 1;
                let (consumer, session) = (Arc::clone(&self.consumer), self.session.clone());
                self.tasks.spawn(async move {
                    let (mut batch, started) = (Batch::default(), Instant::now());
                    handle_all(&*consumer, &session, &held.lease, &mut batch, &held.messages).await?;
                    held.acks = std::mem::take(&mut batch.acks);
                    Ok(Event::Handled(held, started.elapsed()))
                });
            } else if now >= held.deadline || self.is_stopping() || !self.session.intake.is_open() {
                held.acks.extend(held.messages.first().map(Delivery::hand_back));
                self.finished.push_back(Held { deadline: now, ..held });
                self.batch_time = START_WITHIN;
            } else {
                return self.waiting.push_front(held);
            }
        }
    }

    /// The partitions that a pop may take, if its request reports so many partitions and messages.
    fn capacity(&self, now: Instant, partitions: usize, messages: usize) -> usize {
        let is_full = self.messages - messages + self.batch > self.concurrency.saturating_mul(self.batch);
        if is_full || now < self.pop_after || self.is_stopping() {
            return 0;
        }
        let ahead = PREFETCH.subsec_micros() / self.batch_time.as_micros().max(1) as u32;
        let target = self.concurrency.saturating_mul(1 + ahead as usize);
        target.saturating_sub(self.partitions - partitions).min(self.batch).min(MAX_PARTITIONS)
    }

    fn send_reports(&mut self, now: Instant) {
        while let Some(first) = self.finished.front() {
            let (mut count, mut messages, mut is_full) = (0, 0, false);
            while !is_full && let Some(held) = self.finished.get(count) {
                (count, messages) = (count + 1, messages + held.messages.len());
                // The daemon takes several failures in one request for a failed batch, and would allow extra retries.
                let has_failed = matches!(held.acks.last(), Some(Ack { status: Status::Failed, .. }));
                is_full = has_failed || messages >= self.batch || count == MAX_PARTITIONS;
            }
            // A suspect may have sent its acks already, and a pop without acks would be a long poll.
            let may_pop = self.session.intake.is_open() && !first.acks.is_empty();
            let partitions = if may_pop { self.capacity(now, count, messages) } else { 0 };
            let may_grow =
                self.reports > 0 || !self.waiting.is_empty() || (self.running > 0 && partitions == 0);
            if may_grow && !is_full && now < first.deadline {
                return;
            }
            self.partitions -= count;
            self.messages -= messages;
            self.reports += 1;
            let batches = self.finished.drain(..count).collect();
            self.request(batches, partitions);
        }
    }

    fn keep_polling(&mut self, now: Instant) {
        // A long poll fetches nothing ahead, because the handlers may be slow by the time it returns.
        let partitions = self.capacity(now, 0, 0).min(self.concurrency - self.running);
        if partitions > 0 && !self.is_polling && self.reports < self.concurrency {
            self.is_polling = true;
            self.request(Vec::new(), partitions);
        }
    }

    fn request(&mut self, batches: Vec<Held>, partitions: usize) {
        self.partitions += partitions;
        self.messages += partitions.min(1) * self.batch;
        let (session, path) =
            (self.session.clone(), format!("{}&partitions={}", self.path, partitions.max(1)));
        self.tasks.spawn(async move {
            let acknowledgments = batches.iter().flat_map(|held| &held.acks).collect();
            let response = match batches.is_empty() {
                true => session.until_stopped(session.intake.poll(&session, &path)).await,
                false => Some(session.pop(&path, Report { acknowledgments, pop: partitions > 0 }).await),
            };
            Ok(Event::Responded { response: response.transpose()?, reported: batches.len(), partitions })
        });
    }

    fn apply(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Handled(held, time) => {
                self.running -= 1;
                self.batch_time = (7 * self.batch_time + time.min(START_WITHIN)) / 8;
                self.finished.push_back(Held { deadline: Instant::now() + ACK_WITHIN, ..held });
            }
            Event::Responded { response, reported, partitions } => {
                match reported {
                    0 => self.is_polling = false,
                    _ => self.reports -= 1,
                }
                self.partitions -= partitions;
                self.messages -= partitions.min(1) * self.batch;
                let Some(mut response) = response else { return Ok(()) };
                let started = self.receive(&mut response);
                self.session.count_batches(started, reported);
                self.pop_after =
                    self.pop_after.max(Instant::now() + response.check(&self.consumer.subscription)?);
            }
        }
        Ok(())
    }

    /// Returns the number of partitions.
    fn receive(&mut self, response: &mut Response) -> usize {
        let messages = response.take_messages(&self.consumer.subscription);
        let Some(first) = messages.first() else { return 0 };
        let lease = Arc::new(Lease::keep(
            &self.session,
            &self.consumer.subscription,
            response,
            first,
            Default::default(),
        ));
        let (deadline, before) = (Instant::now() + START_WITHIN, self.waiting.len());
        self.messages += messages.len();
        // A pop lists its partitions one after another.
        let mut rest = messages.into_iter().peekable();
        while let Some(first) = rest.next() {
            let (partition, mut messages) = (first.partition_id.clone(), vec![first]);
            messages.extend(std::iter::from_fn(|| rest.next_if(|next| next.partition_id == partition)));
            self.waiting.push_back(Held { messages, acks: Vec::new(), lease: Arc::clone(&lease), deadline });
        }
        self.partitions += self.waiting.len() - before;
        self.waiting.len() - before
    }
}
