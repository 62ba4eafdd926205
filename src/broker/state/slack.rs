//! Memory that tables hold after they were large.
//!
//! A table grows by doubling and never shrinks by itself: a hundred thousand queues that were deleted would go on taking
//! their place. So once something happened every table is looked at, a few seconds later, and again as long as there is
//! something to give back.
//!
//! Invariants:
//! - One table is made smaller in a step. What is left in it moves, which takes as long as when it grew.
//! - Where nothing happens, nothing is looked at.
//!
//! Must not: change what a table says.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash};

use hashbrown::HashMap;
use indexmap::IndexMap;

use super::State;

/// A table that has room for no more than this is left alone.
const ROOM_LEAST: usize = 256;

/// A table is made smaller when it has room for more than so many times what is in it.
const ROOM_MOST: usize = 4;

/// Something that may hold more memory than it needs.
pub(crate) trait Slack {
    /// Gives some of it back; whether it did: then there may be more.
    fn give_back(&mut self) -> bool;
}

/// What a table that holds `len` things and has room for `room` should have room for, if it is much less.
fn fitting(len: usize, room: usize) -> Option<usize> {
    (room > ROOM_LEAST && room / ROOM_MOST > len).then_some(2 * len)
}

impl<K: Eq + Hash, V, S: BuildHasher> Slack for HashMap<K, V, S> {
    fn give_back(&mut self) -> bool {
        fitting(self.len(), self.capacity()).map(|room| self.shrink_to(room)).is_some()
    }
}

impl<K, V, S> Slack for IndexMap<K, V, S> {
    fn give_back(&mut self) -> bool {
        fitting(self.len(), self.capacity()).map(|room| self.shrink_to(room)).is_some()
    }
}

impl<T> Slack for VecDeque<T> {
    fn give_back(&mut self) -> bool {
        fitting(self.len(), self.capacity()).map(|room| self.shrink_to(room)).is_some()
    }
}

impl<T> Slack for Vec<T> {
    fn give_back(&mut self) -> bool {
        fitting(self.len(), self.capacity()).map(|room| self.shrink_to(room)).is_some()
    }
}

impl State {
    /// The entries of the tables that timed work shrinks without any request.
    pub(crate) fn swept_entries(&self) -> usize {
        self.resident_count() + self.cursors.full_len()
    }
}

impl Slack for State {
    fn give_back(&mut self) -> bool {
        self.queues.give_back()
            || self.groups.give_back()
            || self.seeds.give_back()
            || self.dead_letters.give_back()
            || self.graveyard.give_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_was_large_is_made_smaller_and_keeps_what_is_in_it() {
        let mut table: HashMap<u32, u32> = (0..100_000).map(|n| (n, n)).collect();
        assert!(!table.give_back(), "it is full");
        table.retain(|n, _| *n < 1000);
        let before = table.capacity();
        assert!(table.give_back());
        assert!(table.capacity() < before / 10 && table.len() == 1000 && table.get(&7) == Some(&7));
        assert!(!table.give_back(), "once is enough");
        let mut small: Vec<u8> = Vec::with_capacity(ROOM_LEAST);
        assert!(!small.give_back());
    }
}
