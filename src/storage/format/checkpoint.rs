//! Checkpoint files: snapshots of the broker's state, which limit how much of the log a start has to replay.
//!
//! A checkpoint is a file header, chunks of about 1 MiB of records, a footer chunk, and zeros up to a whole block. It
//! can be much larger than the available memory, so it is written and read one chunk at a time. The file header is
//! written last, because it contains the size of the file.
//!
//! Every byte is covered by a checksum or must be zero. [`Decoder::new`] verifies the whole file before any record is
//! returned, so a corrupt or unfinished checkpoint is rejected before it can change the state.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::delta::Delta;
use super::file_header::{FileHeader, FileKind};
use super::record::{Record, Records};
use super::wire::{FieldReader, FieldWriter};
use super::{BLOCK_BYTES, DecodeError};
use crate::types::{Epoch, FileNumber, LogId, LogTime, Seq, WallTime};

/// A chunk ends with the record that brings its contents to this size.
pub const CHUNK_TARGET_BYTES: usize = 1 << 20;

/// The size of a chunk's header.
pub const CHUNK_HEADER_BYTES: usize = 24;

/// The size of the footer after its chunk header.
pub(crate) const FOOTER_BYTES: usize = 64;

/// The maximum size of a chunk's contents; a longer chunk is rejected without being read. The encoder stays below it
/// because a large row starts a new chunk, and other records are much smaller than the target size.
pub const CHUNK_BYTES_MAX: usize = 2 * CHUNK_TARGET_BYTES;

/// The first four bytes of a chunk of records.
const CHUNK_MAGIC: u32 = u32::from_le_bytes(*b"CbDl");
/// The first four bytes of the footer chunk.
const FOOTER_MAGIC: u32 = u32::from_le_bytes(*b"CbEn");
/// The size of the chunk header's fields before the hash. They are part of the hash's seed.
const HASHED_HEADER_BYTES: usize = 16;

/// The footer of a checkpoint, which says where replay starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// The records include all commits up to this seq. Replay starts with the next one.
    pub seq: Seq,
    /// The last commit that was staged while the checkpoint was being written; never below `seq`. Records may reflect
    /// commits up to this one, so the state is consistent only after replay has reached it.
    pub until: Seq,
    /// The log time at which the first record was written.
    pub log_time: LogTime,
    /// The latest wall-clock timestamp that had been issued when the last record was written.
    pub last_stamp: WallTime,
    /// The first cursor file that holds commit `seq + 1`, or in which that commit will be written.
    pub cursor_file: u64,
    /// The total number of records in the checkpoint.
    pub records: u64,
    /// The first segment that can hold a message frame of a commit after `seq`, or 0 if there is no segment yet.
    pub segment: FileNumber,
    /// The byte position in `segment` at or after which the message frames of commits after `seq` start.
    pub segment_position: u64,
}

impl CheckpointInfo {
    fn encode(&self) -> [u8; FOOTER_BYTES] {
        let mut bytes = [0; FOOTER_BYTES];
        let mut writer = FieldWriter::new(&mut bytes);
        writer.put(self.seq.0.to_le_bytes());
        writer.put(self.log_time.0.to_le_bytes());
        writer.put(self.last_stamp.0.to_le_bytes());
        writer.put(self.cursor_file.to_le_bytes());
        writer.put(self.records.to_le_bytes());
        writer.put(self.segment.0.to_le_bytes());
        writer.put(self.segment_position.to_le_bytes());
        writer.put(self.until.0.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<CheckpointInfo, DecodeError> {
        let mut reader = FieldReader::new(FOOTER, bytes);
        let info = CheckpointInfo {
            seq: Seq(reader.u64()?),
            log_time: LogTime(reader.u64()?),
            last_stamp: WallTime(reader.u64()?),
            cursor_file: reader.u64()?,
            records: reader.u64()?,
            segment: FileNumber(reader.u64()?),
            segment_position: reader.u64()?,
            until: Seq(reader.u64()?),
        };
        if info.until < info.seq {
            return Err(reader.field("until", info.until.0));
        }
        reader.end()?;
        Ok(info)
    }
}

/// Returns the checksum of a chunk: the XXH3-64 of its contents. The seed depends on the log, the checkpoint's seq and
/// the chunk's header, so the hash also detects a misplaced chunk and a wrong length or count.
fn chunk_hash(log: LogId, seq: Seq, header: [u8; HASHED_HEADER_BYTES], contents: &[u8]) -> u64 {
    let mut place = [0; 24 + HASHED_HEADER_BYTES];
    let mut writer = FieldWriter::new(&mut place);
    writer.put(log.0.to_le_bytes());
    writer.put(seq.0.to_le_bytes());
    writer.put(header);
    xxh3_64_with_seed(contents, xxh3_64(&place))
}

/// Encodes a checkpoint incrementally. The caller adds records, and takes the finished chunks to write them.
#[derive(Clone, Debug)]
pub struct Encoder {
    log: LogId,
    seq: Seq,
    /// The finished chunks that the caller has not taken yet, followed by the open chunk.
    out: Vec<u8>,
    /// The position in `out` of the open chunk's header.
    chunk: usize,
    chunk_records: u32,
    chunks: u32,
    records: u64,
    /// The file position at which `out` starts.
    taken: u64,
}

/// The parts of a checkpoint file that remain to be written when the encoder finishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    /// The bytes to append after the chunks that were already taken, padded to a whole block.
    pub bytes: Vec<u8>,
    /// The file header, to be written at position 0.
    pub header: Vec<u8>,
    /// The size of the whole file.
    pub file_bytes: u64,
}

impl Encoder {
    /// Starts a checkpoint that includes all commits up to `seq`.
    #[must_use]
    pub fn new(log: LogId, seq: Seq) -> Encoder {
        let out = vec![0; CHUNK_HEADER_BYTES];
        let taken = BLOCK_BYTES as u64; // The first block is left for the file header.
        Encoder { log, seq, out, chunk: 0, chunk_records: 0, chunks: 0, records: 0, taken }
    }

