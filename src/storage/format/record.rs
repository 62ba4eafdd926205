//! Records: the changes of state that cursor frames and checkpoints consist of.
//!
//! A record is a kind byte, a varint length and the fields of that kind. It holds the new value instead of a
//! difference, so applying it twice has the same effect as applying it once. It has no checksum: the hash of its frame
//! or checkpoint chunk covers it.
//!
//! There are three families: [deltas](super::delta) since format version 1, [attributes](super::attribute) since
//! version 2, and [rows](super::row) since version 3.

use super::DecodeError;
use super::attribute::AttributeRecord;
use super::delta::Delta;
use super::row::RowRecord;

/// One change of state, of any kind.
#[derive(Clone, Debug)]
pub enum Record<'a> {
    /// A change to a queue, partition, consumer group, cursor, dead letter, trace or the ledger.
    Delta(Delta<'a>),
    /// Sets or removes a typed value that is attached to the log or to an object such as a queue.
    Attribute(AttributeRecord),
    /// Sets or removes a key-value entry, a timer or a piece of stream state.
    Row(RowRecord<'a>),
}

impl<'a> Record<'a> {
    /// Returns the format version that introduced this kind of record.
    pub(crate) fn format_version(&self) -> u16 {
        match self {
            Record::Delta(_) => 1,
            Record::Attribute(attribute) => attribute.format_version(),
            Record::Row(row) => row.space.format_version(),
        }
    }

    /// Appends the encoded record.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Delta(delta) => delta.encode(out),
            Record::Attribute(attribute) => attribute.encode(out),
            Record::Row(row) => row.encode(out),
        }
    }

    /// Decodes one record and advances `bytes` past it.
    ///
    /// # Errors
    /// The record is malformed or its kind is unknown.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<Record<'a>, DecodeError> {
        if let Some(row) = RowRecord::decode(bytes)? {
            return Ok(Record::Row(row));
        }
        match AttributeRecord::decode(bytes)? {
            Some(attribute) => Ok(Record::Attribute(attribute)),
            None => Delta::decode(bytes).map(Record::Delta),
        }
    }
}

/// Iterates over encoded records and stops after the first error.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
}

impl<'a> Records<'a> {
    /// Starts at the first record of `bytes`. For a cursor frame, these are the bytes after the message reference.
    pub fn new(bytes: &'a [u8]) -> Records<'a> {
        Records { rest: bytes }
    }

    /// The remaining records, without decoding them.
    pub(crate) fn encoded(&self) -> &'a [u8] {
        self.rest
    }

    /// Pairs each record with the file position at which it ends. `end` is the position at which the last one ends.
    pub(crate) fn with_ends(
        mut self,
        end: u64,
    ) -> impl Iterator<Item = (Result<Record<'a>, DecodeError>, u64)> {
        std::iter::from_fn(move || Some((self.next()?, end - self.rest.len() as u64)))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        Some(Record::decode(&mut self.rest).inspect_err(|_| self.rest = &[]))
    }
}
