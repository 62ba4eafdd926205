//! Encodes and decodes the body of a commit's frame in a cursor file. This module does no I/O and does not interpret
//! records.
//!
//! The body has three parts: a reference to the commit's message frame in a segment, an optional copy of that frame,
//! and the records. The reference includes the hash of the message frame's body, which ties the two files together.
//! Recovery applies a commit only if both frames are valid, and ignores a message frame without its cursor frame.
//!
//! A small message frame is copied into the cursor frame so that the commit needs only one sync. The segment is then
//! written later, and `engine::recovery::redo` restores the frame from the copy after a crash.

use crate::format::DecodeError;
use crate::format::frame::MessageRef;
use crate::format::record::Records;
use crate::io::AlignedBuf;

/// Appends the body of a cursor frame to `data`: the reference to the message frame, if any, a `copy` of that frame,
/// unless it is empty, and the encoded records.
///
/// The copied header must never start a block, because recovery could then mistake it for a frame of the cursor file
/// with the same number as the segment. It is always at byte 160 of its block.
pub(crate) fn write_body(data: &mut AlignedBuf, messages: Option<&MessageRef>, copy: &[u8], deltas: &[u8]) {
    for part in [&MessageRef::encoded(messages, !copy.is_empty()), copy, deltas] {
        data.extend_from_slice(part);
    }
}

/// Returns the copy of the message frame in a cursor frame's body, if there is one, and its location in the segment.
pub fn read_copy(body: &[u8]) -> Option<(MessageRef, &[u8])> {
    let mut records = body;
    let reference = MessageRef::decode_option(&mut records).ok()??;
    let copy = body.get(MessageRef::BYTES..body.len() - records.len())?;
    (!copy.is_empty()).then_some((reference, copy))
}

/// Splits the body of a cursor frame into the message reference and the records.
///
/// # Errors
/// The message reference is malformed.
pub fn read_body(mut body: &[u8]) -> Result<(Option<MessageRef>, Records<'_>), DecodeError> {
    let messages = MessageRef::decode_option(&mut body)?;
    Ok((messages, Records::new(body)))
}
