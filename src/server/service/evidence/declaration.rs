//! Derives a contract from the options of a worker's effect, and compares the two.
//!
//! An existing contract takes precedence. Only the fields that the effect states are compared or updated, so an
//! administrator can set the others. Values are compared after [`contract::read`], in the form in which they are stored.

use std::fmt::Display;

use comb_storage::format::contract::{Attempts, Boundary, Contract, Order};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::contract;
use crate::service::Error;
use crate::service::error::clip;
use crate::service::ignored::warn;
use crate::service::inflight::account::charge;
use crate::service::json::{Text, envelope, given, parse};

const DEFAULT_GRACE_MS: u64 = 120_000;

/// Ten years.
const MILLISECONDS_MAX: f64 = 315_360_000_000.0;

/// Larger than any valid contract.
const FIELDS_BYTES_MAX: usize = 64 << 10;

/// The memory of the parsed and merged copies of a document, per byte of its text.
const COPY_FACTOR: usize = 256;

envelope!(
    /// The options of an effect.
    strict EffectOptions {
        /// It becomes the `requiredEffect` of a new contract.
        "name" name: Option<Text<'a>> [required],
        /// Maximum duration of a call to the provider.
        "timeoutMs" timeout_ms: Option<f64> [required],
        /// The further time in which the provider may still act, or its search may lag. The default is 120,000.
        "graceMs" grace_ms: Option<f64>,
        /// The duration of the worker's leases.
        "leaseSeconds" lease_seconds: Option<f64>,
        /// The contract's `evidence.source`.
        "source" source: Option<Text<'a>>,
        /// True means `indeterminate.order: "block"`, and false `"park"`. Without it, a new contract gets `"block_named"`
        /// if the effect has a lookup, and otherwise `"park"`.
        "ordered" ordered: Option<bool>,
        /// It means `attempt: "optional"`.
        "repeatable" repeatable: Option<bool>,
        /// It means `commitBoundary: "pending_effect"`.
        "handoff" handoff: Option<bool>,
        /// The effect has a lookup, which needs the permission to reconcile.
        "lookup" lookup: Option<bool>,
        /// The effect has a step after its confirmation, which needs `localCommit: "required"`.
        "confirmed" confirmed: Option<bool>,
        /// The effect has a step after its failure, which needs `failureStep: "required"`.
        "failed" failed: Option<bool>,
        /// Change an existing contract to match. Fields that the effect does not state keep their values.
        "update" update: Option<bool>,
        /// Further fields of the contract.
        "contract" fields: Option<&'a RawValue> as Option<contract::ContractDocument<'a>>,
    }
);

/// The validated options of an effect.
pub(crate) struct Declaration {
    /// Names the contract in messages.
    label: String,
    name: String,
    timeout_ms: u64,
    grace_ms: Option<u64>,
    lease_ms: Option<u64>,
    source: Option<String>,
    repeatable: bool,
    pub(crate) lookup: bool,
    confirmed: bool,
    failed: bool,
    pub(crate) update: bool,
    /// The fields that the effect states, directly or through an option.
    stated: Value,
    depth: u32,
}

/// The times that an effect uses under a contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct EffectTimes {
    /// The time between the end of a call and its `callBefore`.
    grace_ms: u64,
    /// The `attemptSeconds` for the worker's steps. It can exceed the contract's `attemptMaxSeconds`.
    attempt_seconds: u64,
}

pub(crate) fn mismatch(text: impl Into<String>) -> Error {
    Error::conflict("contract_mismatch", text)
}

/// Sends advice about a contract in a header, which must be ASCII.
pub(crate) fn advise(text: &str) {
    let escape = |it: char| if it.is_ascii() { it.to_string() } else { it.escape_default().to_string() };
    warn("contract", text.chars().map(escape).collect());
}

fn milliseconds(name: &str, value: Option<f64>, least: f64) -> Result<Option<u64>, Error> {
    match value {
        Some(value) if !(least..=MILLISECONDS_MAX).contains(&value) => Err(Error::bad_request(format!(
            "{name} is out of range; it must be from {least} ms to ten years"
        ))),
        _ => Ok(value.map(|value| value.ceil() as u64)),
    }
}

