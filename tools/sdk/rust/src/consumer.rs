//! At-least-once consumption without a contract.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use reqwest::Method;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use crate::call::Call;
use crate::error::{Error, Failure};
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
    timeout: Duration,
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
            subscription: Subscription::new(queue.into(), group.into()),
            schedule: None,
            timeout: Duration::MAX,
            prepare: Box::new(move |delivery| {
                let (handler, message) = (Arc::clone(&handler), delivery.decode()?);
                Ok(Box::pin(async move { handler(message).await }))
            }),
        }
    }

    /// Cancels the handler and fails its message after this time; unlimited by default.
    pub fn timeout(self, timeout: Duration) -> Consumer {
        Consumer { timeout, ..self }
    }

    /// Makes a new group skip the messages that already exist.
    pub fn start_at_new(mut self) -> Consumer {
        self.subscription.new_only = true;
        self
    }

    /// Sets concurrency, batch size, lease and backoff.
    pub fn options(mut self, options: Options) -> Consumer {
        self.subscription.options = options;
        self
    }

    pub(crate) fn spawn(self, session: Session, tasks: &mut Tasks) {
        let (subscription, consumer) = (self.subscription.clone(), Arc::new(self));
        let start = if subscription.new_only { "new" } else { "all" };
        let prepare = move |session: Session| {
            let consumer = Arc::clone(&consumer);
            async move {
                if let Some(schedule) = &consumer.schedule {
                    schedule.declare(&session, &consumer.subscription.queue).await?;
                }
                Ok((consumer, std::future::ready(Ok(())).boxed()))
            }
        };
        pool::spawn(subscription, start, prepare, session, tasks);
    }
}

impl Handler for Consumer {
    const RESERVES: bool = false;

    fn subscription(&self) -> &Subscription {
        &self.subscription
    }

    async fn handle(&self, session: &Session, batch: &mut Batch, message: &Delivery) -> Result<Flow, Error> {
        let Subscription { queue, group, options, .. } = &self.subscription;
        if message.operation.is_some() {
            let body = json!({"releaseLease": message.lease_id, "pop": false});
            session.request::<IgnoredAny>(Method::POST, &self.subscription.path()?, body).await?;
            return Err(Error::Configuration(format!(
                "the group {group:?} has a contract; use an Effect for it"
            )));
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
        let failure = match call.run_in(span, session.take_fault(batch, message), |_| "Failure", work).await {
            Ok(Ok(())) => return Ok(Flow::Completed),
            Ok(Err(failure)) => failure,
            Err(aborted) => Failure::new(aborted.reason),
        };
        tracing::warn!(
            queue,
            transaction_id = message.original_id(),
            reason = failure.reason,
            "a handler failed"
        );
        Ok(batch.end_with(options.nack(message, &failure)))
    }
}
