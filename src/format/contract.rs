//! A group's contract inside its record: what must be durably known before an acknowledgement counts.
//!
//! Invariants: fields in one order under a version of their own, as queue options are. Must not: judge values.

use super::DecodeError;
use super::wire::{FieldReader, put_varint, put_varint_text};

/// Version of the fields. A longer list raises it.
const CONTRACT_VERSION: u8 = 1;

/// Whether an effect must be announced before it is attempted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Attempts {
    /// An attempt is open before the provider may be called.
    #[default]
    Required,
    /// An owner may confirm without one: a local transaction, or work that can be repeated.
    Optional,
}

/// What must be durable before a message is completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Boundary {
    /// The effect is confirmed.
    #[default]
    Confirmed,
    /// The handoff is durable: it is the whole work product.
    Handoff,
}

/// What happens to a message whose effect nobody knows, or that is given up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// The partition waits for that group.
    #[default]
    Block,
    /// The message moves aside and the cursor passes it as not completed.
    Park,
}

/// Where a message goes that is given up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// To the dead letters.
    #[default]
    DeadLetter,
    /// To the lane of its group.
    Park,
}

/// A contract between a queue and a consumer group. Texts are bounded by whoever accepts it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contract {
    /// Tenant and workflow; part of every operation's identity.
    pub scope: String,
    /// JSON pointer to the operation's key in the payload; none means the transaction id.
    pub key: Option<String>,
    /// Version of the fingerprint; part of it.
    pub fingerprint_version: u32,
    /// JSON pointers to the fields that make two intents equal; none means the whole payload.
    pub fingerprint_fields: Vec<String>,
    /// The state change that a message is meant to cause, for people.
    pub required_effect: String,
    /// Which system is authoritative.
    pub evidence_source: String,
    /// Evidence must name a result.
    pub require_result: bool,
    /// Whether attempts are announced.
    pub attempts: Attempts,
    /// Seconds after the opening of an attempt in which the provider may be called.
    pub attempt_max_seconds: u32,
    /// What must be durable before a message is completed.
    pub boundary: Boundary,
    /// Extensions of one lease; none is no limit.
    pub lease_extensions_max: Option<u32>,
    /// Seconds that one lease may last in all; none is no limit.
    pub lease_total_seconds_max: Option<u32>,
    /// A lease is extended only if a step was recorded since the last time.
    pub require_progress: bool,
    /// Reasons after which a failed message is tried again; none means all.
    pub retryable_reasons: Option<Vec<String>>,
    /// Failures after which an operation is given up.
    pub terminal_after: u32,
    /// Where it goes then.
    pub terminal_route: Route,
    /// Who reconciles what is unknown.
    pub reconciler: String,
    /// How: where to look, for people.
    pub lookup: String,
    /// What happens meanwhile.
    pub unknown_order: Order,
    /// Seconds after which something unknown raises an alarm.
    pub unknown_max_seconds: u32,
    /// Seconds for which the provider suppresses duplicates; 0 if it does not.
    pub provider_dedup_seconds: u32,
    /// Seconds that settled operations are kept.
    pub horizon_seconds: u32,
    /// Retention may take messages of open operations, which then move aside.
    pub retention_overrides: bool,
    /// JSON pointers and field names whose values may not enter the ledger.
    pub forbidden: Vec<String>,
    /// Longest value in the ledger, in bytes.
    pub value_bytes_max: u32,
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
    let count = reader.varint_len()?; // each takes a byte at least
    (0..count).map(|_| reader.varint_text(field).map(str::to_owned)).collect()
}

/// Unset is 0, and a value one more than itself.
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
    /// Appends the fields.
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

    /// Reads the fields.
    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Contract, DecodeError> {
        reader.u8_in("version of the contract's fields", CONTRACT_VERSION..=CONTRACT_VERSION)?;
        let flags = reader.u8()?;
        let has = |flag: u8| flags & flag != 0;
        // Fields of a struct expression are read in the order written here, which is the order on disk.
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
        })
    }
}
