//! The start of a group in a partition whose earlier messages are in a sealed segment.

use comb_storage::engine::Machine;
use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::format::run::RunHeader;
use comb_storage::index::{Lookup, Place};
use comb_storage::types::{FileNumber, GroupId, Offset, PartitionId, WallTime};

use super::{Bench, apply_run};

const PARTITION: PartitionId = PartitionId(1);

/// Offsets 0 to 3 have the timestamps 1 to 4, and offset 4 has 10. Groups 1, 2, ... start at these times.
fn pushed_after_sealing(starts: &[u64], keeps_rows: bool) -> Bench {
    let mut bench = Bench::default();
    bench.queue(1, "orders", 30);
    bench.partition(1, 1, "order-1", None);
    for _ in 0..4 {
        bench.push(1, 1);
    }
    for (id, time) in (1..).zip(starts) {
        bench.group_with(id, 1, &id.to_string(), StartPolicy::From(WallTime(*time)), false);
    }
    bench.live.index.set_indexed(FileNumber(1));
    while !keeps_rows && bench.live.evict_rows(0) {}
    let run = RunHeader { base: Offset(4), created: WallTime(10), ..bench.open().runs[0].0 };
    apply_run(&mut bench.live, &run, Place { segment: FileNumber(2), position: 4096 }).unwrap();
    bench
}

fn start_of(bench: &Bench, group: u64) -> Result<u64, Lookup> {
    let state = &bench.live;
    let cursor = state.cursor_or_seed(&state.partitions[&PARTITION], &state.groups[&GroupId(group)])?;
    Ok(cursor.next.0)
}

#[test]
fn a_group_that_starts_after_the_sealed_messages_needs_no_lookup() {
    let bench = pushed_after_sealing(&[4, 5, 10, 11], false);
    assert!(matches!(start_of(&bench, 1), Err(Lookup::Created { time: WallTime(4), .. })));
    assert_eq!([2, 3, 4].map(|group| start_of(&bench, group)), [Ok(4), Ok(4), Ok(5)]);
    assert_eq!(bench.live.seeds.len(), 2);
}

#[test]
fn rows_in_memory_give_the_same_starts_without_seeds() {
    let bench = pushed_after_sealing(&[4, 5, 10, 11], true);
    assert_eq!([1, 2, 3, 4].map(|group| start_of(&bench, group)), [Ok(3), Ok(4), Ok(4), Ok(5)]);
    assert!(bench.live.seeds.is_empty());
}

#[test]
fn a_seed_ends_with_a_cursor_a_new_start_or_its_group() {
    let mut bench = pushed_after_sealing(&[5, 5, 5], false);
    assert_eq!(bench.live.seeds.len(), 3);
    bench.cursor(1, 1, 5, None);
    bench.group_with(2, 1, "2", StartPolicy::From(WallTime(2)), false);
    bench.live.apply(&Delta::GroupDeleted(GroupId(3))).unwrap();
    while bench.live.free_some(10) {}
    assert!(bench.live.seeds.is_empty());
    assert!(matches!(start_of(&bench, 2), Err(Lookup::Created { time: WallTime(2), .. })));
}
