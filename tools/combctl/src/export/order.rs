//! Finds the runs of a selection, in log order or in partition order (ADR 98).
//!
//! Log order sorts the selected parts by segment, and then the runs of each segment by position. Partition order follows
//! each partition through its segments. That would fetch an offloaded segment again for each partition, so the offloaded
//! runs of as many partitions as fit are first copied, in log order, to a temporary file. The copy is only a cache: a run
//! that it lacks is read from its segment, and errors are reported then.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;

use comb_broker::state::State;
use comb_storage::format::run::Packing;
use comb_storage::index::{Place, Run};
use comb_storage::types::{FileNumber, LogTime, Offset, PartitionId, WallTime};

use super::render::Piece;
use super::stretches::{Part, Stretch, Stretches};
use crate::directory::messages::{Messages, is_loss};
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::output::warn;
use crate::sorter::{Sorted, Sorter};

/// The numbers of a piece in a sorter, and the bytes that they take there.
const NUMBERS: usize = 12;
const RECORD_BYTES: u64 = 8 * (NUMBERS as u64 + 1);

/// What finding runs needs.
pub(super) struct Finder<'a> {
    pub(super) messages: &'a mut Messages,
    pub(super) state: &'a mut State,
    /// Receives the parts that are skipped because their index is lost too, each with the cause.
    pub(super) lost: &'a mut dyn FnMut(&Part, String),
}

impl Finder<'_> {
    /// Takes some pieces from the start of a part.
    fn take_pieces(&mut self, part: &mut Part) -> Result<Vec<Piece>, Failure> {
        let (from, end) = (part.offsets.start, part.offsets.end);
        let runs = match self.messages.runs(self.state, part.segment, part.stretch.partition, from) {
            Err(Failure::Lost(cause)) => {
                (self.lost)(part, cause);
                Vec::new()
            }
            runs => runs?,
        };
        part.offsets.start = runs.last().map_or(end, Run::end);
        let piece = |run: Run| Piece {
            stretch: Arc::clone(&part.stretch),
            run,
            first: from.max(run.base),
            last: Offset(run.end().min(end).0 - 1),
            copy: None,
        };
        Ok(runs.into_iter().take_while(|run| run.base < end).map(piece).collect())
    }
}

/// The pieces of an export.
pub(super) trait Pieces {
    fn next(&mut self, finder: &mut Finder<'_>) -> Result<Option<Piece>, Failure>;

    /// How much is done, and of how much.
    fn progress(&self) -> (u64, u64);
}

/// Sorts by `rank`, partition and offset.
fn encode(rank: u64, Piece { stretch, run, first, last, .. }: &Piece) -> [u64; NUMBERS] {
    let Run { base, count, bytes, packing, created, logged, place: Place { segment, position } } = *run;
    let (id, count, bytes, kib) = (stretch.partition.0, count.into(), bytes.into(), packing.kib().into());
    [rank, id, first.0, last.0, base.0, count, bytes, kib, created.0, logged.0, segment.0, position]
}

fn decode(numbers: [u64; NUMBERS], stretch: Arc<Stretch>) -> Piece {
    let [_, _, first, last, base, count, bytes, kib, created, logged, segment, position] = numbers;
    let run = Run {
        base: Offset(base),
        count: count as u32,
        bytes: bytes as u32,
        packing: Packing::from_kib(kib as u16),
        created: WallTime(created),
        logged: LogTime(logged),
        place: Place { segment: FileNumber(segment), position },
    };
    Piece { stretch, run, first: Offset(first), last: Offset(last), copy: None }
}

/// A stretch without its offsets, which only the search for repeated ids would need.
fn named(partition: u64, name: &[u8]) -> Arc<Stretch> {
    let name = String::from_utf8_lossy(name).into_owned();
    Arc::new(Stretch { partition: PartitionId(partition), name, ..Stretch::default() })
}

/// Adds a part that is read together with the segment `turn`, and returns the number of its messages.
fn schedule(parts: &mut Sorter<5>, turn: FileNumber, part: &Part) -> io::Result<u64> {
    let (stretch, first, end) = (&part.stretch, part.offsets.start.0, part.offsets.end.0);
    parts.push([turn.0, stretch.partition.0, first, end, part.segment.0], stretch.name.as_bytes())?;
    Ok(end - first)
}

/// Pieces by their position in the log, except where that contradicts the order of a partition's offsets.
pub(super) struct LogOrder {
    parts: Sorted<5>,
    /// Those of the current segment.
    pieces: Sorted<NUMBERS>,
    progress: (u64, u64),
}

impl LogOrder {
    pub(super) fn new(
        mut stretches: Stretches<'_>,
        messages: &mut Messages,
        state: &mut State,
    ) -> Result<LogOrder, Failure> {
        let (mut sorter, mut total) = (Sorter::new(), 0);
        while let Some(parts) = stretches.next(messages, state)? {
            // Compaction moves old messages to the end of the log. They are read early, before the newer ones.
            let mut turn = FileNumber(u64::MAX);
            for part in parts.iter().rev() {
                turn = turn.min(part.segment);
                total += schedule(&mut sorter, turn, part)?;
            }
        }
        Ok(LogOrder::of(sorter, total)?)
    }

