//! JSON in and out: reading envelopes without losing a byte of what they carry, writing answers by hand.
//!
//! Invariants:
//! - Duplicate keys of an envelope are an error; unknown keys are ignored where it is not strict, unless `ignored` rejects them.
//! - Whatever grows with a body is charged to its request before it is allocated.
//! - An error names the item and the field it is about.
//! - Nothing here recurses with the input: nesting is bounded by `check_depth` before anything is parsed.

pub(crate) mod bounded;
mod object;
#[cfg(test)]
pub(crate) mod properties;
pub(crate) mod scan;
pub(crate) mod schema;

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use comb_broker::config::Limits;
use comb_storage::format::entry::TransactionId;
use comb_storage::format::uuid_text;
use comb_storage::types::WallTime;
use serde::de;
use serde::de::{Deserialize, DeserializeSeed as _, Deserializer, SeqAccess, Visitor};
use serde_json::value::RawValue;

use self::bounded::at_most;
pub(crate) use self::object::{Members, Object, tree};
use super::Error;
use super::inflight::account::{self, charge, refund, reserve};

/// A JSON string, borrowed from the body where it holds no escapes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Text<'a>(pub(crate) Cow<'a, str>);

impl Text<'_> {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn copied<E: de::Error>(text: &str) -> Result<Self, E> {
        charge(text.len()).map_err(E::custom)?;
        Ok(Text(Cow::Owned(text.to_owned())))
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextVisitor;
        impl<'de> Visitor<'de> for TextVisitor {
            type Value = Text<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }
            fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Borrowed(text)))
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Text<'de>, E> {
                Text::copied(text)
            }
        }
        deserializer.deserialize_str(TextVisitor)
    }
}

/// Text of a field that may be absent or null; empty counts as absent.
#[inline]
pub(crate) fn given<'a>(field: &'a Option<Option<Text<'_>>>) -> Option<&'a str> {
    field.as_ref().and_then(Option::as_ref).map(Text::as_str).filter(|text| !text.is_empty())
}

/// A whole number that is not negative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count(pub(crate) u64);

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CountVisitor;
        impl Visitor<'_> for CountVisitor {
            type Value = Count;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a non-negative whole number")
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Count, E> {
                Ok(Count(number))
            }
        }
        deserializer.deserialize_u64(CountVisitor)
    }
}

/// A text, or a whole number that is not negative, as it is written.
#[derive(Debug)]
pub(crate) struct Scalar<'a> {
    pub(crate) text: Text<'a>,
    pub(crate) is_number: bool,
}

impl<'de: 'a, 'a> Deserialize<'de> for Scalar<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ScalarVisitor;
        impl<'de> Visitor<'de> for ScalarVisitor {
            type Value = Scalar<'de>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a non-negative whole number")
            }
            fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Scalar<'de>, E> {
                Ok(Scalar { text: Text(text.into()), is_number: false })
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Scalar<'de>, E> {
                Ok(Scalar { text: Text::copied(text)?, is_number: false })
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Scalar<'de>, E> {
                Ok(Scalar { text: Text(number.to_string().into()), is_number: true })
            }
        }
        deserializer.deserialize_any(ScalarVisitor)
    }
}

/// What a handler may make of one element of a list, apart from its text: its part of a command, of the storage thread's
/// work, of the result and of the response. A handler that needs more charges it.
pub(crate) const ITEM_BYTES: usize = 512;

/// A list of objects may have this many elements whatever their size.
pub(crate) const SHORT_OBJECTS_MAX: usize = 65_536;

/// No valid element of a list of objects is shorter than this.
pub(crate) const OBJECT_BYTES_MIN: usize = 20;

/// Whether a list has more objects than a valid body of this size can have. They would cost 150 times their text.
#[inline]
fn has_empty_objects(count: usize) -> bool {
    count >= SHORT_OBJECTS_MAX
        && account::parsed_bytes().is_some_and(|bytes| count > bytes / OBJECT_BYTES_MIN)
}

