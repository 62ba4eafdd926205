//! What consumers and effects share: their options, their requests, and handling a batch.

use std::collections::HashSet;
use std::pin::{Pin, pin};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Barrier, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use crate::breaker::Breaker;
use crate::connections::RESPONSE_TIMEOUT;
use crate::error::{Error, Failure};
use crate::fault::{FaultKind, TestRun};
use crate::host::Host;
use crate::intake::{BRIEF, DRAIN, Hold, Intake, Turn, return_poll};
use crate::lease::Lease;
use crate::message::{Ack, Action, Delivery, Status, Step, Verdict};
use crate::pool::Lender;
use crate::pop_size::PopSize;
use crate::registration::{Registration, is_recoverable};
use crate::router::{Placement, Target};
use crate::transport::{Outgoing, Rejection, Transport, back_off, encode, escape, segment};

const DEFAULT_GROUP: &str = "__QUEUE_MODE__";
const POLL_MS: u64 = 20_000;
const POLL_DEADLINE: Duration = Duration::from_millis(POLL_MS + 5_000);
/// Finished work waits this long for the rest of its batch.
const REPORT_WITHIN: Duration = Duration::from_millis(200);
/// A batch above the minimum pop size returns its remaining messages after this time.
const SURPLUS_AFTER: Duration = Duration::from_secs(1);
/// Without a rate limit, messages may start for this long after their pop or a permit.
const PERMIT: Duration = Duration::from_millis(250);
/// The delay after a rejected ack, because the same batch may be rejected again.
pub(crate) const REJECTED_DELAY: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(60);

pub(crate) type Tasks = JoinSet<Result<(), Error>>;

/// How a consumer or an effect receives its messages.
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    pub(crate) concurrency: usize,
    pub(crate) batch: Option<u32>,
    pub(crate) lease: Duration,
    pub(crate) backoff: Option<Duration>,
}

impl Default for Options {
    fn default() -> Options {
        Options { concurrency: 8, batch: None, lease: Duration::from_secs(30), backoff: None }
    }
}

impl Options {
    /// Sets the number of partitions processed at the same time; 8 by default.
    pub fn concurrency(self, concurrency: usize) -> Options {
        Options { concurrency, ..self }
    }

    /// Fixes the maximum messages per pop. By default it starts at 10, and grows to 200 while handlers are fast.
    pub fn batch(self, batch: u32) -> Options {
        Options { batch: Some(batch), ..self }
    }

    /// Sets the time until the messages of a crashed worker are released, in whole seconds; 30 by default.
    pub fn lease(self, lease: Duration) -> Options {
        Options { lease: Duration::from_secs(lease.as_secs()), ..self }
    }

    /// Sets the first retry delay, which doubles up to a minute. With `None`, the default, a delay that is set on
    /// the queue applies, and otherwise the retries span at least five minutes.
    pub fn backoff(self, backoff: Option<Duration>) -> Options {
        Options { backoff, ..self }
    }

    pub(crate) fn nack(&self, message: &Delivery, failure: &Failure) -> Ack {
        if failure.permanent {
            return message.ack(Status::Dlq).reason(&failure.reason);
        }
        let delay = failure.retry_after.or(self.delay_for(message));
        let mut ack = message.ack(Status::Failed).reason(&failure.reason).delay(delay);
        ack.postpone = failure.retry_after >= Some(Duration::from_millis(1));
        ack
    }

    /// The delay of a failure. Without one, the daemon chooses.
    pub(crate) fn delay_for(&self, message: &Delivery) -> Option<Duration> {
        self.backoff.map(|_| self.repeat_delay(message))
    }

    /// The delay of a repeat that the daemon does not count as a failure.
    pub(crate) fn repeat_delay(&self, message: &Delivery) -> Duration {
        let first = self.backoff.unwrap_or(Duration::from_secs(1));
        first
            .saturating_mul(1 << message.delivery_attempt.saturating_sub(1).min(16))
            .min(first.max(MAX_BACKOFF))
    }

