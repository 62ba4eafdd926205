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

use comb_storage::format::table::IdSet;
use comb_storage::types::{DeadLetterId, GroupId, PartitionId, WallTime};

use super::State;
use super::store::loads::PartitionWalk;

/// Keys of dead letters.
pub(crate) type Letters = BTreeSet<(WallTime, DeadLetterId)>;

/// The remains of one queue or group.
#[derive(Debug)]
pub(crate) struct Grave {
    /// Partitions of the queue that are not open yet.
    partitions: PartitionWalk,
    /// Whether they stay: only cursors go.
    keep: bool,
    /// Partitions beside those that the queue names.
    more: Vec<PartitionId>,

    /// The groups, which are gone already.
    groups: Vec<GroupId>,
    /// The dead letters.
    letters: Letters,
    /// The partition that is being freed, and how many of its cursors are gone.
    open: Option<(PartitionId, usize)>,
}

impl Grave {
    /// Of a queue: its partitions, the internal ones of its groups, its groups and the keys of its dead letters.
    pub(crate) fn of_queue(
        partitions: IdSet,
        internal: Vec<PartitionId>,
        groups: Vec<GroupId>,
        letters: Letters,
    ) -> Grave {
        Grave {
            partitions: PartitionWalk::ascending(partitions),
            keep: false,
            more: internal,
            groups,
            letters,
            open: None,
        }
    }

    /// Of a group: the partitions that only it got.
    pub(super) fn of_lanes(lanes: Vec<PartitionId>, group: GroupId) -> Grave {
        Grave::of_queue(IdSet::default(), lanes, vec![group], Letters::new())
    }

    /// Of a group: the partitions in which it may have cursors.
    pub(super) fn of_group(partitions: IdSet, group: GroupId) -> Grave {
        Grave { keep: true, ..Grave::of_queue(partitions, Vec::new(), vec![group], Letters::new()) }
    }
}

impl State {
    /// Frees at most `most` cursors, partitions and dead letters of deleted queues. Whether there are more.
    pub(crate) fn free_some(&mut self, most: usize) -> bool {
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
    pub(crate) fn buried_letters(&self) -> usize {
        self.graveyard.iter().map(|grave| grave.letters.len()).sum()
    }

    /// Whether deleted queues left something that is to be freed.
    #[must_use]
    pub(crate) fn has_remains(&self) -> bool {
        !self.graveyard.is_empty() || self.attributes.has_orphans()
    }

    /// Frees one thing; `false` if there was none.
    fn free_one(&mut self, grave: &mut Grave) -> bool {
        if grave.open.is_none() {
            let next = grave.partitions.advance().or_else(|| grave.more.pop());
            grave.open = next.map(|id| (id, 0));
        }
        let Some((partition, gone)) = &mut grave.open else {
            let Some(key) = grave.letters.pop_first() else { return false };
            self.dead_letters.remove(key.1);
            return true;
        };
        if let Some(group) = grave.groups.get(*gone) {
            self.set_cursor(*partition, *group, None);
            *gone += 1;
        } else {
            let known = if grave.keep { None } else { self.take_partition(*partition) };
            if let Some(known) = known {
                self.attributes.release_partition(known.id);
                // The summary has accounted for a stored partition.
                for span in known.spans.iter().filter(|_| !known.is_stored) {
                    let messages = span.end().0.saturating_sub(span.base.max(known.start).0);
                    self.index.died(span.segment(), messages);
                }
            }
            grave.open = None;
        }
        true
    }
}
