//! Lets `combctl salvage` recover past corruption in the parts of files that the checkpoint covers.
//!
//! A start reads the checkpoint's segment and cursor file from their first frames, and fails at an invalid one. Salvage
//! adds a substitute for such a file to its view of the directory; none ever exists on disk. That of a segment is an index,
//! with the readable runs and a placeholder for each missing message. That of a cursor file only has to exist.

use std::path::PathBuf;

use super::{Recovery, RecoveryError};
use crate::engine::extraction::header_of;
use crate::engine::machine::Machine;
use crate::format::checkpoint::CheckpointInfo;
use crate::format::file_header::FileKind;
use crate::format::frame::FrameKind;
use crate::format::index::RunRow;
use crate::index::runs::Place;
use crate::io::{BLOCK_BYTES, Fs, OpenMode};
use crate::log::files::Layout;
use crate::log::sealed::Sealed;
use crate::types::FileNumber;

/// The path at which recovery looks for the substitute of a segment or cursor file.
#[must_use]
pub fn substitute_for(layout: &Layout, kind: FileKind, number: FileNumber) -> PathBuf {
    layout.path(kind, number).with_extension("substitute")
}

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    /// Indexes the checkpoint's segment from the invalid frame at `from` to the position at which replay starts, and moves
    /// its walk there. Returns `false` if there is no substitute index.
    pub(super) fn index_substitute(
        &mut self,
        info: &CheckpointInfo,
        from: u64,
    ) -> Result<bool, RecoveryError> {
        let (segment, path) = (info.segment, substitute_for(self.layout, FileKind::Segment, info.segment));
        let Ok(file) = self.fs.open(&path, OpenMode::Read) else { return Ok(false) };
        let mut runs = Vec::new();
        let mut collect = |row: RunRow, ids: &[_]| {
            // A placeholder points at the first frame header.
            let position = u64::from(row.position);
            if position == BLOCK_BYTES as u64 || (from..info.segment_position).contains(&position) {
                runs.push((row, ids.to_vec()));
            }
        };
        Sealed::open(file, self.superblock.0.log, segment)
            .and_then(|index| index.contents(&mut collect))
            .map_err(|error| RecoveryError::index(path, error))?;
        runs.sort_by_key(|(row, _)| (row.partition, row.base));
        for (row, ids) in runs {
            let applied = self.machine.apply_run(
                &header_of(&row),
                &ids,
                Place { segment, position: row.position.into() },
            );
            applied.map_err(|error| self.incomplete(error))?;
            self.machine.forget_notes();
        }
        let Some(open) = self.segments.get_mut(self.segment_at) else { return Ok(false) };
        open.walk(self.fs)?.skip_to(info.segment_position)?;
        Ok(true)
    }

    /// Moves the walk of the checkpoint's cursor file past an invalid frame, if the file has a substitute and the next
    /// header shows that no commit after the checkpoint was there. Returns whether it did.
    pub(super) fn skip_covered_commits(&mut self) -> Result<bool, RecoveryError> {
        let Some((info, open)) = self.checkpoint.zip(self.cursors.get_mut(self.cursor_at)) else {
            return Ok(false);
        };
        if self.last_seq > info.seq
            || self
                .fs
                .open(&substitute_for(self.layout, FileKind::Cursor, open.number), OpenMode::Read)
                .is_err()
        {
            return Ok(false);
        }
        let walk = open.walk(self.fs)?;
        let Some((position, next)) = walk.next_header()? else { return Ok(false) };
        let is_covered =
            next.seq <= info.seq || (next.kind == FrameKind::Commit && next.seq == info.seq.next());
        if is_covered {
            walk.skip_to(position)?;
        }
        Ok(is_covered)
    }
}
