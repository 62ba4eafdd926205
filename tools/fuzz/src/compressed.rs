//! Compressed segments and index files. The input is two edits of three bytes (16-bit position, bits to flip), the size
//! of the dictionary, the dictionary, and the slices of a block. The file holds that block twice, with valid checksums.

use comb_storage::format::BLOCK_BYTES;
use comb_storage::io::{FsFile, ReadAt};
use comb_storage::log::Content;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::disk::repair_crc;
use crate::index::File;

const ORIGINAL_HEADER: [u8; 128] = [7; 128];

/// Reads stay inside the file and return the requested size. A part of a valid file reads the same as in the whole.
pub fn check(input: &[u8]) -> bool {
    let Some((&[a, b, c, d, e, f, size], rest)) = input.split_first_chunk() else { return false };
    let Some((dictionary, slices)) = rest.split_at_checked(size.into()) else { return false };
    let file = build(dictionary, slices, [[a, b, c], [d, e, f]]);
    let Ok(content) = Content::new(File(file.into())) else { return false };
    let is_intact = content.check_redundancy().unwrap().is_none();
    let bytes = (content.bytes().unwrap() as usize).min(1 << 16);
    let whole = content.read_at(0, bytes).unwrap();
    let is_valid = content.is_compressed()
        && is_intact
        && !whole.ends_with(&[0xFF])
        && whole.get(BLOCK_BYTES) != Some(&0xFF);
    for position in (0..bytes).step_by(1021) {
        let length = 1500.min(bytes - position);
        let part = content.read_at(position as u64, length).unwrap();
        assert_eq!(part.len(), length);
        assert!(!is_valid || part == whole[position..][..length], "{length} bytes at {position}");
    }
    is_valid
}

fn numbers<const N: usize>(numbers: [usize; N]) -> Vec<u8> {
    numbers.into_iter().flat_map(|number| (number as u32).to_le_bytes()).collect()
}

/// The first edit applies to the header's fields and the table before they are hashed, and the second to the result.
fn build(dictionary: &[u8], slices: &[u8], edits: [[u8; 3]; 2]) -> Vec<u8> {
    let edit = |bytes: &mut [u8], [low, high, bits]: [u8; 3]| {
        bytes[usize::from(u16::from_le_bytes([low, high])) % bytes.len()] ^= bits;
    };
    let (mut file, mut table) = ([&[0; BLOCK_BYTES], dictionary].concat(), Vec::new());
    for start in [BLOCK_BYTES, 2 * BLOCK_BYTES] {
        let block = [&numbers([16 + slices.len(), start + BLOCK_BYTES]), slices].concat();
        file.extend((xxh3_64_with_seed(&ORIGINAL_HEADER, start as u64) ^ xxh3_64(&block)).to_le_bytes());
        file.extend(block);
        table.extend(numbers([start + BLOCK_BYTES, file.len()]));
    }
    let mut edited = [numbers([3 * BLOCK_BYTES, dictionary.len(), 2, file.len()]), table].concat();
    edit(&mut edited, edits[0]);
    let (fields, table) = edited.split_at(16);
    let hashes = [dictionary, table].map(|part| xxh3_64(part).to_le_bytes()).concat();
    let mut header = [b"CbZs\x04\0\x06\0\0\0\0\0", fields, &hashes, &ORIGINAL_HEADER].concat();
    header.resize(BLOCK_BYTES, 0);
    repair_crc(&mut header, 8);
    file[..BLOCK_BYTES].copy_from_slice(&header);
    for part in [table, dictionary, &header] {
        file.extend(part);
        file.resize(file.len().next_multiple_of(BLOCK_BYTES), 0);
    }
    edit(&mut file, edits[1]);
    file
}

/// A slice of each encoding, with and without a dictionary.
pub fn seeds() -> Vec<Vec<u8>> {
    let verbatim = b"\x05\x0cabc".as_slice();
    let zstd = b"\x0b\x19\x20\x08\x43\0\0z".as_slice();
    let columns = b"\xf0\x1f\x22\x02\x03\x02r1123".as_slice();
    let run = [b"R\x08".as_slice(), &[0; 38], &numbers([1, 43, 35]), &[0; 37], b"{}"].concat();
    // A slice of 4096 bytes whose zstd frame has these 91 in a raw block.
    let run = [b"\0\x80\x20\x81\x03\x20\x5b\xd9\x02\0".as_slice(), &run].concat();
    let mixed = [b"\0".as_slice(), b"\x0adictionary"]
        .map(|dictionary| [dictionary, verbatim, zstd, columns].concat());
    mixed.iter().chain([&run]).map(|seed| [&[0; 6], seed.as_slice()].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_follows_the_specification_has_the_specified_content() {
        let content = Content::new(File(build(b"", &seeds()[0][7..], [[0; 3]; 2]).into())).unwrap();
        assert_eq!(content.read_at(127, 2).unwrap(), [7, 0].as_slice());
        assert_eq!(content.read_at(8191, 24).unwrap(), b"\0abc\0\0zzzzzzzz\0\0\0r1r2r3\0".as_slice());
    }

    #[test]
    fn derived_fields_that_are_stored_as_zeros_are_valid() {
        let content = Content::new(File(build(b"", &seeds()[2][7..], [[0; 3]; 2]).into())).unwrap();
        let bytes = content.read_at(4096, 91).unwrap();
        let run = comb_storage::format::run::RunHeader::decode(&bytes).unwrap();
        let log = comb_storage::types::LogId(u128::from_le_bytes([7; 16]));
        run.messages(&bytes[48..], run.base, run.base, |_, entry| {
            assert_eq!(entry.hash, comb_storage::format::id_hash(log, &entry.transaction_id))
        })
        .unwrap();
    }
}
