//! Merges and compares contract documents, treating values as the daemon stores them.

use std::collections::BTreeSet;

use jiff::{Span, SpanRelativeTo};
use serde_json::{Value, json};

const SETS: [&str; 3] = ["fingerprint.fields", "negativeAck.retryableReasons", "privacy.forbid"];

/// Responses omit these fields while they have their default.
pub(crate) fn omitted() -> [(&'static str, Value); 6] {
    [
        ("schemaVersion", Value::Null),
        ("localCommit", json!("none")),
        ("failureStep", json!("none")),
        ("postponement", json!({"maxSeconds": null})),
        ("retryWithinProviderWindow", json!(false)),
        ("supportedSchemaVersions", Value::Null),
    ]
}

pub(crate) fn merge(base: &mut Value, changes: Value) {
    match (base, changes) {
        (Value::Object(base), Value::Object(changes)) => {
            changes
                .into_iter()
                .for_each(|(name, value)| merge(base.entry(name).or_insert(Value::Null), value));
        }
        (base, changes) => *base = changes,
    }
}

/// The value of a duration such as `400d`, `1h 30m` or `PT12H`.
fn seconds(text: &str) -> Option<i64> {
    let duration = text.trim().parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    (duration.subsec_nanos() == 0).then_some(duration.as_secs())
}

fn normal(name: &str, value: &Value) -> Value {
    match value {
        Value::String(text) if name.ends_with("Seconds") => {
            seconds(text).map_or_else(|| value.clone(), Value::from)
        }
        Value::Array(items) if SETS.contains(&name) => {
            items.iter().map(Value::to_string).collect::<BTreeSet<_>>().into_iter().collect()
        }
        _ => value.clone(),
    }
}

pub(crate) fn differences(stored: &Value, wanted: &Value, name: &str) -> Vec<String> {
    match (stored, wanted) {
        (Value::Object(stored), Value::Object(wanted)) => wanted
            .iter()
            .flat_map(|(key, value)| {
                let path = format!("{name}.{key}");
                let path = path.trim_start_matches('.');
                match stored.get(key) {
                    Some(stored) => differences(stored, value, path),
                    None => vec![format!("{path} is not a contract field")],
                }
            })
            .collect(),
        _ if normal(name, stored) == normal(name, wanted) => Vec::new(),
        _ => vec![format!("{name} is {stored}, not {wanted}")],
    }
}
