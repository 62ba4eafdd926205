//! Validates the headers of a pushed message, and renders stored ones.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::error::clip;
use super::json::put_text;
use super::json::schema::inline_schema;
use super::read::Message;
use super::{Error, ErrorKind, original_id};
use crate::broker::evidence::details::PushedAgain;

const HEADERS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;
/// Maximum size of all headers of a message, as compact JSON.
const BYTES_MAX: usize = 8192;
/// Longer JSON is not parsed. An escape takes at most six times the size of its character.
const SENT_BYTES_MAX: usize = 8 * BYTES_MAX;

/// The header of a message that may repeat one from a lost interval.
const IN_DOUBT: &str = "comb-in-doubt";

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
        && original_id::split(headers).is_some_and(|(_, others)| others.len() <= BYTES_MAX)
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
            limit += usize::from(name == original_id::HEADER || name == IN_DOUBT);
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
