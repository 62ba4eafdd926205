//! Appends commits from the archive or a Raft log to a copy of a data directory, so that ordinary recovery can replay
//! them.
//!
//! The result is a temporary working directory. It keeps the log id of the source, and has none of the safeguards that
//! a restore adds.

mod remains;

pub use self::remains::{Remains, Stretch};

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use self::remains::Deferred;
use crate::engine::export::{invalid, open_walk};
use crate::engine::{Layout, superblock};
use crate::format::delta::Delta;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::{FRAME_HEADER_BYTES, FrameKind, MessageRef, frame_bytes};
use crate::format::record::{Record, Records};
use crate::format::superblock::Superblock;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, remove_if_there};
use crate::log::appender::{Appender, Frame, Resume, Stamp, empty_body};
use crate::log::content::expand;
use crate::log::files::{Blank, prepare};
use crate::types::{Epoch, FileNumber, LogTime, Seq};

/// Frames are buffered and written in chunks of about this size.
const WRITE_BYTES: usize = 1 << 20;

/// The maximum number of segment numbers that one commit may skip. Each skipped number gets a file.
const SKIPPED_MAX: u64 = 1 << 16;

/// The records and messages of one commit, independent of their frames.
#[derive(Clone, Debug)]
pub struct RawCommit {
    pub seq: Seq,
    pub log_time: LogTime,
    pub epoch: Epoch,
    pub record_count: u32,
    pub records: Bytes,
    pub messages: Option<Messages>,
}

/// The runs of a commit, and the segment that holds them.
#[derive(Clone, Debug, Default)]
pub struct Messages {
    pub segment: FileNumber,
    pub segment_bytes: u32,
    pub max_frame_bytes: u32,
    pub run_count: u32,
    pub runs: Bytes,
}

/// The file that receives the frames of one kind.
struct Output<F: Fs> {
    header: FileHeader,
    appender: Appender<F::File>,
    file: F::File,
    pending: AlignedBuf,
}

impl<F: Fs> Output<F> {
    fn open(
        fs: &F,
        layout: &Layout,
        block: &Superblock,
        kind: FileKind,
        number: FileNumber,
    ) -> io::Result<Self> {
        let mut walk = open_walk(fs, layout, block.log, kind, number)?;
        while walk.next_frame()?.is_some() {}
        if walk.content().is_compressed() {
            expand(fs, layout, &layout.path(kind, number), false)?;
        }
        Ok(Output {
            header: *walk.header(),
            appender: Appender::new(walk.header(), Vec::new(), walk.resume()),
            file: fs.open(&layout.path(kind, number), OpenMode::Write)?,
            pending: AlignedBuf::new(),
        })
    }

    fn write(&mut self, frame: &Frame) -> io::Result<()> {
        self.pending.extend_from_slice(frame.data.as_slice());
        if self.pending.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.pending.is_empty() {
            self.file.write_at(self.appender.position() - self.pending.len() as u64, &self.pending)?;
            self.pending.clear();
        }
        Ok(())
    }
}

pub struct Rebuild<F: Fs> {
    fs: F,
    layout: Layout,
    superblock: (Superblock, usize),
    segment: Output<F>,
    cursors: Output<F>,
    /// The highest segment number that has a file.
    last_file: FileNumber,
    /// The seq of the last commit in the directory. It starts as the superblock's `clean_seq`.
    pub seq: Seq,
    /// The stamp of the last appended commit.
    stamp: Option<Stamp>,
    deferred: Vec<Deferred>,
}

impl<F: Fs> Rebuild<F> {
    /// Opens a log for appending. It must have no torn tail, and its last messages must be in `segment`.
    pub fn open(fs: F, layout: Layout, segment: FileNumber) -> io::Result<Self> {
        let superblock = superblock::require(&fs, &layout)?;
        let cursor_file = active_cursor_file(&fs, &layout, &superblock.0)?;
        Ok(Rebuild {
            segment: Output::open(&fs, &layout, &superblock.0, FileKind::Segment, segment)?,
            cursors: Output::open(&fs, &layout, &superblock.0, FileKind::Cursor, cursor_file)?,
            last_file: layout.numbers(&fs, FileKind::Segment)?.0.pop().unwrap_or(segment),
            seq: superblock.0.clean_seq,
            stamp: None,
            deferred: Vec::new(),
            fs,
            layout,
            superblock,
        })
    }

    /// Moves past the first `bytes` of a file. After an invalid frame in it, appends would overwrite the later ones.
    pub fn keep(&mut self, file: Option<(FileKind, FileNumber)>, bytes: u64) {
        for Output { header, appender, .. } in [&mut self.segment, &mut self.cursors] {
            if file == Some((header.kind, header.number)) && appender.position() < bytes {
                let resume = Resume { position: bytes, chain: 0, frames: 0, last_seq: self.seq };
                *appender = Appender::new(header, Vec::new(), resume);
            }
        }
    }

    /// Appends a commit, which must be the one after `self.seq`, unless the result is for a salvage.
    pub fn append(&mut self, group: &RawCommit) -> io::Result<()> {
        self.append_parts(group, true, true)
    }

    /// Sets the stamp for what is left of a commit that no other follows.
    pub fn continue_at(&mut self, epoch: Epoch, log_time: LogTime) {
        self.stamp = Some(Stamp { log: self.superblock.0.log, epoch, watermark: self.seq, log_time });
    }

