//! A contract as JSON, in both directions.
//!
//! Invariants:
//! - What is answered can be sent back and means the same.
//! - Nothing is passed over: a key that is not known is refused by name, and so is a value that would mean nothing.
//!
//! Must not: judge what needs the queue; the broker does.

use std::ops::RangeInclusive;
use std::time::Duration;

use comb_broker::config::parse::duration_in;
use comb_broker::protocol::StartRequest;
use comb_broker::state::RetainedVersion;
use comb_storage::format::contract::{Attempts, Boundary, Contract, Order, Route};
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::model::VersionedContract;
use crate::service::Error;
use crate::service::error::clip;
#[cfg(test)]
use crate::service::json::schema::NumberOrDuration;
use crate::service::json::schema::{Timestamp, to_value};
use crate::service::json::{Items, Text, envelope, given, parse};

/// Longest name, source, scope or pointer in bytes.
const NAME_BYTES: usize = 255;
/// Longest text for people in bytes.
pub(super) const PROSE_BYTES: usize = 1024;
/// Most elements of a list.
const LIST_MAX: usize = 32;
/// Longest value that any contract lets into the ledger, in bytes.
pub(super) const VALUE_BYTES_MAX: u32 = 4096;
/// Ten years.
const SECONDS_MAX: u32 = 315_360_000;
/// The word for a key that is no field of the payload.
const TRANSACTION_ID: &str = "transactionId";

