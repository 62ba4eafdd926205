//! Finds what is intact in a corrupt batch of the Raft log, for the offline tools.
//!
//! The hash of a record depends on its position, so every position can be tried. The bytes between valid entries go to a salvage,
//! which finds the messages in them.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use comb_storage::engine::rebuild::Stretch;
use comb_storage::io::FsFile;

use crate::replication::log::LogError;
use crate::replication::log::file::{BATCH_HEADER_BYTES, LogFile, RECORD_HEADER_BYTES};
use crate::replication::wire::Entry;

/// What precedes the records of a commit in its entry: the index, the term, the kind, the mark, a position and three counts.
const COMMIT_HEADER_BYTES: usize = RECORD_HEADER_BYTES + 2 * 8 + 1 + 3 * 8 + 8 + 3 * 4;

/// Maximum distance of an entry from the commit index before it. It keeps a length in arbitrary bytes from causing a long hash.
const INDEX_DISTANCE_MAX: u64 = 1 << 24;

pub(super) enum Piece {
    Entry(Entry),
    Corrupt(Stretch),
}

/// The valid entries in a range that starts with a batch, and the bytes between them. `committed` is the commit index before it.
pub(super) fn pieces<File: FsFile>(
    (file, contents): (&LogFile<File>, &Bytes),
    range: Range<u64>,
    committed: u64,
) -> Result<Vec<Piece>, LogError> {
    let end = contents.len().min(range.end as usize);
    let stated_end = |at: usize| {
        let mut header = contents.get(at + 8..end)?;
        let (bytes, index) = (header.try_get_u32_le().ok()?, header.try_get_u64_le().ok()?);
        let is_plausible = index > 0 && index.abs_diff(committed) < INDEX_DISTANCE_MAX;
        Some(at + RECORD_HEADER_BYTES + bytes as usize).filter(|it| is_plausible && *it <= end)
    };
    // One block can have the end of a commit and the start of another.
    let corrupt = |start: usize, end: usize| {
        let middle = stated_end(start).map_or(start, |it| it.min(end));
        let stretch = |range| Stretch { source: contents.clone(), range, header_bytes: COMMIT_HEADER_BYTES };
        [start..middle, middle..end].into_iter().filter(|it| !it.is_empty()).map(stretch).map(Piece::Corrupt)
    };
    let first = range.start as usize + BATCH_HEADER_BYTES;
    let (mut pieces, mut start) = (Vec::new(), first);
    for at in first..end {
        let Some(next) = stated_end(at).filter(|_| at >= start) else { continue };
        if !file.starts_batch(contents, at as u64)
            && let Some((entry, _)) = file.entry(contents, at as u64)?
        {
            pieces.extend(corrupt(start, at).chain([Piece::Entry(entry)]));
            start = next;
        }
    }
    let rest = contents.get(start..end).unwrap_or_default();
    let padding = rest.iter().rposition(|byte| *byte != 0).map_or(start, |last| start + last + 1);
    pieces.extend(corrupt(start, padding.max(stated_end(start).unwrap_or(start))));
    Ok(pieces)
}
