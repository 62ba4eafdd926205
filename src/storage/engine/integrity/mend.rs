//! Repairs a corrupt segment in place, frame by frame, from another cluster member's copy.
//!
//! A frame has the same position and body on every node, but its header is local. A corrupt body is therefore replaced
//! under the local header. If that header is corrupt too, the other copy's is used, and the chain values of the
//! following headers are rewritten to match.
//!
//! Invariants:
//! - A valid body is never overwritten, and a replacement is verified before it is written.
//! - A repair that was interrupted can be repeated.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::survey::{indexed_runs, open_index};
use super::suspects::Suspect;
use crate::engine::Layout;
use crate::engine::export::{invalid, open_walk};
use crate::engine::index_file::IndexFileError;
use crate::engine::recovery::RecoveryError;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, body_hash, chain_after, mark};
use crate::format::run::Runs;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode};
use crate::log::content::{Content, expand};
use crate::log::files::{Blank, prepare, scrub};
use crate::log::walk::Window;
use crate::types::{FileNumber, LogId, Offset, PartitionId, Seq};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The number of bytes that one step verifies, unless a frame is larger.
const STEP_BYTES: u64 = 2 << 20;

/// The segment and position at which recovery found corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flaw {
    segment: FileNumber,
    position: u64,
}

impl Flaw {
    pub fn of(error: &RecoveryError) -> Option<Flaw> {
        let (path, position) = match error {
            RecoveryError::Refused { path, position, .. }
            | RecoveryError::Segment(IndexFileError::Damaged { path, position, .. }) => (path, *position),
            RecoveryError::File { path, .. }
            | RecoveryError::MissingFile { path, .. }
            | RecoveryError::Segment(IndexFileError::Segment { path, .. }) => (path, 0),
            _ => return None,
        };
        let Suspect::Segment(segment) = Suspect::of(path) else { return None };
        Some(Flaw { segment, position })
    }
}

/// A byte range from another member's copy of the segment.
#[derive(Debug, Default)]
pub struct Excerpt {
    pub position: u64,
    pub bytes: Bytes,
}

