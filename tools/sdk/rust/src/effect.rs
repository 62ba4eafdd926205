//! Runs an effect: records the attempt, calls the handler, and records what is known of the outcome.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::contract::{Requirements, Terms, merge};
use crate::error::{BoxError, EffectError, Error, Failure, NoEffect};
use crate::message::{Ack, Action, Delivery, Operation, Status};
use crate::reconciler::{INVALID_RESULT, Lookup, Reconciler, check_permission};
use crate::subscription::{self, Batch, Flow, Handler, Options, Session, Subscription, Tasks, call};

const CONTENTION_DELAY: Duration = Duration::from_millis(500);

type CallResult = Result<String, EffectError>;

/// Decodes a message, and returns the call to its handler without starting it.
type Prepare = dyn Fn(&Delivery, String) -> Result<BoxFuture<'static, CallResult>, Ack> + Send + Sync;

/// A handler whose attempts and results are recorded in the ledger.
#[must_use]
pub struct Effect {
    pub(crate) subscription: Subscription,
    requirements: Requirements,
    prepare: Box<Prepare>,
    lookup: Option<Box<Lookup>>,
}

impl Effect {
    /// `handler` receives the payload and the provider key, causes the effect, and returns its result id.
    ///
    /// Return [`NoEffect`] if the provider certainly did nothing. After any other error, a panic or a timeout, the
    /// handler is not called again until the [lookup](Effect::lookup) or an operator finds that the effect did not
    /// happen. A payload that is not a `T` is dead-lettered without an attempt.
    pub fn new<T, F>(
        queue: impl Into<String>,
        group: impl Into<String>,
        handler: impl Fn(T, String) -> F + Send + Sync + 'static,
    ) -> Effect
    where
        T: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<String, EffectError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        Effect {
            subscription: Subscription::new(queue.into(), group.into()),
            requirements: Requirements::default(),
            prepare: Box::new(move |delivery, key| {
                let (handler, data) = (Arc::clone(&handler), delivery.decode()?.data);
                Ok(Box::pin(async move { handler(data, key).await }))
            }),
            lookup: None,
        }
    }

    /// Sets the function that resolves unknown outcomes. It receives the key and returns the result id, `None` if the
    /// effect did not happen, or an error if it cannot tell. `None` allows another attempt.
    pub fn lookup<F>(self, lookup: impl Fn(String) -> F + Send + Sync + 'static) -> Effect
    where
        F: Future<Output = Result<Option<String>, BoxError>> + Send + 'static,
    {
        Effect { lookup: Some(Box::new(move |key| Box::pin(lookup(key)))), ..self }
    }

    /// Sets the time until a call or a lookup is cancelled; 30 seconds by default.
    pub fn timeout(mut self, timeout: Duration) -> Effect {
        self.requirements.timeout = timeout;
        self
    }

    /// Sets the time after the timeout in which the provider may still act; 30 seconds by default.
    pub fn grace(mut self, grace: Duration) -> Effect {
        self.requirements.grace = Some(grace);
        self
    }

    /// Names the system that issues the result ids.
    pub fn source(mut self, source: impl Into<String>) -> Effect {
        self.requirements.source = Some(source.into());
        self
    }

    /// Makes an unknown outcome block its partition instead of being set aside.
    pub fn ordered(self) -> Effect {
        self.contract(json!({"indeterminate": {"order": "block"}}))
    }

    /// Declares the handler safe to run twice, so that no attempt is recorded and every failure is retried.
    pub fn repeatable(mut self) -> Effect {
        self.requirements.repeatable = true;
        self.contract(json!({"attempt": "optional"}))
    }

    /// Sets further fields of the contract, which is created if the group has none.
    pub fn contract(mut self, fields: Value) -> Effect {
        merge(&mut self.requirements.fields, fields);
        self
    }

    /// Changes an existing contract to match this effect.
    pub fn update_contract(mut self) -> Effect {
        self.requirements.update = true;
        self
    }

    /// Sets concurrency, batch size, lease and backoff.
    pub fn options(mut self, options: Options) -> Effect {
        self.subscription.options = options;
        self
    }
}

pub(crate) struct EffectRunner {
    effect: Effect,
    terms: Terms,
    unknown_recorded: Notify,
}

impl EffectRunner {
    pub(crate) async fn prepare(effect: Effect, session: &Session) -> Result<Arc<EffectRunner>, Error> {
        let terms = effect.requirements.establish(session, &effect.subscription).await?;
        if effect.lookup.is_some() {
            check_permission(session, &terms.owner).await?;
        }
        Ok(Arc::new(EffectRunner { effect, terms, unknown_recorded: Notify::new() }))
    }

    pub(crate) fn spawn(self: Arc<Self>, session: Session, tasks: &mut Tasks) {
        subscription::spawn(&self, &session, tasks);
        tasks.spawn(async move {
            let Some(lookup) = &self.effect.lookup else { return Ok(()) };
            let reconciler = Reconciler { session: &session, terms: &self.terms, lookup };
            session
                .until_stopped(reconciler.run(self.subscription(), &self.unknown_recorded))
                .await
                .unwrap_or(Ok(()))
        });
    }

