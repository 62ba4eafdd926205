//! Joins the responses of several shards. A field that is not listed here has the value of the first shard that has it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::live::print::{number, rows, text};

/// Counts, and the limits that `limits` divides.
const SUMS: &str = "bytes completed concurrency consumedBytes deadLetter deadLetterBytes deadLetters deleted \
    deletedPartitions deletedQueues deletedQueuesLimit evidenceBytes failed freed heldOperations ingestedPerSecond keys kvBytes members \
    messages openOperations partitionCursors partitions partitionsUpdated partitionsWithLag pending processedPerSecond \
    processing queuesChanged ratePerSecond rejections releasedOperations retainedBytes retentionChanged scanned segments \
    storedBytes stuckPartitions subscriptions subscriptionsLimit timerBytes timers total totalLag traces \
    undeliveredInDoubt unprovenMessages unread unreadable waitingWorkers withoutMessage";

/// Numbers and times of which the largest counts, and flags that are set if any shard sets them.
const MAXIMA: &str = "changed contracts deleted ended lastPopAt lastUsedAt max maxTimeLag measuring ok paused queues registered \
    replaysIncomplete statsAge truncated version";

/// The fields that identify a row of a list.
const IDENTITY: [&str; 5] = ["name", "queueName", "queue", "group", "consumerGroup"];

type Parts<'a> = Vec<(u8, &'a Value)>;

fn is_in(list: &str, key: &str) -> bool {
    list.split(' ').any(|listed| listed == key)
}

pub(in crate::live) fn merge(responses: &[(u8, Value)]) -> Value {
    field("", responses.iter().map(|(shard, response)| (*shard, response)).collect())
}

fn field(key: &str, mut parts: Parts<'_>) -> Value {
    parts.retain(|(_, part)| !part.is_null());
    // A shard that lacks an item describes it with defaults.
    let is_absent = |part: &Value| ["exists", "existed", "found"].iter().any(|flag| part[flag] == false);
    if parts.iter().any(|(_, part)| is_absent(part)) && !parts.iter().all(|(_, part)| is_absent(part)) {
        let all = parts.clone();
        parts.retain(|(_, part)| !is_absent(part));
        let mut present = field(key, parts);
        // Such a shard still gets its share of a limit, without which the total would seem to shrink.
        if let Some(Value::Array(changes)) = present.get_mut("changes") {
            let every =
                field("changes", all.iter().map(|(shard, part)| (*shard, &part["changes"])).collect());
            changes.retain(|change| !is_in(SUMS, last_name(change)));
            changes.extend(rows(&every).iter().filter(|change| is_in(SUMS, last_name(change))).cloned());
        }
        return present;
    }
    let values = || parts.iter().map(|(_, part)| *part);
    let Some(first) = values().next() else { return Value::Null };
    let merged = match first {
        // A mixture of two contracts would be neither.
        Value::Object(object) if !object.contains_key("requiredEffect") => return members(&parts),
        Value::Array(_) => return list(key, &parts),
        Value::Number(_) if is_in(SUMS, key) => return sum(values()),
        Value::Bool(_) if key == "complete" => values().min_by_key(|flag| flag.as_bool()),
        _ if is_in(MAXIMA, key) => values().max_by_key(|it| (it.as_u64(), it.as_bool(), it.as_str())),
        _ => None,
    };
    merged.unwrap_or(first).clone()
}

fn sum<'a>(values: impl Iterator<Item = &'a Value> + Clone) -> Value {
    if values.clone().all(|value| value.is_u64()) {
        return values.map(number).fold(0, u64::saturating_add).into();
    }
    super::limits::rate((values.filter_map(Value::as_f64).sum::<f64>() * 1000.0).round() as u64)
}

fn members(parts: &Parts<'_>) -> Value {
    let keys: BTreeSet<_> =
        parts.iter().filter_map(|(_, part)| part.as_object()).flat_map(|it| it.keys()).collect();
    let member = |key: &String| {
        (key.clone(), field(key, parts.iter().map(|(shard, it)| (*shard, &it[key])).collect()))
    };
    let mut object: Value = keys.into_iter().map(member).collect();
    if object["paused"] == true && parts.iter().any(|(_, part)| part["paused"] == false) {
        object["pausedOnlyOnSomeShards"] = true.into();
    }
    // A spread queue is counted by each of its shards. The examples name the queues, unless there are many.
    let named = |effect: &Value| effect["examples"].as_object().map(|queues| queues.len() as u64);
    if let Some(queues) = named(&object)
        && parts.iter().all(|(_, part)| named(part) == part["queuesChanged"].as_u64())
    {
        object["queuesChanged"] = queues.into();
        object["retentionChanged"] = number(&object["retentionChanged"]).min(queues).into();
    }
    object
}

fn with_shard(&(shard, row): &(u8, &Value)) -> Value {
    let mut row = row.clone();
    row["shard"] = shard.into();
    row
}

fn list(key: &str, parts: &Parts<'_>) -> Value {
    let all: Parts<'_> =
        parts.iter().flat_map(|(shard, it)| rows(it).iter().map(|row| (*shard, row))).collect();
    if all.iter().any(|(_, row)| !row.is_object()) {
        return match key {
            "warnings" | "ignored" => {
                BTreeSet::from_iter(all.iter().map(|(_, it)| text(it))).into_iter().collect()
            }
            _ => parts[0].1.clone(),
        };
    }
    let is_changes = all.iter().all(|(_, row)| row.get("from").is_some());
    if ["partitions", "timers"].contains(&key) && !is_changes {
        return all.iter().map(with_shard).collect();
    }
    let mut alike: BTreeMap<_, Parts<'_>> = BTreeMap::new();
    for (shard, row) in all {
        let names = IDENTITY.map(|key| text(&row[key]));
        let other = if names == [""; 5] { [&row["key"], &row["namespace"]].map(text) } else { [""; 2] };
        alike.entry((names, other)).or_default().push((shard, row));
    }
    match is_changes {
        true => alike.into_values().flat_map(|rows| change(&rows, parts.len())).collect(),
        false => alike.into_values().map(|rows| field("", rows)).collect(),
    }
}

fn last_name(change: &Value) -> &str {
    text(&change["key"]).rsplit('.').next().unwrap_or_default()
}

/// One row if all shards change a value in the same way, and otherwise a row for each shard that changes it. A limit that is
/// only divided anew has no row.
fn change(rows: &Parts<'_>, shards: usize) -> Vec<Value> {
    let (mut total, is_sum) = (rows[0].1.clone(), is_in(SUMS, last_name(rows[0].1)));
    let mut is_uniform = rows.len() == shards;
    for side in ["from", "to"] {
        let values = rows.iter().map(|(_, row)| &row[side]);
        let shares = values.clone().filter(|value| !value.is_null());
        if is_sum && shares.clone().next().is_some() && shares.clone().all(Value::is_number) {
            total[side] = sum(shares);
        } else {
            is_uniform &= values.into_iter().all(|value| *value == total[side]);
        }
    }
    match is_uniform {
        _ if is_sum && total["from"].is_number() && total["from"] == total["to"] => Vec::new(),
        true => vec![total],
        false => rows.iter().map(with_shard).collect(),
    }
}
