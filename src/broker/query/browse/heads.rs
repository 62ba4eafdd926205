//! Which partitions can hold the newest messages, and the next one of each.
//!
//! Purpose: merge any number of partitions by the time of their messages without holding more of them than a page needs.
//!
//! Invariant: a partition is left out only when enough others are known to have a newer message each.
//!
//! Must not: know where messages are.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use comb_storage::types::{Offset, PartitionId, WallTime};

/// The next message of a partition, as far as it is known. Ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Head {
    /// None of its messages that are left is newer.
    pub(super) newest: WallTime,
    /// There is one of exactly this time.
    pub(super) is_sure: bool,
    /// The partition.
    pub(super) partition: PartitionId,
    /// The messages that are left are below this offset. Nothing: where the window ends has to be looked up.
    pub(super) below: Option<Offset>,
}

/// Heads of partitions, while they are collected.
#[derive(Debug, Default)]
pub(super) struct Heads {
    /// The oldest first.
    all: BinaryHeap<Reverse<Head>>,
    sure: u64,
}

impl Heads {
    /// Adds one where `wanted` messages are to be found, and drops those that cannot be among them any more.
    pub(super) fn add(&mut self, head: Head, wanted: u64) {
        self.sure += u64::from(head.is_sure);
        self.all.push(Reverse(head));
        while let Some(Reverse(oldest)) = self.all.peek()
            && self.sure - u64::from(oldest.is_sure) >= wanted
        {
            self.sure -= u64::from(oldest.is_sure);
            self.all.pop();
        }
    }

    /// No older message can be among the `wanted` newest.
    pub(super) fn oldest_needed(&self, wanted: u64) -> WallTime {
        self.all.peek().filter(|_| self.sure >= wanted).map_or(WallTime(0), |Reverse(head)| head.newest)
    }

    /// Heads that may turn out to be older than they seem, or to be none.
    pub(super) fn unsure(&self) -> u64 {
        self.all.len() as u64 - self.sure
    }

    /// The heads, to be taken newest first.
    pub(super) fn into_merge(self) -> BinaryHeap<Head> {
        self.all.into_iter().map(|Reverse(head)| head).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(newest: u64, is_sure: bool) -> Head {
        Head { newest: WallTime(newest), is_sure, partition: PartitionId(newest), below: None }
    }

    fn left(heads: Heads) -> Vec<u64> {
        let mut merge = heads.into_merge();
        std::iter::from_fn(|| merge.pop()).map(|head| head.newest.0).collect()
    }

    #[test]
    fn no_more_are_kept_than_are_wanted() {
        let mut heads = Heads::default();
        for newest in [5, 9, 1, 7, 3, 8] {
            heads.add(head(newest, true), 3);
        }
        assert_eq!(left(heads), [9, 8, 7]);
    }

    #[test]
    fn what_may_be_none_takes_nobodys_place() {
        let mut heads = Heads::default();
        for (newest, is_sure) in
            [(5, true), (9, false), (1, true), (7, true), (3, false), (8, false), (6, false)]
        {
            heads.add(head(newest, is_sure), 2);
        }
        assert_eq!(heads.unsure(), 3);
        assert_eq!(left(heads), [9, 8, 7, 6, 5], "two are sure, and all that may be newer than those");
    }
}
