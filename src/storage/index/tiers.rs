//! Bloom filters that tell which sealed segments may hold a transaction id, without reading their index files.
//!
//! There are two tiers, which are unrelated to tiering to an archive. A recently sealed segment has its own filters,
//! called its *leaf*. Older segments share an [`IdMap`]. `Tiers` is an immutable view of both for the storage thread;
//! the maintenance thread changes a `Builder` and publishes copies.
//!
//! A segment that holds an id is never ruled out. For a segment in neither tier, the caller must search the index file.
//! Losing a leaf or a map therefore costs time, but changes no result.

mod build;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;

pub(crate) use build::{Builder, Due};
use smallvec::SmallVec;

use super::id_map::{FilterProbe, IdMap};
use crate::format::index::Filter;
use crate::types::{FileNumber, LogTime};

/// The segments that may hold an id. There is almost always at most one.
pub(crate) type Candidates = SmallVec<[FileNumber; 4]>;

/// Rehashes a key, so that the result is independent of the bits that select its filter block.
pub(super) fn mix(key: u64) -> u64 {
    let mixed = (key ^ (key >> 29)).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    (mixed ^ (mixed >> 33)).wrapping_mul(0xC4CE_B9FE_1A85_EC53)
}

/// The Bloom filters over the transaction ids of one sealed segment.
#[derive(Debug)]
pub(crate) struct Leaf {
    /// The filter that is stored in the index file. Its false positive rate is about one in 200.
    filter: Filter,
    /// An independent filter of the same size, which lowers that rate. It is not stored, and must be built from the
    /// ids.
    pub(crate) second: Option<Filter>,
    pub(crate) messages: u32,
    pub(crate) last_logged: LogTime,
}

impl Leaf {
    /// Creates a leaf with only the filter from an index file.
    #[must_use]
    pub(crate) fn new(filter: Filter, messages: u32, last_logged: LogTime) -> Leaf {
        Leaf { filter, second: None, messages, last_logged }
    }

    /// Creates a leaf with two empty filters, sized for `messages` ids. Fill it with `insert`.
    #[must_use]
    pub(crate) fn empty(messages: u32, last_logged: LogTime) -> Leaf {
        let filter = Filter::for_messages(messages);
        Leaf { second: Some(filter.clone()), filter, messages, last_logged }
    }

    /// Adds the key of an id to the filters.
    pub(crate) fn insert(&mut self, key: u64) {
        self.filter.insert(key);
        if let Some(second) = &mut self.second {
            second.insert(mix(key));
        }
    }

    pub(super) fn may_hold(&self, key: u64) -> bool {
        self.filter.may_hold(key) && self.second.as_ref().is_none_or(|second| second.may_hold(mix(key)))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.filter.bytes().len() as u64 * (1 + u64::from(self.second.is_some()))
    }
}

/// The filters of all segments that have one.
#[derive(Clone, Debug, Default)]
pub struct Tiers {
    pub(crate) leaves: BTreeMap<FileNumber, Arc<Leaf>>,
    /// The entries of `leaves`, sorted by their last append, newest first. Only `Builder::tiers` fills this in.
    by_age: Vec<(FileNumber, Arc<Leaf>)>,
    /// The id maps, oldest first. A segment belongs to at most one of them.
    pub(crate) maps: Vec<IdMap>,
}

impl Tiers {
    /// Returns whether a leaf or an id map covers the segment.
    #[must_use]
    pub fn knows(&self, segment: FileNumber) -> bool {
        self.leaves.contains_key(&segment) || self.map_of(segment).is_some()
    }

    /// Returns the covered segments that may hold the id and have an append at or after `not_before`, newest first.
    #[must_use]
    pub fn candidates(&self, key: u64, not_before: LogTime) -> Candidates {
        let mapped = self.maps_holding(key, not_before).flat_map(|map| map.members_since(not_before));
        let mut candidates: Candidates = self.leaves_holding(key, not_before).chain(mapped).collect();
        candidates.sort_unstable_by(|one, other| other.cmp(one));
        candidates.dedup();
        candidates
    }

    /// Returns the memory of all filters in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.leaves.values().map(|leaf| leaf.bytes()).chain(self.maps.iter().map(IdMap::filter_bytes)).sum()
    }

    pub(crate) fn map_of(&self, segment: FileNumber) -> Option<&IdMap> {
        self.maps.iter().rfind(|map| map.covers(segment))
    }

    fn leaves_since(&self, since: LogTime) -> impl Iterator<Item = &(FileNumber, Arc<Leaf>)> {
        self.by_age.iter().take_while(move |(_, leaf)| leaf.last_logged >= since)
    }

    pub(super) fn maps_since(&self, since: LogTime) -> impl Iterator<Item = &IdMap> {
        self.maps.iter().filter(move |map| map.last_logged >= since)
    }

    pub(super) fn leaves_holding(&self, key: u64, since: LogTime) -> impl Iterator<Item = FileNumber> {
        self.leaves_since(since).filter(move |(_, leaf)| leaf.may_hold(key)).map(|(segment, _)| *segment)
    }

    pub(super) fn maps_holding(&self, key: u64, since: LogTime) -> impl Iterator<Item = &IdMap> {
        let probe = FilterProbe::new(key);
        self.maps_since(since).filter(move |map| map.may_hold(&probe))
    }

    /// For each id, whether `candidates` would return a segment.
    ///
    /// Nearly every probe misses the processor's cache. So a short loop first touches the block of each id in one
    /// filter, which lets those misses overlap.
    pub(super) fn may_hold_each(&self, keys: &[u64], since: LogTime) -> Vec<bool> {
        const CHUNK: usize = 128;
        let (mut held, mut probes) = (vec![false; keys.len()], SmallVec::<[FilterProbe; 1]>::new());
        for (keys, held) in keys.chunks(CHUNK).zip(held.chunks_mut(CHUNK)) {
            for (_, leaf) in self.leaves_since(since) {
                black_box(keys.iter().filter_map(|key| leaf.filter.line(*key)).fold(0, |sum, it| sum | it));
                held.iter_mut().zip(keys).for_each(|(held, key)| *held |= leaf.may_hold(*key));
            }
            probes.clear();
            for map in self.maps_since(since) {
                if probes.is_empty() {
                    probes.extend(keys.iter().map(|key| FilterProbe::new(*key)));
                }
                map.prefetch(&probes);
                held.iter_mut().zip(&probes).for_each(|(held, probe)| *held |= map.may_hold(probe));
            }
        }
        held
    }
}
