//! Decodes the source's segments, and encodes their messages as a binary transaction, which keeps message ids.

use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BufMut as _};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::Deserialize;
use uuid::Uuid;

use super::source::Segment;
use crate::failure::Failure;
use crate::live::client::connection::variable;
use crate::live::input;

const HAS_TRACE_ID: u8 = 1;
const HAS_SUBJECT: u8 = 2;
const IS_ENCRYPTED: u8 = 4;

pub(super) struct Message {
    pub(super) id: Uuid,
    pub(super) transaction_id: String,
    pub(super) payload: Vec<u8>,
    /// It has a trace id or a producer subject.
    pub(super) has_metadata: bool,
    pub(super) is_encrypted: bool,
}

/// A message with its partition and its offset in Comb.
pub(super) struct Placed<'a> {
    pub(super) partition: &'a str,
    pub(super) offset: u64,
    pub(super) message: Message,
}

/// `None` if the segment is corrupt or has an unknown format.
pub(super) fn decode(segment: &Segment) -> Option<Vec<Message>> {
    let frames = zstd::decode_all(STANDARD.decode(&segment.blob).ok()?.as_slice()).ok()?;
    let (mut rest, mut messages) = (frames.as_slice(), Vec::new());
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().ok()? as usize;
        messages.push(decode_frame(rest.split_off(..length)?)?);
    }
    (segment.end.checked_sub(segment.base)? == messages.len() as u64).then_some(messages)
}

fn decode_frame(mut frame: &[u8]) -> Option<Message> {
    let flags =
        frame.try_get_u8().ok().filter(|flags| flags & !(HAS_TRACE_ID | HAS_SUBJECT | IS_ENCRYPTED) == 0)?;
    let id = Uuid::from_u128(frame.try_get_u128().ok()?);
    if flags & HAS_TRACE_ID != 0 {
        frame.try_get_u128().ok()?;
    }
    let transaction_id = take_text(&mut frame)?;
    if flags & HAS_SUBJECT != 0 {
        take_text(&mut frame)?;
    }
    Some(Message {
        id,
        transaction_id: if transaction_id.is_empty() { id.to_string() } else { transaction_id.to_owned() },
        payload: if frame.is_empty() { b"null".to_vec() } else { frame.to_vec() },
        has_metadata: flags & (HAS_TRACE_ID | HAS_SUBJECT) != 0,
        is_encrypted: flags & IS_ENCRYPTED != 0,
    })
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = usize::from(bytes.try_get_u16_le().ok()?);
    str::from_utf8(bytes.split_off(..length)?).ok()
}

fn put_text(bytes: &mut Vec<u8>, text: &str) -> io::Result<()> {
    bytes.put_u16_le(text.len().try_into().map_err(io::Error::other)?);
    bytes.put_slice(text.as_bytes());
    Ok(())
}

fn put_length(bytes: &mut Vec<u8>, length: usize) -> io::Result<()> {
    length.try_into().map(|length| bytes.put_u32_le(length)).map_err(io::Error::other)
}

/// A transaction that pushes the batch; see "Binary forms" in `docs/PROTOCOL.md`.
pub(super) fn transaction(queue: &str, batch: &[Placed<'_>]) -> io::Result<Vec<u8>> {
    let groups: Vec<_> = batch.chunk_by(|a, b| a.partition == b.partition).collect();
    // A short response, and an empty head.
    let mut body = b"QTB1\x02\0\0\0\0".to_vec();
    put_length(&mut body, groups.len())?;
    for group in groups {
        let mut frames = Vec::new();
        for Placed { message, .. } in group {
            put_length(&mut frames, 1 + 16 + 2 + message.transaction_id.len() + message.payload.len())?;
            frames.put_u8(0);
            frames.put_u128(message.id.as_u128());
            put_text(&mut frames, &message.transaction_id)?;
            frames.put_slice(&message.payload);
        }
        let compressed = zstd::bulk::compress(&frames, 1)?;
        put_text(&mut body, queue)?;
        put_text(&mut body, group[0].partition)?;
        put_length(&mut body, group.len())?;
        put_length(&mut body, compressed.len())?;
        body.put_slice(&compressed);
    }
    Ok(body)
}

/// An encrypted payload of the source. The fields are Base64.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    encrypted: String,
    iv: String,
    auth_tag: String,
}

/// The current and earlier encryption keys of the source.
pub(super) struct SourceKeys(Vec<LessSafeKey>);

impl SourceKeys {
    pub(super) fn load(file: Option<&Path>) -> Result<SourceKeys, Failure> {
        const VARIABLE: &str = "QUEEN_ENCRYPTION_KEY";
        let text = file.map(input::read).transpose()?.or_else(|| variable(VARIABLE)).unwrap_or_default();
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let keys = lines.map(|line| {
            let hex = line.rsplit('=').next()?.trim().trim_matches(['"', '\'']);
            let mut bytes = [0; 32];
            let key = base16ct::mixed::decode(hex, &mut bytes).ok()?;
            UnboundKey::new(&AES_256_GCM, key).ok().map(LessSafeKey::new)
        });
        keys.collect::<Option<_>>().map(SourceKeys).ok_or_else(|| {
            input::invalid(
                file.unwrap_or(Path::new(VARIABLE)),
                "expected keys of 64 hex digits, one per line",
            )
        })
    }

    /// `None` unless the payload was encrypted with one of the keys.
    pub(super) fn decrypt(&self, payload: &[u8]) -> Option<Vec<u8>> {
        self.0.iter().find_map(|key| {
            let Envelope { encrypted, iv, auth_tag } = serde_json::from_slice(payload).ok()?;
            let nonce = Nonce::assume_unique_for_key(*STANDARD.decode(iv).ok()?.first_chunk()?);
            let mut bytes = STANDARD.decode(encrypted).ok()?;
            STANDARD.decode_vec(auth_tag, &mut bytes).ok()?;
            Some(key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.to_vec())
        })
    }
}