/// The extra second covers the round trip that records the attempt.
fn window_seconds(timeout_ms: u64, grace_ms: u64) -> u64 {
    (timeout_ms + grace_ms).div_ceil(1000) + 1
}

/// Sets the fields of `changes`, and keeps the other fields of their sections.
fn merge(base: &mut Value, changes: &Value) {
    match (base, changes) {
        (Value::Object(base), Value::Object(changes)) => {
            changes.iter().for_each(|(key, value)| merge(base.entry(key).or_insert(Value::Null), value));
        }
        (base, _) => *base = changes.clone(),
    }
}

/// Describes each field of `wanted` that has another value in `found`.
fn differences(path: &str, found: &Value, wanted: &Value, out: &mut Vec<String>) {
    match wanted {
        Value::Object(fields) => fields.iter().for_each(|(key, value)| {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            differences(&path, found.get(key).unwrap_or(&Value::Null), value, out);
        }),
        _ if found != wanted => out.push(format!("{path} is {found}, not {wanted}")),
        _ => {}
    }
}

/// A contract as JSON, including the fields that other responses omit while they have their default.
pub(crate) fn complete(contract: &Contract) -> Value {
    let mut document = json!({
        "schemaVersion": null, "supportedSchemaVersions": null, "localCommit": "none", "failureStep": "none",
        "postponement": {"maxSeconds": null}, "retryWithinProviderWindow": false,
    });
    merge(&mut document, &contract::show(contract));
    document
}

/// The fields that the options imply, together with those of the `contract` option.
fn stated_fields(options: &EffectOptions<'_>, depth: u32) -> Result<Value, Error> {
    let text = options.fields.flatten().map_or("{}", RawValue::get);
    if text.len() > FIELDS_BYTES_MAX {
        return Err(mismatch(format!("the contract option takes more than {FIELDS_BYTES_MAX} bytes")));
    }
    charge(COPY_FACTOR * text.len())?;
    if !text.starts_with('{') {
        return Err(Error::bad_body("worker.effect.contract must be an object"));
    }
    let fields = serde_json::from_str::<Value>(text);
    if fields.as_ref().is_ok_and(|fields| fields.get("start").is_some()) {
        return Err(mismatch("start is not stored in the contract; pass it as the effect's start option"));
    }
    // Unlike a `Value`, this rejects a repeated field, and names a field of the wrong type.
    let invalid = |cause: &dyn Display| mismatch(format!("the effect's contract option is invalid: {cause}"));
    parse::<contract::ContractDocument<'_>>(text.as_bytes(), depth, "contract")
        .map_err(|error| if error.retry_after().is_some() { error } else { invalid(&error) })?;
    let fields = fields.map_err(|error| invalid(&error))?;
    let mut implied = json!({});
    if let Some(ordered) = options.ordered.flatten() {
        merge(&mut implied, &json!({"indeterminate": {"order": if ordered { "block" } else { "park" }}}));
    }
    if options.repeatable == Some(Some(true)) {
        merge(&mut implied, &json!({"attempt": "optional"}));
    }
    if options.handoff == Some(Some(true)) {
        merge(&mut implied, &json!({"commitBoundary": "pending_effect"}));
    }
    let (mut stated, mut problems) = (implied.clone(), Vec::new());
    merge(&mut stated, &fields);
    differences("", &stated, &implied, &mut problems);
    if problems.is_empty() {
        return Ok(stated);
    }
    Err(mismatch(format!(
        "contract contradicts ordered, repeatable or handoff: {}; remove one",
        problems.join("; ")
    )))
}

