//! Query strings and path segments: decoded once, strictly.

use std::borrow::Cow;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comb_broker::config::parse::duration_in;
use percent_encoding::percent_decode;

use crate::http::wire::ApiError;
use crate::service::error::clip;

/// The parameters of a query, in order.
#[derive(Debug, Default)]
pub(crate) struct Query<'a> {
    pairs: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// One bit for each of the first 64 pairs that `get` has returned. It is atomic only so that futures can hold a query.
    read: AtomicU64,
}

impl<'a> Query<'a> {
    /// Splits and decodes. `+` is a space.
    ///
    /// # Errors
    /// 400 when an escape is broken or the bytes are no UTF-8.
    pub(crate) fn parse(text: Option<&'a str>) -> Result<Query<'a>, ApiError> {
        let (mut pairs, mut rest) = (Vec::new(), text.unwrap_or_default());
        let is_plain = memchr::memchr2(b'%', b'+', rest.as_bytes()).is_none();
        while !rest.is_empty() {
            let pair;
            (pair, rest) = split_at_byte(rest, b'&');
            match split_at_byte(pair, b'=') {
                _ if pair.is_empty() => {}
                (key, value) if is_plain => pairs.push((key.into(), value.into())),
                (key, value) => pairs.push((decode_form(key)?, decode_form(value)?)),
            }
        }
        Ok(Query { pairs, read: AtomicU64::new(0) })
    }

    /// Every parameter with its value, in order.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs.iter().map(|(name, value)| (&**name, &**value))
    }

    /// The last value of a key.
    #[inline]
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        let index = self.pairs.iter().rposition(|(name, _)| name == key)?;
        self.read.store(self.read.load(Relaxed) | bit(index), Relaxed);
        self.pairs.get(index).map(|(_, value)| &**value)
    }

    /// Whether `get` has not returned every parameter.
    #[inline]
    pub(crate) fn has_unread(&self) -> bool {
        (self.read.load(Relaxed).trailing_ones() as usize) < self.pairs.len()
    }

    /// The names of the parameters that `get` has not returned.
    pub(crate) fn unread(&self) -> impl Iterator<Item = &str> {
        let read = self.read.load(Relaxed);
        self.pairs().enumerate().filter(move |(index, _)| read & bit(*index) == 0).map(|(_, (name, _))| name)
    }

    /// As `get`; an empty value counts as absent.
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// A whole number.
    ///
    /// # Errors
    /// A sentence when it is none.
    pub(crate) fn number(&self, key: &str) -> Result<Option<i64>, String> {
        self.get(key)
            .map(|text| {
                text.parse().map_err(|_| format!("{key} is {:?}, it must be a whole number", clip(text, 100)))
            })
            .transpose()
    }

    /// A count of `unit`, written as a whole number or as a duration such as `30s`.
    ///
    /// # Errors
    /// It is neither.
    pub(crate) fn duration(&self, key: &str, unit: Duration) -> Result<Option<i64>, String> {
        self.number(key).or_else(|error| {
            let count = self.get(key).and_then(|text| i64::try_from(duration_in(text, unit).ok()?).ok());
            count.map(Some).ok_or_else(|| format!("{error} or a duration such as 30s"))
        })
    }

    /// A truth value; absent is false.
    ///
    /// # Errors
    /// A sentence when it is none.
    #[inline(always)]
    pub(crate) fn flag(&self, key: &str) -> Result<bool, String> {
        self.get(key).map_or(Ok(false), |text| parse_flag(key, text))
    }
}

#[inline]
fn bit(index: usize) -> u64 {
    if index < 64 { 1 << index } else { 0 }
}

fn parse_flag(key: &str, text: &str) -> Result<bool, String> {
    match text {
        _ if text == "1" || text.eq_ignore_ascii_case("true") => Ok(true),
        _ if text == "0" || text.eq_ignore_ascii_case("false") => Ok(false),
        _ => Err(format!("{key} is {:?}, it must be true or false", clip(text, 100))),
    }
}

/// The text before and after the first ASCII `separator`, or all of it and nothing. On short texts it is faster than `split_once`.
pub(crate) fn split_at_byte(text: &str, separator: u8) -> (&str, &str) {
    let (before, after) =
        text.split_at(text.bytes().position(|byte| byte == separator).unwrap_or(text.len()));
    (before, after.get(1..).unwrap_or_default())
}

fn decode_form(text: &str) -> Result<Cow<'_, str>, ApiError> {
    if text.contains('+') {
        let spaced = text.replace('+', " ");
        return Ok(Cow::Owned(decode(&spaced)?.into_owned()));
    }
    decode(text)
}

/// Decodes a name in a path. It is percent-encoded, or it is `~base64~` and its bytes in base64url, a form that proxies and
/// browsers do not rewrite. They may escape a tilde, so the prefix counts in either spelling.
pub(crate) fn decode_name(segment: &str) -> Result<String, ApiError> {
    let text = decode(segment)?;
    let Some(encoded) = text.strip_prefix("~base64~") else { return Ok(text.into_owned()) };
    let name = URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    name.filter(|name| !name.is_empty()).ok_or_else(|| {
        ApiError::bad_request(
            "in a path, ~base64~ must be followed by the UTF-8 of a name, in base64url without padding",
        )
    })
}

/// Decodes the escapes of a path segment or of one part of a query.
///
/// # Errors
/// 400 when an escape is broken or the bytes are no UTF-8.
pub(crate) fn decode(text: &str) -> Result<Cow<'_, str>, ApiError> {
    if text.bytes().all(|byte| byte != b'%') {
        return Ok(text.into());
    }
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let hex = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_hexdigit());
        if byte == b'%' && !(hex(bytes.next()) && hex(bytes.next())) {
            return Err(ApiError::bad_request(
                "the URL contains a % that is not followed by two hexadecimal digits",
            ));
        }
    }
    percent_decode(text.as_bytes())
        .decode_utf8()
        .map_err(|_| ApiError::bad_request("the URL contains escapes that are not UTF-8"))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn segments_are_decoded_once() {
        assert_eq!(decode("a%2Fb").unwrap(), "a/b");
        assert_eq!(decode("a%252Fb").unwrap(), "a%2Fb");
        assert_eq!(decode("a+b").unwrap(), "a+b");
        assert_eq!(decode("%F0%9F%98%80").unwrap(), "😀");
        for bad in ["%", "%2", "%zz", "%C0%AF", "%FF%FE", "%ED%A0%80"] {
            assert!(decode(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_last_value_counts_and_plus_is_a_space() {
        let query = Query::parse(Some("a=1&b=x+y%20z&a=2&c&&wait=maybe")).unwrap();
        assert_eq!(query.number("a").unwrap(), Some(2));
        assert_eq!(query.get("b"), Some("x y z"));
        assert_eq!(query.get("c"), Some(""));
        assert_eq!(query.text("c"), None);
        assert!(query.flag("wait").is_err());
        assert!(query.number("b").is_err());
        assert!(!query.flag("z").unwrap());
    }
}