    /// Records the attempt together with the previous result. Returns the timeout if the call may be made.
    async fn open_attempt(
        &self,
        session: &Session,
        batch: &mut Batch,
        operation: &Operation,
    ) -> Result<Option<Duration>, Error> {
        if self.effect.requirements.repeatable {
            return Ok(Some(self.terms.timeout));
        }
        batch.steps.push(operation.step(Action::Attempt { attempt_id: operation.own_attempt_id() }));
        let sent = Instant::now();
        let results = session.steps(&batch.steps).await?;
        batch.clear_steps(&results);
        let opened = results.last().filter(|result| result.success);
        let Some(attempt) = opened.and_then(|result| result.operation.as_ref()?.attempt.as_ref()) else {
            return Ok(None);
        };
        let timeout = self.terms.call_timeout(attempt, sent.elapsed());
        if timeout.is_none() {
            tracing::warn!(operation = operation.id, "not called, because callBefore is too close");
        } else if results.iter().all(|result| result.success) {
            return Ok(timeout);
        }
        self.deny(batch, operation, "the provider was not called");
        Ok(None)
    }

    fn deny(&self, batch: &mut Batch, operation: &Operation, reason: &'static str) {
        if !self.effect.requirements.repeatable {
            let (attempt_id, reason) = (operation.own_attempt_id(), self.terms.reason(reason));
            batch.steps.push(operation.step(Action::Deny { attempt_id, reason }));
        }
    }

    fn record(
        &self,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
        result: Result<CallResult, &'static str>,
    ) -> Flow {
        let options = &self.subscription().options;
        // The text of an error may contain payload data, so it is logged but not recorded.
        let (reason, error) = match result {
            Ok(Ok(result_id)) => match self.terms.evidence(result_id) {
                Ok(evidence) => {
                    batch.steps.push(operation.step(Action::Confirm(evidence)));
                    batch.confirmed.insert(operation.id.clone());
                    return Flow::Completed;
                }
                Err(error) => (INVALID_RESULT, error.into()),
            },
            Ok(Err(EffectError::NoEffect(NoEffect(failure)))) => {
                self.deny(batch, operation, "no effect");
                return batch.end_with(options.nack(message, &failure));
            }
            Ok(Err(EffectError::Unknown(error))) => ("the handler returned an error", error),
            Err(cause) => (cause, cause.into()),
        };
        tracing::warn!(
            operation = operation.id,
            transaction_id = message.transaction_id,
            ?error,
            "the outcome is unknown"
        );
        if self.effect.requirements.repeatable {
            return batch.end_with(options.nack(message, &Failure::new(reason)));
        }
        let (attempt_id, reason) = (operation.own_attempt_id(), self.terms.reason(reason));
        batch.steps.push(operation.step(Action::Unknown { attempt_id, reason }));
        Flow::EndBatch
    }
}

impl Handler for EffectRunner {
    const RESERVES: bool = true;

    fn subscription(&self) -> &Subscription {
        &self.effect.subscription
    }

    async fn handle(&self, session: &Session, batch: &mut Batch, message: &Delivery) -> Result<Flow, Error> {
        let later = || message.ack(Status::Retry).delay(Some(CONTENTION_DELAY));
        let Some(operation) = &message.operation else { return Ok(batch.end_with(later())) };
        match operation.state.as_str() {
            "effect_confirmed" | "ack_pending" | "acknowledged" => return Ok(Flow::Completed),
            _ if batch.confirmed.contains(&operation.id) => return Ok(Flow::Completed),
            state @ ("conflicting" | "terminal_failure") => {
                tracing::warn!(operation = operation.id, state, "not attempted, because of its state");
                return Ok(batch.end_with(message.ack(Status::Failed).reason(&operation.reason)));
            }
            // In these two states the daemon withholds the message itself, and accepts no ack.
            "attempt_open" | "effect_indeterminate" => return Ok(Flow::EndBatch),
            _ if operation.owner_token.is_none() => return Ok(batch.end_with(later())),
            _ => {}
        }
        let work = match (self.effect.prepare)(message, operation.provider_key.clone()) {
            Ok(work) => work,
            Err(ack) => return Ok(batch.end_with(ack)),
        };
        // If this message keeps killing its worker, the failures must not count against an earlier one.
        if self.effect.requirements.repeatable && message.delivery_attempt > 1 && !batch.steps.is_empty() {
            let results = session.steps(&batch.steps).await?;
            batch.clear_steps(&results);
        }
        let Some(timeout) = self.open_attempt(session, batch, operation).await? else {
            return Ok(batch.end_with(later()));
        };
        batch.heartbeat.send_replace(Some(operation.step(Action::Heartbeat)));
        let result = call(timeout, work).await;
        batch.heartbeat.send_replace(None);
        Ok(self.record(batch, message, operation, result))
    }

    fn reported(&self, batch: &Batch) {
        if batch.steps.iter().any(|step| matches!(step.action, Action::Unknown { .. })) {
            self.unknown_recorded.notify_one();
        }
    }
}
