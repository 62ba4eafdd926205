//! Validates the headers of a pushed message, and renders stored ones.
//!
//! The *original id* is the transaction id that a message had before its first replay (`docs/adr/0090`). It is stored
//! among the message's headers, so that it is copied, encrypted and exported with them. Responses show it as a field
//! of its own.

use std::borrow::Cow;
use std::fmt;

use comb_broker::delivery::Delivered;
use comb_broker::protocol::PushedAgain;
use comb_storage::format::id_hash;
use comb_storage::types::{LogId, Offset, PartitionId};
use hashbrown::HashSet;
use serde::Deserialize as _;
use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::error::clip;
use super::json::put_text;
use super::json::schema::inline_schema;
use super::read::Message;
use super::{Error, ErrorKind};

const HEADERS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;
/// Maximum size of all headers of a message, as compact JSON.
const BYTES_MAX: usize = 8192;
/// Longer JSON is not parsed. An escape takes at most six times the size of its character.
const SENT_BYTES_MAX: usize = 8 * BYTES_MAX;

/// The headers by which other services recognize a repeated message.
const DEDUPLICATING: [&str; 6] = [
    "nats-msg-id",
    "idempotency-key",
    "idempotency_key",
    "x-idempotency-key",
    "x-deduplication-header",
    "messagededuplicationid",
];

/// The header of a message that may repeat one from a lost interval.
const IN_DOUBT: &str = "comb-in-doubt";

/// The name of the stored header.
pub(super) const ORIGINAL_ID: &str = "comb-original-id";

/// The type under which schemas describe headers.
pub(crate) enum Headers {}

inline_schema!(Headers, {
    "type": "object",
    "maxProperties": HEADERS_MAX,
    "propertyNames": {"minLength": 1, "maxLength": NAME_BYTES_MAX},
    "additionalProperties": {"type": "string"},
});

/// The JSON text of a request's `headers` field, or an empty text.
pub(crate) fn sent(field: Option<&RawValue>) -> &str {
    field.map_or("", RawValue::get)
}

/// The memory that `compact` needs for a text of this size.
pub(super) fn scratch_bytes(sent: usize) -> usize {
    6 * sent.min(SENT_BYTES_MAX)
}

/// The first header with which another broker would deduplicate or delay the message, and the advice about it.
pub(crate) fn foreign<'a>(json: &'a str, transaction_id: &str) -> Option<(&'a str, &'static str)> {
    let has_id =
        || !is_generated(transaction_id) || (!transaction_id.is_empty() && json.contains(transaction_id));
    let names =
        json.split('"').zip(json.split('"').skip(1)).filter(|(_, after)| after.trim_start().starts_with(':'));
    names.map(|(name, _)| name).find_map(|text| {
        let is = |name: &str| text.eq_ignore_ascii_case(name);
        if is("x-delay") || is("delay") || is("amq_scheduled_delay") {
            return Some((text, "is only a header and delays nothing; use POST /api/v1/timers"));
        }
        (DEDUPLICATING.into_iter().any(is) && !has_id())
            .then_some((text, "is only a header and prevents no duplicate; send it as \"transactionId\""))
    })
}

/// Whether an id is left to the daemon, or looks as if a client library has generated it: a UUIDv7, which may follow a
/// routing key.
fn is_generated(transaction_id: &str) -> bool {
    let uuid = transaction_id.rsplit('}').next().and_then(super::names::uuid);
    transaction_id.is_empty() || uuid.is_some_and(|id| uuid::Uuid::from_u128(id).get_version_num() == 7)
}

/// Validates headers and returns them as compact JSON, which is empty if there are none. `at` names the message in errors.
pub(crate) fn compact(json: &str, at: fmt::Arguments<'_>) -> Result<Vec<u8>, Error> {
    let invalid = |cause: &str| {
        let text = format!(
            "{at}: headers: {cause}; send an object of at most {HEADERS_MAX} strings and {BYTES_MAX} bytes, and put other data \
             in the payload"
        );
        Error::new(ErrorKind::InvalidInput, "bad_headers", text)
    };
    if matches!(json, "" | "null") {
        return Ok(Vec::new());
    }
    if json.len() > SENT_BYTES_MAX {
        return Err(invalid("too large"));
    }
    let mut parser = serde_json::Deserializer::from_str(json);
    let parsed = parser.deserialize_map(Compactor(Vec::with_capacity(json.len())));
    match parsed.and_then(|out| parser.end().map(|()| out)) {
        Ok(out) if out.len() > BYTES_MAX && !fits_without_original_id(&out) => Err(invalid("too large")),
        Ok(out) => Ok(out),
        Err(error) => Err(invalid(clip(&error.to_string(), 400))),
    }
}

/// The header that a replay adds does not count towards the limits, so that every exported message can be imported.
fn fits_without_original_id(headers: &[u8]) -> bool {
    u16::try_from(headers.len()).is_ok()
        && split_original_id(headers).is_some_and(|(_, others)| others.len() <= BYTES_MAX)
}

