//! Changes to queue options and contracts, from a JSON file and `KEY=VALUE` arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use comb_broker::config::parse;
use serde::Deserializer as _;
use serde::de::{Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::failure::{Failure, failure};
use crate::live::input;
use crate::live::print;

/// Keys whose value is a string even if it looks like a number.
const TEXT_KEYS: [&str; 9] = [
    "options.retentionSinkHold",
    "namespace",
    "task",
    "retentionSinkHold",
    "operationScope",
    "requiredEffect",
    "evidence.source",
    "indeterminate.owner",
    "indeterminate.lookup",
];

/// Keys that the daemon shows only while they are in use.
const OPTIONAL_KEYS: [&str; 17] = [
    "completedRetentionBytes",
    "retryBackoff",
    "retryScope",
    "maxDeliveries",
    "maxBacklog",
    "partitionIdleSeconds",
    "autoPartitions",
    "windowBufferMax",
    "retryDelayEnforced",
    "subscriptionIdleSeconds",
    "start",
    "schemaVersion",
    "supportedSchemaVersions",
    "localCommit",
    "failureStep",
    "postponement",
    "retryWithinProviderWindow",
];

#[derive(Debug, Args)]
pub(crate) struct Edits {
    /// Values to set. A dotted key sets a nested field, and `null` restores the default.
    #[arg(value_name = "KEY=VALUE", value_parser = assignment)]
    values: Vec<(String, Value)>,
    /// JSON object, or the output of `show --json`; - reads standard input.
    #[arg(short, long, value_parser = crate::arguments::path())]
    file: Option<PathBuf>,
    /// Accept a new name that looks like KEY=VALUE.
    #[arg(long)]
    literal_name: bool,
}

fn assignment(text: &str) -> Result<(String, Value), String> {
    let (key, text) = text.split_once('=').ok_or("expected KEY=VALUE; to read a file, use --file")?;
    let key = key.trim();
    let value = match serde_json::from_str(text) {
        Ok(value @ (Value::Null | Value::String(_))) => value,
        _ if TEXT_KEYS.contains(&key) => text.into(),
        Ok(value) => value,
        Err(error) if text.starts_with(['{', '[']) => return Err(format!("invalid JSON: {error}")),
        Err(_) => text.to_lowercase().parse().map_or_else(|_| text.into(), Value::Bool),
    };
    Ok((key.to_owned(), value))
}

impl Edits {
    /// The file's object, or its member `wrapper` if it is the output of `show --json`.
    pub(crate) fn file(&self, wrapper: &str) -> Result<Option<Map<String, Value>>, Failure> {
        let Some(path) = &self.file else { return Ok(None) };
        let text = input::read(path)?;
        let mut object: Map<String, Value> = serde_json::from_str(&text).map_err(|error| {
            input::invalid(
                path,
                format!("{error}; expected one JSON object, without comments or trailing commas"),
            )
        })?;
        UniqueKeys::check(&text).map_err(|error| input::invalid(path, error))?;
        let is_shown = object.len() == 1
            || ["createdAt", "changedAt", "tier"].iter().any(|key| object.contains_key(*key));
        match object.remove(wrapper) {
            None => Ok(Some(object)),
            Some(Value::Object(mut inner)) if is_shown => {
                // Every queue shows a `retryDelay`. Copying the default must not enforce it.
                if !object.is_empty()
                    && !inner.contains_key("retryDelayEnforced")
                    && inner.get("retryDelay").is_some_and(is_default_delay)
                {
                    inner.insert("retryDelay".into(), Value::Null);
                }
                Ok(Some(inner))
            }
            Some(_) => {
                Err(input::invalid(path, format!("the file must contain only the object inside {wrapper:?}")))
            }
        }
    }

    /// Applies the arguments to `target`. The siblings of a nested field keep their `current` values.
    pub(crate) fn apply(&self, mut target: Map<String, Value>, current: &Value) -> Value {
        self.values.iter().for_each(|(key, value)| assign(&mut target, current, key, value));
        target.into()
    }

    /// Rejects the name of a new queue or group that is a `KEY=VALUE` argument in the wrong place. `fields` has the keys.
    pub(crate) fn check_name(&self, noun: &str, name: &str, fields: &Value) -> Result<(), Failure> {
        let Some((key, _)) = name.split_once('=').filter(|_| !self.literal_name) else { return Ok(()) };
        let key = key.split('.').next().unwrap_or_default().replace(['_', '-', ' '], "").to_lowercase();
        let mut known =
            fields.as_object().into_iter().flat_map(Map::keys).map(String::as_str).chain(OPTIONAL_KEYS);
        match known.any(|known| strsim::osa_distance(&key, &known.to_lowercase()) <= known.len() / 5) {
            true => Err(failure!(
                "{name:?} looks like an option; put the {noun} name before the options, or add --literal-name if this is the name"
            )),
            false => Ok(()),
        }
    }
}

pub(crate) fn is_default_delay(retry_delay: &Value) -> bool {
    *retry_delay == comb_storage::types::QueueOptions::configured().retry_delay_ms
}

fn assign(target: &mut Map<String, Value>, current: &Value, key: &str, value: &Value) {
    match key.split_once('.') {
        None => target.insert(key.to_owned(), value.clone()),
        Some((parent, rest)) => {
            let mut object =
                target.get(parent).unwrap_or(&current[parent]).as_object().cloned().unwrap_or_default();
            assign(&mut object, &Value::Null, rest, value);
            target.insert(parent.to_owned(), object.into())
        }
    };
}

/// The end of a plan's sentence, from a preview's count of expiring messages.
pub(crate) fn expiry(expiring: &Value) -> String {
    let messages = print::count(print::number(&expiring["messages"]), "message");
    let unread = match print::number(&expiring["unread"]) {
        0 => String::new(),
        unread => format!(", {unread} of them unread"),
    };
    match expiring["complete"].as_bool() {
        Some(true) => format!(", which expires {messages} now{unread}"),
        Some(false) => format!(", which expires at least {messages} now{unread} (the count is incomplete)"),
        None => ", which can expire messages".into(),
    }
}

/// Rejects a repeated key, of which a `Value` would silently keep the last.
pub(crate) struct UniqueKeys;

impl UniqueKeys {
    pub(crate) fn check(object: &str) -> serde_json::Result<()> {
        serde_json::Deserializer::from_str(object).deserialize_map(UniqueKeys)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, value)) = map.next_entry::<String, &RawValue>()? {
            if value.get().starts_with('{') && UniqueKeys::check(value.get()).is_err() {
                return Err(A::Error::custom(format!("remove the duplicate key inside {key:?}")));
            }
            if let Some(key) = keys.replace(key) {
                return Err(A::Error::custom(format!("remove the duplicate key {key:?}")));
            }
        }
        Ok(())
    }
}

