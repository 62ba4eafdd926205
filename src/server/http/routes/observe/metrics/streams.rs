//! Metrics of locks and streams.

use comb_storage::meters::Meters;

use super::page::{Page, by};

pub(super) fn write(page: &mut Page, Meters { locks, streams, .. }: &Meters) {
    let outcomes = [
        ("acquired", locks.acquired.get() as f64),
        ("held", locks.held.get() as f64),
        ("renewed", locks.renewed.get() as f64),
        ("released", locks.released.get() as f64),
        ("lost", locks.lost.get() as f64),
    ];
    page.counters("queen_lock_operations", "Lock operations, by outcome.", by("outcome", outcomes));
    let outcomes =
        [("committed", streams.committed.get() as f64), ("rejected", streams.rejected.get() as f64)];
    page.counters("queen_stream_cycles", "Stream cycles, by outcome.", by("outcome", outcomes));
    page.counter("queen_stream_claims", "Idle partitions leased to close windows.", streams.claims.get());
}
