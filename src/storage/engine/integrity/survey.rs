//! Checks files that nothing is writing. A file that cannot be read counts as invalid.

use std::error::Error;
use std::io;

use bytes::Bytes;

use crate::engine::Layout;
use crate::engine::export::open_walk;
use crate::format::checkpoint::Decoder;
use crate::format::file_header::FileKind;
use crate::format::frame::{FrameHeader, FrameKind};
use crate::io::{Fs, FsFile, OpenMode, ReadAt};
use crate::log::sealed::Sealed;
use crate::types::{FileNumber, LogId, Seq};

/// Identifies a commit's frame in a segment. Message ids are random, so two copies of the log that share this frame are
/// identical up to it.
#[derive(Clone, Copy, Debug)]
pub struct FrameId {
    pub position: u64,
    pub header: FrameHeader,
}

impl FrameId {
    /// Whether `bytes`, from the same position in another copy, begin with this frame.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        FrameHeader::decode(bytes, self.header.file)
            .is_ok_and(|other| other.body_hash == self.header.body_hash)
    }
}

/// A summary of the valid frames at the start of a segment or cursor file.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidPrefix {
    /// The byte after the last valid frame.
    pub end: u64,
    pub records: u64,
    pub last_commit: Option<FrameId>,
    pub is_sealed: bool,
    /// Whether the valid frames are all that the file holds.
    pub ends_cleanly: bool,
}

impl ValidPrefix {
    pub fn of(fs: &impl Fs, layout: &Layout, log: LogId, kind: FileKind, number: FileNumber) -> ValidPrefix {
        let mut survey = ValidPrefix::default();
        let mut read = || -> io::Result<bool> {
            let mut walk = open_walk(fs, layout, log, kind, number)?;
            survey.end = walk.resume().position;
            while let Some(found) = walk.next_frame()? {
                survey.end = walk.resume().position;
                survey.records += u64::from(found.header.records);
                survey.is_sealed = found.header.kind == FrameKind::Seal;
                if found.header.kind == FrameKind::Commit {
                    survey.last_commit = Some(FrameId { position: found.position, header: found.header });
                }
            }
            Ok(survey.is_sealed || walk.ends_here()?)
        };
        survey.ends_cleanly = read().unwrap_or(false);
        survey
    }
}

/// Opens the index file of a segment. Returns `None` if it is missing, unreadable or has an invalid header.
pub fn open_index<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Option<Sealed<F::File>> {
    Sealed::open(fs.open(&layout.index(segment), OpenMode::Read).ok()?, log, segment).ok()
}

/// The number of runs in a segment, if it has an index that recovery can use.
pub fn indexed_runs(fs: &impl Fs, layout: &Layout, log: LogId, segment: FileNumber) -> Option<u64> {
    let index = open_index(fs, layout, log, segment)?;
    index.spans(&mut |_| ()).ok()?;
    Some(index.info().runs.into())
}

/// Whether a stub is valid; `None` for any other file.
pub fn is_valid_stub(fs: &impl Fs, path: &std::path::Path) -> Option<bool> {
    let stub = fs.open(path, OpenMode::Read).and_then(|file| crate::log::offloaded::read_stub(&file));
    match stub {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Some(false),
        stub => stub.ok()?.map(|_| true),
    }
}

/// Opens a checkpoint file and verifies all of it.
#[expect(clippy::type_complexity, reason = "a closure type cannot have an alias")]
pub fn open_checkpoint<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    seq: Seq,
) -> Result<Decoder<impl FnMut(u64, usize) -> Result<Bytes, Box<dyn Error>> + use<F>>, Box<dyn Error>> {
    let file = fs.open(&layout.checkpoint(seq), OpenMode::Read)?;
    let file_bytes = file.bytes()?;
    Decoder::new(move |position, bytes| Ok(file.read_at(position, bytes)?), file_bytes, log, seq)
}
