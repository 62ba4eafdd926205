//! Sends the requests of a [`Schedule`]. Each is a task of its own, so that it outlives a cancelled caller.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use serde::de::Error as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::delays::{MAX_OPERATIONS, TIMERS_PATH, TimerResults, explain};
use crate::error::Error;
use crate::message::{Push, PushResult};
use crate::schedule::{ChannelId, Entry, MAX_MESSAGES, Outcome, Request, SLOW, Schedule};
use crate::transport::{Transport, back_off, unexpected};

/// Keeps a deadline from overflowing.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// A resend that meets a full queue keeps its turn for this long, which limits the rate of such requests.
const REST: Duration = Duration::from_millis(50);

fn encode<T: Serialize>(messages: &[Push<T>]) -> Result<Vec<u8>, Error> {
    let mut items = Vec::with_capacity(512);
    for message in messages {
        serde_json::to_writer(&mut items, message).map_err(Error::Serialize)?;
        items.push(b',');
    }
    Ok(items)
}

/// Sends either delayed messages or immediate ones, because they have different routes.
pub(crate) struct Producer {
    delayed: bool,
    transport: Arc<Transport>,
    retry_for: Duration,
    hasher: RandomState,
    schedule: Mutex<Schedule>,
}

impl Producer {
    pub(crate) fn new(transport: Arc<Transport>, retry_for: Duration, delayed: bool) -> Arc<Producer> {
        let retry_for = retry_for.min(FOREVER);
        let schedule = Mutex::new(Schedule::new(if delayed { MAX_OPERATIONS } else { MAX_MESSAGES }));
        Arc::new(Producer { delayed, transport, retry_for, hasher: RandomState::new(), schedule })
    }

    async fn post(&self, body: Vec<u8>, token: Option<&str>) -> Outcome {
        let Producer { transport, .. } = self;
        if !self.delayed {
            return transport
                .send(Method::POST, "/api/v1/push", body, Duration::ZERO, token, &mut false)
                .await;
        }
        let sent = transport.send(Method::POST, TIMERS_PATH, body, Duration::ZERO, token, &mut false).await;
        let TimerResults { results } = sent.map_err(explain)?;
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
                runtime.spawn(
                    Exchange { producer: Arc::clone(self), channel, request: None, outcome: None }.run(),
                );
                schedule = lock();
            }
            schedule.is_starting = false;
        }
        result
    }

    fn entry<T>(&self, messages: &[Push<T>], items: Vec<u8>, resend_until: Instant) -> Entry {
        let hashes = messages.iter().map(|each| {
            let partition = self.hasher.hash_one((&each.queue, &each.partition));
            (partition, self.hasher.hash_one((partition, &each.transaction_id)))
        });
        let (mut partitions, ids): (Vec<_>, _) = hashes.unzip();
        partitions.sort_unstable();
        partitions.dedup();
        Entry {
            queue: self.hasher.hash_one(messages.first().map(|first| &first.queue)),
            partitions,
            ids,
            items,
            resend_until,
            runtime: Handle::current(),
            waiter: None,
            is_sent: false,
        }
    }

    /// Stores the messages of one call. `traced` is the same messages with their trace context.
    pub(crate) async fn store<T: Serialize>(
        self: &Arc<Self>,
        messages: &[Push<T>],
        mut traced: Option<Vec<Push<&T>>>,
    ) -> Outcome {
        let (resend_until, mut failures) = (Instant::now() + self.retry_for, 0);
        let entry =
            self.entry(messages, traced.as_deref().map_or_else(|| encode(messages), encode)?, resend_until);
        let position = Position { producer: self, call: self.update(|schedule| schedule.add(entry)) };
        loop {
            let error = match position.submit(failures > 0, resend_until).await {
                Ok(mut results) => {
                    for (result, message) in results.iter_mut().zip(messages) {
                        if result.partition.is_empty() {
                            result.partition.push_str(message.requested_partition());
                        }
                    }
                    return Ok(results);
                }
                Err(error) => error,
            };
            if error.rejects_headers() && traced.take().is_some() {
                // Tracing must not fail a push.
                let items = encode(messages)?;
                self.update(|schedule| schedule.replace_items(position.call, items));
                continue;
            }
            if error.never_fits() || !self.transport.may_resend(&error) || Instant::now() >= resend_until {
                return Err(error);
            }
            self.transport.warn(&error);
            failures += 1;
            back_off(failures).await;
        }
    }
}

/// Withdraws a call when it is dropped.
struct Position<'a> {
    producer: &'a Arc<Producer>,
    call: u64,
}

impl Position<'_> {
    async fn submit(&self, alone: bool, resend_until: Instant) -> Outcome {
        let transport = &self.producer.transport;
        // The token function may depend on the caller's task.
        let token = transport.token().await?.map(Arc::from);
        let (sender, mut receiver) = oneshot::channel();
        self.producer.update(|schedule| schedule.submit(self.call, token, alone, sender));
        loop {
            match timeout(SLOW, &mut receiver).await {
                Ok(Ok(outcome)) => return outcome,
                // The call passes a slow request, and ends when a request of its own would have timed out.
                Err(_) if resend_until.elapsed() < transport.round_timeout() => {
                    self.producer.update(|schedule| schedule.offer(self.call));
                }
                _ => {
                    return Err(Error::Unavailable(format!(
                        "no response from {}: timed out",
                        transport.url()
                    )));
                }
            }
        }
    }
}

impl Drop for Position<'_> {
    fn drop(&mut self) {
        self.producer.update(|schedule| schedule.remove(self.call));
    }
}

/// One request. It is finished when it is dropped, so that the end of its runtime strands no call of another one.
struct Exchange {
    producer: Arc<Producer>,
    channel: ChannelId,
    request: Option<Request>,
    outcome: Option<Outcome>,
}

impl Exchange {
    async fn run(mut self) {
        let mut body = Vec::from(if self.producer.delayed { r#"{"operations":["# } else { r#"{"items":["# });
        let request = self.producer.update(|schedule| schedule.take(&self.channel, &mut body));
        let count = self.request.insert(request).messages;
        if count == 0 {
            return;
        }
        body.pop(); // the last comma
        body.extend_from_slice(b"]}");
        let sent = self.producer.post(body, self.channel.token.as_deref());
        self.outcome = Some(sent.await.and_then(|results| match results.len() {
            length if length == count => Ok(results),
            length => {
                Err(unexpected(201, &serde_json::Error::invalid_length(length, &"a result per message")))
            }
        }));
        if let (Some(Err(Error::Rejected { status: 429, .. })), Some(request)) =
            (&self.outcome, &self.request)
            && self.producer.update(|schedule| schedule.is_early_resend(&self.channel, request))
        {
            sleep(REST).await;
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let interrupted = || Err(Error::Unavailable("the request was interrupted".to_owned()));
        let outcome = self.outcome.take().unwrap_or_else(interrupted);
        let ended = self.producer.update(|schedule| {
            let request =
                self.request.take().unwrap_or_else(|| schedule.take(&self.channel, &mut Vec::new()));
            schedule.finish(&self.channel, request, outcome)
        });
        for (caller, outcome) in ended {
            let _ = caller.send(outcome);
        }
    }
}
