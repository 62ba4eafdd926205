//! The removal of empty partitions, and what must stay correct when their names are used again.

use comb_storage::engine::Machine;
use comb_storage::format::attribute::{Owner, PositionMetadata, Predecessors};
use comb_storage::format::delta::{Delta, GroupDef, StartPolicy};
use comb_storage::format::trace::TraceDef;
use comb_storage::types::{LeaseId, Offset, TraceId, WallTime};

use crate::protocol::pop::{Pop, PopTicket};
use crate::protocol::{AckRefusal, AckStatus, Patch, PushVerdict};
use crate::query::reads::fetch::{Fetch, FetchEntry, FetchWork};
use crate::queue::copy::{Copied, CopyMessages};
use crate::staging::tombstones::PREDECESSORS_MAX;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::slack::Slack;
use crate::tests::bench::{Bench, GROUP, SWEEP_US, named, pinned, pop, span, waiting};

fn set_idle(bench: &mut Bench, seconds: Option<u32>) {
    bench.options("q", |change| change.options.partition_idle_seconds = Patch::Set(seconds));
}

/// A queue whose acknowledged messages expire after a second.
fn orders(idle_seconds: Option<u32>) -> Bench {
    let mut bench = Bench::new();
    bench.keep_completed("q", 1);
    set_idle(&mut bench, idle_seconds);
    bench
}

fn push(bench: &mut Bench, partition: &str, id: &str) -> PushVerdict {
    let group = bench.group_named("q", partition, &[1], &[id]);
    bench.push_groups(vec![group])[0][0]
}

fn finish(bench: &mut Bench, partition: &str, id: &str) -> PushVerdict {
    let verdict = push(bench, partition, id);
    let reply = bench.pop(pinned("q", partition));
    bench.complete(GROUP, &reply);
    verdict
}

fn partitions(bench: &Bench) -> usize {
    bench.core.state.queue_named("q").unwrap().partitions.len()
}

fn press(bench: &mut Bench) {
    bench.core.shared.memory.pressure = true;
}

#[test]
fn the_option_sets_the_idle_time_and_survives_a_restart() {
    let mut bench = orders(Some(100)).recover();
    finish(&mut bench, "p", "a");
    bench.pass_ms(100_000);
    assert_eq!(partitions(&bench), 1);
    bench.pass_us(SWEEP_US);
    assert_eq!(partitions(&bench), 0);
}

#[test]
fn a_shorter_idle_time_applies_to_partitions_that_are_already_empty() {
    let mut bench = orders(None);
    finish(&mut bench, "p", "a");
    bench.pass_us(SWEEP_US);
    bench.options("q", |change| change.options.retention_enabled = Patch::Set(false));
    (0..3).for_each(|_| bench.pass_us(SWEEP_US));
    set_idle(&mut bench, Some(1));
    bench.pass_us(SWEEP_US);
    assert_eq!(partitions(&bench), 0);
}

#[test]
fn duplicates_are_detected_for_the_whole_window_after_a_removal() {
    let mut bench = orders(Some(1));
    let first = finish(&mut bench, "p", "a");
    bench.pass_us(SWEEP_US);
    let mut bench = bench.recover();
    assert_eq!(push(&mut bench, "p", "a"), PushVerdict { duplicate: true, ..first });
    assert_eq!(partitions(&bench), 0, "a duplicate creates nothing");
    assert!(!push(&mut bench, "other", "a").duplicate);

    // The successor inherits the ids, also if its first message has a generated id.
    let mut generated = bench.group_named("q", "p", &[1], &["b"]);
    generated.items[0].minted = true;
    assert_eq!(bench.push_groups(vec![generated])[0][0].offset, Offset(0));
    let mut bench = bench.recover();
    let batch = ["p", "other"].map(|name| bench.group_named("q", name, &[1], &["a"]));
    assert!(bench.push_groups(batch.into()).concat().iter().all(|verdict| verdict.duplicate));

    bench.pass_us(3_600_000_000 - SWEEP_US);
    assert!(push(&mut bench, "p", "a").duplicate, "the last moment of the window");
    bench.pass_us(1);
    assert!(!push(&mut bench, "p", "a").duplicate);
    bench.pass_us(SWEEP_US);
    assert_eq!(bench.core.state.attributes().count::<Predecessors>(), 0);
}

