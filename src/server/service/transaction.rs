//! Commits pushes, acks, evidence steps and riders atomically, and validates the `positions` of a transaction.
//!
//! It also recognizes the resend of a transaction whose first attempt timed out and then committed. The resend
//! conflicts with the first attempt and rolls back, although the caller's work is done. The pending result of a
//! timed-out attempt is therefore kept, and replaces one such rollback.
//!
//! This changes only the response, never what is stored. The list is bounded and in memory; when an attempt is not in
//! it, the rollback's text says that an earlier attempt may have committed.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::MutexGuard;
use std::time::Duration;

use comb_broker::auth::QueueScope;
use comb_broker::delivery::CursorPosition;
pub(crate) use comb_broker::delivery::PositionError;
use comb_broker::evidence::RepeatAttempts;
use comb_broker::protocol::{BrokerError, Reference, RollbackReason, StepRequest, TransactionAck};
pub(crate) use comb_broker::protocol::{Transaction, TransactionReply};
pub(crate) use comb_broker::riders::{RiderRejection, RiderResults, Riders};
use comb_broker::riders::{RiderReply, RiderTransaction};
use comb_storage::format::sha256;
use comb_storage::sync::Mutex;
use comb_storage::types::{DEFAULT_PARTITION, LeaseId, Offset, QUEUE_MODE_GROUP};
use hashbrown::HashSet;
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};

use super::ack::{AckSource, RetryAfter};
use super::batch::{Place, PushBatch};
use super::json::{Count, Text, envelope, from_text, given};
use super::names::check_names;
use super::{Error, Service};

const POSITIONS_MAX: usize = 16_384;
const METADATA_BYTES_MAX: usize = 4096;

/// Maximum estimated memory of all kept attempts. The oldest are dropped first.
const MAX_BYTES: usize = 8 << 20;
/// Estimated memory of an attempt without its results, and of one result.
const ATTEMPT_BYTES: usize = 1024;
const RESULT_BYTES: usize = 128;
/// Estimated memory of a stored row that the result of a rider keeps alive.
const ROW_BYTES: usize = 16 << 10;
/// After this time, an identical request is no longer taken for a resend.
const MAX_AGE: Duration = Duration::from_secs(600);
/// A commit is published no later than the rollback that it causes, so this covers only the hand-over between tasks.
const HAND_OVER: Duration = Duration::from_millis(500);

/// Collects and validates the parts of a transaction.
pub(crate) struct TransactionBatch<'a> {
    service: &'a Service,
    pub(crate) pushes: PushBatch<'a>,
    pub(crate) steps: Vec<StepRequest>,
    /// Leases that must be live at the commit.
    pub(crate) required: Vec<Reference<LeaseId>>,
    acks: Vec<TransactionAck>,
    delays: Vec<Option<RetryAfter>>,
}

