//! Consumer groups: lists, lag, subscriptions and deletion.

use std::collections::BTreeMap;

use comb_storage::format::delta::StartPolicy;
use comb_storage::types::{QUEUE_MODE_GROUP, WallTime};
use serde_json::Value;

use super::resources::{age, rendered};
use crate::http::codec::parameters::{Seconds, non_negative, parameters};
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::groups::{
    ConsumerGroup, GroupCursor, GroupCursors, GroupDeleted, GroupState, LaggingPartition, SubscriptionChanged,
};
use crate::http::routes::evidence::ended::EndingContracts;
use crate::http::routes::targets;
use crate::http::routing::lists::Rows;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::Service;
use crate::service::controls::GroupStatus;
use crate::service::groups::GroupChange;
use crate::service::json::schema::Timestamp;
use crate::service::json::{Object, parse};
use crate::service::names::check_names;
use crate::service::queues::{GroupRow, SurveyQuery};
use crate::service::time::{bad_time, instant};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/consumer-groups", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listConsumerGroups")
            .summary("Consumer groups by queue")
            .query::<ListQuery>()
            .returns::<Vec<ConsumerGroup>>()
            .example_query("queue=orders"),
        Route::get("/api/v1/consumer-groups/lagging", lagging)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listLaggingPartitions")
            .summary("Partitions in which a group is behind")
            .query::<LagQuery>()
            .returns::<Vec<LaggingPartition>>()
            .example_query("minLagSeconds=3600"),
        Route::get("/api/v1/consumer-groups/{group}", detail)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsumerGroup")
            .summary("A consumer group's cursors, by queue")
            .returns::<BTreeMap<String, GroupCursors>>(),
        Route::delete("/api/v1/consumer-groups/{group}", delete)
            .rules(Level::Admin, Scope::Filtered, Audit::As("group.delete"), Limit::Drain)
            .id("deleteConsumerGroup")
            .summary("Delete a consumer group from all queues")
            .details(
                "A waiting long poll registers the group again at once. A group that pops by namespace \
                 or task and is deleted from one queue restarts there at the time of the deletion. Open \
                 operations give 409 `operations_open`, and `force` terminates them with the reason \
                 `deleted`. The response lists `contractsEnded`, whose `contract` values can be sent to \
                 PUT again.",
            )
            .query::<DeleteQuery>()
            .returns::<GroupDeleted>()
            .example_query("deleteMetadata=true&force=false"),
        Route::post("/api/v1/consumer-groups/{group}/subscription", subscription)
            .rules(Level::ReadWrite, Scope::Filtered, Audit::As("group.subscribe"), Limit::Normal)
            .id("setSubscription")
            .summary("Set where a consumer group starts in partitions that it has not read")
            .details("It gets 400 in queue mode. Under a contract, moving forward gets `skips_messages`.")
            .body::<SubscriptionRequest>()
            .returns::<SubscriptionChanged>()
            .example_body(r#"{"subscriptionTimestamp":"2026-11-30T12:00:00Z"}"#),
        Route::delete("/api/v1/consumer-groups/{group}/queues/{queue}", delete)
            .rules(Level::Admin, Scope::Named, Audit::As("group.delete"), Limit::Drain)
            .revises(targets::group)
            .id("deleteConsumerGroupFromQueue")
            .summary("Delete a consumer group from a queue")
            .query::<DeleteQuery>()
            .returns::<GroupDeleted>()
            .example_query("deleteMetadata=true&force=false"),
    ]
}

/// Seconds behind from which a partition is listed where the request does not say.
const LAG_DEFAULT: u64 = 3600;
/// Seconds behind above which a group is called lagging.
const LAGGING_SECONDS: u64 = 300;

parameters!(ListQuery<'a> {
    /// Only the groups of this queue.
    "queue" queue: Option<&'a str>,
});

