//! The problems of queues in the form that release 0.2.0 gave them in the summary. The console reads `/api/v1/problems`.

use std::cmp::Reverse;

use hashbrown::HashMap;
use serde::Serialize;

use super::backlog::QueueBacklog;
use crate::problems::{Code, List, Problem};
use crate::sorted::SharedSort as _;

const MAX_ISSUES: usize = 100;

/// Most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
enum IssueKind {
    Overdue,
    Indeterminate,
    Lag,
    DeadLetters,
    NoRetention,
    NoConsumer,
}

#[derive(PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct Issue<'a> {
    kind: IssueKind,
    queue: &'a str,
    group: Option<&'a str>,
    /// The operations or messages affected; bytes for `no_retention`.
    count: u64,
    /// Age of the oldest of them.
    seconds: Option<u64>,
}

impl IssueKind {
    fn of(code: Code) -> Option<IssueKind> {
        Some(match code {
            Code::OperationsIndeterminate => IssueKind::Indeterminate,
            Code::ConsumerBehind => IssueKind::Lag,
            Code::DeadLetters => IssueKind::DeadLetters,
            Code::NoRetention => IssueKind::NoRetention,
            Code::NoConsumer => IssueKind::NoConsumer,
            _ => return None,
        })
    }
}

/// Except for lag, an issue covers all groups of its queue.
fn issue<'a>(problem: &'a Problem, queue: &QueueBacklog<'a>) -> Option<Issue<'a>> {
    let (kind, figures) = (IssueKind::of(problem.code)?, &queue.figures);
    let issue = Issue { kind, queue: queue.name, group: None, count: problem.count?, seconds: None };
    Some(match kind {
        IssueKind::Overdue | IssueKind::Indeterminate => Issue {
            kind: if figures.overdue > 0 { IssueKind::Overdue } else { kind },
            count: figures.indeterminate,
            seconds: queue.indeterminate_seconds,
            ..issue
        },
        IssueKind::Lag => {
            Issue { group: problem.affected.group.as_deref(), seconds: problem.seconds, ..issue }
        }
        IssueKind::DeadLetters => Issue { count: figures.dead_letters, ..issue },
        IssueKind::NoRetention | IssueKind::NoConsumer => issue,
    })
}

/// The most urgent issues, and the number of all.
pub(super) fn issues<'a>(problems: &'a List, queues: &[QueueBacklog<'a>]) -> (Vec<Issue<'a>>, usize) {
    let queues: HashMap<_, _> = queues.iter().map(|queue| (queue.name, queue)).collect();
    let mut issues: Vec<_> = problems
        .rows()
        .filter_map(|problem| issue(problem, queues.get(problem.affected.queue.as_deref()?)?))
        .collect();
    issues.shared_sort_by_key(|it| (it.kind, Reverse((it.seconds, it.count)), it.queue, it.group));
    issues.dedup();
    let codes = Code::ALL.iter().filter(|code| IssueKind::of(**code).is_some());
    let total = issues.len() + codes.map(|code| problems.omitted(*code) as usize).sum::<usize>();
    issues.truncate(MAX_ISSUES);
    (issues, total)
}
