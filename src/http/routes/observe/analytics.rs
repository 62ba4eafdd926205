//! What happened when: series of the meters, for dashboards.
//!
//! Purpose: the history of the meters in the shapes of the protocol. It is in memory and begins with the process.
//!
//! Invariants:
//! - What was not measured is null or not there, never 0.
//! - Series of single queues hold `limits.list_rows` rows at most, the newest; an answer that left some out carries
//!   `x-comb-truncated: true`.

use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashMap;
use serde_json::{Value, json};

use crate::broker::survey::{Counts, QueueRow, SurveyQuery};
use crate::http::App;
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::admin::resources;
use crate::http::routes::admin::resources::{bounded, survey};
use crate::http::routing::{ApiError, Level, Request, Route};
use crate::io::host_name;
use crate::meters::Event;
use crate::meters::history::{Minute, QueuePoint, Sums, Window};
use crate::service::json::wire_time;
use crate::service::time::instant;
use crate::types::WallTime;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/status", Level::ReadOnly, status)
            .summary("Activity and backlog")
            .example_query(WINDOW_EXAMPLE)
            .listing(),
        Route::get("/api/v1/status/analytics", Level::ReadOnly, analytics)
            .summary("Messages pushed over time")
            .example_query("interval=hour&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z")
            .listing(),
        Route::get("/api/v1/analytics/system-metrics", Level::ReadOnly, system_metrics)
            .summary("CPU and memory over time")
            .example_query(PROCESS_EXAMPLE)
            .listing(),
        Route::get("/api/v1/analytics/worker-metrics", Level::ReadOnly, worker_metrics)
            .summary("Activity over time")
            .example_query(PROCESS_EXAMPLE)
            .listing(),
        Route::get("/api/v1/analytics/queue-lag", Level::ReadOnly, queue_lag)
            .summary("Age of messages at delivery")
            .example_query(WINDOW_EXAMPLE)
            .listing(),
        Route::get("/api/v1/analytics/queue-ops", Level::ReadOnly, queue_ops)
            .summary("Activity of each queue over time")
            .example_query(WINDOW_EXAMPLE)
            .listing(),
        Route::get("/api/v1/analytics/queue-parked-replicas", Level::ReadOnly, parked)
            .summary("Waiting polls of each queue over time")
            .example_query(WINDOW_EXAMPLE)
            .listing(),
        Route::get("/api/v1/analytics/retention", Level::ReadOnly, retention)
            .summary("Expired messages over time")
            .example_query("groupBy=queue&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z")
            .listing(),
    ]
}

const WINDOW_EXAMPLE: &str =
    "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&queue=orders&namespace=shop&task=billing";

const PROCESS_EXAMPLE: &str = "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&hostname=comb&workerId=0";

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
        let text = |key: &str| query.text(key).map(str::to_owned);
        let filter = SurveyQuery {
            queue: text("queue"),
            namespace: text("namespace"),
            task: text("task"),
            ..SurveyQuery::default()
        };
        let queues = match &filter {
            SurveyQuery { queue: None, namespace: None, task: None, .. } if app.scope().is_none() => None,
            SurveyQuery { queue: Some(queue), namespace: None, task: None, .. } => {
                Some(BTreeSet::from([queue.clone()]))
            }
            _ => {
                let survey = survey(app, filter.clone()).await?;
                Some(survey.queues.iter().map(|row| row.name.to_string()).collect())
            }
        };
        Ok(Asked { window, filter, queues })
    }

    fn range(&self) -> Value {
        json!({"from": wire_time(self.window.from), "to": wire_time(self.window.to)})
    }
}

/// The window as one bucket.
fn whole(window: Window) -> Window {
    Window { bucket_minutes: u64::MAX, ..window }
}

