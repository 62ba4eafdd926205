//! The groups of a binary body: how both bodies carry messages.
//!
//! ```text
//! u32 groups, then per group: text queue | text partition | u32 n | messages
//! plain:  n x ([text transactionId] | [text headers] | u32 len | payload)
//! framed: u32 len | one zstd frame of n x (u32 body_len | u8 flags | 16 bytes id | text transactionId
//!         | [text headers, flag 8] | payload)
//! ```
//!
//! `read` walks all of it and checks every length, takes room for what it found, and inflates; `each` hands out the
//! messages, and the frames that say nothing else than their messages, so that they can be stored as they are. Neither
//! keeps a list of its own: a walk costs little and a list could be made to cost much.

use std::fmt;

use bytes::Bytes;
use comb_storage::format::packed::{FRAME_HEADERS, Framed};
use comb_storage::format::zstd_frame::{ZstdDecompressor, declared_size};
use comb_storage::types::MessageId;

use super::reader::Reader;
use super::room::Room;
use crate::http::wire::ApiError;
use crate::service::Error;
use crate::service::batch::{Frame, Item, Part};
use crate::service::json::document;

/// Bytes of the smallest frame: length, flags, id, an empty transaction id and one byte of payload.
const FRAME_MIN_BYTES: u64 = 4 + 1 + 16 + 2 + 1;

/// How messages are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// One after the other, each with its transaction id or none with one.
    Plain { ids: bool, headers: bool },
    /// As frames with message ids, each group compressed.
    Framed,
}

/// Groups whose lengths were checked and whose frames are inflated.
pub(crate) struct Section<'l> {
    /// `push` or `transaction`, for errors.
    what: &'static str,
    form: Form,
    bytes: Bytes,
    /// What the groups inflated to, one after the other.
    inflated: Vec<u8>,
    messages: u64,
    payload_depth: u32,
    _room: Room<'l>,
}

/// The beginning of a group.
struct Head<'a> {
    queue: &'a str,
    partition: &'a str,
    messages: u32,
    /// Its zstd frame and what that declares; empty in the plain form.
    frame: &'a [u8],
    inflated: usize,
}

/// What the bytes of one message say.
struct Parts<'a> {
    id: Option<MessageId>,
    transaction_id: &'a str,
    headers: Option<&'a str>,
    payload: &'a [u8],
}

/// What a walk found.
#[derive(Default)]
struct Totals {
    messages: u64,
    inflated: u64,
}

impl<'l> Section<'l> {
    /// Checks the lengths of a section, which ends with the body, and inflates its groups.
    ///
    /// # Errors
    /// 400 that names the group, 413 or 429.
    pub(super) fn read(
        what: &'static str,
        bytes: Bytes,
        form: Form,
        mut room: Room<'l>,
    ) -> Result<Section<'l>, ApiError> {
        let totals = measure(&bytes, form).map_err(|text| bad(what, &text))?;
        room.inflate(totals.inflated)?;
        let mut inflated = vec![0; usize::try_from(totals.inflated).unwrap_or(usize::MAX)];
        if form == Form::Framed {
            inflate(&bytes, &mut inflated).map_err(|text| bad(what, &text))?;
        }
        Ok(Section {
            what,
            form,
            messages: totals.messages,
            bytes,
            inflated,
            payload_depth: room.payload_depth(),
            _room: room,
        })
    }

    /// The number of messages.
    pub(crate) fn messages(&self) -> usize {
        usize::try_from(self.messages).unwrap_or(usize::MAX)
    }

    /// Hands out every message in wire order, with a text that says which it is, and behind the messages of a group the
    /// frame that they came in. The first error ends it.
    ///
    /// # Errors
    /// 400 that names group, item and field; whatever `take` says.
    pub(crate) fn each<'a>(
        &'a self,
        mut take: impl FnMut(Part<'a>, fmt::Arguments<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut reader = Reader::new(&self.bytes);
        let mut inflated = self.inflated.as_slice();
        for group in 0..reader.u32().unwrap_or_default() {
            let in_group = |text: &str| bad(self.what, &format!("groups[{group}]: {text}"));
            let head = head(&mut reader, self.form).map_err(|text| in_group(&text))?;
            let (mut frames, behind) = inflated.split_at_checked(head.inflated).unwrap_or_default();
            inflated = behind;
            let mut says_all = self.form == Form::Framed && head.messages > 0;
            for message in 0..head.messages {
                let in_message = |text: String| in_group(&format!("items[{message}]: {text}"));
                let parts = match self.form {
                    Form::Plain { ids, headers } => plain(&mut reader, ids, headers),
                    Form::Framed => framed(&mut frames),
                }
                .map_err(in_message)?;
                let payload = document(parts.payload, self.payload_depth).map_err(in_message)?;
                says_all &= parts.headers.is_none()
                    && !parts.transaction_id.is_empty()
                    && payload.len() == parts.payload.len();
                let item = Item {
                    queue: head.queue,
                    partition: head.partition,
                    transaction_id: parts.transaction_id,
                    id: parts.id,
                    trace: None,
                    headers: parts.headers.unwrap_or_default(),
                    payload,
                };
                take(Part::Message(item), format_args!("groups[{group}]: items[{message}]"))?;
            }
            if !frames.is_empty() {
                let (left, messages) = (frames.len(), head.messages);
                return Err(in_group(&format!("{left} bytes are left over behind its {messages} frames")));
            }
            if says_all {
                let frame = Frame {
                    messages: head.messages,
                    bytes: self.bytes.slice_ref(head.frame),
                    inflated_bytes: head.inflated,
                };
                take(Part::Frame(frame), format_args!("groups[{group}]"))?;
            }
        }
        Ok(())
    }
}

