//! Registers a consumer group without a pop: with a given start, or as the start-up of a worker library.

use comb_storage::format::delta::StartPolicy;
use comb_storage::types::QUEUE_MODE_GROUP;
use serde::Serialize;

use super::subscription::check_future;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::Service;
use crate::service::error::clip;
use crate::service::evidence::declaration::{Declaration, EffectOptions};
use crate::service::json::{Items, Text, envelope, exact_time, given, parse};
use crate::service::shards::{RegisterGroup, StartRequest};
use crate::service::time::{bad_time, instant};
use crate::service::workers::{EffectTerms, WorkerGroup};

/// Longer than any valid time.
const TIME_BYTES_MAX: usize = 100;

const EXAMPLE: &str = r#"{"start":"all","dryRun":false,"worker":{"otherGroups":["mail"],"effect":{"name":"charge",
    "timeoutMs":30000,"graceMs":120000,"leaseSeconds":30,"source":"payments","ordered":true,"repeatable":false,
    "handoff":false,"lookup":false,"confirmed":false,"failed":false,"update":false,
    "contract":{"operationKey":"/order/id"}}}}"#;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/register", register)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .id("registerGroup")
            .summary("Register a consumer group unless it is registered, and return its start")
            .details(
                "`start` is `all`, `new` or a time. It registers the group unless it is registered, and \
                 returns the stored start; with `{}` it only reads. Register a new group on one shard, \
                 and pass the result to the others. The default group is `__QUEUE_MODE__`, and starts only at `all`.\n\n\
                 With `worker`, it creates the queue, the group and an effect's contract if they are missing, and \
                 otherwise compares or updates the contract. A rejected request stores nothing. A new group without \
                 `start` starts at `all`. It gets 409 `start_required` instead if a group outside `otherGroups` has passed \
                 a retained message, and an effect also if the queue has messages and a group with a contract was \
                 deleted. 409 `contract_mismatch` says why the worker cannot run under the contract; a consumer gets it \
                 for any contract. Changing a contract needs the same permission as its PUT, and creating or changing \
                 one is audited as `contract.put`.",
            )
            .body::<RegistrationRequest>()
            .returns::<Registration>()
            .example_body(EXAMPLE),
    ]
}

envelope!(
    /// Where a new consumer group starts, and what its worker does.
    strict RegistrationRequest {
        /// `all`, `new` or a time. Without it and without `worker`, the request only reads.
        "start" start: Option<Text<'a>>,
        /// Store nothing, and return only `start` and `startRequired`.
        "dryRun" dry_run: Option<bool>,
        /// Set by a worker library.
        "worker" worker: Option<WorkerOptions<'a>>,
    }
);

envelope!(
    /// What a worker declares on a queue.
    strict WorkerOptions {
        /// Its other groups on this queue. Their finished messages do not make `start` necessary.
        "otherGroups" other_groups: Option<Items<Text<'a>>>,
        /// Omitted for a consumer.
        "effect" effect: Option<EffectOptions<'a>>,
    }
);

/// Where a consumer group starts, and what its worker needs.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct Registration {
    /// `all` or a time. Null if the group is not registered.
    start: Option<String>,
    /// In a dry run: the text of the error `start_required`, or null.
    #[serde(skip_serializing_if = "Option::is_none")]
    start_required: Option<Option<String>>,
    /// For a worker: an opaque value for the parameter `registration` of ack-and-pop on this shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    registration: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    effect: Option<EffectTerms>,
}

fn read_start(service: &Service, group: &str, text: &str) -> Result<StartRequest, ApiError> {
    match text {
        "all" => Ok(StartRequest::All),
        _ if group == QUEUE_MODE_GROUP => {
            Err(ApiError::bad_request("queue mode always starts at the first message; name a consumer group"))
        }
        "new" => Ok(StartRequest::New),
        _ => {
            let time = instant(clip(text, TIME_BYTES_MAX)).ok_or_else(|| bad_time("start", text))?;
            check_future(service, "start", time);
            Ok(StartRequest::From(time))
        }
    }
}

fn show_start(start: StartPolicy) -> String {
    match start {
        StartPolicy::All => "all".to_owned(),
        StartPolicy::From(time) => exact_time(time),
    }
}

async fn register(request: &mut Request) -> Reply {
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let received = request.json_body().await?;
    let (app, depth) = (&*request.app, request.app.config.limits.json_depth);
    let body: RegistrationRequest<'_> = parse(&received.bytes, depth, "registration")?;
    let start = given(&body.start).map(|text| read_start(app, &group, text)).transpose()?;
    let is_dry_run = body.dry_run == Some(Some(true));
    let Some(options) = body.worker.flatten() else {
        let start =
            app.register_group(RegisterGroup { queue, group, start: start.filter(|_| !is_dry_run) }).await?;
        return Ok(json_value(&Registration { start: start.map(show_start), ..Registration::default() }));
    };
    let Items(others) = options.other_groups.flatten().unwrap_or_default();
    let mut other_groups: Vec<String> = others.iter().map(|name| name.as_str().to_owned()).collect();
    other_groups.sort();
    let effect = options.effect.flatten();
    let worker = WorkerGroup { queue, group, start, other_groups, is_effect: effect.is_some() };
    if is_dry_run {
        let (start, required) = app.preview_worker(&worker).await?;
        let start = start.map(show_start);
        return Ok(json_value(&Registration {
            start,
            start_required: Some(required),
            ..Registration::default()
        }));
    }
    let effect = effect.map(|it| Declaration::new(&it, &worker.queue, &worker.group, depth)).transpose()?;
    let audit = |contract: &_| request.audit_as("contract.put", contract);
    let started = app.start_worker(&worker, effect.as_ref(), audit).await?;
    Ok(json_value(&Registration {
        start: Some(show_start(started.start)),
        start_required: None,
        registration: Some(started.registration.text()),
        effect: started.effect,
    }))
}
