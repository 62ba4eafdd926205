//! The index file of a sealed segment, which finds messages by offset and by transaction id.
//!
//! The file is a header block followed by 4096-byte pages of fixed-size rows. No row crosses a page boundary. The pages
//! form five sections:
//!
//! | section | contents |
//! |---|---|
//! | runs | a [`RunRow`] for each run, sorted by partition and offset |
//! | spans | a hash table from a partition to its [`SpanRow`]s, each of which names a range of run rows |
//! | messages | an [`IdRow`] for each message, in segment order |
//! | slots | a hash table of [`SlotRow`]s, from a partition and transaction id to a message row |
//! | filter | a Bloom [`Filter`] of the keys of the slots |
//!
//! In a hash table, a row is stored in the page that its key selects or, if that is full, in the next page with space.
//! A search by transaction id goes from the slot to the message row and then to its run row. The message's offset is
//! the run's first offset plus the distance between the message row and the run's first message row.
//!
//! Each page has a checksum that also depends on the log, segment and page number, so a misplaced page fails its check.
//! The counts in the header are validated against the size of the file. The index is derived from the segment, and is
//! rebuilt if it is missing or corrupt.

mod build;
mod filter;

pub use build::Builder;
pub use filter::Filter;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::run::Packing;
use super::wire::{FieldReader, FieldWriter, HeaderPrefix, store_header_crc};
use super::{BLOCK_BYTES, DecodeError, LAYOUT_VERSION};
use crate::types::{FileNumber, IdHash, LogId, LogTime, MessageId, Offset, PartitionId, WallTime};

/// The first four bytes of an index file.
const MAGIC: u32 = u32::from_le_bytes(*b"CbIx");
const KIND: u8 = 5;
const WHAT: &str = "index header";
const PAGE_WHAT: &str = "index page";

/// The space for rows in a page. The remaining 8 bytes are the page's checksum.
pub(crate) const PAGE_ROW_BYTES: usize = BLOCK_BYTES - 8;

/// The size of a block of the Bloom filter, which is one CPU cache line.
pub const FILTER_BLOCK_BYTES: usize = 64;

/// The location and metadata of one run in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunRow {
    /// The partition that the run belongs to.
    pub partition: PartitionId,
    /// The offset of the run's first message.
    pub base: Offset,
    /// The number of messages, at least 1.
    pub count: u32,
    /// The size of the run after its header.
    pub bytes: u32,
    /// The wall time at which the run was appended.
    pub created: WallTime,
    /// The log time at which the run was appended.
    pub logged: LogTime,
    /// The byte position of the run's header in the segment.
    pub position: u32,
    /// The row number of the run's first message in the messages section.
    pub first_id: u32,
    /// Whether the run holds only the ids of its messages, without payloads.
    pub bare: bool,
    /// Whether the messages are compressed, and their decompressed size.
    pub packing: Packing,
}

/// A span: runs of one partition in the segment whose offsets are consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanRow {
    /// The partition that the span belongs to.
    pub partition: PartitionId,
    /// The offset of the first message.
    pub base: Offset,
    /// The offset after the last message.
    pub end: Offset,
    /// The row number of the span's first run in the runs section.
    pub first_run: u32,
    /// The number of runs, which are in consecutive rows.
    pub runs: u32,
    /// The wall time at which the first message was appended.
    pub first_created: WallTime,
    /// The log time at which the last message was appended.
    pub last_logged: LogTime,
    /// Whether the runs hold only the ids of their messages, without payloads.
    pub bare: bool,
}

impl SpanRow {
    /// Builds a span for messages whose runs are unknown, from the times of the first and the last message.
    pub fn placeholder(
        partition: PartitionId,
        offsets: std::ops::Range<Offset>,
        (first_created, last_logged): (WallTime, LogTime),
    ) -> SpanRow {
        let (base, end) = (offsets.start, offsets.end);
        SpanRow { partition, base, end, first_run: 0, runs: 0, first_created, last_logged, bare: false }
    }
}

/// The ids of one message in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdRow {
    /// The hash of the message's transaction id.
    pub hash: IdHash,
    /// The message id.
    pub id: MessageId,
    /// The row number of the message's run in the runs section.
    pub run: u32,
}

/// A slot of the hash table that finds a message by partition and transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRow {
    /// The low 32 bits of the message's [`id_key`]. They rule out most other messages without reading their rows.
    pub print: u32,
    /// The row number of the message in the messages section.
    pub message: u32,
}

/// A fixed-size row of an index page. An encoded row is never all zeros, because zeros mark unused space.
pub trait Row: Sized {
    /// The size of an encoded row.
    const BYTES: usize;
    /// The maximum number of rows in a page.
    const PER_PAGE: usize = PAGE_ROW_BYTES / Self::BYTES;

