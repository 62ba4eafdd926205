//! Creates the contract of an effect, or checks the existing one.

use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::error::Error;
use crate::message::{Attempt, Evidence, MAX_DURATION};
use crate::subscription::{Session, Subscription};
use crate::transport::segment;

const DEFAULT_GRACE: Duration = Duration::from_secs(30);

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

fn differences(stored: &Value, wanted: &Value, name: &str) -> Vec<String> {
    match wanted {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, value)| {
                differences(
                    stored.get(key).unwrap_or(&Value::Null),
                    value,
                    format!("{name}.{key}").trim_start_matches('.'),
                )
            })
            .collect(),
        // The daemon stores a duration such as "12h" as a number.
        _ if stored == wanted || (wanted.is_string() && name.ends_with("Seconds")) => Vec::new(),
        _ => vec![format!("{name} is {stored}, not {wanted}")],
    }
}

#[derive(Deserialize)]
struct Stored {
    contract: Value,
}

/// What an effect needs from its contract.
pub(crate) struct Requirements {
    pub(crate) timeout: Duration,
    pub(crate) grace: Option<Duration>,
    pub(crate) source: Option<String>,
    pub(crate) repeatable: bool,
    pub(crate) fields: Value,
    pub(crate) update: bool,
}

impl Default for Requirements {
    fn default() -> Requirements {
        let timeout = Duration::from_secs(30);
        Requirements {
            timeout,
            grace: None,
            source: None,
            repeatable: false,
            fields: json!({}),
            update: false,
        }
    }
}

impl Requirements {
    fn grace(&self) -> Duration {
        self.grace.unwrap_or(DEFAULT_GRACE)
    }

    fn applied_to(&self, stored: Option<Value>) -> Value {
        let mut contract = stored.unwrap_or_else(|| {
            json!({
                "evidence": {"requireResultId": true},
                "indeterminate": {"order": "park"},
                "terminal": {"afterAttempts": 10},
            })
        });
        // The extra second covers the round trip that records the attempt.
        let seconds = (self.timeout + self.grace()).as_millis().div_ceil(1000) + 1;
        merge(&mut contract, json!({"attemptMaxSeconds": seconds}));
        if let Some(source) = &self.source {
            merge(&mut contract, json!({"evidence": {"source": source}}));
        }
        merge(&mut contract, self.fields.clone());
        contract
    }

    pub(crate) async fn establish(
        &self,
        session: &Session,
        subscription: &Subscription,
    ) -> Result<Terms, Error> {
        if self.timeout.is_zero() || self.timeout.max(self.grace()) > MAX_DURATION {
            let text = "timeout must be above zero, and timeout and grace at most seven days";
            return Err(Error::Configuration(text.to_owned()));
        }
        let Subscription { queue, group, .. } = subscription;
        let path = format!("/api/v1/contracts/{}/{}", segment(queue)?, segment(group)?);
        let label = format!("the contract of the group {group:?} in {queue:?}");
        let stored = match session.request(Method::GET, &path, ()).await {
            Ok(Stored { contract }) if !self.update => return self.check(&contract, &label),
            Ok(Stored { contract }) => Some(contract),
            Err(error) if error.status() == Some(404) => None,
            Err(error) => return Err(error),
        };
        let wanted = self.applied_to(stored);
        match session.request(Method::PUT, &path, &wanted).await {
            Ok(Stored { contract }) => self.check(&contract, &label),
            Err(error) if error.status() == Some(403) => Err(Error::Configuration(format!(
                "cannot store {label}: {error}; have an administrator PUT {path} with {wanted}"
            ))),
            Err(error) => Err(Error::Configuration(format!("cannot store {label}: {error}"))),
        }
    }

    fn check(&self, contract: &Value, label: &str) -> Result<Terms, Error> {
        let text = |pointer| contract.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let number = |pointer| contract.pointer(pointer).and_then(Value::as_u64).unwrap_or_default();
        let mut problems = differences(contract, &self.fields, "");
        let (authority, window) = (text("/evidence/source"), number("/attemptMaxSeconds"));
        if let Some(source) =
            self.source.as_ref().filter(|source| !["", source.as_str()].contains(&authority))
        {
            problems.push(format!("evidence.source is {authority:?}, not {source:?}"));
        }
        let spare = Duration::from_secs(window).saturating_sub(self.timeout);
        if !self.repeatable && (spare.is_zero() || Some(spare) < self.grace) {
            problems.push(format!("attemptMaxSeconds is {window}, less than timeout plus grace"));
        }
        if !problems.is_empty() {
            return Err(Error::Configuration(format!(
                "{label} does not match the effect: {}. Change the effect's options, or use update_contract",
                problems.join("; ")
            )));
        }
        if !self.repeatable && spare < self.grace() {
            tracing::warn!("{label} leaves a grace of only {spare:?}; raise attemptMaxSeconds, or set grace");
        }
        Ok(Terms {
            timeout: self.timeout,
            grace: self.grace().min(spare),
            source: self.source.clone(),
            max_value_bytes: usize::try_from(number("/privacy/maxValueBytes")).unwrap_or(usize::MAX),
            owner: text("/indeterminate/owner").to_owned(),
            key_lifetime: Some(number("/providerDedupSeconds"))
                .filter(|&seconds| seconds > 0)
                .map(Duration::from_secs),
        })
    }
}

/// The contract in force, and the effect's settings under it.
pub(crate) struct Terms {
    pub(crate) timeout: Duration,
    grace: Duration,
    source: Option<String>,
    max_value_bytes: usize,
    pub(crate) owner: String,
    pub(crate) key_lifetime: Option<Duration>,
}

impl Terms {
    /// Fails for a value that the ledger would reject.
    pub(crate) fn evidence(&self, result_id: String) -> Result<Evidence, String> {
        let limit = self.max_value_bytes;
        if !(1..=limit).contains(&result_id.len()) {
            return Err(format!("the result id must have 1 to {limit} bytes (privacy.maxValueBytes)"));
        }
        // What a missing field becomes when it is converted to text.
        let bare = result_id.trim().trim_matches('"');
        if ["", "none", "null", "undefined", "false"].iter().any(|word| bare.eq_ignore_ascii_case(word)) {
            return Err(format!(
                "the result {result_id:?} stands for a missing value; return the provider's id"
            ));
        }
        if result_id.trim_start().starts_with(['{', '['])
            && serde_json::from_str::<IgnoredAny>(&result_id).is_ok()
        {
            return Err("the result is a JSON document; return only the provider's id".to_owned());
        }
        Ok(Evidence { result_id, source: self.source.clone() })
    }

    pub(crate) fn reason(&self, text: &'static str) -> String {
        text.get(..self.max_value_bytes).unwrap_or(text).to_owned()
    }

    /// How long a call may run so that it ends `grace` before `callBefore`. `None` if it is too late to start.
    ///
    /// `elapsed` counts from before the attempt was first sent. No time is compared between two hosts.
    pub(crate) fn call_timeout(&self, attempt: &Attempt, elapsed: Duration) -> Option<Duration> {
        let window = attempt.window()?;
        // An operation keeps the contract version that it started under, whose window may be shorter.
        let scale = window.div_duration_f64(self.timeout + self.grace).min(1.0);
        let remaining = window.checked_sub(self.grace.mul_f64(scale) + elapsed)?;
        (remaining > self.timeout.mul_f64(scale / 2.0)).then_some(remaining.min(self.timeout))
    }
}
