//! Resolves unknown outcomes with an effect's lookup function, including those left by other workers.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use reqwest::Method;
use serde::Deserialize;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::contract::Terms;
use crate::error::{BoxError, Error};
use crate::message::{Action, Operation, Outcome};
use crate::subscription::{MAX_BACKOFF, Session, Subscription, call};
use crate::transport::escape;

pub(crate) type Lookup = dyn Fn(String) -> BoxFuture<'static, Result<Option<String>, BoxError>> + Send + Sync;

pub(crate) const INVALID_RESULT: &str = "invalid_result: the handler returned no usable result id";
/// With these reasons the effect may exist although the provider does not know the key.
const OPERATOR_REASONS: [&str; 4] =
    ["invalid_result", "ack_without_evidence", "evidence_expired", "restored"];
/// Another worker or an operator decided first.
const LOST_RACE: [&str; 6] =
    ["not_unknown", "stale_attempt", "stale_fence", "attempt_open", "effect_exists", "terminal"];
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Page {
    operations: Vec<Operation>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Identity {
    standalone: bool,
    reconcile: bool,
    subject: Option<String>,
    owners: Vec<String>,
}

pub(crate) async fn check_permission(session: &Session, owner: &str) -> Result<(), Error> {
    if !session.transport.has_token() {
        return Ok(());
    }
    let me: Identity = session.request(Method::GET, "/auth/me", ()).await?;
    let is_owner =
        me.standalone || owner.is_empty() || me.owners.iter().chain(&me.subject).any(|name| name == owner);
    if me.reconcile && is_owner {
        return Ok(());
    }
    let flag = if owner.is_empty() { String::new() } else { format!(" --owner {owner:?}") };
    Err(Error::Configuration(format!(
        "a lookup needs a token that may reconcile; use `combctl token --reconcile{flag}`"
    )))
}

pub(crate) struct Reconciler<'a> {
    pub(crate) session: &'a Session,
    pub(crate) terms: &'a Terms,
    pub(crate) lookup: &'a Lookup,
}

impl Reconciler<'_> {
    pub(crate) async fn run(&self, subscription: &Subscription, wake: &Notify) -> Result<(), Error> {
        let (queue, group) = (escape(&subscription.queue), escape(&subscription.group));
        let list = format!("/api/v1/operations?queue={queue}&group={group}&state=effect_indeterminate");
        // The time of each operation's next lookup and the delay after it. Both restart when `callBefore` passes.
        let mut schedule = HashMap::new();
        loop {
            let (previous, mut next) = (std::mem::take(&mut schedule), Some(list.clone()));
            while let Some(path) = next {
                let mut page: Page = self.session.request(Method::GET, &path, ()).await?;
                let (now, is_empty) = (Instant::now(), page.operations.is_empty());
                page.operations.retain(|operation| {
                    let key = (operation.id.clone(), operation.fence, operation.may_be_running());
                    let (at, delay) = previous.get(&key).copied().unwrap_or((now, BUSY_INTERVAL));
                    schedule.insert(
                        key,
                        if at <= now { (now + delay, MAX_BACKOFF.min(delay * 2)) } else { (at, delay) },
                    );
                    at <= now
                });
                stream::iter(page.operations.into_iter().map(Ok))
                    .try_for_each_concurrent(subscription.options.concurrency, |operation| {
                        self.resolve(operation)
                    })
                    .await?;
                if !is_empty {
                    sleep(Duration::from_millis(100)).await; // limits the load of a long list on the daemon
                }
                next = page.next.map(|after| format!("{list}&after={}", escape(&after)));
            }
            let _ = timeout(if schedule.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL }, wake.notified())
                .await;
        }
    }

    async fn resolve(&self, operation: Operation) -> Result<(), Error> {
        let outcome = self.decide(&operation).await.unwrap_or_else(|error| {
            tracing::warn!(operation = operation.id, ?error, "the lookup failed and will be repeated");
            None
        });
        let Some(outcome) = outcome else { return Ok(()) };
        let happened = matches!(outcome, Outcome::Happened(_));
        let step = operation.step(Action::Reconcile {
            attempt_id: operation.attempt.as_ref().map(|attempt| attempt.id.clone()),
            reconciler: if self.terms.owner.is_empty() { "lookup" } else { &self.terms.owner }.to_owned(),
            outcome,
        });
        for result in self.session.steps(&[step]).await? {
            if result.success {
                tracing::info!(operation = operation.id, happened, "reconciled");
            } else if happened || !LOST_RACE.contains(&result.code.as_str()) {
                tracing::warn!(operation = operation.id, error = result.error, "reconcile was rejected");
            }
        }
        Ok(())
    }

    async fn decide(&self, operation: &Operation) -> Result<Option<Outcome>, BoxError> {
        let lookup = async { (self.lookup)(operation.provider_key.clone()).await };
        Ok(match call(self.terms.timeout, lookup).await?? {
            Some(result) => Some(Outcome::Happened(self.terms.evidence(result)?)),
            // `operation` was read before the lookup, so absence counts only if the lookup started after `callBefore`.
            None if operation.may_be_running() => None,
            None if self.needs_operator(operation) => {
                tracing::warn!(
                    operation = operation.id,
                    "not found, but it may have happened; reconcile it manually"
                );
                None
            }
            None => Some(Outcome::DidNotHappen { reason: self.terms.reason("the lookup found no result") }),
        })
    }

    fn needs_operator(&self, operation: &Operation) -> bool {
        let Some(attempt) = &operation.attempt else { return true };
        !operation.anomalies.is_empty()
            || OPERATOR_REASONS.iter().any(|reason| operation.reason.starts_with(reason))
            || self
                .terms
                .key_lifetime
                .is_some_and(|lifetime| attempt.age_at(jiff::Timestamp::now()) > Some(lifetime))
    }
}
