//! Pauses and limits consumer groups, and unblocks their partitions.

use comb_storage::types::Offset;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::targets;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::controls::{
    ControlChange, ControlPartition, ControlledGroup, Diagnosis, GroupStatus, PartitionAction, TEXT_BYTES,
    limits,
};
#[cfg(test)]
use crate::service::controls::{LIMIT_MAX, RATE_MIN};
use crate::service::json::{Count, Text, envelope, given, parse};
use crate::service::names::{Reference, check_names, lease_reference};
use crate::service::time::deadline;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/group-controls", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listGroupControls")
            .summary("Consumer groups that are paused, limited or stuck")
            .query::<ControlsQuery>()
            .returns::<ControlledGroups>()
            .example_query("queue=orders"),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/pause", pause)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("group.pause"), Limit::Drain)
            .revises(targets::group)
            .id("pauseConsumerGroup")
            .summary("Stop delivering a queue to a consumer group")
            .optional_body::<PauseRequest>()
            .returns::<GroupControlled>()
            .example_body(r#"{"until":"30m","reason":"provider outage"}"#),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/resume", resume)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("group.resume"), Limit::Drain)
            .revises(targets::group)
            .id("resumeConsumerGroup")
            .summary("End the pause of a consumer group")
            .returns::<GroupControlled>(),
        Route::get("/api/v1/consumer-groups/{group}/queues/{queue}/limits", show)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .revises(targets::group)
            .id("getGroupLimits")
            .summary("The limits and pause of a consumer group")
            .returns::<GroupControlled>(),
        Route::put("/api/v1/consumer-groups/{group}/queues/{queue}/limits", limit)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("group.limits"), Limit::Drain)
            .revises(targets::group)
            .id("setGroupLimits")
            .summary("Replace the rate and concurrency limits of a consumer group")
            .body::<LimitsRequest>()
            .returns::<GroupControlled>()
            .example_body(r#"{"ratePerSecond":100,"concurrency":20}"#),
        Route::get("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}", diagnose)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .revises(targets::head)
            .id("diagnosePartition")
            .summary("What a consumer group is waiting for in a partition")
            .returns::<Diagnosis>(),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/retry", retry)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("partition.retry"), Limit::Drain)
            .revises(targets::head)
            .id("retryPartition")
            .summary("End the backoff of a partition")
            .details(
                "The failure counts stay. Under a contract, it is rejected while the operation needs a \
                 decision.",
            )
            .returns::<PartitionControlled>(),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/release", release)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("partition.release"), Limit::Drain)
            .revises(targets::head)
            .id("releasePartition")
            .summary("End the lease of a partition")
            .optional_body::<ReleasePartitionRequest>()
            .returns::<PartitionControlled>()
            .example_body(r#"{"leaseId":"0193aaaa-0000-7000-8000-000000000001"}"#),
        Route::post(
            "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/dead-letter",
            dead_letter,
        )
        .rules(Level::ReadWrite, Scope::Named, Audit::As("partition.dead_letter"), Limit::Drain)
        .revises(targets::head)
        .id("deadLetterFirstMessage")
        .summary("Dead-letter the first unconsumed message of a partition")
        .details(
            "It stores a dead letter even if the queue otherwise keeps none. For a conflating group, \
             the first message is the one delivered last, or else the newest. The 409 codes are \
             `partition_changed`, `partition_leased`, `partition_empty`, `contract_applies` and \
             `dead_letter_failed`.",
        )
        .optional_body::<DeadLetterFirstRequest>()
        .returns::<PartitionControlled>()
        .example_body(r#"{"offset":3,"reason":"invalid address","force":false}"#),
    ]
}

parameters!(ControlsQuery {
    /// Only the groups of this queue.
    "queue" queue: Option<String>,
});

envelope!(
    /// A pause. It replaces an earlier one.
    strict PauseRequest {
        /// When it ends: a time, or a duration such as `30m`. By default it lasts until the group is resumed.
        "until" until: Option<Text<'a>>,
        /// A note for other operators.
        "reason" reason: Option<Text<'a>> => {"maxLength": TEXT_BYTES},
    }
);

envelope!(
    /// Limits across all workers of the group. One that is absent or null is removed. `ratePerSecond` is from 0.01 to
    /// 1,000,000, and `concurrency` from 1 to 1,000,000. An idle group can take a second's messages at once, and a
    /// busy one gets them evenly at about 96% of the rate; long polls are served in order of arrival. Lowering
    /// `concurrency` ends no lease, and at the limit pops with `autoAck` wait too. Pauses and limits also apply to
    /// streams and the embedded API, follow a rename, survive a reset, and are deleted with the group or queue.
    strict LimitsRequest {
        /// Messages delivered per second.
        "ratePerSecond" rate: Option<&'a RawValue> as Option<f64> => {"minimum": RATE_MIN, "maximum": LIMIT_MAX},
        /// Partitions leased at once.
        "concurrency" concurrency: Option<Count> => {"minimum": 1, "maximum": LIMIT_MAX},
    }
);

envelope!(
    /// The lease to end.
    strict ReleasePartitionRequest {
        /// Reject the request if the partition has another lease.
        "leaseId" lease: Option<Text<'a>>,
    }
);

envelope!(
    /// The message to dead-letter.
    strict DeadLetterFirstRequest {
        /// Reject the request if another message is first. This makes it safe to repeat.
        "offset" offset: Option<Count>,
        /// Stored in the dead letter's error.
        "reason" reason: Option<Text<'a>> => {"maxLength": TEXT_BYTES},
        /// End the lease of a worker that may be processing the message.
        "force" force: Option<bool>,
    }
);

/// Consumer groups that are paused, limited or stuck.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ControlledGroups {
    groups: Vec<ControlledGroup>,
}

