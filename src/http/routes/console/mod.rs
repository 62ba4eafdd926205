//! The web console: its embedded files, and the bounded queries that it polls. Its source is in `tools/console`.

pub(crate) mod activity;
mod backlog;
mod dead_letters;
mod detail;
pub(crate) mod files;
mod lists;
mod storage;
mod summary;

use crate::auth::QueueScope;
use crate::http::App;
use crate::http::routing::{Level, Route};

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::get("/api/v1/console/summary", Level::ReadOnly, summary::summary)
            .summary("Totals, and what needs attention"),
        Route::get("/api/v1/console/queues", Level::ReadOnly, lists::queues)
            .summary("A sorted page of queues")
            .example_query("search=orders&sort=pending&offset=0&limit=50"),
        Route::get("/api/v1/console/groups", Level::ReadOnly, lists::groups)
            .summary("A sorted page of consumer groups")
            .example_query("search=billing&sort=age&offset=0&limit=50"),
        Route::get("/api/v1/console/queue", Level::ReadOnly, detail::queue)
            .summary("A queue or consumer group with its slowest partitions")
            .example_query("queue=orders&group=billing"),
        Route::get("/api/v1/console/dead-letters", Level::ReadOnly, dead_letters::by_error)
            .summary("Dead letters counted by error")
            .example_query("queue=orders&consumerGroup=billing&error=customer"),
        Route::get("/api/v1/console/activity", Level::ReadOnly, activity::activity)
            .summary("Throughput and latency over time")
            .example_query("queue=orders&minutes=60"),
        Route::get("/api/v1/console/storage", Level::ReadOnly, storage::storage)
            .summary("Data files, disk space and commit latency"),
    ];
    routes.map(Route::listing).into()
}

/// The queues to which the caller is limited, if any.
fn scope(app: &App) -> Option<&QueueScope> {
    app.caller()?.scope()
}

fn is_visible(app: &App, queue: &str) -> bool {
    scope(app).is_none_or(|scope| scope.contains(queue))
}
