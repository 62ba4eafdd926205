//! Runs an effect: records the attempt, calls the handler, records what is known of the outcome, and commits locally.

use std::future::ready;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use crate::breaker::Breaker;
use crate::call::Call;
use crate::contract::{Terms, describe_effect};
use crate::effect::{CallResult, Effect};
use crate::error::{BoxError, EffectError, Error, Failure, NoEffect, describe};
use crate::host::Aborted;
use crate::ledger::Ledger;
use crate::message::{Ack, Action, Delivery, Operation, Status, time_between};
use crate::pool::{self, Prepared};
use crate::reconciler::{INVALID_RESULT, Reconciler};
use crate::subscription::{Batch, Flow, Handler, Options, Session, Subscription, Tasks};
use crate::suspension::suspension;
use crate::telemetry::Span;
use crate::transport::segment;

const CONTENTION_DELAY: Duration = Duration::from_millis(500);

fn later(message: &Delivery) -> Ack {
    message.ack(Status::Retry).delay(Some(CONTENTION_DELAY))
}

/// Runs an effect on one shard, which has its own ledger and contract. All shards share the breaker.
pub(crate) struct EffectRunner {
    effect: Arc<Effect>,
    shard: u8,
    terms: Arc<Terms>,
    ledger: Arc<Ledger>,
    breaker: Arc<Breaker>,
    lookup_id: String,
    unknown_recorded: Notify,
    /// Results from [`Call::record`]. A batch that is dropped unsent logs its result.
    late: mpsc::UnboundedSender<Batch>,
}

impl EffectRunner {
    pub(crate) fn spawn(mut effect: Effect, session: Session, tasks: &mut Tasks) {
        effect.subscription.effect = Some(describe_effect(&effect));
        // After a restore, the daemon holds the new work of an effect that could neither look for a result nor repeat it.
        let is_blind = effect.lookup.is_none() && !effect.requirements.repeatable;
        effect.subscription.parameters =
            if is_blind { "&reserve=true&lookup=false" } else { "&reserve=true" };
        let subscription = effect.subscription.clone();
        let breaker = Arc::new(Breaker::new(subscription.queue.clone(), effect.pause_after));
        let effect = Arc::new(effect);
        let prepare = move |session, granted| {
            ready(Self::prepare(Arc::clone(&effect), Arc::clone(&breaker), session, granted))
        };
        pool::spawn(subscription, prepare, session, tasks);
    }

    /// Sends late results and runs the lookups.
    async fn maintain(
        self: Arc<Self>,
        session: Session,
        mut late: mpsc::UnboundedReceiver<Batch>,
    ) -> Result<(), Error> {
        let send_late = async {
            while let Some(mut batch) = late.recv().await {
                batch.flush(&session).await?;
            }
            Ok(())
        };
        let reconciler = self.reconciler(&session);
        let resolve = async {
            let Some(reconciler) = &reconciler else { return Ok(()) };
            reconciler.watch("state=effect_indeterminate", &self.unknown_recorded).await
        };
        let recheck = async {
            let Some(reconciler) = &reconciler else { return Ok(()) };
            reconciler.watch("awaiting=recheck", &Notify::new()).await
        };
        let all = futures_util::future::try_join3(send_late, resolve, recheck);
        session.until_stopped(all).await.transpose().map(drop)
    }

    fn prepare(
        effect: Arc<Effect>,
        breaker: Arc<Breaker>,
        session: Session,
        granted: Value,
    ) -> Result<Prepared<Self>, Error> {
        let (Effect { subscription, requirements, .. }, shard) = (&*effect, session.placement.shard);
        let ledger = Arc::new(Ledger::new(subscription, effect.confirmed.is_some(), effect.failed.is_some()));
        let terms = Arc::new(Terms::new(requirements, granted)?);
        let lookup_id = terms.reason(&uuid::Uuid::new_v4().simple().to_string());
        let ((late, results), unknown_recorded) = (mpsc::unbounded_channel(), Notify::new());
        let runner = Arc::new(EffectRunner {
            effect,
            shard,
            terms,
            ledger,
            breaker,
            lookup_id,
            unknown_recorded,
            late,
        });
        Ok((Arc::clone(&runner), Box::pin(runner.maintain(session, results))))
    }

