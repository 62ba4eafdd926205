//! The stubs of offloaded files. The input is the header's fields; its size and checksum are added.

use comb_cluster::archive::reencode_stub;
use comb_storage::format::BLOCK_BYTES;
use xxhash_rust::xxh3::xxh3_64;

/// A zstd frame of one byte, which follows the header.
const FRAME: &[u8] = b"\x28\xb5\x2f\xfd\x20\x01\x09\x00\x00x";

/// An accepted stub round-trips.
pub fn check(input: &[u8]) -> bool {
    let size = (input.len() as u32 + 16).to_le_bytes();
    let mut file = [b"CbRm", &size[..], &xxh3_64(input).to_le_bytes(), input, FRAME].concat();
    file.resize(file.len().next_multiple_of(BLOCK_BYTES), 0);
    let Some(encoded) = reencode_stub(&file) else { return false };
    assert_eq!(reencode_stub(&encoded), Some(encoded));
    true
}

/// A stub with one chunk in each file, and one excerpt.
pub fn seeds() -> Vec<Vec<u8>> {
    let stored = [&[100, 50][..], &[7; 8], &[0, 100, 1]].concat();
    let excerpt = [&[0, 1, FRAME.len() as u8][..], &xxh3_64(FRAME).to_le_bytes()].concat();
    vec![[&[4, 0, 1][..], &[9; 40], b"\x08/archive", &stored, &stored, &excerpt].concat()]
}