/// `GET /api/v1/consumer-groups`: a bare array, one element per group and queue.
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let queue = ListQuery::read(query)?.queue.filter(|name| !name.is_empty()).map(str::to_owned);
    let survey = app.survey(SurveyQuery { queue, groups: true, ..SurveyQuery::default() }).await?;
    let statuses = app.group_statuses(&survey.groups).await?;
    let rows = || survey.groups.iter().zip(&statuses).map(|(row, status)| listed(row, status, survey.now));
    Ok(rendered(&survey, &Rows(rows)))
}

fn listed<'a>(row: &'a GroupRow, status: &'a GroupStatus, now: WallTime) -> ConsumerGroup<'a> {
    let seconds = age(now, row.unread_since).unwrap_or(0);
    let state = match (seconds > LAGGING_SECONDS, row.consumed) {
        (true, _) => GroupState::Lagging,
        (false, true) => GroupState::Stable,
        (false, false) => GroupState::Dead,
    };
    let (mode, time) = match row.start {
        StartPolicy::All => ("all", None),
        StartPolicy::From(time) => ("new", Some(Timestamp(time))),
    };
    ConsumerGroup {
        name: &row.name,
        topics: [&row.queue],
        queue_name: &row.queue,
        members: row.cursors,
        partition_cursors: row.cursors,
        partitions_with_lag: row.lagging,
        total_lag: row.lag,
        max_time_lag: seconds,
        state,
        storage: "segments",
        subscription_mode: mode,
        subscription_timestamp: time,
        subscription_created_at: Timestamp(row.created),
        conflation: row.conflating,
        status,
    }
}

parameters!(LagQuery {
    /// Minimum age of the oldest unconsumed message. The default is 3600.
    "minLagSeconds" min_lag_seconds: Seconds,
});

/// `GET /api/v1/consumer-groups/lagging`: a bare array of partitions in which a group is behind, furthest first.
async fn lagging(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let seconds =
        non_negative("minLagSeconds", LagQuery::read(query)?.min_lag_seconds.0)?.unwrap_or(LAG_DEFAULT);
    let pairs = app.config.limits.list_rows as usize;
    let unread_us = Some(seconds.saturating_mul(1_000_000));
    let survey = app.survey(SurveyQuery { pairs, unread_us, ..SurveyQuery::default() }).await?;
    let diagnoses = app.diagnose_pairs(&survey.pairs).await?;
    let rows: Vec<_> = survey
        .pairs
        .iter()
        .zip(&diagnoses)
        .filter_map(|(row, delivery)| {
            let behind = age(survey.now, row.unread_since).unwrap_or(0);
            (behind >= seconds).then(|| LaggingPartition {
                consumer_group: &row.group,
                queue_name: &row.queue,
                partition_name: &row.partition,
                partition_id: row.id.to_string(),
                worker_id: row.lease.map(|lease| lease.text()),
                offset_lag: row.lag,
                time_lag_seconds: behind,
                lag_hours: behind / 3600,
                oldest_unconsumed_at: row.unread_since.map(Timestamp),
                last_consumed_at: None,
                delivery,
            })
        })
        .collect();
    Ok(rendered(&survey, &rows))
}

/// `GET /api/v1/consumer-groups/{group}`: an object by queue; empty for a group that is nowhere.
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let group = request.param("group")?;
    check_names("", "", &group, app.config.limits.name_bytes)?;
    let pairs = app.config.limits.list_rows as usize;
    let query = SurveyQuery { group: Some(group), groups: true, pairs, ..SurveyQuery::default() };
    let survey = app.survey(query).await?;
    let statuses = app.group_statuses(&survey.groups).await?;
    let diagnoses = app.diagnose_pairs(&survey.pairs).await?;
    let mut partitions: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (row, delivery) in survey.pairs.iter().zip(&diagnoses) {
        partitions.entry(&row.queue).or_default().push(GroupCursor {
            partition: &row.partition,
            worker_id: row.lease.map(|lease| lease.text()),
            last_consumed_at: None,
            total_consumed: row.next.0,
            offset_lag: row.lag,
            time_lag_seconds: age(survey.now, row.unread_since).unwrap_or(0),
            lease_active: row.lease.is_some(),
            delivery,
        });
    }
    let mut queues = BTreeMap::new();
    for (row, status) in survey.groups.iter().zip(&statuses) {
        let partitions = partitions.remove(&*row.queue).unwrap_or_default();
        queues.insert(&*row.queue, GroupCursors { conflation: row.conflating, status, partitions });
    }
    Ok(rendered(&survey, &queues))
}

