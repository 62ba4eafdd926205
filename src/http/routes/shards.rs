//! The map of a sharded deployment, and the registration of a consumer group with a given start.

use std::ops::Bound;

use serde::Serialize;
use serde_json::json;

use crate::format::delta::StartPolicy;
use crate::http::App;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::configure::changes::ValueChange;
use crate::service::error::clip;
use crate::service::json::{Count, Items, Text, envelope, exact_time, parse};
use crate::service::shards::{GroupStart, RegisterGroup};
use crate::service::time::{bad_time, instant};
use crate::shards::{Assignment, Rule, Shard, ShardMap};

/// Longer than any valid time.
const TIME_BYTES_MAX: usize = 100;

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
            .body::<ShardAssignment>()
            .returns::<ShardStatus>()
            .example_body(MAP_EXAMPLE),
        Route::post("/api/v1/consumer-groups/{group}/queues/{queue}/register", register)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .id("registerGroup")
            .summary("Register a consumer group unless it is registered, and return its start")
            .body::<RegistrationRequest>()
            .returns::<Registration>()
            .example_body(r#"{"start":null}"#),
    ]
}

/// A daemon's place in a deployment.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ShardStatus {
    /// Identifies this log in a map.
    id: String,
    /// Identifies the process, or in a cluster that of the leader.
    instance: String,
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
        instance: app.instance()?,
    }))
}

async fn show(request: &mut Request) -> Reply {
    status(&request.app).await
}

envelope!(
    /// The number of this shard, and the map.
    strict ShardAssignment {
        /// Its position in `map.shards`.
        "shard" shard: Count [required],
        /// The map, as `GET` returns it.
        "map" map: MapRequest<'a> [required],
    }
);

envelope!(
    /// The shards of a deployment and its rules.
    strict MapRequest {
        /// The id of the deployment.
        "deployment" deployment: Text<'a> [required],
        /// Starts at 1, and grows with every change.
        "version" version: Count [required],
        /// The position of a shard in this list is its number.
        "shards" shards: Items<ShardRequest<'a>> [required] => {"maxItems": 64},
        /// Rules can only be appended.
        "rules" rules: Items<RuleRequest<'a>> => {"maxItems": 256},
    }
);

envelope!(
    /// A daemon or a cluster.
    strict ShardRequest {
        /// The `id` that it reports.
        "id" id: Text<'a> [required],
        /// The base URLs of its nodes.
        "urls" urls: Items<Text<'a>> [required] => {"maxItems": 16},
    }
);

envelope!(
    /// Places the queues, key namespaces and locks whose names have a prefix.
    strict RuleRequest {
        /// The start of the names.
        "prefix" prefix: Text<'a> [required],
        /// One shard pins the names, and several spread them.
        "shards" shards: Items<Count> [required] => {"maxItems": 64},
        /// Whether the transaction id selects the shard of a message that names no partition.
        "autoPartitions" auto_partitions: bool,
    }
);

impl ShardAssignment<'_> {
    /// A missing field becomes an empty value, which `ShardMap::validate` rejects.
    fn read(self) -> Result<Assignment, ApiError> {
        let (Some(shard), Some(map)) = (self.shard, self.map) else {
            return Err(ApiError::bad_request("shard and map are required"));
        };
        let text = |text: Option<Text<'_>>| text.map(|text| text.0.into_owned()).unwrap_or_default();
        let number = |Count(number)| u8::try_from(number).unwrap_or(u8::MAX);
        let shards = map.shards.unwrap_or_default().0.into_iter().map(|ShardRequest { id, urls }| Shard {
            id: text(id),
            urls: urls.unwrap_or_default().0.into_iter().map(Some).map(text).collect(),
        });
        let rules = map.rules.unwrap_or_default().0.into_iter().map(|rule| Rule {
            prefix: text(rule.prefix),
            shards: rule.shards.unwrap_or_default().0.into_iter().map(number).collect(),
            auto_partitions: rule.auto_partitions.unwrap_or_default(),
        });
        let (deployment, Count(version)) = (text(map.deployment), map.version.unwrap_or_default());
        let map = ShardMap { deployment, version, shards: shards.collect(), rules: rules.collect() };
        Ok(Assignment { shard: number(shard), map })
    }
}

async fn assign(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let new =
        parse::<ShardAssignment<'_>>(&received.bytes, app.config.limits.json_depth, "shard map")?.read()?;
    let ephemeral =
        app.ephemeral.get(app)?.lock().list(Bound::Unbounded).map(|(name, _)| name.to_owned()).collect();
    let (from, to) = (json!(app.assignment().await?.map(|old| old.map.clone())), json!(new.map));
    app.assign(new, ephemeral).await?;
    request.audit_changes(&[ValueChange { key: "map".into(), from, to }]);
    status(&request.app).await
}

envelope!(
    /// Where a new consumer group starts.
    strict RegistrationRequest {
        /// `all`, `new` or a time. Without it, the request only reads.
        "start" start: Option<Text<'a>>,
    }
);

/// Where a consumer group starts.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Registration {
    /// `all` or a time. Null if the group is not registered.
    start: Option<String>,
}

async fn register(request: &mut Request) -> Reply {
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    let received = request.json_body().await?;
    let RegistrationRequest { start } =
        parse(&received.bytes, request.app.config.limits.json_depth, "registration")?;
    let start = match start.flatten().as_ref().map(Text::as_str) {
        None => None,
        Some("all") => Some(GroupStart::All),
        Some(_) if group == crate::types::QUEUE_MODE_GROUP => {
            return Err(ApiError::bad_request(
                "queue mode always starts at the first message; name a consumer group",
            ));
        }
        Some("new") => Some(GroupStart::New),
        Some(text) => {
            Some(GroupStart::At(instant(clip(text, TIME_BYTES_MAX)).ok_or_else(|| bad_time("start", text))?))
        }
    };
    let start =
        request.app.register_group(RegisterGroup { queue, group, start }).await?.map(|start| match start {
            StartPolicy::All => "all".to_owned(),
            StartPolicy::From(time) => exact_time(time),
        });
    Ok(json_value(&Registration { start }))
}
