//! Consumer groups: lists, lag, moved, deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Map, Value, json};

use super::resources::{age, rendered, survey, whole};
use crate::broker::command::{GroupChange, GroupReply, SeekTo};
use crate::broker::survey::{GroupRow, SurveyQuery};
use crate::broker::unreadable::SeekOffset;
use crate::format::delta::StartPolicy;
use crate::http::App;
use crate::http::codec::response::{Reply, json_response, json_value};
use crate::http::routes::evidence::ended::EndingContracts;
use crate::http::routing::lists::Rows;
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::error::clip;
use crate::service::json::{Object, parse, wire_time};
use crate::service::names::check_names;
use crate::service::time::{bad_time, instant};
use crate::types::{Offset, QUEUE_MODE_GROUP};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/consumer-groups", Level::ReadOnly, list)
            .summary("Consumer groups by queue")
            .listing(),
        Route::get("/api/v1/consumer-groups/lagging", Level::ReadOnly, lagging)
            .summary("Partitions in which a group is behind")
            .example_query("minLagSeconds=3600")
            .listing(),
        Route::get("/api/v1/consumer-groups/{group}", Level::ReadOnly, detail)
            .summary("A consumer group's cursors")
            .listing(),
        Route::delete("/api/v1/consumer-groups/{group}", Level::Admin, delete)
            .summary("Forget a consumer group's cursors in all queues")
            .example_query("deleteMetadata=true&force=false"),
        Route::post("/api/v1/consumer-groups/{group}/subscription", Level::ReadWrite, subscription)
            .summary("Where a consumer group begins in partitions that it has not met")
            .example_body(r#"{"subscriptionTimestamp":"2026-11-30T12:00:00Z"}"#),
        Route::delete("/api/v1/consumer-groups/{group}/queues/{queue}", Level::Admin, delete)
            .summary("Forget a consumer group's cursors in a queue")
            .example_query("deleteMetadata=true&force=false"),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/seek", Level::ReadWrite, seek)
            .summary("Move a consumer group's cursors in a queue")
            .example_body(SEEK_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post(
            "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek",
            Level::ReadWrite,
            seek,
        )
        .summary("Move a consumer group's cursor in a partition")
        .example_body(r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false,"offset":null,"skip":false}"#)
        .strictness(Strictness::Query),
    ]
}

const SEEK_EXAMPLE: &str = r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false}"#;

/// Seconds behind from which a partition is listed where the request does not say.
const LAG_DEFAULT: u32 = 3600;
/// Seconds behind above which a group is called lagging.
const LAGGING_SECONDS: u64 = 300;

/// `GET /api/v1/consumer-groups`: a bare array, one element per group and queue.
async fn list(request: &mut Request) -> Reply {
    let app = &*request.app;
    let survey = survey(app, SurveyQuery { groups: true, ..SurveyQuery::default() }).await?;
    let row = |row: &GroupRow| {
        let seconds = age(survey.now, row.unread_since).unwrap_or(0);
        let state = match (seconds > LAGGING_SECONDS, row.consumed) {
            (true, _) => "Lagging",
            (false, true) => "Stable",
            (false, false) => "Dead",
        };
        let (mode, time) = match row.start {
            StartPolicy::All => ("all", None),
            StartPolicy::From(time) => ("new", Some(wire_time(time))),
        };
        json!({
            "name": &*row.name,
            "topics": [&*row.queue],
            "queueName": &*row.queue,
            "members": row.cursors,
            "partitionCursors": row.cursors,
            "partitionsWithLag": row.lagging,
            "totalLag": row.lag,
            "maxTimeLag": seconds,
            "state": state,
            "storage": "segments",
            "subscriptionMode": mode,
            "subscriptionTimestamp": time,
            "subscriptionCreatedAt": wire_time(row.created),
            "conflation": row.conflating,
        })
    };
    Ok(rendered(&survey, &Rows(|| survey.groups.iter().map(row))))
}

