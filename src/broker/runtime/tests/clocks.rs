//! TTLs and ages under steps of the wall clock.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use comb_storage::io::sim::Chance;
use comb_storage::types::WallTime;

use crate::kv::{self, Batch, Key, Op};
use crate::locks::{Action, LockCall, Outcome, Owner};
use crate::state::rows::Row;
use crate::tests::bench::Bench;

const SECOND: u64 = 1_000_000;
const DAY: i64 = 86_400_000_000;

fn wall(bench: &mut Bench) -> u64 {
    bench.core.with(|cx, _| cx.wall_of(cx.now).0)
}

/// Sets the wall clock without telling the daemon.
fn set_clock(bench: &mut Bench, by_us: i64) {
    let wall = wall(bench).saturating_add_signed(by_us);
    bench.hands.set_wall_us(wall);
}

/// The same, followed by the start of a step.
fn jump(bench: &mut Bench, by_us: i64) {
    set_clock(bench, by_us);
    bench.pass_us(1);
}

fn key(bench: &mut Bench, name: &str, action: kv::Action) -> Option<Row> {
    let op = Op { key: Key::new("n", name), action, required: false };
    bench.run_task(Batch(vec![op])).unwrap()[0].rows().first().cloned()
}

fn put(bench: &mut Bench, name: &str, seconds: u64) -> Row {
    key(bench, name, kv::Action::Put { value: b"1".into(), ttl_seconds: Some(seconds), expect: None })
        .unwrap()
}

fn exists(bench: &mut Bench, name: &str) -> bool {
    key(bench, name, kv::Action::Get).is_some()
}

fn acquires(bench: &mut Bench) -> bool {
    let action = Action::Acquire { owner: Owner::new(None), ttl_seconds: 30, limit: 1 };
    let call =
        LockCall { operations: vec![("leader".into(), action)], format_time: |time| time.0.to_string() };
    matches!(bench.run_task(call).as_deref(), Ok([Outcome::Acquired(_)]))
}

fn age_seconds(bench: &mut Bench, stamp: u64) -> u64 {
    (bench.core.with(|cx, _| cx.view().age_us(WallTime(stamp))) + SECOND / 2) / SECOND
}

#[test]
fn keys_written_after_a_corrected_clock_expire_on_time_and_versions_rise() {
    for corrected_while_down in [false, true] {
        let mut bench = Bench::new();
        jump(&mut bench, DAY);
        bench.push("q", "p", 1);
        let ahead = bench.core.state.last_stamp().0;
        set_clock(&mut bench, -DAY);
        let mut bench = if corrected_while_down { bench.recover() } else { bench };
        bench.pass_us(1);
        let row = put(&mut bench, "a", 1);
        assert!(row.version() > ahead);
        assert!(row.deadline().unwrap().0.abs_diff(wall(&mut bench) + SECOND) < 100, "shown as a wall time");
        bench.pass_ms(999);
        assert!(exists(&mut bench, "a"));
        bench.pass_ms(2);
        assert!(!exists(&mut bench, "a"));
        let meters =
            bench.core.with(|cx, _| (cx.meters.all.clock.jumps.get(), cx.meters.all.clock.ahead_us.get()));
        assert_eq!((meters.0, meters.1 / SECOND / 3600), (if corrected_while_down { 1 } else { 2 }, 23));
    }
}

#[test]
fn a_step_neither_frees_nor_extends_a_lock() {
    for (step_us, restarts) in [(60_000_000, false), (60_000_000, true), (-DAY, false), (-DAY, true)] {
        let mut bench = Bench::new();
        assert!(acquires(&mut bench));
        bench.pass_ms(10_000);
        set_clock(&mut bench, step_us);
        let mut bench = if restarts { bench.recover() } else { bench };
        assert!(!acquires(&mut bench), "before the step is noticed");
        bench.pass_ms(19_900);
        assert!(!acquires(&mut bench));
        bench.pass_ms(200);
        assert!(acquires(&mut bench));
    }
}

#[test]
fn downtime_counts_against_a_ttl_also_after_a_reboot() {
    for reboots in [false, true] {
        let mut bench = Bench::new();
        jump(&mut bench, DAY);
        put(&mut bench, "a", 60);
        bench.sweep();
        bench.hands.advance_us(50 * SECOND);
        if reboots {
            bench.hands.set_boot_us(0);
        }
        let mut bench = bench.recover();
        bench.pass_ms(9_900);
        assert!(exists(&mut bench, "a"));
        bench.pass_ms(200);
        assert!(!exists(&mut bench, "a"));
    }
}

#[test]
fn timestamps_return_to_the_wall_clock() {
    let mut bench = Bench::new();
    put(&mut bench, "a", 1);
    jump(&mut bench, -30_000_000);
    (0..41).for_each(|_| bench.pass_ms(1000));
    assert_eq!(put(&mut bench, "a", 1).version(), wall(&mut bench));
}

#[test]
fn ages_and_ttls_follow_elapsed_time_under_random_steps_and_restarts() {
    for seed in 0..200 {
        let (mut bench, mut chance) = (Bench::new(), Chance(seed));
        let (mut written, mut elapsed): (Vec<(u64, u64)>, u64) = (Vec::new(), 0);
        for _ in 0..24 {
            match chance.draw() % 5 {
                0 => jump(&mut bench, [DAY, -DAY, 20_000_000, -20_000_000][chance.draw() as usize % 4]),
                1 => bench = bench.recover(),
                _ => {
                    let version = put(&mut bench, &written.len().to_string(), 45).version();
                    assert!(written.last().is_none_or(|(earlier, _)| *earlier < version));
                    written.push((version, elapsed));
                }
            }
            bench.sweep();
            (0..10).for_each(|_| bench.pass_ms(1000));
            elapsed += 10;
            for (name, (version, at)) in written.iter().enumerate() {
                assert_eq!(age_seconds(&mut bench, *version), elapsed - at, "seed {seed}");
                assert_eq!(exists(&mut bench, &name.to_string()), elapsed - at < 45, "seed {seed}");
            }
        }
    }
}
