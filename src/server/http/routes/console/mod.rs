//! The web console: its embedded files, and the bounded queries that it polls. Its source is in `tools/console`.

pub(crate) mod activity;
mod backlog;
mod dead_letters;
mod detail;
pub(crate) mod files;
mod lists;
mod storage;
mod summary;

use comb_broker::auth::QueueScope;

use crate::http::App;
use crate::http::codec::page::PageQuery;
use crate::http::routing::{Audit, Level, Limit, Route, Scope};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/console/summary", summary::summary)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsoleSummary")
            .summary("Totals, and the slowest consumer groups")
            .returns::<summary::ConsoleSummary>(),
        Route::get("/api/v1/console/queues", lists::queues)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsoleQueues")
            .summary("A sorted page of queues")
            .query::<lists::ListQuery>()
            .query::<PageQuery>()
            .returns::<lists::BacklogPage<backlog::QueueBacklog>>()
            .example_query("search=orders&sort=pending&offset=0&limit=50"),
        Route::get("/api/v1/console/groups", lists::groups)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsoleGroups")
            .summary("A sorted page of consumer groups")
            .query::<lists::ListQuery>()
            .query::<PageQuery>()
            .returns::<lists::BacklogPage<backlog::GroupBacklog>>()
            .example_query("search=billing&sort=age&offset=0&limit=50"),
        Route::get("/api/v1/console/queue", detail::queue)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .id("getConsoleQueue")
            .summary("A queue or consumer group with its slowest partitions, or one partition")
            .query::<detail::DetailQuery>()
            .returns::<detail::BacklogDetail>()
            .example_query("queue=orders&group=billing"),
        Route::get("/api/v1/console/dead-letters", dead_letters::by_error)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsoleDeadLetters")
            .summary("Dead letters counted by error")
            .query::<dead_letters::ErrorsQuery>()
            .returns::<dead_letters::ErrorGroups>()
            .example_query("queue=orders&consumerGroup=billing&error=customer&errorHash=99aa06d3014798d8&from=2026-11-30T12:00:00Z"),
        Route::get("/api/v1/console/activity", activity::activity)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getConsoleActivity")
            .summary("Throughput and latency over time")
            .query::<activity::ActivityQuery>()
            .returns::<activity::ActivitySeries>()
            .example_query("queue=orders&minutes=60"),
        Route::get("/api/v1/console/storage", storage::storage)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Listing)
            .id("getConsoleStorage")
            .summary("Data files, disk space and commit latency")
            .returns::<storage::StorageReport>(),
    ]
}

/// The queues to which the caller is limited, if any.
fn scope(app: &App) -> Option<&QueueScope> {
    app.caller()?.scope()
}

fn is_visible(app: &App, queue: &str) -> bool {
    scope(app).is_none_or(|scope| scope.contains(queue))
}