    fn append_parts(&mut self, group: &RawCommit, has_records: bool, has_runs: bool) -> io::Result<()> {
        self.append_deferred(Some(group))?;
        let stamp = Stamp {
            log: self.superblock.0.log,
            epoch: group.epoch,
            watermark: Seq(group.seq.0.saturating_sub(1)),
            log_time: group.log_time,
        };
        self.stamp = Some(stamp);
        let reference = group
            .messages
            .as_ref()
            .map(|messages| self.append_runs(group.seq, messages, stamp, has_runs))
            .transpose()?;
        if !has_records {
            self.seq = group.seq;
            return Ok(());
        }
        let mut body = empty_body();
        crate::cursor::write_body(&mut body, reference.as_ref(), &[], &group.records);
        let bytes = frame_bytes(MessageRef::BYTES + group.records.len());
        if !self.cursors.appender.takes(bytes) {
            // The source may have switched to larger cursor files since the snapshot, so make sure that the frame fits.
            let old = self.cursors.header;
            let (file_bytes, max_frame_bytes) =
                (old.file_bytes.max(8 * bytes), old.max_frame_bytes.max(2 * bytes));
            self.roll(&FileHeader { number: old.number.next(), file_bytes, max_frame_bytes, ..old }, stamp)?;
        }
        let frame =
            self.cursors.appender.frame(FrameKind::Commit, group.seq, group.record_count, stamp, body);
        self.cursors.write(&frame)?;
        // Recovery needs a segment after the last dropped one, even if no later commit has messages.
        for record in Records::new(&group.records).map_while(Result::ok) {
            if let Record::Delta(Delta::SegmentsDropped { last, .. }) = record {
                self.create_segments_through(last.next())?;
            }
        }
        self.seq = group.seq;
        Ok(())
    }

    fn append_runs(
        &mut self,
        seq: Seq,
        messages: &Messages,
        stamp: Stamp,
        is_intact: bool,
    ) -> io::Result<MessageRef> {
        let (segment, old) = (messages.segment, self.segment.header);
        let (file_bytes, max_frame_bytes) = (messages.segment_bytes.into(), messages.max_frame_bytes.into());
        let header = FileHeader { number: segment, file_bytes, max_frame_bytes, ..old };
        if segment > old.number {
            self.create_segments_through(segment)?;
            self.roll(&header, stamp)?;
        }
        if segment < old.number || !self.segment.appender.takes(frame_bytes(messages.runs.len())) {
            let path = self.layout.path(FileKind::Segment, segment);
            return Err(invalid(&path, format!("the messages of commit {seq} do not belong in this file")));
        }
        let mut body = empty_body();
        body.extend_from_slice(&messages.runs);
        // The hash of a frame with damaged runs is that of a body with another first byte.
        let flip = |data: &mut AlignedBuf| {
            data.as_mut_slice()
                .iter_mut()
                .skip(FRAME_HEADER_BYTES)
                .take(1)
                .for_each(|byte| *byte ^= u8::from(!is_intact));
        };
        flip(&mut body);
        let mut frame = self.segment.appender.frame(FrameKind::Commit, seq, messages.run_count, stamp, body);
        flip(Arc::get_mut(&mut frame.data).expect("the frame is new"));
        self.segment.write(&frame)?;
        Ok(MessageRef {
            segment,
            position: frame.position,
            body_bytes: frame.body_bytes,
            body_hash: frame.body_hash,
        })
    }

    fn create_segments_through(&mut self, last: FileNumber) -> io::Result<()> {
        if last.0.saturating_sub(self.last_file.0) > SKIPPED_MAX {
            return Err(invalid(
                self.layout.root(),
                format!("segment {last} cannot follow {}", self.last_file),
            ));
        }
        while self.last_file < last {
            self.last_file = self.last_file.next();
            self.create(&FileHeader { number: self.last_file, ..self.segment.header })?;
        }
        Ok(())
    }

    /// Seals the current file of a kind and continues in a new one. Any preallocated file with that number is replaced,
    /// because its size may be outdated.
    fn roll(&mut self, header: &FileHeader, stamp: Stamp) -> io::Result<()> {
        self.create(header)?;
        let next = Output::open(&self.fs, &self.layout, &self.superblock.0, header.kind, header.number)?;
        let output = if header.kind == FileKind::Segment { &mut self.segment } else { &mut self.cursors };
        let mut old = std::mem::replace(output, next);
        if old.appender.position() + BLOCK_BYTES as u64 <= old.header.file_bytes {
            let stamp = Stamp { watermark: stamp.watermark.min(old.appender.last_seq()), ..stamp };
            let seal = old.appender.seal(stamp);
            old.write(&seal)?;
        }
        old.flush()
    }

    fn create(&self, header: &FileHeader) -> io::Result<()> {
        remove_if_there(&self.fs, &self.layout.path(header.kind, header.number))?;
        prepare(&self.fs, &self.layout, &FileHeader { after_seq: self.seq, ..*header }, Blank::Allocated)
    }

    /// Writes the buffered frames, and records the last seq in the superblock, so that recovery fails if any commit is
    /// missing.
    pub fn finish(mut self) -> io::Result<()> {
        self.append_deferred(None)?;
        self.segment.flush()?;
        self.cursors.flush()?;
        superblock::write(&self.fs, &self.layout, &mut self.superblock, |block| block.clean_seq = self.seq)
    }
}

/// Returns the last cursor file that has frames, or the next one if that file is sealed.
fn active_cursor_file(fs: &impl Fs, layout: &Layout, block: &Superblock) -> io::Result<FileNumber> {
    let mut active = FileNumber(1);
    for number in layout.numbers(fs, FileKind::Cursor)?.0.into_iter().rev() {
        let (mut walk, mut last) = (open_walk(fs, layout, block.log, FileKind::Cursor, number)?, None);
        while let Some(found) = walk.next_frame()? {
            last = Some(found.header.kind);
        }
        match last {
            Some(FrameKind::Seal) => return Ok(number.next()),
            Some(_) => return Ok(number),
            None => active = number,
        }
    }
    Ok(active)
}
