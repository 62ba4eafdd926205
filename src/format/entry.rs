//! Entries: one message inside a run.
//!
//! Packed: fixed part, then transaction id, trace id, producer, payload. A transaction id that is the canonical
//! text of a UUID is stored as 16 bytes; one that equals the message id's text is not stored at all.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

use thiserror::Error;

use super::wire::{FieldReader, check_bound_crc_at, store_crc_at};
use super::{DecodeError, uuid_text};
use crate::types::{IdHash, MessageId, Offset, PartitionId};

/// A transaction id: a text that somebody sent, or that of a UUID. Most of them are one, so it takes no memory elsewhere.
#[derive(Clone)]
pub enum TransactionId<'a> {
    /// Any text.
    Text(Cow<'a, str>),
    /// The canonical text of a UUID.
    Uuid([u8; uuid::fmt::Hyphenated::LENGTH]),
}

impl TransactionId<'_> {
    /// The canonical text of a UUID.
    #[must_use]
    pub fn of_uuid(uuid: u128) -> TransactionId<'static> {
        let mut text = [0; uuid_text::BYTES];
        uuid_text::write(uuid, &mut text);
        TransactionId::Uuid(text)
    }

    /// The same without what it borrows.
    #[must_use]
    pub fn into_owned(self) -> TransactionId<'static> {
        match self {
            TransactionId::Text(text) => TransactionId::Text(Cow::Owned(text.into_owned())),
            TransactionId::Uuid(text) => TransactionId::Uuid(text),
        }
    }
}

impl Deref for TransactionId<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            TransactionId::Text(text) => text,
            TransactionId::Uuid(text) => std::str::from_utf8(text).unwrap_or_default(),
        }
    }
}

impl<'a> From<&'a str> for TransactionId<'a> {
    fn from(text: &'a str) -> TransactionId<'a> {
        TransactionId::Text(Cow::Borrowed(text))
    }
}

impl From<String> for TransactionId<'_> {
    fn from(text: String) -> Self {
        TransactionId::Text(Cow::Owned(text))
    }
}

impl PartialEq for TransactionId<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for TransactionId<'_> {}

impl fmt::Display for TransactionId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl fmt::Debug for TransactionId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

/// What a message is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Its id.
    pub id: MessageId,
    /// Hash of the transaction id.
    pub hash: IdHash,
    /// Its transaction id.
    pub transaction_id: TransactionId<'a>,
    /// Trace id, if a transaction gave one.
    pub trace: Option<u128>,
    /// Subject of the producer's verified token.
    pub producer: Option<&'a str>,
    /// The payload: verbatim JSON, or its encrypted form, which `encryption::Decryptor` reads. The headers of a message
    /// precede the JSON (`docs/internals/FORMAT.md`).
    pub payload: &'a [u8],
}

/// Bytes of the smallest entry: length, crc32, flags, hash and id, with no payload.
pub const ENTRY_MIN_BYTES: usize = PREFIX_BYTES + BODY_MIN_BYTES;

/// Longest transaction id, in bytes of UTF-8.
pub const TRANSACTION_ID_MAX_BYTES: usize = u16::MAX as usize;

/// Longest producer subject, in bytes of UTF-8.
pub const PRODUCER_MAX_BYTES: usize = u16::MAX as usize;

/// Longest payload, in bytes: what the 32-bit length of an entry leaves beside the longest of everything else.
pub const PAYLOAD_MAX_BYTES: usize = u32::MAX as usize - (1 << 18);

/// Length and crc32.
const PREFIX_BYTES: usize = 8;
/// Flags, hash and id.
const BODY_MIN_BYTES: usize = 33;
/// Where an entry's crc32 stands; it covers the length before it and everything after it.
const CRC_AT: usize = 4;
const WHAT: &str = "entry";

/// The low two bits of the flags: how the transaction id is stored.
const ID_FORM: u8 = 0b0000_0011;
/// Not at all: it is the message id's text.
const ID_IS_MESSAGE_ID: u8 = 0;
/// As the 16 bytes of the UUID whose canonical text it is.
const ID_IS_UUID: u8 = 1;
/// As text behind a 16-bit length.
const ID_IS_TEXT: u8 = 2;
/// A trace id follows.
const HAS_TRACE: u8 = 0b0000_0100;
/// A producer follows.
const HAS_PRODUCER: u8 = 0b0000_1000;
/// Bits that no writer of this version sets.
const RESERVED: u8 = 0b1111_0000;

