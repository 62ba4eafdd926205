//! The maintenance thread's copy of the tiers.
//!
//! In a daemon, `engine::id_maps` decides what it holds. A program that drives `Maintenance` itself names segments with
//! `want`, and gets a leaf for each.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{Keys, Leaf, Tiers};
use crate::sorted::{SharedSort as _, SortedSet};
use crate::types::FileNumber;

/// What is to be read next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// The filter of a segment; `Builder::insert` takes it.
    Filter(FileNumber),
    /// The ids of a segment, for a leaf with a second filter; `Builder::insert` takes it.
    Leaf(FileNumber),
    /// Never due; kept for compatibility.
    Ids(FileNumber),
}

/// Has no values; kept for compatibility.
#[derive(Debug)]
pub enum Sharing {}

impl Sharing {
    /// Cannot be called.
    pub fn insert(&mut self, _: Keys) {
        match *self {}
    }
}

/// The tiers and what they lack.
#[derive(Debug, Default)]
pub struct Builder {
    pub(crate) tiers: Tiers,
    /// Segments whose leaf is to be read.
    wanted: SortedSet<FileNumber>,
    /// Segments that could not be read. They are tried again after the next seal, because a lookup may have rebuilt
    /// their index by then.
    failed: SortedSet<FileNumber>,
}

impl Builder {
    /// The tiers as they are, to be handed out.
    #[must_use]
    pub fn tiers(&self) -> Arc<Tiers> {
        let mut by_age = Vec::from_iter(self.tiers.leaves.clone());
        by_age.shared_sort_by_key(|(_, leaf)| Reverse(leaf.last_logged));
        Arc::new(Tiers { by_age, ..self.tiers.clone() })
    }

    /// Names sealed segments that have an index file and no filter here.
    pub fn want(&mut self, segments: impl IntoIterator<Item = FileNumber>) {
        self.wanted.extend(segments.into_iter().filter(|segment| !self.tiers.knows(*segment)));
    }

    /// Puts a leaf in its place.
    pub fn insert(&mut self, segment: FileNumber, leaf: Leaf) {
        self.remove(segment);
        self.tiers.leaves.insert(segment, Arc::new(leaf));
    }

    /// A segment was sealed and has its leaf.
    pub fn insert_sealed(&mut self, segment: FileNumber, leaf: Leaf) {
        self.insert(segment, leaf);
        let failed = std::mem::take(&mut self.failed);
        self.want(failed);
    }

    /// What is due could not be read, so the segment has no filter for now.
    pub fn fail(&mut self, due: Due) {
        let (Due::Filter(segment) | Due::Leaf(segment) | Due::Ids(segment)) = due;
        self.wanted.remove(&segment);
        self.failed.insert(segment);
    }

    /// Forgets a segment that is gone.
    pub fn remove(&mut self, segment: FileNumber) {
        self.wanted.remove(&segment);
        self.failed.remove(&segment);
        self.tiers.leaves.remove(&segment);
        for map in self.tiers.maps.iter_mut().filter(|map| map.covers(segment)) {
            map.retain(|member| member.segment != segment);
        }
    }

    /// What is to be read next, if anything.
    pub fn due(&mut self) -> Option<Due> {
        self.wanted.last().copied().map(Due::Leaf)
    }

    /// Always `None`, because [`Due::Ids`] is never due.
    pub fn sharing(&mut self) -> Option<&mut Sharing> {
        None
    }

    /// Always `false`, because [`Due::Ids`] is never due.
    pub fn read(&mut self) -> bool {
        false
    }
}