impl Excerpt {
    fn get(&self, position: u64, bytes: u64) -> Option<&[u8]> {
        let from = usize::try_from(position.checked_sub(self.position)?).ok()?;
        self.bytes.get(from..)?.get(..bytes as usize)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MendStep {
    More,
    /// The repair needs this range from another copy, because the excerpt lacks it or is corrupt there too.
    Needs {
        position: u64,
        bytes: u64,
    },
    Done,
}

/// How the end of the segment is recognized.
#[derive(Clone, Copy, Debug)]
enum SegmentEnd {
    /// The segment is no longer written, and is complete once this many runs have been verified.
    Runs(u64),
    /// Frames that begin before this byte must be valid. A later one may be a torn write.
    Byte(u64),
}

/// The repair of one segment, to which nothing may be appended meanwhile.
#[derive(Debug)]
pub struct Mend<F> {
    fs: F,
    layout: Layout,
    pub log: LogId,
    pub segment: FileNumber,
    end: SegmentEnd,
    /// The partition and offset of each frame's first run, by the frame's position. They come from the index file.
    first_runs: Option<BTreeMap<u64, (PartitionId, Offset)>>,
    /// The position of the next frame. The next three fields are its chain value, and the run count and watermark
    /// before it.
    position: u64,
    chain: u64,
    runs: u64,
    watermark: Seq,
    /// The hash of the previous header as it was on disk, before the repair changed it.
    stored_chain: u64,
    pub has_written: bool,
}

impl<F: Fs> Mend<F> {
    /// Starts the repair of a segment that is no longer written and should have `runs` runs.
    pub fn sealed(fs: &F, layout: &Layout, log: LogId, segment: FileNumber, runs: u64) -> Mend<F> {
        let first_runs = || {
            let index = open_index(fs, layout, log, segment)?;
            let mut runs = BTreeMap::new();
            let listed = index.each_run(&mut |run| {
                let frame = u64::from(run.position).saturating_sub(FRAME_HEADER_BYTES as u64);
                runs.extend(frame.is_multiple_of(BLOCK).then_some((frame, (run.partition, run.base))));
            });
            listed.ok().map(|()| runs)
        };
        Mend {
            fs: fs.clone(),
            layout: layout.clone(),
            log,
            segment,
            end: SegmentEnd::Runs(runs),
            first_runs: first_runs(),
            position: 0,
            chain: 0,
            stored_chain: 0,
            runs: 0,
            watermark: Seq(0),
            has_written: false,
        }
    }

    /// Starts the repair of the segment that made recovery fail. Returns `None` if neither the file nor its index
    /// exists.
    pub fn after_recovery(fs: &F, layout: &Layout, log: LogId, flaw: Flaw) -> Option<Mend<F>> {
        let Flaw { segment, position } = flaw;
        if let Some(runs) = indexed_runs(fs, layout, log, segment) {
            return Some(Mend::sealed(fs, layout, log, segment, runs));
        }
        let last_frame = match open_walk(fs, layout, log, FileKind::Segment, segment) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            walk => {
                walk.and_then(|mut walk| walk.later_frames(position)).map_or(0, |later| later.last_position)
            }
        };
        Some(Mend {
            end: SegmentEnd::Byte(last_frame.max(position + 1)),
            ..Mend::sealed(fs, layout, log, segment, 0)
        })
    }

    /// Returns whether the repair can detect a valid frame that was written at the wrong position, which needs the
    /// index file.
    pub fn checks_positions(&self) -> bool {
        self.first_runs.is_some()
    }

    /// Verifies and repairs the next frames, durably. The file must not be removed or recycled during the call.
    pub fn step(&mut self, copy: &Excerpt) -> io::Result<MendStep> {
        let path = self.layout.path(FileKind::Segment, self.segment);
        // A missing file or an unreadable header is repaired below.
        if Content::open(&self.fs, &path, OpenMode::Read).is_ok_and(|content| content.is_compressed()) {
            expand(&self.fs, &self.layout, &path, true)?;
        }
        if self.position == 0 {
            return self.mend_header(copy);
        }
        let mut window = Window::new(self.fs.open(&path, OpenMode::Write)?)?;
        if window.file().bytes()? != window.file_bytes() {
            return Err(invalid(&path, "the file could not be decompressed for its repair"));
        }
        let (until, mut step) = (self.position + STEP_BYTES, MendStep::More);
        while step == MendStep::More && self.position < until {
            step = self.mend_frame(&mut window, copy)?;
        }
        window.file().sync_data()?;
        Ok(step)
    }

    fn mend_header(&mut self, copy: &Excerpt) -> io::Result<MendStep> {
        let path = self.layout.path(FileKind::Segment, self.segment);
        let file = match self.fs.open(&path, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => Some(file?),
        };
        let decode = |bytes: &[u8]| {
            FileHeader::decode(bytes, FileKind::Segment, self.segment).ok().filter(|it| it.log == self.log)
        };
        let own = file.as_ref().and_then(|file| decode(&read_exact(file, 0, BLOCK)?));
        let Some(header) = own.or_else(|| decode(copy.get(0, BLOCK)?)) else {
            return Ok(MendStep::Needs { position: 0, bytes: BLOCK });
        };
        if let Some(file) = file {
            let length = file.bytes()?;
            // The file may be compressed, with a header that was temporarily unreadable. Decompress it instead of
            // overwriting it.
            if own.is_none() && length != header.file_bytes && expand(&self.fs, &self.layout, &path, true)? {
                return Ok(MendStep::More);
            }
            if length > header.file_bytes {
                return Err(invalid(&path, "the file is longer than its header states"));
            }
            for position in (length - length % BLOCK..header.file_bytes).step_by(STEP_BYTES as usize) {
                let zeros = AlignedBuf::zeroed(STEP_BYTES.min(header.file_bytes - position) as usize);
                file.write_at(position, &zeros)?;
                self.has_written = true;
            }
            if own.is_none() {
                file.write_at(0, &AlignedBuf::from(&header.encode()[..]))?;
            }
            file.sync_data()?;
        } else {
            prepare(&self.fs, &self.layout, &header, Blank::Filled)?;
        }
        self.has_written |= own.is_none();
        (self.position, self.chain) = (BLOCK, chain_after(&header.encode()));
        Ok(MendStep::More)
    }

    fn mend_frame(&mut self, window: &mut Window<F::File>, copy: &Excerpt) -> io::Result<MendStep> {
        let position = self.position;
        // If the buffered read fails, read only this frame, because the unreadable sector may be elsewhere.
        let mut read = |bytes| {
            window
                .get(position, bytes as usize)
                .unwrap_or_else(|_| read_exact(window.file(), position, bytes))
        };
        let own = read(BLOCK).and_then(|block| self.decode(&block));
        let other = copy.get(position, BLOCK).and_then(|block| self.decode(block));
        let frame = own.and_then(|header| Some((header, read(header.frame_bytes())?)));
        if let Some((header, frame)) = frame.filter(|(header, frame)| self.is_valid(header, frame)) {
            // A valid frame with an unexpected chain value may have been written at the wrong position. Without an
            // index file, only the other copy can confirm it.
            let is_doubtful =
                header.chain != self.chain && header.chain != self.stored_chain && self.first_runs.is_none();
            let is_confirmed = other.is_some_and(|other| other.body_hash == header.body_hash);
            if !is_doubtful || is_confirmed {
                self.stored_chain = chain_after(&frame);
                return self.pass(
                    window.file(),
                    header,
                    frame.get(..BLOCK_BYTES).filter(|_| header.chain != self.chain),
                );
            }
        }
        match self.end {
            SegmentEnd::Byte(end) if position >= end => return Ok(MendStep::Done),
            SegmentEnd::Runs(runs) if self.runs >= runs => {
                self.has_written |= scrub(window.file(), position, window.file_bytes())? > 0;
                return Ok(MendStep::Done);
            }
            SegmentEnd::Byte(_) | SegmentEnd::Runs(_) => {}
        }
        // Trust the local header only if it continues the chain, because a misdirected write can leave a valid header
        // from another position.
        let own = own.filter(|own| own.chain == self.chain);
        // Use the local watermark, because the other node's may cover commits that this node has not written.
        let header = own.or(other.map(|other| FrameHeader { watermark: self.watermark, ..other }));
        let bytes = header.map_or(BLOCK, |header| header.frame_bytes());
        match header.zip(copy.get(position, bytes)) {
            Some((header, frame)) if header.kind != FrameKind::Seal && self.is_valid(&header, frame) => {
                self.pass(window.file(), header, Some(frame))
            }
            _ => Ok(MendStep::Needs { position, bytes }),
        }
    }

    fn decode(&self, block: &[u8]) -> Option<FrameHeader> {
        FrameHeader::decode(block, self.segment)
            .ok()
            .filter(|header| header.mark == mark(self.log, self.segment))
    }

    /// Whether a frame is valid and belongs at the current position.
    fn is_valid(&self, header: &FrameHeader, frame: &[u8]) -> bool {
        let body = frame
            .get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.body_bytes as usize)
            .unwrap_or_default();
        let is_placed = match &self.first_runs {
            _ if header.chain == self.chain => true,
            Some(runs) => {
                let first = Runs::new(body).next().and_then(Result::ok);
                runs.get(&self.position).copied() == first.map(|run| (run.header.partition, run.header.base))
            }
            None => true,
        };
        is_placed && body_hash(self.log, self.segment, header.seq, body) == header.body_hash
    }

    /// Advances past a frame. If `blocks` is given, it first writes them, with `header` rechained to the previous
    /// frame.
    fn pass(&mut self, file: &F::File, header: FrameHeader, blocks: Option<&[u8]>) -> io::Result<MendStep> {
        let mut encoded = [0; FRAME_HEADER_BYTES];
        FrameHeader { chain: self.chain, ..header }.encode(&mut encoded);
        if let Some(rest) = blocks.and_then(|blocks| blocks.get(FRAME_HEADER_BYTES..)) {
            let mut data = AlignedBuf::from(&encoded[..]);
            data.extend_from_slice(rest);
            file.write_at(self.position, &data)?;
            self.has_written = true;
        }
        (self.chain, self.watermark) = (chain_after(&encoded), header.watermark);
        self.position += header.frame_bytes();
        self.runs += u64::from(header.records);
        Ok(if header.kind == FrameKind::Seal { MendStep::Done } else { MendStep::More })
    }
}

fn read_exact(file: &impl FsFile, position: u64, bytes: u64) -> Option<Bytes> {
    file.read_at(position, bytes as usize).ok()
}
