//! Schedules, cancels and lists timers.

use serde_json::value::RawValue;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::timers::{
    TimerList, TimerPeek, TimerQueue, TimerQueues, TimerResult, TimerResults, TimerRow,
};
use crate::http::routes::targets;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::Error;
use crate::service::json::{Items, Text, envelope, parse, parse_list};
use crate::service::timers::{ListTimers, TimerLimits, TimerOp, TimerOperation, TimerOutcome};

const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1000;

const EXAMPLE: &str = r#"{"operations":[{"op":"schedule","queue":"reminders","timerKey":"order-4711","partition":"eu",
    "delayMs":900000,"txn":"remind-4711","payload":"eyJvcmRlciI6NDcxMX0=","payloadZstd":false,"encrypted":false,
    "headers":{"tenant":"acme"}},{"op":"push","queue":"reminders","txn":"renew-4711","data":{"order":4711},
    "at":"2027-03-01T09:00:00Z"}]}"#;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/timers", change)
            .rules(Level::WriteOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("changeTimers")
            .summary("Schedule and cancel timers atomically")
            .details(
                "It takes up to 256 operations. A token that can schedule in a queue can also replace \
                 and cancel its timers here. The timers of a queue fire in the order of their due \
                 times, and queues take turns in batches of 256. A blocked timer is retried about once \
                 a second; one for a spread queue waits until that is configured, and one larger than \
                 `maxBacklog.bytes` until the backlog is empty. On a full disk, scheduling gets 507 and \
                 cancels work. In an encrypted queue the payload is encrypted when it is scheduled; an \
                 earlier timer stays in plaintext until it fires. The errors are 400 \
                 `timers_bad_request`, 403 `timer_horizon_exceeded` and `timers_quota_exceeded`, \
                 409 `timer_conflict` and `payload_differs`, and \
                 413 `payload_too_large` above 1 MiB per payload or a quarter of \
                 `log.cursor_file_bytes` per request.",
            )
            .body::<TimerRequest>()
            .returns::<TimerResults>()
            .example_body(EXAMPLE)
            .strictness(Strictness::Query),
        Route::get("/api/v1/timers/{queue}", list)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .id("listTimers")
            .summary("List or count the pending timers of a queue")
            .query::<TimerListQuery>()
            .returns::<TimerList>()
            .example_query("mode=list&prefix=order-&after=order-1&limit=100"),
        Route::get("/api/v1/timers/{queue}/{*timerKey}", peek)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .revises(targets::timer)
            .id("getTimer")
            .summary("Read a pending timer")
            .details("A restart resets `attempts` and `lastError`.")
            .returns::<TimerPeek>(),
        Route::delete("/api/v1/timers/{queue}/{*timerKey}", cancel)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .revises(targets::timer)
            .id("cancelTimer")
            .summary("Cancel a timer")
            .query::<TimerCancelQuery>()
            .returns::<TimerResult>()
            .example_query("txn=remind-4711"),
        Route::get("/api/v1/resources/timers", queues)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listTimerQueues")
            .summary("List the queues that have pending timers")
            .query::<TimerQueuesQuery>()
            .returns::<TimerQueues>()
            .example_query("after=invoices&limit=100"),
    ]
}

envelope!(
    /// Timer operations that commit together.
    strict TimerRequest {
        /// At most one operation per `timerKey`. They apply in order.
        "operations" operations: Items<&'a RawValue> as Items<TimerOperation<'a>> [required] => {"maxItems": 256},
    }
);

parameters!(TimerListQuery {
    /// `count` returns only the number of timers, and takes no `after` or `limit`.
    "mode" mode: Option<String> => {"enum": ["list", "count"]},
    /// Only keys with this prefix.
    "prefix" prefix: Option<String>,
    /// Only keys after this one.
    "after" after: Option<String>,
    /// Maximum timers: 100 by default, clamped to 1,000.
    "limit" limit: Option<usize>,
});

parameters!(TimerCancelQuery {
    /// Echoed if the timer is absent. It is not a condition.
    "txn" txn: Option<String>,
});

parameters!(TimerQueuesQuery {
    /// Only queues whose names sort after this one.
    "after" after: Option<String>,
    /// Maximum queues: 100 by default, clamped to 1,000.
    "limit" limit: Option<usize>,
});

