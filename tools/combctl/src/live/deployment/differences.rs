//! Finds configuration that differs between shards, as after an interrupted change or one made with `--shard`.

use std::collections::BTreeMap;

use comb_storage::shards::ShardMap;
use serde_json::{Value, json};

use super::{complete, holders, limits, merge, named};
use crate::failure::Failure;
use crate::live::input::edits;
use crate::live::print::{rows, text};
use crate::live::{Client, Route, contracts, groups, policies, queues};

/// A kind, the name of a policy or queue, and a consumer group.
pub(in crate::live) type Item = (&'static str, String, Option<String>);

/// One shard's policies, and what it has of spread queues.
pub(in crate::live) fn items(client: &Client, map: &ShardMap) -> Result<BTreeMap<Item, Value>, Failure> {
    let mut items = BTreeMap::new();
    let is_spread = |queue: &Value| map.shards_of(text(queue)).len() > 1;
    let mut add = |kind, name: &Value, group: &Value, value: Value| {
        if kind == "policy" || is_spread(name) {
            items.insert((kind, text(name).to_owned(), group.as_str().map(str::to_owned)), value);
        }
    };
    for policy in policies::all(client)? {
        add("policy", &policy["name"], &Value::Null, policies::document(&policy).into());
    }
    let listed: Value = client.get(&Route::api(&["resources", "queues"]))?;
    for name in rows(&listed["queues"]).iter().map(|queue| &queue["name"]).filter(|name| is_spread(name)) {
        let preview: Value = client.query(&queues::preview_route(), &json!({"queue": name}))?;
        add("queue", name, &Value::Null, json!({"options": preview["own"]}));
    }
    for row in contracts::matching(client, None, None)? {
        add("contract", &row["queue"], &row["group"], row["contract"].clone());
    }
    // Pops without a group register nothing.
    for row in groups::matching(client, None, None)?.iter().filter(|row| row["name"] != "__QUEUE_MODE__") {
        add("registration", &row["queueName"], &row["name"], json!({}));
    }
    for row in rows(&client.get::<Value>(&Route::api(&["group-controls"]))?["groups"]) {
        if row["paused"] == true {
            add("pause", &row["queue"], &row["consumerGroup"], json!({"until": row["pausedUntil"]}));
        }
        if row["limits"].as_object().is_some_and(|limits| limits.values().any(Value::is_number)) {
            add("limits", &row["queue"], &row["consumerGroup"], row["limits"].clone());
        }
    }
    Ok(items)
}

/// How a shard's version of an item differs from what `combctl` would give it, if one does.
fn compare(map: &ShardMap, (kind, name, _): &Item, versions: &[(u8, Value)]) -> Option<String> {
    let queue = (*kind != "policy").then_some(name.as_str());
    let mut lacking = holders(map, queue, None);
    lacking.retain(|shard| versions.iter().all(|(other, _)| other != shard));
    if !lacking.is_empty() {
        return Some(format!("is missing on {}", named(&lacking)));
    }
    let total = merge(versions);
    versions.iter().find_map(|(shard, version)| match limits::share(map, queue, &total, *shard) {
        Err(failure) => Some(format!("does not fit the shards: {failure}")),
        Ok(share) => edits::differences(version, &share).first().map(|change| {
            let key = text(&change["key"]);
            let of = |(shard, version): &(u8, Value)| {
                format!("{} on shard {shard}", key.split('.').fold(version, |value, key| &value[key]))
            };
            format!("differs: {key} is {}", versions.iter().map(of).collect::<Vec<_>>().join(", "))
        }),
    })
}

pub(in crate::live) fn name_of(item: &Item) -> String {
    match item {
        (kind, name, None) => format!("{kind} {name:?}"),
        (kind, name, Some(group)) => {
            let kind = if *kind == "limits" { "limit" } else { kind };
            format!("the {kind} of group {group:?} in queue {name:?}")
        }
    }
}

/// Each item with its versions on these shards.
pub(in crate::live) fn versions(
    client: &Client,
    map: &ShardMap,
    shards: &[u8],
) -> Result<BTreeMap<Item, Vec<(u8, Value)>>, Failure> {
    let mut all: BTreeMap<Item, Vec<(u8, Value)>> = BTreeMap::new();
    for (shard, items) in complete(client.on_each(shards, |_, client| items(client, map)))? {
        items.into_iter().for_each(|(item, version)| all.entry(item).or_default().push((shard, version)));
    }
    Ok(all)
}

/// The items that differ, each with a description. Without shards there are none.
pub(in crate::live) fn find(client: &Client) -> Result<BTreeMap<Item, String>, Failure> {
    let Some(map) = client.map() else { return Ok(BTreeMap::new()) };
    let all = versions(client, &map, &map.numbers())?;
    let describe = |(item, versions): (Item, Vec<_>)| {
        let difference = compare(&map, &item, &versions)?;
        let text = format!("{} {difference}", name_of(&item));
        Some((item, text))
    };
    Ok(all.into_iter().filter_map(describe).collect())
}
