//! `QPF1`: a pop's answer as frames.
//!
//! ```text
//! "QPF1" | u8 version | [u32 len | JSON object, version 1] | text queue | text leaseId | text consumerGroup
//! u32 claims, then per claim:  u64 partitionId | text partition | u64 first | u64 last | u32 deliveryAttempt | u32 records
//! per record: u64 first offset | i64 created in us | u32 count | u8 codec | u32 len | count frames
//! per frame:  u32 len | u8 flags | 16 bytes id | [16 bytes trace id, flag 1] | text transactionId
//!             | [text producer, flag 2] | [text headers, flag 8] | payload
//! ```
//!
//! A record is what a claim takes of one run. Where that is most of a run that its client compressed, it is the whole run
//! as the client made it (codec 1): the claim says which of its messages are delivered.

use bytes::Bytes;
use comb_broker::delivery::Delivered;
use comb_broker::encryption::Keyring;
use comb_broker::protocol::{Claim, Piece, PopReply};
use comb_storage::format::entry::Entry;
use comb_storage::format::packed::FRAME_HEADERS;
use comb_storage::types::{Offset, PartitionId};

use crate::service::{Error, read};

const MAGIC: &[u8; 4] = b"QPF1";
/// Nothing but the messages.
const VERSION_PLAIN: u8 = 0;
/// A JSON object with the answer's own keys comes first.
const VERSION_HEAD: u8 = 1;
/// Frames as they are.
const CODEC_RAW: u8 = 0;
/// Frames in one zstd frame.
const CODEC_ZSTD: u8 = 1;
const FRAME_TRACE: u8 = 1;
const FRAME_PRODUCER: u8 = 2;
/// Bytes of a frame beside its texts and its payload, rounded up, to reserve once.
const FRAME_BYTES: usize = 64;

/// How stored messages become frames.
#[derive(Clone, Copy)]
pub(crate) struct Framing<'a> {
    pub(crate) keys: &'a Keyring,
    /// The client asked for headers. Other clients would take them for a part of the payload.
    pub(crate) headers: bool,
}

/// The body of an answer with messages. `head` is a JSON object of what the answer says beside them (`autopilot`, and
/// whatever else a JSON answer has next to `messages`), if it says anything. `delivered` gets what stands where, or nothing where messages
/// go out as their client packed them: what is not known of one could be said of another with the same transaction id.
///
/// # Errors
/// 500 that names what is damaged or does not fit.
pub(crate) fn answer(
    framing: Framing<'_>,
    queue: &str,
    group: &str,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
    head: Option<&[u8]>,
    delivered: &mut Vec<Delivered>,
) -> Result<Vec<u8>, Error> {
    let lease = reply.lease.map(|lease| lease.text()).unwrap_or_default();
    // A run that is not passed on as it is stored is decompressed.
    let size = |(piece, bytes): &(Piece, Bytes)| match piece.inflated {
        Some(_) => piece.run.read_bytes() as usize,
        None => bytes.len(),
    };
    let names = reply.claims.iter().map(|claim| FRAME_BYTES + claim.partition_name.len());
    let bytes = loaded.iter().map(size).chain(names).sum::<usize>() + queue.len() + group.len() + 256;
    let messages: u64 = loaded.iter().map(|(piece, _)| piece.last.0 - piece.first.0 + 1).sum();
    let frames = usize::try_from(messages).unwrap_or(usize::MAX).saturating_mul(FRAME_BYTES);
    let mut out = Vec::with_capacity(bytes.saturating_add(frames));
    out.extend_from_slice(MAGIC);
    match head {
        None => out.push(VERSION_PLAIN),
        Some(head) => {
            out.push(VERSION_HEAD);
            put_u32(&mut out, length(head.len())?);
            out.extend_from_slice(head);
        }
    }
    put_text(&mut out, queue)?;
    put_text(&mut out, &lease)?;
    put_text(&mut out, group)?;
    put_u32(&mut out, length(reply.claims.len())?);
    let mut loaded = loaded.iter();
    let mut is_all_known = true;
    for claim in &reply.claims {
        put_claim(&mut out, claim)?;
        for (piece, bytes) in loaded.by_ref().take(claim.pieces.len()) {
            is_all_known &= put_record(framing, &mut out, piece, bytes, claim.partition, delivered)?;
        }
    }
    if !is_all_known {
        delivered.clear();
    }
    Ok(out)
}

