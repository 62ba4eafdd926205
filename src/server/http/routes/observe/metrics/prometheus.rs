//! `GET /metrics/prometheus`: the families, from which docs/reference/METRICS.md is generated.
//!
//! Invariants:
//! - Names that dashboards of this protocol know keep their meaning. A family that could never move is not there.
//! - The number of queues by name in a family is bounded. What storage cannot count in time is left out.

use std::sync::Arc;

use comb_broker::auth::Rejection;
use comb_broker::tasks;
use comb_storage::io::{Fs as _, OsFs, Usage, disk_usage};
use comb_storage::meters::{Event, History, Meters, QueueMeter, QueuePoint, Window};
use comb_storage::types::WallTime;
use hashbrown::HashSet;
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};

use super::page::{Page, by};
use super::{background, groups, streams, tables};
use crate::http::App;
use crate::http::codec::parameters::parameters;
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_response};
use crate::http::routes::observe::health::{accepts_pushes, phase};
use crate::http::routes::observe::problems;
use crate::http::routing::{ApiError, Level, Request};
use crate::service::evidence::lookup::Standing;
use crate::service::queues::{Counts, QueueRow, Survey};
use crate::service::{Phase, scrapes};

/// What is shown of single queues on request: family, help, events.
const BY_QUEUE: &[(&str, &str, &[Event])] = &[
    ("queen_queue_push_messages", "Messages stored.", &[Event::PushMessages]),
    ("queen_queue_pop_messages", "Messages delivered.", &[Event::PopMessages]),
    ("queen_queue_processed_messages", "Messages that a group finished.", &[Event::Processed]),
    ("queen_queue_failed_messages", "Messages that consumers failed.", &[Event::AckFailed]),
    ("queen_queue_dead_letters", "Messages that became dead letters.", &[Event::DeadLetters]),
    (
        "queen_queue_expired_messages",
        "Messages that expired.",
        &[Event::ExpiredRetention, Event::ExpiredCompleted, Event::ExpiredWait],
    ),
];

parameters!(MetricsQuery<'a> {
    /// Adds the families that have a series for each queue.
    "by" by: Option<&'a str> => {"enum": ["queue"]},
    /// With `by`: only this queue.
    "queue" queue: Option<String>,
    /// With `by`: only the queues of this namespace.
    "namespace" namespace: Option<String>,
    /// With `by`: only the queues of this task.
    "task" task: Option<String>,
});

/// Which queues are shown with all their numbers.
struct Chosen {
    by_queue: bool,
    queue: Option<String>,
    namespace: Option<String>,
    task: Option<String>,
}

impl Chosen {
    fn parse(query: &Query<'_>) -> Result<Chosen, ApiError> {
        let MetricsQuery { by, queue, namespace, task } = MetricsQuery::read(query)?;
        let by_queue = match by {
            None => false,
            Some("queue") => true,
            Some(_) => return Err(ApiError::bad_request("by must be queue, or left out")),
        };
        Ok(Chosen { by_queue, queue, namespace, task })
    }

    fn has(&self, row: &QueueRow) -> bool {
        let fits = |asked: &Option<String>, known: &str| asked.as_deref().is_none_or(|asked| asked == known);
        self.by_queue
            && fits(&self.queue, &row.name)
            && fits(&self.namespace, &row.namespace)
            && fits(&self.task, &row.task)
    }
}

