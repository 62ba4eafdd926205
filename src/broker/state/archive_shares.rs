//! Divides an evidence archive among the queues whose operations it holds (ADR 51).
//!
//! Queues with the same horizon share an archive, and only an entry's payload names its queue. Each run is read at most once.
//! If more runs are unread than one round may read, it reads an evenly spaced sample, which also stands for the runs in between.

use std::collections::{BTreeMap, VecDeque};

use comb_storage::format::entry::Entry;
use comb_storage::format::ledger::Operation;
use comb_storage::index::Run;
use comb_storage::types::{Offset, PartitionId, QueueId};

/// Maximum runs, and their approximate maximum size, that one round reads.
const ROUND_RUNS: u64 = 1024;
const ROUND_BYTES: u64 = 4 << 20;

/// Samples are merged into slices of up to this fraction of the archive.
const SLICES: u64 = 128;

/// Consecutive entries, and the bytes of each queue in them.
#[derive(Debug)]
struct Slice {
    base: Offset,
    end: Offset,
    bytes: BTreeMap<QueueId, f64>,
}

/// What is known about the owners of one archive's entries.
#[derive(Debug, Default)]
pub struct ArchiveShares {
    slices: VecDeque<Slice>,
    /// The first entry that no slice covers.
    next: Offset,
}

/// The reads of one update.
#[derive(Debug)]
pub struct Round {
    start: Offset,
    end: Offset,
    runs: u64,
    bytes: u64,
}

impl Round {
    /// A round over an archive that holds the entries from `start` to before `end`.
    #[must_use]
    pub fn new(start: Offset, end: Offset) -> Round {
        Round { start, end, runs: ROUND_RUNS, bytes: ROUND_BYTES }
    }
}

impl ArchiveShares {
    /// The offset whose run must be read next; `None` when the round is complete. `start` is the archive's first offset now.
    pub fn wanted(&mut self, round: &Round, start: Offset) -> Option<Offset> {
        while self.slices.front().is_some_and(|slice| slice.end <= start) {
            self.slices.pop_front();
        }
        self.next = self.next.max(start);
        (self.next < round.end).then_some(self.next)
    }

    /// Adds the run that holds the wanted offset. Unreadable entries belong to no queue.
    pub fn add(&mut self, round: &mut Round, run: &Run, partition: PartitionId, entries: &[u8]) {
        let affordable = round.runs.min(round.bytes / run.stored_bytes()).max(1);
        let stride = round.end.0.saturating_sub(self.next.0) / affordable;
        let (base, end) = (self.next, run.end().max(Offset(self.next.0 + stride)));
        round.runs = round.runs.saturating_sub(1);
        round.bytes = round.bytes.saturating_sub(run.stored_bytes());
        let slice_max = (round.end.0 - round.start.0) / SLICES;
        if self.slices.back().is_none_or(|last| end.0 - last.base.0 > slice_max) {
            self.slices.push_back(Slice { base, end, bytes: BTreeMap::new() });
        }
        self.next = end;
        let weight = (end.0 - base.0) as f64 / f64::from(run.count) * run.stored_bytes() as f64
            / f64::from(run.bytes.max(1));
        let Some(slice) = self.slices.back_mut() else { return };
        slice.end = end;
        let mut rest = entries;
        for offset in run.base.0..run.end().0 {
            let Ok((entry, bytes)) = Entry::decode_at(rest, partition, Offset(offset)) else { break };
            if let Ok(operation) = Operation::decode(entry.payload) {
                *slice.bytes.entry(operation.queue).or_default() += bytes as f64 * weight;
            }
            rest = rest.get(bytes..).unwrap_or_default();
        }
        if self.slices.len() as u64 > 4 * SLICES {
            self.merge(slice_max);
        }
    }

    /// Merges neighbours that have become small compared with the archive.
    fn merge(&mut self, slice_max: u64) {
        for slice in std::mem::take(&mut self.slices) {
            match self.slices.back_mut().filter(|last| slice.end.0 - last.base.0 <= slice_max) {
                Some(last) => {
                    last.end = slice.end;
                    for (queue, bytes) in slice.bytes {
                        *last.bytes.entry(queue).or_default() += bytes;
                    }
                }
                None => self.slices.push_back(slice),
            }
        }
    }

    /// Divides the archive's size among the queues, and adds the parts to `totals`.
    pub fn divide(&self, start: Offset, archive_bytes: u64, totals: &mut BTreeMap<QueueId, u64>) {
        let mut shares: BTreeMap<QueueId, f64> = BTreeMap::new();
        for Slice { base, end, bytes } in &self.slices {
            let kept = end.0.saturating_sub(start.0.max(base.0)) as f64 / (end.0 - base.0) as f64;
            for (queue, bytes) in bytes {
                *shares.entry(*queue).or_default() += bytes * kept;
            }
        }
        let sum = shares.values().sum::<f64>().max(1.0);
        for (queue, share) in shares {
            *totals.entry(queue).or_default() += (archive_bytes as f64 * share / sum).round() as u64;
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use comb_storage::format::run::Packing;
    use comb_storage::index::Place;
    use comb_storage::io::sim::Chance;
    use comb_storage::types::{FileNumber, IdHash, LogTime, MessageId, WallTime};

    use super::*;

    const PER_RUN: u64 = 20;

    /// Queue 1 has the first half of the archive to itself, and then a quarter of the entries. Those of queue 2 are larger.
    fn archive(runs: u64) -> Vec<(Run, Vec<u8>, [u64; 2])> {
        let mut chance = Chance(7);
        let run = |number: u64| {
            let (mut entries, mut sizes) = (Vec::new(), [0; 2]);
            for _ in 0..PER_RUN {
                let second = number >= runs / 2 && !chance.one_in(4);
                let reason = "x".repeat(if second { 200 } else { 0 }).into();
                let operation =
                    Operation { queue: QueueId(1 + u64::from(second)), reason, ..Default::default() };
                let (mut payload, before) = (Vec::new(), entries.len());
                operation.encode(&mut payload);
                Entry::encode_unnamed(MessageId(1), IdHash(1), &payload, &mut entries);
                sizes[usize::from(second)] += (entries.len() - before) as u64;
            }
            let run = Run {
                base: Offset(number * PER_RUN),
                count: PER_RUN as u32,
                bytes: entries.len().try_into().unwrap(),
                packing: Packing::NONE,
                created: WallTime(0),
                logged: LogTime(0),
                place: Place { segment: FileNumber(1), position: 0 },
            };
            (run, entries, sizes)
        };
        (0..runs).map(run).collect()
    }

    #[test]
    fn a_bounded_sample_divides_a_large_archive_also_as_it_expires() {
        let (runs, mut shares, mut reads) = (archive(6000), ArchiveShares::default(), 0);
        for first in [0, 1500, 4000] {
            let start = Offset(first * PER_RUN);
            let mut round = Round::new(start, Offset(6000 * PER_RUN));
            while let Some(offset) = shares.wanted(&round, start) {
                let (run, entries, _) = &runs[(offset.0 / PER_RUN) as usize];
                shares.add(&mut round, run, PartitionId(1), entries);
                reads += 1;
            }
            let sizes =
                [0, 1].map(|queue| runs[first as usize..].iter().map(|run| run.2[queue]).sum::<u64>());
            let mut totals = BTreeMap::new();
            shares.divide(start, sizes.iter().sum(), &mut totals);
            for (queue, size) in (1..).zip(sizes) {
                assert!(totals[&QueueId(queue)].abs_diff(size) < size / 20, "{totals:?} for {sizes:?}");
            }
        }
        assert!(reads <= ROUND_RUNS, "{reads}");
    }
}
