//! The file header: the first 4096 bytes of every segment, cursor file and checkpoint, covered by one CRC-32.
//!
//! It identifies the file and its log. It also stores the limits that applied when the file was written, so that
//! recovery can tell how much data a crash may have left incomplete even if the settings have changed since.

use super::wire::{FieldWriter, HeaderPrefix, ONLY_LOG, store_header_crc};
use super::{BLOCK_BYTES, DecodeError, LAYOUT_VERSION};
use crate::enum_table;
use crate::types::{Epoch, FileNumber, LogId, Seq};

enum_table! {
    /// The kinds of files that start with a [`FileHeader`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FileKind {
        /// A segment, which holds the messages of all partitions.
        Segment => 1,
        /// A cursor file, the write-ahead log of state changes.
        Cursor => 2,
        /// A checkpoint, a snapshot of the state that the cursor files describe.
        Checkpoint => 3,
    }

    const ALL;
    fn code(self) -> u8;
}

/// The header of a segment, cursor file or checkpoint. It fills one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// The kind of the file.
    pub kind: FileKind,
    /// The id of the log that the file belongs to.
    pub log: LogId,
    /// The number in the file's name. For a checkpoint, this is its seq.
    pub number: FileNumber,
    /// The size of the file.
    pub file_bytes: u64,
    /// The maximum size of a frame in this file, including header and padding. Recovery uses this value, not the
    /// current setting.
    pub max_frame_bytes: u64,
    /// The maximum number of group commits in flight while this file is written. Recovery uses this value, not the
    /// current setting.
    pub pipeline_depth: u32,
    /// The number of the process start that prepared the file.
    pub epoch: Epoch,
    /// The highest staged seq when the file was prepared; its commits have higher ones. It is only displayed.
    pub after_seq: Seq,
}

pub(super) const WHAT: &str = "file header";

/// The block size that the header states. No other size is supported.
const BLOCK: u32 = BLOCK_BYTES as u32;

impl FileKind {
    /// Returns the first four bytes of a file of this kind: `CbSg`, `CbCu` or `CbCk`.
    #[must_use]
    pub fn magic(self) -> u32 {
        u32::from_le_bytes(match self {
            FileKind::Segment => *b"CbSg",
            FileKind::Cursor => *b"CbCu",
            FileKind::Checkpoint => *b"CbCk",
        })
    }

    /// Returns the name of this kind of header in error messages.
    fn what(self) -> &'static str {
        match self {
            FileKind::Segment => "segment header",
            FileKind::Cursor => "cursor file header",
            FileKind::Checkpoint => "checkpoint header",
        }
    }
}

impl FileHeader {
    /// Encodes the header as a block of `BLOCK_BYTES` bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        let mut writer = FieldWriter::new(&mut block);
        HeaderPrefix { magic: self.kind.magic(), version: LAYOUT_VERSION, kind: self.kind.code() }
            .put(&mut writer);
        writer.put(BLOCK.to_le_bytes());
        writer.put(self.log.0.to_le_bytes());
        writer.put(self.number.0.to_le_bytes());
        writer.put(ONLY_LOG.to_le_bytes());
        writer.put(self.pipeline_depth.to_le_bytes());
        writer.put(self.file_bytes.to_le_bytes());
        writer.put(self.max_frame_bytes.to_le_bytes());
        writer.put(self.epoch.0.to_le_bytes());
        writer.put(self.after_seq.0.to_le_bytes());
        store_header_crc(&mut block);
        block
    }

    /// Decodes the first block of a file that must have this kind and number. The caller checks the log id.
    ///
    /// # Errors
    /// The block is truncated or corrupt, has a newer version, another kind or number, or an invalid field.
    pub fn decode(bytes: &[u8], kind: FileKind, number: FileNumber) -> Result<FileHeader, DecodeError> {
        let header = decode_as(bytes, kind)?;
        if header.number != number {
            return Err(DecodeError::Field { what: kind.what(), field: "number", got: header.number.0 });
        }
        Ok(header)
    }

    /// Decodes the first block of a file whose kind and number are not known, as inspection tools need.
    ///
    /// # Errors
    /// As for `decode`, except that any kind and number are accepted.
    pub fn decode_any(bytes: &[u8]) -> Result<FileHeader, DecodeError> {
        let short = DecodeError::Short { what: WHAT, need: BLOCK_BYTES, got: bytes.len() };
        let magic = u32::from_le_bytes(*bytes.first_chunk().ok_or(short)?);
        match FileKind::ALL.into_iter().find(|kind| kind.magic() == magic) {
            Some(kind) => decode_as(bytes, kind),
            None => Err(DecodeError::Magic { what: WHAT }),
        }
    }
}

fn decode_as(bytes: &[u8], kind: FileKind) -> Result<FileHeader, DecodeError> {
    let mut reader = HeaderPrefix::check_block(kind.what(), bytes, kind.magic(), kind.code())?;
    let log = LogId(reader.u128()?);
    let number = FileNumber(reader.u64()?);
    reader.only_log()?;
    let pipeline_depth = reader.u32()?;
    let header = FileHeader {
        kind,
        log,
        number,
        file_bytes: reader.u64()?,
        max_frame_bytes: reader.u64()?,
        pipeline_depth,
        epoch: Epoch(reader.u64()?),
        after_seq: Seq(reader.u64()?),
    };
    reader.zeros("reserved")?;
    Ok(header)
}