/// What has pushed a message, if its compact headers mark it as a possible repeat of one from a lost interval.
#[inline]
pub(crate) fn pushed_again(headers: &[u8]) -> Option<PushedAgain> {
    if headers.is_empty() || !str::from_utf8(headers).is_ok_and(|text| text.contains(IN_DOUBT)) {
        return None;
    }
    let all: serde_json::Value = serde_json::from_slice(headers).ok()?;
    Some(if all.get(IN_DOUBT)? == "import" { PushedAgain::ByImport } else { PushedAgain::ByStep })
}

/// A string that is borrowed unless it has escapes.
#[derive(serde::Deserialize)]
struct Part<'a>(#[serde(borrow)] Cow<'a, str>);

struct Compactor(Vec<u8>);

impl<'de> Visitor<'de> for Compactor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let (mut out, mut names) = (self.0, SmallVec::<[Cow<'de, str>; HEADERS_MAX]>::new());
        let mut limit = HEADERS_MAX;
        while let Some(Part(name)) = map.next_key()? {
            let wrong =
                |cause: &dyn fmt::Display| A::Error::custom(format_args!("{:?}: {cause}", clip(&name, 60)));
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
                return Err(wrong(&format_args!("a name must have 1 to {NAME_BYTES_MAX} bytes")));
            }
            if names.contains(&name) {
                return Err(wrong(&"duplicate name"));
            }
            limit += usize::from(name == ORIGINAL_ID || name == IN_DOUBT);
            if names.len() == limit {
                return Err(wrong(&"too many headers"));
            }
            let Part(value) = map.next_value().map_err(|error| wrong(&error))?;
            out.push(if names.is_empty() { b'{' } else { b',' });
            put_text(&mut out, &name);
            out.push(b':');
            put_text(&mut out, &value);
            names.push(name);
        }
        out.extend((!names.is_empty()).then_some(b'}'));
        Ok(out)
    }
}

/// Appends a message's headers and original id, if it has them, to a JSON object that has other fields.
#[inline]
pub(crate) fn put_headers(out: &mut Vec<u8>, message: &Message<'_>) {
    if !message.headers.is_empty() {
        out.extend_from_slice(b",\"headers\":");
        out.extend_from_slice(message.headers);
    }
    if !message.original_id.is_empty() {
        out.extend_from_slice(b",\"originalTransactionId\":");
        out.extend_from_slice(message.original_id);
    }
}

/// A delivered replay, with its original id.
pub(crate) type Replayed = (PartitionId, String, Offset);

/// Lets an ack under this lease name a replay by its original id, which is the one that a handler sees. An id that the
/// lease already has keeps its meaning, so an ack never reaches further than it would without the alias.
pub(super) fn add_aliases(log: LogId, replays: &[Replayed], delivered: &mut Vec<Delivered>) {
    if replays.is_empty() {
        return;
    }
    let mut taken: HashSet<_> = delivered.iter().map(|&(partition, hash, _)| (partition, hash)).collect();
    let aliases = replays.iter().map(|(partition, id, offset)| (*partition, id_hash(log, id), *offset));
    delivered.extend(aliases.filter(|&(partition, hash, _)| taken.insert((partition, hash))));
}

/// Divides compact headers into the original id, as a JSON string, and the other headers.
pub(super) fn split_original_id(headers: &[u8]) -> Option<(&[u8], Vec<u8>)> {
    let text = std::str::from_utf8(headers).ok()?;
    // Quotes inside strings are escaped, so only a name can have these neighbours.
    let (before, value) = text.match_indices(ORIGINAL_ID).find_map(|(at, _)| {
        let before = text.get(..at)?.strip_suffix('"')?.strip_suffix(['{', ','])?;
        Some((before, text.get(at + ORIGINAL_ID.len()..)?.strip_prefix("\":")?))
    })?;
    let id = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(value)).ok()?.get();
    let after = value.get(id.len()..)?;
    let others = match before {
        "" => after.strip_prefix(',').map(|rest| ["{", rest].concat()).unwrap_or_default(),
        _ => [before, after].concat(),
    };
    Some((id.as_bytes(), others.into_bytes()))
}

/// Adds the original id, as a JSON string, to compact headers. It is left out if they would exceed their stored length field.
pub(super) fn with_original_id(id: &[u8], headers: &[u8]) -> Vec<u8> {
    let mut joined = split_original_id(headers).map_or_else(|| headers.to_vec(), |(_, others)| others);
    let separator: &[u8] = if joined.pop().is_some() { b",\"" } else { b"{\"" };
    joined.extend([separator, ORIGINAL_ID.as_bytes(), b"\":", id, b"}"].concat());
    if joined.len() > usize::from(u16::MAX) { headers.to_vec() } else { joined }
}
