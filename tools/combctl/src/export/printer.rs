//! Prints exported lines, so that an output that ends early does not look complete.
//!
//! Every write but the last ends within a line, so a killed export leaves an incomplete line. An export that fails ends its
//! last line, because it may be resumed, and then writes [`INTERRUPTED`].

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};

use comb::telemetry::escape;
use comb::types::{Offset, WallTime};

use super::After;

/// A last line without a line break. Parsers of JSON ignore it, also if a resumed export is appended.
pub(crate) const INTERRUPTED: &[u8] = b" \t \t";

const BUFFER_BYTES: usize = 64 << 10;

/// A kill cannot split a write to a pipe that is no larger than this.
const PIPE_BUF: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Terminal,
    Pipe,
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
    /// The message of the last line.
    place: Option<After>,
}

impl Printer {
    pub(super) fn to_stdout() -> io::Result<Printer> {
        // The buffer of `Stdout` would end each write at a line break.
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let kind = match out.is_terminal() {
            true => Kind::Terminal,
            false if out.metadata()?.file_type().is_fifo() => Kind::Pipe,
            false => Kind::Redirected,
        };
        Ok(Printer::new(out, kind))
    }

    pub(super) fn to_file(file: File) -> Printer {
        Printer::new(file, Kind::File)
    }

    fn new(out: File, kind: Kind) -> Printer {
        Printer { out, kind, buffer: Vec::new(), has_written: false, is_closed: false, place: None }
    }

    /// Lets only its owner read the output, if that is a file. Call it before the first line.
    pub(crate) fn protect(&self) -> io::Result<()> {
        let is_open = || self.out.metadata().map(|it| it.is_file() && it.permissions().mode() & 0o077 != 0);
        // Some file systems accept the change and ignore it.
        if is_open()? && (self.out.set_permissions(Permissions::from_mode(0o600)).is_err() || is_open()?) {
            return Err(io::Error::other(
                "the queue is encrypted, and other users could read its plaintext in this file; write to a file of your own, \
                 or to a pipe",
            ));
        }
        Ok(())
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind == Kind::File
    }

    pub(crate) fn put(&mut self, line: &str) -> io::Result<()> {
        let start = self.buffer.len();
        match self.kind {
            Kind::Terminal => writeln!(self.buffer, "{}", escape::json(line))?,
            _ => writeln!(self.buffer, "{line}")?,
        }
        // The first byte goes out at once, because an empty output is that of an empty queue.
        if start >= BUFFER_BYTES || (!self.has_written && self.kind != Kind::Terminal) {
            self.has_written = true;
            self.write(start + 1).inspect_err(|_| self.is_closed = true)?;
        }
        Ok(())
    }

    /// Records the message of the last line, so that a failure can say where to resume. `seen` is as in [`After`].
    pub(crate) fn note_place(&mut self, partition: &str, offset: Offset, seen: WallTime) {
        let place = self.place.get_or_insert_with(|| After { partition: String::new(), offset, seen: None });
        partition.clone_into(&mut place.partition);
        (place.offset, place.seen) = (offset, place.seen.max(Some(seen)));
    }

    /// Writes and removes the first `bytes` of the buffer.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        let limit = if self.kind == Kind::Pipe { PIPE_BUF } else { bytes };
        let mut done = 0;
        while done < bytes {
            let end = if done + limit < bytes { within_line(&self.buffer, done + limit) } else { bytes };
            match self.out.write(self.buffer.get(done..end).unwrap_or_default()) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => done += written,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    // A full disk can end a file anywhere. Only a regular file can be truncated.
                    let excess = (done - within_line(&self.buffer, done)) as u64;
                    let _ =
                        self.out.metadata().and_then(|it| self.out.set_len(it.len().saturating_sub(excess)));
                    return Err(error);
                }
            }
        }
        self.buffer.drain(..bytes);
        Ok(())
    }

    pub(crate) fn end(mut self) -> io::Result<()> {
        self.is_closed = true;
        self.write(self.buffer.len())?;
        if self.is_file() && self.out.metadata()?.is_file() { self.out.sync_data() } else { Ok(()) }
    }
}

/// The last position up to `end` that is not beside a line break, or 0.
fn within_line(bytes: &[u8], end: usize) -> usize {
    (1..=end).rfind(|at| ![bytes.get(at - 1), bytes.get(*at)].contains(&Some(&b'\n'))).unwrap_or(0)
}

impl Drop for Printer {
    fn drop(&mut self) {
        if !self.is_closed {
            // An output without lines stays empty, because scripts test for that.
            if self.has_written && self.kind != Kind::Terminal {
                self.buffer.extend_from_slice(INTERRUPTED);
            }
            // The command is already failing.
            if self.write(self.buffer.len()).is_ok()
                && let Some(place) = self.place.as_ref().filter(|_| !self.is_file())
            {
                crate::output::warn(&format!(
                    "the export is incomplete; resume with --after {:?}",
                    place.to_string()
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_does_not_end_beside_a_line_break() {
        assert_eq!([0, 2, 3, 4, 5].map(|end| within_line(b"{1}\n{2}\n", end)), [0, 2, 2, 2, 5]);
    }

    #[test]
    fn an_output_that_is_not_ended_keeps_its_lines_and_gets_the_mark() -> io::Result<()> {
        for (lines, is_ended, expected) in
            [(2, true, "{}\n{}\n"), (2, false, "{}\n{}\n \t \t"), (0, false, "")]
        {
            let file = tempfile::NamedTempFile::new()?;
            let mut printer = Printer::to_file(file.reopen()?);
            (0..lines).try_for_each(|_| printer.put("{}"))?;
            if is_ended {
                printer.end()?
            } else {
                drop(printer)
            }
            assert_eq!(std::fs::read_to_string(file.path())?, expected);
        }
        Ok(())
    }
}
