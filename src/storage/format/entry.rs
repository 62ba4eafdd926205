//! Entries: the encoding of one message inside a run.
//!
//! ```text
//! length | CRC-32 | flags | transaction id hash | message id | [transaction id] | [trace id] | [producer] | payload
//! ```
//!
//! A transaction id that is the canonical text of a UUID is stored in 16 bytes. If it equals the message id, it is not
//! stored at all.
//!
//! The CRC-32 covers every other byte of the entry. An entry is encoded before its offset is known. When it is
//! appended, `bind` combines the CRC-32 by XOR with a mask derived from the partition and offset. Such a *bound* entry
//! fails its check if the disk writes it to the position of another. Entries from older versions are unbound, so a
//! decoder accepts the CRC-32 with or without the mask.

pub(crate) mod repair;

pub use self::repair::{bound_offset, entry_mask, find_entry, invalid_entry};

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

use super::wire::{FieldReader, check_bound_crc_at, store_crc_at};
use super::{DecodeError, uuid_text};
use crate::types::{IdHash, MessageId, Offset, PartitionId};

/// The text of a transaction id. Most ids are UUIDs, whose text is held inline to avoid an allocation.
#[derive(Clone)]
pub enum TransactionId<'a> {
    /// Arbitrary text, borrowed or owned.
    Text(Cow<'a, str>),
    /// The canonical text of a UUID, as ASCII bytes.
    Uuid([u8; uuid::fmt::Hyphenated::LENGTH]),
}

impl TransactionId<'_> {
    /// Formats a UUID as its canonical text.
    #[must_use]
    pub fn of_uuid(uuid: u128) -> TransactionId<'static> {
        let mut text = [0; uuid_text::BYTES];
        uuid_text::write(uuid, &mut text);
        TransactionId::Uuid(text)
    }

    /// Copies borrowed text, so that the id can outlive the buffer that it was decoded from.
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

/// One message, as it is stored in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The message id.
    pub id: MessageId,
    /// The hash of the transaction id, under which the index finds the message.
    pub hash: IdHash,
    /// The message's key for deduplication and acks.
    pub transaction_id: TransactionId<'a>,
    /// The trace id, if the transaction that pushed the message gave one.
    pub trace: Option<u128>,
    /// The subject of the verified token with which the message was pushed.
    pub producer: Option<&'a str>,
    /// The payload: verbatim JSON, or its encrypted form, which `encryption::Decryptor` reads. The headers of a message
    /// precede the JSON (`docs/internals/FORMAT.md`).
    pub payload: &'a [u8],
}

/// The size of the smallest entry: length, CRC-32, flags, hash and message id, without a payload.
pub const ENTRY_MIN_BYTES: usize = PREFIX_BYTES + BODY_MIN_BYTES;

/// The size of the length and the CRC-32, which the length does not count.
const PREFIX_BYTES: usize = 8;
/// The size of the flags, the transaction id hash and the message id.
const BODY_MIN_BYTES: usize = 33;
/// The byte position of the CRC-32 in an entry. It covers the length before it and everything after it.
const CRC_AT: usize = 4;
const WHAT: &str = "entry";
/// Spreads a partition and an offset over the mask of a checksum.
const MASK_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;

/// The two bits of the flags that select how the transaction id is stored.
const ID_FORM: u8 = 0b0000_0011;
/// The transaction id is not stored, because it is the text of the message id.
const ID_IS_MESSAGE_ID: u8 = 0;
/// The transaction id is the canonical text of a UUID, and is stored as its 16 bytes.
const ID_IS_UUID: u8 = 1;
/// The transaction id is stored as a 16-bit length followed by text.
const ID_IS_TEXT: u8 = 2;
/// Flag of an entry with a trace id.
const HAS_TRACE: u8 = 0b0000_0100;
/// Flag of an entry with a producer subject.
const HAS_PRODUCER: u8 = 0b0000_1000;
/// The flag bits that must be zero.
const RESERVED: u8 = 0b1111_0000;

/// The shortest of the three stored forms that can represent a transaction id.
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

/// Parses the canonical text of a UUID: 32 lower-case hex digits, with hyphens after 8, 12, 16 and 20 of them.
///
/// Other spellings return `None`, because an id that is stored as 16 bytes must be decoded to exactly the same text.
fn parse_canonical(text: &str) -> Option<u128> {
    let text: &[u8; 36] = text.as_bytes().try_into().ok()?;
    // Unlike `any`, `fold` has no early exit, so the compiler can vectorize the loop.
    let has_uppercase = text.iter().fold(false, |found, byte| found | byte.is_ascii_uppercase());
    uuid::Uuid::try_parse_ascii(text).ok().filter(|_| !has_uppercase).map(|uuid| uuid.as_u128())
}

