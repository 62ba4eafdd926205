//! Resolves unknown outcomes with an effect's lookup function, and looks for double effects after repeated attempts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::call::Call;
use crate::contract::Terms;
use crate::error::{BoxError, Error, describe};
use crate::host::Aborted;
use crate::ledger::{Ledger, message_of};
use crate::message::{Action, Delivery, Evidence, Operation, time_between};
use crate::subscription::{MAX_BACKOFF, Session, Subscription, log_rejected};
use crate::transport::escape;

pub(crate) type Lookup = dyn Fn(String) -> BoxFuture<'static, Result<Vec<String>, BoxError>> + Send + Sync;

pub(crate) const INVALID_RESULT: &str = "invalid_result: the handler returned no usable result id";
/// With these reasons the effect may exist although the provider does not know the key.
const OPERATOR_REASONS: [&str; 4] =
    ["invalid_result", "ack_without_evidence", "evidence_expired", "provider_window_expired"];
/// Another worker or an operator decided first.
const LOST_RACE: [&str; 8] = [
    "not_unknown",
    "stale_attempt",
    "stale_fence",
    "attempt_open",
    "effect_exists",
    "terminal",
    "lookup_claimed",
    "too_early",
];
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const RECHECK_PERIOD: Duration = Duration::from_secs(900);
const MAX_RESULTS: usize = 32;

/// Whether the record has a sign of the effect that an empty lookup cannot refute.
pub(crate) fn may_exist_unseen(operation: &Operation) -> bool {
    operation.attempt.is_none()
        || operation.held
        || !operation.anomalies.is_empty()
        || OPERATOR_REASONS.iter().any(|reason| operation.reason.starts_with(reason))
}

/// The lookups of one operation.
#[derive(Clone, Copy)]
struct Schedule {
    due: Instant,
    delay: Duration,
}

pub(crate) struct Reconciler<'a> {
    pub(crate) session: &'a Session,
    pub(crate) terms: &'a Terms,
    pub(crate) ledger: &'a Ledger,
    pub(crate) lookup: &'a Arc<Lookup>,
    /// Names this worker in its claims.
    pub(crate) id: &'a str,
}

