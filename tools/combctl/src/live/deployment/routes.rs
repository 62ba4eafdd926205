//! Sends a request to the shards that it concerns, and returns what one daemon with all their data would.
//!
//! A route that is not listed here is rejected, so that no command gets one shard's response as if it were whole.

use std::collections::BTreeMap;

use bytes::Bytes;
use comb_storage::shards::{ShardMap, routing_key, tag};
use hyper::Method;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{complete, holders, limits, merge, named, needs_one_shard, placements, spread, union};
use crate::export::with_raw;
use crate::failure::Failure;
use crate::live::print::{rows, text};
use crate::live::{Client, Route};

/// The names in a request's body, or in one operation of it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Names {
    #[serde(alias = "namespace", alias = "ns")]
    queue: String,
    #[serde(alias = "name", alias = "timerKey")]
    key: String,
    prefix: Option<String>,
    operations: Vec<Names>,
}

impl Names {
    /// Commands send a batch to the client of its shard, so only single operations arrive here.
    fn of(body: &[u8]) -> Names {
        let first = |list: Vec<Names>| list.into_iter().next();
        let mut names = match body.first() {
            Some(b'[') => serde_json::from_slice(body).ok().and_then(first),
            _ => serde_json::from_slice::<Names>(body).ok(),
        };
        names.as_mut().and_then(|it| it.operations.pop()).or(names).unwrap_or_default()
    }
}

enum Plan {
    /// The owner, whose response is not parsed.
    One(u8),
    /// These shards, in this order. Their responses are merged.
    Each(Vec<u8>),
    /// The shard that has the item, which may be any.
    Search,
    /// A page of a list from each of these shards. The rows are sorted by these fields.
    Pages(Vec<u8>, &'static [&'static str]),
    /// All pages of a list whose rows count what several shards hold under one name.
    Counts,
}

const BY_NAME: &[&str] = &["queue", "name", "key", "timerKey"];

struct Request<'a> {
    client: &'a Client,
    map: &'a ShardMap,
    method: &'a Method,
    route: &'a Route,
    body: &'a Bytes,
    is_change: bool,
}

pub(in crate::live) fn call(
    client: &Client,
    map: &ShardMap,
    (method, route, body): (&Method, &Route, &Bytes),
    is_change: bool,
) -> Result<String, Failure> {
    let request = Request { client, map, method, route, body, is_change };
    let (segments, names) = (route.segments(), Names::of(body));
    let path: Vec<&str> = segments.iter().map(String::as_str).collect();
    let filter = route.parameter("queue");
    let queue = match path[..] {
        ["resources" | "ephemeral", "queues", queue, ..]
        | ["consumer-groups", _, "queues", queue, ..]
        | ["contracts" | "timers" | "schedules", queue, ..]
        | ["ephemeral", "queue", queue, ..] => Some(queue),
        ["configure"]
        | ["configure", "preview"]
        | ["timers"]
        | ["ephemeral", ..]
        | ["resources", "kv", "list"] => Some(names.queue.as_str()).filter(|name| !name.is_empty()),
        _ => filter.as_deref(),
    };
    let plan = request.plan(&path, queue, &names)?;
    let client = &match &plan {
        Plan::Each(shards) | Plan::Pages(shards, _) => client.among(shards),
        _ => client.clone(),
    };
    // For these routes, `queue` only selects the shards. A daemon would warn that it ignores the parameter.
    let route =
        &if matches!(path[..], ["consumer-groups", _]) { route.without("queue") } else { route.clone() };
    let request = Request { client, route, ..request };
    let bodies = match &plan {
        Plan::Each(shards) => request.divided(&path, queue, shards)?,
        _ => BTreeMap::new(),
    };
    if request.changes() && method != Method::DELETE {
        spread::prepare(client, map, &path, queue, body)?;
    }
    match plan {
        Plan::One(shard) => Ok(request.send::<Box<RawValue>>(shard, route, body.clone())?.to_string()),
        Plan::Each(shards) => request.each(&shards, &bodies),
        Plan::Search => request.search(),
        Plan::Pages(shards, order) => request.pages(&shards, order),
        Plan::Counts => request.counts(),
    }
}

