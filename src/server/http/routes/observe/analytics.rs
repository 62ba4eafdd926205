//! What happened when: series of the meters, for dashboards.
//!
//! Purpose: the history of the meters in the shapes of the protocol. It is in memory and begins with the process.
//!
//! Invariants:
//! - What was not measured is null or not there, never 0.
//! - Series of single queues hold `limits.list_rows` rows at most, the newest; an answer that left some out carries
//!   `x-comb-truncated: true`.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::io::host_name;
use comb_storage::meters::{Event, Minute, QueuePoint, Sums, Window};
use comb_storage::types::WallTime;
use hashbrown::HashMap;

use crate::http::App;
use crate::http::codec::page::QueueFilter;
use crate::http::codec::parameters::parameters;
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::analytics::{
    AckErrors, Activity, Buckets, CpuSamples, DeadLetterTotals, ExpiredCounts, LeaseTotals, MemorySamples,
    PollHistory, PollPoint, PushHistory, PushPoint, QueueActivity, QueueHistory, QueueHistoryPoint,
    QueueLagPoint, QueueTotals, ReplicaMetrics, ResourcePoint, ResourceUse, RetentionGroup, RetentionHistory,
    RetentionPoint, Samples, StatusReport, SystemMetrics, ThroughputPoint, TimeRange, Worker, WorkerActivity,
    WorkerMetrics, WorkerPoint,
};
use crate::http::routes::admin::resources::bounded;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::json::schema::Timestamp;
use crate::service::queues::{Counts, QueueRow, SurveyQuery};
use crate::service::time::instant;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/status", status)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getStatus")
            .summary("Activity and backlog")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .returns::<StatusReport>()
            .example_query(WINDOW_EXAMPLE),
        Route::get("/api/v1/status/analytics", analytics)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getPushHistory")
            .summary("Messages pushed over time")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .query::<IntervalQuery>()
            .returns::<PushHistory>()
            .example_query("interval=hour&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z"),
        Route::get("/api/v1/analytics/system-metrics", system_metrics)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Listing)
            .id("getSystemMetrics")
            .summary("CPU and memory over time")
            .query::<WindowQuery>()
            .query::<ProcessQuery>()
            .returns::<SystemMetrics>()
            .example_query(PROCESS_EXAMPLE),
        Route::get("/api/v1/analytics/worker-metrics", worker_metrics)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Listing)
            .id("getWorkerMetrics")
            .summary("Activity over time")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .ignores(&["hostname", "workerId"])
            .returns::<WorkerMetrics>()
            .example_query(WINDOW_EXAMPLE),
        Route::get("/api/v1/analytics/queue-lag", queue_lag)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getQueueLag")
            .summary("Age of messages at delivery")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .returns::<Vec<QueueLagPoint>>()
            .example_query(WINDOW_EXAMPLE),
        Route::get("/api/v1/analytics/queue-ops", queue_ops)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getQueueHistory")
            .summary("Activity of each queue over time")
            .details(
                "These rules apply to all time series. `from` and `to` default to the last hour, or the \
                 last day for `/status/analytics`. Series start with the process and include the \
                 current minute; unmeasured values are null or absent. Buckets last 1, 5, 15 or 60 \
                 minutes for windows of up to an hour, six hours, a day or a week, and six hours beyond \
                 that. Lists by queue keep the newest `limits.list_rows` rows. `ackSuccess` and \
                 `ackFailed` are the accepted acks with `completed` and with any other status, \
                 `ackRefused` the rejected ones, and `processedMessages` includes messages that a later \
                 ack completed. A pop counts when it responds; a transaction counts once, and its \
                 messages and acks count with the others.",
            )
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .returns::<QueueHistory>()
            .example_query(WINDOW_EXAMPLE),
        Route::get("/api/v1/analytics/queue-parked-replicas", parked)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getPollHistory")
            .summary("Waiting polls of each queue over time")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .returns::<PollHistory>()
            .example_query(WINDOW_EXAMPLE),
        Route::get("/api/v1/analytics/retention", retention)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getRetentionHistory")
            .summary("Expired messages over time")
            .query::<WindowQuery>()
            .query::<QueueFilter>()
            .query::<RetentionQuery>()
            .returns::<RetentionHistory>()
            .example_query("groupBy=queue&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z"),
    ]
}

