//! Reads the runs that compaction keeps from a sealed segment, on the maintenance thread.
//!
//! The segment's index file locates the runs, so the payloads of deleted messages need not be read. Runs that lie close
//! together are fetched with one read. Each request returns a bounded chunk and the `Extraction` for the remainder.
//!
//! Invariants:
//! - Every message and id has passed its checksum before it is returned.
//! - One request does a bounded amount of reading, apart from listing the runs of one index.

use std::collections::VecDeque;
use std::error::Error;
use std::ops::Range;
use std::sync::{Arc, mpsc};

use roaring::RoaringBitmap;

use super::maintenance::Maintenance;
use super::tier::Wait;
use crate::format::file_header::FileKind;
use crate::format::index::RunRow;
use crate::format::packed::Packed;
use crate::format::run::{BARE_BYTES, Packing, RUN_HEADER_BYTES, RunForm, RunHeader, put_bare};
use crate::io::{Fs, FsFile, OpenMode, ReadAt};
use crate::log::sealed::{IndexError, Sealed};
use crate::log::walk::Walk;
use crate::meters::erasure::Erased;
use crate::sync::Mutex;
use crate::types::{FileNumber, Offset};

/// A request ends once it has collected this many bytes of runs. A read that combines runs is also at most this large.
const CHUNK_BYTES: usize = 1 << 20;

/// A request also ends after reading this many bytes. Each read is charged an extra `GAP_BYTES` for its fixed cost.
const READ_BYTES: usize = 4 << 20;

/// Runs that are at most this far apart are read together.
const GAP_BYTES: usize = 32 << 10;

/// The part of a run that compaction keeps: whole messages, or only their ids for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    Messages,
    Ids,
}

impl Kept {
    /// The byte range of this part of a run: within the segment for messages, or within the index file's ids.
    fn extent(self, row: &RunRow) -> Range<usize> {
        let (start, bytes) = match self {
            Kept::Messages => (row.position as usize, RUN_HEADER_BYTES + row.bytes as usize),
            Kept::Ids => (row.first_id as usize * BARE_BYTES, row.count as usize * BARE_BYTES),
        };
        start..start + bytes
    }
}

/// Rebuilds the header of a run from its index row. The row does not record whether compaction has moved the run.
pub(crate) fn header_of(row: &RunRow) -> RunHeader {
    let RunRow { partition, base, count, bytes, created, logged, packing, .. } = *row;
    let form = if row.bare { RunForm::Bare } else { RunForm::Pushed };
    RunHeader { form, packing, partition, base, count, bytes, created, logged }
}

/// Returns the header for a copy of `run` that has its ids but no payloads.
pub(crate) fn bare_header(run: &RunHeader) -> RunHeader {
    RunHeader { form: RunForm::Bare, packing: Packing::NONE, bytes: run.count * BARE_BYTES as u32, ..*run }
}

/// The runs of one segment that remain to be read.
#[derive(Debug)]
pub(crate) struct Extraction {
    segment: FileNumber,
    kept: Kept,
    /// The positions of the runs, until the first request has replaced them with their `rows` from the index.
    positions: RoaringBitmap,
    rows: VecDeque<RunRow>,
}

