//! The body of a cursor frame: which messages its group appended, and the records.
//!
//! The cursor frame is the commit record: a message frame without it never happened.
//!
//! Must not: do I/O, know what records mean.

use crate::format::DecodeError;
use crate::format::delta::Deltas;
use crate::format::frame::MessageRef;
use crate::io::AlignedBuf;

/// Appends the body of a cursor frame to its buffer.
pub fn write_body(data: &mut AlignedBuf, messages: Option<&MessageRef>, deltas: &[u8]) {
    write_parts(data, messages, &[], deltas);
}

/// The same with a copy of the message frame, unless that is empty.
///
/// The copied header must never start a block, where it could pass for a frame of the cursor file with the same number.
/// It is always at byte 160 of its block.
pub(crate) fn write_parts(data: &mut AlignedBuf, messages: Option<&MessageRef>, copy: &[u8], deltas: &[u8]) {
    for part in [&MessageRef::encoded(messages, !copy.is_empty()), copy, deltas] {
        data.extend_from_slice(part);
    }
}

/// The copy of a message frame in a body, and where it belongs.
pub(crate) fn read_copy(body: &[u8]) -> Option<(MessageRef, &[u8])> {
    let mut records = body;
    let reference = MessageRef::decode_option(&mut records).ok()??;
    let copy = body.get(MessageRef::BYTES..body.len() - records.len())?;
    (!copy.is_empty()).then_some((reference, copy))
}

/// Takes a body apart.
///
/// # Errors
/// The message reference is not one.
pub fn read_body(mut body: &[u8]) -> Result<(Option<MessageRef>, Deltas<'_>), DecodeError> {
    let messages = MessageRef::decode_option(&mut body)?;
    Ok((messages, Deltas::new(body)))
}
