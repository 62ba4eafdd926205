//! The workers of an export: they read runs, verify and decrypt their messages, and format the lines.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use comb_broker::encryption::Keyring;
use comb_storage::engine::{Layout, View, ViewFile};
use comb_storage::format::entry::Entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::lost::{is_marker, repair_run};
use comb_storage::format::run::{RUN_HEADER_BYTES, RunHeader};
use comb_storage::index::Run;
use comb_storage::io::{BLOCK_BYTES, Fs as _, FsFile as _, OpenMode, ReadAt as _};
use comb_storage::types::{FileNumber, LogId, Offset, WallTime};

use super::Message;
use super::earlier::Ids;
use super::stretches::Stretch;
use crate::directory::Directory;
use crate::directory::messages::{decode_run, is_loss};
use crate::failure::Failure;

/// A region of this size is read ahead when a second run is wanted from it.
const REGION_BYTES: u64 = 256 << 10;

/// The selected messages of one run.
pub(super) struct Piece {
    pub(super) stretch: Arc<Stretch>,
    pub(super) run: Run,
    pub(super) first: Offset,
    pub(super) last: Offset,
    /// The stored run, if it has been read already.
    pub(super) copy: Option<Bytes>,
}

impl Piece {
    /// The memory that reading it takes: its decompressed messages, in a buffer of at least one block.
    pub(super) fn bytes(&self) -> u64 {
        self.run.header(self.stretch.partition).read_bytes().max(BLOCK_BYTES as u64)
    }

    fn stored_bytes(&self) -> usize {
        RUN_HEADER_BYTES + self.run.bytes as usize
    }
}

pub(super) enum Outcome {
    Line {
        line: String,
        ids: Ids,
        created: WallTime,
    },
    /// The message is corrupt.
    Lost {
        segment: FileNumber,
        cause: String,
    },
    /// The message may be intact, so the export must not pass it.
    Failed(Failure),
}

struct Segment {
    file: ViewFile,
    /// Reads per region. The count wraps, so that a region is read ahead again in case it was evicted.
    reads: Box<[AtomicU8]>,
}

impl Segment {
    fn prefetch(&self, piece: &Piece) {
        let position = piece.run.place.position;
        let region = position / REGION_BYTES;
        match self.reads.get(region as usize).map(|reads| reads.fetch_add(1, Relaxed)) {
            Some(0) => self.file.prefetch(position, piece.stored_bytes()),
            Some(1) => self.file.prefetch(region * REGION_BYTES, REGION_BYTES as usize),
            _ => {}
        }
    }
}

pub(super) struct Renderer<'a> {
    layout: Layout,
    view: View,
    log: LogId,
    queue: &'a str,
    keys: &'a Keyring,
    open: Mutex<HashMap<FileNumber, Arc<Segment>>>,
    open_max: usize,
}

impl<'a> Renderer<'a> {
    pub(super) fn new(directory: &Directory, queue: &'a str, keys: &'a Keyring, open_max: usize) -> Self {
        Renderer {
            layout: directory.layout.clone(),
            view: directory.view.clone(),
            log: directory.log(),
            queue,
            keys,
            open: Mutex::default(),
            open_max,
        }
    }

    fn segment(&self, number: FileNumber) -> io::Result<Arc<Segment>> {
        let open = || self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(segment) = open().get(&number) {
            return Ok(Arc::clone(segment));
        }
        let file = self.view.open(&self.layout.path(FileKind::Segment, number), OpenMode::Cached)?;
        let reads = (0..file.bytes()?.div_ceil(REGION_BYTES)).map(|_| 0.into()).collect();
        let mut open = open();
        // Each partition passes through the segments in order, so the least recently used one is needed soonest.
        if open.len() >= self.open_max
            && let Some(any) = open.keys().next().copied()
        {
            open.remove(&any);
        }
        Ok(Arc::clone(open.entry(number).or_insert_with(|| Arc::new(Segment { file, reads }))))
    }

