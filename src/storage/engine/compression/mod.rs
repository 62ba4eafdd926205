//! Compresses sealed segments and their index files in the background (ADR 74).
//!
//! Invariants:
//! - Positions do not change, so compression is local to a node and needs no record.
//! - A segment is compressed only after a later one has a durable commit, so recovery does not append to it.

mod compressor;
mod shared;

pub use self::compressor::Compressor;
pub use self::shared::{Outlook, Outlooks, Shared, Totals};

use std::io;
use std::path::Path;

pub(crate) use self::shared::Link;
use super::Layout;
use super::pins::Pins;
use crate::format::compressed::CompressedHeader;
use crate::format::file_header::FileKind;
use crate::io::{BLOCK_BYTES, Fs, OpenMode, ReadAt};
use crate::log::content::{Inline, Replacement};
use crate::types::{FileNumber, LogId};

/// The setting `log.compression`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Compress after a delay, using only idle CPU time.
    Idle,
    /// Compress without a delay, at normal priority.
    Eager,
    /// Do not compress.
    Off,
}

/// Returns whether the file exists and is neither compressed nor a stub.
fn is_original(fs: &impl Fs, path: &Path) -> io::Result<bool> {
    match fs.open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        file => Ok(CompressedHeader::is_uncompressed(&file?.read_at(0, BLOCK_BYTES)?)),
    }
}

/// Puts a compressed file in place, unless its original was removed or replaced meanwhile.
fn install<F: Fs>(fs: &F, pins: &Pins, segment: FileNumber, staged: Replacement<F>) -> io::Result<()> {
    let number = staged.path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
    assert!(
        number == Some(segment.0),
        "invariant violated: {:?} is not a file of segment {segment}",
        staged.path
    );
    // Freeing the old file is slow. This descriptor delays that until the locks are released.
    let _old = fs.open(&staged.path, OpenMode::Read);
    let installed =
        pins.without_removal(|| if is_original(fs, &staged.path)? { staged.install() } else { Ok(()) });
    pins.replaced(segment);
    installed
}

/// Compresses a segment and its index on the calling thread. One thread may do this beside the [`Compressor`].
pub fn compress_now<F: Fs>(fs: &F, layout: &Layout, id: (LogId, FileNumber), pins: &Pins) -> io::Result<()> {
    let install =
        |staged: Option<Replacement<F>>| staged.map_or(Ok(()), |staged| install(fs, pins, id.1, staged));
    if is_original(fs, &layout.path(FileKind::Segment, id.1))? {
        install(Replacement::segment(fs, layout, id, &Inline)?)?;
    }
    if is_original(fs, &layout.index(id.1))? {
        install(Replacement::index(fs, layout, id, &Inline)?)?;
    }
    Ok(())
}
