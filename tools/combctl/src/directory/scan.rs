//! The frames of a file that are whole, also behind damage.
//!
//! Must not: be used for what has to be proven. A frame behind damage is chained to nothing that is there.

use std::io;

use comb_storage::engine::ViewFile;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, mark};
use comb_storage::format::run::{RUN_HEADER_BYTES, RunForm, RunHeader, Runs};
use comb_storage::io::{BLOCK_BYTES, FsFile as _, ReadAt as _};
use comb_storage::log::Resume;
use comb_storage::log::walk::{Found, Walk};
use comb_storage::types::{FileNumber, LogId, LogTime, Seq};

use crate::directory::files::Files;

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

/// The position and header of each frame with messages in a segment, whatever became of its body.
pub(crate) fn frame_headers(
    file: &ViewFile,
    log: LogId,
    segment: FileNumber,
) -> io::Result<Vec<(u64, FrameHeader)>> {
    // The length in a header is not used, because a disk may have written that block to the wrong place.
    let mut found = Vec::new();
    for position in (BLOCK_BYTES as u64..file.bytes()?).step_by(BLOCK_BYTES) {
        let header = FrameHeader::decode(&file.read_at(position, FRAME_HEADER_BYTES)?, segment).ok();
        let header = header.filter(|header| header.mark == mark(log, segment));
        found.extend(header.filter(|it| it.kind == FrameKind::Commit).map(|it| (position, it)));
    }
    let (mut found, mut headers) = (found.into_iter().peekable(), Vec::<(u64, FrameHeader)>::new());
    while let Some((position, header)) = found.next() {
        let last_seq = headers.last().map_or(Seq(0), |(_, last)| last.seq);
        let is_misplaced = header.seq < last_seq
            || headers.last().is_some_and(|(_, last)| last.body_hash == header.body_hash)
            || found.peek().is_some_and(|(_, next)| last_seq < next.seq && next.seq < header.seq);
        headers.extend((!is_misplaced).then_some((position, header)));
    }
    Ok(headers)
}

/// The first valid run in a part of a frame's body, and its position. After damage, a pushed run must not be older than
/// `since`, the time of the frame before, because it could be from a block that was written to the wrong place.
pub(crate) fn next_run(body: &[u8], since: LogTime) -> Option<(usize, RunHeader)> {
    (0..body.len()).find_map(|at| {
        let run = RunHeader::decode(body.get(at..)?).ok()?;
        let fits = at + RUN_HEADER_BYTES + run.bytes as usize <= body.len();
        (fits && (at == 0 || run.form != RunForm::Pushed || run.logged >= since)).then_some((at, run))
    })
}

/// Splits a frame into one for each of its valid runs, if damage hides any of them from `Runs`.
fn split_at_damage(found: Found, since: LogTime) -> Vec<Found> {
    if Runs::new(&found.body).all(|item| item.is_ok_and(|item| item.ids(&mut Vec::new()).is_ok())) {
        return vec![found];
    }
    let (mut parts, mut at) = (Vec::new(), 0);
    while let Some((skipped, run)) = found.body.get(at..).and_then(|rest| next_run(rest, since)) {
        let start = at + skipped;
        at = start + RUN_HEADER_BYTES + run.bytes as usize;
        parts.push(Found {
            header: found.header,
            position: found.position + start as u64,
            body: found.body.slice(start..at),
        });
    }
    parts
}

/// The runs of a segment's frames whose headers are whole, as the bodies of frames. A damaged frame comes in parts, each
/// with a position that puts its run in the right place.
///
/// # Errors
/// The file cannot be read.
pub(crate) fn headed(
    files: Files<'_>,
    segment: FileNumber,
) -> io::Result<impl Iterator<Item = io::Result<Found>>> {
    let (file, mut last) = (files.open(FileKind::Segment, segment)?, LogTime(0));
    Ok(frame_headers(&file, files.log, segment)?.into_iter().flat_map(move |(position, header)| {
        let since = std::mem::replace(&mut last, header.log_time);
        match file.read_at(position + FRAME_HEADER_BYTES as u64, header.body_bytes as usize) {
            Ok(body) => {
                split_at_damage(Found { header, position, body }, since).into_iter().map(Ok).collect()
            }
            Err(error) => vec![Err(error)],
        }
    }))
}
