//! Lists the contents of a sealed segment and reads the runs that compaction keeps, on the maintenance thread.
//!
//! The segment's index file locates the runs, so the payloads of deleted messages need not be read. Runs that lie close
//! together are fetched with one read. Each request returns a bounded chunk and the `Extraction` for the remainder.
//!
//! Invariants:
//! - Every message and id has passed its checksum before it is returned.
//! - One request does a bounded amount of reading, apart from listing the runs of one index.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use roaring::RoaringBitmap;

use super::job_stream::JobStream;
use super::maintenance::Job;
use super::tier::{Tier, Wait};
use super::{Layout, ReadError};
use crate::format::file_header::FileKind;
use crate::format::index::RunRow;
use crate::format::lost::repair_run;
use crate::format::packed::Packed;
use crate::format::run::{BARE_BYTES, Packing, RUN_HEADER_BYTES, RunForm, RunHeader, put_bare};
use crate::io::{BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, Unavailable, error_number};
use crate::log::content::Content;
use crate::log::sealed::{IndexError, Sealed};
use crate::log::walk::Walk;
use crate::types::{FileNumber, LogId, Offset, PartitionId};

/// A request ends once it has collected this many bytes of runs. A read that combines runs is also at most this large.
const CHUNK_BYTES: usize = 1 << 20;

/// A request also ends after reading this many bytes. Each read is charged an extra `GAP_BYTES` for its fixed cost.
const READ_BYTES: usize = 4 << 20;

/// Runs that are at most this far apart are read together.
const GAP_BYTES: usize = 32 << 10;

/// The maximum size of a `Stretch` that combines several runs. It keeps the list short, while the live size of a partly
/// live stretch can still be estimated well.
const STRETCH_BYTES: u64 = 64 << 10;

/// Consecutive messages of one partition in a segment: one run, or several small runs that follow each other.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    /// The partition that the messages belong to.
    pub partition: PartitionId,
    /// The offset of the first message.
    pub base: Offset,
    /// The offset after the last message.
    pub end: Offset,
    /// The size of the runs, including their headers.
    pub bytes: u64,
}

/// The part of a run that compaction keeps: whole messages, or only their ids for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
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
#[must_use]
pub fn header_of(row: &RunRow) -> RunHeader {
    let RunRow { partition, base, count, bytes, created, logged, packing, .. } = *row;
    let form = if row.bare { RunForm::Bare } else { RunForm::Pushed };
    RunHeader { form, packing, partition, base, count, bytes, created, logged }
}

/// Returns the header for a copy of `run` that has its ids but no payloads.
pub fn bare_header(run: &RunHeader) -> RunHeader {
    RunHeader { form: RunForm::Bare, packing: Packing::NONE, bytes: run.count * BARE_BYTES as u32, ..*run }
}

/// The runs of one segment that remain to be read.
#[derive(Debug)]
pub struct Extraction {
    segment: FileNumber,
    kept: Kept,
    /// The positions of the runs, until the first request has replaced them with their `rows` from the index.
    positions: RoaringBitmap,
    rows: VecDeque<RunRow>,
    /// Corrupt messages are replaced by markers.
    accepts_loss: bool,
}

impl Extraction {
    pub fn new(segment: FileNumber, kept: Kept, positions: RoaringBitmap) -> Extraction {
        Extraction { segment, kept, positions, rows: VecDeque::new(), accepts_loss: false }
    }

    pub fn accepting_loss(self, accepts_loss: bool) -> Extraction {
        Extraction { accepts_loss, ..self }
    }

