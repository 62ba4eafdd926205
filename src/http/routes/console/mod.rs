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
use crate::http::codec::page::PageQuery;
use crate::http::routing::{Level, Route};

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::get("/api/v1/console/summary", Level::ReadOnly, summary::summary)
            .id("getConsoleSummary")
            .summary("Totals, and what needs attention")
            .returns::<summary::ConsoleSummary>(),
        Route::get("/api/v1/console/queues", Level::ReadOnly, lists::queues)
            .id("getConsoleQueues")
            .summary("A sorted page of queues")
            .query::<lists::ListQuery>()
            .query::<PageQuery>()
            .returns::<lists::BacklogPage<backlog::QueueBacklog>>()
            .example_query("search=orders&sort=pending&offset=0&limit=50"),
        Route::get("/api/v1/console/groups", Level::ReadOnly, lists::groups)
            .id("getConsoleGroups")
            .summary("A sorted page of consumer groups")
            .query::<lists::ListQuery>()
            .query::<PageQuery>()
            .returns::<lists::BacklogPage<backlog::GroupBacklog>>()
            .example_query("search=billing&sort=age&offset=0&limit=50"),
        Route::get("/api/v1/console/queue", Level::ReadOnly, detail::queue)
            .id("getConsoleQueue")
            .summary("A queue or consumer group with its slowest partitions")
            .query::<detail::DetailQuery>()
            .returns::<detail::BacklogDetail>()
            .example_query("queue=orders&group=billing"),
        Route::get("/api/v1/console/dead-letters", Level::ReadOnly, dead_letters::by_error)
            .id("getConsoleDeadLetters")
            .summary("Dead letters counted by error")
            .query::<dead_letters::ErrorsQuery>()
            .returns::<dead_letters::ErrorGroups>()
            .example_query("queue=orders&consumerGroup=billing&error=customer"),
        Route::get("/api/v1/console/activity", Level::ReadOnly, activity::activity)
            .id("getConsoleActivity")
            .summary("Throughput and latency over time")
            .query::<activity::ActivityQuery>()
            .returns::<activity::ActivitySeries>()
            .example_query("queue=orders&minutes=60"),
        Route::get("/api/v1/console/storage", Level::ReadOnly, storage::storage)
            .id("getConsoleStorage")
            .summary("Data files, disk space and commit latency")
            .returns::<storage::StorageReport>(),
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
