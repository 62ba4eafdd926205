//! Pauses, limits and diagnoses consumer groups.
//!
//! Attempts and permits wait briefly for their group's rate limit, so that a worker at the limit is rarely rejected.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::delivery::controls::status::{
    self, Diagnose, GroupName, ListControlled, ReadStatuses, Reason,
};
use comb_broker::delivery::{ActionOutcome, ActionRejection, ChangeControls, ControlledSteps, TakePermit};
pub(crate) use comb_broker::delivery::{ControlChange, ControlPartition, PartitionAction, TEXT_BYTES};
use comb_broker::evidence::TakeSteps;
use comb_broker::operation::Rejection;
use comb_broker::protocol::{StepRequest, StepVerdict};
use comb_broker::query::{GroupRow, PairRow};
use comb_storage::format::attribute::Limits;
use comb_storage::types::{LeaseId, Offset, PartitionId};
use serde::Serialize;
use serde_json::Number;
use tokio::time::{Instant, sleep};

use super::json::schema::Timestamp;
use super::names::check_names;
use super::{Error, Service};

/// The highest rate and concurrency.
pub(crate) const LIMIT_MAX: u32 = 1_000_000;

pub(crate) const RATE_MIN: f64 = 0.01;

/// Just over one window of the limit. Workers deduct the time of an `attempt` request from that of their call.
const RATE_WAIT_MAX: Duration = Duration::from_millis(1100);

/// Validates new limits.
pub(crate) fn limits(rate: Option<f64>, concurrency: Option<u64>) -> Result<ControlChange, Error> {
    let scaled = |name: &str, value: f64, least: f64, scale: f64| {
        let is_valid = (least..=LIMIT_MAX.into()).contains(&value);
        NonZeroU32::new((value * scale).round() as u32).filter(|_| is_valid).ok_or_else(|| {
            Error::bad_request(format!(
                "{name} must be a number from {least} to {LIMIT_MAX}, or null for no limit; to deliver \
                 nothing, pause the group"
            ))
        })
    };
    Ok(ControlChange::Limits(Limits {
        millirate: rate.map(|rate| scaled("ratePerSecond", rate, RATE_MIN, 1000.0)).transpose()?,
        concurrency: concurrency.map(|count| scaled("concurrency", count as f64, 1.0, 1.0)).transpose()?,
    }))
}

/// Limits across all workers of a consumer group in one queue. Null means unlimited.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupLimits {
    /// Messages delivered per second.
    rate_per_second: Option<Number>,
    /// Partitions leased at once.
    concurrency: Option<u32>,
}

/// The controls and workers of a consumer group in one queue.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupStatus {
    /// False until the group first pops this queue.
    pub(crate) registered: bool,
    pub(crate) paused: bool,
    paused_until: Option<Timestamp>,
    /// The subject of the token that paused it.
    paused_by: Option<String>,
    pause_reason: Option<String>,
    limits: GroupLimits,
    /// Long polls that are waiting.
    waiting_workers: usize,
    /// Null if there was no pop since the last restart or change of leader.
    last_pop_at: Option<Timestamp>,
    #[serde(skip)]
    expires_unread: bool,
}

impl GroupStatus {
    /// Warnings about controls that have no effect, or that can lose messages.
    pub(crate) fn warnings(&self, queue: &str, group: &str) -> Vec<String> {
        let is_limited = self.limits.rate_per_second.is_some() || self.limits.concurrency.is_some();
        let mut warnings = Vec::new();
        if (self.paused || is_limited) && !self.registered {
            warnings.push(format!(
                "group {group:?} does not exist in queue {queue:?}, so this has no effect until a worker pops with that \
                 name; compare it with `combctl groups list`"
            ));
        }
        if self.paused && self.expires_unread {
            warnings.push(format!(
                "the messages of queue {queue:?} keep expiring during the pause; raise retentionSeconds and \
                 maxWaitTimeSeconds if they do not outlast it"
            ));
        }
        warnings
    }
}

fn unless_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

impl From<status::GroupStatus> for GroupStatus {
    fn from(status: status::GroupStatus) -> GroupStatus {
        let (pause, limits) = (status.controls.pause.as_ref(), status.controls.limits);
        let rate_per_second = limits.millirate.map(NonZeroU32::get).and_then(|rate| match rate % 1000 {
            0 => Some((rate / 1000).into()),
            _ => Number::from_f64(f64::from(rate) / 1000.0),
        });
        GroupStatus {
            registered: status.is_registered,
            expires_unread: status.expires_unread,
            paused: pause.is_some(),
            paused_until: pause.and_then(|pause| pause.until).map(Timestamp),
            paused_by: pause.and_then(|pause| unless_empty(&pause.by)),
            pause_reason: pause.and_then(|pause| unless_empty(&pause.reason)),
            limits: GroupLimits { rate_per_second, concurrency: limits.concurrency.map(NonZeroU32::get) },
            waiting_workers: status.waiting,
            last_pop_at: status.last_pop.map(Timestamp),
        }
    }
}