    fn of(parts: Sorter<5>, messages: u64) -> io::Result<LogOrder> {
        Ok(LogOrder { parts: parts.finish()?, pieces: Sorted::default(), progress: (0, messages) })
    }

    fn begin_turn(&mut self, turn: u64, finder: &mut Finder<'_>) -> Result<(), Failure> {
        self.pieces = Sorted::default();
        // The rank of a piece is its position, but never less than that of the partition's previous piece.
        let (mut pieces, mut reached) = (Sorter::new(), (0, 0));
        while let Some(([_, id, first, end, segment], name)) =
            self.parts.take_if(|[next, ..]| *next == turn)?
        {
            let (stretch, offsets) = (named(id, &name), Offset(first)..Offset(end));
            let mut part = Part { stretch, segment: FileNumber(segment), offsets, message_bytes: 0 };
            while !part.offsets.is_empty() {
                for piece in finder.take_pieces(&mut part)? {
                    reached = reached.max((id, if segment == turn { piece.run.place.position } else { 0 }));
                    pieces.push(encode(reached.1, &piece), &name)?;
                }
            }
        }
        self.pieces = pieces.finish()?;
        Ok(())
    }
}

impl Pieces for LogOrder {
    fn next(&mut self, finder: &mut Finder<'_>) -> Result<Option<Piece>, Failure> {
        loop {
            if let Some((numbers @ [_, id, first, last, ..], name)) = self.pieces.take_if(|_| true)? {
                self.progress.0 += last - first + 1;
                return Ok(Some(decode(numbers, named(id, &name))));
            }
            let Some(&[turn, ..]) = self.parts.peek() else { return Ok(None) };
            self.begin_turn(turn, finder)?;
        }
    }

    fn progress(&self) -> (u64, u64) {
        self.progress
    }
}

/// Pieces by partition and offset.
pub(super) struct PartitionOrder<'a> {
    stretches: Stretches<'a>,
    /// What remains of the current partition.
    parts: VecDeque<Part>,
    pieces: std::vec::IntoIter<Piece>,
    offloaded: HashSet<u64>,
    /// The offloaded runs of the partitions up to the number `copied`.
    copies: Sorted<NUMBERS>,
    copied: u64,
    copy_bytes_max: u64,
}

impl<'a> PartitionOrder<'a> {
    pub(super) fn new(stretches: Stretches<'a>, offloaded: HashSet<u64>, copy_bytes_max: u64) -> Self {
        let (parts, pieces, copies) = Default::default();
        let copied = if offloaded.is_empty() { u64::MAX } else { 0 };
        PartitionOrder { stretches, parts, pieces, offloaded, copies, copied, copy_bytes_max }
    }

