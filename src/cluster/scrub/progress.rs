//! The `SCRUB` file: where the current pass is, and what is known to be corrupt.

use std::io;
use std::path::{Path, PathBuf};

use comb_storage::io::background::{read_hint, write_hint};
use comb_storage::meters::Finding;
use comb_storage::types::LogId;
use serde::{Deserialize, Serialize};

use super::check::Position;
use super::files::FileId;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) pass: Option<Pass>,
    pub(super) completed_us: u64,
    pub(super) corrupt: Vec<CorruptFile>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) file: FileId,
    pub(super) position: Position,
    /// The last file of this kind in the pass, so that a pass ends even if the log grows faster than it is read.
    pub(super) last: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct CorruptFile {
    pub(super) file: FileId,
    pub(super) position: Position,
    pub(super) finding: Finding,
}

fn path(root: &Path) -> PathBuf {
    root.join("SCRUB")
}

fn checksum(log: LogId, json: &str) -> String {
    format!("{:08x}", crc32fast::hash(&[&log.0.to_le_bytes(), json.as_bytes()].concat()))
}

impl Progress {
    /// `None` if the file is missing, torn or from another log.
    pub(super) fn load(root: &Path, log: LogId) -> Option<Progress> {
        let text = String::from_utf8(read_hint(path(root)).ok()?).ok()?;
        let (sum, json) = text.lines().next()?.split_once(' ')?;
        serde_json::from_str(json).ok().filter(|_| sum == checksum(log, json))
    }

    pub(super) fn save(&self, root: &Path, log: LogId) -> io::Result<()> {
        let json = serde_json::to_string(self)?;
        write_hint(&path(root), format!("{} {json}\n", checksum(log, &json)).as_bytes())
    }
}