    fn reconciler<'a>(&'a self, session: &'a Session) -> Option<Reconciler<'a>> {
        Some(Reconciler {
            session,
            terms: &self.terms,
            ledger: &self.ledger,
            lookup: self.effect.lookup.as_ref()?,
            id: &self.lookup_id,
        })
    }

    /// If attempts are optional, releasing a partition would put its waiting messages in doubt.
    fn can_release(&self) -> bool {
        self.terms.requires_attempt
    }

    /// Logs the failure of a `confirmed` or `failed` step, and returns the ack that repeats it.
    fn step_failed(&self, step: &str, message: &Delivery, error: &BoxError) -> Ack {
        let (reason, delay) = (format!("the {step} step failed"), self.options().delay_for(message));
        let summary = format!("{reason} and will be repeated");
        message.log_failure(message.delivery_attempt, &describe(error), &summary);
        message.ack(Status::Failed).reason(&reason).delay(delay)
    }

    fn options(&self) -> &Options {
        &self.effect.subscription.options
    }

    /// A delay that keeps a repeated failure from becoming a busy loop. It is short, because the count of
    /// deliveries includes those that were returned.
    fn pause(&self, message: &Delivery) -> Duration {
        let delay = self.options().repeat_delay(message);
        if delay.is_zero() { Duration::from_secs(1) } else { delay.min(Duration::from_secs(10)) }
    }

    /// The time to wait if an attempt was declared absent sooner than this worker would have done.
    fn remaining_grace(&self, record: &Operation) -> Option<Duration> {
        let absent = "reconciled_did_not_happen";
        let last = record.history.iter().rfind(|row| row.event == absent || row.event == "attempted")?;
        let age = time_between(&record.attempt.as_ref()?.opened_at, &record.reserved_at)?;
        (self.terms.timeout + self.terms.grace).checked_sub(age).filter(|_| last.event == absent)
    }

    /// Looks for an earlier result after a restore, or before the attempt in the record `repeated` is repeated.
    /// Returns `None` if the attempt or the `failed` step may follow.
    async fn look_first(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
        repeated: Option<&Operation>,
    ) -> Result<Option<Flow>, Error> {
        let period = operation.lookup_first;
        if period.is_none() && repeated.is_none() {
            return Ok(None);
        }
        let Some(reconciler) = self.reconciler(session) else { return Ok(None) };
        // A crash in the lookup must neither lose the previous result nor count against its message.
        if !batch.steps.is_empty() && !batch.flush(session).await?.iter().all(|result| result.success) {
            return Ok(Some(batch.end_with(later(message))));
        }
        if self.terms.requires_progress && operation.owner_token.is_some() {
            batch.heartbeat.send_replace(Some(operation.step(Action::Heartbeat)));
        }
        let record = repeated.unwrap_or(operation);
        let mut remaining = repeated.and_then(|record| self.remaining_grace(record));
        if remaining.is_none()
            && let Some(found) = batch.report_during(session, reconciler.look(record, Some(message))).await
        {
            if found.is_empty() {
                // A call that began just before the restore can stay invisible for this long.
                let lag = self.terms.timeout + self.terms.grace;
                remaining = period
                    .map(|period| lag.saturating_sub(Duration::from_secs(period.seconds_since_restore)))
                    .filter(|remaining| !remaining.is_zero());
                if remaining.is_none() && !session.is_stopping() {
                    return Ok(None);
                }
            } else if let Some(record) =
                reconciler.record(record, found).await?.filter(Operation::is_confirmed)
            {
                if period.is_none() {
                    tracing::warn!(
                        operation = record.id,
                        "the lookup found its result only after grace; raise grace"
                    );
                }
                return Ok(Some(self.commit(session, batch, message, &record).await));
            }
        }
        let minimum = Duration::from_secs(period.is_some().into());
        let delay = remaining.unwrap_or_else(|| self.pause(message)).max(minimum);
        Ok(Some(batch.end_with(message.ack(Status::Retry).delay(Some(delay)))))
    }

