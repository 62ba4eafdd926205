//! The workers of an export: they read runs, verify and decrypt their messages, and format the lines.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use comb::encryption::Keyring;
use comb::engine::Layout;
use comb::format::entry::Entry;
use comb::format::file_header::FileKind;
use comb::format::lost::is_marker;
use comb::format::run::RUN_HEADER_BYTES;
use comb::index::runs::Run;
use comb::io::{BLOCK_BYTES, Fs as _, FsFile as _, OpenMode, ReadAt as _};
use comb::types::{FileNumber, Offset, WallTime};

use super::Message;
use super::earlier::Ids;
use super::stretches::Stretch;
use crate::directory::Directory;
use crate::failure::Failure;
use crate::messages::{decode_run, is_loss};
use crate::view::{View, ViewFile};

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

    pub(super) fn render(&self, job: &[Piece]) -> Vec<(Arc<Stretch>, Offset, Outcome)> {
        let (mut outcomes, mut decryptor) = (Vec::new(), self.keys.decryptor());
        for (&Piece { ref stretch, run, first, last, .. }, bytes) in job.iter().zip(self.read(job)) {
            let bytes = match bytes {
                Err(error) if !is_loss(&error) => {
                    outcomes.push((Arc::clone(stretch), first, Outcome::Failed(error.into())));
                    break;
                }
                bytes => bytes.map_err(|error| error.to_string()),
            };
            let mut next = first;
            while next <= last {
                let range = (next, last);
                let each = |offset: Offset, entry: &Entry<'_>| {
                    if is_marker(entry) {
                        next = offset.next();
                        return;
                    }
                    let message = Message {
                        queue: self.queue,
                        partition: &stretch.name,
                        offset,
                        created: run.created,
                        entry,
                        is_repeat: false,
                    };
                    let line =
                        decryptor.entry(entry).map(|entry| Message { entry: &entry, ..message }.line());
                    let outcome = line.map_or_else(
                        |error| Outcome::Failed(error.into()),
                        |line| Outcome::Line { line, ids: Ids::of(entry), created: run.created },
                    );
                    outcomes.push((Arc::clone(stretch), offset, outcome));
                    next = offset.next();
                };
                let decoded = bytes.as_ref().map_err(String::clone).and_then(|bytes| {
                    decode_run(&self.layout, stretch.partition, &run, bytes, range, each)
                        .map_err(|error| error.to_string())
                });
                // One corrupt message does not hide the following ones.
                if let Err(error) = decoded {
                    outcomes.push((
                        Arc::clone(stretch),
                        next,
                        Outcome::Lost { segment: run.place.segment, cause: error },
                    ));
                    next = next.next();
                }
            }
        }
        outcomes
    }
}

fn copy_of(error: &io::Error) -> io::Error {
    comb::io::described(error, error.to_string())
}