    /// The time for the first try of a request, so that several fit in a lease, and the maximum for later tries.
    pub(crate) fn deadlines(&self) -> (Duration, Duration) {
        ((self.lease / 6).clamp(Duration::from_secs(1), RESPONSE_TIMEOUT), RESPONSE_TIMEOUT)
    }
}

/// A queue, a consumer group and their options.
#[derive(Clone, Default)]
pub(crate) struct Subscription {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) options: Options,
    /// Where a new group starts, if the program has chosen.
    pub(crate) start: Option<&'static str>,
    /// The worker's other groups on this queue.
    pub(crate) other_groups: Vec<String>,
    /// The description of an effect.
    pub(crate) effect: Option<Value>,
    /// The query parameters in which consumers and effects differ.
    pub(crate) parameters: &'static str,
}

impl Subscription {
    pub(crate) fn group_name(&self) -> &str {
        if self.group.is_empty() { DEFAULT_GROUP } else { &self.group }
    }

    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let Options { concurrency, batch, lease, .. } = self.options;
        if self.queue.is_empty() {
            Err("the name of a queue is empty; choose another one")
        } else if concurrency == 0 || batch == Some(0) || lease.is_zero() {
            Err("concurrency and batch must be at least 1, and lease at least one second")
        } else if self.start == Some("new") && self.group_name() == DEFAULT_GROUP {
            Err("the default group always starts at the first message; name a group, or remove start_at_new")
        } else {
            Ok(())
        }
    }

    /// The path of the ack-and-pop request. One that pops must add `batch`.
    pub(crate) fn path(&self) -> String {
        let Subscription { queue, group, options, parameters, .. } = self;
        let (queue, group, lease) = (segment(queue), escape(group), options.lease.as_secs());
        format!(
            "/api/v1/ack-and-pop/queue/{queue}?consumerGroup={group}&leaseSeconds={lease}\
             &wait=true&timeout={POLL_MS}&hints=true&longRetries=true{parameters}"
        )
    }
}

/// One run of a worker, as a subscription sees it on one shard.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) transport: Arc<Transport>,
    pub(crate) host: Arc<Host>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) registration: Arc<Registration>,
    /// Set in a running batch of a spread queue.
    pub(crate) lender: Option<Arc<Lender>>,
    /// Waits for all subscriptions.
    pub(crate) prepared: Arc<Barrier>,
    pub(crate) stopping: watch::Receiver<bool>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) started_at: Instant,
    pub(crate) test: Option<Arc<TestRun>>,
}

