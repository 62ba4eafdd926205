//! Scans the raw bytes of a connection for requests with ambiguous framing, to prevent request smuggling.
//!
//! A request head is ambiguous if it has more than one `Content-Length` or `Transfer-Encoding` header in total, or a
//! line that ends without CR. hyper picks one interpretation and hides the others. A proxy might pick another, and one
//! request could then be hidden in the body of another. `HeadScanner` therefore sees the same bytes as hyper, and
//! reports such heads.
//!
//! To find the next head, the scanner must skip bodies exactly as hyper does. It needs to understand only valid input,
//! because hyper closes the connection after anything invalid.

/// Maximum bytes that are kept of a line that arrives in parts. A longer `Content-Length` line or chunk size counts as
/// ambiguous.
const LINE_BYTES: usize = 64;

/// A state machine that follows the requests of one connection as their bytes arrive.
#[derive(Debug, Default)]
pub(crate) struct HeadScanner {
    part: ScanState,
    /// The first bytes of the current incomplete line.
    begun: Vec<u8>,
    /// The full length of the incomplete line so far, including bytes that are not in `begun`.
    begun_bytes: usize,
    last: Option<u8>,
    head: HeadFraming,
}

/// A complete line, without its final LF.
struct ScannedLine<'a> {
    /// The line, or at least its first `LINE_BYTES` bytes.
    begin: &'a [u8],
    bytes: usize,
    last: Option<u8>,
}

impl ScannedLine<'_> {
    /// Returns the value if this line is the header `name`, which must be in lower case and include the colon.
    #[inline(always)]
    fn value<const N: usize>(&self, name: &[u8; N]) -> Option<&[u8]> {
        let (begin, value) = self.begin.split_first_chunk::<N>()?;
        // Check the colon first, which cheaply excludes all names of another length.
        (begin.ends_with(b":") && begin.map(|byte| byte.to_ascii_lowercase()) == *name).then_some(value)
    }
}

/// What the scanner expects next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScanState {
    /// A line of a request head.
    #[default]
    Head,
    /// This many more bytes of a body that has a `Content-Length`.
    Body(u64),
    /// The line with the size of a chunk.
    Size,
    /// This many more bytes of a chunk.
    Chunk(u64),
    /// The CR LF after a chunk.
    ChunkEnd,
    /// A trailer line, or the empty line that ends a chunked body.
    Trailer,
}

/// The framing information of the request head that is being scanned.
#[derive(Clone, Copy, Debug, Default)]
struct HeadFraming {
    /// Whether the request line has been seen.
    begun: bool,
    lengths: u32,
    length: u64,
    encodings: u32,
    is_ambiguous: bool,
}

impl HeadScanner {
    /// Scans more bytes, and calls `each` for every head that they complete, with `true` if it is ambiguous. It also
    /// calls `each(true)` for ambiguous chunk framing, because the start of the next head is then uncertain.
    pub(crate) fn feed(&mut self, bytes: &[u8], mut each: impl FnMut(bool)) {
        let mut rest = bytes;
        while !rest.is_empty() {
            if let ScanState::Body(left) | ScanState::Chunk(left) = &mut self.part {
                let taken = usize::try_from(*left).unwrap_or(usize::MAX).min(rest.len());
                *left -= taken as u64;
                rest = rest.split_at(taken).1;
                match self.part {
                    ScanState::Body(0) => self.part = ScanState::Head,
                    ScanState::Chunk(0) => self.part = ScanState::ChunkEnd,
                    _ => {}
                }
                continue;
            }
            let Some(at) = memchr::memchr(b'\n', rest) else {
                self.keep(rest);
                return;
            };
            let (line, after) = rest.split_at(at);
            rest = after.split_at(1).1;
            if self.begun_bytes == 0 {
                self.line_ends(
                    &ScannedLine { begin: line, bytes: line.len(), last: line.last().copied() },
                    &mut each,
                );
                continue;
            }
            self.keep(line);
            let mut begun = std::mem::take(&mut self.begun);
            self.line_ends(
                &ScannedLine { begin: &begun, bytes: self.begun_bytes, last: self.last },
                &mut each,
            );
            begun.clear();
            (self.begun, self.begun_bytes) = (begun, 0);
        }
    }

    /// Stores part of a line that arrives in several reads.
    fn keep(&mut self, part: &[u8]) {
        let kept = LINE_BYTES.saturating_sub(self.begun.len()).min(part.len());
        self.begun.extend_from_slice(part.split_at(kept).0);
        self.begun_bytes += part.len();
        self.last = part.last().copied().or(self.last);
    }

    /// Whether the scanner is outside any request body. A head may be incomplete.
    pub(crate) fn is_between(&self) -> bool {
        self.part == ScanState::Head
    }

    /// Whether a request head has begun to arrive and is incomplete.
    pub(crate) fn in_head(&self) -> bool {
        self.part == ScanState::Head && (self.head.begun || self.begun_bytes > 0)
    }

