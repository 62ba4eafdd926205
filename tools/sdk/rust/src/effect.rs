//! Declares an effect: its handler, its lookup, its local commit, its failure step and its options.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::contract::{Requirements, merge};
use crate::error::{BoxError, EffectError};
use crate::message::{Ack, Delivery, Message};
use crate::reconciler::Lookup;
use crate::subscription::{Options, Subscription};

pub(crate) type CallResult = Result<String, EffectError>;
type Compensation = Result<Option<String>, BoxError>;

/// Decodes a message, and returns the call to its handler without starting it.
type Prepare<R> = dyn Fn(&Delivery, String) -> Result<BoxFuture<'static, R>, Ack> + Send + Sync;

fn prepared<T, F>(step: impl Fn(Message<T>, String) -> F + Send + Sync + 'static) -> Box<Prepare<F::Output>>
where
    T: DeserializeOwned + Send + 'static,
    F: Future + Send + 'static,
{
    let step = Arc::new(step);
    Box::new(move |delivery, text| {
        let (step, message) = (Arc::clone(&step), delivery.decode()?);
        Ok(Box::pin(async move { step(message, text).await }))
    })
}

/// A handler whose attempts and results are recorded in the ledger.
#[must_use]
pub struct Effect {
    pub(crate) subscription: Subscription,
    pub(crate) requirements: Requirements,
    pub(crate) prepare: Box<Prepare<CallResult>>,
    pub(crate) lookup: Option<Arc<Lookup>>,
    pub(crate) confirmed: Option<Box<Prepare<Result<(), BoxError>>>>,
    pub(crate) failed: Option<Box<Prepare<Compensation>>>,
    pub(crate) pause_after: usize,
}

impl Effect {
    /// `handler` receives the payload and the provider key, causes the effect, and returns its result id.
    ///
    /// Return [`NoEffect`](crate::NoEffect) if the provider certainly did nothing. After any other error, a panic or a timeout, the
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
        Effect {
            subscription: Subscription { queue: queue.into(), group: group.into(), ..Default::default() },
            requirements: Requirements {
                timeout: Duration::from_secs(30),
                fields: json!({}),
                ..Requirements::default()
            },
            prepare: prepared(move |message: Message<T>, key| handler(message.data, key)),
            lookup: None,
            confirmed: None,
            failed: None,
            pause_after: 5,
        }
    }

    /// Sets the function that resolves unknown outcomes. It receives the key and returns the result id, `None` if the
    /// effect did not happen, or an error if it cannot tell. `None` allows another attempt.
    ///
    /// [`Call::current`](crate::Call::current) has the message and its headers.
    pub fn lookup<F>(self, lookup: impl Fn(String) -> F + Send + Sync + 'static) -> Effect
    where
        F: Future<Output = Result<Option<String>, BoxError>> + Send + 'static,
    {
        self.lookup_all(move |key| lookup(key).map_ok(Vec::from_iter))
    }

    /// Like [`lookup`](Effect::lookup), but returns all the result ids with this key, which reveals a double effect.
    pub fn lookup_all<F>(self, lookup: impl Fn(String) -> F + Send + Sync + 'static) -> Effect
    where
        F: Future<Output = Result<Vec<String>, BoxError>> + Send + 'static,
    {
        Effect { lookup: Some(Arc::new(move |key| Box::pin(lookup(key)))), ..self }
    }

    /// Sets the function that commits a confirmed effect locally, for example by marking an order as paid.
    ///
    /// It receives the message and the result id, whether the handler, a lookup or an operator confirmed the effect.
    /// It is retried until it succeeds, so it must be idempotent. The effect is never repeated for it.
    pub fn confirmed<T, F>(
        self,
        confirmed: impl Fn(Message<T>, String) -> F + Send + Sync + 'static,
    ) -> Effect
    where
        T: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        Effect { confirmed: Some(prepared(confirmed)), ..self }
    }

    /// Sets the function that acts on a failed operation, for example by cancelling an order.
    ///
    /// It receives the message and the reason, whether the handler, a budget or an operator ended the operation, but
    /// never if the effect may have happened. It is retried until it succeeds, so it must be idempotent. If it returns
    /// a result id, that is recorded as a compensation.
    pub fn failed<T, F>(self, failed: impl Fn(Message<T>, String) -> F + Send + Sync + 'static) -> Effect
    where
        T: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<Option<String>, BoxError>> + Send + 'static,
    {
        Effect { failed: Some(prepared(failed)), ..self }
    }

    /// Makes a new group skip the messages that already exist.
    pub fn start_at_new(mut self) -> Effect {
        self.subscription.start = Some("new");
        self
    }

    /// Makes a new group handle the messages that already exist. That is the default, unless another group
    /// or a deleted contract has finished some of them; the worker then does not start without a choice.
    pub fn start_at_first(mut self) -> Effect {
        self.subscription.start = Some("all");
        self
    }

    /// Sets the unknown outcomes in a row after which the worker only probes; 5 by default. 0 never pauses.
    pub fn pause_after(self, pause_after: usize) -> Effect {
        Effect { pause_after, ..self }
    }

    /// Sets the time until a call or a lookup is cancelled; 30 seconds by default.
    pub fn timeout(mut self, timeout: Duration) -> Effect {
        self.requirements.timeout = timeout;
        self
    }

    /// Sets the time after the timeout in which the provider may still act or its search may lag; two minutes by default.
    pub fn grace(mut self, grace: Duration) -> Effect {
        self.requirements.grace = Some(grace);
        self
    }

    /// Names the system that issues the result ids.
    pub fn source(mut self, source: impl Into<String>) -> Effect {
        self.requirements.source = Some(source.into());
        self
    }

    /// Makes an unknown outcome block its partition instead of being set aside. By default, a new contract with a
    /// lookup does so only in the partitions that a producer has named.
    pub fn ordered(mut self) -> Effect {
        self.requirements.ordered = Some(true);
        self
    }

    /// Sets an unknown outcome aside in every partition, so that later messages overtake it.
    pub fn unordered(mut self) -> Effect {
        self.requirements.ordered = Some(false);
        self
    }

    /// Declares the handler safe to run twice, so that no attempt is recorded and every failure is retried.
    pub fn repeatable(mut self) -> Effect {
        self.requirements.repeatable = true;
        self
    }

    /// Makes the handler hand the work to a relay: it stores the work durably under the key, and returns a reference.
    ///
    /// The message is acknowledged on that reference, and the relay continues with
    /// [`Client::claim`](crate::Client::claim). The handler must be [safe to run twice](Effect::repeatable).
    pub fn handoff(mut self) -> Effect {
        self.requirements.handoff = true;
        self.repeatable()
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
