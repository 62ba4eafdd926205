//! Reads the lines of an import file as editors and shells save them.

use std::io::{self, BufRead, BufReader, Read};

use super::line::Line;

/// The last line of an export of release 0.5.0 that has failed.
const INTERRUPTED: &[u8] = b" \t \t";

/// Yields each line without its line ending and byte order mark. The input is UTF-8, or UTF-16 with a byte order mark,
/// which Windows PowerShell writes.
pub(super) struct Lines<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    /// Converts a code unit, if the input is UTF-16.
    utf16: Option<fn([u8; 2]) -> u16>,
    pub(super) bytes_read: u64,
    /// Whether the input has the mark of an export that failed, without further lines of its queue.
    pub(super) is_interrupted: bool,
    previous: String,
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl<'a> Lines<'a> {
    /// Detects the encoding.
    ///
    /// # Errors
    /// The input cannot be read, or is compressed.
    pub(super) fn new(input: Box<dyn Read + 'a>) -> io::Result<Lines<'a>> {
        let mut input = BufReader::new(input);
        let utf16: Option<fn([u8; 2]) -> u16> = match input.fill_buf()? {
            [0xff, 0xfe, ..] => Some(u16::from_le_bytes),
            [0xfe, 0xff, ..] => Some(u16::from_be_bytes),
            [0x1f, 0x8b, ..] | [0x28, 0xb5, ..] | [b'P', b'K', ..] => {
                return Err(invalid(
                    "the file is compressed; decompress it, as in `zcat FILE | combctl import -`",
                ));
            }
            _ => None,
        };
        Ok(Lines { input, utf16, bytes_read: 0, is_interrupted: false, previous: String::new() })
    }

    /// The next line; a blank line is empty. Invalid text is an error, because replacing it would change a payload.
    ///
    /// # Errors
    /// The line cannot be read or decoded.
    pub(super) fn next(&mut self) -> io::Result<Option<String>> {
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let line = match self.utf16 {
            Some(decode) => self.utf16_line(decode)?,
            None => {
                let mut bytes = Vec::new();
                self.bytes_read += self.input.read_until(b'\n', &mut bytes)? as u64;
                String::from_utf8(bytes).ok()
            }
        };
        let line = line.filter(|line| !line.contains('\0'));
        let line = line.ok_or_else(|| invalid("invalid text encoding; save the file as UTF-8"))?;
        if line.as_bytes().starts_with(INTERRUPTED) {
            let queue = |text: &str| Line::parse(text.trim()).ok().map(|line| line.queue);
            self.is_interrupted |= queue(&line).is_none_or(|next| Some(next) != queue(&self.previous));
        }
        self.previous.clone_from(&line);
        // Concatenated files have a byte order mark in later lines too.
        Ok(Some(line.trim_start_matches('\u{feff}').trim().to_owned()))
    }

    fn utf16_line(&mut self, decode: fn([u8; 2]) -> u16) -> io::Result<Option<String>> {
        let (mut units, mut unit) = (Vec::new(), [0; 2]);
        while units.last() != Some(&u16::from(b'\n')) && !self.input.fill_buf()?.is_empty() {
            self.input.read_exact(&mut unit)?;
            units.push(decode(unit));
            self.bytes_read += 2;
        }
        Ok(String::from_utf16(&units).ok())
    }
}