fn window(query: &Query<'_>, default_us: u64) -> Result<Window, ApiError> {
    let time = |key: &str| match query.text(key) {
        None => Ok(None),
        Some(text) => instant(text).map(Some).ok_or_else(|| {
            ApiError::bad_request(format!(
                "{key} is not a valid time; use a timestamp such as 2026-11-30T12:00:00Z"
            ))
        }),
    };
    let to = time("to")?.unwrap_or(WallTime(crate::io::Clock::system().wall_us()));
    let from = time("from")?.unwrap_or(WallTime(to.0.saturating_sub(default_us)));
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
fn counted(sums: &Sums, measured_us: u64) -> Value {
    let count = |event: Event| sums.get(event);
    let acks = count(Event::AckCompleted) + count(Event::AckFailed);
    let lag = sums.lag_ms();
    json!({
        "pushRequests": count(Event::PushRequests),
        "pushMessages": count(Event::PushMessages),
        "popRequests": count(Event::PopRequests),
        "popMessages": count(Event::PopMessages),
        "popEmpty": count(Event::PopEmpty),
        "ackRequests": count(Event::AckRequests),
        "ackMessages": acks,
        "ackSuccess": count(Event::AckCompleted),
        "ackFailed": count(Event::AckFailed),
        "ackRefused": count(Event::AckRefused),
        "processedMessages": count(Event::Processed),
        "dlqCount": count(Event::DeadLetters),
        "conflatedMessages": count(Event::Conflated),
        "transactions": count(Event::Transactions),
        "pushPerSecond": rate(count(Event::PushMessages), measured_us),
        "popPerSecond": rate(count(Event::PopMessages), measured_us),
        "ackPerSecond": rate(acks, measured_us),
        "avgLagMs": lag.map(|(mean, _)| mean),
        "maxLagMs": lag.map(|(_, longest)| longest),
        "lagCount": count(Event::PopMessages),
    })
}

/// An object with the keys of another one added.
fn with(mut object: Value, more: Value) -> Value {
    if let (Value::Object(object), Value::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

/// A bucket of the process with what its scheduler did.
fn worker_point(Point(start, measured_us, sums, minutes): &Point) -> Value {
    let timers: u64 = minutes.iter().map(|minute| minute.timers.0).sum();
    let late_us: u64 = minutes.iter().map(|minute| minute.timers.1).sum();
    let latest_us = minutes.iter().map(|minute| minute.timers.2).max().filter(|_| timers > 0);
    let milliseconds = |us: u64| us as f64 / 1e3;
    let more = json!({
        "timestamp": wire_time(*start),
        "dbErrors": null, // there is no database
        "avgEventLoopLagMs": late_us.checked_div(timers).map(milliseconds),
        "maxEventLoopLagMs": latest_us.map(milliseconds),
    });
    with(counted(sums, *measured_us), more)
}

/// Mean, least, greatest and last of some numbers.
fn spread(numbers: impl Iterator<Item = u64> + Clone) -> Value {
    json!({
        "avg": numbers.clone().sum::<u64>().checked_div(numbers.clone().count() as u64),
        "min": numbers.clone().min(),
        "max": numbers.clone().max(),
        "last": numbers.last(),
    })
}

/// What the process took of the machine. CPU time is shown as hundredths of a percent of one core.
fn machine(minutes: &[Minute]) -> Value {
    let share = |us: u64, minute: &Minute| us * 10_000 / minute.measured_us.max(1);
    json!({
        "cpu": {
            "user_us": spread(minutes.iter().map(|minute| share(minute.usage.user_us, minute))),
            "system_us": spread(minutes.iter().map(|minute| share(minute.usage.system_us, minute))),
        },
        "memory": {"rss_bytes": spread(minutes.iter().map(|minute| minute.usage.resident_bytes))},
        "uptime_seconds": spread(minutes.iter().map(|minute| minute.uptime_seconds)),
        "threadpool": null,
    })
}

/// Sum of all buckets.
fn summary(points: &[Point]) -> Value {
    let (mut sums, mut measured_us) = (Sums::default(), 0);
    for Point(_, measured, counted, _) in points {
        sums.add(counted);
        measured_us += measured;
    }
    counted(&sums, measured_us)
}

/// This process, as one of the workers that the protocol knows.
fn worker(more: Value) -> Value {
    with(json!({"hostname": host_name(), "workerId": 0}), more)
}

/// Whether a request asks for this process, or for no particular one.
fn is_asked(query: &Query<'_>) -> bool {
    query.text("hostname").is_none_or(|name| name == host_name())
        && query.text("workerId").is_none_or(|worker| worker == "0")
}

/// `GET /api/v1/status`
async fn status(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let points = points(app, &asked).await?;
    let survey = survey(app, asked.filter.clone()).await?;
    let (mut counts, mut leases) = (Counts::default(), 0);
    for row in &survey.queues {
        counts.add(&row.counts);
        leases += row.leases;
    }
    let throughput: Vec<Value> =
        points.iter().map(|point| with(worker_point(point), machine(&point.3))).collect();
    let summary = summary(&points);
    Ok(json_value(&json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "pointCount": throughput.len(),
        "statsAge": 0, // counted now
        "throughput": throughput,
        "workers": [worker(summary.clone())],
        "queues": {"total": survey.queues.len(), "partitions": survey.queues.iter().map(|row| row.partitions).sum::<u64>()},
        "messages": resources::messages(&counts),
        "leases": {"active": leases, "messages": counts.processing},
        "deadLetterQueue": {"total": counts.dead_letters, "added": summary.get("dlqCount")},
        "errors": {"ackFailed": summary.get("ackFailed"), "ackRefused": summary.get("ackRefused")},
    })))
}

/// `GET /api/v1/status/analytics`
async fn analytics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let interval = query.text("interval").unwrap_or("hour");
    let bucket_minutes = match interval {
        "minute" => 1,
        "hour" => 60,
        "day" => 1440,
        _ => return Err(ApiError::bad_request("interval must be minute, hour or day")),
    };
    let mut asked = Asked::parse(app, query, 24 * HOUR_US).await?;
    asked.window.bucket_minutes = bucket_minutes;
    let points = points(app, &asked).await?;
    let points = points.iter().map(|Point(start, _, sums, _)| {
        json!({"timestamp": wire_time(*start), "messages": sums.get(Event::PushMessages)})
    });
    Ok(json_value(&json!({
        "dataPoints": points.collect::<Vec<Value>>(),
        "interval": interval,
        "from": wire_time(asked.window.from),
        "to": wire_time(asked.window.to),
    })))
}

