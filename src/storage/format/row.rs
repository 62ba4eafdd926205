//! Rows: records that store a value under a byte key. They hold state with many entries: key-value entries, locks,
//! timers and stream state. The feature that owns a table defines the meaning of its keys and values.

use super::DecodeError;
use super::wire::{FieldReader, put_varint};
use crate::types::WallTime;

/// Maximum size of a key.
pub const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// Maximum size of a value. With the longest key, the record still fits a checkpoint chunk.
pub const VALUE_BYTES_MAX: usize = 1536 << 10;

pub(super) const KIND: u8 = 60;
const NAME: &str = "row";

const REMOVED: u8 = 0;
const SET: u8 = 1;
const SET_WITH_DEADLINE: u8 = 2;

/// Whether these fields of a row record are those of a stream query.
pub(super) fn is_query(fields: &[u8]) -> bool {
    matches!(fields, [space, _, _, _, key @ ..] if *space == Space::Streams as u8 && key.starts_with(super::stream::QUERIES))
}

/// The table that a row belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// Key-value entries and locks.
    KeyValue = 0,
    /// Pending timers.
    Timers = 1,
    /// Stream queries and their state.
    Streams = 2,
}

impl Space {
    /// Every table, in the order of a checkpoint.
    pub const ALL: &[Space] = &[Space::KeyValue, Space::Timers, Space::Streams];

    /// Returns the format version that introduced this table.
    pub fn format_version(self) -> u16 {
        match self {
            Space::KeyValue | Space::Timers | Space::Streams => 3,
        }
    }

    /// Returns the table's name in settings, metrics and `combctl`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Space::KeyValue => "kv",
            Space::Timers => "timers",
            Space::Streams => "streams",
        }
    }
}

/// A record that sets or removes one row. Applying it is idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowRecord<'a> {
    /// The table that the row belongs to.
    pub space: Space,
    /// The key within the table.
    pub key: &'a [u8],
    /// The new value, or `None` to remove the row.
    pub value: Option<&'a [u8]>,
    /// The wall time of the write in microseconds, or 0.
    pub version: u64,
    /// When the row expires, on the steady clock (see `attribute::steady_clock`).
    pub deadline: Option<WallTime>,
}

impl<'a> RowRecord<'a> {
    /// A record that removes a row.
    #[must_use]
    pub fn remove(space: Space, key: &'a [u8]) -> RowRecord<'a> {
        RowRecord { space, key, value: None, version: 0, deadline: None }
    }

    /// The size of the record after its kind and length.
    pub(super) fn body_bytes(&self) -> usize {
        let times = if self.deadline.is_some() { 16 } else { 8 };
        4 + self.key.len() + self.value.map_or(0, |value| times + value.len())
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let form = match (self.value, self.deadline) {
            (None, _) => REMOVED,
            (Some(_), None) => SET,
            (Some(_), Some(_)) => SET_WITH_DEADLINE,
        };
        let [low, high] = u16::try_from(self.key.len()).expect("row keys are validated").to_le_bytes();
        out.push(KIND);
        put_varint(out, self.body_bytes() as u64);
        out.extend_from_slice(&[self.space as u8, form, low, high]);
        out.extend_from_slice(self.key);
        let Some(value) = self.value else { return };
        out.extend_from_slice(&self.version.to_le_bytes());
        if let Some(deadline) = self.deadline {
            out.extend_from_slice(&deadline.0.to_le_bytes());
        }
        out.extend_from_slice(value);
    }

    /// Decodes the next record and advances `bytes`, if that record is a row.
    pub(super) fn decode(bytes: &mut &'a [u8]) -> Result<Option<RowRecord<'a>>, DecodeError> {
        let Some(rest) = bytes.strip_prefix(&[KIND]) else { return Ok(None) };
        let mut outer = FieldReader::new(NAME, rest);
        let length = outer.varint_len()?;
        let mut body = FieldReader::new(NAME, outer.bytes(length)?);
        let (space, form, key_bytes) = (body.u8()?, body.u8()?, body.u16()?);
        let space = *Space::ALL.get(usize::from(space)).ok_or_else(|| body.field("table", space.into()))?;
        let mut record = RowRecord::remove(space, body.bytes(key_bytes.into())?);
        match form {
            REMOVED => body.end()?,
            SET | SET_WITH_DEADLINE => {
                record.version = body.u64()?;
                if i64::try_from(record.version).is_err() {
                    return Err(body.field("version", record.version));
                }
                record.deadline =
                    (form == SET_WITH_DEADLINE).then(|| body.u64().map(WallTime)).transpose()?;
                if body.rest().len() > VALUE_BYTES_MAX {
                    return Err(body.field("value size", body.rest().len() as u64));
                }
                record.value = Some(body.rest());
            }
            other => return Err(body.field("form", other.into())),
        }
        *bytes = outer.rest();
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_rows_do_not_change() {
        let removed = RowRecord::remove(Space::Streams, b"k");
        let set = RowRecord { space: Space::KeyValue, value: Some(b"v"), version: 7, ..removed };
        let due = RowRecord { space: Space::Timers, deadline: Some(WallTime(9)), ..set };
        let cases: [(_, &[u8]); 3] = [
            (removed, b"\x3c\x05\x02\0\x01\0k"),
            (set, b"\x3c\x0e\0\x01\x01\0k\x07\0\0\0\0\0\0\0v"),
            (due, b"\x3c\x16\x01\x02\x01\0k\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0v"),
        ];
        for (record, stored) in cases {
            let mut encoded = Vec::new();
            record.encode(&mut encoded);
            assert_eq!(encoded, stored);
            assert_eq!(RowRecord::decode(&mut &*encoded), Ok(Some(record)));
            assert!((1..stored.len()).all(|end| RowRecord::decode(&mut stored.split_at(end).0).is_err()));
        }
    }

    #[test]
    fn unknown_tables_unknown_forms_and_trailing_bytes_are_rejected() {
        for stored in [b"\x3c\x05\x03\0\x01\0k", b"\x3c\x05\0\x03\x01\0k", b"\x3c\x05\0\0\0\0k"] {
            assert!(RowRecord::decode(&mut stored.as_slice()).is_err(), "{stored:?}");
        }
    }
}
