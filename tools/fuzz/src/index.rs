//! Index files. They are mostly padding, so the input describes a valid file and edits to it: the number of runs, two
//! bytes per run (partition and shape), then four bytes per edit (block, 16-bit position, new value).

use std::io;
use std::path::Path;

use bytes::Bytes;
use comb_storage::format::BLOCK_BYTES;
use comb_storage::format::index::{Builder, RunRow};
use comb_storage::format::run::Packing;
use comb_storage::io::{AlignedBuf, FsFile, ReadAt};
use comb_storage::log::{IndexError, Sealed};
use comb_storage::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

use crate::disk::{LOG, located_hash, repair_crc};

const SEGMENT: FileNumber = FileNumber(3);
/// More rows than fit in one page.
const MAX_RUNS: u8 = 90;

type Run = (RunRow, Vec<(IdHash, MessageId)>);

/// A valid file returns what was written. After the edits, a lookup fails or returns rows that match the request.
pub fn check(input: &[u8]) -> bool {
    let Some((count, rest)) = input.split_first() else { return false };
    let Some((shapes, edits)) = rest.split_at_checked(2 * usize::from(*count.min(&MAX_RUNS))) else {
        return false;
    };
    let runs = runs(shapes.as_chunks().0);
    let mut builder = Builder::new(LOG, SEGMENT);
    runs.iter().for_each(|(row, ids)| builder.push_run(*row, ids));
    let mut file = Vec::new();
    builder.finish(|block| io::Write::write_all(&mut file, block)).unwrap();
    if edits.is_empty() {
        check_valid(&open(file).unwrap(), &runs);
        return true;
    }
    edit(&mut file, edits.as_chunks().0);
    open(file).is_ok_and(|index| check_edited(&index, &runs))
}

fn runs(shapes: &[[u8; 2]]) -> Vec<Run> {
    let (mut next_offsets, mut messages) = ([0; 256], 0);
    let mut runs = Vec::new();
    for (number, &[partition, shape]) in (1_u32..).zip(shapes) {
        let (count, gap, bare) = (u32::from(shape & 7) + 1, shape & 8 != 0, shape & 16 != 0);
        let next = &mut next_offsets[usize::from(partition)];
        let row = RunRow {
            partition: PartitionId(partition.into()),
            base: Offset(*next + u64::from(gap)),
            count,
            bytes: count * 64,
            created: WallTime(number.into()),
            logged: LogTime(number.into()),
            position: number * 4096,
            first_id: messages,
            bare,
            packing: Packing::NONE,
        };
        *next = row.base.0 + u64::from(count);
        messages += count;
        runs.push((
            row,
            (row.first_id..messages).map(|id| (IdHash(id.into()), MessageId(id.into()))).collect(),
        ));
    }
    runs
}

fn edit(file: &mut [u8], edits: &[[u8; 4]]) {
    let (blocks, _) = file.as_chunks_mut::<BLOCK_BYTES>();
    for &[block, low, high, value] in edits {
        let position = usize::from(u16::from_le_bytes([low, high])) % BLOCK_BYTES;
        blocks[usize::from(block) % blocks.len()][position] = value;
    }
    repair_crc(&mut blocks[0], 8);
    for (number, page) in (0_u32..).zip(&mut blocks[1..]) {
        let (rows, hash) = page.split_last_chunk_mut().unwrap();
        *hash = located_hash(SEGMENT.0, &number.to_le_bytes(), rows);
    }
}

/// A lookup decodes whole pages, so only the first and the last run are looked up.
fn probes(runs: &[Run]) -> impl Iterator<Item = &Run> {
    runs.first().into_iter().chain(runs.last())
}

fn check_valid(index: &Sealed<File>, runs: &[Run]) {
    let mut contents = Vec::new();
    index.contents(&mut |row, ids| contents.push((row, ids.to_vec()))).unwrap();
    assert_eq!(contents, runs);
    for (row, ids) in probes(runs) {
        let (hash, id) = ids[0];
        assert_eq!(index.find(row.partition, hash).unwrap(), [(row.base, id, row.logged)]);
        let span = index.span(row.partition, row.base).unwrap();
        let found = span.map(|span| index.runs(&span, row.base, 1).unwrap());
        assert_eq!(found, (!row.bare).then(|| vec![*row]));
    }
}

fn check_edited(index: &Sealed<File>, runs: &[Run]) -> bool {
    let mut results = vec![
        index.spans(&mut |span| assert!(span.base < span.end)),
        index.each_run(&mut |row| assert!(row.count > 0)),
        index.contents(&mut |row, ids| assert_eq!(row.count as usize, ids.len())),
        index.keys(&mut |_| ()),
        index.filter().map(drop),
    ];
    for (row, ids) in probes(runs) {
        results.push(index.find(row.partition, ids[0].0).map(drop));
        results.push(check_lookup(index, row));
    }
    results.iter().all(Result::is_ok)
}

fn check_lookup(index: &Sealed<File>, wanted: &RunRow) -> Result<(), IndexError> {
    let Some(span) = index.span(wanted.partition, wanted.base)? else { return Ok(()) };
    let by_time = index.first_created(&span, wanted.created)?;
    assert!(by_time.is_none_or(|row| row.created >= wanted.created));
    for row in index.runs(&span, wanted.base, u32::MAX)?.into_iter().chain(by_time) {
        assert!(row.partition == wanted.partition && (span.base..span.end).contains(&row.base) && !row.bare);
    }
    Ok(())
}

/// Valid files of one and several pages per section, and a harmless edit in each block of the small one.
pub fn seeds() -> Vec<Vec<u8>> {
    let small = vec![4, 1, 1, 2, 16, 1, 0, 1, 9];
    let large = [MAX_RUNS].into_iter().chain((0..MAX_RUNS).flat_map(|run| [run % 3, run % 9])).collect();
    let edited = (0..6).map(|block| [&small[..], &[block, 7, 0, 0]].concat());
    edited.chain([small.clone(), large]).collect()
}

fn open(file: Vec<u8>) -> Result<Sealed<File>, IndexError> {
    Sealed::open(File(file.into()), LOG, SEGMENT)
}

/// Panics on a write, or on a read outside the file.
pub(crate) struct File(pub(crate) Bytes);

impl ReadAt for File {
    fn read_at(&self, position: u64, length: usize) -> io::Result<Bytes> {
        Ok(self.0.slice(position as usize..).slice(..length))
    }

    fn path(&self) -> &Path {
        Path::new("index")
    }
}

impl FsFile for File {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn write_at(&self, position: u64, _: &AlignedBuf) -> io::Result<()> {
        panic!("a lookup wrote at {position}")
    }

    fn sync_data(&self) -> io::Result<()> {
        panic!("a lookup called fsync")
    }
}