    async fn run_confirmed(
        &self,
        session: &Session,
        message: &Delivery,
        record: &Operation,
    ) -> Result<(), BoxError> {
        let missing = "the operation requires a local commit; register a confirmed step";
        let confirmed = self.effect.confirmed.as_ref().ok_or(missing)?;
        let result_id = record.evidence.as_ref().map(|known| known.result_id.clone()).unwrap_or_default();
        let work = confirmed(message, result_id).map_err(|_| "cannot decode the payload")?;
        let span = Span::step("confirm", message, &self.effect.subscription.group);
        let mut call = Call::new(Some(message), self.terms.timeout);
        call.is_in_doubt = record.step_in_doubt;
        call.run_in(session, ("confirmed step", span), None, |_| "Error", work).await?
    }

    /// Runs the `confirmed` step of a confirmed operation if it is due.
    async fn commit(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        record: &Operation,
    ) -> Flow {
        let is_due = record.local_commit_required || (self.ledger.commits && record.state != "acknowledged");
        if is_due && record.local_committed_at.is_none() {
            let step = self.run_confirmed(session, message, record);
            if let Err(error) = batch.report_during(session, step).await {
                let ack = self.step_failed("confirmed", message, &error);
                if record.local_commit_required {
                    return batch.end_with(ack);
                }
                // It was confirmed before the step was registered, so the daemon accepts no failure for it.
                session.until_stopped(sleep(self.pause(message))).await;
                return Flow::EndBatch;
            }
            batch.steps.push(record.unowned_step(Action::Commit));
        }
        batch.confirmed.insert(record.id.clone());
        Flow::Completed
    }

    /// The ack that takes the place of a `confirmed` or `failed` step, if that is suspended.
    async fn before_step(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
    ) -> Result<Option<Ack>, Error> {
        // A crash in this step must not count against the previous message.
        if !batch.steps.is_empty() {
            batch.flush(session).await?;
        }
        suspension(session, message, operation, &self.terms, self.options().lease).await
    }

    /// Returns the steps that record the `failed` step.
    async fn run_failed(
        &self,
        session: &Session,
        message: &Delivery,
        operation: &Operation,
    ) -> Result<Vec<Action>, BoxError> {
        let missing = "the operation requires a failure step; register a failed step";
        let failed = self.effect.failed.as_ref().ok_or(missing)?;
        let Ok(work) = failed(message, operation.reason.clone()) else {
            if !operation.reason.starts_with("invalid payload") {
                return Err("cannot decode the payload".into());
            }
            tracing::warn!(
                operation = operation.id,
                "the failed step is skipped, because the payload is invalid"
            );
            let reason = Some(self.terms.reason("skipped: invalid payload"));
            return Ok(vec![Action::Conclude { result_id: None, reason }]);
        };
        let span = Span::step("conclude", message, &self.effect.subscription.group);
        let call = Call::new(Some(message), self.terms.timeout);
        let result = call.run_in(session, ("failed step", span), None, |_| "Error", work).await??;
        // The id of the message itself is no evidence of a compensation.
        let result_id =
            result.filter(|id| id != message.original_id()).and_then(|id| self.terms.evidence(id).ok());
        // If the daemon rejects the result, the second step still records the run.
        let results = result_id.map(|evidence| Some(evidence.result_id)).into_iter().chain([None]);
        Ok(results.map(|result_id| Action::Conclude { result_id, reason: None }).collect())
    }

