//! Timers against a manual clock.
#![expect(clippy::unwrap_used, reason = "tests")]

use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, row_key};

use super::schedule::{ChangeTimers, Schedule, TimerOp};
use super::timer_of;
use crate::protocol::{BrokerError, Patch};
use crate::state::rows::Row;
use crate::tests::bench::Bench;

const SECOND: u64 = 1_000_000;
const DAY: u64 = 86_400 * SECOND;
const START: u64 = 1_800_000_000 * SECOND;

fn try_change(
    bench: &mut Bench,
    queue: &str,
    key: &str,
    schedule: Option<Schedule>,
) -> Result<(), BrokerError> {
    let op = TimerOp { queue: queue.to_owned(), key: key.to_owned(), schedule, ..TimerOp::default() };
    bench.try_task(ChangeTimers(vec![op])).map(|outcomes| drop(outcomes.unwrap()))
}

fn change(bench: &mut Bench, queue: &str, key: &str, schedule: Option<Schedule>) {
    try_change(bench, queue, key, schedule).unwrap();
}

fn timer(bench: &mut Bench, queue: &str, txn: &str, delay_us: u64) -> Option<Schedule> {
    let message = bench.group_named(queue, "p", &[4], &[txn]);
    Some(Schedule { message, delay_us: delay_us as i64, at: None, client_encrypted: false })
}

fn schedule(bench: &mut Bench, queue: &str, key: &str, txn: &str, delay_us: u64) {
    let timer = timer(bench, queue, txn, delay_us);
    change(bench, queue, key, timer);
}

/// A bench whose queue `q` has this deduplication window.
fn with_window(seconds: u32) -> Bench {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(seconds));
    bench
}

/// Advances the time and runs one step of firing. Returns the number of timers left.
fn pending_after(bench: &mut Bench, us: u64) -> usize {
    bench.pass_us(us);
    bench.run_spawned();
    bench.core.state.rows(Space::Timers).len()
}

fn messages(bench: &Bench, queue: &str) -> u64 {
    bench.core.state.partitions().get(&bench.partition(queue, "p")).unwrap().next.0
}

#[track_caller]
fn assert_fires_after(bench: &mut Bench, us: u64) {
    assert_eq!([pending_after(bench, us - 1), pending_after(bench, 1)], [1, 0]);
    assert_eq!(messages(bench, "q"), 1);
}

#[test]
fn a_wall_clock_step_does_not_move_a_timer_even_after_a_restart() {
    for (wall, restarts) in
        [(START + DAY, false), (START - DAY, false), (START + DAY, true), (START - DAY, true)]
    {
        let mut bench = Bench::new();
        schedule(&mut bench, "q", "k", "t", 60 * SECOND);
        bench.hands.set_wall_us(wall);
        assert_eq!(pending_after(&mut bench, 10 * SECOND), 1);
        assert_fires_after(&mut if restarts { bench.recover() } else { bench }, 50 * SECOND);
    }
}

#[test]
fn downtime_counts_and_a_clock_that_was_set_back_loses_no_uptime() {
    for (wall, left) in [(START + 40 * SECOND, 20 * SECOND), (START - DAY, 50 * SECOND)] {
        let mut bench = Bench::new();
        schedule(&mut bench, "q", "k", "t", 60 * SECOND);
        bench.pass_us(10 * SECOND);
        bench.hands.set_boot_us(0);
        bench.hands.set_wall_us(wall);
        assert_fires_after(&mut bench.recover(), left);
    }
}

#[test]
fn a_cancel_wins_against_a_firing_that_is_already_queued() {
    let mut bench = Bench::new();
    schedule(&mut bench, "q", "k", "t", SECOND);
    bench.pass_us(SECOND);
    change(&mut bench, "q", "k", None);
    bench.run_spawned();
    assert!(bench.core.state.queue_named("q").is_none());
}

