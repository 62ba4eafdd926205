//! Runs: consecutive messages of one partition that are stored together in a message frame.
//!
//! A run is a 48-byte header followed by one [entry] for each message. The header holds what the messages share: the
//! partition, the first offset and the timestamps. An entry does not store its offset, which follows from its position
//! in the run. Two special forms have no entries. A *packed* run holds a batch that the client compressed (see
//! [packed]), and a *bare* run holds only the ids of deleted messages, for deduplication.
//!
//! The header's CRC-32 covers only the header, and each entry has a CRC-32 of its own. A pop can therefore verify the
//! messages that it reads without reading the rest of the frame.

use thiserror::Error;

use super::DecodeError;
use super::entry::{self, ENTRY_MIN_BYTES, Entry};
use super::packed::{self, Packed};
use super::wire::{FieldReader, FieldWriter, check_crc_at, store_crc_at};
use crate::types::{IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

/// The size of an encoded run header.
pub const RUN_HEADER_BYTES: usize = 48;

/// How the messages of a run came to be stored, and whether they still have payloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RunForm {
    /// Newly appended messages.
    #[default]
    Pushed,
    /// Messages that compaction copied from an older segment, with the same offsets. The copy supersedes the original.
    Moved,
    /// Deleted messages whose ids are kept for deduplication. Each has a transaction id hash and a message id instead
    /// of an entry.
    Bare,
}

/// The size of one message in a bare run: its transaction id hash and its message id.
pub const BARE_BYTES: usize = 32;

/// The decompressed size of a packed run in KiB, rounded up, or 0 for a run that is not packed.
///
/// The run header, the in-memory index and the index file all store this same number. The size of a response is thus
/// known before the run is read, and does not depend on which of them is consulted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packing(u16);

impl Packing {
    /// The run is not packed.
    pub const NONE: Packing = Packing(0);

    /// Returns the packing for a decompressed size, or `None` if that size is 0 or above 65,535 KiB.
    #[must_use]
    pub fn of(inflated_bytes: u64) -> Option<Packing> {
        u16::try_from(inflated_bytes.div_ceil(1024)).ok().filter(|kib| *kib > 0).map(Packing)
    }

    /// The inverse of [`Packing::kib`].
    #[must_use]
    pub fn from_kib(kib: u16) -> Packing {
        Packing(kib)
    }

    /// Returns the decompressed size in KiB, rounded up, or 0 if the run is not packed.
    #[must_use]
    pub fn kib(self) -> u16 {
        self.0
    }

    /// Returns whether the run holds a compressed batch instead of entries.
    #[must_use]
    pub fn is_packed(self) -> bool {
        self != Packing::NONE
    }

    /// Returns the memory that reading a run takes: the larger of its `stored` size and its decompressed size.
    pub(crate) fn read_bytes(self, stored: u32) -> u64 {
        u64::from(stored).max(u64::from(self.0) * 1024)
    }
}

/// The header of a run. It is followed by a body of `bytes` bytes that holds `count` messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunHeader {
    /// Whether the messages were pushed, moved by compaction, or reduced to their ids.
    pub form: RunForm,
    /// Whether the messages are compressed, and their decompressed size.
    pub packing: Packing,
    /// The partition that the messages belong to.
    pub partition: PartitionId,
    /// The offset of the first message.
    pub base: Offset,
    /// The number of messages, at least 1.
    pub count: u32,
    /// The size of the run after this header.
    pub bytes: u32,
    /// The creation time of all messages in the run. It increases strictly from run to run within a partition.
    pub created: WallTime,
    /// The log time at which the messages were appended.
    pub logged: LogTime,
}

/// The first byte of a run header.
const RUN_MAGIC: u8 = b'R';
const MOVED: u8 = 1;
const BARE: u8 = 2;
/// Flag of a packed run.
const PACKED: u8 = 4;
/// Flag of a run whose entries may have checksums that depend on their partition and offset; see `entry::bind`.
const BOUND: u8 = 8;
/// The byte position of the CRC-32 in a run header.
const CRC_AT: usize = 4;
const WHAT: &str = "run header";

impl RunHeader {
    /// Encodes the header for entries whose checksums are not bound to a partition and offset, as `Entry::encode`
    /// writes them.
    #[must_use]
    pub fn encode(&self) -> [u8; RUN_HEADER_BYTES] {
        self.encode_with(0)
    }

    /// Completes a run for storage. `run` is `RUN_HEADER_BYTES` of space, which receive the header, followed by the
    /// body.
    ///
    /// The checksums of pushed entries are bound to their partition and offset here. Moved entries keep their offsets,
    /// and therefore their checksums.
    pub fn seal(&self, run: &mut [u8]) {
        let has_entries = !self.packing.is_packed() && self.form != RunForm::Bare;
        let Some((header, entries)) = run.split_first_chunk_mut() else { return };
        *header = self.encode_with(if has_entries { BOUND } else { 0 });
        if has_entries && self.form == RunForm::Pushed {
            entry::bind(entries, self.partition, self.base);
        }
    }

