//! Reads one finished segment from the archive, to repair a node's corrupt copy.
//!
//! The newest snapshot has the frames up to its seq, and the log objects after it have the rest.

use std::io;

use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FrameKind, frame_bytes};
use comb_storage::format::stub::StubHeader;
use comb_storage::io::{BLOCK_BYTES, Clock};
use comb_storage::log::{Appender, Stamp, empty_body};
use comb_storage::types::{Epoch, FileNumber, LogId, LogTime, Seq};

use super::archiver::Options;
use super::copies::read_segment;
use super::frames::{End, Frames};
use super::object::{self, Entry, Manifest, Part, SnapshotId, fingerprint};
use super::snapshots::readable;
use super::store::Store;
use super::tiering::Stores;
use super::{ArchiveError, Result, batch};

/// No further object is read after this time.
const TIMEOUT_US: u64 = 600_000_000;

/// The maximum size of what the sink receives at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Passes the whole file of a finished segment to `sink`, in order and in whole blocks. It blocks.
///
/// Returns `false` if the archive has no complete and valid copy; then, and after an error, discard what the sink received.
/// Frames that come from log objects have new headers, and omit the no-op frames that a single node writes between them.
pub fn fetch_segment(
    options: &Options,
    log: LogId,
    segment: FileNumber,
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<bool> {
    let (store, clock) = (Store::open(&options.location)?, Clock::system());
    let (frames, deadline_us) = (Frames::new(log, FileKind::Segment, segment), clock.boot_us() + TIMEOUT_US);
    let mut fetch = Fetch { options, store: &store, log, segment, frames, sink, sent: 0, clock, deadline_us };
    for id in store.snapshots()?.iter().rev() {
        fetch.check_time()?;
        if let Some((manifest, _)) = readable(store.manifest(id))? {
            return Ok(manifest.log == fingerprint(log) && readable(fetch.run(id, &manifest))? == Some(true));
        }
    }
    Ok(false)
}

struct Fetch<'a> {
    options: &'a Options,
    store: &'a Store,
    log: LogId,
    segment: FileNumber,
    frames: Frames,
    sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    sent: u64,
    clock: Clock,
    deadline_us: u64,
}

impl Fetch<'_> {
    fn run(&mut self, id: &SnapshotId, manifest: &Manifest) -> Result<bool> {
        if self.segment.0 <= manifest.last_segment {
            let wanted = Some((FileKind::Segment, self.segment));
            let mut files = manifest.files.iter().filter(|file| !file.is_index() && !file.is_corrupt);
            let Some(file) = files.find(|file| file.image_file().identity() == wanted) else {
                return Ok(false);
            };
            let mut copy = file.copy.as_ref().map(|name| self.store.copy(name)).transpose()?;
            for (name, position) in file.parts() {
                self.check_time()?;
                let contents = Part::contents(&name, self.store.get(&name)?)?;
                match StubHeader::decode(&contents) {
                    Ok(stub) if position == 0 => copy = Some(stub.copy),
                    _ => self.send(&contents)?,
                }
            }
            if let Some(copy) = copy {
                read_segment(&Stores::new(self.options.connection()), copy, |bytes| self.send(bytes))?;
            }
        }
        if self.segment.0 >= manifest.last_segment && !self.replay(id, manifest)? {
            return Ok(false);
        }
        if let Some(mut appender) = self.appender().filter(|it| it.position() < it.file_bytes()) {
            let stamp = Stamp {
                log: self.log,
                epoch: Epoch(0),
                watermark: appender.last_seq(),
                log_time: LogTime(0),
            };
            self.send(appender.seal(stamp).data.as_slice())?;
        }
        while self.frames.header.is_some_and(|header| self.sent < header.file_bytes) {
            self.send(&[0; BLOCK_BYTES])?;
        }
        Ok(matches!(self.frames.end, End::Sealed | End::Unsealed))
    }

    /// Adds the frames after a snapshot. Returns whether the log continues in a later segment.
    fn replay(&mut self, id: &SnapshotId, manifest: &Manifest) -> Result<bool> {
        let (store, mut seq) = (self.store, id.seq);
        for (name, data) in store.get_all((id.entry..).map(Entry::name)) {
            self.check_time()?;
            let (entry, body): (Entry, _) = object::decode(&name, &data?)?;
            if entry.check_follows(manifest, seq).is_err() {
                break;
            }
            for group in batch::decode(&entry, body)?.into_iter().filter(|group| group.seq.0 > id.seq) {
                seq = group.seq.0;
                let Some(messages) = group.messages.filter(|it| it.segment >= self.segment) else { continue };
                if messages.segment > self.segment {
                    return Ok(true);
                }
                if self.sent == 0 {
                    let header = FileHeader {
                        kind: FileKind::Segment,
                        log: self.log,
                        number: self.segment,
                        file_bytes: messages.segment_bytes.into(),
                        max_frame_bytes: messages.max_frame_bytes.into(),
                        pipeline_depth: 1,
                        epoch: group.epoch,
                        after_seq: Seq(seq - 1),
                    };
                    self.send(&header.encode())?;
                }
                let appender = self.appender().filter(|it| it.takes(frame_bytes(messages.runs.len())));
                let Some(mut appender) = appender else { return Ok(false) };
                let stamp = Stamp {
                    log: self.log,
                    epoch: group.epoch,
                    watermark: appender.last_seq(),
                    log_time: group.log_time,
                };
                let mut body = empty_body();
                body.extend_from_slice(&messages.runs);
                self.send(
                    appender
                        .frame(FrameKind::Commit, group.seq, messages.run_count, stamp, body)
                        .data
                        .as_slice(),
                )?;
            }
        }
        Ok(false)
    }

    /// `None` unless a frame can follow what was sent.
    fn appender(&self) -> Option<Appender<()>> {
        let Frames { header, resume, end, .. } = &self.frames;
        let header = header.as_ref().filter(|_| *end == End::Open && resume.position == self.sent)?;
        Some(Appender::new(header, Vec::new(), *resume))
    }

    fn send(&mut self, blocks: &[u8]) -> io::Result<()> {
        self.frames.feed(blocks);
        self.sent += blocks.len() as u64;
        blocks.chunks(CHUNK_BYTES).try_for_each(&mut *self.sink)
    }

    fn check_time(&self) -> Result<()> {
        match self.clock.boot_us() < self.deadline_us {
            true => Ok(()),
            false => Err(ArchiveError::Store(format!(
                "timed out reading segment {} from the archive",
                self.segment
            ))),
        }
    }
}
