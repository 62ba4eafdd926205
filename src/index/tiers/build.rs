//! The maintenance thread's mutable copy of the Bloom filter tiers.
//!
//! In a daemon, `engine::id_maps` decides which filters it holds. A program that drives `Maintenance` itself requests
//! segments with `want`, and gets a leaf for each.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{Keys, Leaf, Tiers};
use crate::sorted::{SharedSort as _, SortedSet};
use crate::types::FileNumber;

/// What to read from a segment's index file in order to build its leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Read only the stored filter, and pass the leaf to `Builder::insert`.
    Filter(FileNumber),
    /// Read all ids to build a leaf with both filters, and pass it to `Builder::insert`.
    Leaf(FileNumber),
    /// Read the ids for an id map. `Builder::due` never returns this variant.
    Ids(FileNumber),
}

/// An uninhabited type that is kept for compatibility with earlier releases.
#[derive(Debug)]
pub enum Sharing {}

impl Sharing {
    /// Kept for compatibility. It cannot be called, because `Sharing` has no values.
    pub fn insert(&mut self, _: Keys) {
        match *self {}
    }
}

/// The mutable tiers, and the segments whose leaves still have to be loaded.
#[derive(Debug, Default)]
pub struct Builder {
    pub(crate) tiers: Tiers,
    /// Segments whose leaf is to be read.
    wanted: SortedSet<FileNumber>,
    /// Segments whose index file could not be read. They are retried after the next seal, because a lookup may have
    /// rebuilt the file by then.
    failed: SortedSet<FileNumber>,
}

impl Builder {
    /// Returns an immutable copy of the tiers for the storage thread.
    #[must_use]
    pub fn tiers(&self) -> Arc<Tiers> {
        let mut by_age = Vec::from_iter(self.tiers.leaves.clone());
        by_age.shared_sort_by_key(|(_, leaf)| Reverse(leaf.last_logged));
        Arc::new(Tiers { by_age, ..self.tiers.clone() })
    }

    /// Requests leaves for sealed segments that have an index file. Segments that are already covered are ignored.
    pub fn want(&mut self, segments: impl IntoIterator<Item = FileNumber>) {
        self.wanted.extend(segments.into_iter().filter(|segment| !self.tiers.knows(*segment)));
    }

    /// Sets the leaf of a segment, replacing any earlier leaf or id map membership.
    pub fn insert(&mut self, segment: FileNumber, leaf: Leaf) {
        self.remove(segment);
        self.tiers.leaves.insert(segment, Arc::new(leaf));
    }

    /// Inserts the leaf of a newly sealed segment, and requests the leaves that failed earlier again.
    pub fn insert_sealed(&mut self, segment: FileNumber, leaf: Leaf) {
        self.insert(segment, leaf);
        let failed = std::mem::take(&mut self.failed);
        self.want(failed);
    }

    /// Records that the read for `due` failed. The segment has no filter until a retry succeeds.
    pub fn fail(&mut self, due: Due) {
        let (Due::Filter(segment) | Due::Leaf(segment) | Due::Ids(segment)) = due;
        self.wanted.remove(&segment);
        self.failed.insert(segment);
    }

    /// Removes a segment from both tiers and from the pending requests.
    pub fn remove(&mut self, segment: FileNumber) {
        self.wanted.remove(&segment);
        self.failed.remove(&segment);
        self.tiers.leaves.remove(&segment);
        for map in self.tiers.maps.iter_mut().filter(|map| map.covers(segment)) {
            map.retain(|member| member.segment != segment);
        }
    }

    /// Returns the read for the newest segment whose leaf is still wanted.
    pub fn due(&mut self) -> Option<Due> {
        self.wanted.last().copied().map(Due::Leaf)
    }

    /// Always returns `None`. It is kept for compatibility with earlier releases.
    pub fn sharing(&mut self) -> Option<&mut Sharing> {
        None
    }

    /// Always returns `false`. It is kept for compatibility with earlier releases.
    pub fn read(&mut self) -> bool {
        false
    }
}
