//! Packed messages: one zstd frame as a client made it, stored and handed out as it came.
//!
//! ```text
//! run:      header | u32 crc32 of the rest | count x (16 bytes hash | 16 bytes id) | one zstd frame
//! inflated: count x (u32 length | u8 0 | 16 bytes id | u16 length and text of the transaction id | payload)
//! ```
//!
//! Invariants:
//! - Ids are had without inflating, so nothing that happens between a push and a delivery does.
//! - Nothing is inflated before its checksum is right, and no more than the run's header and the frame agree on.
//!
//! Must not: compress.

use super::DecodeError;
use super::entry::Entry;
use super::run::{BARE_BYTES, Packing, RunHeader, put_bare};
use super::wire::{FieldReader, check_crc_at, crc_of};
use super::zstd_frame::{ZstdDecompressor, declared_size};
use crate::types::{IdHash, MessageId, Offset};

const WHAT: &str = "packed messages";
const CRC_BYTES: usize = 4;

/// Bytes of a packed run between its header and its zstd frame.
#[must_use]
pub fn head_bytes(count: u32) -> u64 {
    CRC_BYTES as u64 + u64::from(count) * BARE_BYTES as u64
}

/// What stands in front of a frame in a packed run: a checksum, and the ids of the frame's messages in their order.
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

/// Splits a packed run's body into ids and frame.
fn split<'a>(run: &RunHeader, body: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), DecodeError> {
    let mut reader = FieldReader::new(WHAT, body);
    reader.bytes(CRC_BYTES)?;
    let ids = usize::try_from(run.count).unwrap_or(usize::MAX).saturating_mul(BARE_BYTES);
    Ok((reader.bytes(ids)?, reader.rest()))
}

/// The ids of a packed run as a bare run has them, without a look at the checksum.
pub(super) fn ids<'a>(run: &RunHeader, body: &'a [u8]) -> Result<&'a [u8], DecodeError> {
    Ok(split(run, body)?.0)
}

/// What a packed run holds, its checksum compared.
#[derive(Clone, Copy, Debug)]
pub struct Packed<'a> {
    ids: &'a [u8],
    frame: &'a [u8],
    inflated_bytes: usize,
}

impl<'a> Packed<'a> {
    /// Reads what stands behind the header of a packed run; nothing is inflated.
    ///
    /// # Errors
    /// It is cut off or damaged, or header and frame do not agree on what it inflates to.
    pub fn open(run: &RunHeader, body: &'a [u8]) -> Result<Packed<'a>, DecodeError> {
        check_crc_at(WHAT, body, 0)?;
        let (ids, frame) = split(run, body)?;
        let inflated_bytes =
            declared_size(frame).map_err(|detail| compressed(detail.to_owned()))?.unwrap_or(0);
        if Packing::of(inflated_bytes) != Some(run.packing) {
            return Err(DecodeError::Field { what: WHAT, field: "declared size", got: inflated_bytes });
        }
        // Less than 64 MiB: `Packing` has no more.
        let inflated_bytes = usize::try_from(inflated_bytes).unwrap_or(usize::MAX);
        Ok(Packed { ids, frame, inflated_bytes })
    }

    /// The client's zstd frame.
    #[must_use]
    pub fn frame(&self) -> &'a [u8] {
        self.frame
    }

    /// Inflates it.
    ///
    /// # Errors
    /// It does not inflate to what it declares.
    pub fn inflate(&self) -> Result<Inflated, DecodeError> {
        let mut frames = vec![0; self.inflated_bytes];
        ZstdDecompressor::new().inflate(self.frame, &mut frames).map_err(compressed)?;
        Ok(Inflated { ids: self.ids.to_vec(), frames })
    }
}

/// The messages of a packed run.
#[derive(Clone, Debug)]
pub struct Inflated {
    ids: Vec<u8>,
    frames: Vec<u8>,
}

impl Inflated {
    /// Calls `each` with the messages from `first` to `last`; the first of all is at `base`.
    ///
    /// # Errors
    /// No client writes this; messages in front of that were handed out.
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
            let (Framed { transaction_id, payload, .. }, bytes) = Framed::decode(rest)?;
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

/// The flag of a frame with headers. Such a frame is never stored as it is.
pub(crate) const FRAME_HEADERS: u8 = 8;

/// A message as clients write it into a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Framed<'a> {
    /// Its id.
    pub id: MessageId,
    /// Its transaction id.
    pub transaction_id: &'a str,
    /// The payload.
    pub payload: &'a [u8],
}

impl<'a> Framed<'a> {
    /// Reads the message that `bytes` begins with, and says how many bytes it takes.
    ///
    /// # Errors
    /// Bytes are missing, a flag is set, or the transaction id is not UTF-8.
    pub fn decode(bytes: &'a [u8]) -> Result<(Framed<'a>, usize), DecodeError> {
        Framed::decode_with(bytes, 0).map(|(message, _, length)| (message, length))
    }

    /// Like `decode`, but accepts the flags in `allowed`, and also returns the headers.
    #[inline]
    pub(crate) fn decode_with(
        bytes: &'a [u8],
        allowed: u8,
    ) -> Result<(Framed<'a>, Option<&'a str>, usize), DecodeError> {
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
