//! `/api/v1/contracts`: contracts made, shown and ended.

use std::time::Duration;

use hyper::Response;
use serde_json::{Value, json};

use super::{contract, steps};
use crate::broker::command::{ContractQuery, ContractRefusal, ContractView};
use crate::broker::evidence::release::{LostIntervals, Release};
use crate::broker::evidence::steps::StepKind;
use crate::http::App;
use crate::http::body::{Answer, Received};
use crate::http::error::ApiError;
use crate::http::json::{Text, envelope, given, parse, wire_time};
use crate::http::json_value;
use crate::http::names::check_names;
use crate::http::query::Query;

fn shown(view: &ContractView) -> Value {
    let gaps = view.gaps.iter().map(|gap| json!({"name": gap.name(), "detail": gap.to_string()}));
    json!({
        "queue": &*view.queue,
        "group": &*view.group,
        "version": view.version,
        "changedAt": wire_time(view.changed),
        "contract": contract::show(&view.contract),
        "gaps": gaps.collect::<Value>(),
        "openOperations": view.open,
    })
}

fn refused(refusal: ContractRefusal) -> ApiError {
    let text = refusal.to_string();
    match refusal {
        ContractRefusal::HorizonTooShort { horizon_seconds, redelivery_seconds } => {
            ApiError::unprocessable(refusal.code(), text)
                .with("horizonSeconds", horizon_seconds)
                .with("redeliverySeconds", redelivery_seconds)
        }
        ContractRefusal::OperationsOpen { open } => {
            ApiError::conflict(refusal.code(), text).with("openOperations", open)
        }
        ContractRefusal::Conflating | ContractRefusal::TooMany { .. } => {
            ApiError::conflict(refusal.code(), text)
        }
    }
}

/// `PUT /api/v1/contracts/{queue}/{group}`
pub(crate) async fn put(
    app: &App,
    queue: String,
    group: String,
    received: Received,
) -> Result<Response<Answer>, ApiError> {
    let limits = &app.config.limits;
    check_names(&queue, "", &group, limits.name_bytes)?;
    let contract = contract::read(&received.bytes, limits.json_depth)?;
    let outcome = app.within(Duration::ZERO, app.handle()?.put_contract(queue, group, contract)).await?;
    outcome.map(|view| json_value(&shown(&view))).map_err(refused)
}

/// `GET /api/v1/contracts/{queue}/{group}`
pub(crate) async fn get(app: &App, queue: String, group: String) -> Result<Response<Answer>, ApiError> {
    let view = find(app, queue, group).await?;
    Ok(json_value(&shown_with_lost_intervals(app, &[view]).await?.pop().unwrap_or_default()))
}

async fn find(app: &App, queue: String, group: String) -> Result<ContractView, ApiError> {
    let query = ContractQuery { queue: Some(queue), group: Some(group) };
    let mut found = app.within(Duration::ZERO, app.handle()?.contracts(query)).await?;
    found.pop().ok_or_else(|| ApiError::not_found("this group has no contract"))
}

/// Contracts as JSON, with `lostIntervalSince` on those that a restore left in doubt.
async fn shown_with_lost_intervals(app: &App, views: &[ContractView]) -> Result<Vec<Value>, ApiError> {
    let mut all: Vec<Value> = views.iter().map(shown).collect();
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
pub(crate) async fn release(
    app: &App,
    queue: String,
    group: String,
    received: Received,
) -> Result<Response<Answer>, ApiError> {
    let body: Releasing<'_> = parse(&received.bytes, app.config.limits.json_depth, "release")?;
    let (Some(by), Some(reason)) = (given(&body.by), given(&body.reason)) else {
        return Err(ApiError::bad_request(
            "by and reason are required: who accepts that the work in doubt may run, and why",
        ));
    };
    let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
    let view = find(app, queue, group).await?;
    let task = Release::new(view.ids.1, by.to_owned(), reason.to_owned());
    let released = app.within(Duration::ZERO, app.handle()?.run(task)).await?;
    let released = released.map_err(|refusal| steps::refused(refusal, StepKind::Reopen))?;
    tracing::warn!(queue = ?view.queue, group = ?view.group, ?by, ?reason, released, "the lost interval of a restore was released");
    Ok(json_value(&json!({"success": true, "releasedOperations": released})))
}

/// `GET /api/v1/contracts`
pub(crate) async fn list(app: &App, query: &Query<'_>) -> Result<Response<Answer>, ApiError> {
    let text = |key: &str| query.text(key).map(str::to_owned);
    let query = ContractQuery { queue: text("queue"), group: text("group") };
    let found = app.within(Duration::ZERO, app.handle()?.contracts(query)).await?;
    Ok(json_value(&json!({"contracts": shown_with_lost_intervals(app, &found).await?})))
}

/// `DELETE /api/v1/contracts/{queue}/{group}`: 200 whether or not there was one.
pub(crate) async fn delete(app: &App, queue: String, group: String) -> Result<Response<Answer>, ApiError> {
    let outcome = app.within(Duration::ZERO, app.handle()?.delete_contract(queue, group)).await?;
    outcome.map(|existed| json_value(&json!({"deleted": existed}))).map_err(refused)
}
