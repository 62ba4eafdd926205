//! Joins the current list of queues and groups with the latest message counts, within the caller's scope.

use std::sync::Arc;

use comb_storage::types::WallTime;
use hashbrown::HashMap;
use serde::Serialize;

use super::is_visible;
use crate::http::App;
use crate::http::routing::ApiError;
use crate::service::controls::GroupStatus;
use crate::service::disk_use::ConsumedWarning;
use crate::service::queues::{Catalog, Survey};
use crate::service::surveys::Subject;

/// The numbers of one or more queues. Null means not counted yet.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct QueueFigures {
    pub(super) partitions: u64,
    pub(super) groups: u64,
    pub(super) dead_letters: u64,
    pub(super) indeterminate: u64,
    pub(super) overdue: u64,
    pub(super) stored: Option<u64>,
    pub(super) pending: Option<u64>,
    pub(super) processing: Option<u64>,
    /// The size of messages and dead letters in segments.
    pub(super) bytes: Option<u64>,
    /// The part of `bytes` that every consumer group has consumed.
    pub(super) consumed_bytes: Option<u64>,
    /// The longest lag of any consumer group.
    pub(super) lag_seconds: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct QueueBacklog<'a> {
    pub(super) name: &'a str,
    /// Age of the oldest indeterminate outcome.
    pub(super) indeterminate_seconds: Option<u64>,
    /// Whether it has no retention, and its consumed bytes reach `log.consumed_warning_bytes`.
    pub(super) needs_retention: bool,
    #[serde(flatten)]
    pub(super) figures: QueueFigures,
}

/// A consumer group in one queue. Null means not counted yet.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupBacklog<'a> {
    pub(super) queue: &'a str,
    pub(super) name: &'a str,
    contract: bool,
    conflating: bool,
    pub(super) dead_letters: u64,
    pub(super) lag: Option<u64>,
    /// Age of the oldest unacknowledged message.
    pub(super) lag_seconds: Option<u64>,
    pub(super) partitions_behind: Option<u64>,
    status: Option<GroupStatus>,
}

/// Reads the controls and workers of the groups that a response shows.
pub(super) async fn add_statuses(app: &App, groups: &mut [GroupBacklog<'_>]) -> Result<(), ApiError> {
    let names = groups.iter().map(|group| (group.queue.into(), group.name.into())).collect();
    let statuses = app.statuses(names).await?;
    for (group, status) in groups.iter_mut().zip(statuses) {
        group.status = Some(status);
    }
    Ok(())
}

pub(super) struct Backlog {
    pub(super) catalog: Catalog,
    /// Not limited to the caller's scope.
    pub(super) survey: Option<Arc<Survey>>,
    consumed_warning: ConsumedWarning,
}

impl Backlog {
    pub(super) async fn load(app: &App, subject: Subject) -> Result<Backlog, ApiError> {
        let (mut catalog, survey) = app.catalog(&app.surveys, subject).await?;
        catalog.queues.retain(|_, queue| is_visible(app, &queue.name));
        Ok(Backlog { catalog, survey, consumed_warning: app.consumed_warning })
    }

    /// Seconds since the messages were counted.
    pub(super) fn count_age(&self) -> Option<u64> {
        Some(seconds(self.survey.as_ref()?.now, self.catalog.now))
    }

    /// The age that a message had when it was counted.
    pub(super) fn age(&self, pushed: Option<WallTime>) -> Option<u64> {
        Some(seconds(pushed?, self.survey.as_ref()?.now))
    }

    /// The queues and the groups, unordered.
    pub(super) fn rows(&self) -> (Vec<QueueBacklog<'_>>, Vec<GroupBacklog<'_>>) {
        let empty = Survey::default();
        let survey = self.survey.as_deref().unwrap_or(&empty);
        // By id, so that a queue does not inherit the counts of a deleted one with the same name.
        let counts: HashMap<_, _> = survey.queues.iter().map(|row| (row.id, row)).collect();
        let lags: HashMap<_, _> = survey.groups.iter().map(|row| ((&*row.queue, &*row.name), row)).collect();
        let (mut queues, mut groups) = (Vec::new(), Vec::new());
        for (id, queue) in &self.catalog.queues {
            let (counted, first_group) = (counts.get(id), groups.len());
            groups.extend(queue.groups.iter().filter_map(|group| {
                let lag = counted.and(lags.get(&(&*queue.name, &*group.name)));
                (group.is_registered || lag.is_some()).then(|| GroupBacklog {
                    queue: &queue.name,
                    name: &group.name,
                    contract: group.has_contract,
                    conflating: group.conflating,
                    dead_letters: group.dead_letters,
                    lag: lag.map(|row| row.lag),
                    lag_seconds: lag.map(|row| self.age(row.unread_since).unwrap_or(0)),
                    partitions_behind: lag.map(|row| row.lagging),
                    status: None,
                })
            }));
            let figures = QueueFigures {
                partitions: queue.partitions,
                groups: (groups.len() - first_group) as u64,
                dead_letters: queue.dead_letters,
                indeterminate: queue.indeterminate,
                overdue: queue.overdue,
                stored: counted.map(|row| row.counts.total),
                pending: counted.map(|row| row.counts.pending),
                processing: counted.map(|row| row.counts.processing),
                bytes: counted.map(|row| row.bytes),
                consumed_bytes: counted.map(|row| row.consumed_bytes),
                lag_seconds: groups.iter().skip(first_group).filter_map(|group| group.lag_seconds).max(),
            };
            let indeterminate_seconds =
                queue.indeterminate_since.map(|since| seconds(since, self.catalog.now));
            let needs_retention = counted.is_some_and(|row| self.consumed_warning.bytes(row).is_some());
            queues.push(QueueBacklog { name: &queue.name, indeterminate_seconds, needs_retention, figures });
        }
        (queues, groups)
    }
}

fn seconds(from: WallTime, to: WallTime) -> u64 {
    to.0.saturating_sub(from.0) / 1_000_000
}

/// Keeps the first `limit` rows in the order of `key`, without sorting the others.
pub(super) fn keep_first<T, K: Ord>(rows: &mut Vec<T>, limit: usize, key: impl Fn(&T) -> K) {
    if limit < rows.len() {
        rows.select_nth_unstable_by_key(limit, &key);
        rows.truncate(limit);
    }
    rows.sort_unstable_by_key(key);
}