impl Declaration {
    pub(crate) fn new(
        options: &EffectOptions<'_>,
        queue: &str,
        group: &str,
        depth: u32,
    ) -> Result<Self, Error> {
        let is_set = |flag: Option<Option<bool>>| flag == Some(Some(true));
        let missing = |name| Error::bad_request(format!("worker.effect.{name} is required"));
        let name = given(&options.name).ok_or_else(|| missing("name"))?;
        let name = clip(name, contract::PROSE_BYTES).to_owned();
        let (confirmed, failed) = (is_set(options.confirmed), is_set(options.failed));
        if is_set(options.handoff) && (confirmed || failed) {
            let fault =
                if confirmed { "its confirmed step would never run" } else { "it cannot have a failed step" };
            return Err(mismatch(format!("{name} ends with a handoff, so {fault}; remove it")));
        }
        let lease_ms = options.lease_seconds.flatten().map(|seconds| seconds * 1000.0);
        Ok(Declaration {
            label: format!("the contract of the group {group:?} in {queue:?}"),
            name,
            timeout_ms: milliseconds("timeoutMs", options.timeout_ms.flatten(), 1.0)?
                .ok_or_else(|| missing("timeoutMs"))?,
            grace_ms: milliseconds("graceMs", options.grace_ms.flatten(), 0.0)?,
            lease_ms: milliseconds("leaseSeconds", lease_ms, 0.0)?,
            source: given(&options.source).map(|source| clip(source, contract::PROSE_BYTES).to_owned()),
            repeatable: is_set(options.repeatable),
            lookup: is_set(options.lookup),
            confirmed,
            failed,
            update: is_set(options.update),
            stated: stated_fields(options, depth)?,
            depth,
        })
    }

    /// Turns the reason why a contract is invalid into the error for the worker.
    pub(crate) fn invalid(&self, cause: &Error) -> Error {
        mismatch(format!("{} cannot have the effect's options: {cause}", self.label))
    }

    pub(crate) fn states(&self, pointer: &str) -> bool {
        self.stated.pointer(pointer).is_some()
    }

    /// Reads a document after adding the stated fields to it.
    fn with_stated(&self, mut document: Value) -> Result<Contract, Error> {
        merge(&mut document, &self.stated);
        match contract::read(document.to_string().as_bytes(), self.depth) {
            Ok((contract, _)) => Ok(contract),
            Err(error) if error.retry_after().is_some() => Err(error),
            Err(error) => Err(self.invalid(&error)),
        }
    }

    /// The contract that the effect creates, or to which it updates the stored one.
    pub(crate) fn applied_to(&self, stored: Option<&Contract>) -> Result<Contract, Error> {
        let mut document = stored.map_or_else(
            || {
                json!({
                    "requiredEffect": self.name,
                    "evidence": {"requireResultId": true},
                    "indeterminate": {"order": if self.lookup { "block_named" } else { "park" }},
                    "terminal": {"afterAttempts": 10},
                })
            },
            contract::show,
        );
        // Other workers of the group may rely on a longer window.
        let window = window_seconds(self.timeout_ms, self.grace_ms.unwrap_or(DEFAULT_GRACE_MS))
            .max(stored.map_or(0, |stored| stored.attempt_max_seconds.into()));
        let derived = [
            Some(json!({"attemptMaxSeconds": window})),
            self.source.as_ref().map(|source| json!({"evidence": {"source": source}})),
            self.confirmed.then(|| json!({"localCommit": "required"})),
            self.failed.then(|| json!({"failureStep": "required"})),
        ];
        derived.iter().flatten().for_each(|fields| merge(&mut document, fields));
        self.with_stated(document)
    }

    /// Rejects a contract under which the effect cannot run safely.
    pub(crate) fn check(&self, contract: &Contract) -> Result<EffectTimes, Error> {
        let (label, found, mut problems) = (&self.label, complete(contract), Vec::new());
        differences("", &found, &complete(&self.with_stated(found.clone())?), &mut problems);
        let stored_source = &contract.evidence_source;
        if let Some(source) =
            self.source.as_ref().filter(|it| !stored_source.is_empty() && *it != stored_source)
        {
            problems.push(format!("evidence.source is {stored_source:?}, not {source:?}"));
        }
        if !problems.is_empty() {
            return Err(mismatch(format!(
                "{label} does not match the effect: {}. Change the effect's options, or pass update_contract",
                problems.join("; ")
            )));
        }
        self.check_step(
            "confirmed",
            self.confirmed,
            ("a local commit", "localCommit"),
            contract.local_commit,
        )?;
        self.check_step("failed", self.failed, ("a failure step", "failureStep"), contract.failure_step)?;
        if contract.retry_within_provider_window && !self.states("/retryWithinProviderWindow") {
            return Err(mismatch(format!(
                "{label} has retryWithinProviderWindow, which repeats a call without a lookup if its outcome is unknown, \
                 although the effect does not set it; state the value that you want in the contract option, and pass \
                 update_contract to change it"
            )));
        }
        self.times(contract)
    }

