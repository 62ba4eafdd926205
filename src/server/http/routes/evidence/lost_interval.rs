//! What follows a restore: the lookup period, and the release of held work.

use serde::Serialize;

use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::evidence::contracts::ContractQuery;
#[cfg(test)]
use crate::service::evidence::lost_interval::LossCause;
use crate::service::evidence::lost_interval::{LossReport, Released};
use crate::service::json::schema::Timestamp;
use crate::service::json::{Text, envelope, given, parse};

const PATH: &str = "/api/v1/lost-interval";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(PATH, show)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getLostInterval")
            .summary("The lookup period and the held work after a restore")
            .details(
                "A worker can reveal a rollback by sending the header `Comb-Position`: `none` at first, \
                 and then the latest value that it received. If the log lacks that position, the work \
                 is held before the request runs.",
            )
            .returns::<LostIntervalReport>(),
        Route::post(PATH, declare)
            .rules(Level::Admin, Scope::Denied, Audit::As("lost_interval.declare"), Limit::Drain)
            .id("declareLostInterval")
            .summary(
                "Declare that the data has gone back in time: hold all open work and begin the lookup period",
            )
            .body::<RestoreDeclaration>()
            .returns::<LostIntervalReport>()
            .example_body(r#"{"by":"on-call","reason":"the volume was rolled back"}"#),
        Route::delete(PATH, end)
            .rules(Level::Admin, Scope::Denied, Audit::As("lost_interval.end"), Limit::Drain)
            .id("endLookupPeriod")
            .summary("End the lookup period")
            .returns::<LookupPeriodEnded>(),
        Route::post("/api/v1/contracts/{queue}/{group}/release", release)
            .rules(Level::Admin, Scope::Named, Audit::As("contract.release"), Limit::Drain)
            .id("releaseLostInterval")
            .summary("Release the work that a restore left in doubt")
            .details(
                "It can be repeated. `releasedOperations` omits undelivered messages. 409 \
                 `provider_keys_changed` means that lookups would miss earlier effects, and 412 \
                 `precondition_failed` that the held work no longer has the `revision` that was sent.",
            )
            .body::<ReleaseRequest>()
            .returns::<IntervalReleased>()
            .example_body(r#"{"by":"billing-ops","reason":"no charges since the backup","revision":null}"#),
    ]
}

/// The consequences of the latest restore.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct LostIntervalReport {
    /// Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    lookup_period: Option<LookupPeriod>,
    /// Present if the period was ended early. It begins again when work from the lost interval is delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    lookups_ended: Option<bool>,
    /// The consumer groups that have not been released.
    groups: Vec<HeldWork>,
}

/// The time during which workers look up each effect before they run it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct LookupPeriod {
    /// What showed the loss.
    #[cfg_attr(test, schemars(extend("enum" = LossCause::ALL.map(LossCause::name))))]
    cause: &'static str,
    /// The directory is a copy that may only have been moved, so only work with a failure step is held.
    may_be_move: bool,
    /// Work up to this time is in doubt.
    lost_since: Timestamp,
    began_at: Timestamp,
    /// It moves back by the time that the daemon is down.
    ends_at: Timestamp,
}

/// The work of a consumer group that waits for a lookup's result or for an operator.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct HeldWork {
    queue: String,
    group: String,
    /// An opaque value that changes with the held work. Send it with the release.
    revision: String,
    held_operations: u64,
    /// At most this many messages and timers will be held when they are delivered.
    undelivered_in_doubt: u64,
    /// An older group of the queue that no worker reads. If the lost interval renamed it to this one, the provider keys are wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    may_be_renamed_from: Option<String>,
    /// The contract is newer than the loss. No lookup finds what a plain consumer or a group of another name did before it.
    is_new_contract: bool,
}

/// The result of ending the lookup period.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LookupPeriodEnded {
    /// False if there was none.
    ended: bool,
}

/// The result of releasing the work that a restore left in doubt.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct IntervalReleased {
    success: bool,
    released_operations: u64,
    /// The released operations whose push was lost. They wait until it is sent again.
    without_message: u64,
}

envelope!(
    /// Who declares a lost interval, and why.
    strict RestoreDeclaration {
        /// Who makes the decision.
        "by" by: Option<Text<'a>> [required] => {"minLength": 1},
        /// Why, in a short text without sensitive data.
        "reason" reason: Option<Text<'a>> [required] => {"minLength": 1},
    }
);

envelope!(
    /// Who releases held work, and why.
    strict ReleaseRequest {
        /// Who makes the decision.
        "by" by: Option<Text<'a>> [required] => {"minLength": 1},
        /// Why, in a short text without sensitive data.
        "reason" reason: Option<Text<'a>> [required] => {"minLength": 1},
        /// The group's `revision` in `GET /api/v1/lost-interval`, or `none` if it was not listed. Nothing is released if its held
        /// work has changed. The revisions of several shards can be joined with commas.
        "revision" revision: Option<Text<'a>>,
    }
);

fn decision<'a>(by: Option<&'a str>, reason: Option<&'a str>) -> Result<(&'a str, &'a str), ApiError> {
    by.zip(reason)
        .ok_or_else(|| ApiError::bad_request("by and reason are required: who makes this decision, and why"))
}

async fn report(app: &App) -> Reply {
    let LossReport { period, was_ended, groups } = app.lost_interval(ContractQuery::default()).await?;
    let groups = groups.iter().map(|held| HeldWork {
        queue: held.queue.to_string(),
        group: held.group.to_string(),
        revision: held.revision(),
        held_operations: held.operations,
        undelivered_in_doubt: held.undelivered,
        may_be_renamed_from: held.predecessor.as_deref().map(str::to_owned),
        is_new_contract: held.has_new_contract,
    });
    let lookup_period = period.map(|period| LookupPeriod {
        cause: period.cause.name(),
        may_be_move: period.may_be_move,
        lost_since: Timestamp(period.since),
        began_at: Timestamp(period.began),
        ends_at: Timestamp(period.ends),
    });
    Ok(json_value(&LostIntervalReport {
        lookup_period,
        lookups_ended: was_ended.then_some(true),
        groups: groups.collect(),
    }))
}

async fn show(request: &mut Request) -> Reply {
    report(&request.app).await
}

async fn declare(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: RestoreDeclaration<'_> = parse(&received.bytes, app.config.limits.json_depth, "declaration")?;
    let (by, reason) = decision(given(&body.by), given(&body.reason))?;
    app.declare_lost_interval(by, reason).await?;
    report(app).await
}

async fn end(request: &mut Request) -> Reply {
    Ok(json_value(&LookupPeriodEnded { ended: request.app.end_lookup_period().await? }))
}

async fn release(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let body: ReleaseRequest<'_> = parse(&received.bytes, app.config.limits.json_depth, "release")?;
    let (by, reason) = decision(given(&body.by), given(&body.reason))?;
    let revision = body.revision.as_ref().and_then(Option::as_ref).map(Text::as_str);
    let Released { operations, without_message } =
        app.release_lost_interval(queue, group, by, reason, revision).await?;
    Ok(json_value(&IntervalReleased { success: true, released_operations: operations, without_message }))
}
