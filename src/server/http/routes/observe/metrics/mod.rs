//! The process in numbers: `GET /metrics`, `GET /metrics/prometheus`, `GET /status`.
//!
//! Must not: wait for storage longer than a scrape has time.

mod archive;
mod background;
mod cluster;
mod ephemeral;
mod groups;
mod memory;
mod page;
mod problems;
mod prometheus;
mod quotas;
mod streams;
mod tables;
mod timers;

use std::sync::Arc;
use std::time::Duration;

use comb_broker::auth::QueueScope;
use comb_storage::io::{Clock, Usage};
use comb_storage::meters::{Event, History, Sums, Window};
use comb_storage::types::WallTime;
use tokio::time::{Instant, sleep_until};

use super::analytics::rate;
use super::health::{phase, raft};
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::node::{
    CountAndRate, CpuTime, MemoryUse, NodeStatus, ProcessMetrics, StatsRefreshed,
};
use crate::http::routing::{Audit, Level, Limit, Placement, Request, Route, Scope, Strictness};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/stats/refresh", refresh)
            .rules(Level::Admin, Scope::NoQueueData, Audit::Exempt, Limit::Normal)
            .id("refreshStats")
            .summary("Does nothing, because statistics are always current")
            .returns::<StatsRefreshed>()
            .strictness(Strictness::Lenient),
        Route::get("/metrics", metrics)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getMetrics")
            .placement(Placement::AnyNode)
            .summary("A summary of the process")
            .returns::<ProcessMetrics>(),
        Route::get("/metrics/prometheus", prometheus::prometheus)
            .rules(Level::Public, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("getPrometheusMetrics")
            .placement(Placement::AnyNode)
            .summary("All metrics in the Prometheus text format")
            .details(
                "It responds during a storage stall, and omits what storage does not supply within a \
                 second. Without a token it omits every series that names a queue or group, and a \
                 scoped token gets only those of its queues. `?by=queue` adds all values of each queue, \
                 in creation order; filter with `queue`, `namespace` or `task`. `?queue=` also \
                 restricts the groups. Per-queue counters reset with their queue, and all but the \
                 `queen_cluster_` counters with a change of leadership. Summaries of other brokers are \
                 histograms here.",
            )
            .query::<prometheus::MetricsQuery>()
            .returns_media("text/plain"),
        Route::get("/status", status)
            .rules(Level::ReadOnly, Scope::NoQueueData, Audit::Exempt, Limit::Normal)
            .id("getNodeStatus")
            .summary("Whether the node serves")
            .returns::<NodeStatus>(),
    ]
}

/// Microseconds between two looks at how late the scheduler is.
const SAMPLE_US: u64 = 1_000_000;
/// Microseconds between two looks after the history. A minute ends with one of them, because whatever was counted until then is its.
const TICK_US: u64 = 10_000_000;
/// Rates are those of so many microseconds.
pub(crate) const RATE_US: u64 = 300_000_000;

/// Measures how late timers fire, and has minutes closed that are over. Runs as long as the server.
pub(crate) async fn sample(app: Arc<App>, clock: Clock) {
    let mut ticked = clock.wall_us() / TICK_US;
    let mut due = Instant::now();
    loop {
        sleep_until(due).await;
        let late_us = u64::try_from(Instant::now().duration_since(due).as_micros()).unwrap_or(u64::MAX);
        let requests = &app.meters().requests;
        requests.timers.add(1);
        requests.late_us.add(late_us);
        requests.late_peak_us.raise(late_us);
        app.recent.record(app.meters(), &clock);
        let tick = clock.wall_us() / TICK_US;
        if std::mem::replace(&mut ticked, tick) != tick {
            // It fails when the runtime ends, and this with it.
            let _ = app.history(History::tick).await;
        }
        // Reckoned anew each time, because the wall clock may be set.
        due = Instant::now() + Duration::from_micros(SAMPLE_US - clock.wall_us() % SAMPLE_US);
    }
}

/// What was counted in the last minutes, and in how many microseconds; those of the process if it is younger.
pub(crate) fn lately(history: &mut History, scope: Option<&QueueScope>) -> (Sums, u64) {
    let now = history.now();
    let window = Window::new(WallTime(now.0.saturating_sub(RATE_US)), now);
    let (mut sums, mut measured_us) = (Sums::default(), 0);
    for minute in history.process(window).iter().flat_map(|(_, minutes)| minutes) {
        sums.add(&minute.sums());
        measured_us += minute.measured_us;
    }
    if let Some(scope) = scope {
        sums = Sums::default();
        history.queues(window, |name| scope.contains(name)).iter().for_each(|point| sums.add(&point.sums));
    }
    (sums, measured_us)
}

/// `GET /metrics`
async fn metrics(request: &mut Request) -> Reply {
    let app = &*request.app;
    let ((sums, measured_us), uptime, usage) =
        app.history(|history| (lately(history, None), history.uptime_seconds(), Usage::now())).await?;
    let meters = app.meters();
    let commands = [Event::PushRequests, Event::PopRequests, Event::AckRequests, Event::Transactions];
    Ok(json_value(&ProcessMetrics {
        uptime,
        requests: CountAndRate {
            total: meters.requests.all(),
            rate: rate(commands.into_iter().map(|event| sums.get(event)).sum(), measured_us),
        },
        messages: CountAndRate {
            total: meters.flow.get(Event::PushMessages),
            rate: rate(sums.get(Event::PushMessages), measured_us),
        },
        memory: MemoryUse { rss: usage.resident_bytes, anonymous: usage.anonymous_bytes },
        cpu: CpuTime { user: usage.user_us, system: usage.system_us },
        raft: raft(app),
    }))
}

/// `GET /status`
async fn status(request: &mut Request) -> Reply {
    let app = &*request.app;
    let status = if phase(app).serves() { "ok" } else { "stopped" };
    Ok(json_value(&NodeStatus { status, engine: "comb", version: env!("CARGO_PKG_VERSION") }))
}

/// `POST /api/v1/stats/refresh`: numbers are counted when they are asked for, so there is nothing to refresh.
async fn refresh(_: &mut Request) -> Reply {
    Ok(json_value(&StatsRefreshed { refreshed: true }))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_broker::config::Config;
    use comb_broker::runtime::Status;

    use super::*;

    #[tokio::test]
    async fn a_minute_is_closed_when_it_ends() {
        let begin_us = 1_800_000_000_000_000;
        let (clock, hands) = Clock::manual(0, begin_us + 59_900_000);
        let app = App::new(Config::defaults(), Arc::new(Status::default()));
        let meters = Arc::clone(app.status.meters());
        *app.history.lock() = History::new(Arc::clone(&meters), clock.clone(), 10, 1 << 20);
        let sampling = tokio::spawn(sample(Arc::clone(&app), clock));
        meters.flow.add(Event::PushMessages, 5);
        tokio::time::sleep(Duration::from_millis(20)).await;
        hands.advance_us(100_000);
        tokio::time::sleep(Duration::from_secs(1)).await;
        meters.flow.add(Event::PushMessages, 7);
        let window = Window::new(WallTime(begin_us), WallTime(begin_us + 60_000_000));
        let minutes = app.history(move |history| history.process(window)).await.ok().unwrap();
        let pushed =
            minutes.iter().flat_map(|(_, minutes)| minutes).map(|it| it.sums().get(Event::PushMessages));
        assert_eq!(pushed.collect::<Vec<_>>(), [5, 7]);
        sampling.abort();
    }
}