impl Reconciler<'_> {
    /// Looks up the operations that `query` lists, for as long as it lists them.
    pub(crate) async fn watch(&self, query: &str, wake: &Notify) -> Result<(), Error> {
        // An operation's schedule restarts when `callBefore` passes, and when it is released.
        let mut schedules = HashMap::new();
        let shards = self.session.placement.shards.len();
        let concurrency = self.session.subscription().options.concurrency.div_ceil(shards);
        loop {
            let (previous, mut next) = (std::mem::take(&mut schedules), Some(query.to_owned()));
            while let Some(page) = next {
                let page = self.ledger.page(self.session, &page).await?;
                let (now, is_empty, mut due) = (Instant::now(), page.operations.is_empty(), Vec::new());
                for operation in page.operations {
                    let key =
                        (operation.id.clone(), operation.fence, operation.may_be_running(), operation.held);
                    let first = Schedule { due: now, delay: Duration::ZERO };
                    let mut schedule = previous.get(&key).copied().unwrap_or(first);
                    if schedule.due <= now {
                        schedule.delay = (schedule.delay * 2).clamp(BUSY_INTERVAL, MAX_BACKOFF);
                        schedule.due = now + schedule.delay;
                        due.push(Ok((operation, schedule)));
                    }
                    schedules.insert(key, schedule);
                }
                stream::iter(due)
                    .try_for_each_concurrent(concurrency, |(operation, schedule)| {
                        self.resolve(operation, schedule)
                    })
                    .await?;
                if !is_empty {
                    sleep(Duration::from_millis(100)).await; // limits the load of a long list on the daemon
                }
                next = page.next.map(|after| format!("{query}&after={}", escape(&after)));
            }
            let interval = if schedules.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL };
            let _ = timeout(interval, wake.notified()).await;
        }
    }

    /// Keeps other workers from looking up the operation. Returns its record, or `None` if another worker has it.
    async fn claim(
        &self,
        operation: &Operation,
        duration: Duration,
        finished: bool,
    ) -> Result<Option<Operation>, Error> {
        let step = self.ledger.marked(operation.unowned_step(Action::Lookup {
            lookup_id: self.id.to_owned(),
            seconds: duration.as_secs(),
            attempt_seconds: self.terms.attempt_seconds,
            finished,
        }));
        let Some(result) = self.session.steps(&[step]).await?.pop() else { return Ok(None) };
        if !LOST_RACE.contains(&result.code.as_str()) {
            log_rejected(&operation.id, &result);
        }
        Ok(result.operation.filter(|_| result.success))
    }

    async fn resolve(&self, listed: Operation, schedule: Schedule) -> Result<(), Error> {
        let held = Duration::from_secs(self.terms.timeout.as_secs() + 3);
        let Some(operation) = self.claim(&listed, held, false).await? else { return Ok(()) };
        // Absence counts only if the lookup starts after `callBefore`.
        let is_early = operation.may_be_running();
        if let Some(found) = self.look(&operation, None).await {
            let exists = !found.is_empty();
            self.record(&operation, found).await?;
            if operation.state != "effect_indeterminate" {
                let age = time_between(&operation.effect_at, &operation.lookup_until);
                if !is_early && age >= Some(RECHECK_PERIOD + held) {
                    return self.claim(&operation, BUSY_INTERVAL, true).await.map(drop);
                }
            } else if exists || (!is_early && self.conclude_absent(&operation).await?) {
                return Ok(());
            }
        }
        self.claim(&operation, schedule.delay, false).await?; // all workers share the backoff
        Ok(())
    }

    /// The evidence that the lookup finds, or `None` if it fails.
    pub(crate) async fn look(
        &self,
        operation: &Operation,
        delivered: Option<&Delivery>,
    ) -> Option<Vec<Evidence>> {
        let found = async {
            let (lookup, key) = (Arc::clone(self.lookup), operation.provider_key.clone());
            let stored = if delivered.is_none() { message_of(self.session, operation).await? } else { None };
            let mut call = Call::new(delivered.or(stored.as_ref()), self.terms.timeout);
            call.attempt = 1;
            // One that has blocked beyond its timeout may have given up, and its claim has ended.
            let lookup = async move { (lookup(key).await, Call::current().remaining()) };
            let (results, remaining) = call.run(self.session, "lookup", lookup).await?;
            if remaining == Some(Duration::ZERO) {
                return Err(Aborted::TimedOut.into());
            }
            let results = results?.into_iter().take(MAX_RESULTS);
            results
                .map(|result| self.terms.evidence(result).map_err(BoxError::from))
                .collect::<Result<_, _>>()
        };
        let log = |error: BoxError| {
            let (queue, error) = (&self.session.placement.queue, describe(&error));
            tracing::warn!(queue, operation = operation.id, error, "the lookup failed and will be repeated");
        };
        found.await.map_err(log).ok()
    }

    fn name(&self) -> String {
        if self.terms.owner.is_empty() { "lookup" } else { &self.terms.owner }.to_owned()
    }

    /// Records the results that the ledger lacks. Returns the operation if there were any.
    pub(crate) async fn record(
        &self,
        operation: &Operation,
        mut found: Vec<Evidence>,
    ) -> Result<Option<Operation>, Error> {
        let is_open =
            matches!(operation.state.as_str(), "effect_indeterminate" | "reserved" | "pending_effect");
        if !(is_open || operation.failure_step_due) {
            let known = || operation.evidence.iter().chain(&operation.anomalies);
            found.retain(|evidence| known().all(|known| known.result_id != evidence.result_id));
        }
        if found.is_empty() {
            return Ok(None);
        }
        let step = |evidence| operation.unowned_step(Action::Found { reconciler: self.name(), evidence });
        let steps: Vec<_> = found.into_iter().map(|each| self.ledger.marked(step(each))).collect();
        let mut results = self.session.steps(&steps).await?;
        results.iter().for_each(|result| log_rejected(&operation.id, result));
        let Some(result) = results.pop() else { return Ok(None) };
        if result.operation.as_ref().is_some_and(|operation| operation.verdict == "double_effect") {
            tracing::error!(operation = operation.id, "double effect; compensate it, and raise grace");
        } else if result.success {
            tracing::info!(operation = operation.id, happened = true, "reconciled");
        }
        Ok(result.operation)
    }

    async fn conclude_absent(&self, operation: &Operation) -> Result<bool, Error> {
        let mut is_held = operation.held;
        if !may_exist_unseen(operation) {
            let step = operation.step(Action::Reconcile {
                attempt_id: operation.attempt.as_ref().map(|attempt| attempt.id.clone()),
                reconciler: self.name(),
                outcome: "did_not_happen",
                reason: self.terms.reason("the lookup found no result"),
                lookup_id: self.id.to_owned(),
            });
            for result in self.session.steps(&[step]).await? {
                if result.success {
                    tracing::info!(operation = operation.id, happened = false, "reconciled");
                }
                if result.success || LOST_RACE.contains(&result.code.as_str()) {
                    return Ok(result.success);
                }
                is_held = result.code == "held_after_restore";
                if !is_held {
                    log_rejected(&operation.id, &result);
                }
            }
        }
        if is_held {
            // A restore can hold thousands of operations, so one warning stands for all.
            let Subscription { queue, group, .. } = self.session.subscription();
            self.session.transport.warn_once(&format!(
                "the group {group:?} of {queue:?} has operations that are held after a restore and that the lookup does \
                 not find; terminate those that must not run, then run `combctl contracts release`"
            ));
        } else {
            tracing::warn!(
                operation = operation.id,
                "not found, but it may have happened; reconcile it manually"
            );
        }
        Ok(false)
    }
}