    /// Writes the row into exactly `BYTES` bytes.
    fn encode(&self, out: &mut [u8]);

    /// Decodes a row, or returns `None` for unused space.
    ///
    /// # Errors
    /// The input is too short or a field is invalid.
    fn decode(bytes: &[u8]) -> Result<Option<Self>, DecodeError>;
}

/// Flag that is set in every run row and span row, to distinguish it from unused space.
const PRESENT: u16 = 1;
const BARE: u16 = 2;

fn flags(bare: bool) -> [u8; 2] {
    (PRESENT | if bare { BARE } else { 0 }).to_le_bytes()
}

/// Reads the flags of a run row or span row. Returns whether the row is bare, or `None` for unused space.
fn read_flags(reader: &mut FieldReader<'_>) -> Result<Option<bool>, DecodeError> {
    match reader.u16()? {
        0 => Ok(None),
        PRESENT => Ok(Some(false)),
        flags if flags == PRESENT | BARE => Ok(Some(true)),
        flags => Err(reader.field("flags", u64::from(flags))),
    }
}

impl RunRow {
    /// Returns the partition and first offset of an encoded row, for searching without decoding it, or `None` for
    /// unused space.
    pub(crate) fn sort_key(cell: &[u8; RunRow::BYTES]) -> Option<(u64, u64)> {
        let number = |at: usize| Some(u64::from_le_bytes(*cell.get(at..)?.first_chunk()?));
        number(4).zip(number(12)).filter(|_| !cell.starts_with(&[0, 0]))
    }
}

impl Row for RunRow {
    const BYTES: usize = 52;