fn put_claim(out: &mut Vec<u8>, claim: &Claim) -> Result<(), Error> {
    // Without a message the span is empty: it ends before it begins.
    let first = claim.pieces.first().map_or(1, |piece| piece.first.0);
    let last = claim.pieces.last().map_or(0, |piece| piece.last.0);
    put_u64(out, claim.partition.0);
    put_text(out, &claim.partition_name)?;
    put_u64(out, first);
    put_u64(out, last);
    put_u32(out, claim.attempt);
    put_u32(out, length(claim.pieces.len())?);
    Ok(())
}

/// Whether its messages are among those delivered.
fn put_record(
    framing: Framing<'_>,
    out: &mut Vec<u8>,
    piece: &Piece,
    bytes: &[u8],
    partition: PartitionId,
    delivered: &mut Vec<Delivered>,
) -> Result<bool, Error> {
    let count = u32::try_from(piece.last.0 - piece.first.0 + 1).map_err(|_| too_large())?;
    let whole = read::frame(piece, bytes)?;
    let (first, count, codec) = match whole {
        Some(_) => (piece.run.base, piece.run.count, CODEC_ZSTD),
        None => (piece.first, count, CODEC_RAW),
    };
    put_u64(out, first.0);
    out.extend_from_slice(&i64::try_from(piece.run.created.0).unwrap_or(i64::MAX).to_le_bytes());
    put_u32(out, count);
    out.push(codec);
    if let Some(frame) = whole {
        put_u32(out, length(frame.len())?);
        out.extend_from_slice(frame);
        return Ok(false);
    }
    let record = out.len();
    put_u32(out, 0);
    let mut fits = Ok(());
    read::entries(framing.keys, piece, bytes, |offset, entry| {
        delivered.push((partition, entry.hash, Offset(offset)));
        if fits.is_ok() {
            fits = put_frame(out, entry, if framing.headers { entry.headers } else { &[] });
        }
    })?;
    fits?;
    set_length(out, record)?;
    Ok(true)
}

fn put_frame(out: &mut Vec<u8>, entry: &Entry<'_>, headers: &[u8]) -> Result<(), Error> {
    let frame = out.len();
    put_u32(out, 0);
    let flags = if entry.trace.is_some() { FRAME_TRACE } else { 0 }
        | if entry.producer.is_some() { FRAME_PRODUCER } else { 0 }
        | if headers.is_empty() { 0 } else { FRAME_HEADERS };
    out.push(flags);
    out.extend_from_slice(&entry.id.0.to_be_bytes());
    if let Some(trace) = entry.trace {
        out.extend_from_slice(&trace.to_be_bytes());
    }
    put_text(out, &entry.transaction_id)?;
    if let Some(producer) = entry.producer {
        put_text(out, producer)?;
    }
    if !headers.is_empty() {
        put_text(out, &String::from_utf8_lossy(headers))?;
    }
    out.extend_from_slice(entry.payload);
    set_length(out, frame)
}

fn put_u32(out: &mut Vec<u8>, number: u32) {
    out.extend_from_slice(&number.to_le_bytes());
}

fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

fn put_text(out: &mut Vec<u8>, text: &str) -> Result<(), Error> {
    let bytes = u16::try_from(text.len()).map_err(|_| too_large())?;
    out.extend_from_slice(&bytes.to_le_bytes());
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Writes how much follows the length at `at` into it.
fn set_length(out: &mut [u8], at: usize) -> Result<(), Error> {
    let bytes = length(out.len() - at - 4)?;
    if let Some(field) = out.get_mut(at..at + 4) {
        field.copy_from_slice(&bytes.to_le_bytes());
    }
    Ok(())
}

fn length(length: usize) -> Result<u32, Error> {
    u32::try_from(length).map_err(|_| too_large())
}

fn too_large() -> Error {
    Error::internal("the messages do not fit in a framed response; use a smaller batch, or omit frames=true")
}
