//! Reads the index file of a sealed segment.
//!
//! The file is a header followed by checksummed pages of fixed-size rows, in five sections:
//! - *Runs*: the position of each run in the segment, sorted by partition and offset.
//! - *Spans*: a hash table from a partition to its rows in the runs section.
//! - *Messages*: the transaction id hash and message id of each message, and the row of its run.
//! - *Slots*: a hash table from a partition and id hash to a row in the messages section.
//! - *Filter*: a Bloom filter over the keys of the slots.
//!
//! Every page is verified before it is used, so corruption causes an error and never a wrong result. Reads block, so
//! the storage thread must not use this module.

mod run_search;

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
pub(crate) use run_search::RunSearch;
use thiserror::Error;

use crate::format::index::{
    FILTER_BLOCK_BYTES, Filter, IdRow, IndexInfo, Row, RunRow, Section, SlotRow, SpanRow, id_key, open_page,
    place_of, print_of, span_key,
};
use crate::format::{BLOCK_BYTES, DecodeError};
use crate::io::{FsFile, ReadAt};
use crate::log::content::Content;
use crate::types::{FileNumber, IdHash, LogId, LogTime, MessageId, Offset, PartitionId, WallTime};

/// Why an index file cannot be read.
#[derive(Debug, Error)]
pub enum IndexError {
    /// An I/O operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The header is invalid, or belongs to another segment or log.
    #[error("{0}")]
    Header(#[from] DecodeError),
    /// A page is corrupt or cannot be read.
    #[error("page {page}: {error}")]
    Page {
        /// The page number. Page 0 follows the header.
        page: u32,
        /// Why the page is invalid.
        error: DecodeError,
    },
    /// The header or a row refers to a row that is missing or does not match.
    #[error("row {row} of the index section {section:?} is missing")]
    Missing {
        /// The section that should contain the row.
        section: Section,
        /// The number of the row in its section.
        row: u32,
    },
}

/// The number of pages per read in a sequential scan.
const SCAN_PAGES: u32 = 64;

/// A callback that receives the number of a page and its encoded rows.
type EachPage<'a> = dyn FnMut(u32, &[u8]) -> Result<(), IndexError> + 'a;

/// A callback that receives a run, and the transaction id hash and message id of each of its messages.
pub(crate) type EachRun<'a> = dyn FnMut(RunRow, &[(IdHash, MessageId)]) + 'a;

/// An open index file.
#[derive(Debug)]
pub struct Sealed<File> {
    file: Content<File>,
    info: IndexInfo,
    pages_read: AtomicU64,
}

impl<File: FsFile> Sealed<File> {
    /// Opens the index file of a segment and verifies its header.
    ///
    /// # Errors
    /// The header cannot be read, is invalid, or belongs to another segment or log.
    pub fn open(file: File, log: LogId, segment: FileNumber) -> Result<Sealed<File>, IndexError> {
        let (file, file_bytes, header) = Content::with_header(file)?;
        let log = super::offloaded::writer_of(&file, log);
        let info = IndexInfo::decode(&header, log, segment, file_bytes)?;
        Ok(Sealed { file, info, pages_read: AtomicU64::new(0) })
    }

    /// Returns the contents of the header.
    pub fn info(&self) -> &IndexInfo {
        &self.info
    }

    pub fn content(&self) -> &Content<File> {
        &self.file
    }

    /// Returns the number of single pages that have been read. Sequential scans are not counted.
    pub(crate) fn pages_read(&self) -> u64 {
        self.pages_read.load(Ordering::Relaxed)
    }

    fn page(&self, page: u32) -> Result<Bytes, IndexError> {
        self.pages_read.fetch_add(1, Ordering::Relaxed);
        let data = self.file.read_at((u64::from(page) + 1) * BLOCK_BYTES as u64, BLOCK_BYTES)?;
        let rows = open_page(&self.info, page, &data).map_err(|error| IndexError::Page { page, error })?;
        Ok(data.slice_ref(rows))
    }

    /// Calls `each` with every page of a section, in order.
    fn scan(&self, section: Section, each: &mut EachPage<'_>) -> Result<(), IndexError> {
        let first = self.info.first_page(section);
        self.scan_pages(first, first + self.info.pages(section), each)
    }

