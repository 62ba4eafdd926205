//! `/api/v1/contracts`: contracts made, shown and ended.

use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::command::{ContractQuery, ContractView};
use crate::broker::evidence::release::{LostIntervals, Release};
use crate::broker::evidence::steps::StepKind;
use crate::http::App;
use crate::http::codec::page::whole;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::evidence::steps;
use crate::service::json::{Text, envelope, given, parse, wire_time};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/contracts", Level::ReadOnly, list)
            .summary("List contracts")
            .example_query("queue=orders&group=billing")
            .listing(),
        Route::get("/api/v1/contracts/{queue}/{group}", Level::ReadOnly, get)
            .summary("The contract of a consumer group")
            .example_query("version=1"),
        Route::put("/api/v1/contracts/{queue}/{group}", Level::ReadWrite, put)
            .summary("Give a consumer group a contract, or another version of it")
            .example_body(CONTRACT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::delete("/api/v1/contracts/{queue}/{group}", Level::Admin, delete).summary("End a contract"),
        Route::post("/api/v1/contracts/{queue}/{group}/release", Level::Admin, release)
            .summary("Release the work that a restore left in doubt")
            .example_body(r#"{"by":"billing-ops","reason":"no charges since the backup"}"#),
    ]
}

const CONTRACT_EXAMPLE: &str = r#"{"operationScope":"shop/billing","operationKey":"/order/id","fingerprint":{"version":1,
    "fields":["/order/id","/total"]},"requiredEffect":"the card is charged once","evidence":{"source":"payments",
    "requireResultId":true},"attempt":"required","attemptMaxSeconds":30,"commitBoundary":"effect_confirmed",
    "lease":{"maxExtensions":10,"maxTotalSeconds":900,"requireProgress":true},
    "negativeAck":{"retryableReasons":["timeout"]},"terminal":{"afterAttempts":4,"route":"dlq"},
    "indeterminate":{"owner":"billing-ops","lookup":"the payment by its idempotency key","order":"block",
    "maxAgeSeconds":3600},"providerDedupSeconds":86400,"retentionHorizonSeconds":1209600,
    "retentionOverridesEvidence":false,"schemaVersion":"/v","privacy":{"forbid":["/card","email"],"maxValueBytes":128}}"#;

fn shown((view, document): (&ContractView, Value)) -> Value {
    let gaps = view.gaps.iter().map(|gap| json!({"name": gap.name(), "detail": gap.to_string()}));
    json!({
        "queue": &*view.queue,
        "group": &*view.group,
        "version": view.version,
        "changedAt": wire_time(view.changed),
        "contract": document,
        "gaps": gaps.collect::<Value>(),
        "openOperations": view.open,
    })
}

/// `PUT /api/v1/contracts/{queue}/{group}`
async fn put(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let view = app.put_contract(queue, group, &received.bytes).await?;
    Ok(json_value(&shown_with_lost_intervals(app, &[view]).await?.pop()))
}

/// `GET /api/v1/contracts/{queue}/{group}`
async fn get(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let query = request.query()?;
    if query.get("version").is_some() {
        return Ok(json_value(&app.contract_version(queue, group, whole(&query, "version", 0)?).await?));
    }
    let view = app.contract(queue, group).await?;
    Ok(json_value(&shown_with_lost_intervals(app, &[view]).await?.pop().unwrap_or_default()))
}

/// Contracts as JSON, with `lostIntervalSince` on those that a restore left in doubt.
async fn shown_with_lost_intervals(app: &App, views: &[ContractView]) -> Result<Vec<Value>, ApiError> {
    let mut all: Vec<Value> = views.iter().zip(app.contract_documents(views).await?).map(shown).collect();
    if !views.is_empty() {
        let task = LostIntervals(views.iter().map(|view| view.ids.1).collect());
        let lost = app.within(Duration::ZERO, app.handle()?.run(task)).await?;
        for (contract, since) in all.iter_mut().filter_map(Value::as_object_mut).zip(lost) {
            contract.extend(since.map(|since| ("lostIntervalSince".to_owned(), wire_time(since).into())));
        }
    }
    Ok(all)
}

envelope!(
    /// Who releases a lost interval, and why.
    strict Releasing { "by" by: Option<Text<'a>>, "reason" reason: Option<Text<'a>> }
);

/// `POST /api/v1/contracts/{queue}/{group}/release`
async fn release(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let body: Releasing<'_> = parse(&received.bytes, app.config.limits.json_depth, "release")?;
    let (Some(by), Some(reason)) = (given(&body.by), given(&body.reason)) else {
        return Err(ApiError::bad_request(
            "by and reason are required: who accepts that the work in doubt may run, and why",
        ));
    };
    let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
    let view = app.contract(queue, group).await?;
    app.check_reconciler(&view.contract.reconciler)?;
    let task = Release::new(view.ids.1, by.to_owned(), reason.to_owned());
    let released = app.within(Duration::ZERO, app.handle()?.run(task)).await?;
    let released = released.map_err(|refusal| steps::refused(refusal, StepKind::Reopen))?;
    tracing::warn!(queue = ?view.queue, group = ?view.group, ?by, ?reason, released, "the lost interval of a restore was released");
    Ok(json_value(&json!({"success": true, "releasedOperations": released})))
}

/// `GET /api/v1/contracts`
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let text = |key: &str| query.text(key).map(str::to_owned);
    let query = ContractQuery { queue: text("queue"), group: text("group") };
    let found = app.within(Duration::ZERO, app.handle()?.contracts(query)).await?;
    Ok(json_value(&json!({"contracts": shown_with_lost_intervals(app, &found).await?})))
}

/// `DELETE /api/v1/contracts/{queue}/{group}`: 200 whether or not there was one.
async fn delete(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let existed = app.delete_contract(queue, group).await?;
    Ok(json_value(&json!({"deleted": existed})))
}