    fn encode(&self, out: &mut [u8]) {
        let mut writer = FieldWriter::new(out);
        writer.put(flags(self.bare));
        writer.put(self.packing.kib().to_le_bytes());
        writer.put(self.partition.0.to_le_bytes());
        writer.put(self.base.0.to_le_bytes());
        writer.put(self.count.to_le_bytes());
        writer.put(self.bytes.to_le_bytes());
        writer.put(self.created.0.to_le_bytes());
        writer.put(self.logged.0.to_le_bytes());
        writer.put(self.position.to_le_bytes());
        writer.put(self.first_id.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<Option<RunRow>, DecodeError> {
        let mut reader = FieldReader::new("index run", bytes);
        let Some(bare) = read_flags(&mut reader)? else { return Ok(None) };
        let packing = Packing::from_kib(reader.u16()?);
        let row = RunRow {
            partition: PartitionId(reader.u64()?),
            base: Offset(reader.u64()?),
            count: reader.u32()?,
            bytes: reader.u32()?,
            created: WallTime(reader.u64()?),
            logged: LogTime(reader.u64()?),
            position: reader.u32()?,
            first_id: reader.u32()?,
            bare,
            packing,
        };
        if bare && packing.is_packed() {
            return Err(reader.field("inflated KiB", u64::from(packing.kib())));
        }
        if row.count == 0 || row.base.0.checked_add(u64::from(row.count)).is_none() {
            return Err(reader.field("count", u64::from(row.count)));
        }
        Ok(Some(row))
    }
}

impl Row for SpanRow {
    const BYTES: usize = 52;

    fn encode(&self, out: &mut [u8]) {
        let mut writer = FieldWriter::new(out);
        writer.put(flags(self.bare));
        writer.put([0; 2]);
        writer.put(self.partition.0.to_le_bytes());
        writer.put(self.base.0.to_le_bytes());
        writer.put(self.end.0.to_le_bytes());
        writer.put(self.first_run.to_le_bytes());
        writer.put(self.runs.to_le_bytes());
        writer.put(self.first_created.0.to_le_bytes());
        writer.put(self.last_logged.0.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<Option<SpanRow>, DecodeError> {
        let mut reader = FieldReader::new("index span", bytes);
        let Some(bare) = read_flags(&mut reader)? else { return Ok(None) };
        let reserved = reader.u16()?;
        if reserved != 0 {
            return Err(reader.field("reserved", u64::from(reserved)));
        }
        let row = SpanRow {
            partition: PartitionId(reader.u64()?),
            base: Offset(reader.u64()?),
            end: Offset(reader.u64()?),
            first_run: reader.u32()?,
            runs: reader.u32()?,
            first_created: WallTime(reader.u64()?),
            last_logged: LogTime(reader.u64()?),
            bare,
        };
        if row.base >= row.end || row.runs == 0 {
            return Err(reader.field("end", row.end.0));
        }
        Ok(Some(row))
    }
}

impl Row for IdRow {
    const BYTES: usize = 36;

    fn encode(&self, out: &mut [u8]) {
        let mut writer = FieldWriter::new(out);
        writer.put(self.hash.0.to_le_bytes());
        writer.put(self.id.0.to_le_bytes());
        writer.put((self.run + 1).to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<Option<IdRow>, DecodeError> {
        let mut reader = FieldReader::new("index message", bytes);
        let (hash, id) = (IdHash(reader.u128()?), MessageId(reader.u128()?));
        Ok(reader.u32()?.checked_sub(1).map(|run| IdRow { hash, id, run }))
    }
}

impl Row for SlotRow {
    const BYTES: usize = 8;

    fn encode(&self, out: &mut [u8]) {
        let mut writer = FieldWriter::new(out);
        writer.put(self.print.to_le_bytes());
        writer.put((self.message + 1).to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<Option<SlotRow>, DecodeError> {
        let mut reader = FieldReader::new("index slot", bytes);
        let print = reader.u32()?;
        Ok(reader.u32()?.checked_sub(1).map(|message| SlotRow { print, message }))
    }
}

/// Returns a message's key in the slots section and in the filter: a hash of its partition and transaction id hash.
#[must_use]
pub fn id_key(partition: PartitionId, hash: IdHash) -> u64 {
    let mut bytes = [0; 24];
    let mut writer = FieldWriter::new(&mut bytes);
    writer.put(hash.0.to_le_bytes());
    writer.put(partition.0.to_le_bytes());
    xxh3_64(&bytes)
}

/// Returns the key of a partition's rows in the spans section.
#[must_use]
pub(crate) fn span_key(partition: PartitionId) -> u64 {
    xxh3_64(&partition.0.to_le_bytes())
}

/// Returns the low 32 bits of a key, which a slot stores as a fingerprint. The high 32 bits select the page.
#[must_use]
pub fn print_of(key: u64) -> u32 {
    (key & u64::from(u32::MAX)) as u32
}

/// Maps a key to a page or block number below `of`, using the key's high 32 bits.
#[must_use]
pub fn place_of(key: u64, of: u32) -> u32 {
    (((key >> 32) * u64::from(of)) >> 32) as u32
}

/// The header of an index file. The size and position of every section follow from its counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexInfo {
    /// The id of the log that the segment belongs to.
    pub log: LogId,
    /// The number of the indexed segment.
    pub segment: FileNumber,
    /// The number of runs in the segment.
    pub runs: u32,
    /// The number of spans in the segment.
    pub spans: u32,
    /// The number of messages, including those in bare runs.
    pub messages: u32,
    /// The number of messages in bare runs, which have no payloads.
    pub bare: u32,
    /// The total size of the runs that are not bare, without their headers.
    pub entry_bytes: u64,
    /// The log time of the latest append to the segment.
    pub last_logged: LogTime,
}

/// A section of an index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// The [`RunRow`]s, sorted by partition and offset.
    Runs,
    /// The hash table of [`SpanRow`]s, by partition.
    Spans,
    /// The [`IdRow`]s, in segment order.
    Messages,
    /// The hash table of [`SlotRow`]s, by partition and transaction id.
    Slots,
    /// The bits of the Bloom filter.
    Filter,
}

impl IndexInfo {
    /// Returns the number of pages in a section.
    #[must_use]
    pub fn pages(&self, section: Section) -> u32 {
        let packed = |rows: u32, per_page: usize| rows.div_ceil(per_page as u32);
        // A hash table is filled to three quarters, so that few rows overflow into the next page.
        let table = |rows: u32, per_page: usize| rows.div_ceil((per_page * 3 / 4) as u32).max(1);
        match section {
            Section::Runs => packed(self.runs, RunRow::PER_PAGE),
            Section::Spans => table(self.spans, SpanRow::PER_PAGE),
            Section::Messages => packed(self.messages, IdRow::PER_PAGE),
            Section::Slots => table(self.messages, SlotRow::PER_PAGE),
            Section::Filter => packed(self.filter_blocks(), PAGE_ROW_BYTES / FILTER_BLOCK_BYTES),
        }
    }

    /// Returns the number of blocks in the Bloom filter, which has about 12 bits per message.
    #[must_use]
    pub(crate) fn filter_blocks(&self) -> u32 {
        filter_blocks(self.messages)
    }

    /// Returns the number of a section's first page. Pages are counted from 0, after the header block.
    #[must_use]
    pub fn first_page(&self, section: Section) -> u32 {
        let order = [Section::Runs, Section::Spans, Section::Messages, Section::Slots, Section::Filter];
        order.iter().take_while(|other| **other != section).map(|other| self.pages(*other)).sum()
    }

    /// Returns the size of the index file.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        let pages = self.first_page(Section::Filter) + self.pages(Section::Filter);
        (u64::from(pages) + 1) * BLOCK_BYTES as u64
    }

    /// Encodes the header as the first block of the file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        let mut writer = FieldWriter::new(&mut block);
        HeaderPrefix { magic: MAGIC, version: LAYOUT_VERSION, kind: KIND }.put(&mut writer);
        writer.put((BLOCK_BYTES as u32).to_le_bytes());
        writer.put(self.log.0.to_le_bytes());
        writer.put(self.segment.0.to_le_bytes());
        writer.put(self.runs.to_le_bytes());
        writer.put(self.spans.to_le_bytes());
        writer.put(self.messages.to_le_bytes());
        writer.put(self.bare.to_le_bytes());
        writer.put(self.entry_bytes.to_le_bytes());
        writer.put(self.last_logged.0.to_le_bytes());
        writer.put(self.file_bytes().to_le_bytes());
        store_header_crc(&mut block);
        block
    }

    /// Decodes the header of an index file that must belong to this log and segment and be `file_bytes` long.
    ///
    /// # Errors
    /// The header is truncated or corrupt, has a newer version or an invalid field, or states another log, segment or
    /// file size.
    pub fn decode(
        bytes: &[u8],
        log: LogId,
        segment: FileNumber,
        file_bytes: u64,
    ) -> Result<IndexInfo, DecodeError> {
        let mut reader = HeaderPrefix::check_block(WHAT, bytes, MAGIC, KIND)?;
        let found = LogId(reader.u128()?);
        if found != log {
            return Err(reader.field("log id, low half", found.0 as u64));
        }
        let number = reader.u64()?;
        if number != segment.0 {
            return Err(reader.field("segment", number));
        }
        let (runs, spans, messages) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let bare = reader.u32()?;
        if bare > messages {
            return Err(reader.field("bare messages", u64::from(bare)));
        }
        let (entry_bytes, last_logged) = (reader.u64()?, LogTime(reader.u64()?));
        let info = IndexInfo { log, segment, runs, spans, messages, bare, entry_bytes, last_logged };
        // Reject counts that cannot fit in the file before computing sizes from them. A row has at least 8 bytes.
        let count_max = file_bytes / 8;
        for (field, count) in [("runs", runs), ("spans", spans), ("messages", messages)] {
            if u64::from(count) > count_max {
                return Err(reader.field(field, u64::from(count)));
            }
        }
        let stated = reader.u64()?;
        if stated != info.file_bytes() || stated != file_bytes {
            return Err(reader.field("file bytes", stated));
        }
        reader.zeros("reserved")?;
        Ok(info)
    }
}

/// Returns the number of Bloom filter blocks for this many messages, at 12 bits per message.
#[must_use]
pub(crate) fn filter_blocks(messages: u32) -> u32 {
    let bits = u64::from(messages) * 12;
    u32::try_from(bits.div_ceil(8 * FILTER_BLOCK_BYTES as u64)).unwrap_or(u32::MAX).max(1)
}

/// Returns the checksum of a page's rows. Its seed depends on the log, the segment and the page number.
fn page_hash(info: &IndexInfo, page: u32, rows: &[u8]) -> u64 {
    let mut place = [0; 28];
    let mut writer = FieldWriter::new(&mut place);
    writer.put(info.log.0.to_le_bytes());
    writer.put(info.segment.0.to_le_bytes());
    writer.put(page.to_le_bytes());
    xxh3_64_with_seed(rows, xxh3_64(&place))
}

/// Writes a page's checksum after its rows. `page` is `BLOCK_BYTES` long.
fn store_page_hash(info: &IndexInfo, number: u32, page: &mut [u8]) {
    let Some((rows, sum)) = page.split_at_mut_checked(PAGE_ROW_BYTES) else { return };
    let hash = page_hash(info, number, rows);
    FieldWriter::new(sum).put(hash.to_le_bytes());
}

/// Verifies the page with this number, and returns the bytes of its rows.
///
/// # Errors
/// The page is truncated or corrupt, or belongs to another position or file.
pub fn open_page<'a>(info: &IndexInfo, number: u32, page: &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let short = DecodeError::Short { what: PAGE_WHAT, need: BLOCK_BYTES, got: page.len() };
    let (rows, sum) = page.split_at_checked(PAGE_ROW_BYTES).ok_or(short)?;
    if FieldReader::new(PAGE_WHAT, sum).u64()? != page_hash(info, number, rows) {
        return Err(DecodeError::Checksum { what: PAGE_WHAT });
    }
    Ok(rows)
}

/// Verifies the pages among whole blocks that were read from `position` of an index file. Page 0 follows the header block.
pub fn check_pages(info: &IndexInfo, position: u64, blocks: &[u8]) -> Result<(), DecodeError> {
    let mut pages = blocks
        .chunks(BLOCK_BYTES)
        .zip((position / BLOCK_BYTES as u64) as u32..)
        .filter(|(_, block)| *block > 0);
    pages.try_for_each(|(page, block)| open_page(info, block - 1, page).map(drop))
}