/// An array whose errors name the index.
#[derive(Debug, Default)]
pub(crate) struct Items<T>(pub(crate) Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Items<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ItemsVisitor<T>(std::marker::PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for ItemsVisitor<T> {
            type Value = Items<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Items<T>, A::Error> {
                let mut items = Vec::new();
                loop {
                    match seq.next_element_seed(at_most(usize::MAX)) {
                        Ok(Some(_))
                            if size_of::<T>() > size_of::<Scalar<'_>>() && has_empty_objects(items.len()) =>
                        {
                            return Err(de::Error::custom(format_args!(
                                "more than {} items are too short to have their required fields",
                                items.len()
                            )));
                        }
                        Ok(Some(item)) => {
                            charge(ITEM_BYTES)
                                .and_then(|()| reserve(&mut items, 1))
                                .map_err(de::Error::custom)?;
                            items.push(item);
                        }
                        Ok(None) => return Ok(Items(items)),
                        Err(error) => {
                            return Err(de::Error::custom(format_args!("[{}] {error}", items.len())));
                        }
                    }
                }
            }
        }
        deserializer.deserialize_seq(ItemsVisitor(std::marker::PhantomData))
    }
}

/// The elements of a list that may be absent or null.
pub(crate) fn items<T>(field: &Option<Option<Items<T>>>) -> &[T] {
    field.as_ref().and_then(Option::as_ref).map_or(&[], |Items(items)| items)
}

/// Defines an envelope: a struct of optional fields that refuses duplicate keys, ignores unknown ones and names the
/// field in its errors. A null is an error unless the field's own type is an `Option`. One that is `strict` refuses
/// unknown keys, too, unless they are null. Any other rejects those that are mistakes, except one that is `partial`, whose
/// object is also read by something else.
///
/// A list whose first keyword is `maxItems` is parsed only up to the first element beyond that limit, and the handler must
/// reject it then.
///
/// It also derives the JSON Schema, with the doc comments as descriptions. Three optional suffixes of a field affect
/// the schema: `as Type` documents it as another type, `[required]` states that the handler needs it, and
/// `=> {"minimum": 1}` adds keywords.
macro_rules! envelope {
    ($(#[doc = $doc:literal])* strict $name:ident $fields:tt) => {
        $crate::service::json::envelope!(@ true false $(#[doc = $doc])* $name $fields);
    };
    ($(#[doc = $doc:literal])* partial $name:ident $fields:tt) => {
        $crate::service::json::envelope!(@ false false $(#[doc = $doc])* $name $fields);
    };
    ($(#[doc = $doc:literal])* $name:ident $fields:tt) => {
        $crate::service::json::envelope!(@ false true $(#[doc = $doc])* $name $fields);
    };
    (@ $strict:literal $checks:literal $(#[doc = $doc:literal])* $name:ident {$(
        $(#[doc = $field_doc:literal])*
        $key:literal $field:ident: $kind:ty $(as $documented:ty)? $([$required:ident])? $(=> $keywords:tt)?
    ),* $(,)?}) => {
        $(#[doc = $doc])*
        #[derive(Debug, Default)]
        pub(crate) struct $name<'a> { $($(#[doc = $field_doc])* pub(crate) $field: Option<$kind>,)* }

        #[cfg(test)]
        impl<'a> schemars::JsonSchema for $name<'a> {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }
            fn schema_id() -> std::borrow::Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }
            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                use $crate::service::json::properties::{Property, field_schema, object};
                object(concat!($($doc),*), $strict, vec![$(
                    Property::new($key, concat!($($field_doc),*), field_schema!(generator, $kind $(as $documented)?))
                        $(.$required())?
                        $(.with(schemars::json_schema!($keywords)))?
                ),*])
            }
        }

        impl<'de: 'a, 'a> serde::Deserialize<'de> for $name<'a> {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct EnvelopeVisitor<'a>(std::marker::PhantomData<&'a ()>);
                impl<'de: 'a, 'a> serde::de::Visitor<'de> for EnvelopeVisitor<'a> {
                    type Value = $name<'a>;
                    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                        f.write_str("an object")
                    }
                    fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<$name<'a>, A::Error> {
                        let mut envelope = $name::default();
                        let mut unknown_keys = $crate::service::ignored::UnknownKeys::default();
                        while let Some(key) = map.next_key::<$crate::service::json::Text<'de>>()? {
                            match key.as_str() {
                                $($key => {
                                    if envelope.$field.is_some() {
                                        return Err(serde::de::Error::custom(concat!($key, " is there twice")));
                                    }
                                    use $crate::service::json::bounded::{at_most, max_items};
                                    let value = map.next_value_seed(at_most::<$kind>(max_items!($($keywords)?))).map_err(|error| {
                                        serde::de::Error::custom(format_args!(concat!($key, ": {}"), error))
                                    })?;
                                    envelope.$field = Some(value);
                                })*
                                unknown => {
                                    let value = map.next_value::<Option<&'de serde_json::value::RawValue>>()?;
                                    if $strict && value.is_some() {
                                        return Err(serde::de::Error::custom(format_args!(
                                            "{} is not supported by this broker",
                                            $crate::service::error::clip(unknown, 100)
                                        )));
                                    }
                                    if $checks && let Some(value) = value {
                                        unknown_keys.add(key, value).map_err(serde::de::Error::custom)?;
                                    }
                                }
                            }
                        }
                        if $checks && !unknown_keys.is_empty() {
                            #[allow(unused_imports, reason = "every field may allow null")]
                            use $crate::service::ignored::{Field, NeverNull as _};
                            let known = [$(($key, Field(&envelope.$field).is_sent())),*];
                            unknown_keys.check(stringify!($name), &known).map_err(serde::de::Error::custom)?;
                        }
                        Ok(envelope)
                    }
                }
                deserializer.deserialize_map(EnvelopeVisitor(std::marker::PhantomData))
            }
        }
    };
}
pub(crate) use envelope;

/// Parses a body: UTF-8, nesting, then the envelope. `what` names the body in errors.
///
/// The request is charged for the result, and for what a handler usually makes of it: [`ITEM_BYTES`] for each element
/// of a list, and copies of the text in a command, in a commit and in the response.
///
/// # Errors
/// `bad_body`, or the rejection of a charge.
pub(crate) fn parse<'a, T: Deserialize<'a>>(bytes: &'a [u8], depth: u32, what: &str) -> Result<T, Error> {
    parse_list(bytes, depth, what, usize::MAX)
}

/// Like [`parse`], for a body that is an array with a count limit. The caller must reject a longer one.
pub(crate) fn parse_list<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    depth: u32,
    what: &str,
    max_items: usize,
) -> Result<T, Error> {
    let parsed = parse_within(bytes, depth, what, max_items)?;
    charge_copies(bytes.trim_ascii().len())?;
    Ok(parsed)
}

/// Like [`parse`], but charges no copies of the text. This is for payloads, which `PushBatch` charges exactly.
pub(crate) fn parse_borrowed<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    depth: u32,
    what: &str,
) -> Result<T, Error> {
    parse_within(bytes, depth, what, usize::MAX)
}