envelope!(
    /// The terms of a contract. A response can be sent back unchanged; it may omit fields that have their default.
    strict ContractDocument {
        /// The namespace of the operation keys. The tenant and workflow. It is part of each operation's id.
        "operationScope" scope: Option<Text<'a>>,
        /// `transactionId` (default), or a JSON pointer into the payload. The value must be a string or a number. A
        /// replayed dead letter keeps its operation, even through other queues, if each replay follows within
        /// `retentionHorizonSeconds` and the group has a contract at the time. Use a payload field if you add the
        /// contract later, or push a payload again under another id.
        "operationKey" key: Option<Text<'a>> => {"pattern": "^(transactionId$|/)"},
        /// A JSON pointer to the payload's schema version. A string or number of up to 64 bytes is recorded.
        "schemaVersion" schema_version: Option<Text<'a>> => {"pattern": "^/"},
        /// The schema versions that may be processed. A message with none of them is terminated. Up to 32 values. The
        /// reason is `unsupported_schema_version`; to process such a message later, add the version, reopen the
        /// operation and replay the dead letter. Operations that a worker has already received are not affected by a
        /// change.
        "supportedSchemaVersions" schema_versions: Option<Items<&'a RawValue>> as Option<Vec<Value>>
            => {"minItems": 1, "items": {"type": ["string", "number"]}},
        /// Where the group starts if this request registers it. It is not stored.
        "start" start: Option<Text<'a>> => {"enum": STARTS.map(|(word, _)| word)},
        /// The payload fields that must be equal when a key is repeated. `fields` are JSON pointers, and the default
        /// is the whole payload. `1`, `1.0` and `10e-1` match; missing and null do not. Increase `version` when their
        /// meaning changes. A repeated key is compared under the definition that its operation was created with, up
        /// to eight definitions back. If a payload has none of the fields, or only the key, the whole payload is
        /// compared; with `privacy.forbid` it is not hashed, and every other message with that key conflicts.
        "fingerprint" fingerprint: Option<ContractFingerprint<'a>>,
        /// The effect in words, for statements. A description of the effect, which the statement shows.
        "requiredEffect" effect: Option<Text<'a>>,
        /// What counts as evidence.
        "evidence" evidence: Option<ContractEvidence<'a>>,
        /// Whether an `attempt` step must precede the effect. The default is `required`; `optional` suits local
        /// transactions and reproducible work. Under `optional`, a terminated operation has the verdict
        /// `indeterminate` unless each of its runs was denied or postponed. A handler that announces no attempt can
        /// run once for each message of the operation that arrives at the same time.
        "attempt" attempt: Option<Text<'a>> => {"enum": ATTEMPTS.map(|(word, _)| word)},
        /// Maximum duration of a call to the provider.
        "attemptMaxSeconds" attempt_seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 1},
        /// The state that allows a `completed` ack.
        "commitBoundary" boundary: Option<Text<'a>> => {"enum": BOUNDARIES.map(|(word, _)| word)},
        /// Whether a `completed` ack also needs a `commit` step after the effect is confirmed. It excludes
        /// `commitBoundary: "pending_effect"`. The requirement is fixed when the effect is confirmed. If storing the
        /// result fails, send `confirm` and ack `failed` with `retryAfterMs`. The message blocks its partition, or
        /// if `indeterminate.order` parks, moves to the review queue after `terminal.afterAttempts` such failures.
        /// An operation that a forced deletion or a seek settles stays `in_progress` until an operator sends
        /// `commit`.
        "localCommit" local_commit: Option<Text<'a>> => {"enum": REQUIREMENTS.map(|(word, _)| word)},
        /// Whether the message of a failed operation is delivered again until a `conclude` step. It excludes
        /// `commitBoundary: "pending_effect"`. The requirement is fixed at the termination, and the step is due at
        /// once. It is not due for a conflicting operation, an unsupported schema version, a message that expired
        /// undelivered, or a replay of an operation that was not reopened, and a later result withdraws it. After a
        /// seek or forced deletion it cannot run, and the statement lists it as missing. If it fails, ack `failed`;
        /// the delay is a second unless `retryAfterMs` or `retryBackoff` sets one, and the message blocks or is
        /// parked as for a local commit. Until it is done, the operation counts as open, and a restore holds it.
        "failureStep" failure_step: Option<Text<'a>> => {"enum": REQUIREMENTS.map(|(word, _)| word)},
        /// The limit on postponements.
        "postponement" postponement: Option<ContractPostponement<'a>>,
        /// Limits on lease extensions.
        "lease" lease: Option<ContractLease<'a>>,
        /// Which failures are retried.
        "negativeAck" negative: Option<ContractNegativeAck<'a>>,
        /// When and how an operation fails for good.
        "terminal" terminal: Option<ContractTerminal<'a>>,
        /// How an unknown outcome is resolved.
        "indeterminate" unknown: Option<ContractIndeterminate<'a>>,
        /// How long the provider deduplicates by idempotency key. The window starts with the first call whose outcome
        /// is unknown, and closes early by a tenth of its length or by `attemptMaxSeconds`, whichever is less.
        /// Afterwards the operation is indeterminate with the reason `provider_window_expired`, and only a
        /// `did_not_happen` without `lookupId` allows another call.
        "providerDedupSeconds" dedup_seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 0},
        /// Attempt an unknown outcome again while the provider deduplicates its key. An unknown outcome then leads to
        /// `pending_effect` and counts as a failure; ack `retry`. The last failure of the budget leaves the operation
        /// indeterminate.
        "retryWithinProviderWindow" retry_within_window: &'a RawValue as Option<bool>,
        /// How long a settled operation is kept. Settled operations move to disk after a minute, or at once while
        /// more than 100,000 have accumulated and more than about 750 settle per second. Evidence is kept longer
        /// while a contracted group of the queue has not passed a message from before the end of the horizon;
        /// contracts with the same horizon expire together. An expired operation is 404, and its redelivered message
        /// is indeterminate with the reason `evidence_expired`, unless the group passed it before it had a contract,
        /// or a deleted group of the same name did.
        "retentionHorizonSeconds" horizon_seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 1},
        /// Let retention delete the messages of unsettled operations. A delivered message moves to the review queue
        /// first, and each range of undelivered messages is recorded as one terminated operation whose reason begins
        /// with `expired_undelivered`.
        "retentionOverridesEvidence" retention_overrides: &'a RawValue as Option<bool>,
        /// What must not enter the ledger. `forbid` takes JSON pointers or field names, which cannot be part of the
        /// key or fingerprint. `maxValueBytes` is 256 by default and at most 4096. A step that breaks these rules
        /// gets 422 `value_forbidden` or `value_too_long`. A failure ack whose `error` names a forbidden field is
        /// accepted, but only its dead letter keeps the text.
        "privacy" privacy: Option<ContractPrivacy<'a>>,
    }
);
envelope!(
    /// The `fingerprint` section of a contract.
    strict ContractFingerprint {
        /// The version of the field list.
        "version" version: &'a RawValue as Option<u32>,
        /// JSON pointers into the payload.
        "fields" fields: Option<Items<Text<'a>>> => {"items": {"type": "string", "pattern": "^/"}},
    }
);
envelope!(
    /// The `evidence` section of a contract.
    strict ContractEvidence {
        /// The system that is authoritative for the effect.
        "source" source: Option<Text<'a>>,
        /// Reject evidence without a `resultId`.
        "requireResultId" require_result: &'a RawValue as Option<bool>,
    }
);
envelope!(
    /// The `lease` section of a contract. `maxExtensions` and `maxTotalSeconds` are unlimited by default.
    strict ContractLease {
        /// Maximum number of extensions.
        "maxExtensions" extensions: &'a RawValue as Option<u32>,
        /// Maximum duration, extensions included.
        "maxTotalSeconds" seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 1},
        /// Allow an extension only after recorded progress.
        "requireProgress" progress: &'a RawValue as Option<bool>,
    }
);
envelope!(
    /// The `postponement` section of a contract.
    strict ContractPostponement {
        /// Maximum time from the first postponement of an operation to its last. The default is a day.
        "maxSeconds" seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 1},
    }
);
envelope!(
    /// The `negativeAck` section of a contract.
    strict ContractNegativeAck {
        /// The reasons that allow a retry. Null allows all. A failure with any other `error` is terminal at once.
        "retryableReasons" reasons: Option<Items<Text<'a>>>,
    }
);
envelope!(
    /// The `terminal` section of a contract.
    strict ContractTerminal {
        /// The number of failures that ends an operation. The default is 4, and it replaces `retryLimit`. A failure
        /// is a `failed` ack that neither follows `postpone` nor reports a failed local commit; a lease or claim that
        /// expires without an open attempt, for the first unfinished message of each partition; or an attempt or ack
        /// without evidence that is reconciled as `did_not_happen`. The last three end with the reason
        /// `attempts_exhausted`. `reopen` resets the count.
        "afterAttempts" after: &'a RawValue as Option<u32> => {"minimum": 1},
        /// Where its message goes. `dlq` (default), or `park` for the review queue. There, `reopen` delivers the
        /// message again, and `reopen` and `terminate` in one batch discard it after the retention horizon.
        "route" route: Option<Text<'a>> => {"enum": ROUTES.map(|(word, _)| word)},
    }
);
envelope!(
    /// The `indeterminate` section of a contract.
    strict ContractIndeterminate {
        /// Who establishes the real outcome. Who resolves unknown outcomes; `lookup` says how. Only this owner may
        /// terminate an operation that may have had an effect, and with tokens only this owner may decide outcomes.
        "owner" owner: Option<Text<'a>>,
        /// How to establish it, in words.
        "lookup" lookup: Option<Text<'a>>,
        /// Whether the message blocks its partition or is parked. `block_named` blocks a partition that the producer
        /// has named, and parks in `Default` and in automatic partitions, whose names begin with `Default-`. A
        /// message is parked when its lease ends or covers no other message. The review queue, which the log calls
        /// the lane, is a partition that only this group reads. A parked message counts as pending and towards the
        /// lag. `happened` completes it without an ack unless a local commit is required, and `did_not_happen`
        /// delivers it again, also to a pop of its original partition.
        "order" order: Option<Text<'a>> => {"enum": ORDERS.map(|(word, _)| word)},
        /// The age at which an unknown outcome is overdue. The default is 3600. It also applies to a missing local
        /// commit or failure step.
        "maxAgeSeconds" seconds: &'a RawValue as Option<NumberOrDuration> => {"minimum": 1},
    }
);
envelope!(
    /// The `privacy` section of a contract.
    strict ContractPrivacy {
        /// JSON pointers and field names.
        "forbid" forbid: Option<Items<Text<'a>>>,
        /// Maximum size of a recorded value.
        "maxValueBytes" bytes: &'a RawValue as Option<u32> => {"minimum": 1, "maximum": VALUE_BYTES_MAX},
    }
);

