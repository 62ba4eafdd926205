//! The lifetime of state, under a clock that the test controls.

use super::cycle::Cycle;
use super::queries::{DeleteStream, Register, Registration};
use crate::broker::protocol::{Patch, Transaction};
use crate::broker::runtime::command::Command;
use crate::broker::tests::bench::Bench;
use crate::format::row::Space;
use crate::format::stream::STATE;

const DAY_MS: u64 = 86_400_000;

/// A query `s` with 1000 rows for one partition of the queue `q`.
fn with_state() -> Bench {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let [name, source, sink, config_hash] = ["s", "q", "", "v1"].map(String::from);
    let Registration::Done { id, .. } =
        bench.run_task(Register { name, source, sink, config_hash, reset: false })
    else {
        panic!("the registration failed");
    };
    let changes = (0..1000).map(|key| (key.to_string(), Some("1".to_owned()))).collect();
    assert!(
        bench
            .run_task(Cycle::new(id, bench.partition("q", "p"), changes, None, Transaction::default()))
            .is_ok()
    );
    bench
}

fn rows(bench: &Bench) -> usize {
    bench.core.state.rows(Space::Streams).scan(STATE, None).count()
}

#[test]
fn retention_keeps_an_empty_partition_while_it_has_state() {
    let mut bench = with_state();
    bench.options("q", |configure| configure.options.max_wait_seconds = Patch::Set(10));
    bench.pass_ms(40 * DAY_MS);
    assert_eq!((bench.records_of("PartitionDeleted"), rows(&bench)), (0, 1000));
    bench.run_task(DeleteStream("s".into()));
    bench.pass_ms(3 * DAY_MS);
    assert_eq!((bench.records_of("PartitionDeleted"), rows(&bench)), (1, 0));
}

#[test]
fn the_state_of_a_deleted_queue_is_freed_in_steps_across_a_restart() {
    let mut bench = with_state();
    bench.done(Command::DeleteQueue { queue: "q".into(), force: false });
    bench.core.now = bench.core.now.plus_seconds(60);
    bench.core.sweep();
    assert!((1..1000).contains(&rows(&bench)));
    bench = bench.recover();
    bench.sweep();
    assert_eq!(rows(&bench), 0);
}
