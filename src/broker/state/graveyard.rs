//! What deleted queues and groups left behind, freed a bounded number at a time.
//!
//! The record of a deletion is one, so a queue goes out of sight in one step: its name, itself and its groups.
//! Its partitions, cursors and dead letters may be millions; they stay in their tables and go in later steps. So do the
//! cursors of a group.
//!
//! Invariants:
//! - Whatever is decided about a partition, cursor, lease or dead letter looks for its queue or group first, and does
//!   not find it. A checkpoint may hold records of remains; at start they are passed over like the records of every
//!   queue that is gone.
//! - Identities are never used again, so nothing here can be taken for something newer.
//!
//! Must not: change what any answer says.

use std::collections::BTreeSet;
use std::ops::Range;

use super::State;
use super::names::{IntoValues, Names};
use crate::types::{DeadLetterId, GroupId, PartitionId, WallTime};

/// A queue's partitions are visited by id range, instead of being copied, if it owns at least one id in this many.
const DENSITY_MIN: u64 = 8;

/// Keys of dead letters.
pub(in crate::broker) type Letters = BTreeSet<(WallTime, DeadLetterId)>;

/// The remains of one queue or group.
#[derive(Debug)]
pub(in crate::broker) struct Grave {
    /// Partitions of the queue that are not open yet.
    partitions: IntoValues,
    /// Whether they stay: only cursors go.
    keep: bool,
    /// Partitions beside those that the queue names.
    more: Vec<PartitionId>,
    /// Further partition ids to try; some may belong to other queues or to none.
    range: Range<u64>,
    /// The groups, which are gone already.
    groups: Vec<GroupId>,
    /// The dead letters.
    letters: Letters,
    /// The partition that is being freed, and how many of its cursors are gone.
    open: Option<(PartitionId, usize)>,
}

impl Grave {
    /// Of a queue: its partitions, the internal ones of its groups, its groups and the keys of its dead letters.
    pub(in crate::broker) fn of_queue(
        partitions: IntoValues,
        internal: Vec<PartitionId>,
        groups: Vec<GroupId>,
        letters: Letters,
    ) -> Grave {
        Grave { partitions, keep: false, more: internal, range: 0..0, groups, letters, open: None }
    }

    /// Of a group: the partitions that only it got.
    pub(super) fn of_lanes(lanes: Vec<PartitionId>, group: GroupId) -> Grave {
        Grave::of_queue(Names::new(0).into_values(), lanes, vec![group], Letters::new())
    }

    /// Of a group: the partitions in which it may have cursors. They are not ordered by id while a checkpoint is loaded.
    pub(super) fn of_group(partitions: &Names, is_ordered: bool, group: GroupId) -> Grave {
        let ends = partitions.values().next().zip(partitions.values().next_back());
        let range = ends.map_or(0..0, |(first, last)| first.0..last.0 + 1);
        let is_dense = range
            .end
            .checked_sub(range.start)
            .is_some_and(|ids| ids <= DENSITY_MIN * partitions.len() as u64);
        let (more, range) =
            if is_dense && is_ordered { (Vec::new(), range) } else { (partitions.values().collect(), 0..0) };
        Grave { keep: true, range, ..Grave::of_lanes(more, group) }
    }
}

impl State {
    /// Frees at most `most` cursors, partitions and dead letters of deleted queues. Whether there are more.
    pub fn free_some(&mut self, most: usize) -> bool {
        let mut left = most;
        while left > 0 {
            let Some(mut grave) = self.graveyard.pop() else { break };
            let mut more = true;
            while more && left > 0 {
                left -= 1;
                more = self.free_one(&mut grave);
            }
            if more {
                self.graveyard.push(grave);
            }
        }
        self.attributes.free_orphans(left);
        self.has_remains()
    }

    /// Dead letters of deleted queues that are still in the tables.
    pub(in crate::broker) fn buried_letters(&self) -> usize {
        self.graveyard.iter().map(|grave| grave.letters.len()).sum()
    }

    /// Whether deleted queues left something that is to be freed.
    #[must_use]
    pub fn has_remains(&self) -> bool {
        !self.graveyard.is_empty() || self.attributes.has_orphans()
    }

    /// Frees one thing; `false` if there was none.
    fn free_one(&mut self, grave: &mut Grave) -> bool {
        if grave.open.is_none() {
            let next = grave
                .partitions
                .next()
                .or_else(|| grave.more.pop())
                .or_else(|| grave.range.next_back().map(PartitionId));
            grave.open = next.map(|id| (id, 0));
        }
        let Some((partition, gone)) = &mut grave.open else {
            let Some(key) = grave.letters.pop_first() else { return false };
            self.take_letter(key);
            return true;
        };
        if let Some(group) = grave.groups.get(*gone) {
            self.set_cursor(*partition, *group, None);
            *gone += 1;
        } else {
            let known = if grave.keep { None } else { self.partitions.swap_remove(partition) };
            if let Some(known) = known {
                self.attributes.release_partition(known.id);
                for span in known.spans.iter() {
                    let messages = span.end().0.saturating_sub(span.base.max(known.start).0);
                    self.index.died(span.segment(), messages);
                }
            }
            grave.open = None;
        }
        true
    }
}
