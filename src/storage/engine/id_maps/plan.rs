//! Decides which filters are in memory, how large they are, and which maps are built or merged next.
//!
//! The ids that most searches reach have priority, and share the memory budget equally, up to three bytes each. Other
//! ids that may be searched get what is left, newest first. A filter is built smaller than its share, and replaced only
//! when its size is far from that share, so that a growing deduplication window seldom causes a map to be read again.

use std::ops::Range;
use std::sync::Arc;

use super::{IndexSource, Needs, SegmentCatalog};
use crate::format::id_map::MEMBERS_MAX;
use crate::index::id_map::{IdMap, MapMember};
use crate::index::tiers::{Due, Tiers};
use crate::types::LogTime;

/// The maximum bytes of filter per id. With less than `BYTES_MIN`, a filter rules out too few ids to be worth building.
pub(super) const BYTES_MAX: f64 = 3.0;
const BYTES_MIN: f64 = 0.5;

/// The fraction of its share of the budget that a new filter takes.
pub(super) const FILL: f64 = 0.9;

/// This many of the newest ids are treated as within the deduplication window whatever their age, so that a small log
/// is always searched quickly.
const NEWEST_IDS: u64 = 16 << 20;

/// The total number of ids at which segments without a map get one. A small memory budget lowers it.
pub(super) const BATCH_IDS: u64 = 1 << 20;

/// The maximum number of maps that one merge combines.
const MERGED_MAX: usize = 8;

#[derive(Debug)]
pub(super) enum MapWork {
    Leaf(Due),
    /// Build the filter for the map at this index in `Tiers::maps`, with this size in bytes.
    Load(usize, u64),
    Build(Vec<MapMember>),
    Merge(Range<usize>),
}

/// The next work on id maps, and the division of the memory budget that it is based on.
#[derive(Debug, Default)]
pub(super) struct MapPlan {
    pub(super) work: Option<MapWork>,
    /// The number of ids in the segments that still need a map.
    pub(super) unmapped_ids: u64,
    pub(super) unmapped_segments: usize,
    pub(super) wanted_bytes: u64,
    /// Maps with an append at or after this time have priority for memory, and get `share` bytes per id.
    first: LogTime,
    share: f64,
    budget: u64,
}

pub(super) fn ids_since(catalog: &SegmentCatalog, since: LogTime) -> u64 {
    catalog.values().filter(|(member, _)| member.last_logged >= since).map(|(member, _)| member.ids).sum()
}

