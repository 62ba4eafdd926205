//! At-least-once consumption without a contract.

use std::collections::BTreeSet;
use std::slice;
use std::sync::{Arc, Mutex, PoisonError};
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

const MAX_CULPRITS: usize = 10_000;

type Work = BoxFuture<'static, Result<(), Failure>>;
/// Decodes a message, and for a batch handler the later ones. Returns the call without starting it, and its number of messages.
type Prepare = dyn Fn(&Delivery, &[Delivery]) -> Result<(Work, usize), Ack> + Send + Sync;

/// A handler that receives each message at least once.
#[must_use]
pub struct Consumer {
    pub(crate) subscription: Subscription,
    pub(crate) schedule: Option<Schedule>,
    pub(crate) timeout: Duration,
    prepare: Box<Prepare>,
    /// For a batch handler, the ids of the messages that made a call fail without being named. They are retried alone.
    culprits: Option<Mutex<BTreeSet<String>>>,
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
        let prepare: Box<Prepare> = Box::new(move |first, _| {
            let (handler, message) = (Arc::clone(&handler), first.decode()?);
            Ok((Box::pin(async move { handler(message).await }), 1))
        });
        Consumer::with(queue.into(), group.into(), prepare)
    }

    /// Like [`Consumer::new`], but the handler gets one or more consecutive messages of one partition, in order.
    ///
    /// `Ok` completes them all, and a [`MessageFailed`](crate::MessageFailed) names the one that failed. After any other
    /// error, a panic or a timeout, the handler gets the same messages one at a time, so that only the culprit uses a retry.
    /// The timeout applies to each call, and [`Call::current`] has the first message.
    #[doc(alias = "consume_batch")]
    pub fn batch<T, F>(
        queue: impl Into<String>,
        group: impl Into<String>,
        handler: impl Fn(Vec<Message<T>>) -> F + Send + Sync + 'static,
    ) -> Consumer
    where
        T: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let prepare: Box<Prepare> = Box::new(move |first, later| {
            let mut list = vec![first.decode()?];
            // An invalid payload ends the list, and is dead-lettered when it is first.
            list.extend(later.iter().map_while(|each| each.parse().ok()));
            let (handler, count) = (Arc::clone(&handler), list.len());
            Ok((Box::pin(async move { handler(list).await }), count))
        });
        Consumer { culprits: Some(Mutex::default()), ..Consumer::with(queue.into(), group.into(), prepare) }
    }

    fn with(queue: String, group: String, prepare: Box<Prepare>) -> Consumer {
        let subscription = Subscription { queue, group, ..Default::default() };
        Consumer { subscription, schedule: None, timeout: Duration::from_secs(3600), prepare, culprits: None }
    }

    fn with_culprits<R>(&self, change: impl FnOnce(&mut BTreeSet<String>) -> R) -> Option<R> {
        Some(change(&mut self.culprits.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner)))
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

    async fn handle(
        &self,
        session: &Session,
        batch: &mut Batch,
        messages: &[Delivery],
    ) -> Result<Flow, Error> {
        let [message, later @ ..] = messages else { return Ok(Flow::EndBatch) };
        let Subscription { group, options, .. } = &self.subscription;
        if message.operation.is_some() {
            let body = json!({"releaseLease": message.lease_id, "pop": false});
            session.pop(&self.subscription.path(), body).await?;
            return Err(Error::Configuration(format!(
                "the group {group:?} has a contract; use an Effect for it"
            )));
        }
        let (in_hand, first) = (&session.registration.in_hand, slice::from_ref(message));
        if in_hand.has_finished(message) {
            batch.complete(first);
            return Ok(Flow::Completed);
        }
        if !batch.may_start(session, message).await {
            return Ok(batch.end_with(message.hand_back()));
        }
        let is_culprit = self.with_culprits(|ids| ids.remove(&message.id)) == Some(true);
        // A permit is for one message.
        let later = if is_culprit || batch.has_rate_limit() { &[] } else { later };
        let (work, list) = match (self.prepare)(message, later) {
            Ok((work, count)) => (work, messages.split_at(count).0),
            Err(ack) => return Ok(batch.end_with(ack)),
        };
        let call = Call::new(Some(message), self.timeout);
        let span = match list {
            [_] => Span::process(message, group, call.attempt),
            _ => Span::process_list(list, group),
        };
        let call =
            call.run_in(session, ("handler", span), session.take_fault(batch, message), |_| "Failure", work);
        let failure = match batch.report_during(session, call).await {
            Ok(Ok(())) => {
                in_hand.finish(list);
                batch.complete(list);
                return Ok(Flow::Completed);
            }
            Ok(Err(failure)) => failure,
            Err(Aborted::NotStarted | Aborted::Cancelled) => return Ok(batch.end_with(message.hand_back())),
            // Its lease outlasts the process, so that the message does not run in two places.
            Err(Aborted::StillRunning) => return Ok(Flow::EndBatch),
            // The process ends before it could find the culprit. After the lease, the messages run one at a time.
            Err(_) if list.len() > 1 && (batch.has_crashed || session.host.stuck().is_some()) => {
                return Ok(Flow::EndBatch);
            }
            Err(aborted) => Failure::new(aborted.to_string()),
        };
        let named = list.iter().enumerate().find(|(_, each)| failure.message_id.as_ref() == Some(&each.id));
        if named.is_none() && list.len() == 1 {
            self.with_culprits(|ids| {
                if ids.len() >= MAX_CULPRITS {
                    ids.pop_first();
                }
                ids.insert(message.id.clone())
            });
        }
        let (message, failure) = match named {
            Some((index, named)) => {
                let (finished, _) = list.split_at(index);
                in_hand.finish(finished);
                batch.complete(finished);
                (named, failure)
            }
            None if list.len() > 1 => {
                let summary = "a batch handler failed, so it gets these messages one at a time";
                message.log_failure(message.delivery_attempt, &failure.reason, summary);
                return Ok(Flow::Split);
            }
            // What the handler has asked for another message does not apply to this one.
            None if failure.message_id.is_some() => (message, Failure::new(failure.reason)),
            None => (message, failure),
        };
        message.log_failure(message.delivery_attempt, &failure.reason, "a handler failed");
        Ok(batch.end_with(options.nack(message, &failure)))
    }
}