    /// Handles a message whose `failed` step is due. It is complete if a lookup finds the effect after all.
    async fn fail(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
    ) -> Result<Flow, Error> {
        if let Some(ack) = self.before_step(session, batch, message, operation).await? {
            return Ok(batch.end_with(ack));
        }
        // The step cannot run for an invalid payload, and a lookup that needs the payload would fail forever.
        if operation.lookup_first.is_some()
            && self.effect.failed.as_ref().is_none_or(|failed| failed(message, String::new()).is_ok())
            && let Some(flow) = self.look_first(session, batch, message, operation, None).await?
        {
            return Ok(flow);
        }
        // The daemon dead-letters the message only after `conclude`.
        let ack = match batch.report_during(session, self.run_failed(session, message, operation)).await {
            Ok(actions) => {
                batch.steps.extend(actions.into_iter().map(|action| operation.step(action)));
                message.ack(Status::Failed).reason(&operation.reason)
            }
            Err(error) => self.step_failed("failed", message, &error),
        };
        Ok(batch.end_with(ack))
    }

    /// Calls the handler if that is allowed. After `Completed`, the batch's last step has its result.
    async fn attempt(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
        work: BoxFuture<'static, CallResult>,
    ) -> Result<Flow, Error> {
        let Some(_admission) = self.breaker.admit(&operation.id, &message.partition) else {
            return Ok(batch.end_with(message.hand_back()));
        };
        let Some(mut call) = self.open_attempt(session, batch, message, operation).await? else {
            return Ok(batch.end_with(later(message)));
        };
        let (pending, heartbeat) = (batch.heartbeat.clone(), operation.step(Action::Heartbeat));
        let progress: Arc<dyn Fn() + Send + Sync> =
            Arc::new(move || drop(pending.send_replace(Some(heartbeat.clone()))));
        let fault = session.take_fault(batch, message);
        let ignores_late = self.effect.requirements.handoff || fault.is_some();
        call.progress = Arc::downgrade(&progress);
        call.record = if ignores_late { Arc::new(drop) } else { self.late_recorder(operation) };
        let span = Span::process(message, &self.effect.subscription.group, call.attempt);
        let attempt = call.attempt;
        let call = call.run_in(session, ("handler", span), fault, EffectError::name, work);
        let result = batch.report_during(session, call).await;
        Ok(self.record(batch, message, operation, attempt, result))
    }

    fn late_recorder(&self, operation: &Operation) -> Arc<dyn Fn(String) + Send + Sync> {
        let (terms, late) = (Arc::clone(&self.terms), self.late.clone());
        let owner = self.ledger.marked(operation.step(Action::Heartbeat));
        Arc::new(move |result_id| match terms.evidence(result_id) {
            Ok(evidence) => {
                let (mut batch, mut step) = (Batch::default(), owner.clone());
                step.action = Action::Confirm(evidence);
                batch.steps.push(step);
                let _ = late.send(batch);
            }
            Err(error) => tracing::error!(operation = owner.operation_id, error, "a result is not usable"),
        })
    }

    /// Records the attempt together with the previous result. Returns the call if it may be made.
    async fn open_attempt(
        &self,
        session: &Session,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
    ) -> Result<Option<Call>, Error> {
        if self.effect.requirements.repeatable {
            // If this message keeps killing its worker, the failures must not count against an earlier one.
            if message.delivery_attempt > 1 && !batch.steps.is_empty() {
                batch.flush(session).await?;
            }
            if !batch.may_start(session, message).await {
                return Ok(None);
            }
            // Starting a message is progress, as its attempt would be.
            batch.heartbeat.send_replace(Some(operation.step(Action::Heartbeat)));
            return Ok(Some(Call::new(Some(message), self.terms.timeout)));
        }
        batch.steps.push(self.ledger.marked(operation.step(Action::Attempt {
            attempt_id: operation.own_attempt_id(),
            attempt_seconds: self.terms.attempt_seconds,
        })));
        let sent = Instant::now();
        let results = batch.flush(session).await?;
        let opened = results.last().filter(|result| result.success);
        let Some(Operation { attempt: Some(attempt), attempts, .. }) =
            opened.and_then(|result| result.operation.as_ref())
        else {
            return Ok(None);
        };
        match self.terms.call_timeout(attempt, sent.elapsed()) {
            Some(timeout) if results.iter().all(|result| result.success) => {
                let mut call = Call::new(Some(message), timeout);
                call.attempt = *attempts;
                return Ok(Some(call));
            }
            Some(_) => {}
            None => tracing::warn!(operation = operation.id, "not called, because callBefore is too close"),
        }
        self.deny(batch, operation, "the provider was not called", true);
        Ok(None)
    }