/// A part of a message that no entry can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the message's {field} has {got} bytes, at most {limit} can be stored; shorten it")]
pub struct EntryLimit {
    /// The part.
    pub field: &'static str,
    /// Its bytes.
    pub got: usize,
    /// The most there may be.
    pub limit: usize,
}

/// How a transaction id is stored.
enum IdForm<'a> {
    MessageId,
    Uuid(u128),
    Text(&'a str),
}

impl<'a> IdForm<'a> {
    fn of(text: &'a str, id: MessageId) -> IdForm<'a> {
        match parse_canonical(text) {
            Some(uuid) if uuid == id.0 => IdForm::MessageId,
            Some(uuid) => IdForm::Uuid(uuid),
            None => IdForm::Text(text),
        }
    }

    fn code(&self) -> u8 {
        match self {
            IdForm::MessageId => ID_IS_MESSAGE_ID,
            IdForm::Uuid(_) => ID_IS_UUID,
            IdForm::Text(_) => ID_IS_TEXT,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            IdForm::MessageId => 0,
            IdForm::Uuid(_) => 16,
            IdForm::Text(text) => 2 + text.len(),
        }
    }
}

/// The number whose canonical UUID text this is: 32 lower-case hex digits, hyphens after 8, 12, 16 and 20.
///
/// Stricter than a UUID parser, because what is stored as 16 bytes must come back as exactly the same text.
fn parse_canonical(text: &str) -> Option<u128> {
    let text: &[u8; 36] = text.as_bytes().try_into().ok()?;
    // Without an early exit the loop is vectorized.
    let has_uppercase = text.iter().fold(false, |found, byte| found | byte.is_ascii_uppercase());
    uuid::Uuid::try_parse_ascii(text).ok().filter(|_| !has_uppercase).map(|uuid| uuid.as_u128())
}

impl Entry<'_> {
    /// Whether an entry can hold the message; to be asked before it is accepted.
    ///
    /// # Errors
    /// `EntryLimit` names the part that is too long.
    pub fn check(&self) -> Result<(), EntryLimit> {
        let parts = [
            ("transaction id", self.transaction_id.len(), TRANSACTION_ID_MAX_BYTES),
            ("producer", self.producer.map_or(0, str::len), PRODUCER_MAX_BYTES),
            ("payload", self.payload.len(), PAYLOAD_MAX_BYTES),
        ];
        match parts.into_iter().find(|(_, got, limit)| got > limit) {
            None => Ok(()),
            Some((field, got, limit)) => Err(EntryLimit { field, got, limit }),
        }
    }

    /// Bytes that `encode` appends.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        self.bytes_with(&IdForm::of(&self.transaction_id, self.id))
    }

    fn bytes_with(&self, form: &IdForm<'_>) -> usize {
        ENTRY_MIN_BYTES
            + form.bytes()
            + self.trace.map_or(0, |_| 16)
            + self.producer.map_or(0, |producer| 2 + producer.len())
            + self.payload.len()
    }

    /// Appends the entry.
    ///
    /// # Panics
    /// When `check` refuses the message: whoever accepts a message checks it first.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(IdForm::of(&self.transaction_id, self.id), out);
    }

    /// Appends an entry whose transaction id is its message id, without converting that to text and back.
    pub(crate) fn encode_unnamed(id: MessageId, hash: IdHash, payload: &[u8], out: &mut Vec<u8>) {
        let entry = Entry { id, hash, transaction_id: "".into(), trace: None, producer: None, payload };
        entry.encode_as(IdForm::MessageId, out);
    }

    #[inline]
    fn encode_as(&self, form: IdForm<'_>, out: &mut Vec<u8>) {
        let bytes = self.bytes_with(&form);
        let body = u32::try_from(bytes - PREFIX_BYTES).expect("`check` bounds every part");
        let start = out.len();
        out.reserve(bytes);
        out.extend_from_slice(&body.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        let trace = self.trace.map_or(0, |_| HAS_TRACE);
        let producer = self.producer.map_or(0, |_| HAS_PRODUCER);
        out.push(form.code() | trace | producer);
        out.extend_from_slice(&self.hash.0.to_le_bytes());
        out.extend_from_slice(&self.id.0.to_le_bytes());
        match form {
            IdForm::MessageId => {}
            IdForm::Uuid(uuid) => out.extend_from_slice(&uuid.to_le_bytes()),
            IdForm::Text(text) => put_short_text(out, text),
        }
        if let Some(trace) = self.trace {
            out.extend_from_slice(&trace.to_le_bytes());
        }
        if let Some(producer) = self.producer {
            put_short_text(out, producer);
        }
        out.extend_from_slice(self.payload);
        if let Some(entry) = out.get_mut(start..) {
            store_crc_at(entry, CRC_AT);
        }
    }
}