/// Charges the copies that a handler makes of so many bytes of its body.
pub(crate) fn charge_copies(bytes: usize) -> Result<(), Error> {
    charge(3 * bytes)
}

fn parse_within<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    depth: u32,
    what: &str,
    max_items: usize,
) -> Result<T, Error> {
    let (text, scratch) = prepare(bytes, depth, what)?;
    let parsed = from_text(text, max_items).map_err(|error| bad_syntax(text, what, &error));
    if scratch > 0 {
        refund(scratch);
    }
    parsed
}

/// Checks a body, and charges the parser's buffer. Returns the text and that charge.
fn prepare<'a>(bytes: &'a [u8], depth: u32, what: &str) -> Result<(&'a str, usize), Error> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        Error::bad_body(format!("bad {what} body: not UTF-8 after byte {}", error.valid_up_to()))
    })?;
    check_depth(bytes, depth, what)?;
    if bytes.len() > SHORT_OBJECTS_MAX {
        account::note_parsed(bytes.len());
    }
    // The parser unescapes strings in one buffer, which grows by doubling.
    let scratch = 3 * longest_escaped_string(bytes);
    charge(scratch)?;
    Ok((text, scratch))
}

#[cold]
fn bad_syntax(text: &str, what: &str, error: &serde_json::Error) -> Error {
    Error::bad_body(format!("bad {what} body: {error}{}", syntax_hint(text).unwrap_or_default()))
}

/// Parses a part of a body that an envelope left as a `RawValue`.
pub(crate) fn from_text<'a, T: Deserialize<'a>>(text: &'a str, max_items: usize) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let value = at_most(max_items).deserialize(&mut deserializer)?;
    deserializer.end().map(|()| value)
}

fn longest_escaped_string(body: &[u8]) -> usize {
    if memchr::memchr(b'\\', body).is_none() {
        return 0;
    }
    if body.len() <= 16 << 10 {
        return body.len();
    }
    let (mut rest, mut longest) = (body, 0);
    while let Some(string) = memchr::memchr(b'"', rest).and_then(|at| rest.get(at + 1..)) {
        rest = behind_string(string);
        let string = string.split_at(string.len() - rest.len()).0;
        if string.len() > longest && string.contains(&b'\\') {
            longest = string.len();
        }
    }
    longest
}

