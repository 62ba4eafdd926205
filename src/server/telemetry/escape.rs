//! Escapes text from clients before it is printed, so that it cannot control a terminal, reorder text or forge lines.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io;

/// Replaces control characters, line separators and bidirectional controls with JSON escapes such as `\n` and `\u001b`.
#[must_use]
pub fn text(text: &str) -> Cow<'_, str> {
    replace(text, needs_escape)
}

/// Escapes those of the same characters that JSON strings may contain literally. The document's value is unchanged.
#[must_use]
pub fn json(document: &str) -> Cow<'_, str> {
    replace(document, |c| c >= ' ' && needs_escape(c))
}

fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn replace(text: &str, is_replaced: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        // Writing to a string cannot fail.
        let _ = match c {
            c if !is_replaced(c) => escaped.write_char(c),
            '\n' | '\r' | '\t' => write!(escaped, "{}", c.escape_default()),
            c => write!(escaped, "\\u{:04x}", u32::from(c)),
        };
    }
    Cow::Owned(escaped)
}

/// Writes each log event, which arrives in a single `write`, as one escaped line.
pub(super) struct Events<W>(pub W);

impl<W: io::Write> io::Write for Events<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        self.0.write_all(format!("{}\n", text(&line)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_log_event_stays_one_printable_line() {
        let mut log = Events(Vec::new());
        log.write_all("queue=größe\x1b[31m\nFAKE\u{9b}\u{202e}\n".as_bytes()).unwrap();
        assert_eq!(String::from_utf8(log.0).unwrap(), "queue=größe\\u001b[31m\\nFAKE\\u009b\\u202e\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({"name": "\\\u{7f}\u{85}\u{2066}\n"});
        let escaped = json(&format!("{value:#}")).into_owned();
        assert!(escaped.is_ascii());
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }
}
