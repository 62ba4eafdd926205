//! Checks many ids against the filters, one filter at a time.
//!
//! Nearly every probe misses the processor's cache. A short loop over one filter lets those misses overlap.

use smallvec::SmallVec;

use super::{Candidates, Group, Keys, LOW, Members, Tiers};
use crate::format::index::{Filter, Probe};
use crate::types::{FileNumber, LogTime};

/// Ids that are checked together: one bit of a `u64` each.
const CHUNK: usize = 64;

type Probes = SmallVec<[Probe; 1]>;

impl Tiers {
    /// For each id, whether `candidates` would return a segment.
    pub(crate) fn may_hold_each(&self, keys: &[Keys], not_before: LogTime) -> Vec<bool> {
        let mut held = vec![false; keys.len()];
        let groups = self.0.iter().filter(|(_, group)| group.newest >= not_before);
        if groups.clone().next().is_none() {
            return held;
        }
        for (keys, held) in keys.chunks(CHUNK).zip(held.chunks_mut(CHUNK)) {
            let mut chunk = Chunk { keys, probes: Default::default() };
            for (number, group) in groups.clone() {
                for index in ones(chunk.suspects(group, not_before)) {
                    let (Some(keys), Some(held)) = (keys.get(index), held.get_mut(index)) else { continue };
                    let mut candidates = Candidates::new();
                    group.ask(*number, *keys, not_before, &mut candidates);
                    *held |= !candidates.is_empty();
                }
            }
        }
        held
    }

    /// Sets `held[index]` for each pair of an index and a segment whose filter may hold `keys[index]`, or that has no
    /// filter and `is_unknown`.
    pub(in crate::index) fn mark_held(
        &self,
        keys: &[Keys],
        pairs: impl Iterator<Item = (usize, FileNumber)>,
        is_unknown: impl Fn(FileNumber) -> bool,
        held: &mut [bool],
    ) {
        let mut pairs = pairs
            .filter_map(|(index, segment)| {
                let (keys, leaf) = (*keys.get(index)?, self.leaf(segment));
                let line = leaf.and_then(|leaf| leaf.filter.line(keys.leaf));
                (leaf.is_some() || is_unknown(segment)).then_some((index, keys, leaf, line))
            })
            .peekable();
        let mut chunk = Vec::new();
        while pairs.peek().is_some() {
            chunk.extend(pairs.by_ref().take(CHUNK));
            std::hint::black_box(chunk.iter().filter_map(|(.., line)| *line).fold(0, |sum, byte| sum | byte));
            for (index, keys, leaf, _) in chunk.drain(..) {
                if leaf.is_none_or(|leaf| leaf.may_hold(keys))
                    && let Some(held) = held.get_mut(index)
                {
                    *held = true;
                }
            }
        }
    }
}

/// Some ids, and their probes for the leaves and both shared tiers, computed on first use.
struct Chunk<'a> {
    keys: &'a [Keys],
    probes: [Probes; 3],
}

impl Chunk<'_> {
    /// The ids that the highest filter of some segment does not rule out.
    fn suspects(&mut self, group: &Group, not_before: LogTime) -> u64 {
        let (keys, [leaves, lows, highs]) = (self.keys, &mut self.probes);
        let (mut suspects, covered) = match &group.high {
            Some(high) => (passing(&high.filter, highs, keys.iter().map(|keys| keys.high)), high.of),
            None => (0, Members::default()),
        };
        for (row, (low, row_leaves)) in group.low.iter().zip(group.leaves.chunks(LOW as usize)).enumerate() {
            let mut left = group.present.row(row) & !covered.row(row);
            if let Some(low) = low.as_ref().filter(|_| left != 0) {
                suspects |= passing(&low.filter, lows, keys.iter().map(|keys| keys.second));
                left &= !low.of.row(row);
            }
            let uncovered = ones(left.into()).filter_map(|bit| row_leaves.get(bit)?.as_ref());
            for leaf in uncovered.filter(|leaf| leaf.last_logged >= not_before) {
                for index in ones(passing(&leaf.filter, leaves, keys.iter().map(|keys| keys.leaf))) {
                    suspects |= u64::from(keys.get(index).is_some_and(|keys| leaf.may_hold(*keys))) << index;
                }
            }
        }
        suspects
    }
}

/// One bit for each key that the filter may hold.
fn passing(filter: &Filter, probes: &mut Probes, keys: impl Iterator<Item = u64>) -> u64 {
    if probes.is_empty() {
        probes.extend(keys.map(Probe::new));
    }
    filter.prefetch(probes);
    probes.iter().rev().fold(0, |bits, probe| bits << 1 | u64::from(filter.matches(probe)))
}

/// The positions of the bits that are set.
fn ones(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = bits.checked_ilog2()?;
        bits ^= 1 << index;
        Some(index as usize)
    })
}
