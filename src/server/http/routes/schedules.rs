//! Declares, lists and controls recurring schedules.

use serde::Serialize;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::targets;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::json::parse;
use crate::service::schedules::{Action, ListSchedules, Schedule, ScheduleRequest};

const EXAMPLE: &str = r#"{"cron":"30 2 * * *","timezone":"Europe/Rome","everySeconds":null,"payload":{"report":"sales"},
    "headers":{"tenant":"acme"},"partition":"eu","catchUp":"one","skipIfUnfinished":false}"#;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/schedules", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listSchedules")
            .summary("List recurring schedules")
            .query::<ScheduleListQuery>()
            .returns::<ScheduleList>()
            .example_query("queue=orders&after=billing/daily&limit=100"),
        Route::put("/api/v1/schedules/{queue}/{name}", declare)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("schedule.set"), Limit::Normal)
            .revises(targets::schedule)
            .id("setSchedule")
            .summary("Create or change a recurring schedule")
            .details(
                "It creates the queue, and does not resume a paused schedule. A name has up to 200 \
                 bytes and no slash. An expression that is invalid or never fires gets 400 \
                 `bad_schedule`. Schedules count towards `timers.memory_bytes` and the quota \
                 `timerBytes`. In an encrypted queue, each run or declaration moves the payload and \
                 headers to the newest key.",
            )
            .query::<ScheduleQuery>()
            .body::<ScheduleRequest>()
            .returns::<ScheduleDeclared>()
            .example_query("dryRun=false")
            .example_body(EXAMPLE),
        Route::get("/api/v1/schedules/{queue}/{name}", show)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .revises(targets::schedule)
            .id("getSchedule")
            .summary("Read a schedule")
            .returns::<Schedule>(),
        Route::delete("/api/v1/schedules/{queue}/{name}", delete)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("schedule.delete"), Limit::Drain)
            .revises(targets::schedule)
            .id("deleteSchedule")
            .summary("Delete a schedule")
            .returns::<Schedule>(),
        Route::post("/api/v1/schedules/{queue}/{name}/pause", pause)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("schedule.pause"), Limit::Drain)
            .revises(targets::schedule)
            .id("pauseSchedule")
            .summary("Stop a schedule until it is resumed")
            .returns::<Schedule>(),
        Route::post("/api/v1/schedules/{queue}/{name}/resume", resume)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("schedule.resume"), Limit::Drain)
            .revises(targets::schedule)
            .id("resumeSchedule")
            .summary("Continue a schedule with its next occurrence")
            .returns::<Schedule>(),
        Route::post("/api/v1/schedules/{queue}/{name}/run", run)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("schedule.run"), Limit::Normal)
            .revises(targets::schedule)
            .id("runSchedule")
            .summary("Store a schedule's message now")
            .details(
                "It works while the schedule is paused, and the id ends in `-manual`. It gets 409 \
                 `schedule_blocked` if the queue does not take the message, or if `skipIfUnfinished` is set \
                 and the previous run is unfinished.",
            )
            .returns::<Schedule>(),
    ]
}

parameters!(ScheduleQuery {
    /// Only validate it, and report what would change.
    "dryRun" dry_run: Option<bool>,
});

parameters!(ScheduleListQuery {
    /// Only the schedules of this queue.
    "queue" queue: Option<String>,
    /// The `nextAfter` of the previous page.
    "after" after: Option<String>,
    /// Maximum schedules: 100 by default, clamped to 1,000.
    "limit" limit: Option<usize>,
});

/// A schedule after its declaration.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ScheduleDeclared {
    #[cfg_attr(test, schemars(extend("enum" = ["created", "updated", "unchanged"])))]
    status: &'static str,
    #[serde(flatten)]
    schedule: Schedule,
}

/// A page of schedules, by queue and name.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ScheduleList {
    /// The `after` of the next page; null on the last one.
    next_after: Option<String>,
    schedules: Vec<Schedule>,
}

async fn declare(request: &mut Request) -> Reply {
    let (queue, name) = (request.param("queue")?, request.param("name")?);
    let is_dry_run = ScheduleQuery::read(&request.query()?)?.dry_run.unwrap_or(false);
    let received = request.json_body().await?;
    let sent = parse(&received.bytes, request.app.config.limits.json_depth, "schedule")?;
    let (status, mut schedule) = request.app.declare_schedule((&queue, &name), &sent, is_dry_run).await?;
    let paused = "the schedule is paused, and stores no messages until it is resumed";
    schedule.warnings.extend(schedule.paused.then(|| paused.to_owned()));
    Ok(json_value(&ScheduleDeclared { status, schedule }))
}

async fn control(request: &mut Request, action: Action) -> Reply {
    let (queue, name) = (request.param("queue")?, request.param("name")?);
    Ok(json_value(&request.app.control_schedule(queue, name, action).await?))
}

async fn show(request: &mut Request) -> Reply {
    control(request, Action::Read).await
}

async fn delete(request: &mut Request) -> Reply {
    control(request, Action::Delete).await
}

async fn pause(request: &mut Request) -> Reply {
    control(request, Action::Pause).await
}

async fn resume(request: &mut Request) -> Reply {
    control(request, Action::Resume).await
}

async fn run(request: &mut Request) -> Reply {
    control(request, Action::Run).await
}

async fn list(request: &mut Request) -> Reply {
    let ScheduleListQuery { queue, after, limit } = ScheduleListQuery::read(&request.query()?)?;
    let after = after.as_deref().map(|after| after.rsplit_once('/').unwrap_or((after, "")));
    let limit = super::timers::page_size(limit);
    let page = ListSchedules::new(queue.as_deref(), after, limit + 1);
    let (schedules, is_truncated) = request.app.schedules(page, limit).await?;
    let next_after =
        schedules.last().filter(|_| is_truncated).map(|last| format!("{}/{}", last.queue, last.name));
    Ok(json_value(&ScheduleList { next_after, schedules }))
}
