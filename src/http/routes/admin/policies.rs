//! `/api/v1/policies`: forced options and quotas by queue pattern.

use schemars::JsonSchema;
use serde::Serialize;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::configure::changes::{ValueChange, changes};
use crate::service::configure::teams::{Policy, PolicyEffect, PolicyRequest, PolicyStatus};
use crate::service::json::schema::to_value;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/policies", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listPolicies")
            .summary("List policies with their usage")
            .returns::<PolicyList>(),
        Route::get("/api/v1/policies/{name}", get)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("getPolicy")
            .summary("A policy with its usage")
            .returns::<PolicyStatus>(),
        Route::put("/api/v1/policies/{name}", put)
            .rules(Level::Admin, Scope::Denied, Audit::As("policy.put"), Limit::Drain)
            .id("putPolicy")
            .summary("Create or replace a policy")
            .query::<ChangeQuery>()
            .body::<PolicyRequest>()
            .returns::<PolicySet>()
            .example_query("dryRun=false")
            .example_body(POLICY_EXAMPLE),
        Route::delete("/api/v1/policies/{name}", delete)
            .rules(Level::Admin, Scope::Denied, Audit::As("policy.delete"), Limit::Drain)
            .id("deletePolicy")
            .summary("Delete a policy")
            .query::<ChangeQuery>()
            .returns::<PolicyDeleted>()
            .example_query("dryRun=false"),
    ]
}

const POLICY_EXAMPLE: &str = r#"{"queues":["billing.*"],"priority":0,"options":{"completedRetentionSeconds":86400,
    "maxBacklog":{"messages":1000000,"bytes":"1GiB"}},"quotas":{"storedBytes":10737418240,"partitions":100000,
    "queues":50,"kvBytes":67108864,"timerBytes":67108864,"contracts":20}}"#;

parameters!(ChangeQuery {
    /// Validate the request and report its effect, without changing anything.
    "dryRun" dry_run: bool,
});

/// The policies whose patterns are all within the token's scope, by name.
#[derive(Serialize, JsonSchema)]
struct PolicyList {
    policies: Vec<PolicyStatus>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Effect {
    dry_run: bool,
    changes: Vec<ValueChange>,
    /// Existing queues whose options change.
    queues_changed: u64,
    /// Those among them whose retention changes, which can expire messages.
    retention_changed: u64,
}

impl Effect {
    /// Also puts the changes into the audit log.
    fn report(request: &mut Request, effect: &PolicyEffect, after: Option<&Policy>, dry_run: bool) -> Effect {
        let changes = changes(&to_value(&effect.before.as_ref().map(Policy::from)), &to_value(&after));
        if !dry_run {
            request.audit_changes(&changes);
        }
        Effect {
            dry_run,
            changes,
            queues_changed: effect.queues_changed,
            retention_changed: effect.retention_changed,
        }
    }
}

/// The result of setting a policy.
#[derive(Serialize, JsonSchema)]
struct PolicySet {
    policy: Policy,
    created: bool,
    changed: bool,
    #[serde(flatten)]
    effect: Effect,
    warnings: Vec<String>,
}

/// The result of deleting a policy. Its queues keep their options, unless another policy forces them.
#[derive(Serialize, JsonSchema)]
struct PolicyDeleted {
    name: String,
    existed: bool,
    #[serde(flatten)]
    effect: Effect,
}

async fn list(request: &mut Request) -> Reply {
    Ok(json_value(&PolicyList { policies: request.app.policies(None).await? }))
}

async fn get(request: &mut Request) -> Reply {
    let found = request.app.policies(Some(&request.param("name")?)).await?.pop();
    Ok(json_value(&found.ok_or_else(|| Error::not_found("there is no such policy"))?))
}

async fn put(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let ChangeQuery { dry_run } = ChangeQuery::read(&request.query()?)?;
    let (policy, effect, warnings) =
        request.app.put_policy(request.param("name")?, &received.bytes, dry_run).await?;
    let (created, effect) =
        (effect.before.is_none(), Effect::report(request, &effect, Some(&policy), dry_run));
    Ok(json_value(&PolicySet { policy, created, changed: !effect.changes.is_empty(), effect, warnings }))
}

async fn delete(request: &mut Request) -> Reply {
    let (name, ChangeQuery { dry_run }) = (request.param("name")?, ChangeQuery::read(&request.query()?)?);
    let effect = request.app.delete_policy(name.clone(), dry_run).await?;
    let (existed, effect) = (effect.before.is_some(), Effect::report(request, &effect, None, dry_run));
    Ok(json_value(&PolicyDeleted { name, existed, effect }))
}