impl<'a> TransactionBatch<'a> {
    pub(crate) fn new(service: &'a Service) -> Result<TransactionBatch<'a>, Error> {
        let pushes = PushBatch::new(service.handle()?, &service.config.limits);
        Ok(TransactionBatch {
            service,
            pushes,
            steps: Vec::new(),
            required: Vec::new(),
            acks: Vec::new(),
            delays: Vec::new(),
        })
    }

    /// Adds an ack. `at` is the prefix of error messages.
    pub(crate) fn ack(
        &mut self,
        group: &str,
        ack: &impl AckSource,
        at: std::fmt::Arguments<'_>,
    ) -> Result<(), Error> {
        let limits = &self.service.config.limits;
        check_names("", "", group, limits.name_bytes)?;
        let (delay, item) = (ack.retry_after()?, ack.item(self.service, at)?);
        self.delays.push(delay);
        self.acks.push(TransactionAck { group: group.to_owned(), item });
        Ok(())
    }

    /// Runs the transaction, and returns its result and the places of its pushes.
    ///
    /// `identity` is equal for a transaction and its resend. If this one rolls back because an identical one timed out and then
    /// committed, the result and the ids are those of the earlier one.
    pub(crate) async fn commit<I: AsRef<[u8]>>(
        self,
        riders: Riders,
        identity: impl FnOnce() -> I,
    ) -> Result<(RiderReply, Vec<Place<'a>>), Error> {
        let TransactionBatch { service, pushes, mut steps, required, acks, delays } = self;
        service.check_decisions(&mut steps).await?;
        if !riders.timers.is_empty() {
            Box::pin(service.compare_delayed(&riders.timers)).await?;
        }
        // The result of a timed-out attempt goes only to a caller with the same scope.
        let scope = service.scope();
        let (pushes, mut places) = pushes.finish();
        let results = acks.len() + places.len() + steps.len() + riders.count();
        if results == 0 {
            return Err(Error::bad_request(
                "the transaction is empty: it needs a push, an ack, a step, or an entry in kv, timers or positions",
            ));
        }
        let result_bytes = result_bytes(results, &riders);
        let (handle, mut transaction) =
            (service.handle()?.clone(), Transaction { acks, pushes, required, steps });
        let mut outcome: Outcome = if riders.count() == 0 && !riders.is_split {
            Box::pin(async move { Ok(Ok((handle.transact(transaction, &delays).await?, None))) })
        } else {
            handle.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
            let attempts = RepeatAttempts::among(&transaction.steps);
            let task = RiderTransaction::new(transaction, &delays, riders);
            Box::pin(async move { handle.run_with_attempts(task, attempts).await })
        };
        let reply = match service.timed(&service.meters().requests.ack_us, &mut outcome).await {
            Err(error) if error.is_timeout() => {
                let push_ids = places.iter().map(|place| place.transaction_id.to_string()).collect();
                service.timed_out.keep(scope, identity().as_ref(), outcome, result_bytes, push_ids);
                return Err(error);
            }
            reply => reply?,
        };
        if let Ok((_, Some(results))) = &reply {
            if results.misses_partitions {
                super::ignored::hint(
                    "partition",
                    "of a position does not exist, so no cursor has moved there; check its spelling. Without one, a position means \"Default\"",
                );
            }
            for (queue, name) in &results.new_groups {
                // The transaction has committed, so a failed check must not fail it.
                if let Ok(found) = Box::pin(service.find_group(queue, name)).await {
                    super::groups::warn_of_new_group("consumerGroup", name, &found.others);
                }
            }
        }
        if !matches!(reply, Ok((TransactionReply::Committed { .. }, _)))
            && let Some((committed, push_ids)) =
                service.timed_out.take_committed(scope, identity().as_ref()).await
        {
            for (place, id) in places.iter_mut().zip(push_ids) {
                place.transaction_id = id.into();
            }
            return Ok((committed, places));
        }
        Ok((reply, places))
    }
}

/// The code that callers see for a rollback.
pub(crate) fn rollback_code(reason: RollbackReason) -> &'static str {
    match reason {
        RollbackReason::Duplicate => "duplicate",
        RollbackReason::RejectedAck => "rejected_ack",
        RollbackReason::RejectedStep => "rejected_step",
        RollbackReason::TooLarge => "too_large",
    }
}

envelope!(
    /// Moves the cursor of a consumer group in one partition, and ends its lease there. It is applied after the
    /// transaction's acks, resets the retry count, and is audited as `group.seek`. `offset` can be at most the end of
    /// the partition before this transaction, and an expired one means the oldest retained message. Under a contract
    /// it moves forward no further than the transaction's acks do. `metadata` stays until the next position; only
    /// `combctl dump` shows it.
    strict PositionOperation {
        /// An existing queue.
        "queue" queue: Text<'a> [required] => {"minLength": 1},
        /// The consumer group, which is registered if it is new.
        "consumerGroup" group: Text<'a> [required] => {"minLength": 1},
        /// The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// The next offset to deliver. Null returns to the start of the group's subscription.
        "offset" offset: Option<Count> [required],
        /// Up to 4,096 bytes that are stored with the cursor.
        "metadata" metadata: Option<Text<'a>>,
        /// Where a new group starts in other partitions: `all` (default) or `new`.
        "subscriptionMode" mode: Option<Text<'a>>,
    }
);

fn position(raw: &RawValue) -> Result<CursorPosition, String> {
    let sent: PositionOperation<'_> = from_text(raw.get(), usize::MAX).map_err(|error| error.to_string())?;
    let required = |text: Option<Text<'_>>, name| {
        text.map(|text| text.0.into_owned())
            .filter(|text| !text.is_empty())
            .ok_or_else(|| format!("{name} is required"))
    };
    let (queue, group) = (required(sent.queue, "queue")?, required(sent.group, "consumerGroup")?);
    let next =
        sent.offset.ok_or("offset is required; null resets the position")?.map(|Count(next)| Offset(next));
    let metadata = given(&sent.metadata).filter(|_| next.is_some());
    if metadata.is_some_and(|text| text.len() > METADATA_BYTES_MAX) {
        return Err(format!("metadata exceeds {METADATA_BYTES_MAX} bytes"));
    }
    let only_new = match given(&sent.mode) {
        None | Some("all") => false,
        Some("new") => group != QUEUE_MODE_GROUP,
        Some(_) => return Err("subscriptionMode must be all or new".to_owned()),
    };
    let partition = given(&sent.partition).unwrap_or(DEFAULT_PARTITION).to_owned();
    Ok(CursorPosition { queue, group, partition, next, metadata: metadata.map(str::to_owned), only_new })
}