    /// Advances the state machine by one complete line.
    #[inline(always)]
    fn line_ends(&mut self, line: &ScannedLine<'_>, each: &mut impl FnMut(bool)) {
        let carriage_return = line.last == Some(b'\r');
        let empty = line.bytes == usize::from(carriage_return);
        if self.part != ScanState::Head && !carriage_return {
            each(true);
        }
        match self.part {
            ScanState::Head => {
                self.head.is_ambiguous |= !carriage_return;
                self.header(line);
                // Empty lines before the request line are allowed.
                if empty && self.head.begun {
                    let head = std::mem::take(&mut self.head);
                    each(head.is_ambiguous || head.lengths + head.encodings > 1);
                    self.part = match (head.encodings, head.length) {
                        (0, 0) => ScanState::Head,
                        (0, length) => ScanState::Body(length),
                        _ => ScanState::Size,
                    };
                }
                self.head.begun |= !empty;
            }
            ScanState::Size => {
                let digits = line.begin.iter().take(LINE_BYTES).take_while(|byte| byte.is_ascii_hexdigit());
                if digits.clone().count() == LINE_BYTES {
                    each(true);
                }
                let digit = |byte: &u8| char::from(*byte).to_digit(16).map_or(0, u64::from);
                let size = digits
                    .map(digit)
                    .fold(0_u64, |size, digit| size.saturating_mul(16).saturating_add(digit));
                self.part = if size == 0 { ScanState::Trailer } else { ScanState::Chunk(size) };
            }
            ScanState::ChunkEnd => self.part = ScanState::Size,
            ScanState::Trailer if empty => self.part = ScanState::Head,
            ScanState::Trailer | ScanState::Body(_) | ScanState::Chunk(_) => {}
        }
    }

    #[inline(always)]
    fn header(&mut self, line: &ScannedLine<'_>) {
        if let Some(value) = line.value(b"content-length:") {
            self.head.is_ambiguous |= line.bytes > LINE_BYTES;
            self.head.lengths += 1;
            let append = |length: u64, byte: &u8| {
                length.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into())
            };
            self.head.length = value.trim_ascii().iter().try_fold(0, append).unwrap_or(0);
        } else if line.value(b"transfer-encoding:").is_some() {
            self.head.encodings += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on each head, whether the bytes come at once or one by one.
    fn verdicts(text: &str) -> Vec<bool> {
        let (mut quick, mut slow) = (Vec::new(), Vec::new());
        HeadScanner::default().feed(text.as_bytes(), |ambiguous| quick.push(ambiguous));
        let mut scan = HeadScanner::default();
        text.bytes().for_each(|byte| scan.feed(&[byte], |ambiguous| slow.push(ambiguous)));
        assert_eq!(quick, slow, "{text:?}");
        quick
    }

    #[test]
    fn what_can_be_read_in_two_ways_is_found() {
        let padded = format!("POST / HTTP/1.1\r\nContent-Length:{}\r\n\r\n", " ".repeat(60) + "3");
        let cases: &[(&str, &[bool])] = &[
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", &[false]),
            ("\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", &[false]),
            ("POST / HTTP/1.1\r\nContent-Length: 3\r\n\r\n", &[false]),
            ("POST / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", &[true]),
            ("POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\nCONTENT-LENGTH: 3\r\n\r\n", &[true]),
            ("POST / HTTP/1.1\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\n", &[true]),
            ("POST / HTTP/1.1\r\nTransfer-Encoding: a\r\nTransfer-Encoding: chunked\r\n\r\n", &[true]),
            (&padded, &[true]),
            ("GET / HTTP/1.1\nHost: a\n\n", &[true]),
            ("GET / HTTP/1.1\r\nHost: a\n\r\n", &[true]),
            ("GET / HTTP/1.1\r\nHost: a\r\n", &[]),
        ];
        for (head, expected) in cases {
            assert_eq!(verdicts(head), *expected, "{head:?}");
        }
    }

    /// A head that was in a body would count for one that is refused.
    #[test]
    fn behind_a_chunk_that_can_be_read_in_two_ways_nothing_counts() {
        let chunked = "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
        let hidden = "GET / HTTP/1.1\r\n\r\n";
        for body in [
            format!("{}{:X}\r\n{hidden}\r\n0\r\n\r\n", "0".repeat(70), hidden.len()),
            format!("0\r\na:b\n\n{hidden}"),
            format!("0\n\n{hidden}"),
        ] {
            assert_eq!(verdicts(&format!("{chunked}{body}")).get(..2), Some(&[false, true][..]), "{body:?}");
        }
    }

    #[test]
    fn the_next_head_is_found_behind_every_kind_of_body() {
        let next = "POST / HTTP/1.1\nContent-Length: 1\n\nx";
        let fake = "GET / HTTP/1.1\n\n"; // would be ambiguous if it were a head
        let length = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n{fake}", fake.len());
        let chunked = format!(
            "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{:X};a=b\r\n{fake}\r\n1\r\n\n\r\n0\r\nTrailer: x\r\n\r\n",
            fake.len()
        );
        for first in [&length, &chunked, "GET / HTTP/1.1\r\n\r\n"] {
            assert_eq!(
                verdicts(&format!("{first}{first}{next}{next}")),
                [false, false, true, true],
                "{first}"
            );
        }
        let mut scan = HeadScanner::default();
        scan.feed(chunked.as_bytes(), |_| {});
        assert!(!scan.in_head());
        scan.feed(b"G", |_| {});
        assert!(scan.in_head());
    }
}
