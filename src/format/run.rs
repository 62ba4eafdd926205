//! Runs: consecutive messages of one partition in one record of a message frame.

use thiserror::Error;

use super::DecodeError;
use super::entry::{self, ENTRY_MIN_BYTES, Entry};
use super::packed::{self, Packed};
use super::wire::{FieldReader, FieldWriter, check_crc_at, store_crc_at};
use crate::types::{IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

/// Bytes of an encoded run header.
pub const RUN_HEADER_BYTES: usize = 48;

/// What a run is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RunForm {
    /// Messages that were pushed.
    #[default]
    Pushed,
    /// Messages that were pushed earlier and moved here from a segment that goes away. This copy counts.
    Moved,
    /// Ids of messages that are gone: hash and message id of each, 32 bytes, instead of entries.
    Bare,
}

/// Bytes of a message in a bare run.
pub const BARE_BYTES: usize = 32;

/// Whether the messages of a run are packed, and what they inflate to: KiB, rounded up.
///
/// One number in the run's header, in memory and in the index of a sealed segment, so that the size of an answer is
/// known before anything is read, and is the same whoever says it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packing(u16);

impl Packing {
    /// Entries, one after the other.
    pub const NONE: Packing = Packing(0);

    /// The packing of messages that inflate to so many bytes. `None`: they are too many for one packed run.
    #[must_use]
    pub fn of(inflated_bytes: u64) -> Option<Packing> {
        u16::try_from(inflated_bytes.div_ceil(1024)).ok().filter(|kib| *kib > 0).map(Packing)
    }

    /// The packing that `kib` gave.
    #[must_use]
    pub fn from_kib(kib: u16) -> Packing {
        Packing(kib)
    }

    /// KiB that the messages inflate to, rounded up; 0 where they are not packed.
    #[must_use]
    pub fn kib(self) -> u16 {
        self.0
    }

    /// Whether they are packed.
    #[must_use]
    pub fn is_packed(self) -> bool {
        self != Packing::NONE
    }

    /// Bytes that messages take once they are read, which take so many in their run.
    pub(crate) fn read_bytes(self, stored: u32) -> u64 {
        u64::from(stored).max(u64::from(self.0) * 1024)
    }
}

/// A run's header. `count` entries of `bytes` bytes in all follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunHeader {
    /// What it is.
    pub form: RunForm,
    /// How its messages are written.
    pub packing: Packing,
    /// The partition.
    pub partition: PartitionId,
    /// Offset of the first message.
    pub base: Offset,
    /// Messages, at least 1.
    pub count: u32,
    /// Bytes of the entries together, or of what a packed run has in their place.
    pub bytes: u32,
    /// Wall time shared by the messages; strictly increasing per partition.
    pub created: WallTime,
    /// Log time of the append.
    pub logged: LogTime,
}

/// First byte of a run header: `R`.
const RUN_MAGIC: u8 = b'R';
const MOVED: u8 = 1;
const BARE: u8 = 2;
/// Added to a form whose messages are packed.
const PACKED: u8 = 4;
/// Added to a form whose entries may be bound to their places.
const BOUND: u8 = 8;
/// Where the run header's crc32 stands.
const CRC_AT: usize = 4;
const WHAT: &str = "run header";

impl RunHeader {
    /// The header's bytes, in front of entries that are as `Entry::encode` left them.
    #[must_use]
    pub fn encode(&self) -> [u8; RUN_HEADER_BYTES] {
        self.encode_with(0)
    }

    /// Makes a run of what it is to hold, as it is stored: writes the header over the first `RUN_HEADER_BYTES` of `run`, and binds
    /// the entries behind them to their places. Those that move have been bound to them before.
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

    /// Reads a header from the first bytes of `bytes`. The entries need not be there.
    ///
    /// # Errors
    /// When bytes are missing, magic or crc32 are wrong, a flag or reserved byte is set, the run is empty, too
    /// short for its count, or would pass the last offset.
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

    /// Checks that `bytes` begin with the header of this run. A disk that wrote to another place than it was told leaves
    /// whole runs where others are looked for.
    ///
    /// # Errors
    /// There is no header, or that of another run.
    pub fn check_place(&self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.check_by(bytes, |run| (run.partition, run.base, run.count, run.bytes))
    }

    /// Like `check_place`, and compares the times too. After a lost write, the place can hold a run of the same
    /// offsets and size that an earlier recovery discarded.
    ///
    /// # Errors
    /// There is no header, or that of another run.
    pub fn check_identity(&self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.check_by(bytes, |run| (run.partition, run.base, run.count, run.bytes, run.created, run.logged))
    }

    fn check_by<T: Eq>(&self, bytes: &[u8], identity: impl Fn(&RunHeader) -> T) -> Result<(), DecodeError> {
        let found = RunHeader::decode(bytes)?;
        match identity(&found) == identity(self) {
            true => Ok(()),
            false => Err(DecodeError::Misplaced { partition: found.partition, offset: found.base }),
        }
    }

    /// Offset after the run's last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0.saturating_add(u64::from(self.count)))
    }

    /// Bytes that its messages take once they are read: what an answer and whatever holds them must reckon with.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.packing.read_bytes(self.bytes)
    }

    /// Calls `each` with the messages from `first` to `last`, whatever the form of the run. `body` is what stands behind
    /// the header; of entries it may end behind the last one wanted.
    ///
    /// # Errors
    /// Where and how it is damaged; messages in front of that were handed out.
    pub fn messages(
        &self,
        body: &[u8],
        first: Offset,
        last: Offset,
        mut each: impl FnMut(Offset, &Entry<'_>),
    ) -> Result<(), Damage> {
        if self.packing.is_packed() {
            return Packed::open(self, body)
                .and_then(|packed| packed.inflate())
                .and_then(|inflated| inflated.messages(self.base, first, last, each))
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

/// Messages that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("byte {at} of a run: {error}")]
pub struct Damage {
    /// Byte of the run behind its header.
    pub at: u64,
    /// What is wrong there.
    pub error: DecodeError,
}

/// One run of a message frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunItem<'a> {
    /// Its header.
    pub header: RunHeader,
    /// What stands behind its header, `header.bytes` bytes; for `RunHeader::messages`, or `ids`. Not yet checked.
    pub entries: &'a [u8],
    /// Byte of the run's header in the frame's body.
    pub position: u32,
}

impl RunItem<'_> {
    /// Appends hash and id of each message to `ids`, without a look at payloads.
    ///
    /// # Errors
    /// The entries are not as many messages as the header says.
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

/// Appends a message of a bare run.
pub fn put_bare(hash: IdHash, id: MessageId, out: &mut Vec<u8>) {
    out.extend_from_slice(&hash.0.to_le_bytes());
    out.extend_from_slice(&id.0.to_le_bytes());
}

/// The runs of a message frame's body, in order. Ends after the first error, because nothing says where the next
/// run begins once a header is not believed.
#[derive(Clone, Debug)]
pub struct Runs<'a> {
    rest: &'a [u8],
    position: usize,
}

impl<'a> Runs<'a> {
    /// Walks a body. How many runs there should be is in the frame's header; the caller compares.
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
