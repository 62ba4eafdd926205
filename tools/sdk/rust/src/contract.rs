//! What an effect asks of its contract, and the terms that the daemon grants.

use std::time::Duration;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::effect::Effect;
use crate::error::Error;
use crate::message::{Attempt, Evidence};
use crate::transport::unexpected;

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

pub(crate) fn without_nulls(mut object: Value) -> Value {
    object.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    object
}

/// The options of an effect that concern its contract.
#[derive(Default)]
pub(crate) struct Requirements {
    pub(crate) timeout: Duration,
    pub(crate) grace: Option<Duration>,
    pub(crate) source: Option<String>,
    pub(crate) ordered: Option<bool>,
    pub(crate) repeatable: bool,
    pub(crate) handoff: bool,
    pub(crate) fields: Value,
    pub(crate) update: bool,
}

fn millis(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

/// The effect as its registration describes it.
pub(crate) fn describe_effect(effect: &Effect) -> Value {
    let Effect { subscription, requirements: wanted, .. } = effect;
    without_nulls(json!({
        "name": subscription.group,
        "timeoutMs": millis(wanted.timeout),
        "graceMs": wanted.grace.map(millis),
        "leaseSeconds": subscription.options.lease.as_secs(),
        "source": wanted.source,
        "ordered": wanted.ordered,
        "repeatable": wanted.repeatable,
        "handoff": wanted.handoff,
        "lookup": effect.lookup.is_some(),
        "confirmed": effect.confirmed.is_some(),
        "failed": effect.failed.is_some(),
        "update": wanted.update,
        "contract": wanted.fields,
    }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Granted {
    contract: Value,
    grace_ms: u64,
    attempt_seconds: u64,
    unusable_result_pattern: String,
}

/// The contract in force, and the effect's settings under it.
pub(crate) struct Terms {
    pub(crate) timeout: Duration,
    pub(crate) grace: Duration,
    /// The time from an attempt to `callBefore` that this worker needs, whatever becomes of the contract.
    pub(crate) attempt_seconds: u64,
    pub(crate) retries_within_window: bool,
    pub(crate) requires_attempt: bool,
    pub(crate) requires_progress: bool,
    pub(crate) failure_budget: usize,
    source: Option<String>,
    max_value_bytes: usize,
    unusable_result: Regex,
    pub(crate) owner: String,
    pub(crate) key_lifetime: Option<Duration>,
}

impl Terms {
    /// `granted` is the `effect` in the response to a registration.
    pub(crate) fn new(wanted: &Requirements, granted: Value) -> Result<Terms, Error> {
        let Granted { contract, grace_ms, attempt_seconds, unusable_result_pattern } =
            serde_json::from_value(granted).map_err(|error| unexpected(200, &error))?;
        let text = |pointer| contract.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let number = |pointer| contract.pointer(pointer).and_then(Value::as_u64).unwrap_or_default();
        let flag = |pointer| contract.pointer(pointer).and_then(Value::as_bool).unwrap_or_default();
        let unusable_result = RegexBuilder::new(&unusable_result_pattern).case_insensitive(true).build();
        Ok(Terms {
            timeout: wanted.timeout,
            grace: Duration::from_millis(grace_ms),
            attempt_seconds,
            retries_within_window: flag("/retryWithinProviderWindow"),
            requires_attempt: text("/attempt") == "required",
            requires_progress: flag("/lease/requireProgress"),
            failure_budget: usize::try_from(number("/terminal/afterAttempts")).unwrap_or(usize::MAX),
            source: wanted.source.clone(),
            max_value_bytes: usize::try_from(number("/privacy/maxValueBytes")).unwrap_or(usize::MAX),
            unusable_result: unusable_result
                .map_err(|error| unexpected(200, &serde::de::Error::custom(error)))?,
            owner: text("/indeterminate/owner").to_owned(),
            key_lifetime: Some(number("/providerDedupSeconds"))
                .filter(|&seconds| seconds > 0)
                .map(Duration::from_secs),
        })
    }

    /// Fails for a value that the ledger would reject.
    pub(crate) fn evidence(&self, result_id: String) -> Result<Evidence, String> {
        let limit = self.max_value_bytes;
        if !(1..=limit).contains(&result_id.len()) {
            return Err(format!("the result id must have 1 to {limit} bytes (privacy.maxValueBytes)"));
        }
        if self.unusable_result.is_match(&result_id) {
            return Err(format!("the result {result_id:?} is no usable id; return the provider's id"));
        }
        Ok(Evidence { result_id, source: self.source.clone() })
    }

    pub(crate) fn reason(&self, text: &str) -> String {
        text.get(..self.max_value_bytes).unwrap_or(text).to_owned()
    }

    /// How long a call may run so that it ends `grace` before `callBefore`. `None` if it is too late to start.
    ///
    /// `elapsed` counts from before the attempt was first sent. No time is compared between two hosts.
    pub(crate) fn call_timeout(&self, attempt: &Attempt, elapsed: Duration) -> Option<Duration> {
        let remaining = attempt.window()?.checked_sub(self.grace + elapsed)?;
        (remaining > self.timeout / 2).then_some(remaining.min(self.timeout))
    }
}
