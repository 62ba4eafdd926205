//! Packed runs that are read part by part: who inflates one for a part leaves it for the next.
//!
//! Purpose: a place for each such run, handed out with every small part of it. The storage thread only keeps the places;
//! the thread that reads a part fills the one it was given.
//!
//! Invariants:
//! - Bounded in places and in bytes, one run excepted; what was asked for longest ago goes first. Dropping a place is
//!   always right.
//! - A place belongs to a partition and the base of a run, whose messages never change, wherever a rewrite puts them.
//!
//! Must not: inflate anything.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use comb_storage::index::Run;
use comb_storage::types::{Offset, PartitionId};

use crate::protocol::pop::InflatedPlace;

/// Most runs.
const RUNS_MAX: usize = 64;

/// Most bytes that they inflate to together.
pub(crate) const BYTES_MAX: u64 = 16 << 20;

#[derive(Debug)]
struct Known {
    run: (PartitionId, Offset),
    bytes: u64,
    place: InflatedPlace,
}

/// The places, the one asked for last at the end.
#[derive(Debug, Default)]
pub(crate) struct InflatedRuns {
    known: RefCell<VecDeque<Known>>,
    /// How much of `BYTES_MAX` the memory budget withholds.
    withheld: u64,
}

impl InflatedRuns {
    /// Where a run is to be had inflated, if it is read in parts as small as this one.
    pub(crate) fn place(
        &self,
        partition: PartitionId,
        run: &Run,
        first: Offset,
        last: Offset,
    ) -> Option<InflatedPlace> {
        if !run.packing.is_packed() || run.is_mostly(first, last) {
            return None;
        }
        let mut known = self.known.borrow_mut();
        let key = (partition, run.base);
        let at = known.iter().position(|known| known.run == key);
        let entry = at.and_then(|at| known.remove(at)).unwrap_or_else(|| Known {
            run: key,
            bytes: run.read_bytes(),
            place: Arc::default(),
        });
        let place = Arc::clone(&entry.place);
        known.push_back(entry);
        while known.len() > 1
            && (known.len() > RUNS_MAX
                || known.iter().map(|known| known.bytes).sum::<u64>() > BYTES_MAX - self.withheld)
        {
            known.pop_front();
        }
        Some(place)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.known.borrow().iter().map(|known| known.bytes).sum()
    }

    /// Lowers the capacity, or raises it again up to `BYTES_MAX`.
    pub(crate) fn limit(&mut self, bytes: u64) {
        self.withheld = BYTES_MAX.saturating_sub(bytes);
        while self.bytes() > bytes && self.known.get_mut().len() > 1 {
            self.known.get_mut().pop_front();
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_storage::format::run::Packing;
    use comb_storage::index::Place;
    use comb_storage::types::{FileNumber, LogTime, WallTime};

    use super::*;

    fn run(base: u64, kib: u16) -> Run {
        Run {
            base: Offset(base),
            count: 100,
            bytes: 4000,
            packing: Packing::from_kib(kib),
            created: WallTime(1),
            logged: LogTime(1),
            place: Place { segment: FileNumber(1), position: 4096 },
        }
    }

    #[test]
    fn small_parts_of_a_packed_run_share_a_place_and_large_ones_have_none() {
        let runs = InflatedRuns::default();
        let place = |partition, run: &Run, first, last| {
            runs.place(PartitionId(partition), run, Offset(run.base.0 + first), Offset(run.base.0 + last))
        };
        let first = place(1, &run(0, 30), 0, 9).unwrap();
        assert!(Arc::ptr_eq(&first, &place(1, &run(0, 30), 10, 58).unwrap()));
        assert!(!Arc::ptr_eq(&first, &place(2, &run(0, 30), 0, 0).unwrap()));
        assert!(!Arc::ptr_eq(&first, &place(1, &run(100, 30), 0, 0).unwrap()));
        assert!(place(1, &run(0, 30), 50, 99).is_none(), "half of it");
        assert!(place(1, &run(0, 0), 0, 0).is_none(), "not packed");
    }

    #[test]
    fn places_are_bounded_in_number_and_in_bytes_and_the_oldest_goes_first() {
        let runs = InflatedRuns::default();
        let ask = |base, kib| runs.place(PartitionId(1), &run(base, kib), Offset(base), Offset(base));
        let old = ask(0, 1).unwrap();
        let next = ask(100, 1).unwrap();
        for n in 2..64 {
            ask(n * 100, 1);
        }
        assert!(Arc::ptr_eq(&old, &ask(0, 1).unwrap()), "64 are kept");
        ask(6400, 1);
        assert!(Arc::ptr_eq(&old, &ask(0, 1).unwrap()), "asked for lately");
        assert!(!Arc::ptr_eq(&next, &ask(100, 1).unwrap()));
        let large = ask(10_000, 60_000).unwrap();
        assert!(Arc::ptr_eq(&large, &ask(10_000, 60_000).unwrap()), "one is kept whatever its size");
        assert_eq!(runs.known.borrow().len(), 1);
        assert_eq!(Arc::strong_count(&old), 1);
    }
}