    fn check_step(
        &self,
        step: &str,
        has_step: bool,
        (what, field): (&str, &str),
        is_required: bool,
    ) -> Result<(), Error> {
        let fault = match (has_step, is_required) {
            (false, true) => format!(
                "requires {what}; register a {step} step, or set {field} to \"none\" in the contract option and pass \
                 update_contract"
            ),
            (true, false) if self.states(&format!("/{field}")) => {
                format!("lets other workers skip the {step} step; remove {field} from the contract option")
            }
            (true, false) => format!("lets other workers skip the {step} step; pass update_contract"),
            _ => return Ok(()),
        };
        Err(mismatch(format!("{} {fault}", self.label)))
    }

    /// The daemon applies the window of an attempt to all workers, so the contract need not cover timeout and grace. Only
    /// an `attemptMaxSeconds` that the effect itself states limits them.
    fn times(&self, contract: &Contract) -> Result<EffectTimes, Error> {
        let allowed = u64::from(contract.attempt_max_seconds);
        let spare_ms = (allowed * 1000).saturating_sub(self.timeout_ms);
        let mut grace_ms = self.grace_ms.unwrap_or(DEFAULT_GRACE_MS);
        if self.repeatable || self.states("/attemptMaxSeconds") {
            // Without a lookup, no call is repeated when the grace ends.
            let needed_ms = self.grace_ms.unwrap_or(if self.lookup { DEFAULT_GRACE_MS } else { 0 });
            if !self.repeatable && spare_ms < needed_ms.max(1) {
                return Err(mismatch(format!(
                    "{} does not match the effect: attemptMaxSeconds is {allowed}, less than timeout plus grace ({} s); \
                     remove attemptMaxSeconds from the contract option, or set a shorter timeout or grace",
                    self.label,
                    (self.timeout_ms + grace_ms).div_ceil(1000),
                )));
            }
            grace_ms = grace_ms.min(spare_ms);
        }
        let needed = window_seconds(self.timeout_ms, grace_ms);
        let fits = self.timeout_ms + grace_ms <= allowed * 1000;
        Ok(EffectTimes { grace_ms, attempt_seconds: if fits { needed.min(allowed) } else { needed } })
    }

    /// Warns about fields that are safe, but may not be intended.
    pub(crate) fn advise_on(&self, contract: &Contract) {
        let label = &self.label;
        if contract.require_progress && self.lease_ms.is_some_and(|lease| self.timeout_ms > lease) {
            advise(&format!(
                "{label} requires progress: a slow handler keeps its lease only if it reports progress"
            ));
        }
        // These may stem from a removed option. An administrator may have set them too, so an update keeps them.
        let leftovers = [
            ("/operationKey", contract.key.is_some()),
            ("/indeterminate/order", contract.unknown_order == Order::Block),
            ("/attempt", contract.attempts == Attempts::Optional),
            ("/commitBoundary", contract.boundary == Boundary::Handoff),
        ];
        for (pointer, _) in leftovers.iter().filter(|(it, is_set)| self.update && *is_set && !self.states(it))
        {
            let value = contract::show(contract).pointer(pointer).map(Value::to_string).unwrap_or_default();
            advise(&format!(
                "{label} has the {} {value}. It stays in force although the effect does not set it; state the value that \
                 you want in the contract option",
                pointer.trim_start_matches('/').replace('/', "."),
            ));
        }
    }
}
