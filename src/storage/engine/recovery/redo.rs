//! Restores message frames that had not reached their segment before a crash, from their copies in cursor frames.
//!
//! A commit with a small message frame syncs only the cursor file, and the segment is written later. Several things
//! record how far the segments were written: a checkpoint, a clean shutdown, a later start, and the watermark of any
//! frame except a commit in a cursor file. Copies up to that point are ignored, so an invalid frame there still counts
//! as corruption, and a sealed, compressed or shared segment never changes.
//!
//! Every later copy is written, even if the segment seems to have it, because the page cache can show the bytes of a
//! failed write. An interrupted redo only repeats identical writes. At most 512 copies are held at a time.

use std::collections::VecDeque;
use std::io;

use crate::cursor::read_copy;
use crate::format::file_header::FileKind;
use crate::format::frame::{FrameHeader, FrameKind, MessageRef};
use crate::format::superblock::Superblock;
use crate::io::{AlignedBuf, Fs, FsFile, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::{Found, Walk};
use crate::types::{Epoch, Seq};

/// The copies of message frames that may be missing from their segments.
#[derive(Debug)]
pub struct Redo {
    epoch: Epoch,
    /// The seq up to which all message frames are known to have reached their segments.
    written: Seq,
    copies: VecDeque<(Seq, MessageRef, Vec<u8>)>,
    /// The first message frame that was invalid in its segment, so that replay used the copy.
    missing: Option<(Seq, MessageRef)>,
}

impl Redo {
    /// Creates an empty list. The superblock's checkpoint and clean shutdown show which commits need no redo.
    #[must_use]
    pub fn new(block: &Superblock) -> Redo {
        let written = block.clean_seq.max(block.checkpoint);
        Redo { epoch: block.epoch, written, copies: VecDeque::new(), missing: None }
    }

    /// Processes the next cursor frame: keeps its copy of a message frame, and drops the copies that it shows to be
    /// written.
    pub fn note(&mut self, Found { header, body, .. }: &Found) {
        if header.kind != FrameKind::Commit || header.epoch > self.epoch {
            self.epoch = self.epoch.max(header.epoch);
            self.note_written(header.watermark);
        }
        if header.kind == FrameKind::Commit
            && header.epoch == self.epoch
            && header.seq > self.written
            && let Some((at, copy)) = read_copy(body)
            && let Ok(copied) = FrameHeader::decode(copy, at.segment)
        {
            self.note_written(copied.watermark);
            self.copies.push_back((header.seq, at, copy.to_vec()));
        }
    }

    pub(super) fn note_written(&mut self, seq: Seq) {
        self.written = self.written.max(seq);
        self.copies.drain(..self.copies.partition_point(|(copied, ..)| *copied <= seq));
    }

    /// Returns the newest copy, if it belongs to commit `seq`.
    fn copy(&self, seq: Seq) -> Option<&[u8]> {
        self.copies.back().filter(|(last, ..)| *last == seq).map(|(.., copy)| copy.as_slice())
    }

    /// Drops the newest copy if it belongs to commit `seq`, so that it is not written to the segment.
    pub(super) fn discard(&mut self, seq: Seq) {
        self.copies.truncate(self.copies.len() - usize::from(self.copy(seq).is_some()));
    }

    /// Returns the next frame of a segment. If the frame at the position `at` is invalid, the copy from commit `seq` is
    /// used instead.
    pub(super) fn next_frame(
        &mut self,
        walk: &mut Walk<impl FsFile>,
        seq: Seq,
        at: &MessageRef,
    ) -> io::Result<Option<Found>> {
        let copy = self.copy(seq).filter(|_| walk.resume().position == at.position);
        let Some(found) = walk.next_frame()? else {
            let found = walk.next_copy(copy.unwrap_or_default())?;
            self.missing = self.missing.or(found.as_ref().map(|_| (seq, *at)));
            return Ok(found);
        };
        // A repair or restore may have changed the frame's header. Keep that one, because the next frame is chained to
        // it.
        if copy.is_some_and(|copy| FrameHeader::decode(copy, at.segment) != Ok(found.header)) {
            self.discard(seq);
        }
        self.note_written(found.header.watermark);
        Ok(Some(found))
    }

    /// Returns a frame that replay took from its copy although it is now known to have reached the segment, which means
    /// that the segment is corrupt.
    pub(super) fn corrupt(&self) -> Option<(Seq, MessageRef)> {
        self.missing.filter(|(seq, _)| *seq <= self.written)
    }

    /// Writes the copies to their segments, durably.
    ///
    /// # Errors
    /// A segment cannot be opened, written or synced.
    pub fn write(&mut self, fs: &impl Fs, layout: &Layout) -> io::Result<()> {
        for copies in self.copies.make_contiguous().chunk_by(|one, next| one.1.segment == next.1.segment) {
            let Some((_, first, _)) = copies.first() else { continue };
            let file = fs.open(&layout.path(FileKind::Segment, first.segment), OpenMode::Write)?;
            for (_, at, copy) in copies {
                let mut frame = AlignedBuf::from(copy.as_slice());
                frame.pad_to_block();
                file.write_at(at.position, &frame)?;
            }
            file.sync_data()?;
        }
        Ok(())
    }
}
