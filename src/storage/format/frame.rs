//! Frames: the checksummed units in which segments and cursor files are written.
//!
//! A frame is a 128-byte header, a body, and zeros up to the next multiple of 4096 bytes, so appending a frame never
//! rewrites a block of an earlier one. There are four uses:
//!
//! - A *message frame* holds the messages of one group commit, as [runs](super::run), in a segment.
//! - A *cursor frame* holds the [records](super::record) of one group commit in a cursor file. Its body starts with a
//!   [`MessageRef`] to the message frame of that commit, which a copy of that frame may follow.
//! - A *seal* ends a file and names the next one.
//! - A *no-op* has no body and only stores the watermark.
//!
//! # Validity
//!
//! A commit is complete if its cursor frame is valid and so is the message frame that it refers to, or the copy of that
//! frame. [`FrameHeader::decode`] checks the header's CRC-32 and file number. The file number rejects frames that are
//! left over from before a file was recycled. `log::walk` then compares the [`mark`], which rejects client data that
//! imitates a header, the chain value ([`chain_after`]), which ties the frame to its predecessor, and the
//! [`body_hash`].
//!
//! # Telling a torn write from corruption
//!
//! A *torn write* is a write that a crash interrupted. No client has had a response for it, so recovery may truncate
//! it. *Corruption* is a change to data that was already durable, and must stop recovery. Both leave an invalid frame.
//! A valid frame after it proves nothing, because several commits are in flight at once and the disk can complete them
//! in any order. For the first incomplete commit S, `log::tail` decides with these fields:
//!
//! - [`FrameHeader::watermark`] is the seq up to which all commits were durable when that frame was written. If a valid
//!   frame has a watermark of S or more, S was durable and is now corrupt. A checkpoint, and the seq of a clean
//!   shutdown in the superblock, are the same kind of proof.
//! - The file header stores the maximum number of commits in flight and the maximum frame size. They limit how far
//!   after S a crash can have left data. Data beyond that limit is not a torn write, and recovery fails.
//! - Otherwise recovery treats S as torn, and truncates the log before it.
//!
//! Corruption of the newest commits thus looks like a torn write until a later watermark covers them. To keep that
//! period short, an idle daemon writes a no-op frame.
//!
//! Two kinds of frames are written after the response, and can be torn without loss. A message frame that was copied
//! into its cursor frame is written again from that copy, and a cluster member repeats its commits from the Raft log.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::wire::{FieldReader, FieldWriter, HeaderPrefix, store_header_crc};
use super::{BLOCK_BYTES, DecodeError, LAYOUT_VERSION};
use crate::enum_table;
use crate::types::{Epoch, FileNumber, LogId, LogTime, Seq};

/// The first four bytes of a frame: `CbFr`.
pub(crate) const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"CbFr");

const WHAT: &str = "frame header";
const MESSAGE_REF: &str = "message reference";

/// The size of an encoded frame header.
pub const FRAME_HEADER_BYTES: usize = 128;

enum_table! {
    /// The purpose of a frame, which determines its body.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum FrameKind {
        /// The frame holds the messages or the records of a group commit.
        Commit => 1,
        /// The frame ends its file, and its body is a [`SealBody`].
        Seal => 2,
        /// The frame has no body. It is written to store a newer watermark.
        Noop => 3,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

/// The header of a frame. A CRC-32 covers all of its 128 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The purpose of the frame.
    pub kind: FrameKind,
    /// The number of the file that the frame was written for.
    pub file: FileNumber,
    /// The number of the process start that wrote the frame.
    pub epoch: Epoch,
    /// The seq of the frame's group commit. A no-op or seal has the seq of the preceding commit.
    pub seq: Seq,
    /// All commits up to this seq were durable when the frame was written. In a commit frame it is below `seq`.
    pub watermark: Seq,
    /// The [`chain_after`] value of the previous frame header in this file, or of the file header for the first frame.
    pub chain: u64,
    /// The size of the body, without padding.
    pub body_bytes: u32,
    /// The number of runs in a message frame, or of records in a cursor frame.
    pub records: u32,
    /// The [`mark`] of the log and the file. Clients cannot predict it, so when recovery scans a file for headers it
    /// does not mistake their data for one. `decode` leaves the comparison to its caller.
    pub mark: u32,
    /// The [`body_hash`] of the body.
    pub body_hash: u64,
    /// The log time of the group commit.
    pub log_time: LogTime,
}

