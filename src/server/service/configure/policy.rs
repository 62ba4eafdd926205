//! The JSON form of the queue options that Comb adds to the protocol.

use std::ops::RangeInclusive;
use std::time::Duration;

use comb_broker::config::parse;
use comb_broker::protocol::{OptionsPatch, Patch};
use comb_storage::format::attribute::{AUTO_PARTITIONS_MAX, EACH};
use comb_storage::types::{BacklogLimit, Backoff, MAX_DELAY_MS, RetryScope, UNLIMITED};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Fields, in_range, whole_units, wrong};
use crate::service::Error;
use crate::service::json::{Object, envelope, parse as parse_json};

pub(super) const NAMES: [&str; 9] = [
    "completedRetentionBytes",
    "retryBackoff",
    "retryScope",
    "maxDeliveries",
    "maxBacklog",
    "partitionIdleSeconds",
    "autoPartitions",
    "windowBufferMax",
    "retryDelayEnforced",
];

envelope!(
    /// The options that are objects, at the top level of a body or in its `options`.
    partial Nested {
        "options" options: Option<Box<Nested<'a>>>,
        "retryBackoff" backoff: &'a RawValue,
        "maxBacklog" backlog: &'a RawValue,
    }
);

/// Rejects a repeated or unreadable field inside such an option by name, which parsing it as a `Value` would not.
pub(super) fn check_nested(body: &[u8], depth: u32, what: &str) -> Result<(), Error> {
    let top: Nested<'_> = parse_json(body, depth, what)?;
    let inner = top.options.flatten().unwrap_or_default();
    for raw in [top.backoff, top.backlog, inner.backoff, inner.backlog].into_iter().flatten() {
        if raw.get().starts_with('{') {
            parse_json::<Object>(raw.get().as_bytes(), depth, what)?;
        }
    }
    Ok(())
}

/// A redelivery delay of at least `min` milliseconds.
pub(crate) fn delay_ms(name: &'static str, value: &Value, min: u32) -> Result<u32, Error> {
    let ms = whole_units(value, Duration::from_millis(1)).and_then(|ms| u32::try_from(ms).ok());
    ms.filter(|ms| (min..=MAX_DELAY_MS).contains(ms)).ok_or_else(|| {
        wrong(
            name,
            value,
            &format!("{min} to {MAX_DELAY_MS} whole milliseconds, as a number or a duration such as \"30s\""),
        )
    })
}

fn permille(name: &'static str, value: &Value, range: RangeInclusive<f64>) -> Result<u32, Error> {
    let number = value.as_f64().filter(|number| range.contains(number));
    number
        .map(|number| (number * 1000.0).round() as u32)
        .ok_or_else(|| wrong(name, value, &format!("a number from {} to {}", range.start(), range.end())))
}

/// The non-null values of an object that has only the given keys.
fn members<'a, const N: usize>(
    name: &'static str,
    value: &'a Value,
    keys: [&str; N],
) -> Result<[Option<&'a Value>; N], Error> {
    match value.as_object().filter(|object| object.keys().all(|key| keys.contains(&key.as_str()))) {
        Some(object) => Ok(keys.map(|key| object.get(key).filter(|value| !value.is_null()))),
        None => Err(wrong(
            name,
            value,
            &format!("false, or an object with only these fields: {}", keys.join(", ")),
        )),
    }
}

