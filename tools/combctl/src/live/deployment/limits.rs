//! Divides limits and quotas among shards, because each shard enforces its own.
//!
//! The quotas `queues` and `contracts` are not divided: a spread queue counts on each of its shards.

use comb_broker::config::parse;
use comb_storage::shards::ShardMap;
use serde_json::Value;

use super::{placements, union};
use crate::failure::{Failure, bail};
use crate::live::print::{rows, text};

const BACKLOG: &str = "/options/maxBacklog";
const RATE: &str = "ratePerSecond";

/// The objects that have limits, and the limits.
const LIMITS: [(&str, &str); 8] = [
    ("", RATE),
    ("", "concurrency"),
    (BACKLOG, "messages"),
    (BACKLOG, "bytes"),
    ("/quotas", "storedBytes"),
    ("/quotas", "partitions"),
    ("/quotas", "kvBytes"),
    ("/quotas", "timerBytes"),
];

/// The daemon keeps three decimals of a rate.
pub(super) fn rate(thousandths: u64) -> Value {
    if thousandths.is_multiple_of(1000) {
        (thousandths / 1000).into()
    } else {
        (thousandths as f64 / 1000.0).into()
    }
}

/// The lists of shards that the queues of a policy can have.
fn placements_of<'a>(map: &'a ShardMap, policy: &Value) -> Vec<&'a [u8]> {
    let of_pattern = |pattern: &str| match pattern.split_once('*') {
        Some((prefix, _)) => placements(map, prefix),
        None => vec![map.shards_of(pattern)],
    };
    rows(&policy["queues"]).iter().map(text).flat_map(of_pattern).collect()
}

/// The shards among which the limits of `queue`, or without a queue those of a policy, are divided.
pub(in crate::live) fn sharers(map: &ShardMap, queue: Option<&str>, policy: &Value) -> Vec<u8> {
    queue.map_or_else(|| union(&placements_of(map, policy)), |queue| map.shards_of(queue).to_vec())
}

/// A shard's version of an item, from those of the other shards. It gets the share of one of them, because shares differ by
/// at most one. It keeps its `own` share if that is as good, or if no other shard has one.
pub(in crate::live) fn like(
    map: &ShardMap,
    queue: Option<&str>,
    others: &[(u8, Value)],
    (shard, own): (u8, Option<&Value>),
) -> Value {
    let sharers = sharers(map, queue, &others[0].1);
    let sharer = others.iter().rev().find(|(other, _)| sharers.contains(other));
    let mut body = sharer.unwrap_or(&others[0]).1.clone();
    for (object, key) in LIMITS {
        let limit = |version: &Value| version.pointer(object)?.get(key).filter(|it| it.is_number()).cloned();
        let is_close = |own: &Value| {
            limit(&body).and_then(|it| Some((it.as_f64()? - own.as_f64()?).abs())).is_some_and(|it| it <= 1.0)
        };
        let kept = own.and_then(limit).filter(|own| sharer.is_none() || is_close(own));
        match kept.filter(|_| sharers.contains(&shard)) {
            Some(kept) => object.split('/').skip(1).fold(&mut body, |it, name| &mut it[name])[key] = kept,
            None if sharers.contains(&shard) || limit(&body).is_none_or(|limit| limit == 0) => {}
            None => remove(&mut body, object, key),
        }
    }
    body
}

/// Removes a limit. A backlog without limits is invalid, so it goes as a whole.
fn remove(body: &mut Value, object: &str, key: &str) {
    let (object, key) = if object == BACKLOG { ("/options", "maxBacklog") } else { (object, key) };
    body.pointer_mut(object).and_then(Value::as_object_mut).map(|object| object.remove(key));
}

/// One shard's version of the options or group limits of `queue`, or without a queue, of a policy. The shares add up to
/// the total. A shard that holds none of a policy's queues gets the policy without its limits.
pub(in crate::live) fn share(
    map: &ShardMap,
    queue: Option<&str>,
    total: &Value,
    shard: u8,
) -> Result<Value, Failure> {
    let lists = queue.map_or_else(|| placements_of(map, total), |queue| vec![map.shards_of(queue)]);
    let (shards, mut body) = (union(&lists), total.clone());
    let (count, position) = (shards.len() as u64, shards.iter().position(|other| *other == shard));
    for (object, key) in LIMITS {
        let Some(limit) = total.pointer(object).and_then(|object| object.get(key)) else { continue };
        let (amount, minimum) = match (key, limit.as_str()) {
            (RATE, _) => (limit.as_f64().map(|rate| (rate * 1000.0).round() as u64), 10),
            (_, Some(size)) if key.to_lowercase().ends_with("bytes") => (parse::size(size).ok(), 1),
            _ => (limit.as_u64(), 1),
        };
        // The daemon rejects an invalid value, and 0 means the same on every shard.
        let Some(amount) = amount.filter(|amount| *amount > 0 && count > 0) else { continue };
        let name = format!("{object}/{key}").replace('/', ".").split_off(1);
        if object == BACKLOG && lists.iter().any(|list| list.len() < shards.len()) {
            bail!(
                "{name} cannot be divided, because the policy's patterns match queues on different shards; use a \
                 separate policy for the names of each rule"
            );
        }
        let unit = |amount: u64| if key == RATE { rate(amount) } else { amount.into() };
        if amount < minimum * count && count > 1 {
            let least = unit(minimum * count);
            bail!("{name} = {limit} is too small to divide among {count} shards; use at least {least}");
        }
        match (position, body.pointer_mut(object)) {
            (Some(index), Some(object)) => {
                object[key] = unit(amount / count + u64::from((index as u64) < amount % count))
            }
            _ => remove(&mut body, object, key),
        }
    }
    Ok(body)
}