/// `GET /metrics/prometheus`
pub(super) async fn prometheus(request: &mut Request) -> Reply {
    // The route is public, but queue names are not.
    let is_anonymous = matches!(request.authenticate().await, Err(Rejection::Missing));
    if !is_anonymous {
        request.authorize(Level::ReadOnly).await?;
    }
    let (app, query) = (Arc::clone(&request.app), &request.query()?);
    let chosen = Chosen::parse(query)?;
    // Before storage is asked: it answers with the next group commit, when little is left unanswered.
    let unanswered = app.meters().unanswered.get();
    let stored = scrapes::count(&app, &app.scrapes, &app.surveys, scrapes::Effort::Scrape).await;
    let text = tasks::spawn_blocking(move || {
        let mut page = Page::default();
        process(&mut page, &app);
        counted(&mut page, app.meters());
        log(&mut page, &app, unanswered);
        let most = app.config.metrics.queues as usize;
        let history = || app.history.lock();
        recent(&mut page, &mut history(), most);
        background::write(&mut page, app.meters());
        background::compression(&mut page, &app);
        super::archive::write(&mut page, &app.status);
        streams::write(&mut page, app.meters());
        tables::write(&mut page, &app.meters().tables);
        if !is_anonymous {
            super::quotas::write(&mut page, &app.meters().policies.policies.get());
        }
        let clock = &app.meters().clock;
        page.counter("queen_clock_jumps", "Steps of the wall clock by a second or more.", clock.jumps.get());
        page.gauge(
            "queen_clock_ahead_seconds",
            "How far new timestamps are ahead of the wall clock.",
            clock.ahead_us.get() as f64 / 1e6,
        );
        super::ephemeral::write(&mut page, &app);
        super::memory::write(&mut page, &app);
        app.cluster.iter().for_each(|cluster| super::cluster::write(&mut page, cluster));
        super::problems::write(&mut page, &app, &problems::list(&app, stored.as_ref()), !is_anonymous);
        let in_scope = |queue: &str| app.scope().is_none_or(|scope| scope.contains(queue));
        if let Some(stored) = &stored {
            // An anonymous caller gets no names, and must not be able to probe for them.
            let (limit, only) = if is_anonymous {
                (0, None)
            } else {
                (app.config.number("metrics.groups") as usize, chosen.queue.as_deref())
            };
            groups::write(&mut page, stored, limit, |queue| {
                in_scope(queue) && only.is_none_or(|only| only == queue)
            });
        }
        if let Some(survey) = stored.as_ref().and_then(|stored| stored.survey.as_deref()) {
            state(&mut page, survey, most, in_scope);
            disk_use(&mut page, &app, survey, in_scope);
            let rows: Vec<&QueueRow> = survey
                .queues
                .iter()
                .filter(|row| chosen.has(row) && in_scope(&row.name))
                .take(most)
                .collect();
            queues(&mut page, &rows, &mut history());
        }
        if is_anonymous {
            page.retain(|queue| queue.is_none());
        } else if let Some(scope) = app.scope() {
            page.retain(|queue| queue.is_some_and(|queue| scope.contains(queue)));
        }
        if let Some(own) = app.status.shard.membership().map(|own| own.assignment.clone()) {
            page.label_all(&("shard", own.shard.to_string()));
        }
        page.text()
    });
    let text = text.await.map_err(|error| ApiError::internal(error.to_string()))?;
    let text = text.map_err(|error| ApiError::internal(error.to_string()))?;
    let mut response = json_response(StatusCode::OK, text.into_bytes());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

/// The process and its requests.
fn process(page: &mut Page, app: &App) {
    let (usage, requests) = (Usage::now(), &app.meters().requests);
    page.gauge(
        "queen_process_resident_memory_bytes",
        "Resident memory, including mapped files.",
        usage.resident_bytes as f64,
    );
    page.gauge(
        "queen_process_anonymous_memory_bytes",
        "Memory that counts against a limit.",
        usage.anonymous_bytes as f64,
    );
    let seconds = |us: u64| us as f64 / 1e6;
    page.counters(
        "queen_process_cpu_seconds",
        "CPU time.",
        by("mode", [("user", seconds(usage.user_us)), ("system", seconds(usage.system_us))]),
    );
    let answers = [
        ("ok", &requests.ok),
        ("invalid", &requests.invalid),
        ("overloaded", &requests.overloaded),
        ("storage_full", &requests.storage_full),
        ("failed", &requests.failed),
    ];
    page.counters(
        "queen_http_responses",
        "Responses by outcome, except health checks.",
        by("outcome", answers.map(|(outcome, number)| (outcome, number.get() as f64))),
    );
    page.counters(
        "queen_raft_admit",
        "Requests rejected with 429 because of overload.",
        by("outcome", [("refused", requests.overloaded.get() as f64)]),
    );
    page.gauge(
        "queen_raft_admit_bytes",
        "Memory of request and response bodies, which limits.inflight_bytes bounds.",
        app.inflight.used_bytes() as f64,
    );
    page.counter(
        "queen_raft_slow_commands",
        "Pushes, pops, acks and transactions that took longer than metrics.slow_ms.",
        requests.slow.get(),
    );
    for (name, help, times) in [
        ("queen_raft_push_h_total_seconds", "Time that pushes took.", &requests.push_us),
        (
            "queen_raft_pop_h_total_seconds",
            "Duration of pops that did not wait for messages.",
            &requests.pop_us,
        ),
        ("queen_raft_ack_h_total_seconds", "Time that acks and transactions took.", &requests.ack_us),
    ] {
        page.histogram(name, help, times, 1e6);
    }
}

/// What was counted since the start, over all queues.
fn counted(page: &mut Page, meters: &Meters) {
    let count = |event: Event| meters.flow.get(event);
    for (name, help, value) in [
        ("queen_process_push_requests", "Pushes.", count(Event::PushRequests)),
        ("queen_process_push_messages", "Messages stored.", count(Event::PushMessages)),
        ("queen_process_pop_requests", "Completed pops.", count(Event::PopRequests)),
        ("queen_process_pop_messages", "Messages delivered.", count(Event::PopMessages)),
        ("queen_process_ack_requests", "Ack requests.", count(Event::AckRequests)),
        (
            "queen_process_ack_messages",
            "Accepted acks.",
            count(Event::AckCompleted) + count(Event::AckFailed),
        ),
        ("queen_push_duplicates", "Pushed messages that were duplicates.", count(Event::PushDuplicates)),
        ("queen_pop_empty", "Pops that returned no message.", count(Event::PopEmpty)),
        (
            "queen_processed_messages",
            "Messages that a group finished, including those that a later ack completed.",
            count(Event::Processed),
        ),
        ("queen_dead_letters", "Messages that became dead letters.", count(Event::DeadLetters)),
        (
            "queen_conflated_messages",
            "Messages that conflation skipped for a newer one.",
            count(Event::Conflated),
        ),
        ("queen_consume_cold_claims", "Claims that were served from files.", count(Event::PopCold)),
        (
            "queen_expired_unread_messages",
            "Messages that expired before a group had read them, counted for each such group.",
            count(Event::ExpiredUnread),
        ),
    ] {
        page.counter(name, help, value);
    }
    let steps = &meters.steps;
    page.counter("queen_index_lookups", "Lookups in index files.", steps.lookups.get());
    page.counter("queen_index_pages_read", "Index pages read and verified.", steps.index_pages.get());
    let help = "Duration of storage thread steps; other requests wait meanwhile.";
    page.histogram("queen_storage_step_seconds", help, &steps.duration_us, 1e6);
    let counts = |events: &[(&'static str, Event)]| -> Vec<(&'static str, f64)> {
        events.iter().map(|(text, event)| (*text, count(*event) as f64)).collect()
    };
    let results =
        [("completed", Event::AckCompleted), ("failed", Event::AckFailed), ("refused", Event::AckRefused)];
    page.counters("queen_ack_results", "Acknowledgements.", by("outcome", counts(&results)));
    let rules = [
        ("retention", Event::ExpiredRetention),
        ("completed", Event::ExpiredCompleted),
        ("max_wait", Event::ExpiredWait),
    ];
    page.counters("queen_expired_messages", "Messages that expired.", by("rule", counts(&rules)));
    let changes = [("created", Event::PartitionsCreated), ("deleted", Event::PartitionsDeleted)];
    page.counters(
        "queen_partition_changes",
        "Partitions created and deleted.",
        by("change", counts(&changes)),
    );
    page.counters(
        "queen_operation_events",
        "Ledger events that need attention.",
        by("event", meters.evidence.counts()),
    );
    page.counter(
        "queen_corrupt_reads",
        "Times that a pop or fetch met an unreadable message.",
        meters.corrupt_reads.get(),
    );
    let transactions = [("committed", count(Event::Transactions)), ("rolled_back", meters.rolled_back.get())];
    page.counters(
        "queen_transactions",
        "Transactions.",
        by("outcome", transactions.map(|(outcome, number)| (outcome, number as f64))),
    );
    for (name, help, count) in meters.policies.counters() {
        page.counter(name, help, count.get());
    }
    page.gauge("queen_long_polls", "Waiting long polls.", meters.parked.get() as f64);
}

/// The log and its disk.
fn log(page: &mut Page, app: &App, unanswered: u64) {
    let (meters, phase) = (app.meters(), phase(app));
    let flag = |is: bool| f64::from(u8::from(is));
    page.gauge("queen_ready", "Whether pushes work.", flag(accepts_pushes(app, phase)));
    page.gauge(
        "queen_raft_storage_full",
        "Whether pushes are rejected because the disk is full.",
        flag(phase == Phase::Full),
    );
    let (_, watermark, staged) = app.status.positions();
    page.gauges(
        "queen_raft_index",
        "Number of the last group commit that was begun (log) and that is durable (committed).",
        by("kind", [("log", staged as f64), ("committed", watermark as f64)]),
    );
    page.gauge(
        "queen_raft_inflight",
        "Commands that wait for storage, except long polls. If it grows while the committed index is constant, the disk has stalled.",
        unanswered as f64,
    );
    page.counter(
        "queen_raft_proposals",
        "Records and runs of messages written by group commits.",
        meters.commits.entries.sum(),
    );
    let commits = &meters.commits;
    page.histogram("queen_raft_group_entries", "Records and runs of a group commit.", &commits.entries, 1.0);
    page.histogram("queen_raft_group_bytes", "Bytes written for a group commit.", &commits.bytes, 1.0);
    page.histogram(
        "queen_raft_log_fsync_seconds",
        "Time that a group commit took to be written and synced.",
        &commits.sync_us,
        1e6,
    );
    let (files, bytes) = disk_usage(&app.config.data);
    page.gauges(
        "queen_raft_log_storage",
        "Files in the data directory, and the bytes that they take.",
        by("kind", [("files", files as f64), ("bytes", bytes as f64)]),
    );
    if let Ok(free) = OsFs::buffered().free_bytes(&app.config.data) {
        page.gauge("queen_disk_free_bytes", "Bytes free where the data directory is.", free as f64);
    }
}

/// What the last minute or two saw.
fn recent(page: &mut Page, history: &mut History, most: usize) {
    page.gauge("queen_uptime_seconds", "Time since the process started.", history.uptime_seconds() as f64);
    let now = history.now();
    let window =
        Window { from: WallTime(now.0.saturating_sub(60_000_000)), to: now, bucket_minutes: u64::MAX };
    let (mut timers, mut late_us, mut peak_us) = (0, 0, 0);
    for minute in history.process(window).iter().flat_map(|(_, minutes)| minutes) {
        timers += minute.timers.0;
        late_us += minute.timers.1;
        peak_us = peak_us.max(minute.timers.2);
    }
    if timers > 0 {
        let mean_us = late_us as f64 / timers as f64;
        page.gauge(
            "queen_event_loop_lag_avg_milliseconds",
            "Average timer delay on the HTTP threads in the last one or two minutes.",
            mean_us / 1e3,
        );
        page.gauge(
            "queen_event_loop_lag_max_milliseconds",
            "Maximum timer delay on the HTTP threads in the last one or two minutes.",
            peak_us as f64 / 1e3,
        );
    }
    let queues = history.queues(window, |_| true);
    let lag = |point: &QueuePoint, peak: bool| {
        point.sums.lag_ms().map_or(0, |(mean, longest)| if peak { longest } else { mean })
    };
    let lags = largest(&queues, most, |point| lag(point, true)).into_iter().flat_map(|point| {
        let sample = |stat: &str, peak: bool| {
            let labels = [("queue", point.queue.to_string()), ("stat", stat.to_owned())];
            (labels, lag(point, peak) as f64)
        };
        [sample("avg", false), sample("max", true)]
    });
    page.gauges(
        "queen_queue_pop_lag_milliseconds",
        "Age of messages at delivery. Only pops update it.",
        lags,
    );
    let conflated = largest(&queues, most, |point| point.sums.get(Event::Conflated));
    let conflated = conflated.into_iter().map(|point| {
        let minutes = point.measured_us as f64 / 60e6;
        (&*point.queue, point.sums.get(Event::Conflated) as f64 / minutes)
    });
    page.gauges(
        "queen_queue_conflated_per_minute",
        "Messages of a queue that conflation skipped for a newer one.",
        by("queue", conflated),
    );
    let meters: Vec<&QueueMeter> = history.meters().collect();
    let parked = largest(&meters, most, |meter| meter.parked.get());
    let parked = parked.into_iter().map(|meter| (&*meter.name, meter.parked.get() as f64));
    page.gauges("queen_parked_long_polls", "Polls that wait for a queue.", by("queue", parked));
}

/// The things for which a number is above 0, at most so many, those with the largest first.
fn largest<T>(all: &[T], most: usize, number: impl Fn(&T) -> u64) -> Vec<&T> {
    let mut some: Vec<&T> = all.iter().filter(|thing| number(thing) > 0).collect();
    some.sort_by_key(|thing| std::cmp::Reverse(number(thing)));
    some.truncate(most);
    some
}

/// What there is.
fn state(page: &mut Page, survey: &Survey, most: usize, in_scope: impl Fn(&str) -> bool) {
    let (mut counts, mut partitions) = (Counts::default(), 0);
    for row in &survey.queues {
        counts.add(&row.counts);
        partitions += row.partitions;
    }
    page.gauge("queen_queues", "Queues.", survey.queues.len() as f64);
    page.gauge("queen_partitions", "Partitions.", partitions as f64);
    page.gauges("queen_messages", "Messages by state.", by("state", states(&counts)));
    let oldest = survey.groups.iter().filter_map(|row| row.unread_since).min();
    let age_us = oldest.map_or(0, |oldest| survey.now.0.saturating_sub(oldest.0));
    page.gauge(
        "queen_unread_age_max_seconds",
        "Age of the oldest message that a group has not read.",
        age_us as f64 / 1e6,
    );
    let cursors: u64 = survey.groups.iter().map(|row| row.cursors).sum();
    page.gauges(
        "queen_consume_engine",
        "Consumer groups, and their cursors in partitions.",
        by("kind", [("groups", survey.groups.len() as f64), ("parts", cursors as f64)]),
    );
    page.gauge("queen_raft_traces_stored", "Traces that are kept.", survey.traces.0 as f64);
    page.gauge("queen_traces_bytes", "Memory of the stored traces.", survey.traces.1 as f64);
    ledger(page, survey);
    let letters =
        largest(&survey.queues, most, |row| if in_scope(&row.name) { row.counts.dead_letters } else { 0 });
    let letters = letters.into_iter().map(|row| (&*row.name, row.counts.dead_letters as f64));
    page.gauges("queen_dlq_depth_by_queue", "Dead letters of a queue.", by("queue", letters));
}

/// The sizes of the largest queues, and the consumed data that calls for a warning.
fn disk_use(page: &mut Page, app: &App, survey: &Survey, in_scope: impl Fn(&str) -> bool) {
    let unexpiring = |row: &QueueRow| app.consumed_warning.bytes(row).unwrap_or(0);
    let mut family = |name, help, bytes: &dyn Fn(&QueueRow) -> u64| {
        let most = app.config.metrics.queues as usize;
        let rows = largest(&survey.queues, most, |row| if in_scope(&row.name) { bytes(row) } else { 0 });
        page.gauges(name, help, by("queue", rows.into_iter().map(|row| (&*row.name, bytes(row) as f64))));
    };
    family("queen_queue_stored_bytes", "Bytes of a queue's messages and dead letters.", &|row| row.bytes);
    family(
        "queen_queue_unexpiring_bytes",
        "Consumed bytes of a queue without retention, once they reach log.consumed_warning_bytes.",
        &unexpiring,
    );
}

/// Contracts and operations.
fn ledger(page: &mut Page, survey: &Survey) {
    let ledger = &survey.ledger;
    page.gauge("queen_contracts", "Consumer groups with a contract.", ledger.contracts as f64);
    let operations = Standing::ALL.iter().zip(ledger.operations);
    let operations = operations.map(|(standing, count)| (standing.name(), count as f64));
    page.gauges("queen_operations", "Operations in memory by state.", by("state", operations));
    let age_us = ledger.oldest_unknown.map_or(0, |since| survey.now.0.saturating_sub(since.0));
    page.gauge(
        "queen_operation_unknown_age_max_seconds",
        "Age of the oldest unknown outcome.",
        age_us as f64 / 1e6,
    );
    page.gauge(
        "queen_operations_overdue",
        "Operations that have been unknown, or have awaited their local commit or failure step, for longer than their contract allows.",
        ledger.overdue as f64,
    );
}

fn states(counts: &Counts) -> [(&'static str, f64); 4] {
    [
        ("pending", counts.pending as f64),
        ("processing", counts.processing as f64),
        ("completed", counts.completed() as f64),
        ("dead_letter", counts.dead_letters as f64),
    ]
}

/// Everything about single queues.
fn queues(page: &mut Page, rows: &[&QueueRow], history: &mut History) {
    let states = rows.iter().flat_map(|row| {
        let labels = |state: &str| [("queue", row.name.to_string()), ("state", state.to_owned())];
        states(&row.counts).map(|(state, value)| (labels(state), value))
    });
    page.gauges("queen_queue_messages", "Messages of a queue by state.", states);
    let names: HashSet<&str> = rows.iter().map(|row| &*row.name).collect();
    let meters: Vec<&QueueMeter> = history.meters().filter(|meter| names.contains(&*meter.name)).collect();
    for (name, help, events) in BY_QUEUE {
        let sum = |meter: &QueueMeter| events.iter().map(|event| meter.flow.get(*event)).sum::<u64>() as f64;
        page.counters(name, help, by("queue", meters.iter().map(|meter| (&*meter.name, sum(meter)))));
    }
}
