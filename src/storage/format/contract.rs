//! The terms of a contract: the evidence that a consumer group must record before its acks are accepted.
//!
//! [`ledger`](super::ledger) defines operations, attempts, handoffs and providers. The values are validated when a
//! contract is set, not here.
//!
//! A contract is stored in three records. The ledger's own record has the fields that this module encodes, the attribute
//! `ContractVersion` adds `schema_pointer`, and the attribute `ContractOptions` has the fields after that.

use super::DecodeError;
use super::wire::{FieldReader, put_varint, put_varint_text};

/// The version of the list of fields. Adding a field to the list requires a new version.
const CONTRACT_VERSION: u8 = 1;

/// Whether a worker must record an attempt before it causes the effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attempts {
    /// The worker must record an attempt before it calls the provider.
    #[default]
    Required,
    /// The worker may confirm the effect without an attempt. This suits local transactions and repeatable work.
    Optional,
}

/// The state that an operation must reach before its message can be acknowledged as completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Boundary {
    /// The effect must be confirmed.
    #[default]
    Confirmed,
    /// A durable handoff is sufficient, because handing the work off is all that the worker has to do.
    Handoff,
}

/// What happens to a message while the outcome of its operation is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// The message blocks its partition for this consumer group.
    #[default]
    Block,
    /// The message moves to the review queue, and the cursor passes it as not completed.
    Park,
    /// `Block` in a partition that the producer has named, and `Park` in all others. The ledger's record stores it as
    /// `Block`, and `ContractOptions` completes it.
    BlockNamed,
}

/// The destination of the message of a terminated operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// The message becomes a dead letter.
    #[default]
    DeadLetter,
    /// The message moves to the review queue of its consumer group.
    Park,
}

/// The terms of a contract between a queue and a consumer group. The service layer limits the length of its texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contract {
    /// The namespace of the operation keys, such as a tenant and workflow. It is part of every operation's id.
    pub scope: String,
    /// A JSON pointer to the operation's key in the payload. With `None`, the key is the transaction id.
    pub key: Option<String>,
    /// The version of the list in `fingerprint_fields`. It is included in the fingerprint.
    pub fingerprint_version: u32,
    /// JSON pointers to the payload fields that must be equal when a key is repeated. An empty list selects the whole
    /// payload.
    pub fingerprint_fields: Vec<String>,
    /// A human-readable description of the effect that a message is meant to cause.
    pub required_effect: String,
    /// The name of the external system that is authoritative for the effect.
    pub evidence_source: String,
    /// Whether evidence without a result id is rejected.
    pub require_result: bool,
    /// Whether a worker must record an attempt before it causes the effect.
    pub attempts: Attempts,
    /// How long after opening an attempt the worker may call the provider.
    pub attempt_max_seconds: u32,
    /// The state that an operation must reach before its message can be acknowledged as completed.
    pub boundary: Boundary,
    /// The maximum number of extensions of one lease, or `None` for no limit.
    pub lease_extensions_max: Option<u32>,
    /// The maximum total duration of one lease, or `None` for no limit.
    pub lease_total_seconds_max: Option<u32>,
    /// Whether a lease can be extended only if the worker has recorded a step since the previous extension.
    pub require_progress: bool,
    /// The failure reasons that allow a retry. `None` allows a retry after any failure.
    pub retryable_reasons: Option<Vec<String>>,
    /// The number of failures after which an operation is terminated.
    pub terminal_after: u32,
    /// Where the message of a terminated operation goes.
    pub terminal_route: Route,
    /// The name of the person or system that resolves unknown outcomes.
    pub reconciler: String,
    /// Human-readable instructions for finding out whether an effect happened.
    pub lookup: String,
    /// What happens to a message while the outcome of its operation is unknown.
    pub unknown_order: Order,
    /// How long an outcome may stay unknown before it is reported as overdue.
    pub unknown_max_seconds: u32,
    /// How long the provider suppresses duplicate calls, or 0 if it does not.
    pub provider_dedup_seconds: u32,
    /// How long a settled operation is kept.
    pub horizon_seconds: u32,
    /// Whether retention may delete the messages of unsettled operations. Delivered ones move to the review queue
    /// first.
    pub retention_overrides: bool,
    /// JSON pointers and names of payload fields whose values must not be stored in the ledger.
    pub forbidden: Vec<String>,
    /// The maximum size of a text that a client stores in the ledger.
    pub value_bytes_max: u32,
    /// A JSON pointer to the schema version in a payload.
    pub schema_pointer: Option<String>,
    /// The payload schema versions that may be processed, each a JSON string or number. An empty list allows all.
    pub supported_schema_versions: Vec<String>,
    /// Whether the worker must report a commit in its own database between confirming the effect and its ack.
    pub local_commit: bool,
    /// Whether a worker must conclude a terminated operation before its message moves to the dead letters or the review
    /// queue.
    pub failure_step: bool,
    /// The maximum total time for which an operation may be postponed.
    pub postponement_max_seconds: Option<u32>,
    /// Whether an operation with an unknown outcome may be attempted again while the provider still deduplicates its
    /// key.
    pub retry_within_provider_window: bool,
}