const WINDOW_EXAMPLE: &str =
    "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&queue=orders&namespace=shop&task=billing";

const PROCESS_EXAMPLE: &str = "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&hostname=comb&workerId=0";

parameters!(WindowQuery {
    /// The start of the period.
    "from" from: Option<String> => {"format": "date-time"},
    /// The end of the period. The default is now.
    "to" to: Option<String> => {"format": "date-time"},
});

parameters!(IntervalQuery {
    /// The length of a bucket. The default is `hour`.
    "interval" interval: Option<String> => {"enum": ["minute", "hour", "day"]},
});

parameters!(ProcessQuery {
    /// Only this host.
    "hostname" hostname: Option<String>,
    /// Only this worker. The broker is worker 0.
    "workerId" worker_id: Option<String>,
});

parameters!(RetentionQuery {
    /// Also return totals for each value of this label.
    "groupBy" group_by: Option<String> => {"enum": ["queue", "namespace", "task"]},
});

/// Length of a window where the request does not say, in microseconds.
const HOUR_US: u64 = 3_600_000_000;

/// Events per second with three digits; nothing if no time was measured.
pub(crate) fn rate(count: u64, measured_us: u64) -> Option<f64> {
    (measured_us > 0).then(|| (count as f64 * 1e9 / measured_us as f64).round() / 1e3)
}

/// What a request asks for.
struct Asked {
    window: Window,
    /// The queues that it is about, as the state knows them.
    filter: SurveyQuery,
    /// Their names; none for all of them.
    queues: Option<BTreeSet<String>>,
}

impl Asked {
    async fn parse(app: &App, query: &Query<'_>, default_us: u64) -> Result<Asked, ApiError> {
        let window = window(query, default_us)?;
        let QueueFilter { queue, namespace, task } = QueueFilter::read(query)?;
        let filter = SurveyQuery { queue, namespace, task, ..SurveyQuery::default() };
        let queues = match &filter {
            SurveyQuery { queue: None, namespace: None, task: None, .. } if app.scope().is_none() => None,
            SurveyQuery { queue: Some(queue), namespace: None, task: None, .. } => {
                Some(BTreeSet::from([queue.clone()]))
            }
            _ => {
                let survey = app.survey(filter.clone()).await?;
                Some(survey.queues.iter().map(|row| row.name.to_string()).collect())
            }
        };
        Ok(Asked { window, filter, queues })
    }

    fn range(&self) -> TimeRange {
        TimeRange { from: Timestamp(self.window.from), to: Timestamp(self.window.to) }
    }

    fn buckets(&self) -> Buckets {
        Buckets { time_range: self.range(), bucket_minutes: self.window.bucket_minutes }
    }
}

/// The window as one bucket.
fn whole(window: Window) -> Window {
    Window { bucket_minutes: u64::MAX, ..window }
}

fn window(query: &Query<'_>, default_us: u64) -> Result<Window, ApiError> {
    let WindowQuery { from, to } = WindowQuery::read(query)?;
    let time = |key: &str, text: Option<String>| match text.as_deref() {
        None => Ok(None),
        Some(text) => instant(text).map(Some).ok_or_else(|| {
            ApiError::bad_request(format!(
                "{key} is not a valid time; use a timestamp such as 2026-11-30T12:00:00Z"
            ))
        }),
    };
    let to = time("to", to)?.unwrap_or(WallTime(comb_storage::io::Clock::system().wall_us()));
    let from = time("from", from)?.unwrap_or(WallTime(to.0.saturating_sub(default_us)));
    if from > to {
        return Err(ApiError::bad_request("from must not be later than to"));
    }
    Ok(Window::new(from, to))
}

/// A bucket: its begin, the microseconds measured, what was counted, and its minutes.
struct Point(WallTime, u64, Sums, Vec<Minute>);