/// The time in an encoded entry's transaction id, in seconds, if that is the canonical text of a UUIDv7.
#[inline]
pub(crate) fn id_seconds(entry: &[u8]) -> Option<i64> {
    let end = match entry.get(PREFIX_BYTES)? & ID_FORM {
        ID_IS_MESSAGE_ID => ENTRY_MIN_BYTES,
        ID_IS_UUID => ENTRY_MIN_BYTES + 16,
        _ => return None,
    };
    let high = u64::from_le_bytes(*entry.get(..end)?.last_chunk()?);
    (high >> 12 & 15 == 7).then_some(((high >> 16) / 1000).cast_signed())
}

/// Appends text behind a 16-bit length.
fn put_short_text(out: &mut Vec<u8>, text: &str) {
    let len = u16::try_from(text.len()).expect("`check` bounds every part");
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

impl<'a> Entry<'a> {
    /// Reads the entry that `bytes` begins with, checksum included, and says how many bytes it takes.
    ///
    /// # Errors
    /// When bytes are missing, the crc32 does not match, or a field holds what no writer writes. An entry that was bound to a
    /// place is read by `decode_at` alone.
    pub fn decode(bytes: &'a [u8]) -> Result<(Entry<'a>, usize), DecodeError> {
        Entry::decode_masked(bytes, 0)
    }

    /// The same for the message of a partition at an offset. One that was bound to another place is refused.
    ///
    /// # Errors
    /// As `decode`.
    pub fn decode_at(
        bytes: &'a [u8],
        partition: PartitionId,
        offset: Offset,
    ) -> Result<(Entry<'a>, usize), DecodeError> {
        Entry::decode_masked(bytes, crc_mask(partition, offset))
    }

    fn decode_masked(bytes: &'a [u8], mask: u32) -> Result<(Entry<'a>, usize), DecodeError> {
        let bytes = bytes.get(..skip(bytes)?).unwrap_or_default();
        check_bound_crc_at(WHAT, bytes, CRC_AT, mask)?;
        let mut reader = FieldReader::new(WHAT, bytes);
        reader.bytes(PREFIX_BYTES)?;
        let flags = reader.u8()?;
        if flags & RESERVED != 0 {
            return Err(reader.field("flags", u64::from(flags)));
        }
        let hash = IdHash(reader.u128()?);
        let id = MessageId(reader.u128()?);
        let transaction_id = match flags & ID_FORM {
            ID_IS_MESSAGE_ID => TransactionId::of_uuid(id.0),
            ID_IS_UUID => {
                let uuid = reader.u128()?;
                if uuid == id.0 {
                    return Err(reader.field("transaction id form", u64::from(ID_IS_UUID)));
                }
                TransactionId::of_uuid(uuid)
            }
            ID_IS_TEXT => {
                let len = reader.u16()?;
                let text = reader.text("transaction id", usize::from(len))?;
                if parse_canonical(text).is_some() {
                    return Err(reader.field("transaction id form", u64::from(ID_IS_TEXT)));
                }
                text.into()
            }
            other => return Err(reader.field("transaction id form", u64::from(other))),
        };
        let trace = if flags & HAS_TRACE == 0 { None } else { Some(reader.u128()?) };
        let producer = if flags & HAS_PRODUCER == 0 {
            None
        } else {
            let len = reader.u16()?;
            Some(reader.text("producer", usize::from(len))?)
        };
        let payload = reader.rest();
        Ok((Entry { id, hash, transaction_id, trace, producer, payload }, bytes.len()))
    }
}

/// What the crc32 of a message's entry is combined with. Two offsets of a partition have the same one only if they are a multiple
/// of 2³² apart.
pub(super) fn crc_mask(partition: PartitionId, offset: Offset) -> u32 {
    let place = partition.0 ^ offset.0.rotate_left(32);
    (place.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as u32
}

/// Binds the entries of a run to their places, so that a disk that writes one over another is found out. Whoever encodes a message
/// does not know its offset yet, so their checksums are not computed anew.
pub(crate) fn bind(entries: &mut [u8], partition: PartitionId, base: Offset) {
    let (mut rest, mut offset) = (entries, base);
    while let Ok(bytes) = skip(rest) {
        let (entry, after) = rest.split_at_mut(bytes);
        let mask = crc_mask(partition, offset).to_le_bytes();
        entry.iter_mut().skip(CRC_AT).zip(mask).for_each(|(byte, mask)| *byte ^= mask);
        (rest, offset) = (after, offset.next());
    }
}

/// Bytes of the entry that `bytes` begins with, by its length alone; nothing else of it is checked.
///
/// # Errors
/// When bytes are missing or the length is below the least.
pub fn skip(bytes: &[u8]) -> Result<usize, DecodeError> {
    let mut reader = FieldReader::new(WHAT, bytes);
    let length = reader.u32()?;
    let body = usize::try_from(length).unwrap_or(usize::MAX);
    if body < BODY_MIN_BYTES {
        return Err(reader.field("length", u64::from(length)));
    }
    let _crc = reader.u32()?;
    reader.bytes(body)?;
    Ok(PREFIX_BYTES + body)
}

/// Hash, message id and bytes of the entry that `bytes` begins with, without its checksum: for rebuilding an index
/// from a frame whose body hash has been checked.
///
/// # Errors
/// As `skip`.
pub fn peek(bytes: &[u8]) -> Result<(IdHash, MessageId, usize), DecodeError> {
    let total = skip(bytes)?;
    let mut reader = FieldReader::new(WHAT, bytes);
    reader.bytes(PREFIX_BYTES)?;
    let _flags = reader.u8()?;
    Ok((IdHash(reader.u128()?), MessageId(reader.u128()?), total))
}

/// The stored form of the transaction id of the entry that `bytes` begins with: 16 bytes for a UUID, or else its text.
pub(crate) fn peek_transaction_id(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let mut reader = FieldReader::new(WHAT, bytes);
    reader.bytes(PREFIX_BYTES)?;
    let (flags, _hash, id) = (reader.u8()?, reader.u128()?, reader.bytes(16)?);
    match flags & ID_FORM {
        ID_IS_UUID => reader.bytes(16),
        ID_IS_TEXT => reader.u16().and_then(|length| reader.bytes(length.into())),
        _ => Ok(id),
    }
}

/// The text of the transaction id of the entry that `bytes` begins with.
pub(crate) fn peek_transaction_text(bytes: &[u8]) -> Option<TransactionId<'_>> {
    let stored = peek_transaction_id(bytes).ok()?;
    match bytes.get(PREFIX_BYTES)? & ID_FORM {
        ID_IS_TEXT => str::from_utf8(stored).ok().map(Into::into),
        _ => Some(TransactionId::of_uuid(u128::from_le_bytes(stored.try_into().ok()?))),
    }
}

/// The payload of the entry that `bytes` begins with, without verifying it.
pub(super) fn peek_payload(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let mut reader = FieldReader::new(WHAT, bytes.get(PREFIX_BYTES..skip(bytes)?).unwrap_or_default());
    let flags = reader.u8()?;
    reader.bytes(BODY_MIN_BYTES - 1)?;
    let id_bytes = match flags & ID_FORM {
        ID_IS_UUID => 16,
        ID_IS_TEXT => usize::from(reader.u16()?),
        _ => 0,
    };
    reader.bytes(id_bytes + if flags & HAS_TRACE == 0 { 0 } else { 16 })?;
    let producer_bytes = if flags & HAS_PRODUCER == 0 { 0 } else { reader.u16()? };
    reader.bytes(usize::from(producer_bytes))?;
    Ok(reader.rest())
}

/// The entries of a run, in order, each with its checksum verified. Ends after the first error.
///
/// How many there should be is in the run's header; the caller compares. To step over a damaged entry, use `skip`.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    rest: &'a [u8],
}

impl<'a> Entries<'a> {
    /// Walks the entries of a run.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Entries<'a> {
        Entries { rest: bytes }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Entry<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let decoded = Entry::decode(self.rest);
        self.rest = match &decoded {
            Ok((_, bytes)) => self.rest.get(*bytes..).unwrap_or_default(),
            Err(_) => &[],
        };
        Some(decoded.map(|(entry, _)| entry))
    }
}

impl std::iter::FusedIterator for Entries<'_> {}