    fn scan_pages(&self, mut page: u32, end: u32, each: &mut EachPage<'_>) -> Result<(), IndexError> {
        while page < end {
            let pages = (end - page).min(SCAN_PAGES);
            let position = (u64::from(page) + 1) * BLOCK_BYTES as u64;
            let data = self.file.read_at(position, pages as usize * BLOCK_BYTES)?;
            for data in data.chunks(BLOCK_BYTES) {
                let rows =
                    open_page(&self.info, page, data).map_err(|error| IndexError::Page { page, error })?;
                each(page, rows)?;
                page += 1;
            }
        }
        Ok(())
    }

    /// Calls `each` with every row of a section, in order. Returns the number of rows.
    fn scan_rows<R: Row>(&self, section: Section, each: &mut dyn FnMut(R)) -> Result<u32, IndexError> {
        let mut rows = 0;
        self.scan(section, &mut |page, data| {
            for row in decode_rows(page, data)? {
                each(row);
                rows += 1;
            }
            Ok(())
        })?;
        Ok(rows)
    }

    /// Reads and decodes the rows of one page.
    fn rows<R: Row>(&self, page: u32) -> Result<Vec<R>, IndexError> {
        decode_rows(page, &self.page(page)?)
    }

    fn row<R: Row>(&self, section: Section, row: u32) -> Result<R, IndexError> {
        let per_page = R::PER_PAGE as u32;
        let page = row / per_page;
        let missing = IndexError::Missing { section, row };
        if page >= self.info.pages(section) {
            return Err(missing);
        }
        let page = self.info.first_page(section) + page;
        let data = self.page(page)?;
        let at = (row % per_page) as usize * R::BYTES;
        let cell = data.get(at..at + R::BYTES).unwrap_or_default();
        R::decode(cell).map_err(|error| IndexError::Page { page, error })?.ok_or(missing)
    }

    /// Returns the candidate rows for `key` in a hash table section; the caller must filter them. A full page overflows
    /// into the next, so this reads from the key's page to the first page that is not full.
    fn bucket<R: Row>(&self, section: Section, key: u64) -> Result<Vec<R>, IndexError> {
        let pages = self.info.pages(section);
        let mut place = place_of(key, pages);
        let mut all = Vec::new();
        for _ in 0..pages {
            let rows: Vec<R> = self.rows(self.info.first_page(section) + place)?;
            let is_full = rows.len() == R::PER_PAGE;
            all.extend(rows);
            if !is_full {
                break;
            }
            place = (place + 1) % pages;
        }
        Ok(all)
    }

    /// Calls `each` with every span.
    ///
    /// # Errors
    /// A page is corrupt, or rows are missing. `each` has then seen only some of the spans.
    pub fn spans(&self, each: &mut dyn FnMut(SpanRow)) -> Result<(), IndexError> {
        let spans = self.scan_rows(Section::Spans, each)?;
        if spans != self.info.spans {
            return Err(IndexError::Missing { section: Section::Spans, row: self.info.spans });
        }
        Ok(())
    }

    /// Calls `each` with every run, ordered by partition and offset.
    ///
    /// # Errors
    /// A page is corrupt, or rows are missing. `each` has then seen only some of the runs.
    pub fn each_run(&self, each: &mut dyn FnMut(RunRow)) -> Result<(), IndexError> {
        let runs = self.scan_rows(Section::Runs, each)?;
        if runs != self.info.runs {
            return Err(IndexError::Missing { section: Section::Runs, row: runs });
        }
        Ok(())
    }

    /// Calls `each` with a range of rows of the messages section.
    pub(crate) fn ids(&self, mut rows: Range<u32>, mut each: impl FnMut(IdRow)) -> Result<(), IndexError> {
        let (section, per_page) = (Section::Messages, IdRow::PER_PAGE as u32);
        let first = self.info.first_page(section);
        let end = first + rows.end.div_ceil(per_page).min(self.info.pages(section));
        self.scan_pages(first + rows.start / per_page, end, &mut |page, data| {
            for (number, row) in ((page - first) * per_page..rows.end).zip(decode_rows(page, data)?) {
                if number == rows.start {
                    each(row);
                    rows.start += 1;
                }
            }
            Ok(())
        })?;
        if rows.is_empty() { Ok(()) } else { Err(IndexError::Missing { section, row: rows.start }) }
    }