/// Reads a contract. What is not there has its default.
///
/// # Errors
/// `bad_body` for malformed JSON, or `invalid_contract` with the name of an invalid field.
pub(super) fn read(body: &[u8], depth: u32) -> Result<(Contract, Option<StartRequest>), Error> {
    let body: ContractDocument<'_> = parse(body, depth, "contract")?;
    let fingerprint = body.fingerprint.flatten().unwrap_or_default();
    let evidence = body.evidence.flatten().unwrap_or_default();
    let lease = body.lease.flatten().unwrap_or_default();
    let terminal = body.terminal.flatten().unwrap_or_default();
    let unknown = body.unknown.flatten().unwrap_or_default();
    let privacy = body.privacy.flatten().unwrap_or_default();
    let postponement = body.postponement.flatten().unwrap_or_default();
    let seconds = 1..=SECONDS_MAX;
    let contract = Contract {
        scope: text("operationScope", &body.scope, NAME_BYTES)?,
        key: given(&body.key)
            .filter(|key| *key != TRANSACTION_ID)
            .map(|key| pointer("operationKey", key))
            .transpose()?,
        fingerprint_version: number("fingerprint.version", fingerprint.version, 0..=u32::MAX)?.unwrap_or(1),
        fingerprint_fields: fields(fingerprint.fields.flatten())?,
        required_effect: text("requiredEffect", &body.effect, PROSE_BYTES)?,
        evidence_source: text("evidence.source", &evidence.source, NAME_BYTES)?,
        require_result: flag("evidence.requireResultId", evidence.require_result)?,
        attempts: word("attempt", &body.attempt, &ATTEMPTS)?,
        attempt_max_seconds: number("attemptMaxSeconds", body.attempt_seconds, seconds.clone())?
            .unwrap_or(60),
        boundary: word("commitBoundary", &body.boundary, &BOUNDARIES)?,
        lease_extensions_max: number("lease.maxExtensions", lease.extensions, 0..=u32::MAX)?,
        lease_total_seconds_max: number("lease.maxTotalSeconds", lease.seconds, seconds.clone())?,
        require_progress: flag("lease.requireProgress", lease.progress)?,
        retryable_reasons: match body.negative.flatten().and_then(|negative| negative.reasons.flatten()) {
            None => None,
            Some(reasons) => Some(list("negativeAck.retryableReasons", reasons)?),
        },
        // As many as a queue's own budget gives.
        terminal_after: number("terminal.afterAttempts", terminal.after, 1..=u32::MAX)?.unwrap_or(4),
        terminal_route: word("terminal.route", &terminal.route, &ROUTES)?,
        reconciler: text("indeterminate.owner", &unknown.owner, NAME_BYTES)?,
        lookup: text("indeterminate.lookup", &unknown.lookup, PROSE_BYTES)?,
        unknown_order: word("indeterminate.order", &unknown.order, &ORDERS)?,
        unknown_max_seconds: number("indeterminate.maxAgeSeconds", unknown.seconds, seconds.clone())?
            .unwrap_or(3600),
        provider_dedup_seconds: number("providerDedupSeconds", body.dedup_seconds, 0..=SECONDS_MAX)?
            .unwrap_or(0),
        horizon_seconds: number("retentionHorizonSeconds", body.horizon_seconds, seconds)?.unwrap_or(604_800),
        retention_overrides: flag("retentionOverridesEvidence", body.retention_overrides)?,
        forbidden: forbidden(privacy.forbid.flatten())?,
        value_bytes_max: number("privacy.maxValueBytes", privacy.bytes, 1..=VALUE_BYTES_MAX)?.unwrap_or(256),
        schema_pointer: given(&body.schema_version).map(|text| pointer("schemaVersion", text)).transpose()?,
        local_commit: word("localCommit", &body.local_commit, &REQUIREMENTS)?,
        failure_step: word("failureStep", &body.failure_step, &REQUIREMENTS)?,
        postponement_max_seconds: number("postponement.maxSeconds", postponement.seconds, 1..=SECONDS_MAX)?,
        retry_within_provider_window: flag("retryWithinProviderWindow", body.retry_within_window)?,
        supported_schema_versions: schema_versions(body.schema_versions.flatten())?,
    };
    check_privacy(&contract)?;
    check_options(&contract)?;
    Ok((contract, given(&body.start).and(Some(word("start", &body.start, &STARTS)?))))
}

