//! A single-pass scanner for pushed JSON, which checks syntax and nesting without building values.
//!
//! It accepts a subset of what `serde_json` accepts and reports no errors. If it returns `None`, the caller parses the
//! same bytes with `serde_json`, which decides and names the fault. A differential test keeps the two in agreement.

#[cfg(test)]
pub(crate) mod tests;

use wide::u8x16;

/// Maximum nesting that the scanner follows: one bit of a `u32` per level.
const DEPTH_MAX: u32 = 32;

/// A position in a JSON text.
pub(crate) struct Scanner<'a> {
    text: &'a str,
    at: usize,
}

/// The single value in `text` without surrounding white space, if it is nested at most `depth` levels deep.
pub(super) fn document(text: &str, depth: u32) -> Option<&str> {
    let mut scanner = Scanner::new(text);
    scanner.value(depth).filter(|_| scanner.is_at_end())
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(text: &'a str) -> Scanner<'a> {
        Scanner { text, at: 0 }
    }

    /// The number of bytes consumed.
    pub(crate) fn position(&self) -> usize {
        self.at
    }

    pub(crate) fn is_at_end(&mut self) -> bool {
        self.peek().is_none()
    }

    /// The text of any value that is nested at most `depth` levels deep.
    #[inline(always)]
    pub(crate) fn value(&mut self, depth: u32) -> Option<&'a str> {
        self.peek()?;
        let start = self.at;
        self.at = self.text.len() - after_value(self.rest(), depth.min(DEPTH_MAX))?.len();
        self.text.get(start..self.at)
    }

    /// The content of a string that has no escapes.
    #[inline(always)]
    pub(crate) fn string(&mut self) -> Option<&'a str> {
        self.token(b'"')?;
        let start = self.at;
        self.at += plain_bytes(self.rest());
        let content = self.text.get(start..self.at);
        self.literal(b"\"").and(content)
    }

    /// A whole number without sign, fraction or exponent.
    #[inline(always)]
    pub(crate) fn count(&mut self) -> Option<u64> {
        if self.token(b'0').is_some() {
            return Some(0);
        }
        let (start, mut count) = (self.at, 0_u64);
        while let Some(digit @ b'0'..=b'9') = self.rest().first() {
            count = count.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
            self.at += 1;
        }
        (self.at > start).then_some(count)
    }

    /// Like `string`; `null` is the empty string.
    #[inline(always)]
    pub(crate) fn nullable_string(&mut self) -> Option<&'a str> {
        if self.peek()? == b'n' { self.literal(b"null").map(|()| "") } else { self.string() }
    }

    /// Like `nullable_string`, but it declines an empty string.
    #[inline(always)]
    pub(crate) fn null_or_filled_string(&mut self) -> Option<&'a str> {
        if self.peek()? == b'n' {
            self.literal(b"null").map(|()| "")
        } else {
            self.string().filter(|it| !it.is_empty())
        }
    }

    /// Calls `member` for each member of an object; it must consume a `key` and its value.
    #[inline(always)]
    pub(crate) fn object(&mut self, mut member: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(*b"{}", |scanner| {
            scanner.token(b'"')?;
            member(scanner)
        })
    }

    /// Consumes the key of a member and its colon, if it is this one. Comparing with a constant costs less than scanning.
    #[inline(always)]
    pub(crate) fn key(&mut self, key: &'static str) -> bool {
        let after = after_literal(self.rest(), key.as_bytes()).and_then(|after| after_literal(after, b"\""));
        let after = after.and_then(|after| after_literal(after_space(after), b":"));
        after.inspect(|after| self.at = self.text.len() - after.len()).is_some()
    }

    /// Calls `element` for each element of an array; it must consume the element.
    pub(crate) fn array(&mut self, element: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(*b"[]", element)
    }

    #[inline(always)]
    fn list(&mut self, [open, close]: [u8; 2], mut each: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.token(open)?;
        if self.peek()? != close {
            loop {
                each(self)?;
                if self.token(b',').is_none() {
                    break;
                }
            }
        }
        self.token(close)
    }

    #[inline(always)]
    fn literal(&mut self, bytes: &[u8]) -> Option<()> {
        after_literal(self.rest(), bytes).map(|_| self.at += bytes.len())
    }

    #[inline]
    fn token(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    /// Skips white space and returns the next byte.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        self.text.as_bytes().get(self.at..).unwrap_or_default()
    }
}

