//! The settled operations, ordered by the time from which they may leave memory.
//!
//! They nearly always arrive at the end and leave at the start, so a queue holds them. A tree holds the exceptions.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use comb_storage::types::{OperationId, WallTime};
use smallvec::SmallVec;

use super::rows::Row;

pub(super) type Key = (WallTime, OperationId);

/// Maximum entries that one removal moves from the queue to the tree.
const MOVED_MAX: usize = 64;

/// The queue and the list of additions do not shrink below this capacity.
const CAPACITY_MIN: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Settled {
    /// Ascending.
    queue: VecDeque<(Key, Row)>,
    tree: BTreeMap<Key, Row>,
    /// Additions since the last `flush`. The operations of one ack have the same time and random ids.
    added: Vec<(Key, Row)>,
}

impl Settled {
    /// Adds a key that is absent. Readers see it after `flush`.
    pub(super) fn add(&mut self, key: Key, row: Row) {
        self.added.push((key, row));
    }

    #[inline]
    pub(super) fn flush(&mut self) {
        if !self.added.is_empty() {
            self.enter_added();
        }
    }

    fn enter_added(&mut self) {
        // Numbers sort faster than entries. The additions nearly always have one time; what is out of order goes to the tree.
        let leading = |((_, id), _): &(Key, Row)| (id.0 >> 96) as u64;
        let mut order: SmallVec<[u64; 128]> =
            (0..).zip(&self.added).map(|(at, new)| leading(new) << 32 | at).collect();
        order.sort_unstable();
        for &(key, row) in order.iter().filter_map(|number| self.added.get(*number as u32 as usize)) {
            let fits = |queue: &VecDeque<(Key, Row)>| queue.back().is_none_or(|(last, _)| *last < key);
            if !fits(&self.queue) {
                // A time in the future must not keep all later additions out of the queue.
                self.tree.extend(self.queue.pop_back());
            }
            match fits(&self.queue) {
                true => self.queue.push_back((key, row)),
                false => _ = self.tree.insert(key, row),
            }
        }
        self.added.clear();
        self.added.shrink_to(CAPACITY_MIN);
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.flush();
        if self.queue.front().is_some_and(|(first, _)| first == key) {
            self.queue.pop_front();
        } else if self.tree.remove(key).is_none()
            && let Ok(at) = self.queue.binary_search_by_key(key, |(known, _)| *known)
        {
            self.queue.remove(at);
            // The entries before it have stayed, and would make every later removal shift the queue.
            self.tree.extend(self.queue.drain(..at.min(MOVED_MAX)));
        }
        if self.queue.capacity() > 4 * self.queue.len().max(CAPACITY_MIN) {
            self.queue.shrink_to(2 * self.queue.len().max(CAPACITY_MIN));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.tree.len()
    }

    /// The entries after a key, in order.
    pub(super) fn after(&self, key: Key) -> impl Iterator<Item = (Key, Row)> {
        debug_assert!(self.added.is_empty());
        let start = self.queue.partition_point(|(known, _)| *known <= key);
        let mut queued = self.queue.range(start..).copied().peekable();
        let others = self.tree.range((Bound::Excluded(key), Bound::Unbounded));
        let mut others = others.map(|(key, row)| (*key, *row)).peekable();
        std::iter::from_fn(move || match (queued.peek(), others.peek()) {
            (Some((one, _)), Some((other, _))) if other < one => others.next(),
            (Some(_), _) => queued.next(),
            (None, _) => others.next(),
        })
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::io::sim::Chance;

    use super::super::rows::Rows;
    use super::*;

    fn key(time: u64, id: u64) -> Key {
        (WallTime(time), OperationId(id.into()))
    }

    #[test]
    fn it_behaves_like_a_b_tree() {
        let (mut settled, mut model, random) = (Settled::default(), BTreeMap::new(), &mut Chance(1));
        let mut rows = Rows::default();
        for now in 100..3000 {
            let time = if random.below(4) == 0 { now + random.below(200) - 100 } else { now };
            for _ in 0..random.below(4) {
                let (key, row) = (key(time, random.below(u64::MAX)), rows.insert(Default::default()));
                settled.add(key, row);
                model.insert(key, row);
            }
            for _ in 0..random.below(4) {
                let at = if random.below(4) == 0 { random.index(model.len() + 1) } else { 0 };
                let removed = model.keys().nth(at).copied().unwrap_or_default();
                settled.remove(&removed);
                model.remove(&removed);
            }
            settled.flush();
            let from = model.keys().nth(random.index(model.len() + 1)).copied().unwrap_or_default();
            let expected = model.iter().map(|(key, row)| (*key, *row)).filter(|(key, _)| *key > from);
            assert!(settled.after(from).eq(expected) && settled.len() == model.len());
        }
    }

    #[test]
    fn entries_that_stay_or_lie_in_the_future_leave_the_queue_to_the_others() {
        let (mut settled, row) = (Settled::default(), Rows::default().insert(Default::default()));
        for time in [1, 2, u64::MAX, 3, 4, 5] {
            settled.add(key(time, 0), row);
            settled.flush();
        }
        settled.remove(&key(3, 0));
        assert_eq!(settled.queue, [(key(4, 0), row), (key(5, 0), row)]);
    }
}