/// `GET /api/v1/consumer-groups/lagging`: a bare array of partitions in which a group is behind, furthest first.
async fn lagging(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let seconds = whole(query, "minLagSeconds", LAG_DEFAULT)? as u64;
    let pairs = app.config.limits.list_rows as usize;
    let unread_us = Some(seconds.saturating_mul(1_000_000));
    let survey = survey(app, SurveyQuery { pairs, unread_us, ..SurveyQuery::default() }).await?;
    let rows: Vec<Value> = survey
        .pairs
        .iter()
        .filter_map(|row| {
            let behind = age(survey.now, row.unread_since).unwrap_or(0);
            (behind >= seconds).then(|| {
                json!({
                    "consumer_group": &*row.group,
                    "queue_name": &*row.queue,
                    "partition_name": &*row.partition,
                    "partition_id": row.id.to_string(),
                    "worker_id": row.lease.map(|lease| lease.text()),
                    "offset_lag": row.lag,
                    "time_lag_seconds": behind,
                    "lag_hours": behind / 3600,
                    "oldest_unconsumed_at": row.unread_since.map(wire_time),
                    "last_consumed_at": null,
                })
            })
        })
        .collect();
    Ok(rendered(&survey, &Value::Array(rows)))
}

/// `GET /api/v1/consumer-groups/{group}`: an object by queue; empty for a group that is nowhere.
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let group = request.param("group")?;
    check_names("", "", &group, app.config.limits.name_bytes)?;
    let pairs = app.config.limits.list_rows as usize;
    let query = SurveyQuery { group: Some(group), groups: true, pairs, ..SurveyQuery::default() };
    let survey = survey(app, query).await?;
    let mut partitions: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for row in &survey.pairs {
        partitions.entry(&row.queue).or_default().push(json!({
            "partition": &*row.partition,
            "workerId": row.lease.map(|lease| lease.text()),
            "lastConsumedAt": null,
            "totalConsumed": row.next.0,
            "offsetLag": row.lag,
            "timeLagSeconds": age(survey.now, row.unread_since).unwrap_or(0),
            "leaseActive": row.lease.is_some(),
        }));
    }
    let mut queues = Map::new();
    for row in &survey.groups {
        let partitions = partitions.remove(&*row.queue).unwrap_or_default();
        queues.insert(row.queue.to_string(), json!({"conflation": row.conflating, "partitions": partitions}));
    }
    Ok(rendered(&survey, &Value::Object(queues)))
}

async fn change(app: &App, change: GroupChange) -> Result<GroupReply, ApiError> {
    Ok(app.within(Duration::ZERO, app.handle()?.change_group(change)).await?)
}

async fn seek_offset(app: &App, seek: SeekOffset) -> Result<GroupReply, ApiError> {
    let offset = seek.offset;
    app.within(Duration::ZERO, app.handle()?.run(seek)).await?.map_err(|valid| {
        let (first, end) = valid.into_inner();
        ApiError::bad_request(format!(
            "offset is {offset}; it must be from {first} (the oldest retained message) to {end} (the end)"
        ))
    })
}

/// `POST /api/v1/consumer-groups/{group}/subscription`
async fn subscription(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let group = request.param("group")?;
    let limits = &app.config.limits;
    check_names("", "", &group, limits.name_bytes)?;
    let body: Object = parse(&received.bytes, limits.json_depth, "subscription")?;
    let text = match body.get("subscriptionTimestamp") {
        Some(Value::String(text)) if !text.is_empty() => text.clone(),
        _ => return Err(ApiError::bad_request("subscriptionTimestamp is required: an ISO timestamp")),
    };
    let Some(start) = instant(&text) else { return Err(bad_time("subscriptionTimestamp", &text).into()) };
    if group == QUEUE_MODE_GROUP {
        return Err(ApiError::bad_request(
            "queue mode always starts at the oldest retained message; use a consumer group, or seek",
        ));
    }
    let reply = change(app, GroupChange::Subscribe { group: group.clone(), start }).await?;
    Ok(json_value(&json!({
        "success": true,
        "consumerGroup": group,
        "newTimestamp": text,
        "rowsUpdated": reply.changed,
    })))
}