fn rejected(error: Error) -> ApiError {
    ApiError::from(error).of_state("timers_bad_request")
}

pub(super) fn page_size(limit: Option<usize>) -> usize {
    limit.unwrap_or(PAGE_DEFAULT).clamp(1, PAGE_MAX)
}

async fn change(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (app, body) = (&request.app, &received.bytes);
    let depth = app.config.limits.json_depth;
    let operations = match body.trim_ascii_start().starts_with(b"[") {
        true => parse_list(body, depth, "timers", 256),
        false => parse::<TimerRequest<'_>>(body, depth, "timers")
            .and_then(|body| body.operations.ok_or_else(|| Error::bad_body("operations is required"))),
    };
    let (sent, ops) =
        operations.and_then(|Items(list)| app.timer_ops(&list, TimerLimits::CALL)).map_err(rejected)?;
    let outcomes = app.change_timers(ops).await.map_err(rejected)?;
    let differences = Box::pin(app.compare_timers(&sent, &outcomes)).await;
    let results = sent.iter().zip(&outcomes).enumerate();
    let results =
        results.map(|(index, (sent, outcome))| TimerResult::new(sent, outcome, differences.get(index)));
    Ok(json_value(&TimerResults { results: results.collect::<Result<_, _>>()? }))
}

async fn cancel(request: &mut Request) -> Reply {
    let (queue, key) = (request.param("queue")?, request.param("timerKey")?);
    let TimerCancelQuery { txn } = TimerCancelQuery::read(&request.query()?)?;
    let op = TimerOp { queue: queue.clone(), key: key.clone(), ..TimerOp::default() };
    let outcome =
        request.app.change_timers(vec![op]).await.map_err(rejected)?.pop().unwrap_or(TimerOutcome::Absent);
    let text = |text: String| Some(Text(text.into()));
    let sent = TimerOperation {
        queue: text(queue),
        key: text(key),
        txn: txn.map(text),
        ..TimerOperation::default()
    };
    Ok(json_value(&TimerResult::new(&sent, &outcome, None)?))
}

async fn peek(request: &mut Request) -> Reply {
    let (queue, key) = (request.param("queue")?, request.param("timerKey")?);
    // A key sorts before all other keys that start with it.
    let found = request
        .app
        .timers(ListTimers { queue: queue.clone(), prefix: key.clone(), after: None, limit: 1 })
        .await?;
    let row = found.first().map(TimerRow::new).transpose()?.filter(|row| row.timer_key == key);
    Ok(json_value(&TimerPeek::new(&queue, &key, row)))
}

async fn list(request: &mut Request) -> Reply {
    let TimerListQuery { mode, prefix, after, limit } =
        TimerListQuery::read(&request.query()?).map_err(rejected)?;
    let (queue, prefix) = (request.param("queue")?, prefix.unwrap_or_default());
    match (mode.as_deref(), &after, limit) {
        (None | Some("list"), ..) => {}
        (Some("count"), None, None) => {
            let count = request.app.count_timers(&queue, &prefix).await?;
            return Ok(json_value(&TimerList::Count { count }));
        }
        _ => return Err(rejected(Error::bad_request("mode must be list, or count without after and limit"))),
    }
    let limit = page_size(limit);
    let found = request.app.timers(ListTimers { queue, prefix, after, limit: limit + 1 }).await?;
    let rows = found.iter().take(limit).map(TimerRow::new).collect::<Result<Vec<_>, _>>()?;
    let next_after = rows.last().filter(|_| found.len() > limit).map(|row| row.timer_key);
    Ok(json_value(&TimerList::Page { rows, truncated: next_after.is_some(), next_after }))
}

async fn queues(request: &mut Request) -> Reply {
    let TimerQueuesQuery { after, limit } = TimerQueuesQuery::read(&request.query()?)?;
    let limit = page_size(limit);
    let found = request.app.timer_queues(&after.unwrap_or_default(), limit + 1).await?;
    let queues: Vec<_> =
        found.iter().take(limit).map(|(queue, timers)| TimerQueue { queue, timers: *timers }).collect();
    let next_after = queues.last().filter(|_| found.len() > limit).map(|last| last.queue);
    Ok(json_value(&TimerQueues { queues, truncated: next_after.is_some(), next_after }))
}