#[test]
fn a_name_that_is_reused_often_keeps_its_partition_and_all_its_ids() {
    let mut bench = orders(Some(1));
    let ids: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    for id in &ids {
        assert!(!finish(&mut bench, "p", id).duplicate);
        bench.pass_us(SWEEP_US);
    }
    assert_eq!(bench.records_of("PartitionDeleted"), PREDECESSORS_MAX);
    assert!(ids.iter().all(|id| push(&mut bench, "p", id).duplicate));
    bench.pass_ms(2_500_000);
    assert_eq!(partitions(&bench), 0, "the first predecessor has left the window");
    assert!(ids.iter().skip(2).all(|id| push(&mut bench, "p", id).duplicate));
}

#[test]
fn a_recreated_queue_inherits_no_ids() {
    let mut bench = orders(Some(1));
    finish(&mut bench, "p", "a");
    bench.pass_us(SWEEP_US);
    bench.delete("q");
    bench.push("q", "other", 1);
    assert!(!push(&mut bench, "p", "a").duplicate);
}

#[test]
fn a_repeated_import_is_a_duplicate_after_a_removal() {
    let mut bench = orders(Some(1));
    let group = bench.group_named("q", "p", &[1], &["a"]);
    let mut again = bench.group_named("q", "p", &[1], &["a"]);
    again.items[0].id = group.items[0].id;
    let import =
        |bench: &mut Bench, message| bench.run_task(CopyMessages::single(message, true, None)).unwrap()[0];
    assert!(matches!(import(&mut bench, group), Copied::Stored(_)));
    let reply = bench.pop(pop("q"));
    bench.complete(GROUP, &reply);
    bench.pass_us(SWEEP_US);
    assert_eq!(partitions(&bench), 0);
    assert!(matches!(import(&mut bench, again), Copied::Duplicate(_)));
}

#[test]
fn late_acks_get_the_same_response_after_a_removal_and_never_reach_the_successor() {
    let mut bench = orders(Some(1));
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(0));
    push(&mut bench, "p", "a");
    let reply = bench.pop(pop("q"));
    bench.complete(GROUP, &reply);
    let old = reply.claims[0].partition;
    let responses = |bench: &mut Bench| {
        let mut all = Vec::new();
        for lease in [reply.lease, None, Some(LeaseId(5))] {
            for status in [AckStatus::Completed, AckStatus::Failed, AckStatus::DeadLetter] {
                all.extend(["a", "unknown"].map(|id| bench.try_ack(GROUP, old, id, status, lease)));
            }
        }
        all
    };
    let before = responses(&mut bench);
    assert!(before[0].success() && before[0].noop);
    bench.pass_us(SWEEP_US);
    let mut bench = bench.recover();
    assert_eq!(partitions(&bench), 0);
    push(&mut bench, "p", "a");
    assert_eq!(responses(&mut bench), before);
    assert_eq!(bench.spans(pop("q")), span("p", 0, 0));
    let unknown = Some(AckRefusal::NoPartition(old));
    assert_eq!(bench.try_ack("other", old, "a", AckStatus::Completed, reply.lease).refusal, unknown);
    bench.pass_ms(1_000_000);
    assert_eq!(bench.try_ack(GROUP, old, "a", AckStatus::Completed, reply.lease).refusal, unknown);
}

#[test]
fn every_group_and_long_poll_receives_the_successor() {
    let mut bench = orders(Some(1));
    push(&mut bench, "p", "a");
    for group in [GROUP, "other"] {
        let reply = bench.pop(named(group, pop("q")));
        bench.complete(group, &reply);
    }
    let poll = bench.park(waiting(pinned("q", "p")));
    press(&mut bench);
    bench.pass_ms(2000);
    assert_eq!(partitions(&bench), 0);
    push(&mut bench, "p", "b");
    assert_eq!(bench.served(), [(poll, span("p", 0, 0))]);
    assert_eq!(bench.spans(named("other", pop("q"))), span("p", 0, 0));
}

#[test]
fn memory_pressure_expires_and_removes_within_seconds_unless_the_queue_opts_out() {
    for (idle_seconds, left) in [(None, 0), (Some(86_400), 0), (Some(0), 1)] {
        let mut bench = orders(idle_seconds);
        finish(&mut bench, "p", "a");
        bench.pass_ms(2000);
        assert_eq!((bench.records_of("PartitionStart"), partitions(&bench)), (0, 1));
        press(&mut bench);
        assert!(bench.core.next_due().unwrap() <= bench.core.now, "an idle thread wakes for it");
        bench.sweep();
        assert_eq!((bench.records_of("PartitionStart"), partitions(&bench)), (1, left));
        finish(&mut bench, "p", "b");
        bench.pass_ms(1001);
        assert_eq!((bench.records_of("PartitionStart"), partitions(&bench)), (2, left));
        (0..5).for_each(|_| bench.pass_ms(4000));
        assert_eq!(
            bench.core.sweep_due(),
            Some(bench.core.now.plus_seconds(4)),
            "fruitless sweeps slow down"
        );
    }
}

