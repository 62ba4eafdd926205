//! Moves the cursors of a consumer group, or counts what that would skip and repeat.

use comb_storage::types::Offset;
use hyper::StatusCode;
use serde::Serialize;
use serde_json::Value;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::model::groups::{SeekFailure, SeekOutcome, SeekResponse};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::Service;
use crate::service::error::clip;
use crate::service::groups::{GroupChange, Seek, SeekOffset, SeekPosition, SeekTo};
#[cfg(test)]
use crate::service::json::Count;
use crate::service::json::schema::ExactTimestamp;
#[cfg(test)]
use crate::service::json::schema::Timestamp;
use crate::service::json::{Object, parse};
use crate::service::names::check_names;
use crate::service::revisions::Target;
use crate::service::time::{bad_time, instant};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/seek", seek)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("group.seek"), Limit::Normal)
            .revises(target)
            .id("seekQueue")
            .summary("Move a consumer group's cursors in a queue")
            .body::<SeekRequest>()
            .query::<SeekQuery>()
            .returns::<SeekResult>()
            .responds::<SeekFailure>(StatusCode::NOT_FOUND, "There is no such queue or partition.")
            .example_query("dryRun=false")
            .example_body(SEEK_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek", seek)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("group.seek"), Limit::Normal)
            .revises(target)
            .id("seekPartition")
            .summary("Move a consumer group's cursor in a partition")
            .optional_body::<SeekRequest>()
            .query::<SeekQuery>()
            .returns::<SeekResult>()
            .responds::<SeekFailure>(StatusCode::NOT_FOUND, "There is no such queue or partition.")
            .example_query("dryRun=false")
            .example_body(r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false,"offset":null,"skip":false}"#)
            .strictness(Strictness::Query),
    ]
}

const SEEK_EXAMPLE: &str = r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false}"#;

/// The new position: exactly one of `toEnd`, `timestamp` and `offset`. For one partition, an empty body means the
/// end. A seek wakes long polls, ends a retry delay, and registers an unknown group, which starts at the first
/// message in the other partitions. Under a contract, a seek over unfinished messages gets 409 `skips_messages`, and
/// with `skip` it terminates their operations. After a seek back, messages carry their evidence, and the latest
/// delivery is listed under `anomalies` as `redelivered_after_ack`.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
#[cfg_attr(test, serde(deny_unknown_fields))]
pub(crate) struct SeekRequest<'a> {
    /// Move past the newest message.
    #[cfg_attr(test, schemars(with = "Option<bool>"))]
    to_end: bool,
    /// Move to the first message stored at or after this time.
    #[cfg_attr(test, schemars(with = "Option<Timestamp>"))]
    timestamp: Option<String>,
    /// Move to this offset. Only for a single partition.
    #[cfg_attr(test, schemars(with = "Option<Count>"))]
    offset: Option<&'a Value>,
    /// Under a contract: allow skipping messages that have no evidence.
    #[cfg_attr(test, schemars(with = "Option<bool>"))]
    skip: bool,
}

impl<'a> SeekRequest<'a> {
    fn read(body: &'a Object) -> Result<Self, ApiError> {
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
        let timestamp = match body.get("timestamp") {
            None | Some(Value::Null) => None,
            Some(Value::String(text)) => Some(text.clone()),
            Some(_) => return Err(no_target()),
        };
        let offset = body.get("offset").filter(|offset| !offset.is_null());
        let to_end = match body.get("toEnd") {
            None | Some(Value::Null) => false,
            Some(value) => value.as_bool().ok_or_else(no_target)?,
        };
        Ok(SeekRequest { to_end, timestamp, offset, skip })
    }
}

fn no_target() -> ApiError {
    ApiError::bad_request("Must specify toEnd=true or a timestamp")
}

/// A request as the broker needs it, and the parts that its response repeats.
struct Parsed {
    seek: Seek,
    skip: bool,
    timestamp: Option<String>,
    offset: Option<Value>,
}

/// Without a body, the route for one partition seeks to the end.
fn read(request: &Request, body: &[u8]) -> Result<Parsed, ApiError> {
    let (group, queue) = (request.param("group")?, request.param("queue")?);
    let partition = request.optional_param("partition")?;
    let limits = &request.app.config.limits;
    check_names(&queue, partition.as_deref().unwrap_or_default(), &group, limits.name_bytes)?;
    let body: Object = match (body.trim_ascii(), &partition) {
        (b"", Some(_)) => Object(vec![("toEnd".to_owned(), Value::Bool(true))]),
        (b"", None) => Object::default(),
        _ => parse(body, limits.json_depth, "seek")?,
    };
    let SeekRequest { to_end, timestamp, offset, skip } = SeekRequest::read(&body)?;
    let position = match (to_end, &timestamp, offset) {
        (true, None, None) => SeekPosition::To(SeekTo::End),
        (false, Some(text), None) => {
            SeekPosition::To(SeekTo::Time(instant(text).ok_or_else(|| bad_time("timestamp", text))?))
        }
        (false, None, Some(offset)) if partition.is_some() => {
            let offset = offset.as_u64().or_else(|| offset.as_str()?.parse().ok()).map(Offset);
            SeekPosition::Offset(
                offset.ok_or_else(|| ApiError::bad_request("offset must be a non-negative integer"))?,
            )
        }
        (false, None, None) | (true, Some(_), _) => return Err(no_target()),
        (_, _, Some(_)) => {
            let text =
                "offset requires the route .../partitions/{partition}/seek, without toEnd or timestamp";
            return Err(ApiError::bad_request(text));
        }
    };
    Ok(Parsed { seek: Seek { group, queue, partition, position }, skip, timestamp, offset: offset.cloned() })
}