/// A cursor frame's reference to the message frame of the same commit. Recovery uses it to check that both parts of the
/// commit reached the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageRef {
    /// The segment that holds the message frame.
    pub segment: FileNumber,
    /// The byte position of the message frame's header in the segment.
    pub position: u64,
    /// The size of the message frame's body.
    pub body_bytes: u32,
    /// The body hash of the message frame.
    pub body_hash: u64,
}

/// The body of a seal, the frame that ends a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealBody {
    /// The number of frames before the seal.
    pub frames: u64,
    /// The seq of the last commit in the file.
    pub last_seq: Seq,
    /// The number of the file in which the log continues.
    pub successor: FileNumber,
}

impl FrameHeader {
    /// Writes the header with its CRC-32, overwriting all of `out`.
    pub fn encode(&self, out: &mut [u8; FRAME_HEADER_BYTES]) {
        *out = [0; FRAME_HEADER_BYTES];
        let mut writer = FieldWriter::new(out);
        HeaderPrefix { magic: FRAME_MAGIC, version: LAYOUT_VERSION, kind: self.kind.code() }.put(&mut writer);
        writer.put(self.body_bytes.to_le_bytes());
        writer.put(self.file.0.to_le_bytes());
        writer.put(self.epoch.0.to_le_bytes());
        writer.put(self.seq.0.to_le_bytes());
        writer.put(self.watermark.0.to_le_bytes());
        writer.put(self.chain.to_le_bytes());
        writer.put(self.records.to_le_bytes());
        writer.put(self.mark.to_le_bytes());
        writer.put(self.body_hash.to_le_bytes());
        writer.put(self.log_time.0.to_le_bytes());
        store_header_crc(out);
    }

    /// Decodes the header at the start of `bytes`, which were read from the file numbered `file`.
    ///
    /// # Errors
    /// The input is too short, the magic number or CRC-32 is wrong, the version is newer, or a field is invalid. A
    /// header with another file number is an error too: it is left over from before the file was recycled.
    pub fn decode(bytes: &[u8], file: FileNumber) -> Result<FrameHeader, DecodeError> {
        let (kind, mut reader) = HeaderPrefix::check(WHAT, bytes, FRAME_HEADER_BYTES, FRAME_MAGIC)?;
        let kind = FrameKind::from_code(kind).ok_or_else(|| reader.field("kind", u64::from(kind)))?;
        let body_bytes = reader.u32()?;
        let header = FrameHeader {
            kind,
            file: FileNumber(reader.u64()?),
            epoch: Epoch(reader.u64()?),
            seq: Seq(reader.u64()?),
            watermark: Seq(reader.u64()?),
            chain: reader.u64()?,
            body_bytes,
            records: reader.u32()?,
            mark: reader.u32()?,
            body_hash: reader.u64()?,
            log_time: LogTime(reader.u64()?),
        };
        if header.file != file {
            return Err(reader.field("file number", header.file.0));
        }
        let watermark_fits = match kind {
            FrameKind::Commit => header.watermark < header.seq,
            FrameKind::Seal | FrameKind::Noop => header.watermark <= header.seq,
        };
        if !watermark_fits {
            return Err(reader.field("watermark", header.watermark.0));
        }
        if kind == FrameKind::Noop && header.body_bytes != 0 {
            return Err(reader.field("body length of a noop", u64::from(header.body_bytes)));
        }
        reader.zeros("reserved")?;
        Ok(header)
    }

    /// Returns the size of the frame on disk: header and body, rounded up to whole blocks.
    #[must_use]
    pub fn frame_bytes(&self) -> u64 {
        round_up(u64::from(self.body_bytes))
    }
}

fn round_up(body_bytes: u64) -> u64 {
    let block = BLOCK_BYTES as u64;
    body_bytes.saturating_add(FRAME_HEADER_BYTES as u64).div_ceil(block).saturating_mul(block)
}

/// Returns the size on disk of a frame with a body of `body_bytes`: header and body, rounded up to whole blocks.
#[must_use]
pub fn frame_bytes(body_bytes: usize) -> u64 {
    round_up(body_bytes as u64)
}

/// Returns the chain value for the frame that follows `header`: XXH3-64 of its first `FRAME_HEADER_BYTES` bytes.
///
/// `header` is an encoded frame header or file header. Further bytes are ignored, so it may be a whole block.
#[must_use]
pub fn chain_after(header: &[u8]) -> u64 {
    xxh3_64(header.get(..FRAME_HEADER_BYTES).unwrap_or(header))
}