/// `POST …/queues/{queue}/seek` and `POST …/queues/{queue}/partitions/{partition}/seek`; without a body the second
/// seeks to the end.
async fn seek(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let (group, queue) = (request.param("group")?, request.param("queue")?);
    let partition = request.optional_param("partition")?;
    let limits = &app.config.limits;
    check_names(&queue, partition.as_deref().unwrap_or_default(), &group, limits.name_bytes)?;
    let body: Object = match (received.bytes.trim_ascii(), &partition) {
        (b"", Some(_)) => Object(vec![("toEnd".to_owned(), Value::Bool(true))]),
        (b"", None) => Object::default(),
        _ => parse(&received.bytes, limits.json_depth, "seek")?,
    };
    let refused = || ApiError::bad_request("Must specify toEnd=true or a timestamp");
    if let Some((key, _)) = body.0.iter().find(|(key, value)| {
        !["toEnd", "timestamp", "offset", "skip"].contains(&key.as_str()) && !value.is_null()
    }) {
        let key = clip(key, 100);
        return Err(ApiError::bad_request(format!(
            "{key} is unknown. Must specify toEnd=true or a timestamp"
        )));
    }
    let skip = match body.get("skip") {
        None | Some(Value::Null | Value::Bool(false)) => false,
        Some(Value::Bool(true)) => true,
        Some(_) => return Err(ApiError::bad_request("skip must be true or false")),
    };
    let time = match body.get("timestamp") {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) => Some(text.clone()),
        Some(_) => return Err(refused()),
    };
    let offset = body.get("offset").filter(|offset| !offset.is_null());
    let to = match (body.get("toEnd"), &time) {
        (Some(Value::Bool(true)), None) => Some(SeekTo::End),
        (None | Some(Value::Null | Value::Bool(false)), None) => None,
        (None | Some(Value::Null | Value::Bool(false)), Some(text)) => {
            Some(SeekTo::Time(instant(text).ok_or_else(|| bad_time("timestamp", text))?))
        }
        _ => return Err(refused()),
    };
    if skip {
        app.check_override(Some(&queue), Some(&group)).await?;
    }
    let reply = {
        let (group, queue) = (group.clone(), queue.clone());
        match (to, offset, partition.clone()) {
            (Some(to), None, partition) => {
                change(app, GroupChange::Seek { group, queue, partition, to, skip }).await?
            }
            (None, Some(offset), Some(partition)) => {
                let offset = offset.as_u64().or_else(|| offset.as_str()?.parse().ok()).map(Offset);
                let offset =
                    offset.ok_or_else(|| ApiError::bad_request("offset must be a non-negative integer"))?;
                seek_offset(app, SeekOffset { group, queue, partition, offset, skip }).await?
            }
            (None, None, _) => return Err(refused()),
            (_, Some(_), _) => {
                let text =
                    "offset requires the route .../partitions/{partition}/seek, without toEnd or timestamp";
                return Err(ApiError::bad_request(text));
            }
        }
    };
    let mut answer = json!({"consumerGroup": group, "queueName": queue});
    let Some(fields) = answer.as_object_mut() else { return Err(ApiError::internal("an object is none")) };
    let mut put = |key: &str, value: Value| fields.insert(key.to_owned(), value);
    put("success", Value::Bool(reply.changed > 0));
    if let Some(partition) = &partition {
        put("partitionName", Value::from(partition.as_str()));
        put("updated", Value::Bool(reply.changed > 0));
    } else {
        put("partitionsUpdated", Value::from(reply.changed));
    }
    if reply.changed == 0 {
        put(
            "error",
            Value::from(match (reply.queue_known, &partition) {
                (false, _) => "Queue not found",
                (true, Some(_)) => "Partition not found",
                (true, None) => "the queue has no partitions",
            }),
        );
        return Ok(json_response(StatusCode::NOT_FOUND, answer.to_string().into_bytes()));
    }
    put("seekToEnd", Value::Bool(to == Some(SeekTo::End)));
    if let Some(offset) = offset {
        put("targetOffset", offset.clone());
    }
    put("targetTimestamp", time.map_or(Value::Null, Value::from));
    Ok(json_value(&answer))
}

/// `DELETE /api/v1/consumer-groups/{group}` and `…/queues/{queue}`: 200 whether or not there was one.
async fn delete(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let (group, queue) = (request.param("group")?, request.optional_param("queue")?);
    check_names(queue.as_deref().unwrap_or_default(), "", &group, app.config.limits.name_bytes)?;
    // Forgetting the registration is what the clients mean when they do not say.
    let forget = query.get("deleteMetadata").is_none()
        || query.flag("deleteMetadata").map_err(ApiError::bad_request)?;
    let force = query.flag("force").map_err(ApiError::bad_request)?;
    app.check_override(queue.as_deref(), Some(&group)).await?;
    let ending = if forget {
        EndingContracts::find(app, queue.as_deref(), Some(&group)).await?
    } else {
        EndingContracts::default()
    };
    let reply =
        change(app, GroupChange::Delete { group: group.clone(), queue: queue.clone(), forget, force })
            .await?;
    let mut body = json!({
        "success": true,
        "consumerGroup": group,
        "deletedPartitions": reply.changed,
        "metadataDeleted": forget,
    });
    ending.report(&mut body);
    if let (Some(queue), Some(body)) = (queue, body.as_object_mut()) {
        body.insert("queueName".to_owned(), Value::from(queue));
    }
    Ok(json_value(&body))
}
