//! Packed runs: a batch of messages that a client compressed, stored as the zstd frame that it sent.
//!
//! ```text
//! run:          header | u32 CRC-32 of the rest | count x (16-byte hash | 16-byte id) | one zstd frame
//! decompressed: count x (u32 length | u8 0 | 16-byte id | u16 length and text of the transaction id | payload)
//! ```
//!
//! The ids are repeated outside the zstd frame, so indexing and deduplication need no decompression. Before a frame is
//! decompressed, its CRC-32 must match and its declared size must agree with the run header, which bounds the
//! allocation.
//!
//! In this module, *frame* means a zstd frame, not a frame of the log, and *inflate* means decompress.

use super::DecodeError;
use super::entry::Entry;
use super::run::{BARE_BYTES, Packing, RunHeader, put_bare};
use super::wire::{FieldReader, check_crc_at, crc_of};
use super::zstd_frame::{ZstdDecompressor, declared_size};
use crate::types::{IdHash, MessageId, Offset};

const WHAT: &str = "packed messages";
const CRC_BYTES: usize = 4;

/// Returns the size of the CRC-32 and the ids that precede the zstd frame in a packed run of `count` messages.
#[must_use]
pub fn head_bytes(count: u32) -> u64 {
    CRC_BYTES as u64 + u64::from(count) * BARE_BYTES as u64
}

/// Encodes the part of a packed run between its header and its zstd frame: the CRC-32, and the ids in message order.
#[must_use]
pub fn head(ids: impl ExactSizeIterator<Item = (IdHash, MessageId)>, frame: &[u8]) -> Vec<u8> {
    let mut head = Vec::with_capacity(CRC_BYTES + ids.len() * BARE_BYTES);
    head.extend_from_slice(&[0; CRC_BYTES]);
    for (hash, id) in ids {
        put_bare(hash, id, &mut head);
    }
    if let Some((crc, ids)) = head.split_first_chunk_mut() {
        *crc = crc_of(ids, frame).to_le_bytes();
    }
    head
}

/// Splits the body of a packed run into its ids and its zstd frame.
fn split<'a>(run: &RunHeader, body: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), DecodeError> {
    let mut reader = FieldReader::new(WHAT, body);
    reader.bytes(CRC_BYTES)?;
    let ids = usize::try_from(run.count).unwrap_or(usize::MAX).saturating_mul(BARE_BYTES);
    Ok((reader.bytes(ids)?, reader.rest()))
}

/// Returns the ids of a packed run, encoded as in a bare run. The checksum is not verified.
pub(super) fn ids<'a>(run: &RunHeader, body: &'a [u8]) -> Result<&'a [u8], DecodeError> {
    Ok(split(run, body)?.0)
}

/// The body of a packed run whose checksum has been verified.
#[derive(Clone, Copy, Debug)]
pub struct Packed<'a> {
    ids: &'a [u8],
    frame: &'a [u8],
    inflated_bytes: usize,
}

impl<'a> Packed<'a> {
    /// Verifies the body of a packed run without decompressing it.
    ///
    /// # Errors
    /// The body is truncated or corrupt, or the run header and the zstd frame disagree on the decompressed size.
    pub fn open(run: &RunHeader, body: &'a [u8]) -> Result<Packed<'a>, DecodeError> {
        check_crc_at(WHAT, body, 0)?;
        let (ids, frame) = split(run, body)?;
        let inflated_bytes =
            declared_size(frame).map_err(|detail| compressed(detail.to_owned()))?.unwrap_or(0);
        if Packing::of(inflated_bytes) != Some(run.packing) {
            return Err(DecodeError::Field { what: WHAT, field: "declared size", got: inflated_bytes });
        }
        // The size matches a `Packing`, so it is below 64 MiB and the conversion cannot fail.
        let inflated_bytes = usize::try_from(inflated_bytes).unwrap_or(usize::MAX);
        Ok(Packed { ids, frame, inflated_bytes })
    }

    /// Returns the zstd frame as the client sent it.
    #[must_use]
    pub fn frame(&self) -> &'a [u8] {
        self.frame
    }

