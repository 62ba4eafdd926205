//! A trace: what a consumer says about a message on its way, as one record.

use super::DecodeError;
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{LogTime, PartitionId, TraceId, WallTime};

/// A trace. Nothing in it refers to anything that has to exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceDef<'a> {
    /// Identity.
    pub id: TraceId,
    /// When it was recorded. No two traces share it, and they are stored in its order.
    pub created: WallTime,
    /// Log time of that moment: what its age is counted from.
    pub logged: LogTime,
    /// The message's partition.
    pub partition: PartitionId,
    /// The message's transaction id.
    pub transaction_id: &'a str,
    /// The group that its consumer named.
    pub group: &'a str,
    /// A word for what happened.
    pub event: &'a str,
    /// Names under which it is found, ascending and each once.
    pub names: Vec<&'a str>,
    /// A JSON document, as it came.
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

    /// Reads the record's fields, all of them.
    ///
    /// # Errors
    /// When bytes are missing or left over, a text is not UTF-8, or names are not in order.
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
        // Nothing is set aside for a number that only the bytes themselves can prove.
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
