//! Totals, and the slowest consumer groups.

use std::cmp::Reverse;

use comb_storage::io::Usage;
use serde::Serialize;

use super::backlog::{Backlog, GroupBacklog, QueueBacklog, QueueFigures, add_statuses, keep_first};
use super::scope;
use super::storage::DiskSpace;
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::Request;
use crate::service::surveys::Subject;

const SLOWEST_GROUPS: usize = 5;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ConsoleSummary<'a> {
    /// Age of the message counts; null while the first count is in progress.
    count_age_seconds: Option<u64>,
    queues: usize,
    totals: QueueFigures,
    slowest: Vec<GroupBacklog<'a>>,
    /// Null for a token with a queue scope.
    node: Option<NodeVitals>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct NodeVitals {
    disk: Option<DiskSpace>,
    /// Anonymous memory.
    memory_bytes: u64,
    /// Of one core.
    cpu_percent: Option<u64>,
    /// In a cluster, 0 once the corruption is repaired.
    corrupt_reads: u64,
    /// The cause and remedy of each problem of the cluster.
    cluster_problems: Vec<String>,
    double_effects: u64,
}

pub(super) async fn summary(request: &mut Request) -> Reply {
    let app = &*request.app;
    let backlog = Backlog::load(app, Subject::All).await?;
    let (queues, mut groups) = backlog.rows();
    keep_first(&mut groups, SLOWEST_GROUPS, |group| {
        (Reverse((group.lag_seconds, group.lag)), group.queue, group.name)
    });
    add_statuses(app, &mut groups).await?;
    Ok(json_value(&ConsoleSummary {
        count_age_seconds: backlog.count_age(),
        queues: queues.len(),
        totals: totals(&queues, backlog.survey.is_some()),
        slowest: groups,
        node: scope(app).is_none().then(|| vitals(app)),
    }))
}

fn totals(queues: &[QueueBacklog<'_>], is_counted: bool) -> QueueFigures {
    let all = || queues.iter().map(|queue| &queue.figures);
    let counted = |field: fn(&QueueFigures) -> Option<u64>| is_counted.then(|| all().filter_map(field).sum());
    QueueFigures {
        partitions: all().map(|queue| queue.partitions).sum(),
        groups: all().map(|queue| queue.groups).sum(),
        dead_letters: all().map(|queue| queue.dead_letters).sum(),
        indeterminate: all().map(|queue| queue.indeterminate).sum(),
        overdue: all().map(|queue| queue.overdue).sum(),
        stored: counted(|queue| queue.stored),
        pending: counted(|queue| queue.pending),
        processing: counted(|queue| queue.processing),
        bytes: counted(|queue| queue.bytes),
        consumed_bytes: counted(|queue| queue.consumed_bytes),
        lag_seconds: all().filter_map(|queue| queue.lag_seconds).max(),
    }
}

fn vitals(app: &App) -> NodeVitals {
    let double_effects = app.meters().evidence.counts().find(|(event, _)| *event == "double_effect");
    let problems = app.cluster.as_ref().map(|cluster| cluster.node.status().problems);
    let is_repaired = problems.as_ref().is_some_and(|all| all.iter().all(|it| it.code.name() != "corrupt"));
    NodeVitals {
        disk: DiskSpace::read(app),
        memory_bytes: Usage::now().anonymous_bytes,
        cpu_percent: app.recent.cpu_percent(),
        corrupt_reads: if is_repaired { 0 } else { app.meters().corrupt_reads.get() },
        cluster_problems: problems.into_iter().flatten().map(|problem| problem.message()).collect(),
        double_effects: double_effects.map_or(0, |(_, count)| count as u64),
    }
}
