//! A single-pass scanner for pushed JSON, which checks syntax and nesting without building values.
//!
//! It accepts a subset of what `serde_json` accepts and reports no errors. If it returns `None`, the caller parses the
//! same bytes with `serde_json`, which decides and names the fault. A differential test keeps the two in agreement.

#[cfg(test)]
pub(crate) mod tests;

use wide::u8x16;

/// Maximum nesting that the scanner follows; it bounds the recursion.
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
    pub(crate) fn value(&mut self, depth: u32) -> Option<&'a str> {
        self.peek()?;
        let start = self.at;
        self.skip_value(depth.min(DEPTH_MAX))?;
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

    /// Like `string`; `null` is the empty string.
    pub(crate) fn nullable_string(&mut self) -> Option<&'a str> {
        if self.peek()? == b'n' { self.literal(b"null").map(|()| "") } else { self.string() }
    }

    /// Calls `member` with each key of an object; it must consume the value.
    pub(crate) fn object(&mut self, mut member: impl FnMut(&mut Self, &'a str) -> Option<()>) -> Option<()> {
        self.list(*b"{}", |scanner| {
            let key = scanner.string()?;
            scanner.token(b':')?;
            member(scanner, key)
        })
    }

    /// Calls `element` for each element of an array; it must consume the element.
    pub(crate) fn array(&mut self, element: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.list(*b"[]", element)
    }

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

    fn skip_value(&mut self, depth: u32) -> Option<()> {
        match self.peek()? {
            b'"' => self.skip_string(),
            b'{' => {
                let depth = depth.checked_sub(1)?;
                self.list(*b"{}", |scanner| {
                    scanner.skip_string()?;
                    scanner.token(b':')?;
                    scanner.skip_value(depth)
                })
            }
            b'[' => {
                let depth = depth.checked_sub(1)?;
                self.array(|scanner| scanner.skip_value(depth))
            }
            b't' => self.literal(b"true"),
            b'f' => self.literal(b"false"),
            b'n' => self.literal(b"null"),
            _ => self.skip_number(),
        }
    }

    #[inline(always)]
    fn skip_string(&mut self) -> Option<()> {
        self.token(b'"')?;
        loop {
            self.at += plain_bytes(self.rest());
            self.at += match self.rest() {
                [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
                [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
                _ => return self.literal(b"\""),
            };
        }
    }

    fn skip_number(&mut self) -> Option<()> {
        self.skip_one_of(b"-");
        if !self.skip_one_of(b"0") {
            self.skip_digits()?;
        }
        if self.skip_one_of(b".") {
            self.skip_digits()?;
        }
        if self.skip_one_of(b"eE") {
            self.skip_one_of(b"+-");
            self.skip_digits()?;
        }
        Some(())
    }

    fn skip_digits(&mut self) -> Option<()> {
        let digits = self.rest().iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += digits;
        (digits > 0).then_some(())
    }

    fn skip_one_of(&mut self, bytes: &[u8]) -> bool {
        let found = self.rest().first().is_some_and(|byte| bytes.contains(byte));
        self.at += usize::from(found);
        found
    }

    #[inline]
    fn literal(&mut self, bytes: &[u8]) -> Option<()> {
        self.rest().starts_with(bytes).then(|| self.at += bytes.len())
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

/// The number of bytes before the first quote, backslash or control character.
#[inline]
pub(crate) fn plain_bytes(bytes: &[u8]) -> usize {
    let (chunks, rest) = bytes.as_chunks();
    for (index, chunk) in chunks.iter().enumerate() {
        if let special @ 1.. = special_bits(*chunk) {
            return index * 16 + special.trailing_zeros() as usize;
        }
    }
    chunks.len() * 16 + rest.iter().take_while(|byte| !matches!(byte, ..b' ' | b'"' | b'\\')).count()
}

/// One bit for each quote, backslash or control character.
#[inline]
fn special_bits(chunk: [u8; 16]) -> u32 {
    let chunk = u8x16::from_array(chunk);
    let control = chunk.min(const { u8x16::from_array([b' ' - 1; 16]) }).simd_eq(chunk);
    let quote = chunk.simd_eq(const { u8x16::from_array([b'"'; 16]) });
    let backslash = chunk.simd_eq(const { u8x16::from_array([b'\\'; 16]) });
    (control | quote | backslash).to_bitmask()
}
