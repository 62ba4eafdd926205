//! What commands print: text for people, JSON for programs.

pub(crate) mod progress;
pub(crate) mod table;

use std::fmt::Write as _;
use std::io::{self, BufWriter, StdoutLock, Write as _};
use std::path::Path;

use comb_server::telemetry::escape;
use comb_storage::engine::Layout;
use serde_json::{Value, json};

use crate::directory::Directory;

/// How to print.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    /// One JSON document instead of text.
    pub(crate) is_json: bool,
}

impl Output {
    /// Prints the document, or the text for people.
    pub(crate) fn print(&self, value: &Value, text: &str) -> io::Result<()> {
        if self.is_json { self.text(&format!("{value:#}\n")) } else { self.text(text) }
    }

    /// Prints lines of text, escaped. The caller escapes names that may contain line breaks.
    ///
    /// # Errors
    /// Standard output does not take them. `main` treats a closed pipe as success.
    pub(crate) fn text(&self, text: &str) -> io::Result<()> {
        let lines: Vec<_> = text.split('\n').map(escape::text).collect();
        io::stdout().write_all(lines.join("\n").as_bytes())
    }

    /// What was looked at, for the beginning of a text.
    #[must_use]
    pub(crate) fn head(&self, directory: &Directory) -> String {
        let mut text = format!("{} up to seq {}", directory.layout.root().display(), directory.last_seq);
        if let Some(pid) = &directory.live {
            let _ = write!(text, "; process {pid} is writing to it, and later changes are not shown");
        }
        if let Some(cut) = directory.report.cut {
            let _ = write!(text, "; the next startup discards seq {cut}, which is incomplete");
        }
        text.push_str("\n\n");
        text
    }

    /// The same for programs.
    #[must_use]
    pub(crate) fn about(&self, directory: &Directory) -> Value {
        // What a running daemon's files show of it was vouched for when it was taken.
        let watermark = if directory.live.is_some() { directory.last_seq } else { directory.report.vouched };
        json!({
            "path": directory.layout.root().display().to_string(),
            "log": directory.log().text(),
            "lastSeq": directory.last_seq.0,
            "watermark": watermark.0,
            "logTimeUs": directory.log_time.0,
            "liveProcess": directory.live,
            "cutSeq": directory.report.cut.map(|seq| seq.0),
        })
    }
}

/// Prints one escaped line on standard error.
pub(crate) fn warn(text: &str) {
    let _ = writeln!(io::stderr(), "combctl: {}", escape::text(text));
}

/// Standard output with a buffer, for any number of lines. Flush it at the end.
pub(crate) fn buffered() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(64 << 10, io::stdout().lock())
}

/// A file's path as it is shown: within the data directory.
#[must_use]
pub(crate) fn relative(layout: &Layout, path: &Path) -> String {
    path.strip_prefix(layout.root()).unwrap_or(path).display().to_string()
}