    fn deny(&self, batch: &mut Batch, operation: &Operation, reason: &'static str, attempted: bool) {
        let (attempt_id, reason) = (attempted.then(|| operation.own_attempt_id()), self.terms.reason(reason));
        batch.steps.push(self.ledger.marked(operation.step(Action::Deny { attempt_id, reason })));
    }

    fn record(
        &self,
        batch: &mut Batch,
        message: &Delivery,
        operation: &Operation,
        attempt: u32,
        result: Result<CallResult, Aborted>,
    ) -> Flow {
        let (options, attempted) = (self.options(), !self.effect.requirements.repeatable);
        // The text of an error may contain payload data, so it is logged but not recorded.
        let (reason, error) = match result {
            Ok(Ok(result_id)) => match self.terms.evidence(result_id) {
                Ok(evidence) => {
                    self.breaker.known();
                    let action = match self.effect.requirements.handoff {
                        true => Action::Handoff { reference: evidence.result_id },
                        false => Action::Confirm(evidence),
                    };
                    batch.steps.push(self.ledger.marked(operation.step(action)));
                    return Flow::Completed;
                }
                Err(error) => (INVALID_RESULT.to_owned(), error),
            },
            Ok(Err(EffectError::NoEffect(NoEffect(failure)))) => {
                self.breaker.known();
                if failure.retry_after > Some(Duration::ZERO) && !failure.permanent {
                    let attempt_id = attempted.then(|| operation.own_attempt_id());
                    let reason = self.terms.reason("postponed");
                    batch
                        .steps
                        .push(self.ledger.marked(operation.step(Action::Postpone { attempt_id, reason })));
                    return batch.end_with(message.ack(Status::Retry).delay(failure.retry_after));
                }
                message.log_failure(attempt, &failure.reason, "the call had no effect");
                self.deny(batch, operation, "no effect", attempted);
                return batch.end_with(options.nack(message, &failure));
            }
            Ok(Err(EffectError::Unknown(error))) => {
                ("the handler returned an error".to_owned(), describe(&error))
            }
            Err(Aborted::NotStarted | Aborted::Cancelled) if !attempted => {
                return batch.end_with(message.hand_back());
            }
            Err(Aborted::NotStarted) => {
                self.deny(batch, operation, "the provider was not called", true);
                return batch.end_with(later(message));
            }
            Err(cause) => (cause.to_string(), cause.to_string()),
        };
        message.log_failure(attempt, &error, "the outcome is unknown");
        let resolves_itself = !attempted || self.effect.lookup.is_some();
        self.breaker.unknown(&operation.id, &message.partition, self.shard, resolves_itself);
        if !attempted {
            return batch.end_with(options.nack(message, &Failure::new(reason)));
        }
        let (attempt_id, reason) = (operation.own_attempt_id(), self.terms.reason(&reason));
        batch.steps.push(operation.step(Action::Unknown { attempt_id, reason }));
        if let Some(window) = self.terms.key_lifetime.filter(|_| self.terms.retries_within_window) {
            let delay = options.repeat_delay(message).min(window / 8);
            batch.acks.push(message.ack(Status::Retry).delay(Some(delay)));
        }
        Flow::EndBatch
    }

