//! Each partition that is loaded compares its few dead letters with all stored ones.

use comb_storage::format::table::IdSet;
use comb_storage::types::PartitionId;

use crate::HEAP;
use crate::harness::isolated;

#[test]
fn an_intersection_does_not_copy_the_larger_set() {
    isolated(|_| {
        let large: IdSet = (0..4_000_000).step_by(8).map(PartitionId).collect();
        let small: IdSet = [8, 9].map(PartitionId).into_iter().collect();
        for (one, other) in [(&small, &large), (&large, &small)] {
            let before = HEAP.current_usage();
            HEAP.reset_peak_usage();
            assert!(one.intersection(other).iter().eq([PartitionId(8)]));
            let taken = HEAP.peak_usage().saturating_sub(before) as u64;
            assert!(taken < large.bytes() / 4, "{taken} bytes for a set of {}", large.bytes());
        }
    });
}