const KEY: u8 = 1;
const REQUIRE_RESULT: u8 = 1 << 1;
const ATTEMPTS_OPTIONAL: u8 = 1 << 2;
const BOUNDARY_HANDOFF: u8 = 1 << 3;
const REQUIRE_PROGRESS: u8 = 1 << 4;
const ROUTE_PARK: u8 = 1 << 5;
const UNKNOWN_PARK: u8 = 1 << 6;
const RETENTION_OVERRIDES: u8 = 1 << 7;

fn put_list(out: &mut Vec<u8>, list: &[String]) {
    put_varint(out, list.len() as u64);
    list.iter().for_each(|text| put_varint_text(out, text));
}

fn take_list(reader: &mut FieldReader<'_>, field: &'static str) -> Result<Vec<String>, DecodeError> {
    let count = reader.varint_len()?; // Each text takes at least one byte.
    (0..count).map(|_| reader.varint_text(field).map(str::to_owned)).collect()
}

/// Appends an optional number as a varint: 0 for `None`, otherwise the number plus 1.
fn put_optional(out: &mut Vec<u8>, value: Option<u32>) {
    put_varint(out, value.map_or(0, |value| u64::from(value) + 1));
}

fn take_optional(reader: &mut FieldReader<'_>, field: &'static str) -> Result<Option<u32>, DecodeError> {
    match reader.varint()? {
        0 => Ok(None),
        value => u32::try_from(value - 1).map(Some).map_err(|_| reader.field(field, value)),
    }
}

impl Contract {
    /// Appends the version number and the fields up to `value_bytes_max`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let flags = [
            (self.key.is_some(), KEY),
            (self.require_result, REQUIRE_RESULT),
            (self.attempts == Attempts::Optional, ATTEMPTS_OPTIONAL),
            (self.boundary == Boundary::Handoff, BOUNDARY_HANDOFF),
            (self.require_progress, REQUIRE_PROGRESS),
            (self.terminal_route == Route::Park, ROUTE_PARK),
            (self.unknown_order == Order::Park, UNKNOWN_PARK),
            (self.retention_overrides, RETENTION_OVERRIDES),
        ];
        out.push(CONTRACT_VERSION);
        out.push(flags.iter().fold(0, |flags, (is_set, flag)| if *is_set { flags | flag } else { flags }));
        for text in
            [&self.scope, &self.required_effect, &self.evidence_source, &self.reconciler, &self.lookup]
        {
            put_varint_text(out, text);
        }
        if let Some(key) = &self.key {
            put_varint_text(out, key);
        }
        for number in [
            self.fingerprint_version,
            self.attempt_max_seconds,
            self.terminal_after,
            self.unknown_max_seconds,
            self.provider_dedup_seconds,
            self.horizon_seconds,
            self.value_bytes_max,
        ] {
            put_varint(out, u64::from(number));
        }
        put_optional(out, self.lease_extensions_max);
        put_optional(out, self.lease_total_seconds_max);
        put_list(out, &self.fingerprint_fields);
        put_list(out, &self.forbidden);
        out.push(u8::from(self.retryable_reasons.is_some()));
        if let Some(reasons) = &self.retryable_reasons {
            put_list(out, reasons);
        }
    }

    /// Decodes what `encode` wrote. The other fields have their defaults.
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Contract, DecodeError> {
        reader.u8_in("version of the contract's fields", CONTRACT_VERSION..=CONTRACT_VERSION)?;
        let flags = reader.u8()?;
        let has = |flag: u8| flags & flag != 0;
        // Rust evaluates these fields in the order written, which must be their order on disk.
        Ok(Contract {
            scope: reader.varint_text("scope")?.to_owned(),
            required_effect: reader.varint_text("required effect")?.to_owned(),
            evidence_source: reader.varint_text("evidence source")?.to_owned(),
            reconciler: reader.varint_text("reconciler")?.to_owned(),
            lookup: reader.varint_text("lookup")?.to_owned(),
            key: if has(KEY) { Some(reader.varint_text("key")?.to_owned()) } else { None },
            fingerprint_version: reader.varint32("fingerprint version")?,
            attempt_max_seconds: reader.varint32("attempt seconds")?,
            terminal_after: reader.varint32("terminal attempts")?,
            unknown_max_seconds: reader.varint32("unknown seconds")?,
            provider_dedup_seconds: reader.varint32("provider window")?,
            horizon_seconds: reader.varint32("horizon")?,
            value_bytes_max: reader.varint32("value bytes")?,
            lease_extensions_max: take_optional(reader, "lease extensions")?,
            lease_total_seconds_max: take_optional(reader, "lease seconds")?,
            fingerprint_fields: take_list(reader, "fingerprint field")?,
            forbidden: take_list(reader, "forbidden field")?,
            retryable_reasons: match reader.flag("retryable reasons")? {
                false => None,
                true => Some(take_list(reader, "retryable reason")?),
            },
            require_result: has(REQUIRE_RESULT),
            attempts: if has(ATTEMPTS_OPTIONAL) { Attempts::Optional } else { Attempts::Required },
            boundary: if has(BOUNDARY_HANDOFF) { Boundary::Handoff } else { Boundary::Confirmed },
            require_progress: has(REQUIRE_PROGRESS),
            terminal_route: if has(ROUTE_PARK) { Route::Park } else { Route::DeadLetter },
            unknown_order: if has(UNKNOWN_PARK) { Order::Park } else { Order::Block },
            retention_overrides: has(RETENTION_OVERRIDES),
            ..Contract::default()
        })
    }
}
