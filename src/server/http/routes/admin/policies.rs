//! `/api/v1/policies`: forced options and quotas by queue pattern.

use serde::Serialize;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::targets;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::configure::effect::{Effect, ValueChange};
use crate::service::configure::policies::{
    BatchConfigured, ConfigureBatchRequest, Policy, PolicyChange, PolicyRequest, PolicyStatus,
};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/policies", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listPolicies")
            .summary("List policies with their usage")
            .returns::<PolicyList>(),
        Route::get("/api/v1/policies/{name}", get)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .revises(targets::policy)
            .id("getPolicy")
            .summary("A policy with its usage")
            .returns::<PolicyStatus>(),
        Route::put("/api/v1/policies/{name}", put)
            .rules(Level::Admin, Scope::Denied, Audit::As("policy.put"), Limit::Drain)
            .revises(targets::policy)
            .id("putPolicy")
            .summary("Create or replace a policy")
            .details(
                "There can be 256 policies with 32 patterns each, and they outlive the deletion of a \
                 queue. A forced retention time also forces an empty `retentionSinkHold`, and a queue's \
                 own age limits stay inactive if its own retention is off. `encryptionEnabled` can only \
                 be forced to true, and needs a key. The response shows up to 20 affected queues in \
                 `examples`. The embedded API enforces policies but cannot change them.",
            )
            .query::<ChangeQuery>()
            .body::<PolicyRequest>()
            .returns::<PolicySet>()
            .example_query("dryRun=false")
            .example_body(POLICY_EXAMPLE),
        Route::delete("/api/v1/policies/{name}", delete)
            .rules(Level::Admin, Scope::Denied, Audit::As("policy.delete"), Limit::Drain)
            .revises(targets::policy)
            .id("deletePolicy")
            .summary("Delete a policy")
            .query::<ChangeQuery>()
            .returns::<PolicyDeleted>()
            .example_query("dryRun=false"),
        Route::post("/api/v1/configure/batch", batch)
            .rules(Level::Admin, Scope::Denied, Audit::As("config.apply"), Limit::Drain)
            .id("configureBatch")
            .summary("Change several policies and existing queues atomically")
            .details(
                "It takes up to 10,000 queues, and must fit a quarter of `log.cursor_file_bytes`, which \
                 by default is about 7,000 queues.",
            )
            .query::<ChangeQuery>()
            .body::<ConfigureBatchRequest>()
            .returns::<BatchConfigured>()
            .example_query("dryRun=false")
            .example_body(BATCH_EXAMPLE),
    ]
}

const BATCH_EXAMPLE: &str = r#"{"policies":{"billing":{"queues":["billing.*"],"options":{"retryLimit":5}}},
    "queues":[{"queue":"orders","options":{"leaseTime":300}}]}"#;

const POLICY_EXAMPLE: &str = r#"{"queues":["billing.*"],"priority":0,"options":{"completedRetentionSeconds":86400,
    "maxBacklog":{"messages":1000000,"bytes":"1GiB"}},"quotas":{"storedBytes":10737418240,"partitions":100000,
    "queues":50,"kvBytes":67108864,"timerBytes":67108864,"contracts":20}}"#;

parameters!(ChangeQuery {
    /// Validate the request and report its effect, without changing anything.
    "dryRun" dry_run: bool,
});

/// The policies that can apply to a name in the token's scope, by name.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct PolicyList {
    policies: Vec<PolicyStatus>,
}

/// The result of setting a policy.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct PolicySet {
    policy: Policy,
    created: bool,
    changed: bool,
    changes: Vec<ValueChange>,
    #[serde(flatten)]
    effect: Effect,
}

/// The result of deleting a policy. Its queues get their own options back, unless another policy forces them.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct PolicyDeleted {
    name: String,
    existed: bool,
    changes: Vec<ValueChange>,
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
    let (policy, (PolicyChange { existed, changes, .. }, effect)) =
        request.app.put_policy(request.param("name")?, &received.bytes, dry_run).await?;
    if !dry_run {
        request.audit_changes(&changes);
    }
    Ok(json_value(&PolicySet { policy, created: !existed, changed: !changes.is_empty(), changes, effect }))
}

async fn delete(request: &mut Request) -> Reply {
    let (name, ChangeQuery { dry_run }) = (request.param("name")?, ChangeQuery::read(&request.query()?)?);
    let (PolicyChange { existed, changes, .. }, effect) =
        request.app.change_policy(name.clone(), None, dry_run).await?;
    if !dry_run {
        request.audit_changes(&changes);
    }
    Ok(json_value(&PolicyDeleted { name, existed, changes, effect }))
}

async fn batch(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let ChangeQuery { dry_run } = ChangeQuery::read(&request.query()?)?;
    let done = request.app.configure_batch(&received.bytes, dry_run).await?;
    if !dry_run && request.audit.is_open() {
        let policies = done.policies.iter().map(|(name, it)| (format!("policies.{name:?}"), &it.changes));
        let existing = done.queues.iter().filter(|it| it.exists);
        let items = policies.chain(existing.map(|it| (format!("queues.{:?}", it.queue), &it.own_changes)));
        let values = items.flat_map(|(item, changes)| changes.iter().map(move |change| change.within(&item)));
        request.audit_changes(&values.collect::<Vec<_>>());
    }
    Ok(json_value(&done))
}