impl Extraction {
    pub(crate) fn new(segment: FileNumber, kept: Kept, positions: RoaringBitmap) -> Extraction {
        Extraction { segment, kept, positions, rows: VecDeque::new() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.positions.is_empty() && self.rows.is_empty()
    }

    /// The byte range of the next read, and the number of runs in it.
    fn next_read(&self) -> Option<(Range<usize>, usize)> {
        let mut extents = self.rows.iter().map(|row| self.kept.extent(row));
        let (mut read, mut runs) = (extents.next()?, 1);
        for next in extents {
            if !(read.end..=read.end + GAP_BYTES).contains(&next.start) || next.end > read.start + CHUNK_BYTES
            {
                break;
            }
            (read.end, runs) = (next.end, runs + 1);
        }
        Some((read, runs))
    }

    /// Verifies the next runs and appends them to `out`. After an error, another call resumes at the run that failed.
    fn read<B: AsRef<[u8]>>(
        &mut self,
        out: &mut Vec<u8>,
        read: impl Fn(Range<usize>) -> Result<B, Box<dyn Error>>,
    ) -> Result<(), Box<dyn Error>> {
        let mut cost = 0;
        while out.len() < CHUNK_BYTES
            && cost < READ_BYTES
            && let Some((range, runs)) = self.next_read()
        {
            let data = read(range.clone())?;
            cost += range.len() + GAP_BYTES;
            for _ in 0..runs {
                let Some(row) = self.rows.front() else { break };
                let (run, extent) = (header_of(row), self.kept.extent(row));
                let stored = data.as_ref().get(extent.start - range.start..extent.end - range.start);
                let stored = stored.ok_or("it is truncated")?;
                match self.kept {
                    Kept::Messages => verify(&run, stored)
                        .map_err(|error| format!("the run at byte {} is corrupt: {error}", row.position))?,
                    Kept::Ids => out.extend_from_slice(&bare_header(&run).encode()),
                }
                out.extend_from_slice(stored);
                self.rows.pop_front();
            }
        }
        Ok(())
    }
}

fn verify(run: &RunHeader, stored: &[u8]) -> Result<(), Box<dyn Error>> {
    run.check_identity(stored)?;
    let body = stored.get(RUN_HEADER_BYTES..).unwrap_or_default();
    if run.packing.is_packed() {
        Packed::open(run, body)?;
    } else {
        run.messages(body, run.base, Offset(run.end().0 - 1), |_, _| {})?;
    }
    Ok(())
}

/// The result of one `SegmentRequest::Read`.
#[derive(Debug)]
pub(crate) struct Extracted {
    /// The runs that were read, encoded as in a frame. They are valid even if `error` is set.
    pub(crate) runs: Vec<u8>,
    pub(crate) rest: Extraction,
    pub(crate) error: Option<String>,
}

/// The runs of a segment, ordered by partition and offset, or the reason why its index cannot be read.
pub(crate) type Listed = Result<Vec<RunRow>, String>;

#[derive(Debug)]
pub(crate) enum SegmentRequest {
    List(FileNumber, mpsc::Sender<Listed>),
    Read(Extraction, mpsc::Sender<Extracted>),
    Purge(super::purge::Boundary, Erased, mpsc::Sender<std::io::Result<Erased>>),
}

/// The requests that the maintenance thread serves during its next `Job::Filters`. They have their own queue because
/// `Job` is a released type and cannot gain a variant.
pub(crate) type Extractions = Arc<Mutex<Vec<SegmentRequest>>>;

impl<F: Fs> Maintenance<F> {
    pub(super) fn serve_extractions(&mut self) {
        let requests = std::mem::take(&mut *self.removal.extractions.lock());
        // A reply is discarded if its compaction was abandoned.
        for request in requests {
            match request {
                SegmentRequest::List(segment, reply) => {
                    let _ = reply.send(self.run_rows(segment, |_| true).map_err(|error| error.to_string()));
                }
                SegmentRequest::Purge(boundary, erased, reply) => {
                    drop(reply.send(self.purge(boundary, erased)))
                }
                SegmentRequest::Read(mut rest, reply) => {
                    let mut runs = Vec::new();
                    let error = self.extract(&mut rest, &mut runs).err().map(|error| error.to_string());
                    runs.shrink_to_fit();
                    let _ = reply.send(Extracted { runs, rest, error });
                }
            }
        }
    }

    pub(super) fn open_index(&self, segment: FileNumber) -> Result<Sealed<F::File>, IndexError> {
        let index =
            Sealed::open(self.fs.open(&self.layout.index(segment), OpenMode::Read)?, self.log, segment)?;
        self.removal.tier.attach(index.content(), Wait::Never);
        Ok(index)
    }

    fn run_rows(
        &self,
        segment: FileNumber,
        wanted: impl Fn(&RunRow) -> bool,
    ) -> Result<Vec<RunRow>, IndexError> {
        let mut rows = Vec::new();
        self.open_index(segment)?.each_run(&mut |row| rows.extend(Some(row).filter(&wanted)))?;
        Ok(rows)
    }

    /// Reads the next chunk of runs. It opens the files anew each time, because compression, tiering or a repair may
    /// have replaced them.
    fn extract(&self, extraction: &mut Extraction, out: &mut Vec<u8>) -> Result<(), Box<dyn Error>> {
        let segment = extraction.segment;
        if !extraction.positions.is_empty() {
            let mut rows = self.run_rows(segment, |row| extraction.positions.contains(row.position))?;
            if rows.len() as u64 != extraction.positions.len() {
                return Err("its index has lost runs".into());
            }
            rows.sort_unstable_by_key(|row| row.position);
            (extraction.rows, extraction.positions) = (rows.into(), RoaringBitmap::new());
        }
        if extraction.kept == Kept::Ids {
            let index = self.open_index(segment)?;
            return extraction.read(out, |range| Ok(bare_entries(&index, range)?));
        }
        let file = self.fs.open(&self.layout.path(FileKind::Segment, segment), OpenMode::Read)?;
        let walk = Walk::open(file, self.log, FileKind::Segment, segment)?;
        self.removal.tier.attach(walk.content(), Wait::Never);
        extraction.read(out, |range| Ok(walk.content().read_at(range.start as u64, range.len())?))
    }
}

fn bare_entries(index: &Sealed<impl FsFile>, range: Range<usize>) -> Result<Vec<u8>, IndexError> {
    let mut entries = Vec::with_capacity(range.len());
    let rows = (range.start / BARE_BYTES) as u32..(range.end / BARE_BYTES) as u32;
    index.ids(rows, |row| put_bare(row.hash, row.id, &mut entries))?;
    Ok(entries)
}