/// A consumer group with a pause, a limit or a stuck partition.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ControlledGroup {
    pub(crate) queue: String,
    pub(crate) consumer_group: String,
    #[serde(flatten)]
    pub(crate) status: GroupStatus,
    pub(crate) stuck_partitions: u64,
    /// The name of one of them.
    pub(crate) stuck_example: Option<String>,
}

/// The worker that holds a lease. After a restart or a change of leader, only the id is known. It is the subject of
/// the worker's token and its address.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseHolder {
    lease_id: String,
    /// The subject of its token.
    subject: Option<String>,
    /// The IP address and port from which it popped.
    address: Option<String>,
}

/// The state of delivery to a consumer group in one partition.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Diagnosis {
    reason: Reason,
    /// Whether a failing message has blocked the partition for long, or will. A first retry that is still running
    /// does not count, and neither does a paused group. A truncated list keeps the failing partitions.
    pub(crate) stuck: bool,
    /// The first unconsumed message.
    head_offset: Option<u64>,
    /// Its deliveries so far.
    attempts: u32,
    /// The message that failed. It is after the head only if a worker left earlier ones unacknowledged.
    failed_offset: Option<u64>,
    /// Its `failed` acks.
    failures: u32,
    expired_leases: u32,
    /// The first 256 bytes of the error in the latest ack. Errors and failure counts are stored until the cursor
    /// passes the message, for up to 100,000 partitions. A contract's `privacy.forbid` applies. An encrypted queue
    /// keeps 100 bytes.
    last_error: Option<String>,
    last_failed_at: Option<Timestamp>,
    /// The end of a backoff or delay.
    next_retry_at: Option<Timestamp>,
    lease_expires_at: Option<Timestamp>,
    lease_holder: Option<LeaseHolder>,
    /// Under a contract: the operation of the first message, or else of a parked one.
    operation_id: Option<String>,
}

impl Diagnosis {
    /// The failed acks and the last error of this message, if it is the one that failed.
    pub(crate) fn failures_of(&self, offset: Offset) -> Option<(u32, Option<&str>)> {
        (self.failed_offset == Some(offset.0)).then_some((self.failures, self.last_error.as_deref()))
    }
}

fn no_queue() -> Error {
    Error::not_found("there is no such queue; see `combctl queues list`")
}

impl From<ActionRejection> for Error {
    fn from(rejection: ActionRejection) -> Error {
        match rejection {
            ActionRejection::NoQueue => no_queue(),
            ActionRejection::NoGroup => Error::not_found("the queue has no such consumer group; see `combctl groups list`"),
            ActionRejection::NoPartition => {
                Error::not_found("the queue has no partition of this name; see `combctl groups lag GROUP`")
            }
            ActionRejection::Empty => {
                Error::conflict("partition_empty", "the group has consumed every message of this partition")
            }
            ActionRejection::Changed => Error::conflict(
                "partition_changed",
                "the partition has another first message or lease by now, so nothing was changed; check it again",
            ),
            ActionRejection::Leased => Error::conflict(
                "partition_leased",
                "a worker holds the lease of this partition; wait for it, release the lease, or dead-letter with force",
            ),
            ActionRejection::Contract(Some(operation)) => Error::conflict(
                "contract_applies",
                format!(
                    "the group has a contract, so only a decision about its operation moves this message; see \
                     `combctl operations show {operation}`, then resolve or terminate it"
                ),
            )
            .with("operationId", operation.text()),
            ActionRejection::Contract(None) => Error::conflict(
                "contract_applies",
                "the group has a contract and no operation is waiting in this partition; terminate the operation \
                 after its delivery, or pass the message with `combctl groups seek --skip`",
            ),
            ActionRejection::Unstorable(cause) => Error::conflict(
                "dead_letter_failed",
                format!("the message cannot be dead-lettered: {cause}; `combctl groups seek` skips it without a copy"),
            ),
        }
    }
}

/// The time until another try of a request that `began` then, if there is one.
fn retry_delay(rejection: Option<Rejection>, began: Instant) -> Option<Duration> {
    let Rejection::RateLimited { wait_ms } = rejection? else { return None };
    Some(Duration::from_millis(wait_ms.into())).filter(|wait| began.elapsed() + *wait <= RATE_WAIT_MAX)
}

impl Service {
    /// Applies a change, if there is one, and returns the status.
    pub(crate) async fn control_group(
        &self,
        queue: &str,
        group: &str,
        change: Option<ControlChange>,
    ) -> Result<GroupStatus, Error> {
        check_names(queue, "", group, self.config.limits.name_bytes)?;
        let status = match change {
            Some(change) => {
                self.change(ChangeControls { queue: queue.into(), group: group.into(), change }).await?
            }
            None => self.run(ReadStatuses::new(vec![(queue.into(), group.into())])).await?.pop().flatten(),
        };
        status.map(GroupStatus::from).ok_or_else(no_queue)
    }