/// The buckets of a window, oldest first.
async fn points(app: &App, asked: &Asked) -> Result<Vec<Point>, ApiError> {
    let (window, queues) = (asked.window, asked.queues.clone());
    app.history(move |history| {
        let mut points: Vec<Point> = Vec::new();
        for (start, minutes) in history.process(window) {
            let mut sums = Sums::default();
            if queues.is_none() {
                minutes.iter().for_each(|minute| sums.add(&minute.sums()));
            }
            points.push(Point(start, minutes.iter().map(|minute| minute.measured_us).sum(), sums, minutes));
        }
        let Some(queues) = queues else { return points };
        let counted = history.queues(window, |name| queues.contains(name));
        // Of older buckets it is not known.
        let since = history.queues_since().0.saturating_sub((window.bucket_minutes - 1) * 60_000_000);
        points.retain(|Point(start, ..)| start.0 >= since);
        for queue in counted {
            if let Ok(at) = points.binary_search_by_key(&queue.start, |Point(start, ..)| *start)
                && let Some(Point(_, _, sums, _)) = points.get_mut(at)
            {
                sums.add(&queue.sums);
            }
        }
        points
    })
    .await
}

/// Points of single queues to which this happened, oldest first, and whether some were left out.
async fn queue_points(
    app: &App,
    asked: &Asked,
    window: Window,
    event: Option<Event>,
) -> Result<(Vec<QueuePoint>, bool), ApiError> {
    let queues = asked.queues.clone();
    let wanted = move |name: &str| queues.as_ref().is_none_or(|queues| queues.contains(name));
    let mut points = app.history(move |history| history.queues(window, wanted)).await?;
    points.retain(|point| event.is_none_or(|event| point.sums.get(event) > 0));
    let beyond = points.len().saturating_sub(app.config.limits.list_rows as usize);
    points.drain(..beyond);
    Ok((points, beyond > 0))
}

/// What was counted, in the words of the protocol.
fn counted(sums: &Sums, measured_us: u64) -> Activity {
    let count = |event: Event| sums.get(event);
    let acks = count(Event::AckCompleted) + count(Event::AckFailed);
    let lag = sums.lag_ms();
    Activity {
        push_requests: count(Event::PushRequests),
        push_messages: count(Event::PushMessages),
        pop_requests: count(Event::PopRequests),
        pop_messages: count(Event::PopMessages),
        pop_empty: count(Event::PopEmpty),
        ack_requests: count(Event::AckRequests),
        ack_messages: acks,
        ack_success: count(Event::AckCompleted),
        ack_failed: count(Event::AckFailed),
        ack_refused: count(Event::AckRefused),
        processed_messages: count(Event::Processed),
        dlq_count: count(Event::DeadLetters),
        conflated_messages: count(Event::Conflated),
        transactions: count(Event::Transactions),
        push_per_second: rate(count(Event::PushMessages), measured_us),
        pop_per_second: rate(count(Event::PopMessages), measured_us),
        ack_per_second: rate(acks, measured_us),
        avg_lag_ms: lag.map(|(mean, _)| mean),
        max_lag_ms: lag.map(|(_, longest)| longest),
        lag_count: count(Event::PopMessages),
    }
}

/// A bucket of the process with what its scheduler did.
fn worker_point(Point(start, measured_us, sums, minutes): &Point) -> WorkerPoint {
    let timers: u64 = minutes.iter().map(|minute| minute.timers.0).sum();
    let late_us: u64 = minutes.iter().map(|minute| minute.timers.1).sum();
    let latest_us = minutes.iter().map(|minute| minute.timers.2).max().filter(|_| timers > 0);
    let milliseconds = |us: u64| us as f64 / 1e3;
    WorkerPoint {
        timestamp: Timestamp(*start),
        activity: counted(sums, *measured_us),
        db_errors: None,
        avg_event_loop_lag_ms: late_us.checked_div(timers).map(milliseconds),
        max_event_loop_lag_ms: latest_us.map(milliseconds),
    }
}

/// Mean, least, greatest and last of some numbers.
fn spread(numbers: impl Iterator<Item = u64> + Clone) -> Samples {
    Samples {
        avg: numbers.clone().sum::<u64>().checked_div(numbers.clone().count() as u64),
        min: numbers.clone().min(),
        max: numbers.clone().max(),
        last: numbers.last(),
    }
}

/// What the process took of the machine. CPU time is shown as hundredths of a percent of one core.
fn machine(minutes: &[Minute]) -> ResourceUse {
    let share = |us: u64, minute: &Minute| us * 10_000 / minute.measured_us.max(1);
    ResourceUse {
        cpu: CpuSamples {
            user_us: spread(minutes.iter().map(|minute| share(minute.usage.user_us, minute))),
            system_us: spread(minutes.iter().map(|minute| share(minute.usage.system_us, minute))),
        },
        memory: MemorySamples { rss_bytes: spread(minutes.iter().map(|minute| minute.usage.resident_bytes)) },
        uptime_seconds: spread(minutes.iter().map(|minute| minute.uptime_seconds)),
        threadpool: None,
    }
}