impl Entry<'_> {
    /// Returns the number of bytes that `encode` appends.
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

    /// Appends the entry, with a checksum that is not yet bound to a partition and offset.
    ///
    /// # Panics
    /// The transaction id or the producer exceeds 65,535 bytes, or the entry exceeds 4 GiB.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(IdForm::of(&self.transaction_id, self.id), out);
    }

    /// Appends an entry whose transaction id is its message id, without converting that to text and back.
    pub fn encode_unnamed(id: MessageId, hash: IdHash, payload: &[u8], out: &mut Vec<u8>) {
        let entry = Entry { id, hash, transaction_id: "".into(), trace: None, producer: None, payload };
        entry.encode_as(IdForm::MessageId, out);
    }

    #[inline]
    fn encode_as(&self, form: IdForm<'_>, out: &mut Vec<u8>) {
        let bytes = self.bytes_with(&form);
        let body = u32::try_from(bytes - PREFIX_BYTES).expect("the limits of a request bound each field");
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

/// Returns the Unix time in seconds that an encoded entry's transaction id contains, if that id is a UUIDv7.
#[inline]
pub fn id_seconds(entry: &[u8]) -> Option<i64> {
    let end = match entry.get(PREFIX_BYTES)? & ID_FORM {
        ID_IS_MESSAGE_ID => ENTRY_MIN_BYTES,
        ID_IS_UUID => ENTRY_MIN_BYTES + 16,
        _ => return None,
    };
    let high = u64::from_le_bytes(*entry.get(..end)?.last_chunk()?);
    (high >> 12 & 15 == 7).then_some(((high >> 16) / 1000).cast_signed())
}

/// Appends a 16-bit length followed by the text.
fn put_short_text(out: &mut Vec<u8>, text: &str) {
    let len = u16::try_from(text.len()).expect("the limits of a request bound each field");
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

impl<'a> Entry<'a> {
    /// Verifies and decodes the unbound entry at the start of `bytes`, and returns it with its encoded size. Use
    /// `decode_at` for entries from a segment.
    ///
    /// # Errors
    /// Bytes are missing, the CRC-32 does not match, or a field is invalid.
    pub fn decode(bytes: &'a [u8]) -> Result<(Entry<'a>, usize), DecodeError> {
        Entry::decode_masked(bytes, 0)
    }

    /// Like `decode`, but also accepts an entry whose checksum is bound to this partition and offset.
    ///
    /// # Errors
    /// As for `decode`. An entry that is bound to another partition or offset fails the checksum.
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

/// Returns the mask that binds an entry's CRC-32 to a partition and offset. Two offsets of a partition have the same
/// mask only if they are a multiple of 2³² apart.
pub(super) fn crc_mask(partition: PartitionId, offset: Offset) -> u32 {
    let place = partition.0 ^ offset.0.rotate_left(32);
    (place.wrapping_mul(MASK_FACTOR) >> 32) as u32
}

/// Binds the checksums of consecutive entries to their partition and to the offsets from `base` on, so that a read
/// detects a misdirected write. The mask is applied by XOR, which avoids computing the checksums again.
pub fn bind(entries: &mut [u8], partition: PartitionId, base: Offset) {
    let (mut rest, mut offset) = (entries, base);
    while let Ok(bytes) = skip(rest) {
        let (entry, after) = rest.split_at_mut(bytes);
        let mask = crc_mask(partition, offset).to_le_bytes();
        entry.iter_mut().skip(CRC_AT).zip(mask).for_each(|(byte, mask)| *byte ^= mask);
        (rest, offset) = (after, offset.next());
    }
}

/// Returns the size of the entry at the start of `bytes`. Only its length field is checked.
///
/// # Errors
/// Bytes are missing, or the length is below the minimum.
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

/// Returns the transaction id hash, message id and size of the entry at the start of `bytes`, without verifying its
/// CRC-32. It serves to rebuild an index from a frame whose body hash has been verified.
///
/// # Errors
/// As for `skip`.
pub fn peek(bytes: &[u8]) -> Result<(IdHash, MessageId, usize), DecodeError> {
    let total = skip(bytes)?;
    let mut reader = FieldReader::new(WHAT, bytes);
    reader.bytes(PREFIX_BYTES)?;
    let _flags = reader.u8()?;
    Ok((IdHash(reader.u128()?), MessageId(reader.u128()?), total))
}

/// Returns the transaction id of the entry at the start of `bytes`, unverified: 16 bytes for a UUID, otherwise its
/// text.
pub fn peek_transaction_id(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let mut reader = FieldReader::new(WHAT, bytes);
    reader.bytes(PREFIX_BYTES)?;
    let (flags, _hash, id) = (reader.u8()?, reader.u128()?, reader.bytes(16)?);
    match flags & ID_FORM {
        ID_IS_UUID => reader.bytes(16),
        ID_IS_TEXT => reader.u16().and_then(|length| reader.bytes(length.into())),
        _ => Ok(id),
    }
}

/// Returns the transaction id of the entry at the start of `bytes` as text, without verifying the entry.
pub fn peek_transaction_text(bytes: &[u8]) -> Option<TransactionId<'_>> {
    let stored = peek_transaction_id(bytes).ok()?;
    match bytes.get(PREFIX_BYTES)? & ID_FORM {
        ID_IS_TEXT => str::from_utf8(stored).ok().map(Into::into),
        _ => Some(TransactionId::of_uuid(u128::from_le_bytes(stored.try_into().ok()?))),
    }
}

/// Returns the payload of the entry at the start of `bytes`, without verifying the entry.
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
