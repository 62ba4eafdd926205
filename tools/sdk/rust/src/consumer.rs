//! At-least-once consumption without a contract.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::call::Call;
use crate::error::{Error, Failure};
use crate::host::Aborted;
use crate::message::{Ack, Delivery, Message};
use crate::pool;
use crate::recurring::Schedule;
use crate::subscription::{Batch, Flow, Handler, Options, Session, Subscription, Tasks};
use crate::telemetry::Span;

/// Decodes a message, and returns the call to its handler without starting it.
type Prepare = dyn Fn(&Delivery) -> Result<BoxFuture<'static, Result<(), Failure>>, Ack> + Send + Sync;

/// A handler that receives each message at least once.
#[must_use]
pub struct Consumer {
    pub(crate) subscription: Subscription,
    pub(crate) schedule: Option<Schedule>,
    pub(crate) timeout: Duration,
    prepare: Box<Prepare>,
}

impl Consumer {
    /// `Ok` completes a message, and an error or a panic fails it. A payload that is not a `T` is dead-lettered.
    /// An empty `group` selects queue mode.
    pub fn new<T, F>(
        queue: impl Into<String>,
        group: impl Into<String>,
        handler: impl Fn(Message<T>) -> F + Send + Sync + 'static,
    ) -> Consumer
    where
        T: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        Consumer {
            subscription: Subscription { queue: queue.into(), group: group.into(), ..Default::default() },
            schedule: None,
            timeout: Duration::from_secs(3600),
            prepare: Box::new(move |delivery| {
                let (handler, message) = (Arc::clone(&handler), delivery.decode()?);
                Ok(Box::pin(async move { handler(message).await }))
            }),
        }
    }

    /// Cancels the handler and fails its message after this time; an hour by default, and at most a year.
    pub fn timeout(self, timeout: Duration) -> Consumer {
        Consumer { timeout, ..self }
    }

    /// Makes a new group skip the messages that already exist. It is an error for the default group.
    pub fn start_at_new(mut self) -> Consumer {
        self.subscription.start = Some("new");
        self
    }

    /// Makes a new group handle the messages that already exist. That is the default, unless another group
    /// has finished some of them; the worker then does not start without a choice.
    pub fn start_at_first(mut self) -> Consumer {
        self.subscription.start = Some("all");
        self
    }

    /// Sets concurrency, batch size, lease and backoff.
    pub fn options(mut self, options: Options) -> Consumer {
        self.subscription.options = options;
        self
    }

    pub(crate) fn spawn(mut self, session: Session, tasks: &mut Tasks) {
        self.subscription.parameters = "&retryPerMessage=true&acceptExpired=true";
        let (subscription, consumer) = (self.subscription.clone(), Arc::new(self));
        let prepare = move |session: Session, _| {
            let consumer = Arc::clone(&consumer);
            async move {
                let declaration = match &consumer.schedule {
                    Some(schedule) => schedule.declare(&session, &consumer.subscription.queue).await?,
                    None => None,
                };
                let watch = async move {
                    if let Some(declaration) = declaration {
                        session.until_stopped(declaration.watch(&session)).await;
                    }
                    Ok(())
                };
                Ok((consumer, watch.boxed()))
            }
        };
        pool::spawn(subscription, prepare, session, tasks);
    }
}

impl Handler for Consumer {
    const RESERVES: bool = false;

    async fn handle(&self, session: &Session, batch: &mut Batch, message: &Delivery) -> Result<Flow, Error> {
        let Subscription { group, options, .. } = &self.subscription;
        if message.operation.is_some() {
            let body = json!({"releaseLease": message.lease_id, "pop": false});
            session.pop(&self.subscription.path(), body).await?;
            return Err(Error::Configuration(format!(
                "the group {group:?} has a contract; use an Effect for it"
            )));
        }
        if session.registration.in_hand.has_finished(message) {
            return Ok(Flow::Completed);
        }
        let work = match (self.prepare)(message) {
            Ok(work) => work,
            Err(ack) => return Ok(batch.end_with(ack)),
        };
        if !batch.may_start(session, message).await {
            return Ok(batch.end_with(message.hand_back()));
        }
        let call = Call::new(Some(message), self.timeout);
        let span = Span::process(message, group, call.attempt);
        let call =
            call.run_in(session, ("handler", span), session.take_fault(batch, message), |_| "Failure", work);
        let failure = match batch.report_during(session, call).await {
            Ok(Ok(())) => {
                session.registration.in_hand.finish(message);
                return Ok(Flow::Completed);
            }
            Ok(Err(failure)) => failure,
            Err(Aborted::NotStarted | Aborted::Cancelled) => return Ok(batch.end_with(message.hand_back())),
            // Its lease outlasts the process, so that the message does not run in two places.
            Err(Aborted::StillRunning) => return Ok(Flow::EndBatch),
            Err(aborted) => Failure::new(aborted.to_string()),
        };
        message.log_failure(message.delivery_attempt, &failure.reason, "a handler failed");
        Ok(batch.end_with(options.nack(message, &failure)))
    }
}