    /// Adds a delta. Records are stored in the order in which they are added.
    pub fn push(&mut self, delta: &Delta<'_>) {
        delta.encode(&mut self.out);
        self.count_record();
    }

    /// Adds a record of any kind.
    pub fn push_record(&mut self, record: &Record<'_>) {
        self.push_located(record);
    }

    /// Adds a record and returns the position in the file at which it ends.
    pub(crate) fn push_located(&mut self, record: &Record<'_>) -> u64 {
        if self.chunk_records > 0
            && matches!(record, Record::Row(row) if row.body_bytes() > CHUNK_TARGET_BYTES / 2)
        {
            self.close(CHUNK_MAGIC);
        }
        record.encode(&mut self.out);
        let end = self.taken + self.out.len() as u64;
        self.count_record();
        end
    }

    fn count_record(&mut self) {
        self.chunk_records += 1;
        self.records += 1;
        if self.out.len() - self.chunk - CHUNK_HEADER_BYTES >= CHUNK_TARGET_BYTES {
            self.close(CHUNK_MAGIC);
        }
    }

    /// Returns the number of buffered bytes that the caller has not taken yet.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.out.len()
    }

    /// Takes the chunks that were finished since the last call. The caller appends them to the file, leaving the first
    /// block free for the header.
    pub fn take_closed(&mut self) -> Option<Vec<u8>> {
        if self.chunk == 0 {
            return None;
        }
        let open = self.out.split_off(self.chunk);
        let closed = std::mem::replace(&mut self.out, open);
        self.chunk = 0;
        self.taken += closed.len() as u64;
        Some(closed)
    }

    /// Finishes the open chunk by writing its header, and reserves space for the header of the next chunk.
    fn close(&mut self, magic: u32) {
        let Some((header, contents)) = self
            .out
            .get_mut(self.chunk..)
            .and_then(|chunk| chunk.split_first_chunk_mut::<CHUNK_HEADER_BYTES>())
        else {
            return;
        };
        let mut hashed = [0; HASHED_HEADER_BYTES];
        let mut writer = FieldWriter::new(&mut hashed);
        writer.put(magic.to_le_bytes());
        // Only one record can exceed the target size, and a record is far smaller than 4 GiB, so the length fits.
        writer.put(u32::try_from(contents.len()).unwrap_or(u32::MAX).to_le_bytes());
        writer.put(self.chunk_records.to_le_bytes());
        writer.put(self.chunks.to_le_bytes());
        let hash = chunk_hash(self.log, self.seq, hashed, contents);
        let mut writer = FieldWriter::new(header);
        writer.put(hashed);
        writer.put(hash.to_le_bytes());
        self.chunk = self.out.len();
        self.chunk_records = 0;
        self.chunks += 1;
        self.out.extend_from_slice(&[0; CHUNK_HEADER_BYTES]);
    }