    fn encode_with(&self, flags: u8) -> [u8; RUN_HEADER_BYTES] {
        let mut bytes = [0; RUN_HEADER_BYTES];
        let mut writer = FieldWriter::new(&mut bytes);
        let form = match self.form {
            RunForm::Pushed => 0,
            RunForm::Moved => MOVED,
            RunForm::Bare => BARE,
        };
        writer.put([RUN_MAGIC, flags | form | if self.packing.is_packed() { PACKED } else { 0 }]);
        writer.put(self.packing.0.to_le_bytes());
        writer.put([0; 4]);
        writer.put(self.partition.0.to_le_bytes());
        writer.put(self.base.0.to_le_bytes());
        writer.put(self.created.0.to_le_bytes());
        writer.put(self.logged.0.to_le_bytes());
        writer.put(self.count.to_le_bytes());
        writer.put(self.bytes.to_le_bytes());
        store_crc_at(&mut bytes, CRC_AT);
        bytes
    }

    /// Decodes the header at the start of `bytes`. The body does not have to follow.
    ///
    /// # Errors
    /// Bytes are missing, the magic number or CRC-32 is wrong, the flags are invalid, the run is empty, its size does
    /// not fit its count, or its offsets overflow.
    pub fn decode(bytes: &[u8]) -> Result<RunHeader, DecodeError> {
        let bytes = FieldReader::new(WHAT, bytes).bytes(RUN_HEADER_BYTES)?;
        let mut reader = FieldReader::new(WHAT, bytes);
        if reader.u8()? != RUN_MAGIC {
            return Err(DecodeError::Magic { what: WHAT });
        }
        check_crc_at(WHAT, bytes, CRC_AT)?;
        let flags = reader.u8()?;
        let form = match flags & !(PACKED | BOUND) {
            _ if flags & (PACKED | BOUND) == PACKED | BOUND => {
                return Err(reader.field("flags", u64::from(flags)));
            }
            0 => RunForm::Pushed,
            MOVED => RunForm::Moved,
            BARE if flags == BARE => RunForm::Bare,
            _ => return Err(reader.field("flags", u64::from(flags))),
        };
        let packing = Packing(reader.u16()?);
        if packing.is_packed() != (flags & PACKED != 0) {
            return Err(reader.field("inflated KiB", u64::from(packing.0)));
        }
        let _crc = reader.u32()?;
        let header = RunHeader {
            form,
            packing,
            partition: PartitionId(reader.u64()?),
            base: Offset(reader.u64()?),
            created: WallTime(reader.u64()?),
            logged: LogTime(reader.u64()?),
            count: reader.u32()?,
            bytes: reader.u32()?,
        };
        let count = u64::from(header.count);
        if header.count == 0 || header.base.0.checked_add(u64::from(header.count)).is_none() {
            return Err(reader.field("count", u64::from(header.count)));
        }
        let bytes_fit = match form {
            _ if packing.is_packed() => u64::from(header.bytes) > packed::head_bytes(header.count),
            RunForm::Bare => u64::from(header.bytes) == count * BARE_BYTES as u64,
            RunForm::Pushed | RunForm::Moved => u64::from(header.bytes) >= count * ENTRY_MIN_BYTES as u64,
        };
        if !bytes_fit {
            return Err(reader.field("bytes", u64::from(header.bytes)));
        }
        reader.end()?;
        Ok(header)
    }

    /// Checks that `bytes` start with a header that has the partition, offsets, size and timestamps of this one. A
    /// misdirected write leaves a valid run at the position of another. After a lost write, the position can still hold a
    /// run with the same offsets and size that an earlier recovery discarded.
    ///
    /// # Errors
    /// The header is invalid, or is that of another run.
    pub fn check_identity(&self, bytes: &[u8]) -> Result<(), DecodeError> {
        let identity =
            |run: &RunHeader| (run.partition, run.base, run.count, run.bytes, run.created, run.logged);
        let found = RunHeader::decode(bytes)?;
        match identity(&found) == identity(self) {
            true => Ok(()),
            false => Err(DecodeError::Misplaced { partition: found.partition, offset: found.base }),
        }
    }