    /// Decompresses the messages.
    ///
    /// # Errors
    /// The zstd frame is invalid or does not decompress to its declared size.
    pub fn inflate(&self) -> Result<Inflated, DecodeError> {
        let mut frames = vec![0; self.inflated_bytes];
        ZstdDecompressor::default().inflate(self.frame, &mut frames).map_err(compressed)?;
        Ok(Inflated { ids: self.ids.to_vec(), frames })
    }
}

/// The decompressed messages of a packed run.
#[derive(Clone, Debug)]
pub struct Inflated {
    ids: Vec<u8>,
    frames: Vec<u8>,
}

impl Inflated {
    /// Calls `each` with the messages from offset `first` to `last`, inclusive. `base` is the run's first offset.
    ///
    /// # Errors
    /// A message is malformed. `each` has then been called for the messages before it.
    pub fn messages(
        &self,
        base: Offset,
        first: Offset,
        last: Offset,
        mut each: impl FnMut(Offset, &Entry<'_>),
    ) -> Result<(), DecodeError> {
        let mut frames = FieldReader::new("message", &self.frames);
        let mut offset = base;
        while offset < first {
            let length = frames.u32()?;
            frames.bytes(usize::try_from(length).unwrap_or(usize::MAX))?;
            offset = offset.next();
        }
        let passed = usize::try_from(first.0.saturating_sub(base.0)).unwrap_or(usize::MAX);
        let ids = self.ids.get(passed.saturating_mul(BARE_BYTES)..).unwrap_or_default();
        let (mut rest, mut ids) = (frames.rest(), FieldReader::new(WHAT, ids));
        while offset <= last {
            let (Framed { transaction_id, payload, .. }, _, bytes) = Framed::decode(rest, 0)?;
            rest = rest.get(bytes..).unwrap_or_default();
            let (hash, id) = (IdHash(ids.u128()?), MessageId(ids.u128()?));
            let transaction_id = transaction_id.into();
            each(offset, &Entry { id, hash, transaction_id, trace: None, producer: None, payload });
            offset = offset.next();
        }
        Ok(())
    }
}

fn compressed(detail: String) -> DecodeError {
    DecodeError::Compressed { what: WHAT, detail }
}

/// Flag of a `Framed` message that has headers. A batch with such a message is never stored as a packed run.
pub const FRAME_HEADERS: u8 = 8;

/// One message in the encoding of the binary protocol, which is also the decompressed content of a packed run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Framed<'a> {
    /// The message id.
    pub id: MessageId,
    /// The message's key for deduplication and acks.
    pub transaction_id: &'a str,
    /// The message's content, as the client sent it.
    pub payload: &'a [u8],
}

impl<'a> Framed<'a> {
    /// Decodes the message at the start of `bytes`, which may have the flags in `allowed`. Returns it with its headers
    /// and its encoded size.
    pub fn decode(bytes: &'a [u8], allowed: u8) -> Result<(Framed<'a>, Option<&'a str>, usize), DecodeError> {
        let mut outer = FieldReader::new("message", bytes);
        let length = usize::try_from(outer.u32()?).unwrap_or(usize::MAX);
        let mut reader = FieldReader::new("message", outer.bytes(length)?);
        let flags = reader.u8()?;
        if flags & !allowed != 0 {
            return Err(reader.field("flags", u64::from(flags)));
        }
        let id = MessageId(u128::from_be_bytes(reader.take()?));
        let length = usize::from(reader.u16()?);
        let transaction_id = reader.text("transactionId", length)?;
        let headers = match flags & FRAME_HEADERS {
            0 => None,
            _ => Some(reader.u16().and_then(|length| reader.text("headers", length.into()))?),
        };
        Ok((Framed { id, transaction_id, payload: reader.rest() }, headers, bytes.len() - outer.rest().len()))
    }
}
