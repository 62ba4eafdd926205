//! `/api/v1/contracts`: contracts made, shown and ended.

use serde::Serialize;

use crate::http::App;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::evidence::contract::{ContractDocument, ContractTerms, terms};
use crate::service::evidence::contracts::{ContractQuery, ContractView};
use crate::service::evidence::model::{ContractResponse, VersionedContract};
use crate::service::json::schema::Timestamp;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/contracts", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listContracts")
            .summary("List contracts")
            .query::<ListQuery>()
            .returns::<ContractList>()
            .example_query("queue=orders&group=billing"),
        Route::get("/api/v1/contracts/{queue}/{group}", get)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("getContract")
            .summary("The contract of a consumer group")
            .query::<VersionQuery>()
            .returns::<ContractResponse>()
            .example_query("version=1"),
        Route::put("/api/v1/contracts/{queue}/{group}", put)
            .rules(Level::ReadWrite, Scope::Named, Audit::As("contract.put"), Limit::Normal)
            .id("putContract")
            .summary("Give a consumer group a contract, or another version of it")
            .details(
                "It creates a missing queue or group, and rejects unknown fields. Fields that end in \
                 `Seconds` accept durations such as `12h`. While operations are open, ending the \
                 contract or changing its scope, key or fingerprint gets 409 `operations_open`. Leases \
                 from before the contract are exempt from it. The daemon retains the newest 4,096 \
                 replaced or ended versions, and a change gets 429 `limit_reached` if an operation is \
                 still open under the contract's 64th newest version. 422 is `invalid_contract`, or \
                 `horizon_too_short` if evidence would expire before its messages. A contract that is \
                 created again under the same names finds its evidence; operations that a forced \
                 deletion terminated need `reopen`.\n\n\
                 A request gets 429 if a concurrent change takes away its permission, and 403 when it \
                 is repeated.",
            )
            .body::<ContractDocument>()
            .returns::<ContractResponse>()
            .example_body(CONTRACT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/contracts/{queue}/{group}/preview", preview)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("previewContract")
            .summary("Validate a contract, and fill in its defaults")
            .body::<ContractDocument>()
            .returns::<ContractPreview>()
            .example_body(CONTRACT_EXAMPLE)
            .strictness(Strictness::Query),
        Route::delete("/api/v1/contracts/{queue}/{group}", delete)
            .rules(Level::Admin, Scope::Named, Audit::As("contract.delete"), Limit::Drain)
            .id("deleteContract")
            .summary("End a contract")
            .details(
                "A request gets 429 if a concurrent change takes away its permission, and 403 when it \
                 is repeated.",
            )
            .returns::<ContractDeleted>(),
    ]
}

const CONTRACT_EXAMPLE: &str = r#"{"operationScope":"shop/billing","operationKey":"/order/id","fingerprint":{"version":1,
    "fields":["/order/id","/total"]},"requiredEffect":"the card is charged once","evidence":{"source":"payments",
    "requireResultId":true},"attempt":"required","attemptMaxSeconds":30,"commitBoundary":"effect_confirmed",
    "lease":{"maxExtensions":10,"maxTotalSeconds":900,"requireProgress":true},
    "negativeAck":{"retryableReasons":["timeout"]},"terminal":{"afterAttempts":4,"route":"dlq"},
    "indeterminate":{"owner":"billing-ops","lookup":"the payment by its idempotency key","order":"block",
    "maxAgeSeconds":3600},"providerDedupSeconds":86400,"retentionHorizonSeconds":1209600,
    "retentionOverridesEvidence":false,"schemaVersion":"/v","supportedSchemaVersions":[1,"2-beta"],"start":"all",
    "localCommit":"none","failureStep":"none","postponement":{"maxSeconds":86400},"retryWithinProviderWindow":false,
    "privacy":{"forbid":["/card","email"],"maxValueBytes":128}}"#;

