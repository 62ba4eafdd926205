//! Compares the responses of the two brokers, and lists what may differ.

use std::collections::BTreeSet;

use serde_json::Value;

use super::TICK;

/// Fields and metrics that may differ, by a part of their name in lower case.
const IGNORED: [&str; 10] = [
    // This follows the last commit, and storing partitions adds commits.
    "safetime",
    // A replayed dead letter has a random transaction id.
    "txnhash",
    // Early seals and compaction change the number and size of stored runs.
    "segments",
    "bytes",
    // Compaction removes the copies of purged dead letters, and a search says that it could not see them.
    "caveats",
    // These are measured by the real clock, or more finely than the two clocks agree.
    "throughput",
    "per_minute",
    "pop_lag_milliseconds",
    // The text of a problem has an age in whole minutes. Its other fields are compared.
    "cause",
    // If memory is short, only a sample is counted as stuck (`docs/storage/MEMORY.md`). See also `is_about_stuck_partitions`.
    "stuck",
];

/// The fields and problems that describe recent events, which a restart forgets.
pub(super) const FORGOTTEN: [&str; 4] = ["lastPopAt", "leaseHolder", "backlog_full", "expired_unread"];

/// What depends on the age of the oldest unread message. That is estimated if only an offloaded index knows it, so that
/// listings work during an outage of the archive.
pub(super) const ESTIMATED: [&str; 7] =
    ["lagging", "consumer_behind", "oldest", "lag_seconds", "lagSeconds", "maxTimeLag", "time"];

/// Removes the fields, problems and metrics whose name contains one of these.
fn remove(value: &mut Value, names: &[&str]) {
    let is_named = |text: &str| names.iter().any(|name| text.contains(name));
    match value {
        Value::Object(fields) => {
            fields.retain(|key, _| !is_named(key));
            fields.values_mut().for_each(|field| remove(field, names));
        }
        Value::Array(rows) => {
            rows.retain(|row| !row.get("code").and_then(Value::as_str).is_some_and(is_named));
            rows.iter_mut().for_each(|row| remove(row, names));
        }
        Value::String(text) if text.starts_with("# HELP") => {
            *text = text.split_inclusive('\n').filter(|line| !is_named(line)).collect();
        }
        _ => {}
    }
}

fn is_ignored(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    // The diagnosis of a single partition is exact.
    key != "stuck" && IGNORED.iter().any(|part| key.contains(part))
}

/// Whether this is such a problem, or a row of `group-controls` that has no other reason to be listed.
fn is_about_stuck_partitions(key: &str, row: &Value) -> bool {
    row.get("code").is_some_and(|code| code == "partition_stuck")
        || (key == "groups" && row.get("paused").is_some_and(|paused| paused == false))
}

/// Describes each value that differs although it must not.
pub(super) fn differences(mut expected: Value, mut actual: Value, exempt: &[&str]) -> Vec<String> {
    remove(&mut expected, exempt);
    remove(&mut actual, exempt);
    let mut found = Vec::new();
    compare("", &expected, &actual, &mut found);
    found
}

fn compare(path: &str, expected: &Value, actual: &Value, found: &mut Vec<String>) {
    match (expected, actual) {
        (Value::Object(one), Value::Object(other)) => {
            let differs = |key: &&String| one.get(*key) != other.get(*key) && !is_ignored(key);
            for key in one.keys().chain(other.keys()).filter(differs).collect::<BTreeSet<_>>() {
                let [one, other] = [one, other]
                    .map(|fields| fields.get(key).map(|it| normalize(key, it)).unwrap_or_default());
                compare(&format!("{path}.{key}"), &one, &other, found);
            }
        }
        (Value::Array(one), Value::Array(other)) => {
            if one.len() != other.len() {
                found.push(format!("{path}: {} rows in memory, {} on disk", one.len(), other.len()));
            }
            for (index, (one, other)) in one.iter().zip(other).enumerate() {
                compare(&format!("{path}[{index}]"), one, other, found);
            }
        }
        _ if expected == actual => {}
        _ => found.push(format!(
            "{path}: {:.200} in memory, {:.200} on disk",
            expected.to_string(),
            actual.to_string()
        )),
    }
}

/// Hides random ids, rounds times and ages to half a tick, and parses metrics.
fn normalize(key: &str, value: &Value) -> Value {
    let round = |seconds: f64| Value::from((seconds / (TICK / 2) as f64).round());
    match value {
        Value::String(text) if text.starts_with("# HELP") => gauges(text),
        Value::String(text)
            if text.trim_start_matches("dlq:").len() == 36 && text.matches('-').count() == 4 =>
        {
            "an id".into()
        }
        // See "caveats" above.
        Value::String(text) if text == "dead_letter_removed" || text == "uncertain" => "completed".into(),
        // Whether a group has workers is guessed from its last pop and from the leases in memory.
        Value::String(text) if text == "no_worker" => "ready".into(),
        Value::String(text) if key == "error" => {
            text.split(' ').map(|word| normalize("", &word.into())).collect()
        }
        Value::String(text) => seconds_since_boot(text).map_or_else(|| value.clone(), round),
        Value::Number(age) if ["seconds", "timelag"].iter().any(|it| key.to_lowercase().contains(it)) => {
            age.as_f64().map(round).unwrap_or_default()
        }
        Value::Object(ages) if key == "time" => {
            ages.iter().map(|(key, age)| (key, normalize("seconds", age))).collect()
        }
        // Messages of different partitions can fail, and are then replayed, in any order.
        Value::Array(rows) if key == "messages" => {
            let mut rows = rows.clone();
            rows.sort_by_key(|row| {
                ["partition", "consumerGroup"].map(|key| row.get(key).map(Value::to_string))
            });
            rows.into()
        }
        Value::Array(rows) => {
            let mut rows: Vec<_> =
                rows.iter().filter(|row| !is_about_stuck_partitions(key, row)).cloned().collect();
            // One sweep can raise several problems, in the order in which it visits the partitions.
            if key == "problems" {
                rows.sort_by_key(|row| ["code", "group"].map(|key| row.get(key).map(Value::to_string)));
            }
            rows.into()
        }
        _ => value.clone(),
    }
}

/// The simulated machine boots at 2023-11-14T22:13:19Z.
fn seconds_since_boot(time: &str) -> Option<f64> {
    let fields = time.strip_prefix("2023-11-")?.strip_suffix('Z')?.split(['T', ':']);
    let units = [(14.0, 86_400.0), (22.0, 3600.0), (13.0, 60.0), (19.0, 1.0)];
    fields
        .zip(units)
        .map(|(field, (boot, seconds))| Some((field.parse::<f64>().ok()? - boot) * seconds))
        .sum()
}

/// The gauges of queues and consumer groups by name and labels. The other metrics describe the process.
fn gauges(text: &str) -> Value {
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" gauge"));
    let samples: Vec<_> =
        text.lines().filter(|line| line.contains("queue=\"") && !line.contains("stuck")).collect();
    let series = |name: &str| -> Value {
        let samples =
            samples.iter().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once("} "));
        samples.map(|(labels, value)| (labels, normalize(name, &value.parse().unwrap_or_default()))).collect()
    };
    names
        .map(|name| (name, series(name)))
        .filter(|(_, it)| it.as_object().is_some_and(|it| !it.is_empty()))
        .collect()
}
