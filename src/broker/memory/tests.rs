//! The division of the limit.

use super::*;

const MIB: u64 = 1 << 20;
const PRIORITIES: [Priority; 3] = [Priority::Produce, Priority::Consume, Priority::Finish];

fn shares(parts: &[(Part, u64)], reserve: Reserve) -> Shares {
    let budget = Budget::default();
    assert!(budget.shares().is_none());
    budget.set_limit(Limit { bytes: 256 * MIB, source: "cgroup", setting: None });
    budget.set_storage(&Sizes::default(), reserve);
    parts.iter().for_each(|(part, size)| budget.set(*part, size * MIB));
    budget.shares().expect("there is a limit")
}

#[test]
fn caches_shrink_first_then_producers_stop_then_consumers() {
    let at = |state| shares(&[(Part::Partitions, state)], Reserve::default());
    let headroom = |state| PRIORITIES.map(|priority| at(state).headroom(priority) / MIB);
    assert_eq!([0, 100, 160, 250].map(|state| at(state).for_caches() / MIB), [160, 60, 4, 4]);
    assert_eq!([160, 176, 192, 208].map(headroom), [[16, 32, 48], [0, 16, 32], [0, 0, 16], [0, 0, 0]]);
    assert_eq!([100, 208, 250].map(|state| at(state).for_requests() / MIB), [124, 16, 16]);
    assert_eq!([140, 141].map(|state| at(state).is_under_pressure()), [false, true]);
    assert_eq!([224, 225].map(|state| at(state).is_exhausted()), [false, true]);
}

#[test]
fn only_producers_leave_memory_for_another_group_and_for_large_requests() {
    let reserve =
        Reserve { cursors: 10 * MIB, scans: 5 * MIB, next_group: 20 * MIB, rebuild: MIB, resize: 0 };
    let headroom = |parts| PRIORITIES.map(|priority| shares(parts, reserve).headroom(priority) / MIB);
    assert_eq!(headroom(&[(Part::Partitions, 100)]), [40, 76, 97]);
    assert_eq!(headroom(&[(Part::Partitions, 100), (Part::Requests, 120)]), [3, 76, 97]);
}

#[test]
fn the_copy_of_a_table_stops_producers_only_if_it_would_not_fit() {
    let at =
        |resize| shares(&[(Part::Partitions, 150)], Reserve { resize: resize * MIB, ..Reserve::default() });
    assert_eq!([0, 40, 70, 80].map(|resize| at(resize).headroom(Priority::Produce) / MIB), [26, 26, 4, 0]);
    assert!(at(70).fullness() < 1.0 && at(80).fullness() > 1.0);
    assert_eq!(at(40).for_requests() / MIB, 34);
}

#[test]
fn a_rejection_names_the_largest_part_and_its_remedy() {
    let parts = [(Part::Partitions, 20), (Part::DeadLetters, 150), (Part::Caches, 200)];
    assert_eq!(
        shares(&parts, Reserve { cursors: 7 * MIB, ..Reserve::default() }).explain(Priority::Produce, 2000),
        "not enough memory: this request needs 2 KiB; of the limit of 256 MiB (memory.limit), 170 MiB are in use, most by \
         dead_letters, and 7 MiB are reserved for draining the backlog. Nothing was changed: purge or replay dead letters, \
         or raise the memory limit of the container or service"
    );
}

#[test]
fn the_limit_that_a_refused_start_asks_for_leaves_room_for_consumers() {
    for state in [MIB, 300 * MIB, 70_000 * MIB] {
        let mut shares = shares(&[(Part::Partitions, state / MIB), (Part::Base, 8)], Reserve::default());
        shares.limit.bytes = Limit::needed_for(state);
        assert!(shares.limit.starts_with(state) && !shares.is_exhausted());
        assert!(shares.headroom(Priority::Finish) > 0);
    }
}