impl MapPlan {
    /// Releases the filters and members that are not needed or do not fit, and chooses the next work. `batch` is the
    /// number of segments that get a map however few ids they have, or `None` while no file can be written.
    pub(super) fn review(
        catalog: &SegmentCatalog,
        needs: &Needs,
        batch: Option<usize>,
        tiers: &mut Tiers,
    ) -> Self {
        let (budget, mut ids) = (needs.bytes, 0);
        let first_old = catalog.values().rfind(|(member, _)| {
            ids += member.ids;
            ids > NEWEST_IDS.min(budget / 128)
        });
        let window =
            first_old.map_or(LogTime(0), |(member, _)| needs.window.min(member.last_logged.plus_us(1)));
        let horizon = window.min(needs.ledger);
        let searched = needs.reach.frequent.unwrap_or(LogTime(u64::MAX));
        for map in &mut tiers.maps {
            map.retain(|member| member.last_logged >= horizon && catalog.contains_key(&member.segment));
        }

        // Segments without a map need their own filters. Those within the window get memory first, and older ones last.
        let unmapped = catalog.values().filter(|(member, _)| tiers.map_of(member.segment).is_none());
        let (recent, old): (Vec<_>, Vec<_>) = unmapped.partition(|(member, _)| member.last_logged >= window);
        let (mut left, mut leaves) = (budget, std::mem::take(&mut tiers.leaves));
        let mut serve = |segments: &[&(MapMember, IndexSource)], left: &mut u64, spared: u64| {
            let mut missing = None;
            for (member, source) in
                segments.iter().rev().filter(|it| it.0.last_logged >= window.min(searched))
            {
                let leaf = leaves.remove(&member.segment);
                // Load a new leaf only with a margin for its second filter and for changes of the budget, or it would
                // soon be released again.
                let (bytes, margin) = leaf
                    .as_ref()
                    .map_or((member.ids * 3 / 2, member.ids * 3 / 2 + 128 + budget / 16), |it| {
                        (it.bytes(), 0)
                    });
                if *left < bytes + margin + spared {
                    continue;
                }
                *left -= bytes;
                let is_due = leaf.is_none() && *source != IndexSource::Failed;
                missing = missing.or(is_due.then_some(MapWork::Leaf(Due::Filter(member.segment))));
                tiers.leaves.extend(leaf.map(|leaf| (member.segment, leaf)));
            }
            missing
        };
        let recent_leaf = serve(&recent, &mut left, budget / 4);

        // Always set aside a sixteenth of the budget for leaves, so that the maps' share stays stable as leaves are
        // added and removed.
        let first = needs.reach.usual.map_or(window, |usual| usual.max(window));
        let first_ids: u64 =
            tiers.maps.iter().filter(|map| map.last_logged >= first).map(|map| map.ids).sum();
        let share = left.min(budget - budget / 16) as f64 / first_ids.max(1) as f64;
        let wanted_bytes = (first_ids as f64 * BYTES_MAX / FILL) as u64;
        let mut plan = MapPlan { wanted_bytes, first, share, budget, ..MapPlan::default() };
        let mut excess =
            tiers.maps.iter().map(IdMap::filter_bytes).sum::<u64>().saturating_sub(left + budget / 8);
        let (mut load, mut resize, mut spare) = (None, None, None);
        left = left.saturating_sub((first_ids as f64 * share.min(BYTES_MAX)) as u64);
        for (position, map) in tiers.maps.iter_mut().enumerate().rev().filter(|(_, map)| map.ids > 0) {
            let (bytes, wanted) = (map.filter_bytes(), plan.filter_bytes(map));
            if map.last_logged >= first {
                let is_too_large = bytes as f64 > map.ids as f64 * share + 128.0;
                if is_too_large && (excess > 0 || wanted == 0) {
                    // Halve the filter instead of dropping it, because without one every search would read the map
                    // until the smaller filter is built.
                    let useful = map.filter.take().filter(|_| wanted > bytes / 4);
                    map.filter = useful.and_then(|filter| filter.halved()).map(Arc::new);
                    excess = excess.saturating_sub(bytes - map.filter_bytes());
                }
                let next = if map.filter.is_none() { &mut load } else { &mut resize };
                // Even with ample memory, a filter shrinks as its ids expire.
                let has_surplus = bytes as f64 > map.ids as f64 * BYTES_MAX / FILL + 128.0;
                if wanted > 0 && (is_too_large || has_surplus || bytes < wanted - wanted / 6) {
                    next.get_or_insert(MapWork::Load(position, wanted));
                }
                continue;
            }
            // A seldom used filter may take memory only while half of the budget remains for other caches.
            let available = left.saturating_sub(if map.last_logged >= searched { 0 } else { budget / 2 });
            if bytes > available || map.last_logged < window.min(searched) {
                map.filter = None;
            }
            let wanted = map.ids * if available > 16 * map.ids { 3 } else { 2 };
            if bytes == 0 && map.last_logged >= window.min(searched) && wanted + budget / 4 < available {
                spare.get_or_insert(MapWork::Load(position, wanted));
                left -= wanted;
            }
            left -= map.filter_bytes();
        }
        let old_leaf = serve(&old, &mut left, 0);

        let waiting =
            old.iter().chain(&recent).filter(|it| it.0.last_logged >= horizon && it.1 == IndexSource::Local);
        let waiting: Vec<MapMember> = waiting.map(|(member, _)| *member).collect();
        plan.unmapped_segments = waiting.len();
        plan.unmapped_ids = waiting.iter().map(|member| member.ids).sum();
        let batch_ids = (budget / 32).clamp(BATCH_IDS / 16, BATCH_IDS);
        let write = batch.and_then(|batch| {
            let ids_max = (ids_since(catalog, horizon) / 4).max(4 * batch_ids);
            merge(&tiers.maps, ids_max).or_else(|| build(&waiting, batch, batch_ids))
        });
        let lacks_second =
            |it: &&MapMember| tiers.leaves.get(&it.segment).is_some_and(|leaf| leaf.second.is_none());
        let second = waiting.iter().rfind(lacks_second).filter(|_| plan.unmapped_ids * 8 + 4096 < budget);
        let second = second.map(|member| MapWork::Leaf(Due::Leaf(member.segment)));
        plan.work = [recent_leaf, load, write, second, resize, spare, old_leaf].into_iter().flatten().next();
        plan
    }

    /// Returns the size of a new filter for a map, or 0 if the map has no priority. It is at most a quarter of the
    /// budget, because the filters that it replaces stay in memory while it is built.
    pub(super) fn filter_bytes(&self, map: &IdMap) -> u64 {
        let each = (self.share * FILL).min(BYTES_MAX).min(self.budget as f64 / 4.0 / map.ids as f64);
        if map.last_logged >= self.first && each >= BYTES_MIN { (each * map.ids as f64) as u64 } else { 0 }
    }
}

/// Chooses the oldest waiting segments for a new map, if there are enough segments or ids.
fn build(waiting: &[MapMember], segments: usize, batch_ids: u64) -> Option<MapWork> {
    let mut ids = 0;
    let (_, count) = waiting.iter().zip(1..).find(|(member, count)| {
        ids += member.ids;
        ids >= batch_ids || *count == segments
    })?;
    Some(MapWork::Build(waiting.get(..count)?.to_vec()))
}

/// Adjacent maps that are worth writing again.
///
/// A merge must triple the size of its largest input, so an id is written only a few times. No map exceeds `ids_max`,
/// a quarter of the window, so that old ids leave with their whole file. Close to that size, a smaller gain is enough,
/// which keeps the number of maps near ten. A map is also rewritten when half of its ids are obsolete.
fn merge(maps: &[IdMap], ids_max: u64) -> Option<MapWork> {
    let counts = (1..=MERGED_MAX).rev();
    let mut runs = counts.flat_map(|count| maps.windows(count).enumerate());
    let (start, run) = runs.find(|(_, run)| {
        let (ids, largest) =
            run.iter().fold((0, 0), |(ids, largest), map| (ids + map.ids, map.ids.max(largest)));
        let members: usize = run.iter().map(|map| map.members.len()).sum();
        let gains = ids >= 3 * largest || (2 * ids >= ids_max && 2 * ids >= 3 * largest);
        match run {
            [map] => 2 * map.ids < map.stored_ids,
            _ => gains && ids <= ids_max && members as u64 <= MEMBERS_MAX,
        }
    })?;
    Some(MapWork::Merge(start..start + run.len()))
}
