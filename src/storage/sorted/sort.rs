//! One instance of the standard sort for all element types. It sorts their positions, and then moves the elements.

use std::cmp::Ordering;

/// Stable sorts for code that does no work per message. They allocate, and compare through a function pointer.
pub trait SharedSort<T> {
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.shared_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    fn shared_sort(&mut self)
    where
        T: Ord,
    {
        self.shared_sort_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    #[expect(clippy::indexing_slicing, reason = "the positions are those of the slice")]
    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > 1 {
            let order = sorted_positions(self.len(), &mut |one, other| compare(&self[one], &self[other]));
            permute(order, &mut |one, other| self.swap(one, other));
        }
    }
}

#[inline(never)]
fn sorted_positions(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|one, other| compare(*one, *other));
    order
}

/// Brings the element at `sources[n]` to position `n`, by following each cycle of the permutation once.
#[inline(never)]
#[expect(clippy::indexing_slicing, reason = "the values are a permutation of the positions")]
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut target = start;
        loop {
            let source = std::mem::replace(&mut sources[target], target);
            if source == start {
                break;
            }
            swap(target, source);
            target = source;
        }
    }
}