    pub fn is_done(&self) -> bool {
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
        log: LogId,
        out: &mut Vec<u8>,
        read: impl Fn(Range<usize>) -> Result<B, ReadError>,
    ) -> Result<(), ReadError> {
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
                let stored = stored.ok_or_else(|| ReadError::Failed("it is truncated".to_owned()))?;
                match self.kept {
                    Kept::Messages if self.accepts_loss => out.extend(repair_run(log, &run, stored).bytes),
                    Kept::Messages => {
                        verify(&run, stored).map_err(|error| {
                            ReadError::Failed(format!("the run at byte {} is corrupt: {error}", row.position))
                        })?;
                        out.extend_from_slice(stored);
                    }
                    Kept::Ids => {
                        out.extend_from_slice(&bare_header(&run).encode());
                        out.extend_from_slice(stored);
                    }
                }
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

/// The result of one `Job::Extract`.
#[derive(Debug)]
pub struct Extracted {
    /// The runs that were read, encoded as in a frame. They are valid even if `error` is set.
    pub runs: Vec<u8>,
    pub rest: Extraction,
    pub error: Option<ReadError>,
}

/// The result of a job that reads a sealed segment.
#[derive(Debug)]
pub enum SegmentNews {
    /// The result of `Job::ListStretches`.
    Stretches(Result<Vec<Stretch>, ReadError>),
    /// The result of `Job::ListRuns`: the runs, ordered by partition and offset.
    Runs(Result<Vec<RunRow>, ReadError>),
    /// The result of `Job::Extract`.
    Extracted(Extracted),
}

/// The storage thread's requests to read sealed segments. Compaction waits for one request at a time, so a new request
/// means that the earlier ones were abandoned, and their results are discarded.
pub(super) struct SegmentRequests<File> {
    jobs: JobStream<File>,
    news: Option<SegmentNews>,
}

impl<File> SegmentRequests<File> {
    pub(super) fn new(jobs: &mpsc::Sender<Job<File>>) -> SegmentRequests<File> {
        SegmentRequests { jobs: JobStream::new(jobs), news: None }
    }

    pub(super) fn send(&mut self, job: Job<File>) {
        self.news = None;
        self.jobs.send(job);
    }

    pub(super) fn finish(&mut self, news: SegmentNews) {
        self.news = self.jobs.finish().then_some(news);
    }

    pub(super) fn take_news(&mut self) -> Option<SegmentNews> {
        self.news.take()
    }
}

/// Reads sealed segments and their index files. It never waits for the archive.
pub(super) struct Extractor<F> {
    fs: F,
    layout: Layout,
    log: LogId,
    tier: Arc<Tier>,
}

impl<F: Fs> Extractor<F> {
    pub(super) fn new(fs: &F, layout: &Layout, log: LogId, tier: &Arc<Tier>) -> Extractor<F> {
        Extractor { fs: fs.clone(), layout: layout.clone(), log, tier: Arc::clone(tier) }
    }

    /// Lists the stretches of consecutive messages in a segment, from its index file.
    pub(super) fn stretches(&self, segment: FileNumber) -> Result<Vec<Stretch>, ReadError> {
        let sealed = self.open_index(segment)?;
        let mut stretches: Vec<Stretch> = Vec::new();
        let listed = sealed.each_run(&mut |run| {
            if run.bare {
                return;
            }
            let end = Offset(run.base.0 + u64::from(run.count));
            let bytes = RUN_HEADER_BYTES as u64 + u64::from(run.bytes);
            match stretches.last_mut() {
                Some(last)
                    if (last.partition, last.end) == (run.partition, run.base)
                        && last.bytes + bytes <= STRETCH_BYTES =>
                {
                    last.end = end;
                    last.bytes += bytes;
                }
                _ => stretches.push(Stretch { partition: run.partition, base: run.base, end, bytes }),
            }
        });
        // If the archive has lost the index file, use the spans in its stub. They cover the same messages, so the
        // segment can still be dropped when none of them is retained. Their sizes are estimates.
        let is_lost = listed.is_err() && self.tier.fetcher.is_lost(segment);
        let Some(stub) = sealed.content().offloaded().filter(|_| is_lost) else {
            return Ok(listed.map(|()| stretches)?);
        };
        let run_bytes = stub.header.copy.messages.logical_bytes / u64::from(sealed.info().runs.max(1));
        stretches.clear();
        sealed.spans(&mut |span| {
            let bytes = run_bytes * u64::from(span.runs);
            stretches.extend((!span.bare).then_some(Stretch {
                partition: span.partition,
                base: span.base,
                end: span.end,
                bytes,
            }));
        })?;
        Ok(stretches)
    }

    fn open_index(&self, segment: FileNumber) -> Result<Sealed<F::File>, IndexError> {
        let index =
            Sealed::open(self.fs.open(&self.layout.index(segment), OpenMode::Read)?, self.log, segment)?;
        self.tier.attach(index.content(), Wait::Never);
        Ok(index)
    }

    pub(super) fn run_rows(
        &self,
        segment: FileNumber,
        wanted: impl Fn(&RunRow) -> bool,
    ) -> Result<Vec<RunRow>, ReadError> {
        let mut rows = Vec::new();
        self.open_index(segment)?.each_run(&mut |row| rows.extend(Some(row).filter(&wanted)))?;
        Ok(rows)
    }

    /// Reads the next chunk of runs. It opens the files anew each time, because compression, tiering or a repair may
    /// have replaced them.
    pub(super) fn extract(&self, mut rest: Extraction) -> Extracted {
        let mut runs = Vec::new();
        let error = self.read_chunk(&mut rest, &mut runs).err();
        runs.shrink_to_fit();
        Extracted { runs, rest, error }
    }

    fn read_chunk(&self, extraction: &mut Extraction, out: &mut Vec<u8>) -> Result<(), ReadError> {
        let segment = extraction.segment;
        if !extraction.positions.is_empty() {
            let mut rows = self.run_rows(segment, |row| extraction.positions.contains(row.position))?;
            if rows.iter().map(|row| row.position).collect::<RoaringBitmap>() != extraction.positions {
                return Err(ReadError::Failed("its index has lost runs".to_owned()));
            }
            rows.sort_by_key(|row| row.position);
            (extraction.rows, extraction.positions) = (rows.into(), RoaringBitmap::new());
        }
        if extraction.kept == Kept::Ids {
            let index = self.open_index(segment)?;
            return extraction.read(self.log, out, |range| Ok(bare_entries(&index, range)?));
        }
        let path = self.layout.path(FileKind::Segment, segment);
        if extraction.accepts_loss {
            let file = Content::open(&self.fs, &path, OpenMode::Read)?;
            return extraction
                .read(self.log, out, |it| Ok(read_despite_loss(&file, it.start as u64, it.len())?));
        }
        let file = self.fs.open(&path, OpenMode::Read)?;
        let walk = Walk::open(file, self.log, FileKind::Segment, segment)?;
        self.tier.attach(walk.content(), Wait::Never);
        extraction.read(self.log, out, |range| Ok(walk.content().read_at(range.start as u64, range.len())?))
    }
}

/// Reads a range of a file, with invalid bytes in place of the blocks that are lost.
///
/// # Errors
/// The read failed for another reason than a truncation, a bad sector or a corrupt compressed block.
pub fn read_despite_loss(file: &impl ReadAt, position: u64, bytes: usize) -> io::Result<Bytes> {
    let read = |position, bytes| match file.read_at(position, bytes) {
        Err(error) if is_loss(&error) => Ok(None),
        result => result.map(|data| Some(data).filter(|data| data.len() == bytes)),
    };
    if let Some(data) = read(position, bytes)? {
        return Ok(data);
    }
    let mut data = Vec::with_capacity(bytes);
    while data.len() < bytes {
        let at = position + data.len() as u64;
        let length = (BLOCK_BYTES - at as usize % BLOCK_BYTES).min(bytes - data.len());
        data.extend_from_slice(&read(at, length)?.unwrap_or_else(|| vec![0xFF; length].into()));
    }
    Ok(data.into())
}

fn is_loss(error: &io::Error) -> bool {
    let is_gone = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData);
    Unavailable::of(error).is_none()
        && (is_gone || error_number(error) == Some(rustix::io::Errno::IO.raw_os_error()))
}

fn bare_entries(index: &Sealed<impl FsFile>, range: Range<usize>) -> Result<Vec<u8>, IndexError> {
    let mut entries = Vec::with_capacity(range.len());
    let rows = (range.start / BARE_BYTES) as u32..(range.end / BARE_BYTES) as u32;
    index.ids(rows, |row| put_bare(row.hash, row.id, &mut entries))?;
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_result_of_the_last_request_is_delivered() {
        let (sender, _jobs) = mpsc::channel();
        let mut requests = SegmentRequests::<()>::new(&sender);
        requests.send(Job::ListRuns(FileNumber(1)));
        requests.finish(SegmentNews::Runs(Ok(Vec::new())));
        requests.send(Job::ListRuns(FileNumber(2)));
        assert!(requests.take_news().is_none());
        requests.send(Job::ListStretches(FileNumber(3)));
        requests.finish(SegmentNews::Runs(Ok(Vec::new())));
        assert!(requests.take_news().is_none());
        requests.finish(SegmentNews::Stretches(Ok(Vec::new())));
        assert!(matches!(requests.take_news(), Some(SegmentNews::Stretches(_))));
    }
}