    /// Returns the offset after the run's last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0.saturating_add(u64::from(self.count)))
    }

    /// Returns the memory that the messages take once they are read and decompressed. Limits on responses use this
    /// size.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.packing.read_bytes(self.bytes)
    }

    /// Verifies the messages from offset `first` to `last`, inclusive, and calls `each` with them.
    ///
    /// `body` is the run after its header. Unless the run is packed, it may end after the entry of `last`.
    ///
    /// # Errors
    /// A message is corrupt. `each` has then been called for the messages before it.
    pub fn messages(
        &self,
        body: &[u8],
        first: Offset,
        last: Offset,
        mut each: impl FnMut(Offset, &Entry<'_>),
    ) -> Result<(), Damage> {
        if self.packing.is_packed() {
            // All callers share this code.
            let shared: &mut dyn FnMut(Offset, &Entry<'_>) = &mut each;
            return Packed::open(self, body)
                .and_then(|packed| packed.inflate())
                .and_then(|inflated| inflated.messages(self.base, first, last, shared))
                .map_err(|error| Damage { at: 0, error });
        }
        let (mut rest, mut offset) = (body, self.base);
        while offset <= last {
            let at = (body.len() - rest.len()) as u64;
            let damaged = |error| Damage { at, error };
            let taken = if offset < first {
                entry::skip(rest).map_err(damaged)?
            } else {
                let (entry, taken) = Entry::decode_at(rest, self.partition, offset).map_err(damaged)?;
                each(offset, &entry);
                taken
            };
            rest = rest.get(taken..).unwrap_or_default();
            offset = offset.next();
        }
        Ok(())
    }
}

/// The location and cause of corruption in the body of a run.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("byte {at} of a run: {error}")]
pub struct Damage {
    /// The byte position of the corrupt entry, counted from the end of the run header. It is 0 in a packed run.
    pub at: u64,
    /// The reason why decoding failed.
    pub error: DecodeError,
}

/// One run of a message frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunItem<'a> {
    /// The decoded header of the run.
    pub header: RunHeader,
    /// The body of the run, not yet verified. `RunHeader::messages` and `ids` decode it.
    pub entries: &'a [u8],
    /// The byte position of the run's header in the frame's body.
    pub position: u32,
}

impl RunItem<'_> {
    /// Appends the transaction id hash and the message id of each message to `ids`, without verifying checksums.
    ///
    /// # Errors
    /// An entry is truncated, or the number of messages differs from the count in the header.
    pub fn ids(&self, ids: &mut Vec<(IdHash, MessageId)>) -> Result<(), DecodeError> {
        let is_packed = self.header.packing.is_packed();
        let only_ids = is_packed || self.header.form == RunForm::Bare;
        let had = ids.len();
        let mut rest = if is_packed { packed::ids(&self.header, self.entries)? } else { self.entries };
        while !rest.is_empty() {
            let (hash, id, bytes) = if only_ids {
                let mut reader = FieldReader::new("bare message", rest);
                (IdHash(reader.u128()?), MessageId(reader.u128()?), BARE_BYTES)
            } else {
                entry::peek(rest)?
            };
            ids.push((hash, id));
            rest = rest.get(bytes..).unwrap_or_default();
        }
        let got = (ids.len() - had) as u64;
        if got != u64::from(self.header.count) {
            return Err(DecodeError::Field { what: "run", field: "number of its messages", got });
        }
        Ok(())
    }
}

/// Appends one message in the encoding of a bare run.
pub fn put_bare(hash: IdHash, id: MessageId, out: &mut Vec<u8>) {
    out.extend_from_slice(&hash.0.to_le_bytes());
    out.extend_from_slice(&id.0.to_le_bytes());
}

/// Iterates over the runs in the body of a message frame. It stops after the first error, because only a valid header
/// gives the position of the next run.
#[derive(Clone, Debug)]
pub struct Runs<'a> {
    rest: &'a [u8],
    position: usize,
}

impl<'a> Runs<'a> {
    /// Starts at the first run of `body`. The caller compares the number of runs with the count in the frame header.
    #[must_use]
    pub fn new(body: &'a [u8]) -> Runs<'a> {
        Runs { rest: body, position: 0 }
    }

    fn read_run(&mut self) -> Result<RunItem<'a>, DecodeError> {
        let header = RunHeader::decode(self.rest)?;
        let mut reader = FieldReader::new("run", self.rest);
        reader.bytes(RUN_HEADER_BYTES)?;
        let entries = reader.bytes(usize::try_from(header.bytes).unwrap_or(usize::MAX))?;
        let position = u32::try_from(self.position)
            .map_err(|_| reader.field("position in the body", self.position as u64))?;
        self.position += self.rest.len() - reader.rest().len();
        self.rest = reader.rest();
        Ok(RunItem { header, entries, position })
    }
}

impl<'a> Iterator for Runs<'a> {
    type Item = Result<RunItem<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        Some(self.read_run().inspect_err(|_| self.rest = &[]))
    }
}

impl std::iter::FusedIterator for Runs<'_> {}