/// `GET /api/v1/analytics/system-metrics`
async fn system_metrics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked { window: window(query, HOUR_US)?, filter: SurveyQuery::default(), queues: None };
    let points = points(app, &asked).await?;
    let point =
        |Point(start, _, _, minutes): &Point| with(json!({"timestamp": wire_time(*start)}), machine(minutes));
    let series: Vec<Value> = points.iter().map(point).collect();
    let replicas = if is_asked(query) { vec![worker(json!({"timeSeries": series}))] } else { Vec::new() };
    Ok(json_value(&json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "pointCount": points.len(),
        "replicas": replicas,
    })))
}

/// `GET /api/v1/analytics/worker-metrics`
async fn worker_metrics(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let points = points(app, &asked).await?;
    let (queues, truncated) = queue_points(app, &asked, whole(asked.window), None).await?;
    let queues: Vec<Value> = queues
        .iter()
        .map(|point| with(json!({"queueName": &*point.queue}), counted(&point.sums, point.measured_us)))
        .collect();
    let summary = summary(&points);
    let body = json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "pointCount": points.len(),
        "timeSeries": points.iter().map(worker_point).collect::<Vec<Value>>(),
        "workers": [worker(summary.clone())],
        "queues": queues,
        "summary": summary,
    });
    Ok(bounded(truncated, &body))
}

/// `GET /api/v1/analytics/queue-lag`
async fn queue_lag(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, Some(Event::PopMessages)).await?;
    let rows = points.iter().rev().filter_map(|point| {
        let (mean, longest) = point.sums.lag_ms()?;
        Some(json!({
            "queueName": &*point.queue,
            "popCount": point.sums.get(Event::PopMessages),
            "avgLagMs": mean,
            "maxLagMs": longest,
            "bucketMinutes": asked.window.bucket_minutes,
            "bucketTime": wire_time(point.start),
        }))
    });
    Ok(bounded(truncated, &Value::Array(rows.collect())))
}

/// `GET /api/v1/analytics/queue-ops`
async fn queue_ops(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, None).await?;
    let series: Vec<Value> = points
        .iter()
        .map(|point| {
            let more = json!({
                "bucket": wire_time(point.start),
                "queueName": &*point.queue,
                "partitionsCreated": point.sums.get(Event::PartitionsCreated),
                "partitionsDeleted": point.sums.get(Event::PartitionsDeleted),
                "partitionCount": point.partitions,
                "emptyPerSecond": rate(point.sums.get(Event::PopEmpty), point.measured_us),
                "parkedCount": point.parked,
            });
            with(counted(&point.sums, point.measured_us), more)
        })
        .collect();
    let queues: BTreeSet<&str> = points.iter().map(|point| &*point.queue).collect();
    let body = json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "series": series,
        "queues": queues,
    });
    Ok(bounded(truncated, &body))
}

/// `GET /api/v1/analytics/queue-parked-replicas`
async fn parked(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let asked = Asked::parse(app, query, HOUR_US).await?;
    let (points, truncated) = queue_points(app, &asked, asked.window, None).await?;
    let series: Vec<Value> = points
        .iter()
        .map(|point| {
            worker(json!({
                "bucket": wire_time(point.start),
                "queueName": &*point.queue,
                "parkedCount": point.parked,
            }))
        })
        .collect();
    let body = json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "series": series,
        "replicas": [worker(json!({}))],
    });
    Ok(bounded(truncated, &body))
}

/// What retention took, in the words of the protocol.
fn expired(sums: &Sums) -> Value {
    let kinds = [Event::ExpiredRetention, Event::ExpiredCompleted, Event::ExpiredWait];
    let [retention, completed, waited] = kinds.map(|event| sums.get(event));
    json!({
        "retentionMsgs": retention,
        "completedRetentionMsgs": completed,
        "evictionMsgs": waited,
        "totalMsgs": retention + completed + waited,
        "eventCount": sums.get(Event::Expirations),
    })
}

/// `GET /api/v1/analytics/retention`
async fn retention(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let label: Option<fn(&QueueRow) -> &str> = match query.text("groupBy") {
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
        series.push(with(expired(sums), json!({"bucket": wire_time(*start)})));
    }
    let mut body = json!({
        "timeRange": asked.range(),
        "bucketMinutes": asked.window.bucket_minutes,
        "series": series,
        "totals": expired(&totals),
    });
    let mut truncated = false;
    if let Some(label) = label {
        let survey = survey(app, SurveyQuery::default()).await?;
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
        let rows: Vec<Value> = groups
            .iter()
            .map(|(key, (queues, sums))| with(expired(sums), json!({"key": key, "queues": queues.len()})))
            .collect();
        if let Some(body) = body.as_object_mut() {
            body.insert("rows".to_owned(), Value::Array(rows));
        }
    }
    Ok(bounded(truncated, &body))
}