/// Names a common cause of a syntax error that the parser reports only by position.
fn syntax_hint(text: &str) -> Option<&'static str> {
    if text.trim_ascii().is_empty() {
        return Some("; the body is empty");
    }
    let error = serde_json::from_str::<de::IgnoredAny>(text).err()?;
    let line = text.lines().nth(error.line().checked_sub(1)?)?;
    let rest = line.get(error.column().checked_sub(1)?..)?;
    let hints: [(&[&str], _); 5] = [
        (&["NaN", "Infinity"], "; JSON has no NaN or Infinity: send null or a string"),
        (&["'"], "; JSON strings need double quotes"),
        (&["//", "/*", "#"], "; JSON has no comments"),
        (&["```"], "; remove the Markdown fence"),
        (&["\0"], "; the body must be UTF-8, not UTF-16"),
    ];
    hints
        .into_iter()
        .find_map(|(starts, hint)| starts.iter().any(|start| rest.starts_with(start)).then_some(hint))
}

/// A payload as it is stored: one JSON document without the white space around it.
pub(crate) fn document(payload: &[u8], depth: u32) -> Result<&str, String> {
    if payload.is_empty() {
        return Err("payload is empty; it must be one JSON document".to_owned());
    }
    let text = std::str::from_utf8(payload)
        .map_err(|error| format!("payload is not UTF-8 after byte {}", error.valid_up_to()))?;
    if let Some(document) = scan::document(text, depth) {
        return Ok(document);
    }
    if deeper(payload, depth) {
        return Err(format!(
            "payload is nested deeper than {depth} (limits.json_depth minus 3 for the enclosing request)"
        ));
    }
    serde_json::from_str::<&RawValue>(text)
        .map(RawValue::get)
        .map_err(|error| format!("payload is not one JSON document: {error}"))
}

/// Maximum nesting of a payload. In a JSON push it is inside three levels, which count against `limits.json_depth`.
pub(crate) fn payload_depth(limits: &Limits) -> u32 {
    limits.json_depth.saturating_sub(3)
}

/// Bounds the nesting of a body.
fn check_depth(bytes: &[u8], limit: u32, what: &str) -> Result<(), Error> {
    if deeper(bytes, limit) {
        return Err(Error::bad_body(format!(
            "bad {what} body: nested deeper than {limit} (limits.json_depth)"
        )));
    }
    Ok(())
}

/// Whether arrays and objects are nested deeper than this; found in one pass without recursion.
pub(crate) fn deeper(bytes: &[u8], limit: u32) -> bool {
    // Most bodies do not even have so many of them.
    if memchr::memchr2_iter(b'[', b'{', bytes).nth(limit as usize).is_none() {
        return false;
    }
    let mut depth = 0_u32;
    let mut rest = bytes;
    while let [byte, behind @ ..] = rest {
        rest = behind;
        match byte {
            b'"' => rest = behind_string(rest),
            b'[' | b'{' => {
                depth += 1;
                if depth > limit {
                    return true;
                }
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    false
}

/// What comes behind the end of a string. Most bytes of a body are in strings, so they are not looked at one by one.
fn behind_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
        let is_end = rest.get(at) == Some(&b'"');
        rest = rest.get(at + if is_end { 1 } else { 2 }..).unwrap_or_default();
        if is_end {
            return rest;
        }
    }
    &[]
}

/// The text of a JSON value that should be a string but must never be the reason for a refusal: lone surrogates
/// become U+FFFD, anything that is no string becomes its JSON text, null and the empty string become nothing.
pub(crate) fn lossy_text(raw: &RawValue) -> Option<String> {
    let raw = raw.get();
    if raw == "null" || raw == "\"\"" {
        return None;
    }
    if !raw.starts_with('"') {
        return Some(raw.to_owned());
    }
    match serde_json::from_str::<String>(raw) {
        Ok(text) => Some(text),
        Err(_) => Some(unescape(raw.trim_matches('"'))),
    }
}

/// Undoes the escapes of a JSON string that was found well formed, except for its surrogates.
fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut units: Vec<u16> = Vec::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let plain = if character == '\\' {
            match characters.next() {
                Some('u') => {
                    let digits: String = characters.by_ref().take(4).collect();
                    units.push(u16::from_str_radix(&digits, 16).unwrap_or(0xFFFD));
                    continue;
                }
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some('b') => '\u{8}',
                Some('f') => '\u{c}',
                Some(other) => other,
                None => break,
            }
        } else {
            character
        };
        out.extend(
            char::decode_utf16(units.drain(..)).map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER)),
        );
        out.push(plain);
    }
    out.extend(char::decode_utf16(units.drain(..)).map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER)));
    out
}