fn backoff(value: &Value) -> Result<Option<Backoff>, Error> {
    if *value == false {
        return Ok(None);
    }
    let [initial, max, multiplier, jitter] =
        members("retryBackoff", value, ["initialMs", "maxMs", "multiplier", "jitter"])?;
    let default = Backoff::default();
    let initial = initial.map(|ms| delay_ms("retryBackoff.initialMs", ms, 1)).transpose()?;
    let max_ms = match max {
        Some(ms) => delay_ms("retryBackoff.maxMs", ms, initial.unwrap_or(1))?,
        None => default.max_ms.max(initial.unwrap_or(0)),
    };
    Ok(Some(Backoff {
        initial_ms: initial.unwrap_or(default.initial_ms.min(max_ms)),
        max_ms,
        multiplier_permille: match multiplier {
            Some(factor) => permille("retryBackoff.multiplier", factor, 1.0..=1000.0)?,
            None => default.multiplier_permille,
        },
        jitter_permille: match jitter {
            Some(fraction) => permille("retryBackoff.jitter", fraction, 0.0..=1.0)?,
            None => default.jitter_permille,
        },
    }))
}

fn retry_scope(value: &Value) -> Result<RetryScope, Error> {
    match value.as_str() {
        Some("batch") => Ok(RetryScope::Batch),
        Some("message") => Ok(RetryScope::Message),
        _ => Err(wrong("retryScope", value, "\"batch\" or \"message\"")),
    }
}

fn max_backlog(value: &Value) -> Result<BacklogLimit, Error> {
    let mut limit = BacklogLimit::default();
    if *value == false {
        return Ok(limit);
    }
    let [messages, bytes] = members("maxBacklog", value, ["messages", "bytes"])?;
    if let Some(count) = messages {
        limit.messages = count
            .as_u64()
            .ok_or_else(|| wrong("maxBacklog.messages", count, "a whole number, 0 for no limit"))?;
    }
    if let Some(value) = bytes {
        limit.bytes = size("maxBacklog.bytes", value)?;
    }
    Ok(limit)
}

fn size(name: &'static str, value: &Value) -> Result<u64, Error> {
    let parsed = value.as_u64().or_else(|| parse::size(value.as_str()?).ok());
    parsed.ok_or_else(|| wrong(name, value, "a whole number or a size such as \"64MiB\", 0 for no limit"))
}

impl Fields {
    pub(super) fn added_options(&self) -> Result<OptionsPatch, Error> {
        Ok(OptionsPatch {
            backoff: self.patch("retryBackoff", backoff)?,
            retry_scope: self.patch("retryScope", retry_scope)?,
            max_deliveries: match self.range("maxDeliveries", 0, i32::MAX as u32)? {
                Patch::Set(0) => Patch::Set(UNLIMITED),
                patch => patch,
            },
            completed_retention_bytes: self
                .patch("completedRetentionBytes", |value| size("completedRetentionBytes", value))?,
            max_backlog: self.patch("maxBacklog", max_backlog)?,
            partition_idle_seconds: self.patch("partitionIdleSeconds", |value| {
                in_range("partitionIdleSeconds", value, 0, i32::MAX as u32).map(Some)
            })?,
            auto_partitions: match self.get("autoPartitions") {
                Some(Value::String(text)) if text.trim().eq_ignore_ascii_case("each") => Patch::Set(EACH),
                _ => self
                    .range("autoPartitions", 0, AUTO_PARTITIONS_MAX)
                    .map_err(|error| error.followed_by("; \"each\" gives every message its own partition"))?,
            },
            window_max_seconds: self.range("windowBufferMax", 0, i32::MAX as u32)?,
            enforces_retry_delay: match (self.flag("retryDelayEnforced")?, self.number("retryDelay")?) {
                (Patch::Keep | Patch::Reset, Patch::Set(ms)) => Patch::Set(ms > 0),
                (Patch::Keep, Patch::Reset) => Patch::Reset,
                (flag, _) => flag,
            },
            ..OptionsPatch::default()
        })
    }

    pub(super) fn patch<T>(
        &self,
        key: &str,
        parse: impl FnOnce(&Value) -> Result<T, Error>,
    ) -> Result<Patch<T>, Error> {
        match self.get(key) {
            None => Ok(Patch::Keep),
            Some(Value::Null) => Ok(Patch::Reset),
            Some(value) => parse(value).map(Patch::Set),
        }
    }
}
