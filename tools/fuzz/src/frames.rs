//! The frames of both logs. The first byte of the input selects a part of a frame, and the rest is that part.

use comb_storage::format::entry::{self, Entry};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, MessageRef, SealBody};
use comb_storage::format::record::Record;
use comb_storage::format::run::{RUN_HEADER_BYTES, RunForm, RunHeader, RunItem, Runs};
use comb_storage::types::{FileNumber, Offset};

use crate::disk::{encode, fixtures, records, repair_crc};

const HEADER: u8 = 0;
const RUNS: u8 = 1;
const RECORDS: u8 = 2;
const REFERENCE: u8 = 3;
const SEAL: u8 = 4;

/// Whatever is decoded round-trips, and the ids of a run are those of its messages.
pub fn check(input: &[u8]) -> bool {
    let accepted = match input {
        [HEADER, bytes @ ..] => check_header(bytes),
        [RUNS, bytes @ ..] => {
            let mut body = bytes.to_vec();
            repair_runs(&mut body);
            Runs::new(&body).try_for_each(|run| check_run(&run.ok()?))
        }
        [RECORDS, bytes @ ..] => check_records(bytes),
        [REFERENCE, bytes @ ..] => MessageRef::decode_option(&mut &*bytes).ok().map(|reference| {
            let mut encoded = Vec::new();
            encoded.extend(MessageRef::encoded(reference.as_ref(), false));
            // The marker also says whether a copy follows.
            assert_eq!((encoded[0], &encoded[1..]), (bytes[0].min(1), &bytes[1..MessageRef::BYTES]));
        }),
        [SEAL, bytes @ ..] => SealBody::decode(bytes).ok().map(|seal| {
            let mut encoded = Vec::new();
            seal.encode(&mut encoded);
            assert_eq!(encoded, bytes);
        }),
        _ => None,
    };
    accepted.is_some()
}

fn check_header(bytes: &[u8]) -> Option<()> {
    let mut bytes: [u8; FRAME_HEADER_BYTES] = *bytes.first_chunk()?;
    repair_crc(&mut bytes, 8);
    let file = FileNumber(u64::from_le_bytes(*bytes[16..].first_chunk()?));
    let header = FrameHeader::decode(&bytes, file).ok()?;
    assert!(header.frame_bytes() > u64::from(header.body_bytes));
    header.encode(&mut bytes);
    assert_eq!(FrameHeader::decode(&bytes, file), Ok(header));
    Some(())
}

/// Encoding is idempotent, and a delta has exactly one encoding.
fn check_records(mut rest: &[u8]) -> Option<()> {
    while !rest.is_empty() {
        let before = rest;
        let record = Record::decode(&mut rest).ok()?;
        let encoded = encode(&record);
        assert_eq!(encode(&Record::decode(&mut &encoded[..]).unwrap()), encoded);
        if let Record::Delta(delta) = record {
            assert_eq!(encoded, before[..before.len() - rest.len()], "{delta:?}");
        }
    }
    Some(())
}

/// Repairs checksums up to the first invalid run header.
fn repair_runs(mut rest: &mut [u8]) -> Option<()> {
    loop {
        let (header, after) = rest.split_at_mut_checked(RUN_HEADER_BYTES)?;
        repair_crc(header, 4);
        let header = RunHeader::decode(header).ok()?;
        let mut entries;
        (entries, rest) = after.split_at_mut_checked(header.bytes as usize)?;
        if header.packing.is_packed() {
            repair_crc(entries, 0);
            continue;
        }
        while let Ok(length) = entry::skip(entries) {
            repair_crc(entries.split_off_mut(..length)?, 4);
        }
    }
}

fn check_run(run: &RunItem<'_>) -> Option<()> {
    let header = run.header;
    assert_eq!(RunHeader::decode(&header.encode()), Ok(header));
    let (mut listed, mut decoded) = (Vec::new(), Vec::new());
    let listing = run.ids(&mut listed);
    if header.form == RunForm::Bare {
        return listing.ok();
    }
    let last = Offset(header.end().0 - 1);
    let mut last_id = None;
    let seek = header.messages(run.entries, last, last, |_, entry| last_id = Some((entry.hash, entry.id)));
    let scan = header.messages(run.entries, header.base, last, |_, entry| {
        let mut encoded = Vec::new();
        entry.encode(&mut encoded);
        assert_eq!(&Entry::decode(&encoded).unwrap().0, entry);
        decoded.push((entry.hash, entry.id));
    });
    scan.ok().and(listing.ok())?;
    assert_eq!(decoded, listed);
    assert_eq!((seek, last_id), (Ok(()), listed.pop()));
    Some(())
}

/// The golden fixtures of each part.
pub fn seeds() -> Vec<Vec<u8>> {
    let parts = [
        (HEADER, fixtures("frame_header")),
        (RUNS, fixtures("run")),
        (RECORDS, records()),
        (REFERENCE, fixtures("message_ref")),
        (SEAL, fixtures("seal_body")),
    ];
    parts.iter().flat_map(|(part, all)| all.iter().map(|bytes| [&[*part], &bytes[..]].concat())).collect()
}