    async fn process(&self, session: &Session, batch: &mut Batch, message: &Delivery) -> Result<Flow, Error> {
        let Some(operation) = &message.operation else { return Ok(batch.end_with(later(message))) };
        match operation.state.as_str() {
            _ if batch.confirmed.contains(&operation.id) => return Ok(Flow::Completed),
            _ if operation.is_confirmed() => {
                if operation.local_commit_required
                    && operation.local_committed_at.is_none()
                    && let Some(ack) = self.before_step(session, batch, message, operation).await?
                {
                    return Ok(batch.end_with(ack));
                }
                return Ok(self.commit(session, batch, message, operation).await);
            }
            _ if operation.failure_step_due => return self.fail(session, batch, message, operation).await,
            state @ ("conflicting" | "terminal_failure") => {
                tracing::warn!(operation = operation.id, state, "not attempted, because of its state");
                return Ok(batch.end_with(message.ack(Status::Failed).reason(&operation.reason)));
            }
            // In these two states the daemon withholds the message itself, and accepts no ack.
            "attempt_open" | "effect_indeterminate" => return Ok(Flow::EndBatch),
            _ if self.effect.requirements.handoff && operation.handoff.is_some() => {
                return Ok(Flow::Completed);
            }
            _ if operation.owner_token.is_none() => return Ok(batch.end_with(later(message))),
            _ => {}
        }
        if let delay @ Some(_) = self.breaker.deferral(&operation.id, &message.partition) {
            return Ok(batch.end_with(message.ack(Status::Retry).delay(delay)));
        }
        let work = match (self.effect.prepare)(message, operation.provider_key.clone()) {
            Ok(work) => work,
            Err(ack) => {
                self.deny(batch, operation, "invalid payload", false);
                return Ok(batch.end_with(ack));
            }
        };

        // If a decision allowed this attempt, the provider may have shown the earlier one since.
        let mut repeated = None;
        if self.effect.lookup.is_some() && operation.attempt.is_some() {
            let path = format!("/api/v1/operations/{}", operation.id);
            let record: Operation = session.request(Method::GET, &path, ()).await?;
            repeated = Some(record).filter(|record| record.decided_by.is_some());
        }
        if let Some(flow) = self.look_first(session, batch, message, operation, repeated.as_ref()).await? {
            return Ok(flow);
        }
        let repeats = repeated.and_then(|_| self.reconciler(session));

        if self.attempt(session, batch, message, operation, work).await? == Flow::EndBatch {
            return Ok(Flow::EndBatch);
        }
        if repeats.is_none() && !self.ledger.commits {
            batch.confirmed.insert(operation.id.clone());
            return Ok(Flow::Completed);
        }
        // The result is durable before more application code runs.
        let Some(record) = batch.flush(session).await?.pop().and_then(|result| result.operation) else {
            return Ok(Flow::EndBatch);
        };
        if let Some(reconciler) = repeats
            && let Some(found) = batch.report_during(session, reconciler.look(&record, Some(message))).await
        {
            reconciler.record(&record, found).await?;
        }
        Ok(if record.is_confirmed() {
            self.commit(session, batch, message, &record).await
        } else {
            Flow::EndBatch
        })
    }
}

impl Handler for EffectRunner {
    const RESERVES: bool = true;

    fn breaker(&self) -> Option<&Breaker> {
        Some(&self.breaker)
    }

    async fn handle(
        &self,
        session: &Session,
        batch: &mut Batch,
        messages: &[Delivery],
    ) -> Result<Flow, Error> {
        let Some(message) = messages.first() else { return Ok(Flow::EndBatch) };
        match self.process(session, batch, message).await {
            Ok(Flow::Completed) => {
                batch.complete(slice::from_ref(message));
                Ok(Flow::Completed)
            }
            // The daemon was restored after the pop.
            Err(error) if error.has_code("no_such_operation") => Ok(batch.end_with(later(message))),
            result => result,
        }
    }

    fn shares_leases(&self) -> bool {
        // A probe chooses only the first partition of a pop, and progress counts for a whole lease.
        !(self.breaker.is_open() || self.breaker.position() > 0 || self.terms.requires_progress)
            && (self.effect.requirements.repeatable || self.can_release())
    }

    fn release_path(&self, partition: &str) -> Option<String> {
        let Subscription { queue, group, .. } = &self.effect.subscription;
        let (group, queue, partition) = (segment(group), segment(queue), segment(partition));
        self.can_release()
            .then(|| format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/release"))
    }

    fn reported_unknown(&self) {
        // A search has many unknown outcomes, and each wake-up lists all of them.
        if !self.breaker.is_open() {
            self.unknown_recorded.notify_one();
        }
    }
}