/// The controls of a consumer group after the request. `registered` is false if the group has not popped the queue
/// yet or is misspelled. `warnings` says so, and also if messages can expire during a pause.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct GroupControlled {
    success: bool,
    queue: String,
    consumer_group: String,
    #[serde(flatten)]
    status: GroupStatus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// The result of an action on a partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct PartitionControlled {
    success: bool,
    /// False if there was no backoff or lease to end.
    changed: bool,
    /// The message that was first.
    offset: Option<u64>,
    dead_letter_id: Option<String>,
}

async fn list(request: &mut Request) -> Reply {
    let queue = ControlsQuery::read(&request.query()?)?.queue;
    Ok(json_value(&ControlledGroups { groups: request.app.controlled_groups(queue).await? }))
}

fn optional<'a, T: Deserialize<'a> + Default>(
    request: &Request,
    body: &'a [u8],
    what: &str,
) -> Result<T, Error> {
    match body.trim_ascii() {
        b"" | b"null" => Ok(T::default()),
        _ => parse(body, request.app.config.limits.json_depth, what),
    }
}

fn reason(field: &Option<Option<Text<'_>>>) -> Result<Option<String>, Error> {
    match given(field) {
        Some(text) if text.len() > TEXT_BYTES => {
            Err(Error::bad_request(format!("reason has {} bytes; shorten it to {TEXT_BYTES}", text.len())))
        }
        text => Ok(text.map(str::to_owned)),
    }
}

async fn on_group(request: &mut Request, change: Option<ControlChange>) -> Reply {
    let (group, queue) = (request.param("group")?, request.param("queue")?);
    let is_change = change.is_some();
    let status = request.app.control_group(&queue, &group, change).await?;
    let warnings = status.warnings(&queue, &group);
    if is_change
        && !status.registered
        && warnings.is_empty()
        && let Ok(found) = request.app.find_group(&queue, &group).await
    {
        crate::service::groups::warn_of_missed_group(&group, found.others.iter());
    }
    Ok(json_value(&GroupControlled { success: true, queue, consumer_group: group, status, warnings }))
}

async fn show(request: &mut Request) -> Reply {
    on_group(request, None).await
}

async fn pause(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let body: PauseRequest<'_> = optional(request, &received.bytes, "pause")?;
    let now = request.app.wall_time()?;
    let until = body.until.flatten().map(|text| deadline("until", text.as_str(), now)).transpose()?;
    on_group(request, Some(ControlChange::Pause { until, reason: reason(&body.reason)?.unwrap_or_default() }))
        .await
}

async fn resume(request: &mut Request) -> Reply {
    on_group(request, Some(ControlChange::Resume)).await
}

async fn limit(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let body: LimitsRequest<'_> = parse(&received.bytes, request.app.config.limits.json_depth, "limits")?;
    let rate = body.rate.flatten().map(|json| json.get().parse().unwrap_or(f64::NAN));
    on_group(request, Some(limits(rate, body.concurrency.flatten().map(|count| count.0))?)).await
}

fn addressed(request: &Request, action: PartitionAction) -> Result<ControlPartition, ApiError> {
    let (group, queue, partition) =
        (request.param("group")?, request.param("queue")?, request.param("partition")?);
    check_names(&queue, "", &group, request.app.config.limits.name_bytes)?;
    Ok(ControlPartition { queue, group, partition, action })
}

async fn diagnose(request: &mut Request) -> Reply {
    let find = addressed(request, PartitionAction::Find)?;
    let group = find.group.as_str().into();
    let partition = request.app.control_partition(find).await?.partition;
    Ok(json_value(&request.app.diagnose(vec![(partition, group)]).await?.pop()))
}

async fn on_partition(request: &mut Request, action: PartitionAction) -> Reply {
    let outcome = request.app.control_partition(addressed(request, action)?).await?;
    Ok(json_value(&PartitionControlled {
        success: true,
        changed: outcome.changed,
        offset: outcome.offset.map(|offset| offset.0),
        dead_letter_id: outcome.dead_letter.map(|id| id.text()),
    }))
}

async fn retry(request: &mut Request) -> Reply {
    on_partition(request, PartitionAction::Retry).await
}

async fn release(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let body: ReleasePartitionRequest<'_> = optional(request, &received.bytes, "release")?;
    let lease = match body.lease.flatten().map(|text| lease_reference(Some(text.as_str()))) {
        None => None,
        Some(Reference::Id(lease)) => Some(lease),
        Some(_) => {
            return Err(ApiError::bad_request(
                "leaseId must be the id of the partition's lease, or be left out",
            ));
        }
    };
    on_partition(request, PartitionAction::Release { lease }).await
}

async fn dead_letter(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let body: DeadLetterFirstRequest<'_> = optional(request, &received.bytes, "dead-letter")?;
    let (offset, force) =
        (body.offset.flatten().map(|offset| Offset(offset.0)), body.force == Some(Some(true)));
    on_partition(request, PartitionAction::DeadLetter { offset, reason: reason(&body.reason)?, force }).await
}
