//! One queue with its partitions, or one of its consumer groups or partitions with its cursors.

use std::cmp::Reverse;

use serde::Serialize;

use super::backlog::{Backlog, GroupBacklog, QueueBacklog, add_statuses, keep_first};
use crate::http::codec::page::ROWS_MAX;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Request};
use crate::service::configure::QueueSettings;
use crate::service::configure::effective::{EffectiveOptions, effective_options};
use crate::service::controls::Diagnosis;
use crate::service::json::wire_time;
use crate::service::surveys::Subject;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct BacklogDetail<'a> {
    /// Age of the message counts; null while the first count is in progress.
    count_age_seconds: Option<u64>,
    queue: QueueBacklog<'a>,
    /// Bytes of its settled operations, which are not part of the queue's `bytes`.
    evidence_bytes: u64,
    options: QueueSettings<'a>,
    /// The value in force of every option, including those that are not set.
    effective_options: EffectiveOptions,
    groups: Vec<GroupBacklog<'a>>,
    /// Without `group`: the partitions with the most pending messages. With `partition`: that one.
    partitions: Vec<PartitionBacklog<'a>>,
    /// With `group`: the cursors that are stuck or furthest behind. With `partition`: one for each group, even if it has
    /// not read that partition yet.
    cursors: Vec<CursorBacklog<'a>>,
    /// There are more partitions or cursors.
    truncated: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct PartitionBacklog<'a> {
    name: &'a str,
    stored: u64,
    pending: u64,
    processing: u64,
    dead_letters: u64,
    lag_seconds: Option<u64>,
    newest: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct CursorBacklog<'a> {
    partition: &'a str,
    group: &'a str,
    offset: u64,
    lag: u64,
    lag_seconds: Option<u64>,
    leased: bool,
    #[serde(flatten)]
    diagnosis: Diagnosis,
}

parameters!(DetailQuery<'a> {
    /// The queue's name.
    "queue" queue: Option<&'a str> [required] => {"minLength": 1},
    /// Show this consumer group's cursors instead of the partitions.
    "group" group: Option<&'a str>,
    /// Show only this partition, with each group's lag in it. All counts of messages, lag and partitions behind then
    /// cover only this partition, and are current. A shard rejects a partition that belongs to another.
    "partition" partition: Option<&'a str>,
});

pub(super) async fn queue(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, request.query()?);
    let query = DetailQuery::read(&query)?;
    let name = query.queue.ok_or_else(|| ApiError::bad_request("the parameter queue is required"))?;
    let subject = match (query.partition, query.group.map(str::to_owned)) {
        (Some(partition), group) => {
            Subject::Partition { queue: name.to_owned(), partition: partition.to_owned(), group }
        }
        (None, Some(group)) => Subject::Group { queue: name.to_owned(), group },
        (None, None) => Subject::Queue(name.to_owned()),
    };
    let backlog = Backlog::load(app, subject).await?;
    let (mut queues, mut groups) = backlog.rows();
    let Some((queue, (namespace, task, options))) = queues.pop().zip(backlog.catalog.settings.as_ref())
    else {
        return Err(ApiError::not_found("Queue not found; it may have been deleted"));
    };
    let survey = backlog.survey.clone().filter(|_| queue.figures.stored.is_some()).unwrap_or_default();
    if query.partition.is_some() && survey.partitions.is_empty() {
        return Err(ApiError::not_found(
            "Partition not found; the name must match exactly, and an empty partition is removed when it is idle",
        ));
    }
    if let Some(wanted) = query.group {
        groups.retain(|group| group.name == wanted);
        if groups.is_empty() {
            return Err(ApiError::not_found("Consumer group not found; it may have been deleted"));
        }
    }
    keep_first(&mut groups, ROWS_MAX as usize, |group| (Reverse(group.lag), group.name));
    add_statuses(app, &mut groups).await?;
    let evidence = app.evidence_bytes().await?;
    let diagnoses = app.diagnose_pairs(&survey.pairs).await?;
    let partitions = survey.partitions.iter().map(|row| PartitionBacklog {
        name: &row.name,
        stored: row.counts.total,
        pending: row.counts.pending,
        processing: row.counts.processing,
        dead_letters: row.counts.dead_letters,
        lag_seconds: backlog.age(row.unread_since),
        newest: row.newest.map(wire_time),
    });
    let cursors = survey.pairs.iter().zip(diagnoses).map(|(row, diagnosis)| CursorBacklog {
        partition: &row.partition,
        group: &row.group,
        offset: row.next.0,
        lag: row.lag,
        lag_seconds: backlog.age(row.unread_since),
        leased: row.lease.is_some(),
        diagnosis,
    });
    let mut cursors: Vec<_> = cursors.collect();
    cursors.sort_by_key(|cursor| !cursor.diagnosis.stuck);
    Ok(json_value(&BacklogDetail {
        count_age_seconds: backlog.count_age(),
        queue,
        evidence_bytes: backlog.catalog.queues.keys().filter_map(|id| evidence.get(id)).sum(),
        options: QueueSettings::new(namespace, task, options),
        effective_options: effective_options(namespace, task, options),
        groups,
        partitions: partitions.collect(),
        cursors,
        truncated: survey.truncated,
    }))
}