    /// Copies the offloaded runs of the next partitions.
    fn copy_ahead(&mut self, finder: &mut Finder<'_>, copies: &mut Sorter<NUMBERS>) -> Result<(), Failure> {
        let (mut ahead, mut sorter) = (self.stretches.clone(), Sorter::new());
        let (mut partitions, mut messages, mut bytes) = (0, 0, 0);
        while let Some(mut parts) = ahead.next(finder.messages, finder.state)? {
            parts.retain(|part| self.offloaded.contains(&part.segment.0));
            let size =
                |it: &Part| (it.offsets.end.0 - it.offsets.start.0) * (it.message_bytes + RECORD_BYTES);
            bytes += parts.iter().map(size).sum::<u64>();
            if bytes > self.copy_bytes_max && partitions > 0 && !parts.is_empty() {
                if self.stretches.progress.0 == 0 {
                    warn(
                        "the temporary directory is missing or too small, so offloaded segments are fetched \
                         several times; to avoid that, set TMPDIR to a directory with more space, or use `export --order log`",
                    );
                }
                break;
            }
            (self.copied, partitions) = (ahead.progress.0, partitions + u64::from(!parts.is_empty()));
            for part in &parts {
                messages += schedule(&mut sorter, part.segment, part)?;
            }
        }
        let (mut order, progress, mut bytes) =
            (LogOrder::of(sorter, messages)?, Progress::new("fetching"), 0);
        let quiet = &mut Finder { messages: finder.messages, state: finder.state, lost: &mut |_, _| () };
        // One partition is read in one pass anyway. The sizes above can be estimates, so the limit is checked again.
        while partitions > 1
            && bytes < self.copy_bytes_max
            && let Some(piece) = order.next(quiet)?
        {
            let run = match quiet.messages.stored_run(&piece.run) {
                Err(Failure::Io(error)) if is_loss(&error) => continue,
                run => run?,
            };
            bytes += RECORD_BYTES + run.len() as u64;
            copies.push(encode(0, &piece), &run)?;
            progress.set(order.progress.0, messages);
        }
        Ok(())
    }

    /// Returns whether there is another partition.
    fn begin_partition(&mut self, finder: &mut Finder<'_>) -> Result<bool, Failure> {
        if self.stretches.progress.0 >= self.copied {
            // This frees the previous file first.
            self.copies = Sorted::default();
            let mut copies = Sorter::new();
            if let Err(error) = self.copy_ahead(finder, &mut copies) {
                self.copied = u64::MAX;
                if crate::directory::remote::check_reachable().is_ok() {
                    warn(&format!("{error}; continuing more slowly, one partition at a time"));
                }
            }
            self.copies = copies.finish()?;
        }
        let Some(parts) = self.stretches.next(finder.messages, finder.state)? else { return Ok(false) };
        self.parts = parts.into();
        Ok(true)
    }
}

impl Pieces for PartitionOrder<'_> {
    fn next(&mut self, finder: &mut Finder<'_>) -> Result<Option<Piece>, Failure> {
        loop {
            if let Some(piece) = self.pieces.next() {
                return Ok(Some(piece));
            }
            let Some(part) = self.parts.front_mut().filter(|part| !part.offsets.is_empty()) else {
                if self.parts.pop_front().is_none() && !self.begin_partition(finder)? {
                    return Ok(None);
                }
                continue;
            };
            let wanted = (part.stretch.partition.0, part.offsets.start.0);
            while self.copies.take_if(|&[_, id, first, ..]| (id, first) < wanted)?.is_some() {}
            if let Some((numbers, run)) = self.copies.take_if(|&[_, id, first, ..]| (id, first) == wanted)? {
                let piece = Piece { copy: Some(run.into()), ..decode(numbers, Arc::clone(&part.stretch)) };
                part.offsets.start = piece.last.next();
                return Ok(Some(piece));
            }
            self.pieces = finder.take_pieces(part)?.into_iter();
        }
    }

    /// In thousandths of a partition.
    fn progress(&self) -> (u64, u64) {
        let (begun, all) = self.stretches.progress;
        let rest = self.parts.front().map_or(0, |Part { stretch, offsets, .. }| {
            1000 * stretch.end.0.saturating_sub(offsets.start.0) / (stretch.end.0 - stretch.first.0)
        });
        (1000 * begun - rest, 1000 * all)
    }
}
