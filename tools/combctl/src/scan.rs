//! The frames of a file that are whole, also behind damage.
//!
//! Must not: be used for what has to be proven. A frame behind damage is chained to nothing that is there.

use std::io;

use comb::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, mark};
use comb::io::{BLOCK_BYTES, FsFile as _, ReadAt as _};
use comb::log::appender::Resume;
use comb::log::walk::{Found, Walk};
use comb::types::{FileNumber, LogId, Seq};

use crate::view::ViewFile;

/// Frames, one after the other, and what is between them.
pub(crate) struct Scan {
    walk: Walk<ViewFile>,
    /// Stretches in which no whole frame begins, and that hold something.
    pub(crate) damaged: Vec<(u64, u64)>,
}

impl Scan {
    /// The frames from where a walk stands.
    pub(crate) fn new(walk: Walk<ViewFile>) -> Scan {
        Scan { walk, damaged: Vec::new() }
    }

    /// The next whole frame.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn next(&mut self) -> io::Result<Option<Found>> {
        if let Some(found) = self.walk.next_frame()? {
            return Ok(Some(found));
        }
        let stopped = self.walk.resume();
        if self.walk.ends_here()? {
            return Ok(None);
        }
        let file_bytes = self.walk.file().bytes()?;
        // What follows may be whole, and the frame or header that it is chained to is not.
        let mut position = stopped.position;
        while position < file_bytes {
            if let Some(header) = self.header_at(position)?
                && !self.is_misplaced(&header, position, stopped.last_seq)?
            {
                self.walk.rewind(Resume { position, chain: header.chain, ..stopped });
                if let Some(found) = self.walk.next_frame()? {
                    if position > stopped.position {
                        self.damaged.push((stopped.position, position));
                    }
                    return Ok(Some(found));
                }
            }
            position += BLOCK_BYTES as u64;
        }
        self.walk.rewind(stopped);
        let end = self.walk.later_frames(stopped.position)?.dirty_end;
        self.damaged.push((stopped.position, end));
        // Nothing is left to be found.
        self.walk.rewind(Resume { position: file_bytes, ..stopped });
        Ok(None)
    }

    /// The header at a block, if one of this file is there.
    fn header_at(&self, position: u64) -> io::Result<Option<FrameHeader>> {
        let header = *self.walk.header();
        let bytes = self.walk.file().read_at(position, FRAME_HEADER_BYTES)?;
        let found = FrameHeader::decode(&bytes, header.number).ok();
        Ok(found.filter(|found| found.mark == mark(header.log, header.number)))
    }

    /// Whether a frame is out of order, because a disk has written its block to the wrong place.
    fn is_misplaced(&self, header: &FrameHeader, position: u64, last_seq: Seq) -> io::Result<bool> {
        if header.seq < last_seq {
            return Ok(true);
        }
        for later in (position + header.frame_bytes()..self.walk.file().bytes()?).step_by(BLOCK_BYTES) {
            if let Some(next) = self.header_at(later)? {
                return Ok(header.kind == FrameKind::Seal || (last_seq < next.seq && next.seq < header.seq));
            }
        }
        Ok(false)
    }
}

/// The frames with messages of a segment whose headers are whole, whatever became of their bodies.
///
/// # Errors
/// The file cannot be read.
pub(crate) fn headed(
    file: ViewFile,
    log: LogId,
    segment: FileNumber,
) -> io::Result<impl Iterator<Item = io::Result<Found>>> {
    // The length in a header is not used, because a disk may have written that block to the wrong place.
    let mut headers = Vec::new();
    for position in (BLOCK_BYTES as u64..file.bytes()?).step_by(BLOCK_BYTES) {
        let header = FrameHeader::decode(&file.read_at(position, FRAME_HEADER_BYTES)?, segment).ok();
        let header = header.filter(|header| header.mark == mark(log, segment));
        headers.extend(
            header
                .filter(|it| matches!(it.kind, FrameKind::Commit | FrameKind::Rewrite))
                .map(|it| (position, it)),
        );
    }
    let (mut headers, mut last) = (headers.into_iter().peekable(), None::<FrameHeader>);
    Ok(std::iter::from_fn(move || {
        loop {
            let (position, header) = headers.next()?;
            let last_seq = last.map_or(Seq(0), |last| last.seq);
            let is_misplaced = header.seq < last_seq
                || last.is_some_and(|last| last.body_hash == header.body_hash)
                || headers.peek().is_some_and(|(_, next)| last_seq < next.seq && next.seq < header.seq);
            if !is_misplaced {
                last = Some(header);
                let body = file.read_at(position + FRAME_HEADER_BYTES as u64, header.body_bytes as usize);
                return Some(body.map(|body| Found { header, position, body }));
            }
        }
    }))
}