/// Like `strip_prefix`, which is not inline and so calls `memcmp` even for one constant byte.
#[inline(always)]
fn after_literal<'a>(rest: &'a [u8], literal: &[u8]) -> Option<&'a [u8]> {
    let (start, after) = rest.split_at_checked(literal.len())?;
    (start == literal).then_some(after)
}

/// What follows the value at the start of `rest`, if it is nested at most `depth` levels deep.
fn after_value(mut rest: &[u8], depth: u32) -> Option<&[u8]> {
    // One bit per open list, set for an object. The innermost is the lowest.
    let (mut objects, mut level) = (0_u32, 0);
    loop {
        rest = match after_space(rest) {
            [b'"', rest @ ..] => after_string(rest)?,
            [open @ (b'{' | b'['), inside @ ..] if level < depth => match (open, after_space(inside)) {
                (b'{', [b'}', rest @ ..]) | (b'[', [b']', rest @ ..]) => rest,
                (_, first) => {
                    (objects, level) = (objects << 1 | u32::from(*open == b'{'), level + 1);
                    rest = if *open == b'{' { after_key(first)? } else { first };
                    continue;
                }
            },
            [b't', b'r', b'u', b'e', rest @ ..]
            | [b'f', b'a', b'l', b's', b'e', rest @ ..]
            | [b'n', b'u', b'l', b'l', rest @ ..] => rest,
            number => after_number(number)?,
        };
        rest = loop {
            if level == 0 {
                return Some(rest);
            }
            match (objects & 1 == 1, after_space(rest)) {
                (true, [b',', rest @ ..]) => break after_key(rest)?,
                (false, [b',', rest @ ..]) => break rest,
                (true, [b'}', after @ ..]) | (false, [b']', after @ ..]) => {
                    (objects, level, rest) = (objects >> 1, level - 1, after);
                }
                _ => return None,
            }
        };
    }
}

/// What follows a key and its colon.
#[inline(always)]
fn after_key(rest: &[u8]) -> Option<&[u8]> {
    after_literal(after_space(after_string(after_literal(after_space(rest), b"\"")?)?), b":")
}

/// What follows a string. `rest` starts after its opening quote.
#[inline(always)]
fn after_string(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        rest = match rest.get(plain_bytes(rest)..)? {
            [b'"', rest @ ..] => return Some(rest),
            [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', rest @ ..] => rest,
            [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => rest.get(4..)?,
            _ => return None,
        };
    }
}

fn after_number(number: &[u8]) -> Option<&[u8]> {
    let mut rest = match after_literal(number, b"-").unwrap_or(number) {
        [b'0', rest @ ..] => rest,
        digits => after_digits(digits)?,
    };
    if let [b'.', fraction @ ..] = rest {
        rest = after_digits(fraction)?;
    }
    match rest {
        [b'e' | b'E', b'+' | b'-', exponent @ ..] | [b'e' | b'E', exponent @ ..] => after_digits(exponent),
        _ => Some(rest),
    }
}

/// What follows one or more digits.
fn after_digits(rest: &[u8]) -> Option<&[u8]> {
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest.get(digits..).filter(|_| digits > 0)
}

#[inline(always)]
fn after_space(mut rest: &[u8]) -> &[u8] {
    while let [b' ' | b'\t' | b'\n' | b'\r', after @ ..] = rest {
        rest = after;
    }
    rest
}

/// The number of bytes before the first quote, backslash or control character.
#[inline]
pub(crate) fn plain_bytes(bytes: &[u8]) -> usize {
    let (chunks, rest) = bytes.as_chunks();
    for (index, chunk) in chunks.iter().enumerate() {
        if let special @ 1.. = special_bits(*chunk) {
            return index * 16 + special.trailing_zeros() as usize;
        }
    }
    if let Some(last) = bytes.last_chunk() {
        // It overlaps the chunks, which have no special byte.
        return bytes.len() - 16 + (special_bits(*last) | 1 << 16).trailing_zeros() as usize;
    }
    rest.iter().take_while(|byte| !matches!(byte, ..b' ' | b'"' | b'\\')).count()
}

/// One bit for each quote, backslash or control character.
#[inline]
fn special_bits(chunk: [u8; 16]) -> u32 {
    let chunk = u8x16::new(chunk);
    let control = chunk.min(const { u8x16::new([b' ' - 1; 16]) }).cmp_eq(chunk);
    let quote = chunk.cmp_eq(const { u8x16::new([b'"'; 16]) });
    let backslash = chunk.cmp_eq(const { u8x16::new([b'\\'; 16]) });
    (control | quote | backslash).move_mask().cast_unsigned()
}
