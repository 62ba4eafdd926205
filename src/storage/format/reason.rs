//! Splits long dead-letter reasons between memory and disk.
//!
//! A *reason* is the error text of a dead letter. Of a long reason only a prefix stays in memory, and the whole text is
//! read from its record when it is needed. The reason is the last field of that record, so it ends where the record
//! ends.

use xxhash_rust::xxh3::xxh3_128;

use super::delta::{DeadLetterDef, Delta, kind};
use super::record::Record;
use super::wire::FieldReader;
use crate::types::DeadLetterId;

/// A reason of at most this size stays in memory whole, because a prefix and a disk location would take about as much
/// space.
const SHORT_BYTES: usize = 256;

/// The number of characters of a long reason that stay in memory.
pub const PREFIX_CHARACTERS: usize = 200;

/// The text that is appended to the prefix of a reason that cannot be read from disk.
const UNREADABLE_NOTE: &str = " [the rest of this reason is unreadable; see the daemon's log]";

/// Hashes a reason. The hash identifies the reason, and verifies it when it is read from disk.
pub fn hash(text: &[u8]) -> u128 {
    xxh3_128(text)
}

/// Returns the part of a long reason that stays in memory, or `None` if the reason is short enough to stay whole.
pub fn prefix(text: &str) -> Option<&str> {
    if text.len() <= SHORT_BYTES {
        return None;
    }
    text.get(..text.char_indices().nth(PREFIX_CHARACTERS)?.0)
}

/// Returns the text to show for an unreadable reason, of which only the prefix is known.
pub fn placeholder(prefix: &str) -> String {
    [prefix, UNREADABLE_NOTE].concat()
}

/// The dead letter that a record defines, if its reason is long.
pub(crate) fn long_in<'a>(record: &'a Record<'a>) -> Option<&'a DeadLetterDef<'a>> {
    match record {
        Record::Delta(Delta::DeadLetter(def)) if prefix(def.error).is_some() => Some(def),
        _ => None,
    }
}

/// Finds the dead letters with a long reason in valid encoded records. Returns their ids, each with the position in
/// `records` at which its reason ends. Other records are skipped without being decoded.
pub(crate) fn long_ends(records: &[u8]) -> Vec<(DeadLetterId, u64)> {
    let (mut reader, mut ends) = (FieldReader::new("record", records), Vec::new());
    while reader.rest().len() > SHORT_BYTES {
        let mut encoded = reader.rest();
        let (Ok(kind), Ok(length)) = (reader.u8(), reader.varint_len()) else { break };
        if reader.bytes(length).is_err() {
            break;
        }
        if kind == kind::DEAD_LETTER
            && let Ok(record) = Record::decode(&mut encoded)
            && let Some(def) = long_in(&record)
        {
            ends.push((def.id, (records.len() - encoded.len()) as u64));
        }
    }
    ends
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]
mod tests {
    use super::*;
    use crate::types::{GroupId, Offset, PartitionId, WallTime};

    #[test]
    fn a_prefix_has_200_characters_and_short_reasons_have_none() {
        assert_eq!(prefix(&"a".repeat(256)), None);
        assert_eq!(prefix(&"a".repeat(257)), Some(&*"a".repeat(200)));
        assert_eq!(prefix(&"語".repeat(200)), None);
        assert_eq!(prefix(&"語".repeat(201)), Some(&*"語".repeat(200)));
    }

    #[test]
    fn a_long_reason_ends_where_its_record_ends() {
        let reasons = ["x".repeat(257), "short".to_owned(), "é".repeat(4096), "y".repeat(300)];
        let mut records = Vec::new();
        for (id, error) in (0..).zip(&reasons) {
            Delta::DeadLetterRemoved(DeadLetterId(9)).encode(&mut records);
            Delta::DeadLetter(DeadLetterDef {
                id: DeadLetterId(id),
                partition: PartitionId(1),
                group: GroupId(1),
                offset: Offset(0),
                copy_partition: PartitionId(2),
                copy_offset: Offset(0),
                retries_used: 0,
                error,
                created: WallTime(1),
                failed: WallTime(2),
            })
            .encode(&mut records);
        }
        let ends = long_ends(&records);
        assert_eq!(ends.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), [0, 2, 3]);
        for (id, end) in ends {
            let reason = &reasons[usize::try_from(id.0).unwrap()];
            assert!(records[..usize::try_from(end).unwrap()].ends_with(reason.as_bytes()));
        }
    }
}
