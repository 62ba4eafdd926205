//! Prints exported lines, with the marks of `ends`.
//!
//! The end of the latest line stays in the buffer until it is known whether that line is the last.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use comb_server::telemetry::escape;
use comb_storage::types::{Offset, WallTime};

use super::After;
use super::ends::{BEGIN, END, TAIL};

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
    /// It ends with `TAIL`, unless the output has no line yet.
    buffer: Vec<u8>,
    /// The length to which a resumed file is truncated before the first write.
    kept_bytes: Option<u64>,
    /// Whether it has been ended, or a write has failed.
    is_closed: bool,
    /// The message of the last line.
    place: Option<After>,
}

impl Printer {
    pub(super) fn to_stdout() -> io::Result<Printer> {
        // The buffer of `Stdout` would end each write at a line break.
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let kind = if out.is_terminal() { Kind::Terminal } else { Kind::Redirected };
        Ok(Printer::new(out, kind))
    }

    /// If the file has lines, `kept_bytes` is its length without the `END` and `TAIL` of the last one.
    pub(super) fn to_file(file: File, kept_bytes: Option<u64>) -> Printer {
        let mut printer = Printer::new(file, Kind::File);
        printer.buffer.extend(kept_bytes.map_or("", |_| TAIL).bytes());
        printer.kept_bytes = kept_bytes;
        printer
    }

    fn new(out: File, kind: Kind) -> Printer {
        Printer { out, kind, buffer: Vec::new(), kept_bytes: None, is_closed: false, place: None }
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
        let is_first = self.buffer.is_empty();
        match self.kind {
            Kind::Terminal => writeln!(self.buffer, "{}", escape::json(line))?,
            _ => writeln!(self.buffer, "{line}")?,
        }
        if is_first {
            self.mark(BEGIN);
        }
        if self.buffer.len() >= BUFFER_BYTES {
            self.write(self.buffer.len() - TAIL.len()).inspect_err(|_| self.is_closed = true)?;
        }
        Ok(())
    }

    /// Adds a mark to the latest line.
    fn mark(&mut self, mark: &str) {
        if let Some(at) = self.buffer.len().checked_sub(TAIL.len()).filter(|_| self.kind != Kind::Terminal) {
            self.buffer.splice(at..at, mark.bytes());
        }
    }

    /// Records the message of the last line, so that a failure can say where to resume. `seen` is as in [`After`].
    pub(crate) fn note_place(&mut self, partition: &str, offset: Offset, seen: WallTime) {
        let place = self.place.get_or_insert_with(|| After { partition: String::new(), offset, seen: None });
        partition.clone_into(&mut place.partition);
        (place.offset, place.seen) = (offset, place.seen.max(Some(seen)));
    }

    /// Writes and removes the first `bytes` of the buffer.
    fn write(&mut self, bytes: usize) -> io::Result<()> {
        self.kept_bytes.take().map_or(Ok(()), |kept| self.out.set_len(kept))?;
        self.out.write_all(self.buffer.drain(..bytes).as_slice())
    }

    /// Call it only if the export has reached its end.
    pub(crate) fn end(mut self) -> io::Result<()> {
        self.is_closed = true;
        self.mark(END);
        self.write(self.buffer.len())?;
        if self.is_file() && self.out.metadata()?.is_file() { self.out.sync_data() } else { Ok(()) }
    }
}

impl Drop for Printer {
    /// Completes the last line of a failed export, so that a resumed one can be appended.
    fn drop(&mut self) {
        let has_new_lines = self.kept_bytes.is_none() || self.buffer.len() > TAIL.len();
        // The command is already failing.
        if !self.is_closed
            && has_new_lines
            && self.write(self.buffer.len()).is_ok()
            && let Some(place) = self.place.as_ref().filter(|_| !self.is_file())
        {
            crate::output::warn(&format!(
                "the export is incomplete; resume with --after {:?}",
                place.to_string()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_output_that_is_ended_gets_the_mark_of_its_end() -> io::Result<()> {
        for (lines, is_ended, expected) in [
            (1, true, "{<>}\n"),
            (3, true, "{<}\n{}\n{>}\n"),
            (2, false, "{<}\n{}\n"),
            (0, true, ""),
            (0, false, ""),
        ] {
            let file = tempfile::NamedTempFile::new()?;
            let mut printer = Printer::to_file(file.reopen()?, None);
            (0..lines).try_for_each(|_| printer.put("{}"))?;
            if is_ended {
                printer.end()?
            } else {
                drop(printer)
            }
            assert_eq!(std::fs::read_to_string(file.path())?, expected.replace('<', BEGIN).replace('>', END));
        }
        Ok(())
    }
}