/// The fields that differ, each as `key`, `from` and `to`. Null stands for the default.
pub(crate) fn differences(old: &Value, new: &Value) -> Vec<Value> {
    let mut fields: BTreeMap<String, (Value, Value)> = BTreeMap::new();
    for (key, value) in print::flatten(old) {
        fields.entry(key).or_default().0 = value.clone();
    }
    for (key, value) in print::flatten(new) {
        fields.entry(key).or_default().1 = value.clone();
    }
    let changed = fields.into_iter().filter(|(key, (from, to))| !is_same(key, from, to));
    changed.map(|(key, (from, to))| json!({"key": key, "from": from, "to": to})).collect()
}

/// Whether a typed value such as `"2m"` or `"1GiB"` equals the stored one.
fn is_same(key: &str, stored: &Value, typed: &Value) -> bool {
    if stored.is_f64() || typed.is_f64() {
        return stored.as_f64() == typed.as_f64();
    }
    let (Some(number), Some(text)) = (stored.as_u64(), typed.as_str()) else { return stored == typed };
    let is_millis = key.ends_with("Ms") || matches!(key, "retryDelay" | "minPopWaitTime");
    let unit = Duration::from_millis(if is_millis { 1 } else { 1000 });
    Ok(number)
        == if key.to_lowercase().ends_with("bytes") {
            parse::size(text)
        } else {
            parse::duration_in(text, unit)
        }
}

/// `differences` as a table.
pub(crate) fn table(changes: &[Value]) -> String {
    fn cell(value: &Value) -> String {
        if value.is_null() { "(default)".into() } else { value.to_string() }
    }
    print::table(&[("KEY", "/key", print::plain), ("FROM", "/from", cell), ("TO", "/to", cell)], changes)
}