impl Service {
    pub(crate) fn positions(&self, list: &[&RawValue]) -> Result<Vec<CursorPosition>, Error> {
        if list.len() > POSITIONS_MAX {
            return Err(Error::bad_request(format!(
                "positions has too many entries, the maximum is {POSITIONS_MAX}"
            )));
        }
        let invalid = |index, why: &str| Error::bad_request(format!("positions[{index}]: {why}"));
        let parsed =
            list.iter().enumerate().map(|(index, raw)| position(raw).map_err(|why| invalid(index, &why)));
        let positions = parsed.collect::<Result<Vec<_>, _>>()?;
        let mut seen = HashSet::with_capacity(positions.len());
        for (index, CursorPosition { queue, group, partition, .. }) in positions.iter().enumerate() {
            self.check_queue(queue)?;
            check_names(queue, partition, group, self.config.limits.name_bytes)?;
            if !seen.insert((queue, group, partition)) {
                return Err(invalid(
                    index,
                    "an earlier entry names the same queue, consumerGroup and partition",
                ));
            }
        }
        drop(seen);
        Ok(positions)
    }
}

/// The result of a transaction that was submitted to storage.
pub(super) type Outcome = Pin<Box<dyn Future<Output = Result<RiderReply, BrokerError>> + Send>>;

struct Attempt {
    digest: [u8; 32],
    timed_out: Instant,
    bytes: usize,
    outcome: Outcome,
    push_ids: Vec<String>,
}

/// Transactions that were answered with a timeout, oldest first.
#[derive(Default)]
pub(super) struct TimedOutTransactions(Mutex<VecDeque<Attempt>>);

/// Estimates the memory of a transaction's results.
fn result_bytes(results: usize, riders: &Riders) -> usize {
    let timers = riders
        .timers
        .iter()
        .map(|op| op.schedule.as_ref().map_or(ROW_BYTES, |new| new.message.entries.len()));
    results * RESULT_BYTES + riders.kv.len() * ROW_BYTES + timers.sum::<usize>()
}

fn digest(scope: Option<&QueueScope>, body: &[u8]) -> [u8; 32] {
    sha256(&[format!("{:?}", scope.map(QueueScope::patterns)).as_bytes(), body])
}

impl TimedOutTransactions {
    /// Keeps an attempt whose results take this much memory. `push_ids` are the transaction ids of its pushes: generated ones differ
    /// between attempts.
    pub(super) fn keep(
        &self,
        scope: Option<&QueueScope>,
        body: &[u8],
        outcome: Outcome,
        result_bytes: usize,
        push_ids: Vec<String>,
    ) {
        let bytes = ATTEMPT_BYTES + result_bytes + push_ids.iter().map(String::len).sum::<usize>();
        if bytes > MAX_BYTES {
            return;
        }
        let digest = digest(scope, body);
        let mut attempts = self.recent();
        attempts.push_back(Attempt { digest, timed_out: Instant::now(), bytes, outcome, push_ids });
        let mut total: usize = attempts.iter().map(|attempt| attempt.bytes).sum();
        while total > MAX_BYTES
            && let Some(oldest) = attempts.pop_front()
        {
            total -= oldest.bytes;
        }
    }

    /// Takes the result and the push ids of an attempt with the same body that committed.
    async fn take_committed(
        &self,
        scope: Option<&QueueScope>,
        body: &[u8],
    ) -> Option<(RiderReply, Vec<String>)> {
        if self.recent().is_empty() {
            return None;
        }
        let (digest, deadline) = (digest(scope, body), Instant::now() + HAND_OVER);
        loop {
            let attempt = self.take(digest)?;
            if let Ok(Ok(reply @ Ok((TransactionReply::Committed { .. }, _)))) =
                timeout_at(deadline, attempt.outcome).await
            {
                return Some((reply, attempt.push_ids));
            }
        }
    }

    fn take(&self, digest: [u8; 32]) -> Option<Attempt> {
        let mut attempts = self.recent();
        let index = attempts.iter().position(|attempt| attempt.digest == digest)?;
        attempts.remove(index)
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<Attempt>> {
        let mut attempts = self.0.lock();
        while attempts.front().is_some_and(|attempt| attempt.timed_out.elapsed() > MAX_AGE) {
            attempts.pop_front();
        }
        attempts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_attempt_is_dropped_at_the_memory_limit() {
        let kept = TimedOutTransactions::default();
        for body in [b"old", b"new"] {
            let reply = TransactionReply::Committed { acks: vec![], pushes: vec![], steps: vec![] };
            let result = Ok((reply, None));
            kept.keep(None, body, Box::pin(async { Ok(result) }), MAX_BYTES / 2, vec![]);
        }
        assert!(kept.take_committed(None, b"old").await.is_none());
        assert!(kept.take_committed(None, b"new").await.is_some());
    }
}