/// Returns the mark that every frame header of a file must have: the low 32 bits of the XXH3-64 of the log id and the
/// file number. Clients never see the log id, so they cannot forge a header inside a message.
#[must_use]
pub fn mark(log: LogId, file: FileNumber) -> u32 {
    let mut place = [0; 24];
    let (id, number) = place.split_at_mut(16);
    id.copy_from_slice(&log.0.to_le_bytes());
    number.copy_from_slice(&file.0.to_le_bytes());
    (xxh3_64(&place) & u64::from(u32::MAX)) as u32
}

/// Returns the checksum of a frame's body, an XXH3-64.
///
/// Its seed is the XXH3-64 of the log id, file number and seq, so the same bytes in another log, file or commit do not
/// match.
#[must_use]
pub fn body_hash(log: LogId, file: FileNumber, seq: Seq, body: &[u8]) -> u64 {
    let mut place = [0; 32];
    let mut writer = FieldWriter::new(&mut place);
    writer.put(log.0.to_le_bytes());
    writer.put(file.0.to_le_bytes());
    writer.put(seq.0.to_le_bytes());
    xxh3_64_with_seed(body, xxh3_64(&place))
}

impl MessageRef {
    /// The size of an encoded `Option<MessageRef>`. The body of every commit frame in a cursor file starts with one.
    pub const BYTES: usize = 32;

    /// Encodes an optional reference; `None` is all zeros. `has_copy` states that a copy of the message frame follows,
    /// with its header and without padding.
    pub fn encoded(reference: Option<&MessageRef>, has_copy: bool) -> [u8; MessageRef::BYTES] {
        let mut bytes = [0; MessageRef::BYTES];
        if let Some(reference) = reference {
            let mut writer = FieldWriter::new(&mut bytes);
            writer.put([1 + u8::from(has_copy), 0, 0, 0]);
            writer.put(reference.body_bytes.to_le_bytes());
            writer.put(reference.segment.0.to_le_bytes());
            writer.put(reference.position.to_le_bytes());
            writer.put(reference.body_hash.to_le_bytes());
        }
        bytes
    }

    /// Decodes the reference at the start of a cursor frame's body, and advances `bytes` to the first record, past any
    /// copy of the message frame.
    ///
    /// # Errors
    /// Bytes are missing, the marker is invalid, a reserved byte or a byte of an absent reference is not zero, or the
    /// position is not the start of a block after the file header. `bytes` is then unchanged.
    pub fn decode_option(bytes: &mut &[u8]) -> Result<Option<MessageRef>, DecodeError> {
        let mut reader = FieldReader::new(MESSAGE_REF, bytes);
        let mut own = FieldReader::new(MESSAGE_REF, reader.bytes(MessageRef::BYTES)?);
        let reference = match own.u8()? {
            0 => {
                own.zeros("byte of an absent reference")?;
                None
            }
            marker @ (1 | 2) => {
                FieldReader::new(MESSAGE_REF, &own.take::<3>()?).zeros("reserved")?;
                let body_bytes = own.u32()?;
                let segment = FileNumber(own.u64()?);
                let position = own.u64()?;
                let block = BLOCK_BYTES as u64;
                if position < block || !position.is_multiple_of(block) {
                    return Err(own.field("position", position));
                }
                if marker == 2 && reader.bytes(FRAME_HEADER_BYTES + body_bytes as usize).is_err() {
                    return Err(own.field("marker", 2));
                }
                Some(MessageRef { segment, position, body_bytes, body_hash: own.u64()? })
            }
            other => return Err(own.field("marker", u64::from(other))),
        };
        *bytes = reader.rest();
        Ok(reference)
    }
}

impl SealBody {
    /// Appends the body of a seal.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.frames.to_le_bytes());
        out.extend_from_slice(&self.last_seq.0.to_le_bytes());
        out.extend_from_slice(&self.successor.0.to_le_bytes());
    }

    /// Decodes the body of a seal.
    ///
    /// # Errors
    /// `body` is not exactly `BYTES` long.
    pub fn decode(body: &[u8]) -> Result<SealBody, DecodeError> {
        let mut reader = FieldReader::new("seal body", body);
        let seal = SealBody {
            frames: reader.u64()?,
            last_seq: Seq(reader.u64()?),
            successor: FileNumber(reader.u64()?),
        };
        reader.end()?;
        Ok(seal)
    }
}