parameters!(ListQuery {
    /// Only this queue.
    "queue" queue: Option<String>,
    /// Only this consumer group.
    "group" group: Option<String>,
});

parameters!(VersionQuery {
    /// Return this version, even if the contract has since changed or ended.
    "version" version: Option<u64>,
});

/// The matching contracts.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ContractList {
    contracts: Vec<ContractResponse>,
}

/// The result of ending a contract.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ContractDeleted {
    /// False if there was none.
    deleted: bool,
}

fn shown(app: &App, view: &ContractView, contract: ContractTerms) -> ContractResponse {
    ContractResponse {
        version: VersionedContract {
            queue: view.queue.to_string(),
            group: view.group.to_string(),
            version: view.version,
            changed_at: Timestamp(view.changed),
            contract,
        },
        gaps: Some(app.contract_gaps(view).into()),
        open_operations: Some(view.open),
        lost_interval_since: None,
        held_operations: None,
        undelivered_in_doubt: None,
        warnings: None,
    }
}

/// `PUT /api/v1/contracts/{queue}/{group}`
async fn put(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let (view, warnings) = app.put_contract(queue, group, &received.bytes).await?;
    let response = shown_with_lost_intervals(app, &[view]).await?.pop();
    let warnings = (!warnings.is_empty()).then(|| warnings.into());
    Ok(json_value(&response.map(|response| ContractResponse { warnings, ..response })))
}

/// A contract as it would be stored. The state of its queue and group is not checked.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ContractPreview {
    #[cfg_attr(test, schemars(with = "ContractDocument"))]
    contract: ContractTerms,
}

async fn preview(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    Ok(json_value(&ContractPreview {
        contract: request.app.preview_contract(&queue, &group, &received.bytes).await?,
    }))
}

/// `GET /api/v1/contracts/{queue}/{group}`
async fn get(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    if let Some(number) = VersionQuery::read(&request.query()?)?.version {
        let version = app.contract_version(queue, group, number).await?;
        return Ok(json_value(&ContractResponse {
            version,
            gaps: None,
            open_operations: None,
            lost_interval_since: None,
            held_operations: None,
            undelivered_in_doubt: None,
            warnings: None,
        }));
    }
    let view = app.contract(queue, group).await?;
    Ok(json_value(&shown_with_lost_intervals(app, &[view]).await?.pop()))
}

/// Contracts as JSON, with `lostIntervalSince` on those that a restore left in doubt.
async fn shown_with_lost_intervals(
    app: &App,
    views: &[ContractView],
) -> Result<Vec<ContractResponse>, ApiError> {
    let mut all: Vec<ContractResponse> =
        views.iter().map(|view| shown(app, view, terms(&view.contract))).collect();
    if !views.is_empty() {
        let only = views.first().filter(|_| views.len() == 1);
        let (queue, group) = only.map(|view| (view.queue.to_string(), view.group.to_string())).unzip();
        let held = app.lost_interval(ContractQuery { queue, group }).await?.groups;
        for (contract, view) in all.iter_mut().zip(views) {
            let held =
                held.binary_search_by_key(&view.ids.1, |group| group.id).ok().and_then(|at| held.get(at));
            contract.lost_interval_since = held.map(|held| Timestamp(held.since));
            contract.held_operations = held.map(|held| held.operations);
            contract.undelivered_in_doubt = held.map(|held| held.undelivered);
        }
    }
    Ok(all)
}

/// `GET /api/v1/contracts`
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let ListQuery { queue, group } = ListQuery::read(query)?;
    let query = ContractQuery { queue, group };
    let found = app.contracts(query).await?;
    Ok(json_value(&ContractList { contracts: shown_with_lost_intervals(app, &found).await? }))
}

/// `DELETE /api/v1/contracts/{queue}/{group}`: 200 whether or not there was one.
async fn delete(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let existed = app.delete_contract(queue, group).await?;
    Ok(json_value(&ContractDeleted { deleted: existed }))
}
