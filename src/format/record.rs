//! Any record of a cursor frame or checkpoint: a delta (format version 1), an attribute (2) or a row (3).

use super::DecodeError;
use super::attribute::AttributeRecord;
use super::delta::Delta;
use super::row::RowRecord;

/// One record.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Record<'a> {
    /// A change to a queue, partition, consumer group, cursor, dead letter, trace or the ledger.
    Delta(Delta<'a>),
    /// A change to an attribute.
    Attribute(AttributeRecord),
    /// A change to a row.
    Row(RowRecord<'a>),
}

impl<'a> Record<'a> {
    /// The format version that introduced its kind.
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
    pub(super) rest: &'a [u8],
}

impl<'a> Records<'a> {
    /// Pairs each record with the file position at which it ends, given the position at which the last one ends.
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
