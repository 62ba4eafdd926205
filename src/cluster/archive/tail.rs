//! Reads committed groups from the log files of a running daemon.
//!
//! Every frame is verified, so a file that was removed or recycled meanwhile causes an error and never wrong data.

use std::io;

use bytes::Bytes;
use comb_storage::engine::Layout;
use comb_storage::engine::export::{Pins, invalid, open_walk};
use comb_storage::engine::rebuild::{Messages, RawCommit};
use comb_storage::format::attribute::{PreviousCommit, ShardHistory, SteadyAnchor, Timeline, records_loss};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, MessageRef, body_hash, frame_bytes,
};
use comb_storage::format::record::{Record, Records};
use comb_storage::io::{DirectFile, OsFs, ReadAt as _};
use comb_storage::log::Resume;
use comb_storage::log::walk::{Found, Walk};
use comb_storage::types::{FileNumber, LogId, Seq};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::batch::Batch;

/// A batch ends with the commit that brings its frames to this size.
const BATCH_BYTES: u64 = 32 << 20;

/// Adjacent message frames are read together, up to this size.
const READ_BYTES: u64 = 1 << 20;

/// The log files of this node.
#[derive(Clone)]
pub(super) struct LogFiles {
    pub(super) fs: OsFs,
    pub(super) layout: Layout,
    pub(super) log: LogId,
    /// Those of the engine, if one is running.
    pub(super) pins: Pins,
}

/// The place after a commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub seq: Seq,
    pub(super) cursor_file: FileNumber,
    /// `None` at the start of the file.
    resume: Option<Resume>,
    /// Identifies the commit and, through its log time, the history that it belongs to. `None` if it is not in the files.
    pub(super) digest: Option<u64>,
}

/// A commit whose messages have not been read.
struct Commit {
    header: FrameHeader,
    messages: Option<MessageRef>,
    records: Bytes,
}

impl Commit {
    /// Whether it records nothing but the time, as every read in a cluster does, or a lost interval or a shard's history, which a
    /// restore replaces anyway. A copy records those at its start, and must not take the archive from its original by that alone.
    fn is_empty(&self) -> bool {
        let is_needless = |record| {
            let Ok(Record::Attribute(it)) = record else { return false };
            it.value::<Timeline>().is_some()
                || it.value::<SteadyAnchor>().is_some()
                || it.value::<ShardHistory>().is_some()
                || it.value::<PreviousCommit>().is_some()
                || records_loss(&it)
        };
        self.messages.is_none() && Records::new(&self.records).all(is_needless)
    }

    fn digest(&self) -> u64 {
        let messages = self.messages.map_or(0, |messages| messages.body_hash);
        let fields = [self.header.seq.0, self.header.log_time.0, messages].map(u64::to_le_bytes);
        xxh3_64_with_seed(&self.records, xxh3_64_with_seed(fields.as_flattened(), 0))
    }
}

/// Whether an error means that commits are gone or corrupt, so that trying again cannot help.
pub(super) fn is_lost(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
        || comb_storage::io::Unavailable::of(error).is_some()
}

impl LogFiles {
    fn open(&self, kind: FileKind, number: FileNumber) -> io::Result<Walk<DirectFile>> {
        open_walk(&self.fs, &self.layout, self.log, kind, number)
    }

    /// Finds the place after a durable commit. If that commit is no longer in the files, it returns their start.
    pub(super) fn seek(&self, seq: Seq) -> io::Result<Position> {
        self.pins.unwritten().wait(seq)?;
        let mut start = Position { seq, cursor_file: FileNumber(1), resume: None, digest: None };
        for cursor_file in self.layout.numbers(&self.fs, FileKind::Cursor)?.0.into_iter().rev() {
            let mut walk = match self.open(FileKind::Cursor, cursor_file) {
                Err(error) if is_lost(&error) => continue,
                walk => walk?,
            };
            start.cursor_file = cursor_file;
            while let Some(commit) = next_commit(&mut walk)?.filter(|commit| commit.header.seq <= seq) {
                if commit.header.seq == seq {
                    return Ok(Position {
                        resume: Some(walk.resume()),
                        digest: Some(commit.digest()),
                        ..start
                    });
                }
            }
        }
        Ok(start)
    }

    /// The place after `watermark`, if all commits from `at` to it are empty and in the same cursor file.
    pub(super) fn skip_empty(&self, mut at: Position, watermark: Seq) -> Option<Position> {
        if at.seq >= watermark {
            return Some(at);
        }
        self.pins.unwritten().wait(watermark).ok()?;
        let mut walk = self.open(FileKind::Cursor, at.cursor_file).ok()?;
        walk.rewind(at.resume.unwrap_or(walk.beginning()));
        while at.seq < watermark {
            let commit =
                next_commit(&mut walk).ok()?.filter(|it| it.header.seq == at.seq.next() && it.is_empty())?;
            at = Position {
                seq: commit.header.seq,
                resume: Some(walk.resume()),
                digest: Some(commit.digest()),
                ..at
            };
        }
        Some(at)
    }