    pub(crate) async fn control_partition(&self, control: ControlPartition) -> Result<ActionOutcome, Error> {
        Ok(self.change(control).await??)
    }

    /// One status for each pair of a queue and a group.
    pub(crate) async fn statuses(&self, groups: Vec<GroupName>) -> Result<Vec<GroupStatus>, Error> {
        if groups.is_empty() {
            return Ok(Vec::new());
        }
        let statuses = self.run(ReadStatuses::new(groups)).await?;
        Ok(statuses.into_iter().map(|status| status.unwrap_or_default().into()).collect())
    }

    /// One status for each row.
    pub(crate) fn group_statuses<'a, 's, I: IntoIterator<Item = &'a GroupRow>>(
        &'s self,
        rows: I,
    ) -> impl Future<Output = Result<Vec<GroupStatus>, Error>> + Send + use<'s, I> {
        self.statuses(rows.into_iter().map(|row| (Arc::clone(&row.queue), Arc::clone(&row.name))).collect())
    }

    /// The groups with a pause, a limit or a stuck partition, by queue and name.
    pub(crate) async fn controlled_groups(
        &self,
        queue: Option<String>,
    ) -> Result<Vec<ControlledGroup>, Error> {
        let groups = self.run(ListControlled::new(queue)).await?;
        let statuses = self.statuses(groups.keys().cloned().collect()).await?;
        let rows =
            groups.into_iter().zip(statuses).map(|(((queue, group), holdups), status)| ControlledGroup {
                queue: queue.to_string(),
                consumer_group: group.to_string(),
                status,
                stuck_partitions: holdups.stuck,
                stuck_example: holdups.example,
            });
        Ok(rows.collect())
    }

    /// One diagnosis for each row.
    pub(crate) fn diagnose_pairs<'a, 's, I: IntoIterator<Item = &'a PairRow>>(
        &'s self,
        rows: I,
    ) -> impl Future<Output = Result<Vec<Diagnosis>, Error>> + Send + use<'s, I> {
        self.diagnose(rows.into_iter().map(|row| (row.id, Arc::clone(&row.group))).collect())
    }

    /// One diagnosis for each partition and group name.
    pub(crate) async fn diagnose(
        &self,
        cursors: Vec<(PartitionId, Arc<str>)>,
    ) -> Result<Vec<Diagnosis>, Error> {
        if cursors.is_empty() {
            return Ok(Vec::new());
        }
        let deliveries = self.handle()?.deliveries();
        let rows = self.run(Diagnose::new(cursors)).await?.into_iter().map(|found| {
            let history = found.history;
            let has_failed = history.failures > 0 || history.expired_leases > 0 || !history.error.is_empty();
            Diagnosis {
                reason: found.reason,
                stuck: found.is_stuck,
                head_offset: found.head.map(|offset| offset.0),
                attempts: found.attempts,
                failed_offset: has_failed.then_some(history.offset.0),
                failures: history.failures,
                expired_leases: history.expired_leases,
                last_error: unless_empty(&history.error),
                last_failed_at: (history.last.0 > 0).then_some(Timestamp(history.last)),
                next_retry_at: found.next_retry.map(Timestamp),
                lease_expires_at: found.lease.map(|(_, end)| Timestamp(end)),
                lease_holder: found.lease.map(|(id, _)| {
                    let holder = deliveries.holder(id);
                    LeaseHolder {
                        lease_id: id.text(),
                        subject: holder.identity.and_then(|identity| identity.subject.clone()),
                        address: holder.address.map(|address| address.to_string()),
                    }
                }),
                operation_id: found.operation.map(|id| id.text()),
            }
        });
        Ok(rows.collect())
    }

    pub(super) async fn take_controlled(&self, steps: Vec<StepRequest>) -> Result<Vec<StepVerdict>, Error> {
        let take = |steps| self.run(ControlledSteps(TakeSteps::new(steps)));
        let began = Instant::now();
        let (mut outcomes, steps) = take(steps).await?;
        while let Some(wait) = outcomes.iter().find_map(|outcome| retry_delay(outcome.rejection, began)) {
            sleep(wait).await;
            let (waiting, again): (Vec<_>, Vec<_>) = (outcomes.iter_mut().zip(&steps))
                .filter(|(outcome, _)| matches!(outcome.rejection, Some(Rejection::RateLimited { .. })))
                .map(|(outcome, step)| (outcome, step.clone()))
                .unzip();
            let (results, _) = take(again).await?;
            waiting.into_iter().zip(results).for_each(|(outcome, result)| *outcome = result);
        }
        Ok(outcomes)
    }

    /// If the lease's holder may start one message, returns whether a rate limit applies.
    pub(crate) async fn take_permit(&self, lease: LeaseId) -> Result<Option<bool>, Error> {
        let began = Instant::now();
        loop {
            let result = self.run(TakePermit(lease)).await?;
            let Some(wait) = retry_delay(result.err(), began) else { return Ok(result.ok()) };
            sleep(wait).await;
        }
    }
}
