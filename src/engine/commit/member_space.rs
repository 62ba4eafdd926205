//! Disk space in a cluster: a leader fills only the segments that a majority can store (`docs/adr/0062`).

use super::Engine;
use crate::engine::replicated::{Allowance, Space};
use crate::engine::space::Relief;
use crate::io::Ring;

impl<R: Ring> Engine<R> {
    /// What this node has prepared, and what it keeps free.
    pub(crate) fn space(&self) -> Space {
        let uses_reserve = self.relief != Relief::None || self.has_reserve_segment;
        Space {
            last_segment: self.segments.last(),
            uses_reserve,
            is_full: self.full_free_bytes.is_some() && (uses_reserve || !self.segments.has_next()),
            lacks_cursor_file: self.no_cursor_file().is_some(),
            checkpoint_bytes: self.checkpointing.file_bytes,
            dropped_segments: self.waiting,
        }
    }

    pub(crate) fn set_allowance(&mut self, allowance: Allowance) {
        self.allowance = allowance;
    }

    /// Whether a segment that may take pushes is ready after the active one.
    pub(in crate::engine) fn has_next_segment(&self) -> bool {
        self.segments.has_next() && self.active_segment() < self.allowance.pushes
    }

    /// Whether a segment that may take moved runs is ready.
    pub(in crate::engine) fn has_segment_for_moves(&self) -> bool {
        self.segments.has_next() && self.active_segment() < self.allowance.moves
    }

    /// Whether the active segment takes only what frees space.
    pub(in crate::engine) fn is_in_reserve(&self) -> bool {
        self.has_reserve_segment || self.active_segment() > self.allowance.pushes
    }

    /// The free bytes of the disk, here or on a member that the majority needs, that has no space for another segment.
    pub(in crate::engine) fn shortage(&self) -> Option<u64> {
        let of_majority =
            self.allowance.full_free_bytes.filter(|_| self.active_segment() >= self.allowance.pushes);
        self.full_free_bytes.or(of_majority)
    }

    /// Whether this node may begin the next segment. A follower does so only when its leader has.
    pub(in crate::engine) fn may_roll(&self) -> bool {
        let limit = if self.roll_asked { self.allowance.moves } else { self.allowance.pushes };
        !self.follows() && self.active_segment() < limit
    }

    /// A follower needs the next segment now, and may take it from the reserve.
    pub(super) fn demand_segment(&mut self) {
        let next = self.active_segment().next();
        let Some(replication) = self.replication.as_mut().filter(|_| self.full_free_bytes.is_some()) else {
            return;
        };
        if self.relief != Relief::Asked {
            self.relief = Relief::Wanted;
        }
        if std::mem::replace(&mut replication.demanded, next) != next {
            self.segments.again_at_us = 0;
        }
    }
}