#[test]
fn firing_is_bounded_and_queues_take_turns() {
    let mut bench = Bench::new();
    for number in 0..1000 {
        schedule(&mut bench, "many", &number.to_string(), &number.to_string(), SECOND);
    }
    schedule(&mut bench, "q", "k", "t", 2 * SECOND);
    assert_eq!(pending_after(&mut bench, 3 * SECOND), 1001 - 256);
    assert!(pending_after(&mut bench, 1) > 256);
    assert_eq!(messages(&bench, "q"), 1);
}

#[test]
fn a_timer_is_rejected_if_its_queue_deduplicates_and_has_its_id_even_in_a_sealed_segment() {
    for (window, stored) in [(3600, 1), (0, 3)] {
        let mut bench = with_window(window);
        ["old", "1", "2", "3", "4"].into_iter().for_each(|id| bench.push_named("q", "p", &[id]));
        for (key, txn, collides) in [("a", "old", true), ("b", "new", false), ("c", "new", true)] {
            let timer = timer(&mut bench, "q", txn, SECOND);
            let result = try_change(&mut bench, "q", key, timer);
            assert_eq!(matches!(result, Err(BrokerError::TimerConflict(_))), collides && window > 0, "{key}");
        }
        assert_eq!((pending_after(&mut bench, SECOND), messages(&bench, "q")), (0, 5 + stored));
    }
}

#[test]
fn an_id_is_reserved_beyond_the_window_and_across_a_restart_until_its_timer_is_cancelled() {
    let mut bench = with_window(4);
    bench.push_named("q", "p", &["first"]);
    ["a", "b"].into_iter().for_each(|id| schedule(&mut bench, "q", id, id, DAY));
    bench.pass_us(60 * SECOND);
    let mut bench = bench.recover();
    change(&mut bench, "q", "b", None);
    bench.push_named("q", "p", &["a", "b"]);
    assert_eq!(messages(&bench, "q"), 2);
    assert_eq!((pending_after(&mut bench, DAY), messages(&bench, "q")), (0, 3));
}

#[test]
fn an_accepted_timer_fires_although_a_longer_window_includes_its_id() {
    let mut bench = with_window(4);
    bench.push_named("q", "p", &["t"]);
    bench.pass_us(10 * SECOND);
    schedule(&mut bench, "q", "k", "t", SECOND);
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(3600));
    assert_eq!((pending_after(&mut bench, SECOND), messages(&bench, "q")), (0, 2));
}

#[test]
fn timers_of_an_older_release_are_still_deduplicated_when_they_fire() {
    let mut bench = with_window(3600);
    schedule(&mut bench, "q", "a", "t", SECOND);
    let row = bench.core.state.rows(Space::Timers).get(&row_key("q", "a")).unwrap().clone();
    let value = Timer { repeats_id: false, ..timer_of(&row).unwrap() }.encode_value();
    for (key, version) in [("a", row.version()), ("b", row.version() + 1)] {
        bench
            .core
            .with(|cx, _| cx.put_row(Space::Timers, Row::new(&row_key("q", key), &value, version, None)));
    }
    let mut bench = bench.recover();
    (0..3).for_each(|_| _ = pending_after(&mut bench, SECOND));
    assert_eq!((pending_after(&mut bench, 0), messages(&bench, "q")), (0, 1));
}

#[test]
fn a_full_disk_delays_timers_and_allows_only_cancels() {
    let mut bench = Bench::new();
    ["a", "b"].into_iter().for_each(|key| schedule(&mut bench, "q", key, key, 1));
    bench.core.journal.full_above = Some(0);
    assert_eq!(pending_after(&mut bench, DAY), 2);
    let message = bench.group_named("q", "p", &[4], &["c"]);
    let schedule = Some(Schedule { message, delay_us: 0, at: None, client_encrypted: false });
    let op = TimerOp { queue: "q".to_owned(), key: "c".to_owned(), schedule, ..TimerOp::default() };
    assert!(bench.core.run_step(&mut ChangeTimers(vec![op])).is_err());
    change(&mut bench, "q", "a", None);
    bench.core.journal.full_above = None;
    assert_eq!((pending_after(&mut bench, SECOND), messages(&bench, "q")), (0, 1));
}