#[test]
fn memory_pressure_keeps_the_offsets_of_a_queue_that_is_fetched_unless_it_sets_the_option() {
    for (idle_seconds, left) in [(None, 1), (Some(86_400), 0)] {
        let mut bench = orders(idle_seconds);
        finish(&mut bench, "p", "a");
        let entry = FetchEntry { queue: "q".into(), partition: "p".into(), offset: Offset(1), bytes: 1 };
        let (ticket, entries) = (PopTicket(0), [entry].into());
        let fetch = Fetch { ticket, entries, messages: 1, bytes: 1, min_bytes: 1, wait_us: 0 };
        bench.run_task(FetchWork::new(fetch));
        press(&mut bench);
        bench.pass_ms(2000);
        assert_eq!((bench.records_of("PartitionStart"), partitions(&bench)), (1, left));
    }
}

#[test]
fn memory_pressure_reaches_queues_that_have_no_age_limit_any_more() {
    let mut bench = orders(None);
    finish(&mut bench, "p", "a");
    bench.pass_us(SWEEP_US);
    bench.options("q", |change| change.options.retention_enabled = Patch::Set(false));
    (0..3).for_each(|_| bench.pass_us(SWEEP_US));
    assert_eq!(partitions(&bench), 1);
    press(&mut bench);
    bench.pass_ms(1000);
    assert_eq!(partitions(&bench), 0);
}

#[test]
fn memory_pressure_keeps_partitions_whose_state_would_be_lost() {
    let holds: [fn(&mut Bench); 3] = [
        |bench| {
            let owner = Owner::Cursor(bench.partition("q", "p"), bench.registered("q", GROUP).unwrap());
            bench.core.with(|cx, _| {
                cx.room(DELTA_BYTES).unwrap();
                cx.set_attribute(owner, PositionMetadata("mine".into()));
            });
        },
        |bench| {
            let (queue, group) = bench.registered_if("q", GROUP).unwrap();
            let (start, created) = (StartPolicy::From(WallTime(u64::MAX / 2)), WallTime(1));
            let def =
                GroupDef { group, queue, name: GROUP, start, conflating: false, retired: false, created };
            bench.core.state.apply(&Delta::Group(def)).unwrap();
        },
        |bench| {
            let (partition, logged) = (bench.partition("q", "p"), bench.core.now);
            let def = TraceDef {
                partition,
                logged,
                created: WallTime(1),
                transaction_id: "a",
                id: TraceId(1),
                group: GROUP,
                event: "info",
                names: Vec::new(),
                data: "1",
            };
            bench.core.state.apply(&Delta::Trace(def)).unwrap();
        },
    ];
    for hold in holds {
        let mut bench = orders(None);
        finish(&mut bench, "p", "a");
        hold(&mut bench);
        press(&mut bench);
        bench.pass_us(SWEEP_US);
        assert_eq!((bench.records_of("PartitionStart"), partitions(&bench)), (1, 1));
    }
}

#[test]
fn a_partition_stays_while_its_tombstones_cannot_be_written() {
    let mut bench = orders(Some(1));
    finish(&mut bench, "p", "a");
    bench.core.journal.full_above = Some(0);
    bench.pass_us(SWEEP_US);
    assert_eq!(partitions(&bench), 1);
    bench.core.journal.full_above = None;

    // A push arrives while the removal waits for the next commit.
    bench.core.journal.fit = Some(Fit::Later);
    bench.pass_us(SWEEP_US);
    bench.core.journal.fit = None;
    push(&mut bench, "p", "b");
    bench.sweep();
    assert_eq!(bench.spans(pop("q")), span("p", 1, 1));
}

#[test]
fn finished_partitions_leave_no_table_large() {
    let mut bench = orders(Some(1));
    let groups = (0..5000).map(|number| bench.group_of("q", &number.to_string(), &[1]).0).collect();
    bench.push_groups(groups);
    loop {
        let reply = bench.pop(Pop { lease_seconds: Some(600), ..pop("q") });
        if reply.claims.is_empty() {
            break;
        }
        bench.complete(GROUP, &reply);
    }
    bench.pass_us(SWEEP_US);
    let state = &mut bench.core.state;
    while state.give_back() {}
    assert_eq!(state.index().cold.bytes(), 0);
    assert!(state.cursors().is_empty() && state.partitions().is_empty() && state.leases.is_empty());
    assert_eq!(bench.core.features.dispatcher.ready().kept().0, 0);
}