/// Sets where a consumer group starts.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
#[cfg_attr(test, serde(deny_unknown_fields))]
pub(crate) struct SubscriptionRequest {
    /// Messages stored before this time are skipped.
    #[cfg_attr(test, schemars(with = "Timestamp"))]
    subscription_timestamp: String,
}

impl SubscriptionRequest {
    fn read(body: &Object) -> Result<Self, ApiError> {
        match body.get("subscriptionTimestamp") {
            Some(Value::String(text)) if !text.is_empty() => {
                Ok(Self { subscription_timestamp: text.clone() })
            }
            _ => Err(ApiError::bad_request("subscriptionTimestamp is required: an ISO timestamp")),
        }
    }
}

/// `POST /api/v1/consumer-groups/{group}/subscription`
async fn subscription(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let group = request.param("group")?;
    let limits = &app.config.limits;
    check_names("", "", &group, limits.name_bytes)?;
    let body: Object = parse(&received.bytes, limits.json_depth, "subscription")?;
    let text = SubscriptionRequest::read(&body)?.subscription_timestamp;
    let Some(start) = instant(&text) else { return Err(bad_time("subscriptionTimestamp", &text).into()) };
    if group == QUEUE_MODE_GROUP {
        return Err(ApiError::bad_request(
            "queue mode always starts at the oldest retained message; use a consumer group, or seek",
        ));
    }
    let reply = app.change_group(GroupChange::Subscribe { group: group.clone(), start }).await?;
    if reply.changed == 0 {
        check_spelling(app, &group, None).await;
    }
    Ok(json_value(&SubscriptionChanged {
        success: true,
        consumer_group: group,
        new_timestamp: text,
        rows_updated: reply.changed,
    }))
}

parameters!(DeleteQuery {
    /// Also delete the group's subscription and contract. The default is true.
    "deleteMetadata" delete_metadata: Option<bool>,
    /// Delete even if a contract has unsettled operations.
    "force" force: bool,
});

/// `DELETE /api/v1/consumer-groups/{group}` and `…/queues/{queue}`: 200 whether or not there was one.
async fn delete(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let (group, queue) = (request.param("group")?, request.optional_param("queue")?);
    check_names(queue.as_deref().unwrap_or_default(), "", &group, app.config.limits.name_bytes)?;
    let DeleteQuery { delete_metadata, force } = DeleteQuery::read(query)?;
    let forget = delete_metadata.unwrap_or(true);
    app.check_override(queue.as_deref(), Some(&group)).await?;
    let ending = if forget {
        EndingContracts::find(app, queue.as_deref(), Some(&group)).await?
    } else {
        EndingContracts::default()
    };
    let reply = app
        .change_group(GroupChange::Delete { group: group.clone(), queue: queue.clone(), forget, force })
        .await?;
    if reply.changed == 0 {
        check_spelling(app, &group, queue.clone()).await;
    } else {
        crate::service::groups::GroupHint::Deleted.note("group");
    }
    Ok(json_value(&GroupDeleted {
        success: true,
        consumer_group: group,
        queue_name: queue,
        deleted_partitions: reply.changed,
        metadata_deleted: forget,
        contracts: ending.report(),
    }))
}

/// Warns if a request that has changed nothing names no group.
async fn check_spelling(app: &Service, group: &str, queue: Option<String>) {
    if let Some(queue) = queue {
        if let Ok(found) = app.find_group(&queue, group).await
            && !found.exists
        {
            crate::service::groups::warn_of_missed_group(group, found.others.iter());
        }
    } else if let Ok(survey) = app.survey(SurveyQuery { groups: true, ..SurveyQuery::default() }).await
        && survey.groups.iter().all(|row| *row.name != *group)
    {
        crate::service::groups::warn_of_missed_group(group, survey.groups.iter().map(|row| &row.name));
    }
}
