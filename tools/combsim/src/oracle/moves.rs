//! Groups that are moved or deleted: what was known of their cursors is over.

use super::Oracle;
use super::model::{Fate, Lane};
use crate::profile::LATE;

/// Where a group is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// To the first message that is kept.
    Start,
    /// Behind the last one.
    End,
    /// To the first one that was stored at or after this wall time.
    Time(u64),
}

/// A change of a queue that nobody else may be busy for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It is deleted.
    Delete,
    /// A group of it is deleted.
    Forget {
        /// Index of the group.
        group: usize,
        /// Its registration goes, too.
        registration: bool,
    },
    /// A group of it is moved.
    Seek {
        /// Index of the group.
        group: usize,
        /// In this partition only.
        partition: Option<usize>,
        /// Where to.
        to: Target,
    },
}

impl Oracle {
    /// A group was moved or deleted. `changed`: cursors that the answer counts.
    pub fn moved(&mut self, queue: usize, change: Change, changed: u32, now: u64) {
        let Some(known) = self.model.queues.get_mut(queue) else { return };
        known.change = None;
        let lanes = known.lanes.clone();
        let (group, partition) = match change {
            Change::Delete => return,
            Change::Seek { .. } if changed == 0 => return, // there is no such partition
            Change::Forget { group, .. } => (group, None),
            Change::Seek { group, partition, .. } => (group, partition),
        };
        self.subscribed.remove(&(queue, group));
        if matches!(change, Change::Forget { registration: true, .. }) {
            known.registered.remove(&group);
        } else if matches!(change, Change::Seek { .. }) || known.registered.contains_key(&group) {
            // What it passed before may be gone, and it is not asked for that again.
            known.registered.insert(group, now);
        }
        for (index, lane) in lanes.into_iter().enumerate() {
            if partition.is_none_or(|partition| partition == index) {
                let (low, high) = match change {
                    Change::Seek { to: Target::End, .. } => self.end(lane),
                    Change::Seek { to: Target::Start, .. } => (0, Some(0)),
                    Change::Forget { .. } if group != LATE => (0, Some(0)),
                    // At a time that the oracle does not know.
                    _ => (0, None),
                };
                self.put(lane, group, low, high);
            }
        }
    }

    /// Least and greatest offset behind the last message.
    fn end(&self, lane: Lane) -> (u64, Option<u64>) {
        let end = self.model.facts(lane).places.last_key_value().map_or(0, |(last, _)| last + 1);
        let perhaps = self.model.items.iter().filter(|item| {
            item.lane == lane && item.offset.is_none() && matches!(item.fate, Fate::Open(_) | Fate::Stored)
        });
        (end, Some(end + perhaps.count() as u64))
    }

    fn put(&mut self, lane: Lane, group: usize, low: u64, high: Option<u64>) {
        let life = self.model.life;
        let cursor = self.model.cursor(lane, group);
        cursor.pending.retain(|pending| pending.life == life);
        (cursor.low, cursor.high) = (low, high);
        cursor.taken.clear();
        cursor.hold = None;
        cursor.moved = true;
        // Transactions that are found to have happened did so before.
        for bundle in self.bundles.values_mut() {
            bundle.cursors.retain(|(of, other, _)| (*of, *other) != (lane, group));
        }
    }
}
