//! The row of one partition in a table: its definition, its spans, and the records of its cursors and attributes.

use smallvec::SmallVec;

use super::summary::Pairs;
use crate::format::DecodeError;
use crate::format::delta::PartitionDef;
use crate::format::field::Field;
use crate::format::record::{Record, Records};
use crate::format::wire::{FieldReader, put_varint, put_varint_text, unzigzag, zigzag};
use crate::types::{FileNumber, LogTime, Offset, PartitionId, QueueId, WallTime};

/// The byte that precedes each `Pairs` in a row. No record has this kind, so it cannot be mistaken for a record.
const LETTERS_TAG: u8 = 0;

/// Consecutive messages of a partition in one segment. `bytes` is their size, if it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredSpan {
    pub segment: FileNumber,
    pub base: Offset,
    pub end: Offset,
    pub first_created: WallTime,
    pub last_logged: LogTime,
    pub bytes: Option<u64>,
}

impl StoredSpan {
    /// Appends the span. Its two times are stored as differences from those in `near`, which keeps the varints short.
    pub(super) fn encode(&self, near: (WallTime, LogTime), out: &mut Vec<u8>) {
        let (created, logged) =
            (zigzag(near.0.0, self.first_created.0), zigzag(near.1.0, self.last_logged.0));
        let bytes = self.bytes.map_or(0, |bytes| bytes + 1);
        for number in [self.segment.0, self.base.0, self.end.0 - self.base.0, created, logged, bytes] {
            put_varint(out, number);
        }
    }

    pub(super) fn decode(
        near: (WallTime, LogTime),
        reader: &mut FieldReader<'_>,
    ) -> Result<StoredSpan, DecodeError> {
        let (segment, base, count) =
            (reader.varint32("segment")?, reader.varint()?, reader.varint32("messages")?);
        Ok(StoredSpan {
            segment: FileNumber(segment.into()),
            base: Offset(base),
            end: Offset(base.checked_add(count.into()).ok_or_else(|| reader.field("first offset", base))?),
            first_created: WallTime(unzigzag(near.0.0, reader.varint()?)),
            last_logged: LogTime(unzigzag(near.1.0, reader.varint()?)),
            bytes: reader.varint()?.checked_sub(1),
        })
    }
}

/// The decoded row of a partition. Internal partitions are never stored in a table.
#[derive(Debug)]
pub struct PartitionRow<'a> {
    pub def: PartitionDef<'a>,
    pub spans: SmallVec<[StoredSpan; 2]>,
    /// The partition's dead letters that were in tables when the row was written.
    pub letters: Vec<Pairs>,
    pub records: SmallVec<[Record<'a>; 1]>,
}

impl<'a> PartitionRow<'a> {
    /// Appends the first part of a row: the definition and the spans. The caller appends the dead letters and the
    /// records.
    pub fn begin(
        def: &PartitionDef<'_>,
        spans: impl ExactSizeIterator<Item = StoredSpan>,
        out: &mut Vec<u8>,
    ) {
        put_varint_text(out, def.name);
        let last_created = zigzag(def.created.0, def.last_created.0);
        for number in [def.created.0, def.queue.0, def.next.0, def.start.0, last_created, def.last_logged.0] {
            put_varint(out, number);
        }
        put_varint(out, spans.len() as u64);
        spans.for_each(|span| span.encode((def.last_created, def.last_logged), out));
    }

    /// Appends the references to a partition's stored dead letters. Call this after `begin` and before the records.
    pub fn put_letters(letters: &[Pairs], out: &mut Vec<u8>) {
        for pairs in letters {
            out.push(LETTERS_TAG);
            pairs.put(out);
        }
    }

    pub fn decode(partition: PartitionId, bytes: &'a [u8]) -> Result<PartitionRow<'a>, DecodeError> {
        let mut reader = FieldReader::new("stored partition", bytes);
        let (name, created) = (reader.varint_text("name")?, reader.varint()?);
        let def = PartitionDef {
            partition,
            name,
            created: WallTime(created),
            queue: QueueId(reader.varint()?),
            next: Offset(reader.varint()?),
            start: Offset(reader.varint()?),
            last_created: WallTime(unzigzag(created, reader.varint()?)),
            last_logged: LogTime(reader.varint()?),
            dead_letters_of: None,
            lane_of: None,
        };
        let (count, near) = (reader.varint_len()?, (def.last_created, def.last_logged));
        let spans = (0..count).map(|_| StoredSpan::decode(near, &mut reader)).collect::<Result<_, _>>()?;
        let mut letters = Vec::new();
        while reader.rest().first() == Some(&LETTERS_TAG) {
            reader.u8()?;
            letters.push(Pairs::get(&mut reader)?);
        }
        Ok(PartitionRow {
            def,
            spans,
            letters,
            records: Records::new(reader.rest()).collect::<Result<_, _>>()?,
        })
    }
}
