//! Reads the runs of one response together.
//!
//! The runs of a backlog over many partitions are small and scattered over many segments. They are sorted into log order
//! and neighbours are merged. A first pass takes what the page cache holds and starts device reads for the rest, so that
//! the second pass waits for all of them in parallel.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use comb_broker::protocol::{Piece, Source};
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::io::{ReadAt, Unavailable};

use super::is_inflated;

/// Runs that are at most this far apart are read together: a system call costs as much as copying this many bytes.
const GAP_BYTES: u64 = 4 << 10;

/// Maximum size of a merged read. Larger runs are left to the caller, which may need only a part of them.
const EXTENT_BYTES: u64 = 128 << 10;

/// A run to read, with its header.
struct Wanted<'a> {
    file: &'a Arc<dyn ReadAt>,
    range: Range<u64>,
    piece: usize,
}

impl Wanted<'_> {
    fn file_id(&self) -> usize {
        Arc::as_ptr(self.file).addr()
    }
}

/// The runs that were read, packed without the gaps between them.
pub(super) struct Batch {
    pub bytes: Bytes,
    /// For each piece, where its run is in `bytes`.
    pub places: Vec<Option<Range<usize>>>,
}

impl Batch {
    /// Reads the small runs of the pieces that are in files. Errors are not reported: the caller reads a missing run by
    /// itself, so that the right one is blamed.
    pub(super) fn read(pieces: &[Piece]) -> Batch {
        let mut wanted: Vec<Wanted<'_>> = pieces.iter().enumerate().filter_map(wanted).collect();
        if wanted.len() < 2 {
            return Batch { bytes: Bytes::new(), places: Vec::new() };
        }
        wanted.sort_unstable_by_key(|run| (run.file_id(), run.range.start));
        let total: u64 = wanted.iter().map(|run| run.range.end - run.range.start).sum();
        let (mut packed, mut places) = (Vec::with_capacity(total as usize), vec![None; pieces.len()]);
        let mut keep = |runs: &[Wanted<'_>], start: u64, extent: &[u8]| {
            for run in runs {
                let bytes = extent.get((run.range.start - start) as usize..(run.range.end - start) as usize);
                if let Some((bytes, place)) = bytes.zip(places.get_mut(run.piece)) {
                    *place = Some(packed.len()..packed.len() + bytes.len());
                    packed.extend_from_slice(bytes);
                }
            }
        };
        let (mut scratch, mut uncached) = (Vec::new(), Vec::new());
        for runs in wanted.chunk_by(|one, other| one.file_id() == other.file_id()) {
            let Some(Wanted { file, .. }) = runs.first() else { continue };
            file.with_cache(&mut |read_cached| {
                for (range, runs) in extents(runs) {
                    scratch.resize((range.end - range.start) as usize, 0);
                    match read_cached(range.start, &mut scratch) {
                        true => keep(runs, range.start, &scratch),
                        false => uncached.push((file, range, runs)),
                    }
                }
            });
        }
        for (file, range, runs) in uncached {
            match file.read_at(range.start, (range.end - range.start) as usize) {
                Ok(extent) => keep(runs, range.start, &extent),
                Err(error) if Unavailable::of(&error).is_some() => break,
                Err(_) => {}
            }
        }
        Batch { bytes: packed.into(), places }
    }

    /// The run of a piece with its header, if it was read.
    pub(super) fn run(&self, piece: usize) -> Option<Bytes> {
        Some(self.bytes.slice(self.places.get(piece)?.clone()?))
    }
}

fn wanted((index, piece): (usize, &Piece)) -> Option<Wanted<'_>> {
    let Source::File { file, position, bytes } = &piece.source else { return None };
    let range = position - RUN_HEADER_BYTES as u64..position + u64::from(*bytes);
    let is_wanted = range.end - range.start <= EXTENT_BYTES && !is_inflated(piece);
    is_wanted.then_some(Wanted { file, range, piece: index })
}

/// Merges the sorted runs of one file into ranges that are read with one system call.
fn extents<'a, 'b>(mut runs: &'a [Wanted<'b>]) -> impl Iterator<Item = (Range<u64>, &'a [Wanted<'b>])> {
    std::iter::from_fn(move || {
        let mut range = runs.first()?.range.clone();
        let gap_bytes = if runs.first()?.file.decompresses() { 0 } else { GAP_BYTES };
        let mut count = 1;
        while let Some(Wanted { range: next, .. }) = runs.get(count)
            && next.start <= range.end + gap_bytes
            && next.end - range.start <= EXTENT_BYTES
        {
            range.end = range.end.max(next.end);
            count += 1;
        }
        Some((range, runs.split_off(..count)?))
    })
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use comb_storage::format::run::{Packing, RunForm, RunHeader};
    use comb_storage::types::{LogTime, Offset, PartitionId, WallTime};

    use super::*;

    /// A file of one megabyte whose bytes depend on its number and their position. It counts reads.
    struct Pattern(u64, AtomicUsize);

    impl ReadAt for Pattern {
        fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
            self.1.fetch_add(1, Ordering::Relaxed);
            if position >= 1 << 20 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok((position..).take(bytes).map(|at| (at % 251 + self.0) as u8).collect())
        }

        fn path(&self) -> &Path {
            Path::new("pattern")
        }
    }

    fn piece((file, position): (&Arc<Pattern>, u64)) -> Piece {
        let run = RunHeader {
            form: RunForm::Pushed,
            packing: Packing::NONE,
            partition: PartitionId(1),
            base: Offset(0),
            count: 1,
            bytes: 100,
            created: WallTime(0),
            logged: LogTime(0),
        };
        let source = Source::File { file: file.clone(), position: position + 48, bytes: 100 };
        Piece { run, source, first: Offset(0), last: Offset(0), inflated: None }
    }

    #[test]
    fn neighbouring_runs_share_a_read_in_any_order_and_a_failed_read_affects_only_its_runs() {
        let [a, b] = &[1, 2].map(|number| Arc::new(Pattern(number, AtomicUsize::new(0))));
        let runs = [(a, 900), (b, 900), (a, 90_000), (b, 2 << 20), (a, 0), (b, 148), (a, 900)];
        let batch = Batch::read(&runs.map(piece));
        assert_eq!([a, b].map(|file| file.1.load(Ordering::Relaxed)), [2, 2]);
        for (index, (file, position)) in runs.into_iter().enumerate() {
            assert_eq!(batch.run(index), file.read_at(position, 148).ok(), "run {index}");
        }
    }
}