    /// Calls `each` with the `id_key` of every message, which combines its partition and transaction id hash. Only the
    /// partition of each run is held in memory.
    ///
    /// # Errors
    /// A page is corrupt, or rows are missing. `each` has then seen only some of the keys.
    pub fn keys(&self, each: &mut dyn FnMut(u64)) -> Result<(), IndexError> {
        let mut partitions = Vec::with_capacity(self.info.runs as usize);
        self.scan_rows(Section::Runs, &mut |run: RunRow| partitions.push(run.partition))?;
        let mut missing = None;
        let messages = self.scan_rows(Section::Messages, &mut |message: IdRow| match partitions
            .get(message.run as usize)
        {
            Some(partition) => each(id_key(*partition, message.hash)),
            None => missing = Some(IndexError::Missing { section: Section::Runs, row: message.run }),
        })?;
        if messages != self.info.messages {
            return Err(IndexError::Missing { section: Section::Messages, row: messages });
        }
        missing.map_or(Ok(()), Err)
    }

    /// Calls `each` with every run and the ids of its messages, in the order of the segment. This loads all runs and
    /// ids into memory.
    ///
    /// # Errors
    /// A page is corrupt, or rows are missing.
    pub fn contents(&self, each: &mut EachRun<'_>) -> Result<(), IndexError> {
        let (mut runs, mut ids) = (Vec::new(), Vec::new());
        self.scan_rows(Section::Runs, &mut |run: RunRow| runs.push(run))?;
        self.scan_rows(Section::Messages, &mut |message: IdRow| ids.push((message.hash, message.id)))?;
        runs.sort_unstable_by_key(|run| run.position);
        for run in runs {
            let first = run.first_id as usize;
            let own = ids.get(first..first.saturating_add(run.count as usize));
            each(run, own.ok_or(IndexError::Missing { section: Section::Messages, row: run.first_id })?);
        }
        Ok(())
    }

    /// Returns the span of a partition that contains `offset`, ignoring spans that have only ids and no payloads.
    ///
    /// # Errors
    /// A page is corrupt or cannot be read.
    pub fn span(&self, partition: PartitionId, offset: Offset) -> Result<Option<SpanRow>, IndexError> {
        let rows: Vec<SpanRow> = self.bucket(Section::Spans, span_key(partition))?;
        Ok(rows
            .into_iter()
            .find(|row| row.partition == partition && !row.bare && row.base <= offset && offset < row.end))
    }

    /// Returns the run with the index `place` within a span.
    fn run(&self, span: &SpanRow, place: u32) -> Result<RunRow, IndexError> {
        let row = span.first_run.saturating_add(place);
        let run: RunRow = self.row(Section::Runs, row)?;
        if !is_of(&run, span) {
            return Err(IndexError::Missing { section: Section::Runs, row });
        }
        Ok(run)
    }