    /// Reads in log order, after starting the device reads for all pieces.
    fn read(&self, job: &[Piece]) -> impl Iterator<Item = io::Result<Bytes>> + use<> {
        let mut sorted: Vec<_> = job.iter().enumerate().filter(|(_, piece)| piece.copy.is_none()).collect();
        sorted.sort_unstable_by_key(|(_, piece)| (piece.run.place.segment, piece.run.place.position));
        let segments = || {
            let chunks =
                sorted.chunk_by(|(_, one), (_, other)| one.run.place.segment == other.run.place.segment);
            chunks.filter_map(|pieces| Some((self.segment(pieces.first()?.1.run.place.segment), pieces)))
        };
        for (segment, pieces) in segments() {
            segment.iter().for_each(|segment| pieces.iter().for_each(|(_, piece)| segment.prefetch(piece)));
        }
        let copies =
            job.iter().enumerate().filter_map(|(index, piece)| Some((index, Ok(piece.copy.clone()?))));
        let mut read: Vec<_> = copies.collect();
        for (segment, pieces) in segments() {
            let mut failed = segment.as_ref().err().map(copy_of);
            for (index, piece) in pieces {
                let bytes = match (&segment, &failed) {
                    (Ok(segment), None) => {
                        segment.file.read_at(piece.run.place.position, piece.stored_bytes())
                    }
                    (Err(error), _) | (_, Some(error)) => Err(copy_of(error)),
                };
                // A store that is down would time out for each piece.
                failed = bytes.as_ref().err().filter(|error| !is_loss(error)).map(copy_of);
                read.push((*index, bytes));
            }
        }
        read.sort_unstable_by_key(|(index, _)| *index);
        read.into_iter().map(|(_, bytes)| bytes)
    }

    /// The stored run of a piece, with invalid bytes in place of the blocks that a local file has lost.
    fn remains(&self, piece: &Piece) -> Option<Bytes> {
        let place = piece.run.place;
        let segment = self.segment(place.segment).ok().filter(|it| it.file.offloaded_by().is_none())?;
        comb_storage::engine::extraction::read_despite_loss(
            &segment.file,
            place.position,
            piece.stored_bytes(),
        )
        .ok()
    }

    pub(super) fn render(&self, job: &[Piece]) -> Vec<(Arc<Stretch>, Offset, Outcome)> {
        let (mut outcomes, mut decryptor) = (Vec::new(), self.keys.decryptor());
        for (piece, bytes) in job.iter().zip(self.read(job)) {
            let &Piece { ref stretch, run, first, last, .. } = piece;
            let bytes = match bytes {
                Err(error) if !is_loss(&error) => {
                    outcomes.push((Arc::clone(stretch), first, Outcome::Failed(error.into())));
                    break;
                }
                bytes => bytes.map_err(|error| error.to_string()),
            };
            let mut line_of = |offset, entry: &Entry<'_>| {
                let (queue, partition, created) = (self.queue, &*stretch.name, run.created);
                let message = Message { queue, partition, offset, created, entry, is_repeat: false };
                let line = decryptor.entry(entry).map(|entry| Message { entry: &entry, ..message }.line());
                line.map_or_else(
                    |error| Outcome::Failed(error.into()),
                    |line| Outcome::Line { line, ids: Ids::of(entry), created },
                )
            };
            let mut add = |offset, outcome| outcomes.push((Arc::clone(stretch), offset, outcome));
            let mut next = first;
            let decoded = bytes.as_ref().map_err(String::clone).and_then(|bytes| {
                let each = |offset: Offset, entry: &Entry<'_>| {
                    if !is_marker(entry) {
                        add(offset, line_of(offset, entry));
                    }
                    next = offset.next();
                };
                decode_run(&self.layout, stretch.partition, &run, bytes, (first, last), each)
                    .map_err(|error| error.to_string())
            });
            let Err(cause) = decoded else { continue };
            // The rest is read as a salvage would leave it, so that both lose the same messages as `verify` reports.
            let lost = || Outcome::Lost { segment: run.place.segment, cause: cause.clone() };
            let stored = bytes.ok().or_else(|| self.remains(piece)).unwrap_or_default();
            let repaired = repair_run(self.log, &run.header(stretch.partition), &stored);
            if let Some((header, body)) =
                RunHeader::decode(&repaired.bytes).ok().zip(repaired.bytes.get(RUN_HEADER_BYTES..))
            {
                // The messages after a failure are counted below.
                let _ = header.messages(body, next, last, |offset, entry| {
                    if repaired.lost.iter().any(|range| range.contains(&offset)) {
                        add(offset, lost());
                    } else if !is_marker(entry) {
                        add(offset, line_of(offset, entry));
                    }
                    next = offset.next();
                });
            }
            (next.0..=last.0).for_each(|offset| add(Offset(offset), lost()));
        }
        outcomes
    }
}

fn copy_of(error: &io::Error) -> io::Error {
    comb_storage::io::described(error, error.to_string())
}
