//! Markers: valid entries that take the place of lost messages, so that a partition has no gap and a segment no corruption.
//!
//! A marker has the payload `null`, the header `comb-lost` and a transaction id of its own. The id of the lost message is
//! forgotten, so a producer can push it again.

use std::ops::Range;

use super::entry::repair::find_bound;
use super::entry::{self, Entry};
use super::headers::split_headers;
use super::id_hash;
use super::packed::Packed;
use super::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader};
use crate::types::{LogId, MessageId, Offset, PartitionId, WallTime};

const ID_PREFIX: &str = "lost:";
const PAYLOAD: &[u8] = b"\xFFH\x14\0{\"comb-lost\":\"true\"}null";

/// The marker of a message. It depends only on the arguments, so it can be made again without a read.
pub fn marker(log: LogId, partition: PartitionId, offset: Offset, time: WallTime) -> Entry<'static> {
    let transaction_id = format!("{ID_PREFIX}{partition}:{offset}");
    let hash = id_hash(log, &transaction_id);
    let random = hash.0.to_le_bytes().first_chunk().copied().unwrap_or_default();
    let id =
        MessageId(uuid::Builder::from_unix_timestamp_millis(time.0 / 1000, &random).into_uuid().as_u128());
    Entry { id, hash, transaction_id: transaction_id.into(), trace: None, producer: None, payload: PAYLOAD }
}

/// Whether a stored entry is a marker.
#[must_use]
pub fn is_marker(entry: &Entry<'_>) -> bool {
    is_marker_message(&entry.transaction_id, split_headers(entry.payload))
}

/// The same for a message whose payload is split into its headers and its document.
pub fn is_marker_message(transaction_id: &str, parts: (&[u8], &[u8])) -> bool {
    transaction_id.starts_with(ID_PREFIX) && parts == split_headers(PAYLOAD)
}

/// A valid run with what could be read of a stored one.
pub struct Repaired {
    /// The run with its header.
    pub bytes: Vec<u8>,
    /// The messages that were replaced by markers.
    pub lost: Vec<Range<Offset>>,
}

/// Repairs a run that is not bare. `run` is from the index, and `stored` is what its position holds, which may be truncated.
#[must_use]
pub fn repair_run(log: LogId, run: &RunHeader, stored: &[u8]) -> Repaired {
    // The entries of another valid run can have the same offsets, after a write that the disk has lost.
    let is_other = RunHeader::decode(stored).is_ok() && run.check_identity(stored).is_err();
    let mut rest = stored.get(RUN_HEADER_BYTES..).filter(|_| !is_other).unwrap_or_default();
    let mut repaired = Repaired { bytes: vec![0; RUN_HEADER_BYTES], lost: Vec::new() };
    let mut header = RunHeader { form: RunForm::Moved, ..*run };
    let mut next = run.base;
    if run.packing.is_packed() {
        // It has one checksum for all its messages.
        if Packed::open(run, rest).is_ok() {
            repaired.bytes.extend_from_slice(rest);
            next = run.end();
        } else {
            (header.packing, rest) = (Packing::NONE, &[]);
        }
    }
    while next < run.end() {
        if let Ok((_, size)) = Entry::decode_at(rest, run.partition, next)
            && let Some((entry, after)) = rest.split_at_checked(size)
        {
            repaired.bytes.extend_from_slice(entry);
            (rest, next) = (after, next.next());
            continue;
        }
        let (at, end) = next_valid(rest, log, run.partition, next.next()..run.end());
        let start = repaired.bytes.len();
        (next.0..end.0)
            .for_each(|it| marker(log, run.partition, Offset(it), run.created).encode(&mut repaired.bytes));
        entry::bind(repaired.bytes.get_mut(start..).unwrap_or_default(), run.partition, next);
        repaired.lost.push(next..end);
        (rest, next) = (rest.get(at..).unwrap_or_default(), end);
    }
    header.bytes = (repaired.bytes.len() - RUN_HEADER_BYTES) as u32;
    header.seal(&mut repaired.bytes);
    repaired
}

/// The position and offset of the first valid entry after the invalid one with which `bytes` begin, or else the end of
/// `offsets`. Lengths lead to it if only payloads are corrupt, which is the only way for entries of format version 1.
fn next_valid(bytes: &[u8], log: LogId, partition: PartitionId, offsets: Range<Offset>) -> (usize, Offset) {
    let mut at = 0;
    for offset in (offsets.start.0..offsets.end.0).map(Offset) {
        let Some(size) = bytes.get(at..).and_then(|rest| entry::skip(rest).ok()) else { break };
        at += size;
        if bytes.get(at..).is_some_and(|rest| Entry::decode_at(rest, partition, offset).is_ok()) {
            return (at, offset);
        }
    }
    find_bound(bytes, log, partition, &offsets).unwrap_or((bytes.len(), offsets.end))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]
mod tests {
    use super::*;
    use crate::format::run::Runs;
    use crate::types::LogTime;

    const LOG: LogId = LogId(7);
    const ENTRY_BYTES: usize = 41 + 2 + 2 + 10;

    fn stored_run(base: u64, created: u64) -> (RunHeader, Vec<u8>) {
        let mut bytes = vec![0; RUN_HEADER_BYTES];
        for number in 0..10 {
            let text = format!("m{number}");
            let (id, hash, payload) = (MessageId(number), id_hash(LOG, &text), b"1234567890");
            Entry { id, hash, transaction_id: text.into(), trace: None, producer: None, payload }
                .encode(&mut bytes);
        }
        let run = RunHeader {
            form: RunForm::Pushed,
            packing: Packing::NONE,
            partition: PartitionId(3),
            base: Offset(base),
            count: 10,
            bytes: 10 * ENTRY_BYTES as u32,
            created: WallTime(created),
            logged: LogTime(1),
        };
        run.seal(&mut bytes);
        (run, bytes)
    }

    /// The transaction ids of the repaired run, with a dash for each marker.
    fn ids(run: &RunHeader, stored: &[u8]) -> String {
        let (repaired, mut ids) = (repair_run(LOG, run, stored), String::new());
        let item = Runs::new(&repaired.bytes).next().unwrap().unwrap();
        let read = item.header.messages(item.entries, run.base, Offset(run.end().0 - 1), |offset, entry| {
            let is_lost = is_marker(entry);
            assert_eq!(is_lost, repaired.lost.iter().any(|range| range.contains(&offset)));
            ids += if is_lost { "-" } else { &entry.transaction_id[1..] };
        });
        read.unwrap();
        ids
    }

    #[test]
    fn only_the_overwritten_messages_become_markers() {
        let entry = |number: usize| RUN_HEADER_BYTES + number * ENTRY_BYTES;
        for base in [0, 5 << 32] {
            for (overwritten, expected) in [
                (0..0, "0123456789"),
                (0..10, "0123456789"),
                (0..entry(1), "-123456789"),
                (entry(3) - 1..entry(3), "01-3456789"),
                (entry(2) + 20..entry(5) + 2, "01----6789"),
                (entry(8)..entry(10), "01234567--"),
            ] {
                let (run, mut stored) = stored_run(base, 1);
                stored[overwritten].fill(0xAA);
                assert_eq!(ids(&run, &stored), expected);
            }
        }
    }

    #[test]
    fn a_truncated_run_keeps_its_start_and_another_run_gives_nothing() {
        let (run, stored) = stored_run(0, 1);
        assert_eq!(ids(&run, &stored[..RUN_HEADER_BYTES + 2 * ENTRY_BYTES + 5]), "01--------");
        assert_eq!(ids(&run, &stored_run(0, 2).1), "----------");
    }
}