/// Sum of all buckets.
fn summary(points: &[Point]) -> Activity {
    let (mut sums, mut measured_us) = (Sums::default(), 0);
    for Point(_, measured, counted, _) in points {
        sums.add(counted);
        measured_us += measured;
    }
    counted(&sums, measured_us)
}

/// This process, as one of the workers that the protocol knows.
fn worker() -> Worker {
    Worker { hostname: host_name(), worker_id: 0 }
}

fn queue_activity(point: &QueuePoint) -> QueueActivity<'_> {
    QueueActivity { queue_name: &point.queue, activity: counted(&point.sums, point.measured_us) }
}

/// `GET /api/v1/status`
async fn status(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let points = points(app, &asked).await?;
    let survey = app.survey(asked.filter.clone()).await?;
    let (mut counts, mut leases) = (Counts::default(), 0);
    for row in &survey.queues {
        counts.add(&row.counts);
        leases += row.leases;
    }
    let throughput = points
        .iter()
        .map(|point| ThroughputPoint { point: worker_point(point), resources: machine(&point.3) });
    let summary = summary(&points);
    Ok(json_value(&StatusReport {
        buckets: asked.buckets(),
        point_count: points.len(),
        stats_age: 0,
        throughput: throughput.collect(),
        workers: [WorkerActivity { worker: worker(), activity: summary }],
        queues: QueueTotals {
            total: survey.queues.len(),
            partitions: survey.queues.iter().map(|row| row.partitions).sum(),
        },
        messages: (&counts).into(),
        leases: LeaseTotals { active: leases, messages: counts.processing },
        dead_letter_queue: DeadLetterTotals { total: counts.dead_letters, added: summary.dlq_count },
        errors: AckErrors { ack_failed: summary.ack_failed, ack_refused: summary.ack_refused },
    }))
}

/// `GET /api/v1/status/analytics`
async fn analytics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let IntervalQuery { interval } = IntervalQuery::read(query)?;
    let interval = interval.as_deref().unwrap_or("hour");
    let bucket_minutes = match interval {
        "minute" => 1,
        "hour" => 60,
        "day" => 1440,
        _ => return Err(ApiError::bad_request("interval must be minute, hour or day")),
    };
    let mut asked = Asked::parse(app, query, 24 * HOUR_US).await?;
    asked.window.bucket_minutes = bucket_minutes;
    let points = points(app, &asked).await?;
    let points = points.iter().map(|Point(start, _, sums, _)| PushPoint {
        timestamp: Timestamp(*start),
        messages: sums.get(Event::PushMessages),
    });
    Ok(json_value(&PushHistory { data_points: points.collect(), interval, range: asked.range() }))
}

/// `GET /api/v1/analytics/system-metrics`
async fn system_metrics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked { window: window(query, HOUR_US)?, filter: SurveyQuery::default(), queues: None };
    let points = points(app, &asked).await?;
    let series = points.iter().map(|Point(start, _, _, minutes)| ResourcePoint {
        timestamp: Timestamp(*start),
        resources: machine(minutes),
    });
    let ProcessQuery { hostname, worker_id } = ProcessQuery::read(query)?;
    let is_selected = hostname.is_none_or(|name| name == host_name()) && worker_id.is_none_or(|id| id == "0");
    let replicas = Vec::from_iter(
        is_selected.then(|| ReplicaMetrics { worker: worker(), time_series: series.collect() }),
    );
    Ok(json_value(&SystemMetrics { buckets: asked.buckets(), point_count: points.len(), replicas }))
}

/// `GET /api/v1/analytics/worker-metrics`
async fn worker_metrics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let points = points(app, &asked).await?;
    let (queues, truncated) = queue_points(app, &asked, whole(asked.window), None).await?;
    let summary = summary(&points);
    let body = WorkerMetrics {
        buckets: asked.buckets(),
        point_count: points.len(),
        time_series: points.iter().map(worker_point).collect(),
        workers: [WorkerActivity { worker: worker(), activity: summary }],
        queues: queues.iter().map(queue_activity).collect(),
        summary,
    };
    Ok(bounded(truncated, &body))
}