impl Request<'_> {
    fn changes(&self) -> bool {
        self.is_change && self.route.parameter("dryRun").is_none()
    }

    fn plan(&self, path: &[&str], queue: Option<&str>, names: &Names) -> Result<Plan, Failure> {
        let (map, name) = (self.map, queue.unwrap_or_default());
        let (of_queue, prefix) = (holders(map, queue, None), names.prefix.as_deref().unwrap_or_default());
        let of_timer = |key| map.rule(name).map_or(0, |rule| rule.shard(Some(routing_key(key))));
        let of_prefix = || union(&placements(map, &self.route.parameter("prefix").unwrap_or_default()));
        let of_partition = |partition: &str| match holders(map, queue, Some(partition))[..] {
            [owner] => Ok(Plan::One(owner)),
            _ => Err(needs_one_shard(&format!("each shard has a partition {partition:?}"))),
        };
        Ok(match *path {
            ["resources", "queues", _, "partitions", partition] => {
                Plan::Each(holders(map, queue, Some(partition)))
            }
            ["consumer-groups", _, "queues", _, "partitions", partition, ..] => of_partition(partition)?,
            ["console", "queue"] => of_partition(&self.route.parameter("partition").unwrap_or_default())?,
            ["resources" | "status", "queues", ..]
            | ["configure" | "consumer-groups" | "contracts" | "policies", ..]
            | ["group-controls" | "lost-interval" | "former-group-names" | "subscriptions"] => {
                Plan::Each(of_queue)
            }
            ["messages"] => {
                Plan::Pages(holders(map, queue, self.route.parameter("partition").as_deref()), &[])
            }
            ["operations"] => Plan::Pages(of_queue, &["id"]),
            ["operations" | "streams", _, ..] if self.method == Method::GET => Plan::Search,
            ["resources", "timers"] | ["resources", "kv", "namespaces"] => Plan::Counts,
            ["resources", "kv", "list"]
                if tag(prefix).is_some() || (prefix.starts_with("comb-shard-") && prefix.contains(':')) =>
            {
                Plan::Pages(vec![map.owner_of_key(name, prefix)], &[])
            }
            // Outbox relays keep a receipt on each shard.
            ["resources", "kv", "list"] if name == "comb-outbox" && prefix.is_empty() => {
                Plan::Pages(holders(map, None, None), BY_NAME)
            }
            ["timers", _] | ["schedules" | "streams"] | ["resources", "kv", "list"] => {
                Plan::Pages(of_queue, BY_NAME)
            }
            ["locks"] | ["ephemeral", "queues"] if self.method == Method::GET => {
                Plan::Pages(of_prefix(), BY_NAME)
            }
            ["timers", _, key] => match comb_storage::format::timer::split_delayed_key(key) {
                // The key of a delayed push can lack its partition.
                Some((_, partition)) if partition.is_empty() => Plan::Each(of_queue),
                Some((id, partition)) => Plan::One(map.owner_of_message(name, &partition, &id)),
                None => Plan::One(of_timer(key)),
            },
            ["timers"] => Plan::One(of_timer(&names.key)),
            ["schedules", _, schedule, ..] => Plan::One(map.owner_of_schedule(name, schedule)),
            ["kv", namespace, key] => Plan::One(map.owner_of_key(namespace, key)),
            ["kv"] => Plan::One(map.owner_of_key(&names.queue, &names.key)),
            ["locks"] => Plan::One(map.owner_of_key(&names.key, &names.key)),
            ["ephemeral", ..] => Plan::One(of_queue[0]),
            _ => return Err(needs_one_shard("this request cannot cover a sharded deployment")),
        })
    }

    fn send<T: serde::de::DeserializeOwned>(
        &self,
        shard: u8,
        route: &Route,
        body: Bytes,
    ) -> Result<T, Failure> {
        self.client.shard(shard).call(self.method, route, body, self.is_change)
    }

    /// The body for each shard, if it can have limits. All are made first, so that an invalid total changes nothing.
    fn divided(
        &self,
        path: &[&str],
        queue: Option<&str>,
        shards: &[u8],
    ) -> Result<BTreeMap<u8, Bytes>, Failure> {
        let has_limits =
            matches!(path, ["configure" | "policies", ..] | ["consumer-groups", _, _, _, "limits"]);
        let Some(total) = serde_json::from_slice::<Value>(self.body).ok().filter(|_| has_limits) else {
            return Ok(BTreeMap::new());
        };
        let share = |shard: u8| {
            if path != ["configure", "batch"] {
                return limits::share(self.map, queue, &total, shard);
            }
            let mut batch = json!({"policies": {}});
            for (name, policy) in total["policies"].as_object().into_iter().flatten() {
                batch["policies"][name] = limits::share(self.map, None, policy, shard)?;
            }
            let held = rows(&total["queues"])
                .iter()
                .filter(|it| self.map.shards_of(text(&it["queue"])).contains(&shard));
            let held = held.map(|it| limits::share(self.map, it["queue"].as_str(), it, shard));
            batch["queues"] = held.collect::<Result<_, _>>()?;
            Ok(batch)
        };
        shards.iter().map(|&shard| Ok((shard, share(shard)?.to_string().into()))).collect()
    }

    /// Reads in parallel. A change goes to one shard after the other, and stops at the first that fails.
    fn each(&self, shards: &[u8], bodies: &BTreeMap<u8, Bytes>) -> Result<String, Failure> {
        let send =
            |shard| self.send::<Value>(shard, self.route, bodies.get(&shard).unwrap_or(self.body).clone());
        if !self.changes() {
            return Ok(
                merge(&self.client.gather(self.client.on_each(shards, |shard, _| send(shard)))?).to_string()
            );
        }
        let mut results = Vec::new();
        // A pause is an emergency measure, so it goes to every shard that responds.
        if matches!(&self.route.segments()[..], [.., queues, _, action] if queues == "queues" && ["pause", "resume"].contains(&&**action))
        {
            results = self.client.on_each(shards, |shard, _| send(shard));
            let reached: Vec<u8> =
                results.iter().filter(|(_, result)| result.is_ok()).map(|(shard, _)| *shard).collect();
            if (1..shards.len()).contains(&reached.len()) {
                let note =
                    format!("the change reached only {}; repeat the command for the rest", named(&reached));
                return complete(results)
                    .map(|all| merge(&all).to_string())
                    .map_err(|failure| failure.note(note));
            }
        }
        for (index, &shard) in shards.iter().enumerate().skip(results.len()) {
            match send(shard) {
                // An earlier run of the command may have deleted or renamed the item there.
                result @ (Ok(_) | Err(Failure::NotFound(_))) => results.push((shard, result)),
                Err(failure) if shards.len() == 1 => return Err(failure),
                Err(failure) if index == 0 => return Err(failure.note("no other shard was changed")),
                Err(failure) => {
                    let (reached, rest) = (named(&shards[..index]), named(&shards[index..]));
                    return Err(
                        failure.note(format!("the change reached {reached}; repeat the command for {rest}"))
                    );
                }
            }
        }
        let mut response = merge(&complete(results)?);
        response["shardsReached"] = shards.into();
        Ok(response.to_string())
    }

    /// A missing shard matters only if no other has the item.
    fn search(&self) -> Result<String, Failure> {
        let get = |_, client: &Client| client.get::<Value>(self.route);
        let mut results = self.client.on_each(&holders(self.map, None, None), get);
        if results.iter().any(|(_, result)| result.is_ok()) {
            results.retain(|(_, result)| result.is_ok());
        }
        match &mut complete(results)?[..] {
            [(shard, item)] => {
                item["shard"] = (*shard).into();
                Ok(item.to_string())
            }
            _ => Err(needs_one_shard("several shards have an item with this name")),
        }
    }

    /// The position in the joined list is a JSON object with the position of each shard that has more rows. The first
    /// page asks every shard, so a missing one is noticed before anything is printed.
    fn pages(&self, shards: &[u8], order: &[&str]) -> Result<String, Failure> {
        let parameter = if self.route.segments() == ["messages"] { "cursor" } else { "after" };
        let body: Value = serde_json::from_slice(self.body).unwrap_or_default();
        let position = self.route.parameter(parameter).or(body["after"].as_str().map(str::to_owned));
        let positions: BTreeMap<u8, Option<String>> = position
            .and_then(|position| serde_json::from_str(&position).ok())
            .unwrap_or_else(|| shards.iter().map(|shard| (*shard, None)).collect());
        let read = |shard, _: &Client| -> Result<BTreeMap<String, Box<RawValue>>, Failure> {
            if body.is_null() {
                return self.send(
                    shard,
                    &self.route.without(parameter).optional(parameter, &positions[&shard]),
                    Bytes::new(),
                );
            }
            let mut body = body.clone();
            body["after"] = positions[&shard].clone().into();
            self.send(shard, self.route, body.to_string().into())
        };
        let (mut list, mut all, mut rests, mut next) =
            (String::new(), Vec::new(), Vec::new(), BTreeMap::new());
        for (shard, page) in
            self.client.gather(self.client.on_each(&Vec::from_iter(positions.keys().copied()), read))?
        {
            let mut rest = json!({});
            for (name, member) in page {
                // Rows stay text, because parsing would round the numbers in payloads.
                match serde_json::from_str::<Vec<&RawValue>>(member.get()) {
                    Ok(rows) if name != "warnings" => {
                        all.extend(
                            rows.iter()
                                .map(|row| row.get().replacen('{', &format!("{{\"shard\":{shard},"), 1)),
                        );
                        list = name;
                    }
                    _ => rest[name] = serde_json::from_str(member.get()).unwrap_or_default(),
                }
            }
            next.extend(
                NEXT.iter().find_map(|at| rest.pointer(at)?.as_str()).map(|it| (shard, it.to_owned())),
            );
            rests.push((shard, rest));
        }
        all.sort_by_cached_key(|row| {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(row).unwrap_or_default();
            Vec::from_iter(
                order.iter().map(|key| serde_json::from_str::<String>(fields.get(*key)?.get()).ok()),
            )
        });
        let mut response = merge(&rests);
        for at in NEXT {
            if let Some(position) = response.pointer_mut(at) {
                *position = (!next.is_empty()).then(|| json!(next).to_string()).into();
            }
        }
        Ok(with_raw(&response, &list, &format!("[{}]", all.join(","))))
    }

    fn counts(&self) -> Result<String, Failure> {
        let read = |shard, client: &Client| {
            let (mut pages, mut after) = (Vec::new(), None::<String>);
            loop {
                let mut page: Value = client.get(&self.route.optional("after", &after))?;
                after = page["nextAfter"].take().as_str().map(str::to_owned);
                pages.push((shard, page));
                if after.is_none() {
                    return Ok(pages);
                }
            }
        };
        let pages = complete(self.client.on_each(&holders(self.map, None, None), read))?;
        Ok(merge(&Vec::from_iter(pages.into_iter().flat_map(|(_, pages)| pages))).to_string())
    }
}

/// Where the lists have the position of their next page.
const NEXT: [&str; 3] = ["/next", "/nextAfter", "/search/next"];
