//! The map of a sharded deployment.

use std::ops::Bound;
use std::sync::Arc;

use comb_broker::auth::Role;
use comb_broker::auth::certificates::certificates;
use comb_storage::format::attribute::{Activity, Position};
use comb_storage::shards::{Assignment, Rule, Shard, ShardMap};
use comb_storage::types::WallTime;
use hyper::header::USER_AGENT;
use serde::Serialize;
use serde_json::json;

use crate::http::App;
use crate::http::app::profile;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::configure::effect::ValueChange;
use crate::service::json::{Count, Items, Text, envelope, parse};
use crate::service::shards::{Assign, PeerRequest, PeerResponse, Verdict};

/// Maximum size of the certificates that a shard trusts.
const AUTHORITIES_BYTES_MAX: usize = 16 << 10;

const MAP_EXAMPLE: &str = r#"{"shard":0,"joining":false,"current":false,"authorities":null,"map":{"deployment":"0193aaaa-0000-7000-8000-000000000001","version":1,
    "shards":[{"id":"5fc46503368e287a","urls":["https://comb-0.example:6632"]}],
    "rules":[{"prefix":"orders","shards":[0],"autoPartitions":false}]}}"#;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/shards", show)
            .rules(Level::AnyRole, Scope::NoQueueData, Audit::Exempt, Limit::Drain)
            .id("getShards")
            .summary("This shard's number and the map of its deployment")
            .details(
                "Without a map, `shard` and `map` are null. `instance` tells running copies of one \
                 directory apart, and `state` and `cause` say why a daemon is not active.\n\n\
                 A name's slot is the CRC-32 of its routing key in UTF-8 modulo 1,024, and the slot \
                 modulo the number of the rule's `shards` selects one of them. The routing key of \
                 `Default` and of partitions that start with `Default-` is `Default`, or that of the \
                 transaction id under a rule with `autoPartitions`. A partition id divided by 2^48 is \
                 its shard. Send acks, extensions and steps to the shard that delivered the message; \
                 listings, pops and operation ids cover one shard. A key that starts with \
                 `comb-shard-N:` lives on shard N. Do not contact an entry whose `id` starts with \
                 `removed-`.\n\n\
                 A routing client sends `Comb-Shard: ID/VERSION` with the addressed shard's id and its \
                 map's version, or `Comb-Shard: none`. It adopts only newer maps of the same \
                 deployment, never that of an inactive shard or one that leads from TLS to plain HTTP, \
                 and compares its first map with those of the other shards. 421 `wrong_shard` returns \
                 the `map`. 409 `queue_not_configured` means that this shard lacks a spread queue; \
                 configure it on all shards of its rule, starting with the first. 422 `cross_shard` is \
                 a broken naming rule. 503 `shard_inactive` comes from a restored, outdated, replaced \
                 or empty shard, which without the header still serves reads and administrative \
                 deletions; with the header, a replaced one responds with 421. 503 `shard_unconfirmed` \
                 rejects an `attempt` until another shard has confirmed this one, and pops under a \
                 contract are empty meanwhile.",
            )
            .returns::<ShardStatus>(),
        Route::put("/api/v1/shards", assign)
            .rules(Level::Admin, Scope::Denied, Audit::As("shards.assign"), Limit::Drain)
            .id("putShards")
            .summary("Store a map on this shard; `combctl shards` sends it to all of them in the right order")
            .details(
                "Send it to shard 0 first.\n\n\
                 It gets 409 `shard_map_rejected` if the map could give a name two owners, or is not \
                 the next one.",
            )
            .body::<ShardAssignment>()
            .returns::<ShardStatus>()
            .example_body(MAP_EXAMPLE),
        Route::get("/api/v1/shards/peer", respond_to_peer)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Drain)
            .id("compareShards")
            .summary("What this shard knows of another one, which asks whether it is current")
            .details(
                "It needs no token, but the id of the deployment. Each shard calls it at its start and \
                 every second; requests wait up to two seconds for the first responses.",
            )
            .query::<PeerQuery>()
            .returns::<PeerResponse>()
            .example_query("deployment=0193aaaa-0000-7000-8000-000000000001&from=1&to=0&version=1"),
    ]
}

/// A daemon's place in a deployment.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ShardStatus {
    /// Identifies this log in a map.
    id: String,
    /// Identifies the process, or in a cluster that of the leader.
    instance: String,
    /// Null if the daemon is not a shard.
    shard: Option<u8>,
    /// False if it takes no writes, such as a restored copy. Follow its map then only if `state` is `replaced`.
    active: bool,
    map: Option<ShardMap>,
    /// `active`, `unconfirmed`, `restored`, `joining`, `copy`, `outdated` or `replaced`; `superseded` until one of the last
    /// two is stored. Without a map, `unsharded`, or `vacant` in the place of a shard.
    state: &'static str,
    /// Why it is not active, with the remedy.
    cause: Option<String>,
    /// Whether another shard has ever confirmed it. Only then does it wait for one after a start.
    checked: bool,
    /// The other shards that do not confirm it.
    unconfirmed_by: Vec<PeerFailure>,
    /// Fingerprints of the settings that shards compare. Only for administrators.
    settings: Option<String>,
}

