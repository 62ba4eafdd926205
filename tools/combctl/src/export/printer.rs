//! Prints exported lines, so that an output that ends early does not look complete.
//!
//! Every write but the last ends within a line, so a killed export leaves an incomplete line. An export that fails ends its
//! last line, because it may be resumed, and then writes [`INTERRUPTED`].

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;

use comb::telemetry::escape;

/// A last line without a line break. Parsers of JSON ignore it, also if a resumed export is appended.
pub(crate) const INTERRUPTED: &[u8] = b" \t \t";

const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Terminal,
    Redirected,
    /// The file of `--output`.
    File,
}

/// A file or pipe gets payloads byte for byte, and a terminal gets them escaped.
pub(crate) struct Printer {
    out: File,
    kind: Kind,
    buffer: Vec<u8>,
    has_written: bool,
    /// Whether it has been ended, or a write has failed.
    is_closed: bool,
}

impl Printer {
    pub(super) fn to_stdout() -> io::Result<Printer> {
        // The buffer of `Stdout` would end each write at a line break.
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let kind = if out.is_terminal() { Kind::Terminal } else { Kind::Redirected };
        Ok(Printer::new(out, kind))
    }

    pub(super) fn to_file(file: File) -> Printer {
        Printer::new(file, Kind::File)
    }

    fn new(out: File, kind: Kind) -> Printer {
        Printer { out, kind, buffer: Vec::new(), has_written: false, is_closed: false }
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind == Kind::File
    }

    pub(crate) fn put(&mut self, line: &str) -> io::Result<()> {
        let start = self.buffer.len();
        match self.kind {
            Kind::Terminal => writeln!(self.buffer, "{}", escape::json(line))?,
            Kind::Redirected | Kind::File => writeln!(self.buffer, "{line}")?,
        }
        // The first byte goes out at once, because an empty output is that of an empty queue.
        if start >= BUFFER_BYTES || (!self.has_written && self.kind != Kind::Terminal) {
            self.has_written = true;
            let written = self.out.write_all(self.buffer.drain(..=start).as_slice());
            self.is_closed = written.is_err();
            return written;
        }
        Ok(())
    }

    pub(crate) fn end(mut self) -> io::Result<()> {
        self.is_closed = true;
        self.out.write_all(&self.buffer)?;
        if self.is_file() && self.out.metadata()?.is_file() { self.out.sync_data() } else { Ok(()) }
    }
}

impl Drop for Printer {
    fn drop(&mut self) {
        if !self.is_closed {
            // An output without lines stays empty, because scripts test for that.
            if self.has_written && self.kind != Kind::Terminal {
                self.buffer.extend_from_slice(INTERRUPTED);
            }
            // The command is already failing.
            let _ = self.out.write_all(&self.buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_that_is_not_ended_keeps_its_lines_and_gets_the_mark() {
        for (lines, is_ended, expected) in
            [(2, true, "{}\n{}\n"), (2, false, "{}\n{}\n \t \t"), (0, false, "")]
        {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut printer = Printer::to_file(file.reopen().unwrap());
            (0..lines).for_each(|_| printer.put("{}").unwrap());
            if is_ended {
                printer.end().unwrap()
            } else {
                drop(printer)
            }
            assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected);
        }
    }
}
