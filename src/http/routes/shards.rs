//! The map of a sharded deployment, and the registration of a consumer group with a given start.

use std::ops::Bound;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::format::delta::StartPolicy;
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::configure::changes::ValueChange;
use crate::service::json::{exact_time, parse};
use crate::service::shards::{GroupStart, RegisterGroup};
use crate::service::time::{bad_time, instant};
use crate::shards::{Assignment, ShardMap};

const MAP_EXAMPLE: &str = r#"{"shard":0,"map":{"deployment":"0193aaaa-0000-7000-8000-000000000001","version":1,
    "shards":[{"id":"5fc46503368e287a","urls":["https://comb-0.example:6632"]}],
    "rules":[{"prefix":"orders","shards":[0],"autoPartitions":false}]}}"#;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/shards", show)
            .rules(Level::AnyRole, Scope::NoQueueData, Audit::Exempt, Limit::Drain)
            .id("getShards")
            .summary("This shard's number and the map of its deployment")
            .returns::<ShardStatus>(),
        Route::put("/api/v1/shards", assign)
            .rules(Level::Admin, Scope::Denied, Audit::As("shards.assign"), Limit::Drain)
            .id("putShards")
            .summary("Store a map on this shard; `combctl shards` sends it to all of them in the right order")
            .body::<Assignment>()
            .returns::<ShardStatus>()
            .example_body(MAP_EXAMPLE),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/register", register)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .id("registerGroup")
            .summary("Register a consumer group unless it is registered, and return its start")
            .body::<Registration>()
            .returns::<Registration>()
            .example_body(r#"{"start":"all"}"#),
    ]
}

/// A daemon's place in a deployment.
#[derive(Serialize, JsonSchema)]
struct ShardStatus {
    /// Identifies this log in a map.
    id: String,
    /// Null if the daemon is not a shard.
    shard: Option<u8>,
    /// False for a restored copy, which takes no writes until it has rejoined. Clients must not follow its map.
    active: bool,
    map: Option<ShardMap>,
}

async fn status(app: &App) -> Reply {
    let (id, own) = (app.shard_id()?, app.assignment().await?);
    Ok(json_value(&ShardStatus {
        shard: own.as_ref().map(|own| own.shard),
        active: own.as_ref().is_none_or(|own| own.id() == id),
        map: own.map(|own| own.map.clone()),
        id,
    }))
}

async fn show(request: &mut Request) -> Reply {
    status(&request.app).await
}

async fn assign(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let new: Assignment = parse(&received.bytes, app.config.limits.json_depth, "shard map")?;
    let ephemeral =
        app.ephemeral.get(app)?.lock().list(Bound::Unbounded).map(|(name, _)| name.to_owned()).collect();
    let (from, to) = (json!(app.assignment().await?.map(|old| old.map.clone())), json!(new.map));
    app.assign(new, ephemeral).await?;
    request.audit_changes(&[ValueChange { key: "map".into(), from, to }]);
    status(&request.app).await
}

/// Where a consumer group starts.
#[derive(Serialize, Deserialize, JsonSchema)]
struct Registration {
    /// `all`, a time or, in a request, `new`. A request without it only reads; null means that the group is not registered.
    start: Option<String>,
}

async fn register(request: &mut Request) -> Reply {
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let received = request.json_body().await?;
    let Registration { start } =
        parse(&received.bytes, request.app.config.limits.json_depth, "registration")?;
    let start = match start.as_deref() {
        None => None,
        Some("all") => Some(GroupStart::All),
        Some(_) if group == crate::types::QUEUE_MODE_GROUP => {
            return Err(ApiError::bad_request(
                "queue mode always starts at the first message; name a consumer group",
            ));
        }
        Some("new") => Some(GroupStart::New),
        Some(text) => Some(GroupStart::At(instant(text).ok_or_else(|| bad_time("start", text))?)),
    };
    let start =
        request.app.register_group(RegisterGroup { queue, group, start }).await?.map(|start| match start {
            StartPolicy::All => "all".to_owned(),
            StartPolicy::From(time) => exact_time(time),
        });
    Ok(json_value(&Registration { start }))
}