/// Another shard that does not confirm this one.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct PeerFailure {
    shard: u8,
    cause: String,
}

async fn status(app: &App) -> Reply {
    let (stored, status) = (app.shard_state().await?, &app.status.shard);
    let own = stored.membership.as_ref();
    let state = match (own.map(|own| own.activity), status.verdict()) {
        (None, Verdict::Vacant(_)) => "vacant",
        (None, _) => "unsharded",
        (Some(Activity::Active | Activity::Copy), Verdict::Superseded(_)) => "superseded",
        (Some(Activity::Active), Verdict::Unconfirmed | Verdict::Checking) => "unconfirmed",
        (Some(activity), _) => activity.name(),
    };
    let (cause, is_admin) =
        (status.inactivity(own), app.caller().is_none_or(|it| it.roles.contains(&Role::Admin)));
    Ok(json_value(&ShardStatus {
        instance: app.instance()?,
        shard: own.map(|own| own.assignment.shard),
        active: cause.is_none(),
        map: own.map(|own| own.assignment.map.clone()),
        state,
        cause,
        checked: stored.history.was_confirmed,
        unconfirmed_by: status
            .failures()
            .into_iter()
            .map(|(shard, cause)| PeerFailure { shard, cause })
            .collect(),
        settings: is_admin.then(|| profile::of_shard(&app.config, &app.security, app.keys()).to_text()),
        id: stored.id,
    }))
}

parameters!(PeerQuery<'a> {
    /// The id of the deployment.
    "deployment" deployment: Option<&'a str> [required],
    /// The number of the shard that asks.
    "from" from: Option<u64> [required],
    /// The number of the shard that it expects here.
    "to" to: Option<u64> [required],
    /// The version of its map.
    "version" version: Option<u64> [required],
    /// Its own position.
    "position" position: Option<&'a str>,
    /// The latest position at which it has seen this shard.
    "seen" seen: Option<&'a str>,
    /// It is no longer that shard, and has writes from after this time, in microseconds since the Unix epoch.
    "straySince" stray_since: Option<u64>,
});

async fn respond_to_peer(request: &mut Request) -> Reply {
    let query = request.query()?;
    let PeerQuery { deployment, from, to, version, position, seen, stray_since } = PeerQuery::read(&query)?;
    let (Some(deployment), Some(from), Some(to), Some(version)) = (deployment, from, to, version) else {
        return Err(ApiError::bad_request(
            "deployment, version and the shard numbers from and to are required",
        ));
    };
    let (Ok(from), Ok(to)) = (u8::try_from(from), u8::try_from(to)) else {
        return Err(Error::conflict("shard_inactive", "no shard has such a number").into());
    };
    let is_from_daemon =
        request.parts.headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"combd/"));
    let [position, seen] = [position, seen].map(|text| Position::parse(text?));
    let asked = PeerRequest {
        deployment,
        from,
        to,
        version,
        position,
        seen,
        stray_since: stray_since.map(WallTime),
        is_from_daemon,
    };
    Ok(json_value(&request.app.respond_to_peer(asked).await?))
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
        /// The shard stays inactive until it gets a map without this flag. Requests that name its id are served meanwhile.
        "joining" joining: bool,
        /// Declares the shard current, if no other shard can confirm that.
        "current" current: bool,
        /// PEM certificates that it trusts when it connects to the other shards, besides those of the system.
        "authorities" authorities: Option<Text<'a>>,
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
    let mut body = parse::<ShardAssignment<'_>>(&received.bytes, app.config.limits.json_depth, "shard map")?;
    let authorities = body.authorities.take().flatten().map(|text| text.0.into_owned());
    if authorities
        .as_ref()
        .is_some_and(|text| text.len() > AUTHORITIES_BYTES_MAX || certificates(text).is_err())
    {
        return Err(ApiError::bad_request("authorities must be PEM certificates of at most 16 KiB"));
    }
    let (is_joining, is_current) = (body.joining.unwrap_or_default(), body.current.unwrap_or_default());
    let new = Arc::new(body.read()?);
    let ephemeral =
        app.ephemeral.get(app)?.lock().list(Bound::Unbounded).map(|(name, _)| name.to_owned()).collect();
    let old = app.shard_state().await?.membership;
    let (from, to) = (json!(old.as_ref().map(|old| &old.assignment.map)), json!(new.map));
    app.assign(Assign { new, is_joining, is_current, authorities, ephemeral }).await?;
    let decision =
        is_current.then(|| ValueChange { key: "current".into(), from: json!(null), to: json!(true) });
    request.audit_changes(&Vec::from_iter(
        [ValueChange { key: "map".into(), from, to }].into_iter().chain(decision),
    ));
    status(&request.app).await
}