/// An upper bound of the bytes that `put_text` appends, without the quotes.
#[inline]
pub(crate) fn text_bytes(text: &str) -> usize {
    let escaped = text.as_bytes().get(scan::plain_bytes(text.as_bytes())..).unwrap_or_default();
    text.len() + 5 * escaped.iter().filter(|byte| matches!(byte, ..0x20 | b'"' | b'\\')).count()
}

/// Appends a JSON string.
pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    if scan::plain_bytes(text.as_bytes()) == text.len() {
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        out.push(b'"');
        return;
    }
    serde_json::to_writer(out, text).expect("a Vec takes every byte and a str is always valid");
}

/// Appends an id as the text of a UUID.
pub(crate) fn put_uuid(out: &mut Vec<u8>, id: u128) {
    out.extend_from_slice(&[b'"'; uuid_text::BYTES + 2]);
    if let Some((_, [text @ .., _])) = out.split_last_chunk_mut::<{ uuid_text::BYTES + 1 }>() {
        uuid_text::write(id, text);
    }
}

/// Appends a transaction id as a JSON string.
#[inline]
pub(crate) fn put_transaction_id(out: &mut Vec<u8>, id: &TransactionId<'_>) {
    match id {
        TransactionId::Text(text) => put_text(out, text),
        TransactionId::Uuid(text) => {
            out.push(b'"');
            out.extend_from_slice(text);
            out.push(b'"');
        }
    }
}

/// Appends a response type.
pub(crate) fn put_json(out: &mut Vec<u8>, value: &impl serde::Serialize) {
    serde_json::to_writer(out, value).expect("response types have only string keys");
}

/// Appends a whole number.
pub(crate) fn put_number(out: &mut Vec<u8>, number: u64) {
    serde_json::to_writer(out, &number).expect("a Vec takes every byte");
}