impl Session {
    pub(crate) fn subscription(&self) -> &Subscription {
        &self.registration.subscription
    }

    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
    ) -> Result<T, Error> {
        self.send(method, path, body, Duration::MAX, self.subscription().options.deadlines()).await
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
        retry_for: Duration,
        deadlines: (Duration, Duration),
    ) -> Result<T, Error> {
        let request = Outgoing { deadlines, ..Outgoing::new(method, path, encode(body)?, None) };
        let sent = pin!(self.transport.send(Target::Queue(&self.placement), &request, retry_for));
        let error = match self.await_shard(sent).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // The pool then cancels this task, and starts again on the queue's new shards.
        if error.is_rerouted() { std::future::pending().await } else { Err(error) }
    }

    async fn await_shard<F: Future>(&self, request: Pin<&mut F>) -> F::Output {
        match &self.lender {
            Some(lender) => lender.lend_during(request).await,
            None => request.await,
        }
    }

    /// Keeps a worker with an invalid handler from taking any message. With shards, one that is down must not delay the others.
    pub(crate) async fn await_others(&self) {
        tokio::select! {
            biased;
            () = self.transport.router.until(|map| !map.rules.is_empty()) => {}
            _ = self.prepared.wait() => {}
        }
        if let Some(test) = &self.test {
            test.has_started.store(true, Ordering::SeqCst);
        }
    }

    /// Sends an ack-and-pop request.
    pub(crate) async fn pop(&self, path: &str, body: impl Serialize) -> Result<Response, Error> {
        self.try_pop(path, body, Pop::Report).await
    }

    /// Each try has its own poll id, so that returning the messages of a lost response cannot end a later lease.
    pub(crate) async fn try_pop(
        &self,
        path: &str,
        body: impl Serialize,
        kind: Pop,
    ) -> Result<Response, Error> {
        let (hold, shard, mut tries) = (Some(self.intake.hold()), self.placement.shard, 0);
        let (first, max) = self.subscription().options.deadlines();
        let response = loop {
            tries += 1;
            let (id, mut deadline) = (Uuid::new_v4(), max.min(first * tries));
            if kind == Pop::Poll {
                self.intake.polls().insert(id, shard);
                deadline = POLL_DEADLINE;
            }
            let path = format!("{path}&registration={}&pollId={id}", self.registration.id());
            let result = self.send(Method::POST, &path, &body, Duration::ZERO, (deadline, deadline)).await;
            // If the id is gone, another task is returning these messages.
            if kind == Pop::Poll && self.intake.polls().remove(&id).is_none() {
                return Ok(Response::default());
            }
            let error = match result {
                Ok(response) => break response,
                Err(error) if is_recoverable(&error) => {
                    break Response { failure: Some(error), ..Response::default() };
                }
                Err(error) => error,
            };
            if error.may_be_committed() {
                tokio::spawn(return_poll(Arc::clone(&self.transport), shard, id));
            }
            if kind == Pop::Once || !self.transport.may_resend(&error) {
                return Err(stopping_error(error));
            }
            self.transport.warn(&error);
            self.await_shard(pin!(back_off(tries as usize))).await;
        };
        let mut response = Response { hold, ..response };
        response.failure = match response.pop_error.take().map(Error::from) {
            Some(error) if error.lacks_queue() => {
                let created = self.transport.create_queue(&self.placement.queue, shard, None).await;
                created.err().map(|cause| error.or_cause(cause))
            }
            failure => failure.or(response.failure.take()),
        };
        Ok(response)
    }

    /// Waits for messages, but not while the application's runtime could not run them.
    pub(crate) async fn poll(&self, path: &str) -> Result<Response, Error> {
        drop(self.host.is_blocked.subscribe().wait_for(|blocked| !blocked).await);
        let Some(response) = self.intake.while_open(self.try_pop(path, json!({}), Pop::Poll)).await else {
            return Ok(Response::default());
        };
        let mut response = response?;
        self.registration.recover(self, response.failure.take_if(|error| is_recoverable(error))).await?;
        Ok(response)
    }

    pub(crate) fn takes_messages(&self) -> bool {
        self.intake.is_open() && !self.is_stopping() && !*self.host.is_blocked.borrow()
    }

    pub(crate) async fn steps(&self, steps: &[Step]) -> Result<Vec<Verdict>, Error> {
        self.try_steps(steps, Duration::MAX).await
    }

    pub(crate) async fn try_steps(
        &self,
        steps: impl Serialize,
        retry_for: Duration,
    ) -> Result<Vec<Verdict>, Error> {
        #[derive(Deserialize)]
        struct Results {
            results: Vec<Verdict>,
        }
        let (body, deadlines) = (json!({"steps": steps}), self.subscription().options.deadlines());
        let Results { results } =
            self.send(Method::POST, "/api/v1/operations/batch", body, retry_for, deadlines).await?;
        Ok(results)
    }

    /// The fault that a test wants in the next call of a handler.
    pub(crate) fn take_fault(&self, batch: &mut Batch, message: &Delivery) -> Option<FaultKind> {
        let fault = self.test.as_ref()?.take_fault(&message.queue)?;
        batch.has_crashed = fault == FaultKind::CrashAfterCall;
        Some(fault)
    }

    /// Lets a test see whether the worker is idle.
    pub(crate) fn count_batches(&self, started: usize, reported: usize) {
        if let Some(test) = &self.test {
            test.batches_started.fetch_add(started as u64, Ordering::SeqCst);
            test.batches_reported.fetch_add(reported as u64, Ordering::SeqCst);
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Runs `work`, but cancels it when the worker stops.
    pub(crate) async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stopping = self.stopping.clone();
        tokio::select! {
            biased;
            result = work => Some(result),
            _ = stopping.wait_for(|stopping| *stopping) => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Pop {
    /// A long poll.
    Poll,
    /// A request that does not wait for messages.
    Report,
    /// One that is not resent.
    Once,
}

fn stopping_error(error: Error) -> Error {
    if error.has_code("contract_mismatch") { Error::Configuration(error.to_string()) } else { error }
}

/// The steps that a running batch is waiting for. If this is dropped, the batch sends them itself.
pub(crate) struct SharedSteps {
    pub(crate) steps: Vec<Step>,
    pub(crate) results: oneshot::Sender<Vec<Verdict>>,
    pub(crate) since: Instant,
}

/// What has not been reported yet about messages that run in order under one lease.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) steps: Vec<Step>,
    pub(crate) acks: Vec<Ack>,
    pub(crate) confirmed: HashSet<String>,
    /// Progress to report with the next lease renewal.
    pub(crate) heartbeat: watch::Sender<Option<Step>>,
    /// Sends steps with those of other batches.
    pub(crate) share: Option<mpsc::UnboundedSender<SharedSteps>>,
    /// A test simulates a crash, so nothing is reported.
    pub(crate) has_crashed: bool,
    /// From when a call needs a permit. `None` if each one does.
    permit_due: Option<Instant>,
    /// When the finished messages are reported without waiting for the others.
    report_by: Option<Instant>,
    /// One `completed` ack may stand for all messages up to its own.
    merges_acks: bool,
    pub(crate) completed: usize,
    /// The number of completed messages that were reported before the end of the batch.
    reported: usize,
    /// One of them was rejected, so the lease is lost.
    is_lost: bool,
}

pub(crate) fn permit_due(limited: bool) -> Option<Instant> {
    (!limited).then(|| Instant::now() + PERMIT)
}

pub(crate) fn log_rejected(operation: &str, result: &Verdict) {
    if !result.success && !matches!(result.code.as_str(), "group_paused" | "rate_limited") {
        tracing::warn!(operation, error = result.error, "a step was rejected");
    }
}

impl Batch {
    /// Forgets the steps after the daemon has decided them.
    pub(crate) fn clear_steps<'a>(&mut self, results: impl IntoIterator<Item = &'a Verdict>) {
        for (step, result) in self.steps.drain(..).zip(results) {
            // A failed step may return the status of a write, and the next step records it without that.
            if !(matches!(step.action, Action::Conclude { .. }) && result.code == "invalid_result") {
                log_rejected(&step.operation_id, result);
            }
        }
    }

    /// Sends the steps and acks now instead of at the end of the batch.
    async fn report(&mut self, session: &Session) -> Result<(), Error> {
        let body = json!({"steps": self.steps, "acknowledgments": self.acks, "pop": false});
        let mut response = Box::pin(session.pop(&session.subscription().path(), body)).await?;
        self.clear_steps(&response.steps);
        session.registration.in_hand.forget_accepted(&self.acks, &response.acks);
        self.is_lost |= response.acks.iter().any(|ack| !ack.success);
        self.acks.clear();
        (self.reported, self.report_by) = (self.completed, None);
        response.check(&session.placement.queue, false).map(drop)
    }

    /// Awaits `work`, and meanwhile reports the finished messages when they are due. What fails goes with the last report.
    pub(crate) async fn report_during<T>(&mut self, session: &Session, work: impl Future<Output = T>) -> T {
        let Some(due) = self.report_by.filter(|_| !self.has_crashed) else { return work.await };
        let mut work = pin!(work);
        tokio::select! {
            biased;
            result = &mut work => return result,
            () = sleep_until(due) => {}
        }
        let session = Session { lender: None, ..session.clone() };
        let mut report = pin!(self.report(&session));
        tokio::select! {
            _ = &mut report => work.await,
            result = &mut work => {
                let _ = timeout(session.subscription().options.deadlines().0, report).await;
                result
            }
        }
    }

    pub(crate) fn has_unknown(&self) -> bool {
        self.has_crashed || self.steps.iter().any(|step| matches!(step.action, Action::Unknown { .. }))
    }

    async fn send_shared(&self) -> Option<Vec<Verdict>> {
        let (results, received) = oneshot::channel();
        self.share
            .as_ref()?
            .send(SharedSteps { steps: self.steps.clone(), results, since: Instant::now() })
            .ok()?;
        received.await.ok()
    }

    /// Sends the steps now instead of with the acks.
    pub(crate) async fn flush(&mut self, session: &Session) -> Result<Vec<Verdict>, Error> {
        let shared = session.await_shard(pin!(self.send_shared())).await;
        let results = match shared {
            Some(results) => results,
            None => session.steps(&self.steps).await?,
        };
        self.clear_steps(&results);
        Ok(results)
    }

    /// Whether the group's pause and rate limit allow a call that records no attempt.
    pub(crate) async fn may_start(&mut self, session: &Session, message: &Delivery) -> bool {
        #[derive(Deserialize)]
        struct Permit {
            granted: bool,
            limited: bool,
        }
        if Some(Instant::now()) < self.permit_due {
            return true;
        }
        let path = format!("/api/v1/lease/{}/permit", message.lease_id);
        let permit = session.until_stopped(session.request(Method::GET, &path, ()));
        let Some(result) = self.report_during(session, permit).await else {
            return false;
        };
        match result {
            Ok(Permit { granted, limited }) => {
                self.permit_due = permit_due(limited);
                granted
            }
            // The report will meet the same error.
            Err(error) => matches!(error, Error::Rejected { .. }),
        }
    }

    pub(crate) fn has_rate_limit(&self) -> bool {
        self.permit_due.is_none()
    }

    /// Completes the next messages.
    pub(crate) fn complete(&mut self, messages: &[Delivery]) {
        for message in messages {
            match self.acks.last_mut().filter(|_| self.merges_acks) {
                Some(ack) => ack.advance(message),
                None => self.acks.push(message.ack(Status::Completed)),
            }
            self.completed += 1;
            self.report_by.get_or_insert_with(|| Instant::now() + REPORT_WITHIN);
        }
    }

    /// Ends the batch with a negative ack.
    pub(crate) fn end_with(&mut self, ack: Ack) -> Flow {
        self.acks.push(ack);
        Flow::EndBatch
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        for step in &self.steps {
            if let Action::Confirm(evidence) = &step.action {
                tracing::error!(
                    operation = step.operation_id,
                    result = evidence.result_id,
                    "a result may be unrecorded"
                );
            }
        }
    }
}

#[derive(PartialEq)]
pub(crate) enum Flow {
    Completed,
    /// A list has failed without naming a message, so the remaining messages run one at a time.
    Split,
    /// The remaining messages go back to the queue.
    EndBatch,
}

pub(crate) trait Handler: Send + Sync + 'static {
    const RESERVES: bool;

    fn breaker(&self) -> Option<&Breaker> {
        None
    }

    /// Handles the first message, or several from the start, and [completes](Batch::complete) those that succeed.
    fn handle(
        &self,
        session: &Session,
        batch: &mut Batch,
        messages: &[Delivery],
    ) -> impl Future<Output = Result<Flow, Error>> + Send;

    /// Whether the next pop may take several partitions.
    fn shares_leases(&self) -> bool {
        true
    }

    /// The route that ends a shared lease in this partition only, if that is possible.
    fn release_path(&self, _partition: &str) -> Option<String> {
        None
    }

    /// Runs when an unknown outcome is durable.
    fn reported_unknown(&self) {}
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Response {
    pub(crate) steps: Vec<Verdict>,
    pub(crate) acks: Vec<Verdict>,
    pop: Option<Popped>,
    pop_error: Option<Rejection>,
    /// What is left of `pop_error` after a missing queue is created.
    #[serde(skip)]
    failure: Option<Error>,
    #[serde(default)]
    pub(crate) alone: bool,
    #[serde(default)]
    pub(crate) expired: bool,
    #[serde(default)]
    pub(crate) limited: bool,
    #[serde(skip)]
    pub(crate) hold: Option<Hold>,
}

impl Response {
    pub(crate) fn take_messages(&mut self, subscription: &Subscription) -> Vec<Delivery> {
        let mut messages = self.pop.take().map(|pop| pop.messages).unwrap_or_default();
        messages.iter_mut().for_each(|message| message.queue.clone_from(&subscription.queue));
        messages
    }

    /// Logs its temporary failures, and returns the time to wait.
    pub(crate) fn check(&mut self, queue: &str, reserves: bool) -> Result<Duration, Error> {
        let mut pause = Duration::ZERO;
        if let Some(ack) = self.acks.iter().find(|ack| !ack.success) {
            tracing::warn!(
                queue,
                transaction_id = ack.transaction_id,
                error = ack.error,
                "an ack was rejected"
            );
            // An effect delays only the release.
            if !reserves {
                pause = REJECTED_DELAY;
            }
        }
        if let Some(error) = self.failure.take() {
            if error.is_transient() {
                tracing::warn!(queue, "cannot pop: {error}");
            } else if !is_recoverable(&error) {
                return Err(stopping_error(error));
            }
            pause = Duration::from_secs(1);
        }
        Ok(pause)
    }
}

#[derive(Deserialize)]
struct Popped {
    messages: Vec<Delivery>,
}

/// Delays the next poll while the subscription is paused, and returns its path.
pub(crate) async fn wait_to_pop(handler: &impl Handler, shard: u8, path: &str) -> String {
    if let Some(breaker) = handler.breaker()
        && let Some(partition) = breaker.wait(shard).await
    {
        return partition_path(path, &partition);
    }
    probe_path(handler, path)
}

pub(crate) fn probe_path(handler: &impl Handler, path: &str) -> String {
    format!("{path}&probe={}", handler.breaker().map_or(0, Breaker::position))
}

/// The path of a short poll for one partition.
fn partition_path(path: &str, partition: &str) -> String {
    let path = path.replace(&format!("&timeout={POLL_MS}"), &format!("&timeout={}", BRIEF.as_millis()));
    path.replacen('?', &format!("/partition/{}?", segment(partition)), 1)
}

pub(crate) async fn handle_all<H: Handler>(
    handler: &H,
    session: &Session,
    lease: &Lease,
    batch: &mut Batch,
    messages: &[Delivery],
) -> Result<(), Error> {
    batch.permit_due = lease.permit_due;
    // A consumer keeps the new lease from other workers. For an effect, the ledger does that.
    let patience = if H::RESERVES { Duration::ZERO } else { Duration::MAX };
    let Ok(_running) = timeout(patience, session.registration.in_hand.enter(messages)).await else {
        batch.acks.extend(messages.first().map(|first| first.hand_back().delay(Some(BRIEF))));
        return Ok(());
    };
    let parallel_until = &session.intake.parallel_until;
    let is_parallel =
        || !lease.runs_alone && session.intake.is_open() && *parallel_until.borrow() > Some(Instant::now());
    let Some(first) = messages.first().filter(|_| lease.is_suspect && !is_parallel()) else {
        return handle_each(handler, session, lease, batch, messages).await;
    };
    let Some(mut turn) = Box::pin(Turn::take(session)).await else {
        batch.acks.push(first.hand_back().delay(Some(Duration::from_secs(session.takes_messages().into()))));
        return Ok(());
    };
    tracing::warn!(
        queue = first.queue,
        transaction_id = first.original_id(),
        "running a message alone, because its lease has expired"
    );
    if lease.runs_alone && !H::RESERVES && Box::pin(is_near_limit(session, first)).await {
        return Box::pin(handle_in_empty_worker(handler, session, &mut turn, lease, messages)).await;
    }
    let separation = if H::RESERVES { DRAIN } else { session.intake.separation(first.delivery_attempt) };
    let separation = if lease.runs_alone { separation } else { BRIEF };
    turn.drain(H::RESERVES.into(), separation).await;
    let mut work = Box::pin(handle_each(handler, session, lease, batch, messages));
    // Each crash costs an effect a failure, and its timeout limits the wait.
    if !(H::RESERVES && lease.runs_alone) {
        let lease_time = session.subscription().options.lease;
        for limit in [separation, lease_time] {
            match timeout(limit, &mut work).await {
                Ok(result) => return result,
                Err(_) => turn.reopen(),
            }
            if !(lease.runs_alone || lease.has_finished_one.load(Ordering::Relaxed)) {
                parallel_until.send_replace(Some(Instant::now() + lease_time));
            }
        }
        drop(turn);
    }
    work.await
}

/// The daemon's limit on expired leases if `maxDeliveries` is not set.
const DEFAULT_DELIVERIES: u64 = 20;

/// Whether this may be its last delivery. `delivery_attempt` omits one that it shared with earlier messages.
async fn is_near_limit(session: &Session, message: &Delivery) -> bool {
    let body = json!({"queue": message.queue, "options": {}});
    let preview = session.request::<Value>(Method::POST, "/api/v1/configure/preview", body).await;
    let Ok(queue) = preview else { return true };
    let limit = queue.pointer("/options/maxDeliveries").and_then(Value::as_u64);
    (1..=u64::from(message.delivery_attempt) + 1).contains(&limit.unwrap_or(DEFAULT_DELIVERIES))
}

/// Any other handler may kill the process, so the batch is not leased while one runs.
async fn handle_in_empty_worker(
    handler: &impl Handler,
    session: &Session,
    turn: &mut Turn<'_>,
    lease: &Lease,
    messages: &[Delivery],
) -> Result<(), Error> {
    let (subscription, mut batch) = (session.subscription(), Batch::default());
    let mut again = None;
    if let Some(first) = messages.first().filter(|_| !turn.is_alone()) {
        batch.acks.push(first.hand_back());
        lease.renewal.abort();
        batch.report(session).await?;
        if !turn.empty().await {
            return Ok(());
        }
        let path = format!("{}&batch={}", subscription.path(), PopSize::new(&subscription.options).min);
        let path = partition_path(&path, &first.partition);
        let mut popped = session.try_pop(&path, json!({}), Pop::Poll).await?;
        batch = Batch::default();
        let messages = popped.take_messages(subscription);
        let Some(first) = messages.first() else { return Ok(()) };
        again = Some((Lease::keep(session, &mut popped, first, Vec::new()), messages));
    }
    let (lease, messages) = again.as_ref().map_or((lease, messages), |(lease, all)| (lease, all.as_slice()));
    batch.permit_due = lease.permit_due;
    handle_each(handler, session, lease, &mut batch, messages).await?;
    batch.report(session).await
}

async fn handle_each<H: Handler>(
    handler: &H,
    session: &Session,
    lease: &Lease,
    batch: &mut Batch,
    messages: &[Delivery],
) -> Result<(), Error> {
    // A contract needs an ack for each message. So do repeated ids, because an ack names the oldest message with its id.
    let mut ids = HashSet::new();
    batch.merges_acks =
        !H::RESERVES && messages.len() > 1 && messages.iter().all(|each| ids.insert(&each.transaction_id));
    let has_surplus = messages.len() > PopSize::new(&session.subscription().options).min;
    let (mut started, mut is_split) = (Instant::now(), lease.is_suspect);
    while let Some(rest @ [message, ..]) = messages.get(batch.completed..) {
        if lease.is_suspect && !batch.acks.is_empty() && !H::RESERVES {
            // The next message may kill the process again, which must not repeat the finished ones.
            batch.report(session).await?;
        }
        if session.is_stopping()
            || !(lease.is_suspect || session.intake.is_open())
            || lease.renewal.is_finished()
            || batch.is_lost
            || (has_surplus && started.elapsed() > SURPLUS_AFTER)
        {
            batch.acks.push(message.hand_back());
            break;
        }
        match handler.handle(session, batch, if is_split { slice::from_ref(message) } else { rest }).await? {
            Flow::Completed => lease.has_finished_one.store(true, Ordering::Relaxed),
            // The time starts again, so that a list that has timed out is not returned untried.
            Flow::Split => (started, is_split) = (Instant::now(), true),
            Flow::EndBatch => break,
        }
    }
    if batch.has_crashed {
        batch.steps.clear();
        batch.acks.clear();
        // Only a group with a contract can release a lease without an ack.
        batch.acks.extend(messages.get(batch.reported).filter(|_| !H::RESERVES).map(Delivery::hand_back));
    }
    Ok(())
}