fn target(request: &Request, body: &[u8]) -> Result<Target, ApiError> {
    Ok(Target::Seek(read(request, body)?.seek))
}

parameters!(SeekQuery {
    /// Count what the seek would skip and deliver again, without changing anything.
    "dryRun" dry_run: bool,
});

/// What a seek would do.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct SeekPreview<'a> {
    /// The number of partitions in which the cursor would move.
    partitions: u64,
    /// Stored messages that the group has not finished, and would not receive.
    skipped: u64,
    /// Those among them that no other group has finished either. It is 0 in a queue with one group, or more than 16.
    unfinished: u64,
    /// Messages that the group has passed, and would receive again.
    redelivered: u64,
    /// Up to 20 of the moves.
    sample: Vec<CursorMove<'a>>,
    /// A seek to this `timestamp` skips what is stored now, and no message that arrives later.
    now: ExactTimestamp,
}

/// A cursor before and after a seek.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct CursorMove<'a> {
    partition: &'a str,
    from: u64,
    to: u64,
}

/// The result of a seek, or of its dry run.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
enum SeekResult<'a> {
    Moved(SeekResponse),
    Preview(SeekPreview<'a>),
}

async fn preview(app: &Service, seek: Seek) -> Reply {
    let effect = app.preview_seek(seek).await?;
    let sample =
        effect.sample.iter().map(|(partition, from, to)| CursorMove { partition, from: from.0, to: to.0 });
    Ok(json_value(&SeekResult::Preview(SeekPreview {
        partitions: effect.moves,
        skipped: effect.skipped,
        unfinished: effect.unfinished,
        redelivered: effect.redelivered,
        sample: sample.collect(),
        now: ExactTimestamp(effect.began),
    })))
}

async fn seek(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let Parsed { seek, skip, timestamp, offset } = read(request, &received.bytes)?;
    if SeekQuery::read(&request.query()?)?.dry_run {
        return preview(app, seek).await;
    }
    let Seek { group, queue, partition, position } = seek;
    if let SeekPosition::To(SeekTo::Time(time)) = position {
        crate::http::routes::queue::subscription::check_future(app, "timestamp", time);
    }
    if skip {
        app.check_override(Some(&queue), Some(&group)).await?;
    }
    let before = app.find_group(&queue, &group).await?;
    let reply = {
        let (group, queue, partition) = (group.clone(), queue.clone(), partition.clone());
        match position {
            SeekPosition::To(to) => {
                app.change_group(GroupChange::Seek { group, queue, partition, to, skip }).await?
            }
            SeekPosition::Offset(offset) => {
                let partition = partition.unwrap_or_default();
                app.seek_offset(SeekOffset { group, queue, partition, offset, skip }).await?
            }
        }
    };
    let (success, is_partition) = (reply.changed > 0, partition.is_some());
    let outcome = SeekOutcome {
        success,
        consumer_group: group,
        queue_name: queue,
        partition_name: partition,
        updated: is_partition.then_some(success),
        partitions_updated: (!is_partition).then_some(reply.changed),
    };
    if !success {
        let error = match (reply.queue_known, is_partition) {
            (false, _) => "Queue not found",
            (true, true) => "Partition not found",
            (true, false) if before.starts_in_future => {
                "the queue has no partitions, so only the group's start has moved"
            }
            (true, false) => "the queue has no partitions",
        };
        return Ok(json_status(StatusCode::NOT_FOUND, &SeekFailure { outcome, error }));
    }
    if !before.exists {
        crate::service::groups::warn_of_new_group("group", &outcome.consumer_group, &before.others);
    } else if before.starts_in_future && is_partition {
        crate::service::ignored::hint(
            "group",
            "starts in the future, so it still skips the messages of other partitions until then; to end that, seek the whole queue",
        );
    }
    Ok(json_value(&SeekResult::Moved(SeekResponse {
        outcome,
        seek_to_end: matches!(position, SeekPosition::To(SeekTo::End)),
        target_timestamp: timestamp,
        target_offset: offset,
    })))
}