/// Rejects an option that would have no effect, or that contradicts another field.
fn check_options(contract: &Contract) -> Result<(), Error> {
    if contract.local_commit && contract.boundary == Boundary::Handoff {
        let fault = "follows a confirmed effect, so it cannot be required with commitBoundary pending_effect";
        return Err(invalid("localCommit", fault));
    }
    if contract.failure_step && contract.boundary == Boundary::Handoff {
        let fault = "needs the message, so it cannot be required with commitBoundary pending_effect";
        return Err(invalid("failureStep", fault));
    }
    if contract.retry_within_provider_window && contract.provider_dedup_seconds == 0 {
        return Err(invalid("retryWithinProviderWindow", "needs providerDedupSeconds above 0"));
    }
    if !contract.supported_schema_versions.is_empty() && contract.schema_pointer.is_none() {
        return Err(invalid(
            "supportedSchemaVersions",
            "needs schemaVersion, the JSON pointer to the version",
        ));
    }
    Ok(())
}

/// Strings and numbers as JSON text, in the order given.
fn schema_versions(versions: Option<Items<&RawValue>>) -> Result<Vec<String>, Error> {
    const FIELD: &str = "supportedSchemaVersions";
    let Some(Items(versions)) = versions else { return Ok(Vec::new()) };
    if !(1..=LIST_MAX).contains(&versions.len()) {
        return Err(invalid(FIELD, format!("has {} elements, it must have 1 to {LIST_MAX}", versions.len())));
    }
    let read = |raw: &RawValue| match serde_json::from_str(&bounded(FIELD, raw.get(), NAME_BYTES)?) {
        Ok(value @ (Value::String(_) | Value::Number(_))) => Ok(value.to_string()),
        _ => Err(invalid(
            FIELD,
            format!("has {}, which is neither a string nor a number", clip(raw.get(), 100)),
        )),
    };
    versions.into_iter().map(read).collect()
}