/// `GET /api/v1/analytics/queue-lag`
async fn queue_lag(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, Some(Event::PopMessages)).await?;
    let rows = points.iter().rev().filter_map(|point| {
        let (mean, longest) = point.sums.lag_ms()?;
        Some(QueueLagPoint {
            queue_name: &point.queue,
            pop_count: point.sums.get(Event::PopMessages),
            avg_lag_ms: mean,
            max_lag_ms: longest,
            bucket_minutes: asked.window.bucket_minutes,
            bucket_time: Timestamp(point.start),
        })
    });
    Ok(bounded(truncated, &rows.collect::<Vec<_>>()))
}

/// `GET /api/v1/analytics/queue-ops`
async fn queue_ops(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, None).await?;
    let series = points
        .iter()
        .map(|point| QueueHistoryPoint {
            bucket: Timestamp(point.start),
            activity: queue_activity(point),
            partitions_created: point.sums.get(Event::PartitionsCreated),
            partitions_deleted: point.sums.get(Event::PartitionsDeleted),
            partition_count: point.partitions,
            empty_per_second: rate(point.sums.get(Event::PopEmpty), point.measured_us),
            parked_count: point.parked,
        })
        .collect();
    let queues: BTreeSet<&str> = points.iter().map(|point| &*point.queue).collect();
    let body = QueueHistory { buckets: asked.buckets(), series, queues };
    Ok(bounded(truncated, &body))
}

/// `GET /api/v1/analytics/queue-parked-replicas`
async fn parked(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, None).await?;
    let series = points
        .iter()
        .map(|point| PollPoint {
            worker: worker(),
            bucket: Timestamp(point.start),
            queue_name: &point.queue,
            parked_count: point.parked,
        })
        .collect();
    let body = PollHistory { buckets: asked.buckets(), series, replicas: [worker()] };
    Ok(bounded(truncated, &body))
}

/// What retention took, in the words of the protocol.
fn expired(sums: &Sums) -> ExpiredCounts {
    let kinds = [Event::ExpiredRetention, Event::ExpiredCompleted, Event::ExpiredWait];
    let [retention, completed, waited] = kinds.map(|event| sums.get(event));
    ExpiredCounts {
        retention_msgs: retention,
        completed_retention_msgs: completed,
        eviction_msgs: waited,
        total_msgs: retention + completed + waited,
        event_count: sums.get(Event::Expirations),
    }
}

/// `GET /api/v1/analytics/retention`
async fn retention(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let label: Option<fn(&QueueRow) -> &str> = match RetentionQuery::read(query)?.group_by.as_deref() {
        None => None,
        Some("queue") => Some(|row| &row.name),
        Some("namespace") => Some(|row| &row.namespace),
        Some("task") => Some(|row| &row.task),
        Some(_) => return Err(ApiError::bad_request("bad groupBy: it must be namespace, task or queue")),
    };
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let points = points(app, &asked).await?;
    let mut totals = Sums::default();
    let mut series = Vec::new();
    for Point(start, _, sums, _) in &points {
        totals.add(sums);
        series.push(RetentionPoint { bucket: Timestamp(*start), expired: expired(sums) });
    }
    let mut body =
        RetentionHistory { buckets: asked.buckets(), series, totals: expired(&totals), rows: None };
    let mut truncated = false;
    if let Some(label) = label {
        let survey = app.survey(SurveyQuery::default()).await?;
        let labels: HashMap<&str, &str> = survey.queues.iter().map(|row| (&*row.name, label(row))).collect();
        let (rows, more) = queue_points(app, &asked, whole(asked.window), Some(Event::Expirations)).await?;
        truncated = more;
        let mut groups: BTreeMap<&str, (BTreeSet<&str>, Sums)> = BTreeMap::new();
        for row in &rows {
            let Some(key) = labels.get(&*row.queue) else { continue };
            let (queues, sums) = groups.entry(key).or_default();
            queues.insert(&row.queue);
            sums.add(&row.sums);
        }
        let rows = groups.into_iter().map(|(key, (queues, sums))| RetentionGroup {
            key: key.to_owned(),
            queues: queues.len(),
            expired: expired(&sums),
        });
        body.rows = Some(rows.collect());
    }
    Ok(bounded(truncated, &body))
}
