//! The maintenance thread's mutable copy of the Bloom filter tiers.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{Leaf, Tiers};
use crate::types::FileNumber;

/// What to read from a segment's index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    /// The stored filter, for a leaf with one filter.
    Filter(FileNumber),
    /// All ids, for a leaf with both filters.
    Leaf(FileNumber),
    /// All ids, for an id map.
    Ids(FileNumber),
}

/// The mutable tiers. `engine::id_maps` decides which filters they hold.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    pub(crate) tiers: Tiers,
}

impl Builder {
    /// Returns an immutable copy of the tiers for the storage thread.
    pub(crate) fn tiers(&self) -> Arc<Tiers> {
        let mut by_age = Vec::from_iter(self.tiers.leaves.clone());
        by_age.sort_by_key(|(_, leaf)| Reverse(leaf.last_logged));
        Arc::new(Tiers { by_age, ..self.tiers.clone() })
    }

    /// Sets the leaf of a segment, replacing any earlier leaf or id map membership.
    pub(crate) fn insert(&mut self, segment: FileNumber, leaf: Leaf) {
        self.remove(segment);
        self.tiers.leaves.insert(segment, Arc::new(leaf));
    }

    /// Removes a segment from both tiers.
    pub(crate) fn remove(&mut self, segment: FileNumber) {
        self.tiers.leaves.remove(&segment);
        for map in self.tiers.maps.iter_mut().filter(|map| map.covers(segment)) {
            map.retain(|member| member.segment != segment);
        }
    }
}
