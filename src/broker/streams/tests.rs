//! The lifetime of state, gates and conflicts, under a clock that the test controls.

use comb_storage::format::row::Space;
use comb_storage::format::stream::STATE;

use super::cycle::{Change, Changes, Cycle, Progress, Rejection, SourceAck};
use super::queries::{DeleteStream, Register, Registration};
use super::read::{ReadState, Selection};
use crate::protocol::pop::{Pop, PopReply};
use crate::protocol::{Patch, Transaction};
use crate::queue::tasks::DeleteQueue;
use crate::tests::bench::{Bench, entry_at, named, pop, span, spans};

const DAY_MS: u64 = 86_400_000;

/// Registers the query `s` on the queue `q`.
fn register(bench: &mut Bench) -> u128 {
    let [name, source, sink, config_hash] = ["s", "q", "", "v1"].map(String::from);
    let Registration::Done { id, .. } =
        bench.run_task(Register { name, source, sink, config_hash, reset: false })
    else {
        panic!("the registration failed");
    };
    id
}

/// A query with 1000 rows for one partition.
fn with_state() -> Bench {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let id = register(&mut bench);
    let changes = (0..1000)
        .map(|key| (key.to_string(), Change { value: Some("1".to_owned()), ..Change::default() }))
        .collect();
    assert!(
        bench
            .run_task(Cycle::new(id, bench.partition("q", "p"), None, changes, None, Transaction::default()))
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
    bench.run_task(DeleteQueue { queue: "q".into(), force: false });
    bench.core.now = bench.core.now.plus_seconds(60);
    bench.core.sweep();
    assert!((1..1000).contains(&rows(&bench)));
    bench = bench.recover();
    bench.sweep();
    assert_eq!(rows(&bench), 0);
}

/// A runner on a queue with five messages and `maxDeliveries: 2`.
struct Runner {
    bench: Bench,
    id: u128,
}

impl Runner {
    fn new() -> Runner {
        let mut bench = Bench::new();
        bench.options("q", |change| change.options.max_deliveries = Patch::Set(2));
        bench.push("q", "p", 5);
        Runner { id: register(&mut bench), bench }
    }

    fn pop(&mut self, batch: u32) -> PopReply {
        self.bench.pop(Pop { batch, ..named("streams.s", pop("q")) })
    }

    fn read(&mut self, is_flush: bool) {
        let (query, partition) = (self.id, self.bench.partition("q", "p"));
        let prefix = String::new();
        self.bench.run_task(ReadState::new(Selection {
            query,
            partition,
            keys: None,
            prefix,
            after: None,
            limit: 10,
            is_flush,
        }));
        self.bench.run_spawned();
    }

    /// Writes or deletes a key. Returns false if the state had changed.
    fn cycle(&mut self, ack: Option<(&PopReply, Progress)>, key: &str, value: Option<&str>) -> bool {
        let ack = ack.and_then(|(reply, progress)| {
            let piece = reply.claims.first()?.pieces.first()?;
            Some(SourceAck {
                lease: reply.lease,
                last: entry_at(piece, piece.first).hash,
                progress,
                relies_on_last: false,
            })
        });
        let change = Change { value: value.map(str::to_owned), expect: None, needs_row: value.is_none() };
        let (changes, partition) =
            (Changes::from([(key.to_owned(), change)]), self.bench.partition("q", "p"));
        let result =
            self.bench.run_task(Cycle::new(self.id, partition, None, changes, ack, Transaction::default()));
        assert!(matches!(result, Ok(_) | Err(Rejection::StateChanged { .. })));
        result.is_ok()
    }

    /// Pops and reads state six times, without a cycle.
    fn stall(&mut self) {
        for _ in 0..6 {
            self.pop(10);
            self.read(false);
            self.bench.expire_leases();
        }
    }
}

#[test]
fn what_a_gate_holds_back_is_not_dead_lettered() {
    for sign in ["partial ack", "state key", "read"] {
        let mut runner = Runner::new();
        let key = runner.bench.partition("q", "p").0.to_string();
        let reply = runner.pop(if sign == "state key" { 1 } else { 10 });
        match sign {
            "partial ack" => assert!(runner.cycle(Some((&reply, Progress::First(1))), "tenant", Some("1"))),
            "state key" => assert!(runner.cycle(Some((&reply, Progress::All)), &key, Some("1"))),
            _ => runner.read(false),
        }
        runner.bench = runner.bench.recover();
        runner.bench.expire_leases();
        runner.stall();
        assert_eq!(runner.bench.dead_offsets(), [0_u64; 0], "{sign}");
        for _ in 0..2 {
            let reply = runner.pop(10);
            runner.cycle(Some((&reply, Progress::Failed)), "tenant", Some("1"));
            runner.bench.run_spawned();
        }
        assert_eq!(runner.bench.dead_offsets().len(), 1, "{sign}: reported failures count");
    }
}

#[test]
fn a_query_without_a_gate_still_loses_its_poison_message() {
    let mut runner = Runner::new();
    runner.stall();
    let first = runner.pop(10);
    assert_eq!(spans(&first), span("p", 0, 0));
    assert!(runner.cycle(Some((&first, Progress::All)), "window", Some("1")));
    for _ in 0..2 {
        runner.pop(10);
        runner.read(false);
        runner.bench.expire_leases();
    }
    assert_eq!(runner.bench.dead_offsets(), [1]);
}

#[test]
fn a_flush_of_a_window_that_has_grown_rolls_back() {
    for is_flush in [true, false] {
        let mut runner = Runner::new();
        assert!(runner.cycle(None, "window", Some("1")));
        runner.read(is_flush);
        let reply = runner.pop(1);
        runner.read(false);
        assert!(runner.cycle(Some((&reply, Progress::All)), "window", Some("2")));
        assert!(!runner.cycle(None, "window", None));
        runner.read(is_flush);
        assert_eq!([runner.cycle(None, "window", None), runner.cycle(None, "window", None)], [true, false]);
    }
}

#[test]
fn a_cycle_that_revives_a_flushed_window_rolls_back_and_is_soon_redelivered() {
    for (value, reads_again) in [(Some("2"), false), (None, false), (Some("1"), true)] {
        let mut runner = Runner::new();
        assert!(runner.cycle(None, "window", Some("1")));
        let reply = runner.pop(10);
        runner.read(false);
        runner.read(true);
        assert!(runner.cycle(None, "window", None));
        if reads_again {
            runner.read(false);
        }
        assert_eq!(runner.cycle(Some((&reply, Progress::All)), "window", value), reads_again);
        runner.bench.pass_ms(3001);
        assert_eq!(spans(&runner.pop(10)), if reads_again { vec![] } else { span("p", 0, 4) });
    }
}