    /// Adds the footer, and returns the rest of the file and its header. `epoch` is the current process start. The
    /// encoder overwrites `info.seq` and `info.records`.
    #[must_use]
    pub fn finish(mut self, info: CheckpointInfo, epoch: Epoch) -> Ending {
        if self.chunk_records > 0 {
            self.close(CHUNK_MAGIC);
        }
        let info = CheckpointInfo { seq: self.seq, records: self.records, ..info };
        self.out.extend_from_slice(&info.encode());
        self.close(FOOTER_MAGIC);
        // Remove the space that `close` reserved for another chunk header.
        self.out.truncate(self.chunk);
        let file_bytes = (self.taken + self.out.len() as u64).next_multiple_of(BLOCK_BYTES as u64);
        let bytes = usize::try_from(file_bytes - self.taken).unwrap_or(self.out.len());
        self.out.resize(bytes, 0);
        let header = FileHeader {
            kind: FileKind::Checkpoint,
            log: self.log,
            number: FileNumber(self.seq.0),
            file_bytes,
            max_frame_bytes: 0,
            pipeline_depth: 0,
            epoch,
            after_seq: self.seq,
        }
        .encode();
        Ending { bytes: self.out, header, file_bytes }
    }
}

const WHAT: &str = "checkpoint";
const CHUNK: &str = "checkpoint chunk";
const FOOTER: &str = "checkpoint footer";

/// Returns whether an error of [`Decoder`] indicates a checkpoint from a newer build instead of corruption: a newer
/// version, or an unknown record in a chunk whose hash matches.
pub(crate) fn is_from_newer_build(error: &DecodeError) -> bool {
    match error {
        DecodeError::Version { .. } => true,
        DecodeError::Field { what, .. } => ![WHAT, CHUNK, FOOTER, super::file_header::WHAT].contains(what),
        _ => false,
    }
}

fn invalid_field(what: &'static str, field: &'static str, got: u64) -> DecodeError {
    DecodeError::Field { what, field, got }
}

/// The decoded header of a chunk. `hashed` holds the encoded fields that seed `hash`.
struct ChunkHeader {
    hashed: [u8; HASHED_HEADER_BYTES],
    hash: u64,
    magic: u32,
    length: usize,
    records: u32,
    index: u32,
}

impl ChunkHeader {
    fn decode(bytes: &[u8]) -> Result<ChunkHeader, DecodeError> {
        let mut reader = FieldReader::new(CHUNK, bytes);
        let hashed = reader.take::<HASHED_HEADER_BYTES>()?;
        let hash = reader.u64()?;
        let mut header = FieldReader::new(CHUNK, &hashed);
        let magic = header.u32()?;
        if magic != CHUNK_MAGIC && magic != FOOTER_MAGIC {
            return Err(DecodeError::Magic { what: CHUNK });
        }
        let length = header.u32()?;
        let (records, index) = (header.u32()?, header.u32()?);
        match usize::try_from(length) {
            Ok(bytes) if (1..=CHUNK_BYTES_MAX).contains(&bytes) => {
                Ok(ChunkHeader { hashed, hash, magic, length: bytes, records, index })
            }
            _ => Err(invalid_field(CHUNK, "length", u64::from(length))),
        }
    }
}

/// Reads the records of a checkpoint file that has been verified as a whole.
///
/// The file is accessed through `read(position, length)`, which must return exactly that many bytes. The decoder never
/// requests bytes beyond the end of the file.
#[derive(Debug)]
pub struct Decoder<R> {
    read: R,
    header: FileHeader,
    info: CheckpointInfo,
}

