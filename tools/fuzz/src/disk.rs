//! Seeds and checksum repair for the on-disk formats of `docs/internals/FORMAT.md`.

use std::path::Path;

use comb_storage::format::record::Record;
use comb_storage::types::LogId;
use testkit::fixtures::{children, parse_hex};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) const LOG: LogId = LogId(7);

/// The golden fixtures of all format versions whose names start with `prefix`.
pub(crate) fn fixtures(prefix: &str) -> Vec<Vec<u8>> {
    let versions = children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/format"));
    let mut paths: Vec<_> = versions.iter().flat_map(|version| children(version)).collect();
    paths.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with(prefix));
    paths.sort();
    assert!(!paths.is_empty(), "no fixture starts with {prefix}");
    paths.iter().map(|path| parse_hex(&std::fs::read_to_string(path).unwrap())).collect()
}

/// Encoded records of the cursor log.
pub(crate) fn records() -> Vec<Vec<u8>> {
    let row = b"\x3c\x16\x01\x02\x01\0k\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0v".to_vec();
    [fixtures("delta_"), fixtures("ledger_"), vec![row], (64..128).filter_map(attribute).collect()].concat()
}

/// A record that sets an attribute of this kind to a run of ones, or else removes it. `None` if the kind is unused.
fn attribute(kind: u8) -> Option<Vec<u8>> {
    let set = |length: u8| [vec![kind, 4 + length, 0, 0, 0, 1], vec![1; length.into()]].concat();
    let remove = vec![kind, 4, 0, 0, 0, 0];
    (0..64).rev().map(set).chain([remove]).find(|bytes| Record::decode(&mut &bytes[..]).is_ok())
}

pub(crate) fn encode(record: &Record<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    bytes
}

pub(crate) fn length_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

/// Stores at `at` the CRC-32 of all other bytes.
pub(crate) fn repair_crc(bytes: &mut [u8], at: usize) {
    if let Some(after) = bytes.get(at + 4..) {
        let crc = crc32fast::hash(&[&bytes[..at], after].concat());
        bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

/// The hash of an index page or a checkpoint chunk, which is seeded with its file and its location in the file.
pub(crate) fn located_hash(file: u64, location: &[u8], contents: &[u8]) -> [u8; 8] {
    let seed = xxh3_64(&[&LOG.0.to_le_bytes()[..], &file.to_le_bytes(), location].concat());
    xxh3_64_with_seed(contents, seed).to_le_bytes()
}
