//! Partition tables, built as `docs/internals/FORMAT.md` describes them. The first byte of the input says whether the rest is a
//! block of rows, the block index or a manifest. Checksums are added.

use comb_broker::state::TableFiles;
use comb_storage::engine::Layout;
use comb_storage::format::record::Record;
use comb_storage::format::table::reencode_manifest;
use comb_storage::io::sim::{Faults, SimDisk};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs as _, FsFile as _, OpenMode};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::disk::encode;

const NUMBER: u64 = 1_000_000_000_000_007;

/// Partition 5, named `eu`, of queue 1, with offsets 0 to 2 in segment 1.
const ROWS: &[u8] = b"\x05\x10\x02eu\x09\x01\x03\x00\x00\x07\x01\x01\x00\x03\x00\x00\x65";

/// The index of one block of rows.
fn index_of(rows: &[u8]) -> Vec<u8> {
    let (mut index, mut size) = (vec![0, 1, 0, 0, 5], rows.len() + 8);
    while size >= 128 {
        index.push(size as u8 | 128);
        size >>= 7;
    }
    index.push(size as u8);
    index
}

fn file(rows: &[u8], index: &[u8]) -> Vec<u8> {
    let add = |file: &mut Vec<u8>, contents: &[u8]| {
        let seed = xxh3_64_with_seed(&(file.len() as u64).to_le_bytes(), NUMBER);
        file.extend([contents, &xxh3_64_with_seed(contents, seed).to_le_bytes()].concat());
        (file.len() as u64).to_le_bytes()
    };
    let mut file = Vec::new();
    let footer = [*b"CbTable1", add(&mut file, rows), add(&mut file, index)].concat();
    file.resize((file.len() + 32).next_multiple_of(BLOCK_BYTES) - 32, 0);
    add(&mut file, &footer);
    file
}

/// The number of invalid copies, and the encoded records that can be read.
fn read(copies: [&[u8]; 2]) -> (usize, Vec<Vec<u8>>) {
    let (fs, layout) = (SimDisk::new(1, Faults::none()).fs(), Layout::new("/data".as_ref()));
    layout.create(&fs).unwrap();
    for (bytes, extension) in copies.into_iter().zip(["tab", "copy"]) {
        let path = layout.root().join(format!("checkpoints/{NUMBER}.{extension}"));
        let file = fs.open(&path, OpenMode::Create).unwrap();
        file.write_at(0, &AlignedBuf::from(bytes)).and_then(|()| file.sync_data()).unwrap();
    }
    let (table, mut records) = (TableFiles::present(&fs, &layout).unwrap().remove(0), Vec::new());
    let Ok(()) = table.each_record(|record| {
        records.push(encode(record));
        Ok::<(), std::convert::Infallible>(())
    });
    let invalid = table.check(&fs).len();
    assert!(invalid == 2 || table.is_complete());
    (invalid, records)
}

/// What is accepted round-trips.
pub fn check(input: &[u8]) -> bool {
    let file = match input.split_first() {
        Some((0, rows)) => file(rows, &index_of(rows)),
        Some((1, index)) => file(ROWS, index),
        Some((_, manifest)) => {
            let encoded = reencode_manifest(manifest);
            return encoded.inspect(|it| assert_eq!(reencode_manifest(it).as_ref(), Some(it))).is_some();
        }
        None => return false,
    };
    let (invalid, records) = read([&file, &file]);
    let round_trips = |bytes: &Vec<u8>| {
        Record::decode(&mut &bytes[..]).inspect(|record| assert_eq!(encode(record), *bytes)).is_ok()
    };
    invalid == 0 && !records.is_empty() && records.iter().all(round_trips)
}

/// One input of each kind.
pub fn seeds() -> Vec<Vec<u8>> {
    // A seed and one queue. Its summary has three messages in segment 1.
    let empty_set = [8, 0, 0, 0, 0, 0, 0, 0, 0];
    let manifest = [&[2, 9, 1, 1][..], &empty_set.repeat(3), &[0, 0, 1, 1, 3, 0]].concat();
    vec![[&[0], ROWS].concat(), [vec![1], index_of(ROWS)].concat(), manifest]
}

#[cfg(test)]
mod tests {
    use comb_storage::format::delta::Delta;

    use super::*;

    #[test]
    fn the_documented_layout_is_read_and_every_byte_is_checked() {
        let valid = file(ROWS, &index_of(ROWS));
        let (invalid, records) = read([&valid, &valid]);
        let Ok(Record::Delta(Delta::Partition(def))) = Record::decode(&mut &records[0][..]) else {
            panic!("no partition")
        };
        assert_eq!((invalid, def.partition.0, def.name, def.queue.0, def.next.0), (0, 5, "eu", 1, 3));
        for at in 0..valid.len() {
            let mut corrupt = valid.clone();
            corrupt[at] ^= 1 << (at % 8);
            assert_eq!(read([&corrupt, &valid]), (1, records.clone()), "byte {at}");
            // Rows do not depend on the index or the footer.
            let left = if at < ROWS.len() + 8 { Vec::new() } else { records.clone() };
            assert_eq!(read([&corrupt, &corrupt]), (2, left), "byte {at}");
        }
    }
}