    /// Returns the index within the span of the first run for which `is_before` is false. This is a binary search, so
    /// `is_before` must be true for all earlier runs and false for all later ones.
    fn first(&self, span: &SpanRow, is_before: impl Fn(&RunRow) -> bool) -> Result<u32, IndexError> {
        let (mut low, mut high) = (0, span.runs);
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(&self.run(span, middle)?) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns up to `limit` runs of a span, starting with the one that contains the offset `from`.
    ///
    /// # Errors
    /// A page is corrupt or cannot be read.
    pub fn runs(&self, span: &SpanRow, from: Offset, limit: u32) -> Result<Vec<RunRow>, IndexError> {
        let first = self.first(span, |run| run.base.0 + u64::from(run.count) <= from.0)?;
        let to = span.runs.min(first.saturating_add(limit));
        let mut runs = Vec::new();
        let per_page = RunRow::PER_PAGE as u32;
        let mut row = span.first_run.saturating_add(first);
        let end = span.first_run.saturating_add(to);
        while row < end {
            let page = row / per_page;
            if page >= self.info.pages(Section::Runs) {
                return Err(IndexError::Missing { section: Section::Runs, row });
            }
            let rows: Vec<RunRow> = self.rows(self.info.first_page(Section::Runs) + page)?;
            let wanted = rows.get((row % per_page) as usize..).unwrap_or_default();
            let take = wanted.len().min((end - row) as usize);
            let wanted = wanted.get(..take).unwrap_or_default();
            if take == 0 || !wanted.iter().all(|run| is_of(run, span)) {
                return Err(IndexError::Missing { section: Section::Runs, row });
            }
            runs.extend_from_slice(wanted);
            row += take as u32;
        }
        Ok(runs)
    }

    /// Returns the first run of a span that was created at or after `time`.
    ///
    /// # Errors
    /// A page is corrupt or cannot be read.
    pub fn first_created(&self, span: &SpanRow, time: WallTime) -> Result<Option<RunRow>, IndexError> {
        let first = self.first(span, |run| run.created < time)?;
        if first == span.runs {
            return Ok(None);
        }
        self.run(span, first).map(Some)
    }

    /// Finds the messages of a partition that have this transaction id hash. Returns the offset, message id and log
    /// time of each, newest first.
    ///
    /// The slots section gives the candidate message rows. Each of those has the full hash and names its run, and the
    /// offset is the run's first offset plus the message's position in the run.
    ///
    /// # Errors
    /// A page is corrupt or cannot be read.
    pub fn find(
        &self,
        partition: PartitionId,
        hash: IdHash,
    ) -> Result<Vec<(Offset, MessageId, LogTime)>, IndexError> {
        let key = id_key(partition, hash);
        let slots: Vec<SlotRow> = self.bucket(Section::Slots, key)?;
        let mut found = Vec::new();
        for slot in slots.into_iter().filter(|slot| slot.print == print_of(key)) {
            let message: IdRow = self.row(Section::Messages, slot.message)?;
            if message.hash != hash {
                continue;
            }
            let run: RunRow = self.row(Section::Runs, message.run)?;
            let within = slot.message.checked_sub(run.first_id).filter(|within| *within < run.count);
            let within =
                within.ok_or(IndexError::Missing { section: Section::Messages, row: slot.message })?;
            if run.partition == partition {
                found.push((Offset(run.base.0 + u64::from(within)), message.id, run.logged));
            }
        }
        found.sort_unstable_by_key(|hit| std::cmp::Reverse(hit.0));
        found.dedup_by_key(|hit| hit.0);
        Ok(found)
    }

    /// Returns whether the segment has messages or ids of a partition. This reads only the spans section, which a stub
    /// keeps locally.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> Result<bool, IndexError> {
        Ok(self
            .bucket::<SpanRow>(Section::Spans, span_key(partition))?
            .iter()
            .any(|row| row.partition == partition))
    }

    /// Verifies the checksum of every page.
    pub fn verify(&self) -> Result<(), IndexError> {
        (0..self.info.first_page(Section::Filter) + self.info.pages(Section::Filter))
            .try_for_each(|page| self.page(page).map(drop))
    }

    /// Reads the Bloom filter over the segment's transaction ids.
    ///
    /// # Errors
    /// A page is corrupt or cannot be read.
    pub fn filter(&self) -> Result<Filter, IndexError> {
        let bytes = self.info.filter_blocks() as usize * FILTER_BLOCK_BYTES;
        let mut bits = Vec::with_capacity(bytes);
        self.scan(Section::Filter, &mut |_, rows| {
            let per_page = rows.len() - rows.len() % FILTER_BLOCK_BYTES;
            bits.extend_from_slice(rows.get(..per_page.min(bytes - bits.len())).unwrap_or_default());
            Ok(())
        })?;
        Filter::from_bytes(bits).ok_or(IndexError::Missing { section: Section::Filter, row: 0 })
    }
}

fn decode_rows<R: Row>(page: u32, data: &[u8]) -> Result<Vec<R>, IndexError> {
    let mut rows = Vec::with_capacity(R::PER_PAGE);
    for cell in data.chunks_exact(R::BYTES).take(R::PER_PAGE) {
        match R::decode(cell).map_err(|error| IndexError::Page { page, error })? {
            Some(row) => rows.push(row),
            None => break,
        }
    }
    Ok(rows)
}

/// Returns whether a run has the span's partition and kind, and lies within its offsets.
fn is_of(run: &RunRow, span: &SpanRow) -> bool {
    let end = run.base.0 + u64::from(run.count);
    run.partition == span.partition && run.bare == span.bare && run.base >= span.base && end <= span.end.0
}