fn timestamp(time: WallTime) -> jiff::Timestamp {
    let us = i64::try_from(time.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_microsecond(us).unwrap_or(jiff::Timestamp::MAX)
}

/// A time as the wire shows it: UTC, milliseconds.
#[must_use]
pub fn wire_time(time: WallTime) -> String {
    const { jiff::fmt::temporal::DateTimePrinter::new().precision(Some(3)) }
        .timestamp_to_string(&timestamp(time))
}

/// The text of `wire_time`. Consecutive messages mostly have the same second, so each thread keeps its last one.
pub(crate) fn wire_time_bytes(time: WallTime) -> [u8; 24] {
    thread_local! {
        static LAST: Cell<(u64, [u8; 24])> = const { Cell::new((0, *b"1970-01-01T00:00:00.000Z")) };
    }
    let (second, mut text) = LAST.get();
    if second == time.0 / 1_000_000 {
        let digit = |unit_us: u64| b'0' + (time.0 / unit_us % 10) as u8;
        [text[20], text[21], text[22]] = [100_000, 10_000, 1000].map(digit);
    } else {
        text.copy_from_slice(wire_time(time).as_bytes());
        LAST.set((timestamp(time).as_second().unsigned_abs(), text));
    }
    text
}

/// A time that clients send back or compare as text: UTC, microseconds, always as long.
pub(crate) fn exact_time(time: WallTime) -> String {
    format!("{:.6}", timestamp(time))
}

/// Appends `,"key":` and a truth value. The key must need no escapes.
#[inline(always)]
pub(crate) fn put_flag(out: &mut Vec<u8>, key: &'static str, value: bool) {
    debug_assert_eq!(scan::plain_bytes(key.as_bytes()), key.len());
    out.extend_from_slice(b",\"");
    out.extend_from_slice(key.as_bytes());
    match value {
        true => out.extend_from_slice(b"\":true"),
        false => out.extend_from_slice(b"\":false"),
    }
}

/// Appends a payload as it was pushed.
pub(crate) fn put_payload(out: &mut Vec<u8>, payload: &[u8]) {
    out.extend_from_slice(if payload.is_empty() { b"null" } else { payload });
}

/// Appends a JSON string or null.
pub(crate) fn put_optional(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(text) => put_text(out, text),
        None => out.extend_from_slice(b"null"),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    #[test]
    fn a_time_has_the_same_text_whatever_the_thread_formatted_before() {
        let (now, last) = (1_798_900_000_000_000, 253_402_207_200_000_000);
        for us in [
            999_999,
            1_000_000,
            now + 123_999,
            now + 7000,
            now + 999_999,
            now - 1,
            0,
            u64::MAX,
            last + 1000,
            u64::MAX,
        ] {
            let time = super::WallTime(us);
            assert_eq!(super::wire_time_bytes(time), super::wire_time(time).as_bytes(), "{us}");
        }
    }

    /// A search per key would take minutes for these; a look-up takes well under a second.
    #[test]
    fn many_keys_cost_a_look_up_each_and_a_duplicate_is_still_found() {
        let keys: Vec<String> = (0..300_000).map(|key| format!("\"k{key}\":0")).collect();
        let body = format!("{{{}}}", keys.join(","));
        let object = super::parse::<super::Object>(body.as_bytes(), 8, "test").ok();
        assert_eq!(object.map(|object| object.0.len()), Some(300_000));
        let twice = format!("{{{},\"k0\":1}}", keys.join(","));
        assert!(super::parse::<super::Object>(twice.as_bytes(), 8, "test").is_err());
    }

    use super::*;

    #[test]
    fn times_have_a_fixed_number_of_digits_and_a_z() {
        assert_eq!(wire_time(WallTime(0)), "1970-01-01T00:00:00.000Z");
        assert_eq!(wire_time(WallTime(1_796_040_000_123_999)), "2026-11-30T12:00:00.123Z");
        assert!(wire_time(WallTime(u64::MAX)).ends_with('Z'));
        assert_eq!(exact_time(WallTime(0)), "1970-01-01T00:00:00.000000Z");
        assert_eq!(exact_time(WallTime(1_796_040_000_123_999)), "2026-11-30T12:00:00.123999Z");
        assert_eq!(exact_time(WallTime(u64::MAX)).len(), 27);
    }

    #[test]
    fn nesting_is_counted_outside_strings_only() {
        assert!(check_depth(br#"{"a":"[[[[\"[[[","b":[1]}"#, 2, "x").is_ok());
        assert!(check_depth(b"[[[]]]", 2, "x").is_err());
        assert!(check_depth(b"[[],[],[]]", 2, "x").is_ok());
        assert!(check_depth("[".repeat(1_000_000).as_bytes(), 120, "x").is_err());
    }

    #[test]
    fn reasons_survive_whatever_they_hold() {
        let lossy = |json: &str| lossy_text(&RawValue::from_string(json.to_owned()).unwrap());
        assert_eq!(lossy("null"), None);
        assert_eq!(lossy("\"\""), None);
        assert_eq!(lossy(r#""a\u0000b""#).unwrap(), "a\0b");
        assert_eq!(lossy(r#""x\ud800y\n\ud83d\ude00""#).unwrap(), "x\u{FFFD}y\n😀");
        assert_eq!(lossy(r#""\udc00\ud800""#).unwrap(), "\u{FFFD}\u{FFFD}");
        assert_eq!(lossy(r#"{"a":1}"#).unwrap(), r#"{"a":1}"#);
    }

    envelope!(Sample { "a" a: Text<'a>, "b" b: Option<Text<'a>> });

    #[test]
    fn envelopes_name_the_index_and_the_field() {
        let fault = |json: &str| serde_json::from_str::<Items<Sample<'_>>>(json).unwrap_err().to_string();
        assert!(fault(r#"[{},{"a":5}]"#).starts_with("[1] a: invalid type"));
        assert!(fault(r#"[{"a":"x","a":"y"}]"#).starts_with("[0] a is there twice"));
        assert!(fault(r#"[{"a":"\ud800"}]"#).starts_with("[0] a: "));
        assert!(fault(r#"[{"a":null}]"#).starts_with("[0] a: invalid type: null"));
        let good =
            serde_json::from_str::<Items<Sample<'_>>>(r#"[{"b":null,"z":[{"q":1}],"a":"é"}]"#).unwrap();
        assert_eq!(good.0.first().unwrap().a.as_ref().unwrap().as_str(), "é");
    }
}
