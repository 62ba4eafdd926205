//! A schedule's definition in a form that can be compared: without progress and defaults, and with its payload as
//! canonical JSON text, which keeps numbers exact.

use std::collections::BTreeMap;
use std::time::Duration;

use comb_broker::config::parse;
use hyper::Method;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::export::with_raw;
use crate::failure::{Code, Failure};
use crate::live::print::record::Record;
use crate::live::{Client, Route};

/// The key of the payload as JSON text.
pub(in crate::live) const PAYLOAD_JSON: &str = "payloadJson";

const FIELDS: [&str; 7] =
    ["cron", "timezone", "everySeconds", "headers", "partition", "catchUp", "skipIfUnfinished"];

/// Values below this depth are compared as they were written.
const DEPTH_MAX: usize = 64;

type Definition = Map<String, Value>;

/// JSON text with sorted keys, without spaces, and with its numbers unchanged.
fn canonical(json: &str, depth: usize) -> String {
    let inner = |value: &RawValue| canonical(value.get(), depth + 1);
    if depth > DEPTH_MAX {
        json.to_owned()
    } else if let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json) {
        let members: Vec<_> =
            members.iter().map(|(key, value)| format!("{}:{}", json!(key), inner(value))).collect();
        format!("{{{}}}", members.join(","))
    } else if let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(json) {
        format!("[{}]", elements.into_iter().map(inner).collect::<Vec<_>>().join(","))
    } else {
        serde_json::from_str::<String>(json)
            .map_or_else(|_| json.trim().to_owned(), |text| json!(text).to_string())
    }
}

fn normalised(mut definition: Definition, payload: Option<&str>) -> Definition {
    definition.insert(PAYLOAD_JSON.into(), payload.map(|json| canonical(json, 0)).into());
    let defaults = json!({
        "timezone": "UTC", "headers": {}, "partition": "Default", "catchUp": "one", "skipIfUnfinished": false,
        PAYLOAD_JSON: "{}",
    });
    definition.retain(|key, value| !value.is_null() && defaults[key] != *value);
    definition
}

/// The definition in the fields of a response's `Record`.
pub(in crate::live) fn of_stored(schedule: &Value) -> Definition {
    let fields = FIELDS.map(|key| (key.to_owned(), schedule[key].clone()));
    normalised(fields.into_iter().collect(), schedule["payload"].as_str())
}

/// Whether a parser has changed a part of the value: it rounds long integers, and wraps the dates of TOML.
fn is_altered(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_f64() && number.as_f64().map(f64::abs) >= Some(9e18),
        Value::Array(elements) => elements.iter().any(is_altered),
        Value::Object(members) => {
            members.iter().any(|(key, value)| key.starts_with("$__toml") || is_altered(value))
        }
        _ => false,
    }
}

/// The definition in a table of a configuration file. The daemon validates the rest.
pub(in crate::live) fn of_file(mut table: Definition) -> Result<Definition, String> {
    let payload = match (table.remove("payload"), table.remove(PAYLOAD_JSON)) {
        (None, None) => None,
        (Some(payload), None) if is_altered(&payload) => {
            return Err(format!(
                "payload has a date or a very large number; quote it, or use {PAYLOAD_JSON}"
            ));
        }
        (Some(payload), None) => Some(payload.to_string()),
        (None, Some(Value::String(json))) => {
            serde_json::from_str::<&RawValue>(&json)
                .map_err(|error| format!("{PAYLOAD_JSON} is invalid: {error}"))?;
            Some(json)
        }
        _ => return Err(format!("give either payload, or {PAYLOAD_JSON} as a string that contains JSON")),
    };
    if let Some(every) = table.get_mut("everySeconds")
        && let Some(text) = every.as_str()
    {
        let seconds = parse::duration_in(text, Duration::from_secs(1));
        *every = seconds.map_err(|error| format!("everySeconds {text:?} is invalid: {error}"))?.into();
    }
    Ok(normalised(table, payload.as_deref()))
}

/// The body of the request that sets a definition.
pub(in crate::live) fn request(definition: &Value) -> String {
    let mut fields = definition.as_object().cloned().unwrap_or_default();
    let payload = fields.remove(PAYLOAD_JSON).unwrap_or_default();
    // `with_raw` needs at least one member.
    fields.entry("cron").or_insert(Value::Null);
    with_raw(&fields.into(), "payload", payload.as_str().unwrap_or("{}"))
}

/// Has the daemon validate a request, and returns the schedule that it would store.
pub(in crate::live) fn check(client: &Client, route: &Route, body: &str) -> Result<Value, Failure> {
    match client.dry_run::<Record>(Method::PUT, route, body) {
        // The shard checks this last. Setting the schedule creates the spread queue.
        Err(failure) if failure.code() == Code::QueueNotConfigured => {
            let mut schedule = serde_json::from_str::<Record>(body).map_err(|_| failure)?.fields;
            // These fields do not depend on the queue, so a dry run for another one gives them. That fails if the other
            // queue is spread too, or if the token does not cover it.
            let other = super::route("comb-schedule-check", "check");
            if let Ok(described) = client.dry_run::<Record>(Method::PUT, &other, body) {
                for key in ["description", "nextRuns", "warnings"] {
                    schedule[key] = described.fields[key].clone();
                }
            }
            Ok(schedule)
        }
        checked => checked.map(|schedule| schedule.fields),
    }
}
