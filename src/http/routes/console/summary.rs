//! Totals, and the list of what needs attention.

use std::cmp::Reverse;

use schemars::JsonSchema;
use serde::Serialize;

use super::backlog::{Backlog, GroupBacklog, QueueBacklog, QueueFigures, keep_first};
use super::scope;
use super::storage::DiskSpace;
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::Request;
use crate::io::Usage;
use crate::service::surveys::Subject;

/// A group needs attention when its oldest unacknowledged message reaches this age.
const LAGGING_SECONDS: u64 = 300;
const MAX_ISSUES: usize = 100;
const SLOWEST_GROUPS: usize = 5;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConsoleSummary<'a> {
    /// Age of the message counts; null while the first count is in progress.
    count_age_seconds: Option<u64>,
    queues: usize,
    totals: QueueFigures,
    /// The most urgent issues, of `issueCount` in total.
    issues: Vec<Issue<'a>>,
    issue_count: usize,
    slowest: Vec<GroupBacklog<'a>>,
    /// Null for a token with a queue scope.
    node: Option<NodeVitals>,
}

/// Most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum IssueKind {
    Overdue,
    Indeterminate,
    Lag,
    DeadLetters,
    NoRetention,
    NoConsumer,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Issue<'a> {
    kind: IssueKind,
    queue: &'a str,
    group: Option<&'a str>,
    /// The operations or messages affected; bytes for `no_retention`.
    count: u64,
    /// Age of the oldest of them.
    seconds: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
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
    let mut issues: Vec<_> =
        queues.iter().flat_map(queue_issues).chain(groups.iter().filter_map(lag_issue)).collect();
    let issue_count = issues.len();
    keep_first(&mut issues, MAX_ISSUES, |issue| {
        (issue.kind, Reverse((issue.seconds, issue.count)), issue.queue, issue.group)
    });
    keep_first(&mut groups, SLOWEST_GROUPS, |group| {
        (Reverse((group.lag_seconds, group.lag)), group.queue, group.name)
    });
    Ok(json_value(&ConsoleSummary {
        count_age_seconds: backlog.count_age(),
        queues: queues.len(),
        totals: totals(&queues, backlog.survey.is_some()),
        issues,
        issue_count,
        slowest: groups,
        node: scope(app).is_none().then(|| vitals(app)),
    }))
}

fn queue_issues<'a>(queue: &QueueBacklog<'a>) -> impl Iterator<Item = Issue<'a>> {
    let figures = &queue.figures;
    let unknown = if figures.overdue > 0 { IssueKind::Overdue } else { IssueKind::Indeterminate };
    let candidates = [
        (unknown, figures.indeterminate, queue.indeterminate_seconds),
        (IssueKind::DeadLetters, figures.dead_letters, None),
        (IssueKind::NoRetention, figures.consumed_bytes.filter(|_| queue.needs_retention).unwrap_or(0), None),
        (IssueKind::NoConsumer, figures.pending.filter(|_| figures.groups == 0).unwrap_or(0), None),
    ];
    let issues = candidates.map(|(kind, count, seconds)| Issue {
        kind,
        queue: queue.name,
        group: None,
        count,
        seconds,
    });
    issues.into_iter().filter(|issue| issue.count > 0)
}

fn lag_issue<'a>(group: &GroupBacklog<'a>) -> Option<Issue<'a>> {
    let seconds = group.lag_seconds.filter(|seconds| *seconds >= LAGGING_SECONDS)?;
    Some(Issue {
        kind: IssueKind::Lag,
        queue: group.queue,
        group: Some(group.name),
        count: group.lag?,
        seconds: Some(seconds),
    })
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
