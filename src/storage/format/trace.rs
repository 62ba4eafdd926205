//! The record of a trace: an event that a consumer reports while it processes a message.

use super::DecodeError;
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{LogTime, PartitionId, TraceId, WallTime};

/// One trace event. The partition, message and consumer group that it names do not have to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceDef<'a> {
    /// The id of the trace.
    pub id: TraceId,
    /// When the trace was recorded. No two traces have the same time, and they are stored in this order.
    pub created: WallTime,
    /// The log time at which the trace was recorded. Its age for retention is measured from this.
    pub logged: LogTime,
    /// The partition of the traced message.
    pub partition: PartitionId,
    /// The transaction id of the traced message.
    pub transaction_id: &'a str,
    /// The name of the consumer group, as the client gave it.
    pub group: &'a str,
    /// The type of the event, as the client named it.
    pub event: &'a str,
    /// The names under which the trace can be looked up, in ascending order and without duplicates.
    pub names: Vec<&'a str>,
    /// The client's JSON document, unchanged or as an encrypted text.
    pub data: &'a str,
}

impl<'a> TraceDef<'a> {
    /// Appends the record's fields.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.0.to_le_bytes());
        put_varint(out, self.created.0);
        put_varint(out, self.logged.0);
        put_varint(out, self.partition.0);
        put_varint_text(out, self.transaction_id);
        put_varint_text(out, self.group);
        put_varint_text(out, self.event);
        put_varint(out, self.names.len() as u64);
        for name in &self.names {
            put_varint_text(out, name);
        }
        put_varint_text(out, self.data);
    }

    /// Decodes the record's fields, which must fill `body` exactly.
    ///
    /// # Errors
    /// Bytes are missing or left over, a text is not UTF-8, or the names are not in ascending order.
    pub fn decode(body: &'a [u8]) -> Result<TraceDef<'a>, DecodeError> {
        let mut reader = FieldReader::new("trace", body);
        let mut def = TraceDef {
            id: TraceId(reader.u128()?),
            created: WallTime(reader.varint()?),
            logged: LogTime(reader.varint()?),
            partition: PartitionId(reader.varint()?),
            transaction_id: reader.varint_text("transaction id")?,
            group: reader.varint_text("group")?,
            event: reader.varint_text("event")?,
            names: Vec::new(),
            data: "",
        };
        // The count may be corrupt, so no capacity is reserved for it.
        for index in 0..reader.varint()? {
            let name = reader.varint_text("name")?;
            if def.names.last().is_some_and(|last| *last >= name) {
                return Err(reader.field("order of names, at", index));
            }
            def.names.push(name);
        }
        def.data = reader.varint_text("data")?;
        reader.end()?;
        Ok(def)
    }
}
