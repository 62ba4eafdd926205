//! A checkpoint that holds every partition, as released versions write it, moves to tables.

use comb_broker::sim::with_few_partitions;
use comb_broker::state::State;
use comb_storage::engine::Layout;
use comb_storage::engine::recovery::recover;
use comb_storage::types::{LogId, Offset};

use super::*;

/// Long names fill the memory with few partitions.
fn name(number: u64) -> String {
    format!("{number:0250}")
}

fn tables(bench: &Bench) -> usize {
    bench.disk.files().iter().filter(|path| path.extension().is_some_and(|it| it == "tab")).count()
}

/// One message in each partition. That of the first one is consumed.
fn flat(partitions: u64) -> Bench {
    let mut bench = Bench::new(Faults::default(), 0);
    let engine = &mut bench.settings.engine;
    (engine.checkpoint_cursor_bytes, engine.checkpoint_message_bytes) = (1 << 30, 1 << 30);
    bench.restart(true);
    for first in (0..partitions).step_by(20) {
        let groups = (first..first + 20).map(|number| bench.message("q", &name(number), number, 1));
        let reply = bench.call(Request::Push(groups.collect()));
        assert!(matches!(reply, Reply::Push(_)), "{reply:?}");
    }
    assert_eq!(bench.pop(), 1);
    bench.restart(true);
    assert_eq!(tables(&bench), 0);
    bench
}

/// Starts and runs a daemon until it is idle or has done so many disk operations. Returns whether it crashed.
fn run(bench: &mut Bench, limit: Option<u64>, operations: u64, how: Crash) -> bool {
    let Bench { disk, clock, hands, settings, .. } = bench;
    disk.settle(Crash::Kill);
    disk.crash_after(operations);
    match Process::start_within(disk, clock, hands, disk.operations(), settings, limit) {
        Ok(mut process) => {
            for _ in 0..200 {
                while !disk.crashed() && process.maintain() {}
                if disk.crashed() || process.step_awake().is_some() {
                    break;
                }
                hands.advance_us(5_000);
            }
        }
        Err(error) => assert!(disk.crashed(), "{error}"),
    }
    let has_crashed = disk.crashed();
    disk.settle(how);
    disk.crash_after(u64::MAX);
    has_crashed
}

fn assert_migrated(bench: &Bench, partitions: u64) {
    assert!(tables(bench) > 0);
    let layout = Layout::new(&bench.settings.data);
    let state: State =
        recover(&bench.disk.fs(), &layout, &bench.settings.engine, LogId(1), &|_, _| ()).unwrap().machine;
    let mut found: Vec<_> =
        state.partitions().values().map(|it| (it.name.to_string(), it.start, it.next)).collect();
    found.sort();
    assert!(found.into_iter().eq((0..partitions).map(|number| (name(number), Offset(0), Offset(1)))));
    assert_eq!(state.cursors().len(), 1);
    assert_eq!(bench.disk.tracker_violations(), [""; 0]);
}

#[test]
fn a_running_daemon_survives_a_crash_at_every_step() {
    for how in [Crash::Kill, Crash::Power] {
        let crashes = (0..).take_while(|operations| {
            let mut bench = flat(20);
            let [has_crashed, _] = [*operations, u64::MAX]
                .map(|operations| with_few_partitions(1, || run(&mut bench, None, operations, how)).0);
            assert_migrated(&bench, 20);
            has_crashed
        });
        assert!(crashes.count() > 20);
    }
}

#[test]
fn recovery_writes_tables_if_the_checkpoint_does_not_fit_and_survives_power_cuts() {
    const PARTITIONS: u64 = 60_000;
    let (mut bench, mut interrupted, mut operations) = (flat(PARTITIONS), 0, 3);
    while run(&mut bench, Some(32 << 20), operations, Crash::Power) {
        interrupted += usize::from(tables(&bench) > 0);
        operations += operations / 2;
    }
    assert!(interrupted > 0);
    assert_migrated(&bench, PARTITIONS);
}

#[test]
fn tables_of_interrupted_starts_do_not_pile_up() {
    let (mut bench, mut operations) = (flat(60_000), 8);
    while tables(&bench) == 0 {
        operations += operations / 2;
        assert!(run(&mut bench, Some(32 << 20), operations, Crash::Kill));
    }
    let first = tables(&bench);
    for _ in 0..2 {
        assert!(run(&mut bench, Some(32 << 20), operations, Crash::Kill));
        assert!(tables(&bench) <= first);
    }
}
