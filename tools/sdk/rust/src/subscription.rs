//! The loop that consumers and effects share: pop a batch, renew its lease, and report it with the next pop.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::breaker::Breaker;
use crate::error::{Error, Failure};
use crate::fault::{FaultKind, TestRun};
use crate::message::{Ack, Action, Delivery, Status, Step, Verdict};
use crate::transport::{Rejection, Transport, escape, segment};

const POLL_MS: u32 = 20_000;
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(60);

pub(crate) type Tasks = JoinSet<Result<(), Error>>;

/// How a consumer or an effect receives its messages.
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    pub(crate) concurrency: usize,
    batch: u32,
    pub(crate) lease: Duration,
    pub(crate) backoff: Option<Duration>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            concurrency: 8,
            batch: 10,
            lease: Duration::from_secs(30),
            backoff: Some(Duration::from_secs(1)),
        }
    }
}

impl Options {
    /// Sets the number of partitions processed at the same time; 8 by default.
    pub fn concurrency(self, concurrency: usize) -> Options {
        Options { concurrency, ..self }
    }

    /// Sets the maximum messages per pop; 10 by default.
    pub fn batch(self, batch: u32) -> Options {
        Options { batch, ..self }
    }

    /// Sets the time until the messages of a crashed worker are released, in whole seconds; 30 by default.
    pub fn lease(self, lease: Duration) -> Options {
        Options { lease: Duration::from_secs(lease.as_secs()), ..self }
    }

    /// Sets the first retry delay, which doubles up to a minute; a second by default. `None` uses the queue's
    /// `retryBackoff`.
    pub fn backoff(self, backoff: Option<Duration>) -> Options {
        Options { backoff, ..self }
    }

    pub(crate) fn nack(&self, message: &Delivery, failure: &Failure) -> Ack {
        if failure.permanent {
            return message.ack(Status::Dlq).reason(&failure.reason);
        }
        let delay = failure.retry_after.or(self.delay_for(message));
        message.ack(Status::Failed).reason(&failure.reason).delay(delay)
    }

    pub(crate) fn delay_for(&self, message: &Delivery) -> Option<Duration> {
        let factor = 1 << message.delivery_attempt.saturating_sub(1).min(16);
        self.backoff.map(|first| first.saturating_mul(factor).min(first.max(MAX_BACKOFF)))
    }
}

/// A queue, a consumer group and their options.
pub(crate) struct Subscription {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) options: Options,
    pub(crate) new_only: bool,
}

impl Subscription {
    pub(crate) fn new(queue: String, group: String) -> Subscription {
        Subscription { queue, group, options: Options::default(), new_only: false }
    }

    /// Validates the options and returns the path of the ack-and-pop request.
    pub(crate) fn path(&self) -> Result<String, Error> {
        let Options { concurrency, batch, lease, .. } = self.options;
        if concurrency == 0 || batch == 0 || lease.is_zero() {
            let text = "concurrency and batch must be at least 1, and lease at least one second";
            return Err(Error::Configuration(text.to_owned()));
        }
        Ok(format!(
            "/api/v1/ack-and-pop/queue/{}?consumerGroup={}&batch={batch}&leaseSeconds={}&subscriptionMode={}\
             &wait=true&timeout={POLL_MS}",
            segment(&self.queue)?,
            escape(&self.group),
            lease.as_secs(),
            if self.new_only { "new" } else { "all" },
        ))
    }
}

/// One run of a worker.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) transport: Arc<Transport>,
    pub(crate) stopping: watch::Receiver<bool>,
    pub(crate) test: Option<Arc<TestRun>>,
}

impl Session {
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Serialize,
    ) -> Result<T, Error> {
        self.transport.request(method, path, body, Duration::MAX).await
    }

    pub(crate) async fn steps(&self, steps: &[Step]) -> Result<Vec<Verdict>, Error> {
        #[derive(Deserialize)]
        struct Results {
            results: Vec<Verdict>,
        }
        let body = json!({"steps": steps});
        Ok(self.request::<Results>(Method::POST, "/api/v1/operations/batch", body).await?.results)
    }

    /// The fault that a test wants in the next call of a handler.
    pub(crate) fn take_fault(&self, batch: &mut Batch, message: &Delivery) -> Option<FaultKind> {
        let fault = self.test.as_ref()?.take_fault(&message.queue)?;
        batch.has_crashed = fault == FaultKind::CrashAfterCall;
        Some(fault)
    }

    fn is_stopping(&self) -> bool {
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

/// What has not been reported yet about the messages of one lease.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) steps: Vec<Step>,
    pub(crate) acks: Vec<Ack>,
    pub(crate) confirmed: HashSet<String>,
    /// Progress to report with the next lease renewal.
    pub(crate) heartbeat: watch::Sender<Option<Step>>,
    /// A test simulates a crash, so nothing is reported.
    pub(crate) has_crashed: bool,
}

pub(crate) fn log_rejected(operation: &str, result: &Verdict) {
    if !result.success {
        tracing::warn!(operation, error = result.error, "a step was rejected");
    }
}

impl Batch {
    /// Forgets the steps after the daemon has decided them.
    fn clear_steps(&mut self, results: &[Verdict]) {
        self.steps.drain(..).zip(results).for_each(|(step, result)| log_rejected(&step.operation_id, result));
    }