impl<R, B, E> Decoder<R>
where
    R: FnMut(u64, usize) -> Result<B, E>,
    B: AsRef<[u8]>,
    E: From<DecodeError>,
{
    /// Verifies a checkpoint file of `file_bytes` bytes that must belong to this log and seq. It checks the header,
    /// each chunk's hash, index and record count, every record, the footer and the padding.
    ///
    /// # Errors
    /// The file is unreadable, truncated or corrupt, has a newer version, or belongs to another log or seq. No part of
    /// it may then be used.
    pub fn new(mut read: R, file_bytes: u64, log: LogId, seq: Seq) -> Result<Decoder<R>, E> {
        let first = usize::try_from(file_bytes.min(BLOCK_BYTES as u64)).unwrap_or(BLOCK_BYTES);
        let first = read(0, first)?;
        let header = FileHeader::decode(first.as_ref(), FileKind::Checkpoint, FileNumber(seq.0))?;
        if header.log != log {
            return Err(invalid_field(WHAT, "log id, low half", header.log.0 as u64).into());
        }
        if header.file_bytes > file_bytes {
            let bytes = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
            let (need, got) = (bytes(header.file_bytes), bytes(file_bytes));
            return Err(DecodeError::Short { what: WHAT, need, got }.into());
        }
        if header.file_bytes != file_bytes {
            return Err(invalid_field(WHAT, "file bytes", header.file_bytes).into());
        }
        let info = walk(&mut read, &header, &mut |_, _| Ok(()))?;
        Ok(Decoder { read, header, info })
    }

    /// Returns the checkpoint's footer.
    #[must_use]
    pub fn info(&self) -> &CheckpointInfo {
        &self.info
    }

    /// Returns the checkpoint's file header.
    #[must_use]
    pub fn header(&self) -> &FileHeader {
        &self.header
    }

    /// Calls `each` with every delta in order. Each chunk is read and verified again.
    ///
    /// # Errors
    /// `each` or a read fails. The caller must then discard the deltas that it has already received.
    pub fn for_each(&mut self, mut each: impl FnMut(&Delta<'_>) -> Result<(), E>) -> Result<(), E> {
        self.for_each_record(|record| match record {
            Record::Delta(delta) => each(delta),
            Record::Attribute(_) | Record::Row(_) => Ok(()),
        })
    }

    /// Like `for_each`, including attributes and rows.
    ///
    /// # Errors
    /// As `for_each`.
    pub fn for_each_record(&mut self, mut each: impl FnMut(&Record<'_>) -> Result<(), E>) -> Result<(), E> {
        self.for_each_located(|record, _| each(record))
    }

    /// Like `for_each_record`, with the position in the file at which each record ends.
    pub(crate) fn for_each_located(
        &mut self,
        mut each: impl FnMut(&Record<'_>, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        walk(&mut self.read, &self.header, &mut each).map(|_| ())
    }
}

/// Reads and verifies everything after the file header, and returns the footer. It calls `each` with the records of a
/// chunk once the chunk's hash has matched.
fn walk<B: AsRef<[u8]>, E: From<DecodeError>>(
    read: &mut impl FnMut(u64, usize) -> Result<B, E>,
    header: &FileHeader,
    each: &mut dyn FnMut(&Record<'_>, u64) -> Result<(), E>,
) -> Result<CheckpointInfo, E> {
    let (log, seq) = (header.log, Seq(header.number.0));
    let mut position = BLOCK_BYTES as u64;
    let mut take = |what: &'static str, need: usize| -> Result<(B, u64), E> {
        let left = header.file_bytes.saturating_sub(position);
        if left < need as u64 {
            let got = usize::try_from(left).unwrap_or(usize::MAX);
            return Err(DecodeError::Short { what, need, got }.into());
        }
        let bytes = read(position, need)?;
        position += need as u64;
        Ok((bytes, left - need as u64))
    };
    let mut records = 0_u64;
    let mut index = 0_u32;
    let (info, left) = loop {
        let chunk = ChunkHeader::decode(take(CHUNK, CHUNK_HEADER_BYTES)?.0.as_ref())?;
        let (contents, left) = take(CHUNK, chunk.length)?;
        let contents = contents.as_ref();
        if chunk_hash(log, seq, chunk.hashed, contents) != chunk.hash {
            return Err(DecodeError::Checksum { what: CHUNK }.into());
        }
        if chunk.index != index {
            return Err(invalid_field(WHAT, "chunk index", u64::from(chunk.index)).into());
        }
        if chunk.magic == FOOTER_MAGIC {
            if chunk.records != 0 {
                return Err(
                    invalid_field(WHAT, "records of the footer chunk", u64::from(chunk.records)).into()
                );
            }
            break (CheckpointInfo::decode(contents)?, left);
        }
        let mut counted = 0_u64;
        for (record, end) in Records::new(contents).with_ends(header.file_bytes - left) {
            each(&record?, end)?;
            counted += 1;
        }
        if counted != u64::from(chunk.records) {
            return Err(invalid_field(WHAT, "records of a chunk", u64::from(chunk.records)).into());
        }
        records += counted;
        index = index.saturating_add(1);
    };
    if info.seq != seq {
        return Err(invalid_field(WHAT, "seq of the footer", info.seq.0).into());
    }
    if info.records != records {
        return Err(invalid_field(WHAT, "records of the footer", info.records).into());
    }
    match usize::try_from(left) {
        Ok(0) => {}
        Ok(bytes) if bytes < BLOCK_BYTES => {
            FieldReader::new(WHAT, take(WHAT, bytes)?.0.as_ref()).zeros("padding")?
        }
        _ => return Err(invalid_field(WHAT, "bytes after the footer", left).into()),
    }
    Ok(info)
}
