//! Sums a value over a large table, a block at a time.

/// Entries per block.
const BLOCK: usize = 512;

/// The sums of a table's blocks. New entries are counted at once, and a change of an older one when its block's turn comes.
#[derive(Debug, Default)]
pub(super) struct Census<T> {
    blocks: Vec<T>,
    /// The length of the table at the last update.
    len: usize,
    next: usize,
    /// Blocks that have not been counted since the last change.
    outdated: usize,
}

/// A value that can be summed.
pub(super) trait Tally: Copy + Default {
    fn and(self, other: Self) -> Self;
}

impl Tally for u64 {
    fn and(self, other: u64) -> u64 {
        self + other
    }
}

impl<T: Tally> Census<T> {
    /// Counts the new entries and the next block, and returns the sum of all blocks.
    pub(super) fn update(&mut self, len: usize, has_changed: bool, entry: impl Fn(usize) -> T) -> T {
        let count = len.div_ceil(BLOCK);
        self.blocks.resize(count, T::default());
        if has_changed {
            self.outdated = count;
        }
        self.outdated = self.outdated.min(count);
        let resized = if len == self.len { count } else { len.min(self.len) / BLOCK };
        let turn = (self.outdated > 0).then(|| {
            self.outdated -= 1;
            self.next = (self.next + 1) % count;
            self.next
        });
        for number in (resized..count).chain(turn.filter(|turn| *turn < resized)) {
            let positions = number * BLOCK..len.min((number + 1) * BLOCK);
            if let Some(block) = self.blocks.get_mut(number) {
                *block = positions.map(&entry).fold(T::default(), T::and);
            }
        }
        self.len = len;
        self.blocks.iter().copied().fold(T::default(), T::and)
    }

    /// Whether every block has been counted since the last change.
    pub(super) fn is_current(&self) -> bool {
        self.outdated == 0
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn growth_is_counted_at_once_and_changes_within_one_round() {
        let (mut census, visits) = (Census::default(), Cell::new(0));
        let mut update = |len, has_changed, value: u64| {
            let sum = census.update(len, has_changed, |_| {
                visits.set(visits.get() + 1);
                value
            });
            (sum, census.is_current())
        };
        assert_eq!(update(10 * BLOCK + 3, true, 1).0, 10 * BLOCK as u64 + 3);
        assert_eq!(update(5 * BLOCK + 1, true, 1).0, 5 * BLOCK as u64 + 1);
        visits.set(0);
        assert!(!update(5 * BLOCK + 1, true, 2).1);
        assert!(visits.get() <= BLOCK);
        let last = (0..5).map(|_| update(5 * BLOCK + 1, false, 2)).last();
        assert_eq!(last, Some((10 * BLOCK as u64 + 2, true)));
        assert_eq!(update(0, true, 2), (0, true));
    }
}