    /// Reads the next commits, at least one and up to `watermark`. Returns them and the place after them.
    pub(super) fn read(&self, from: Position, watermark: Seq) -> io::Result<(Batch, Position)> {
        self.pins.unwritten().wait(watermark)?;
        let (commits, after) = self.read_commits(from, watermark)?;
        let mut batch = Batch::default();
        batch.changed =
            commits.iter().rfind(|commit| !commit.is_empty()).map_or(Seq(0), |commit| commit.header.seq);
        let mut segment = None;
        let mut rest = commits.as_slice();
        while !rest.is_empty() {
            let (chunk, later) = rest.split_at(adjacent(rest));
            self.add_chunk(chunk, &mut segment, &mut batch)?;
            rest = later;
        }
        Ok((batch, after))
    }

    fn read_commits(&self, mut at: Position, watermark: Seq) -> io::Result<(Vec<Commit>, Position)> {
        // A new walk each time, because an older one has buffered the file as it was before these commits.
        let mut walk = self.open(FileKind::Cursor, at.cursor_file)?;
        walk.rewind(at.resume.unwrap_or(walk.beginning()));
        let (mut commits, mut bytes) = (Vec::new(), 0);
        while at.seq < watermark && bytes < comb_broker::memory::buffer_bytes(BATCH_BYTES) {
            let Some(commit) = next_commit(&mut walk)? else {
                at.cursor_file = at.cursor_file.next();
                walk = self.open(FileKind::Cursor, at.cursor_file)?;
                continue;
            };
            if commit.header.seq > at.seq.next() {
                return Err(invalid(
                    walk.file().path(),
                    format!("commit {} is not before it", at.seq.next()),
                ));
            }
            if commit.header.seq == at.seq.next() {
                at.seq = commit.header.seq;
                bytes += commit.header.frame_bytes()
                    + commit.messages.map_or(0, |messages| u64::from(messages.body_bytes));
                commits.push(commit);
            }
        }
        let digest = commits.last().map(Commit::digest);
        Ok((commits, Position { resume: Some(walk.resume()), digest, ..at }))
    }

    /// Adds commits whose message frames lie close together in one segment.
    fn add_chunk(
        &self,
        chunk: &[Commit],
        open: &mut Option<Walk<DirectFile>>,
        batch: &mut Batch,
    ) -> io::Result<()> {
        let mut references = chunk.iter().filter_map(|commit| commit.messages);
        let mut span = None;
        if let Some(first) = references.next() {
            let segment = match open.take_if(|walk| walk.header().number == first.segment) {
                Some(walk) => open.insert(walk),
                None => open.insert(self.open(FileKind::Segment, first.segment)?),
            };
            let bytes = end_of(&references.next_back().unwrap_or(first)) - first.position;
            span =
                Some((&*segment, first.position, segment.content().read_at(first.position, bytes as usize)?));
        }
        for Commit { header, messages, records } in chunk {
            let messages = match messages.zip(span.as_ref()) {
                Some((reference, (segment, start, data))) => {
                    let frame = data.slice((reference.position - start) as usize..);
                    Some(self.verify(segment, header.seq, &reference, &frame)?)
                }
                None => None,
            };
            let FrameHeader { seq, log_time, epoch, records: record_count, .. } = *header;
            batch.push(RawCommit { seq, log_time, epoch, record_count, records: records.clone(), messages });
        }
        Ok(())
    }

    fn verify(
        &self,
        segment: &Walk<DirectFile>,
        seq: Seq,
        at: &MessageRef,
        frame: &Bytes,
    ) -> io::Result<Messages> {
        let runs = frame.slice(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + at.body_bytes as usize);
        match FrameHeader::decode(frame, at.segment) {
            Ok(header) if body_hash(self.log, at.segment, seq, &runs) == at.body_hash => Ok(Messages {
                segment: at.segment,
                segment_bytes: segment.header().file_bytes as u32,
                max_frame_bytes: segment.header().max_frame_bytes as u32,
                run_count: header.records,
                runs,
            }),
            _ => Err(invalid(segment.file().path(), format!("the messages of commit {seq} are corrupt"))),
        }
    }
}

fn next_commit(walk: &mut Walk<DirectFile>) -> io::Result<Option<Commit>> {
    while let Some(Found { header, body, .. }) = walk.next_frame()? {
        if header.kind == FrameKind::Commit {
            let mut records = &*body;
            let messages = MessageRef::decode_option(&mut records)
                .map_err(|error| invalid(walk.file().path(), error))?;
            return Ok(Some(Commit { header, messages, records: body.slice_ref(records) }));
        }
    }
    Ok(None)
}

fn end_of(frame: &MessageRef) -> u64 {
    frame.position + frame_bytes(frame.body_bytes as usize)
}

/// The number of leading commits whose messages can be read at once; at least one.
fn adjacent(commits: &[Commit]) -> usize {
    let mut span: Option<(MessageRef, u64)> = None;
    let fits = |commit: &&Commit| {
        let Some(next) = commit.messages else { return true };
        let fits = span.is_none_or(|(first, end)| {
            next.segment == first.segment
                && next.position >= end
                && end_of(&next) - first.position <= READ_BYTES
        });
        span = Some((span.map_or(next, |(first, _)| first), end_of(&next)));
        fits
    };
    commits.iter().take_while(fits).count()
}