    /// Sends the steps now instead of with the acks.
    pub(crate) async fn flush(&mut self, session: &Session) -> Result<Vec<Verdict>, Error> {
        let results = session.steps(&self.steps).await?;
        self.clear_steps(&results);
        Ok(results)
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
    /// The remaining messages go back to the queue.
    EndBatch,
}

pub(crate) trait Handler: Send + Sync + 'static {
    const RESERVES: bool;

    fn subscription(&self) -> &Subscription;

    fn breaker(&self) -> Option<&Breaker> {
        None
    }

    fn handle(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
    ) -> impl Future<Output = Result<Flow, Error>> + Send;

    /// Runs when the outcomes of a batch are durable.
    fn reported(&self, _: &Batch) {}
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    steps: Vec<Verdict>,
    acks: Vec<Verdict>,
    pop: Option<Popped>,
    pop_error: Option<Rejection>,
}

#[derive(Deserialize)]
struct Popped {
    messages: Vec<Delivery>,
}

pub(crate) fn spawn<H: Handler>(handler: &Arc<H>, session: &Session, tasks: &mut Tasks) {
    for _ in 0..handler.subscription().options.concurrency {
        tasks.spawn(serve(Arc::clone(handler), session.clone()));
    }
}

async fn serve<H: Handler>(handler: Arc<H>, session: Session) -> Result<(), Error> {
    let path = format!("{}&reserve={}", handler.subscription().path()?, H::RESERVES);
    let poll = || async {
        if let Some(breaker) = handler.breaker() {
            breaker.wait().await;
        }
        session.request(Method::POST, &path, json!({})).await
    };
    while !session.is_stopping()
        && let Some(response) = session.until_stopped(poll()).await
    {
        let mut response: Response = response?;
        while let Some(Popped { mut messages }) = response.pop.take()
            && let Some(lease) = messages.first().map(|first| first.lease_id.clone())
        {
            messages.iter_mut().for_each(|message| message.queue.clone_from(&handler.subscription().queue));
            if let Some(test) = &session.test {
                test.batches_started.fetch_add(1, Ordering::SeqCst);
            }
            response = process(&*handler, &session, &path, &lease, &messages).await?;
            if let Some(test) = &session.test {
                test.batches_reported.fetch_add(1, Ordering::SeqCst);
            }
        }
        if let Some(error) = response.pop_error.map(Error::from) {
            if !error.is_transient() {
                return Err(error);
            }
            tracing::warn!(queue = handler.subscription().queue, "cannot pop: {error}");
            session.until_stopped(sleep(Duration::from_secs(1))).await;
        }
    }
    Ok(())
}

async fn process<H: Handler>(
    handler: &H,
    session: &Session,
    path: &str,
    lease: &str,
    messages: &[Delivery],
) -> Result<Response, Error> {
    let (mut batch, mut renewal) = (Batch::default(), Tasks::new());
    let duration = handler.subscription().options.lease;
    let renewing = renewal.spawn(renew(session.clone(), lease.to_owned(), duration, batch.heartbeat.clone()));
    for message in messages {
        if session.is_stopping() || renewing.is_finished() {
            // With a delay, the delivery does not count towards `maxDeliveries`.
            batch.acks.push(message.ack(Status::Retry).delay(Some(Duration::ZERO)));
            break;
        }
        if handler.handle(session, &mut batch, message).await? == Flow::EndBatch {
            break;
        }
        batch.acks.push(message.ack(Status::Completed));
        tokio::task::yield_now().await; // lets the renewal run between handlers that never wait
    }
    if batch.has_crashed {
        batch.steps.clear();
        batch.acks.clear();
        // Only a group with a contract can release a lease without an ack.
        batch.acks.extend(
            messages
                .first()
                .filter(|_| !H::RESERVES)
                .map(|first| first.ack(Status::Retry).delay(Some(Duration::ZERO))),
        );
    }
    let body = json!({
        "steps": batch.steps,
        "acknowledgments": batch.acks,
        "releaseLease": H::RESERVES.then_some(lease),
        "pop": !(session.is_stopping() || handler.breaker().is_some_and(Breaker::is_open)),
    });
    let response: Response = session.request(Method::POST, path, body).await?;
    drop(renewal);
    handler.reported(&batch);
    batch.clear_steps(&response.steps);
    if let Some(ack) = response.acks.iter().find(|ack| !ack.success) {
        tracing::warn!(transaction_id = ack.transaction_id, error = ack.error, "an ack was rejected");
        sleep(Duration::from_millis(100)).await; // the same batch may be rejected again
    }
    Ok(response)
}

/// Returns when the lease can no longer be extended.
async fn renew(
    session: Session,
    lease: String,
    duration: Duration,
    heartbeat: watch::Sender<Option<Step>>,
) -> Result<(), Error> {
    let mut stalled = false;
    loop {
        sleep(duration / if stalled { 12 } else { 3 }).await;
        if let Some(step) = heartbeat.send_replace(None) {
            session.steps(&[step]).await?;
        }
        let path = format!("/api/v1/lease/{lease}/extend");
        let result: Verdict =
            session.request(Method::POST, &path, json!({"seconds": duration.as_secs()})).await?;
        // The handler can still report progress before the lease ends.
        stalled = result.code == "no_progress";
        if !(result.success || stalled) {
            tracing::warn!(lease, error = result.error, "cannot renew a lease");
            return Ok(());
        }
    }
}
