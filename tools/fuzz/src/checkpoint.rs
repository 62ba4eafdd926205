//! Checkpoint files. The input is the fields of the file header and then the chunks, both without padding.

use comb_storage::format::checkpoint::{CHUNK_HEADER_BYTES, CheckpointInfo, Decoder, Encoder};
use comb_storage::format::record::Records;
use comb_storage::format::{BLOCK_BYTES, DecodeError};
use comb_storage::types::{Epoch, FileNumber, LogTime, Seq, WallTime};

use crate::disk::{LOG, encode, length_at, located_hash, records, repair_crc};

const SEQ: Seq = Seq(9);
const HEADER_FIELDS_BYTES: usize = 80;

/// The decoder never reads outside the file, and an accepted checkpoint round-trips.
pub fn check(input: &[u8]) -> bool {
    let Some((header, chunks)) = input.split_at_checked(HEADER_FIELDS_BYTES) else { return false };
    let mut file = vec![0; BLOCK_BYTES + chunks.len().next_multiple_of(BLOCK_BYTES)];
    file[..header.len()].copy_from_slice(header);
    repair_crc(&mut file[..BLOCK_BYTES], 8);
    file[BLOCK_BYTES..][..chunks.len()].copy_from_slice(chunks);
    repair_chunks(&mut file[BLOCK_BYTES..]);

    let Ok((info, records)) = read(&file) else { return false };
    assert_eq!(read(&write(info, &records)), Ok((info, records)));
    true
}

fn repair_chunks(mut rest: &mut [u8]) -> Option<()> {
    while rest.starts_with(b"Cb") {
        let header = rest.split_off_mut(..CHUNK_HEADER_BYTES)?;
        let contents = rest.split_off_mut(..length_at(header, 4)?)?;
        let (fields, hash) = header.split_last_chunk_mut()?;
        *hash = located_hash(SEQ.0, fields, contents);
    }
    Some(())
}

fn read(file: &[u8]) -> Result<(CheckpointInfo, Vec<u8>), DecodeError> {
    let read_at = |position: u64, length: usize| Ok::<_, DecodeError>(&file[position as usize..][..length]);
    let mut decoder = Decoder::new(read_at, file.len() as u64, LOG, SEQ)?;
    let mut records = Vec::new();
    decoder.for_each_record(|record| {
        records.extend(encode(record));
        Ok(())
    })?;
    Ok((*decoder.info(), records))
}

fn write(info: CheckpointInfo, records: &[u8]) -> Vec<u8> {
    let mut encoder = Encoder::new(LOG, SEQ);
    Records::new(records).for_each(|record| encoder.push_record(&record.unwrap()));
    let ending = encoder.finish(info, Epoch(1));
    [ending.header, ending.bytes].concat()
}

/// A checkpoint for each kind of record.
pub fn seeds() -> Vec<Vec<u8>> {
    let info = CheckpointInfo {
        seq: SEQ,
        until: Seq(20),
        records: 0,
        log_time: LogTime(1_000),
        last_stamp: WallTime(2_000),
        cursor_file: 1,
        segment: FileNumber(1),
        segment_position: 8192,
    };
    let seed = |record: &Vec<u8>| {
        let file = write(info, record);
        let last = file.iter().rposition(|byte| *byte != 0).unwrap();
        [&file[..HEADER_FIELDS_BYTES], &file[BLOCK_BYTES..=last]].concat()
    };
    records().iter().map(seed).collect()
}
