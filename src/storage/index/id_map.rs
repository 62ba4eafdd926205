//! The part of an id map that is in memory (`docs/adr/0094`).
//!
//! The map's file says which of many sealed segments, its members, may hold an id. One Bloom filter over that file
//! rules out nearly all new ids. The filter can have any size, or be absent: an id that it does not rule out costs one
//! page read on the lookup thread, however many members there are.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::Found;
use super::tiers::{Candidates, mix};
use crate::format::id_map::key_of;
use crate::format::index::place_of;
use crate::types::{FileNumber, LogTime};

/// A sealed segment with an index file, which an id map covers or can cover.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MapMember {
    pub(crate) segment: FileNumber,
    /// The number of ids in the segment. It is at least 1, so that only a map without members has a total of 0.
    pub(crate) ids: u64,
    pub(crate) last_logged: LogTime,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct IdMap {
    pub(crate) number: u64,
    /// The segments that the map covers, in ascending order. The file can also list segments that have since been
    /// dropped or have expired.
    pub(crate) members: Arc<[MapMember]>,
    /// The total number of ids in the members.
    pub(crate) ids: u64,
    pub(crate) last_logged: LogTime,
    /// The number of ids when the file was written, including those of former members.
    pub(crate) stored_ids: u64,
    pub(crate) filter: Option<Arc<MapFilter>>,
    /// Whether a read of the file has failed. The maintenance thread then replaces the map.
    pub(crate) is_broken: Arc<AtomicBool>,
}

impl IdMap {
    pub(crate) fn new(number: u64, mut members: Vec<MapMember>) -> IdMap {
        members.sort_by_key(|member| member.segment);
        let ids = members.iter().map(|member| member.ids).sum();
        let last_logged = members.iter().map(|member| member.last_logged).max().unwrap_or_default();
        IdMap { number, members: members.into(), ids, last_logged, stored_ids: ids, ..IdMap::default() }
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&MapMember) -> bool) {
        if !self.members.iter().all(&keeps) {
            let kept = IdMap::new(self.number, self.members.iter().copied().filter(keeps).collect());
            (self.members, self.ids, self.last_logged) = (kept.members, kept.ids, kept.last_logged);
        }
    }

    pub(crate) fn covers(&self, segment: FileNumber) -> bool {
        self.members.first().is_some_and(|first| first.segment <= segment)
            && self.members.binary_search_by_key(&segment, |member| member.segment).is_ok()
    }

    pub(super) fn members_since(&self, since: LogTime) -> impl Iterator<Item = FileNumber> {
        self.members.iter().filter(move |member| member.last_logged >= since).map(|member| member.segment)
    }

    pub(crate) fn filter_bytes(&self) -> u64 {
        self.filter.as_ref().map_or(0, |filter| filter.bytes())
    }

    #[inline]
    pub(super) fn may_hold(&self, probe: &FilterProbe) -> bool {
        self.filter.as_ref().is_none_or(|filter| {
            filter.block(probe).is_some_and(|block| {
                block.0.iter().zip(probe.bits).fold(0, |missing, (word, bit)| missing | bit & !word) == 0
            })
        })
    }

    /// Loads the filter blocks for these probes into the CPU cache.
    pub(super) fn prefetch(&self, probes: &[FilterProbe]) {
        if let Some(filter) = &self.filter {
            let blocks = probes.iter().filter_map(|probe| filter.block(probe));
            std::hint::black_box(blocks.fold(0, |sum, FilterBlock([word, ..])| sum | word));
        }
    }

    /// Returns the members that may hold an id, given the result of its `Lookup::Map`. If the map was unreadable, this
    /// marks it as broken and returns all members.
    pub(super) fn named_by(&self, found: &Found) -> Candidates {
        let Found::Segments(segments) = found else {
            self.is_broken.store(true, Relaxed);
            return self.members_since(LogTime(0)).collect();
        };
        segments.iter().copied().filter(|segment| self.covers(*segment)).collect()
    }
}

/// One cache line of a Bloom filter. A key sets one bit in each word.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct FilterBlock([u64; 8]);

/// A key with its Bloom filter bits precomputed, so that it can be checked against many filters cheaply.
pub(super) struct FilterProbe {
    key: u64,
    bits: [u64; 8],
}

impl FilterProbe {
    #[inline]
    pub(super) fn new(key: u64) -> FilterProbe {
        let mixed = mix(key_of(key));
        FilterProbe { key, bits: std::array::from_fn(|word| 1 << (mixed >> (16 + 6 * word) & 63)) }
    }
}

/// The Bloom filter of an id map. Its false positive rate is one in 10,000 with 24 bits per id, one in 1,000 with 16,
/// and one in 30 with 8.
///
/// Blocks are in key order, so reading the sorted map file fills them sequentially, without cache misses.
#[derive(Debug)]
pub(crate) struct MapFilter {
    /// The blocks up to that of the highest key. Later blocks are absent and count as empty.
    blocks: Vec<FilterBlock>,
    capacity: u32,
}

impl MapFilter {
    pub(crate) fn new(bytes: u64) -> MapFilter {
        // Only an even number of blocks can be halved.
        let pairs = bytes.div_ceil(2 * size_of::<FilterBlock>() as u64).max(1);
        let capacity = u32::try_from(2 * pairs).unwrap_or(u32::MAX);
        MapFilter { blocks: Vec::with_capacity(capacity as usize), capacity }
    }

    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.capacity) * size_of::<FilterBlock>() as u64
    }

    /// Returns a filter of half the size for the same keys, by merging pairs of blocks, without reading the map.
    /// Returns `None` if the number of blocks is odd.
    pub(crate) fn halved(&self) -> Option<MapFilter> {
        let union = |pair: &[FilterBlock]| {
            let mut sum = FilterBlock::default();
            pair.iter()
                .for_each(|block| sum.0.iter_mut().zip(block.0).for_each(|(word, bits)| *word |= bits));
            sum
        };
        self.capacity.is_multiple_of(2).then(|| MapFilter {
            blocks: self.blocks.chunks(2).map(union).collect(),
            capacity: self.capacity / 2,
        })
    }

    pub(crate) fn extend(&mut self, keys: &[u64]) {
        for key in keys {
            let place = place_of(*key, self.capacity) as usize;
            if self.blocks.len() <= place {
                self.blocks.resize(place + 1, FilterBlock::default());
            }
            if let Some(block) = self.blocks.get_mut(place) {
                block.0.iter_mut().zip(FilterProbe::new(*key).bits).for_each(|(word, bit)| *word |= bit);
            }
        }
    }

    #[inline]
    fn block(&self, probe: &FilterProbe) -> Option<&FilterBlock> {
        self.blocks.get(place_of(probe.key, self.capacity) as usize)
    }
}
