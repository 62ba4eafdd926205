//! Builds the list of problems that `/health`, the metrics, `combctl status` and the console show (ADR 71).

mod node;
mod queues;
mod quotas;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use comb_broker::tasks;
use comb_storage::problems::{Code, List, Problem};
use serde::Serialize;

pub(crate) use self::watch::watch;
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Placement, Request, Route, Scope};
use crate::service::scrapes::{self, Counted, Effort};

/// How long `/health` waits for the storage thread.
const PROBE_WAIT: Duration = Duration::from_millis(100);

pub(super) fn routes() -> Vec<Route> {
    let route = |path| {
        Route::get(path, problems)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .returns::<ProblemList>()
    };
    vec![
        route("/api/v1/problems")
            .id("listProblems")
            .details(
                "It returns the worst 100 of each code, and the number `omitted`. In a cluster the \
                 leader responds. A scoped token gets the problems of its queues and of the policies that \
                 can apply to them, and those of the node without details.",
            )
            .summary("What is wrong, with causes and remedies"),
        route("/api/v1/status/problems")
            .placement(Placement::AnyNode)
            .id("listNodeProblems")
            .summary("The problems that the receiving node knows of, even without a leader")
            .details(
                "It describes the receiving node, also during recovery. `queuesChecked` is false if it \
                 could not check the queues.",
            ),
    ]
}

/// What needs attention.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ProblemList {
    /// Most severe first, and at most 100 for each code.
    problems: Vec<Problem>,
    /// The number of further problems.
    omitted: u64,
    /// False if problems of queues may be missing: on a follower, during recovery, or before messages have been counted.
    queues_checked: bool,
}

async fn problems(request: &mut Request) -> Reply {
    let (list, queues_checked) = check(&request.app).await;
    Ok(json_value(&ProblemList {
        problems: list.rows().cloned().collect(),
        omitted: Code::ALL.iter().map(|code| list.omitted(*code)).sum(),
        queues_checked,
    }))
}

/// The caller's problems, and whether all queues were checked.
pub(crate) async fn check(app: &App) -> (List, bool) {
    let counted = scrapes::count(app, &app.scrapes, &app.surveys, Effort::Poll).await;
    let is_complete = counted.as_ref().is_some_and(|it| it.survey.is_some() && it.groups.is_some());
    (list(app, counted.as_ref()), is_complete)
}

/// The caller's problems. A scoped token learns which problems the node has, but not their details.
pub(super) fn list(app: &App, counted: Option<&Counted>) -> List {
    let mut list = match (counted.filter(|it| it.groups.is_some()), app.scope()) {
        (Some(counted), Some(_)) => queues::list(app, counted),
        (Some(counted), None) => {
            app.queue_problems.store(queues::list(app, counted));
            app.queue_problems.latest()
        }
        // One slow response from storage must not resolve the alerts.
        (None, None) => app.queue_problems.latest(),
        (None, Some(_)) => List::default(),
    };
    list.extend(node::list(app).into_iter().filter_map(|problem| {
        match (app.scope(), &problem.affected.queue) {
            (None, _) => Some(problem),
            (Some(scope), Some(queue)) => scope.contains(queue).then_some(problem),
            (Some(_), None) => Some(problem.code.generic()),
        }
    }));
    list.extend(quotas::list(app));
    list
}

/// The problems for `/health`, which is public and must respond whatever the state of storage.
pub(super) async fn for_probe(app: &Arc<App>) -> Vec<Problem> {
    if app.check_ready().is_ok() && app.queue_problems.begin_refresh() {
        let app = Arc::clone(app);
        let refresh = tasks::spawn(async move {
            if let Some(counted) = scrapes::count(&app, &app.scrapes, &app.surveys, Effort::Probe).await {
                app.queue_problems.store(queues::list(&app, &counted));
            }
        });
        // A late result serves the next probe.
        let _ = tokio::time::timeout(PROBE_WAIT, refresh).await;
    }
    let mut list = app.queue_problems.latest();
    list.extend(node::list(app));
    list.extend(quotas::list(app));
    // A member without authentication must not reveal what the others protect.
    let is_weaker = app.cluster.as_ref().is_some_and(|it| !it.node.status().weaknesses.is_empty());
    if app.security.authenticator.is_some() || is_weaker {
        return list.generic();
    }
    // Orchestrators read only the first kilobytes of a probe.
    let mut worst: Vec<_> = list.rows().collect();
    worst.dedup_by_key(|problem| problem.code);
    worst.into_iter().cloned().collect()
}