/// A contract in a response. It is documented as [`ContractDocument`], so that clients can send it back.
///
/// The fields of optional features are omitted while they have their default.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ContractTerms {
    operation_scope: String,
    operation_key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_version: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    supported_schema_versions: Vec<Value>,
    fingerprint: FingerprintTerms,
    required_effect: String,
    evidence: EvidenceTerms,
    attempt: &'static str,
    attempt_max_seconds: u32,
    commit_boundary: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    local_commit: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure_step: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    postponement: Option<PostponementTerms>,
    lease: LeaseTerms,
    negative_ack: NegativeAckTerms,
    terminal: TerminalTerms,
    indeterminate: IndeterminateTerms,
    provider_dedup_seconds: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    retry_within_provider_window: bool,
    retention_horizon_seconds: u32,
    retention_overrides_evidence: bool,
    privacy: PrivacyTerms,
}

#[derive(Serialize)]
struct FingerprintTerms {
    version: u32,
    fields: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EvidenceTerms {
    source: String,
    require_result_id: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PostponementTerms {
    max_seconds: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaseTerms {
    max_extensions: Option<u32>,
    max_total_seconds: Option<u32>,
    require_progress: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NegativeAckTerms {
    retryable_reasons: Option<Vec<String>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TerminalTerms {
    after_attempts: u32,
    route: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct IndeterminateTerms {
    owner: String,
    lookup: String,
    order: &'static str,
    max_age_seconds: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PrivacyTerms {
    forbid: Vec<String>,
    max_value_bytes: u32,
}

/// Writes a contract as JSON.
#[must_use]
pub fn show(contract: &Contract) -> Value {
    to_value(&terms(contract))
}

/// A contract in the form that `read` accepts.
pub(crate) fn terms(contract: &Contract) -> ContractTerms {
    let versions = contract.supported_schema_versions.iter();
    ContractTerms {
        supported_schema_versions: versions.filter_map(|text| serde_json::from_str(text).ok()).collect(),
        local_commit: contract.local_commit.then(|| word_of(&REQUIREMENTS, true)),
        failure_step: contract.failure_step.then(|| word_of(&REQUIREMENTS, true)),
        postponement: contract.postponement_max_seconds.map(|max_seconds| PostponementTerms { max_seconds }),
        retry_within_provider_window: contract.retry_within_provider_window,
        schema_version: contract.schema_pointer.clone(),
        operation_scope: contract.scope.clone(),
        operation_key: contract.key.as_deref().unwrap_or(TRANSACTION_ID).to_owned(),
        fingerprint: FingerprintTerms {
            version: contract.fingerprint_version,
            fields: contract.fingerprint_fields.clone(),
        },
        required_effect: contract.required_effect.clone(),
        evidence: EvidenceTerms {
            source: contract.evidence_source.clone(),
            require_result_id: contract.require_result,
        },
        attempt: word_of(&ATTEMPTS, contract.attempts),
        attempt_max_seconds: contract.attempt_max_seconds,
        commit_boundary: word_of(&BOUNDARIES, contract.boundary),
        lease: LeaseTerms {
            max_extensions: contract.lease_extensions_max,
            max_total_seconds: contract.lease_total_seconds_max,
            require_progress: contract.require_progress,
        },
        negative_ack: NegativeAckTerms { retryable_reasons: contract.retryable_reasons.clone() },
        terminal: TerminalTerms {
            after_attempts: contract.terminal_after,
            route: word_of(&ROUTES, contract.terminal_route),
        },
        indeterminate: IndeterminateTerms {
            owner: contract.reconciler.clone(),
            lookup: contract.lookup.clone(),
            order: word_of(&ORDERS, contract.unknown_order),
            max_age_seconds: contract.unknown_max_seconds,
        },
        provider_dedup_seconds: contract.provider_dedup_seconds,
        retention_horizon_seconds: contract.horizon_seconds,
        retention_overrides_evidence: contract.retention_overrides,
        privacy: PrivacyTerms {
            forbid: contract.forbidden.clone(),
            max_value_bytes: contract.value_bytes_max,
        },
    }
}

/// A current or former version.
pub(crate) fn show_version(version: &RetainedVersion) -> VersionedContract {
    VersionedContract {
        queue: version.queue.to_string(),
        group: version.group.to_string(),
        version: version.def.version,
        changed_at: Timestamp(version.def.changed),
        contract: terms(&version.def.contract),
    }
}

/// Words and what they mean, the default first.
type Words<T, const N: usize = 2> = [(&'static str, T); N];

const ATTEMPTS: Words<Attempts> = [("required", Attempts::Required), ("optional", Attempts::Optional)];
const BOUNDARIES: Words<Boundary> =
    [("effect_confirmed", Boundary::Confirmed), ("pending_effect", Boundary::Handoff)];
const REQUIREMENTS: Words<bool> = [("none", false), ("required", true)];
const STARTS: Words<StartRequest> = [("all", StartRequest::All), ("new", StartRequest::New)];
const ROUTES: Words<Route> = [("dlq", Route::DeadLetter), ("park", Route::Park)];
const ORDERS: Words<Order, 3> =
    [("block", Order::Block), ("block_named", Order::BlockNamed), ("park", Order::Park)];

fn word<T: Copy + Default>(
    field: &'static str,
    text: &Option<Option<Text<'_>>>,
    words: &[(&'static str, T)],
) -> Result<T, Error> {
    let Some(text) = given(text) else { return Ok(T::default()) };
    let known = words.iter().find(|(word, _)| *word == text);
    known.map(|(_, meaning)| *meaning).ok_or_else(|| {
        let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        invalid(field, format!("is {:?}, it must be {}", clip(text, 100), words.join(" or ")))
    })
}

fn word_of<T: PartialEq>(words: &[(&'static str, T)], meaning: T) -> &'static str {
    words.iter().find(|(_, known)| *known == meaning).map_or("", |(word, _)| word)
}

fn invalid(field: &'static str, fault: impl std::fmt::Display) -> Error {
    Error::invalid_contract(field, format!("{field} {fault}"))
}

/// A whole number; nothing where none is given.
fn number(
    field: &'static str,
    raw: Option<&RawValue>,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, Error> {
    let Some(raw) = raw.map(RawValue::get).filter(|raw| *raw != "null") else { return Ok(None) };
    // Durations may have a unit, as in "30s" or "7d".
    let duration = || {
        let text = raw.trim_matches('"');
        let has_unit = field.ends_with("Seconds") && text.ends_with(char::is_alphabetic);
        u32::try_from(duration_in(text, Duration::from_secs(1)).ok().filter(|_| has_unit)?).ok()
    };
    raw.parse().ok().or_else(duration).filter(|number| range.contains(number)).map(Some).ok_or_else(|| {
        let (first, last) = range.into_inner();
        invalid(field, format!("is {}, it must be a whole number from {first} to {last}", clip(raw, 100)))
    })
}

fn flag(field: &'static str, raw: Option<&RawValue>) -> Result<bool, Error> {
    match raw.map(RawValue::get) {
        None | Some("null" | "false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(invalid(field, format!("is {}, it must be true or false", clip(other, 100)))),
    }
}

fn text(field: &'static str, text: &Option<Option<Text<'_>>>, limit: usize) -> Result<String, Error> {
    bounded(field, given(text).unwrap_or_default(), limit)
}

fn bounded(field: &'static str, text: &str, limit: usize) -> Result<String, Error> {
    if text.len() > limit {
        return Err(invalid(field, format!("takes {} bytes, the limit is {limit}", text.len())));
    }
    Ok(text.to_owned())
}

/// Texts that are not empty, in order, each once.
fn list(field: &'static str, Items(texts): Items<Text<'_>>) -> Result<Vec<String>, Error> {
    if texts.len() > LIST_MAX {
        return Err(invalid(field, format!("has {} elements, the limit is {LIST_MAX}", texts.len())));
    }
    if texts.iter().any(|text| text.as_str().is_empty()) {
        return Err(invalid(field, "has an element that is empty"));
    }
    let texts = texts.iter().map(|text| bounded(field, text.as_str(), NAME_BYTES));
    let mut texts: Vec<String> = texts.collect::<Result<_, _>>()?;
    texts.sort();
    texts.dedup();
    Ok(texts)
}

/// A JSON pointer to a part of the payload.
fn pointer(field: &'static str, text: &str) -> Result<String, Error> {
    let escapes_are_whole = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
    if !text.starts_with('/') || !escapes_are_whole {
        let text = clip(text, 100);
        return Err(invalid(field, format!("has {text:?}, which is not a JSON pointer such as /order/id")));
    }
    bounded(field, text, NAME_BYTES)
}

/// Whether a pointer leads to a place inside of what the other names, or to the same.
fn is_within(pointer: &str, outer: &str) -> bool {
    pointer.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn fields(fields: Option<Items<Text<'_>>>) -> Result<Vec<String>, Error> {
    const FIELD: &str = "fingerprint.fields";
    let fields = list(FIELD, fields.unwrap_or_default())?;
    for field in &fields {
        pointer(FIELD, field)?;
        if let Some(outer) = fields.iter().find(|outer| *outer != field && is_within(field, outer)) {
            return Err(invalid(FIELD, format!("has {field:?}, which is a part of {outer:?}")));
        }
    }
    Ok(fields)
}

fn forbidden(places: Option<Items<Text<'_>>>) -> Result<Vec<String>, Error> {
    const FIELD: &str = "privacy.forbid";
    let places = list(FIELD, places.unwrap_or_default())?;
    for place in places.iter().filter(|place| place.starts_with('/')) {
        pointer(FIELD, place)?;
    }
    Ok(places)
}

/// What is forbidden may not be hashed either: of a card number or a birthday the hash gives away the value.
fn check_privacy(contract: &Contract) -> Result<(), Error> {
    let key = contract.key.iter().map(|key| ("operationKey", key));
    let fields = contract.fingerprint_fields.iter().map(|field| ("fingerprint.fields", field));
    for (name, field) in
        key.chain(fields).chain(contract.schema_pointer.iter().map(|pointer| ("schemaVersion", pointer)))
    {
        let is_part = |place: &&String| match place.starts_with('/') {
            true => is_within(field, place) || is_within(place, field),
            false => field.split('/').any(|part| part == *place),
        };
        if let Some(place) = contract.forbidden.iter().find(is_part) {
            return Err(invalid(name, format!("has {field:?}, and privacy.forbid has {place:?}")));
        }
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn fault(body: &str) -> String {
        format!("{:?}", read(body.as_bytes(), 120).expect_err(body))
    }

    #[test]
    fn what_is_shown_can_be_sent_back() {
        let whole = r#"{"operationScope":"shop/billing","operationKey":"/order/id","fingerprint":{"version":3,"fields":["/total","/order"]},
            "requiredEffect":"the card is charged once","evidence":{"source":"payments","requireResultId":true},
            "attempt":"optional","attemptMaxSeconds":30,"commitBoundary":"pending_effect",
            "lease":{"maxExtensions":0,"maxTotalSeconds":900,"requireProgress":true},
            "negativeAck":{"retryableReasons":[]},"terminal":{"afterAttempts":7,"route":"park"},
            "indeterminate":{"owner":"ops","lookup":"GET /charges?key=","order":"park","maxAgeSeconds":60},
            "providerDedupSeconds":86400,"retentionHorizonSeconds":1209600,"retentionOverridesEvidence":true,
            "privacy":{"forbid":["/card","password"],"maxValueBytes":64}}"#;
        for body in ["{}", whole] {
            let contract = read(body.as_bytes(), 120).unwrap().0;
            let shown = show(&contract);
            assert_eq!(read(shown.to_string().as_bytes(), 120).unwrap().0, contract);
            if body == whole {
                let mut sent: Value = serde_json::from_str(whole).unwrap();
                *sent.pointer_mut("/fingerprint/fields").unwrap() = serde_json::json!(["/order", "/total"]);
                assert_eq!(shown, sent);
            }
        }
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (body, words) in [
            (r#"{"scope":"x"}"#, "scope is not supported"),
            (r#"{"lease":{"max":1}}"#, "lease: max is not supported"),
            (r#"{"lease":5}"#, "lease: "),
            (r#"{"operationKey":"order.id"}"#, "operationKey has"),
            (r#"{"operationKey":"/a~2"}"#, "operationKey has"),
            (r#"{"fingerprint":{"fields":["/a","/a/b"]}}"#, "which is a part of"),
            (r#"{"fingerprint":{"fields":["a"]}}"#, "fingerprint.fields has"),
            (r#"{"attempt":"never"}"#, "required or optional"),
            (r#"{"attemptMaxSeconds":0}"#, "from 1 to"),
            (r#"{"attemptMaxSeconds":"5"}"#, "attemptMaxSeconds is"),
            (r#"{"terminal":{"afterAttempts":1.5}}"#, "terminal.afterAttempts is 1.5"),
            (r#"{"lease":{"requireProgress":1}}"#, "true or false"),
            (r#"{"privacy":{"maxValueBytes":4097}}"#, "4096"),
            (
                r#"{"privacy":{"forbid":["/card/number"]},"fingerprint":{"fields":["/card"]}}"#,
                "privacy.forbid has",
            ),
            (r#"{"privacy":{"forbid":["email"]},"operationKey":"/customer/email"}"#, "operationKey has"),
            (r#"{"negativeAck":{"retryableReasons":[""]}}"#, "empty"),
            (r#"{"localCommit":"yes"}"#, "none or required"),
            (r#"{"localCommit":"required","commitBoundary":"pending_effect"}"#, "localCommit follows"),
            (r#"{"failureStep":"required","commitBoundary":"pending_effect"}"#, "failureStep needs"),
            (r#"{"postponement":{"maxSeconds":0}}"#, "postponement.maxSeconds is 0"),
            (r#"{"retryWithinProviderWindow":true}"#, "needs providerDedupSeconds"),
            (r#"{"supportedSchemaVersions":[1]}"#, "needs schemaVersion"),
            (r#"{"schemaVersion":"/v","supportedSchemaVersions":[]}"#, "has 0 elements"),
            (r#"{"schemaVersion":"/v","supportedSchemaVersions":[null]}"#, "neither a string nor a number"),
            (r#"{"start":"latest"}"#, "all or new"),
        ] {
            let fault = fault(body);
            assert!(fault.contains(words), "{body}: {fault}");
        }
        let long = format!(r#"{{"operationScope":"{}"}}"#, "x".repeat(256));
        assert!(fault(&long).contains("256 bytes"));
    }

    #[test]
    fn pointers_are_compared_by_their_parts() {
        assert!(is_within("/a/b", "/a") && is_within("/a", "/a"));
        assert!(!is_within("/ab", "/a") && !is_within("/a", "/a/b"));
    }
}