fn bad(what: &str, text: &str) -> Error {
    Error::bad_body(format!("bad {what} body: {text}"))
}

/// Walks a section to its end.
fn measure(bytes: &[u8], form: Form) -> Result<Totals, String> {
    let mut totals = Totals::default();
    let mut reader = Reader::new(bytes);
    let groups = reader.u32().ok_or("the number of groups is cut off")?;
    for group in 0..groups {
        let in_group = |text: String| format!("groups[{group}]: {text}");
        let head = head(&mut reader, form).map_err(in_group)?;
        if let Form::Plain { ids, headers } = form {
            for message in 0..head.messages {
                plain(&mut reader, ids, headers)
                    .map_err(|text| in_group(format!("items[{message}]: {text}")))?;
            }
        }
        totals.messages += u64::from(head.messages);
        totals.inflated = totals.inflated.saturating_add(head.inflated as u64);
    }
    match reader.left() {
        0 => Ok(totals),
        left => Err(format!("{left} bytes are left over behind its {groups} groups")),
    }
}

/// Inflates every group into its part of `into`, which is as long as they say they are together.
fn inflate(bytes: &[u8], into: &mut [u8]) -> Result<(), String> {
    let mut inflater = ZstdDecompressor::default();
    let mut reader = Reader::new(bytes);
    let mut rest = into;
    for group in 0..reader.u32().unwrap_or_default() {
        let in_group = |text: String| format!("groups[{group}]: {text}");
        let head = head(&mut reader, Form::Framed).map_err(in_group)?;
        let (part, behind) = rest
            .split_at_mut_checked(head.inflated)
            .ok_or_else(|| in_group("its frame declares inconsistent sizes".to_owned()))?;
        inflater.inflate(head.frame, part).map_err(|text| in_group(format!("its frame {text}")))?;
        rest = behind;
    }
    Ok(())
}

/// Reads the beginning of a group; in the framed form all of it.
fn head<'a>(reader: &mut Reader<'a>, form: Form) -> Result<Head<'a>, String> {
    let queue = reader.text("queue")?;
    let partition = reader.text("partition")?;
    let messages = reader.u32().ok_or("the number of messages is cut off")?;
    if form != Form::Framed {
        return Ok(Head { queue, partition, messages, frame: &[], inflated: 0 });
    }
    let frame = reader.bytes().ok_or("its frame is cut off")?;
    let inflated = declared_size(frame)
        .map_err(|text| format!("its frame {text}"))?
        .ok_or("its frame does not declare its content size")?;
    if u64::from(messages) * FRAME_MIN_BYTES > inflated {
        return Err(format!(
            "{messages} messages do not fit into the {inflated} bytes that its frame declares"
        ));
    }
    let inflated = usize::try_from(inflated).unwrap_or(usize::MAX);
    Ok(Head { queue, partition, messages, frame, inflated })
}

/// Reads a message of the plain form.
fn plain<'a>(reader: &mut Reader<'a>, ids: bool, headers: bool) -> Result<Parts<'a>, String> {
    let transaction_id = if ids { reader.text("transactionId")? } else { "" };
    let headers = headers.then(|| reader.text("headers")).transpose()?;
    let payload = reader.bytes().ok_or("payload is cut off")?;
    Ok(Parts { id: None, transaction_id, headers, payload })
}

/// Reads a message of the framed form.
fn framed<'a>(frames: &mut &'a [u8]) -> Result<Parts<'a>, String> {
    let (message, headers, bytes) =
        Framed::decode(frames, FRAME_HEADERS).map_err(|error| error.to_string())?;
    *frames = frames.get(bytes..).unwrap_or_default();
    let Framed { id, transaction_id, payload } = message;
    Ok(Parts { id: Some(id), transaction_id, headers, payload })
}
