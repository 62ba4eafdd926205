#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use comb_storage::types::{PartitionId, TraceId};

use super::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery, TracesOf};
use crate::protocol::BrokerError;
use crate::protocol::step::Wait;
use crate::queue::tasks::DeleteQueue;
use crate::state::journal::Fit;
use crate::tests::scripted::Bench;

const DAY: u64 = 86_400;

fn trace(message: &str, names: &[&str], data: &str) -> NewTrace {
    NewTrace {
        id: TraceId(1),
        partition: PartitionId(1),
        transaction_id: message.to_owned(),
        group: "g".to_owned(),
        event: "info".to_owned(),
        names: names.iter().map(|&name| name.to_owned()).collect(),
        data: data.to_owned(),
    }
}

fn list(bench: &mut Bench, of: TracesOf, limit: usize, offset: usize) -> TracePage {
    bench.run_task(TraceQuery { of, limit, offset })
}

fn data(page: &TracePage) -> Vec<&str> {
    page.rows.iter().map(|row| row.trace.def().data).collect()
}

fn names(bench: &mut Bench, limit: usize, offset: usize) -> NamesPage {
    bench.run_task(NamesWork::new(limit, offset))
}

fn of_message(message: &str) -> TracesOf {
    TracesOf::Message(PartitionId(1), message.to_owned())
}

fn of_name(name: &str) -> TracesOf {
    TracesOf::Name(name.to_owned())
}

#[test]
fn traces_are_found_by_message_and_by_name_oldest_first_and_in_pages() {
    let mut bench = Bench::new();
    bench.run_task(trace("m1", &["a", "b"], "1"));
    bench.run_task(trace("m2", &["a"], "2"));
    bench.run_task(trace("m1", &["a"], "3"));
    assert_eq!(data(&list(&mut bench, of_message("m1"), 10, 0)), ["1", "3"]);
    let page = list(&mut bench, of_name("a"), 1, 1);
    assert_eq!((data(&page), page.total), (vec!["2"], 3));
    let beyond = list(&mut bench, of_name("a"), 10, usize::MAX);
    assert_eq!((beyond.rows.len(), beyond.total), (0, 3));
    assert_eq!(list(&mut bench, of_name("c"), 10, 0).total, 0);
    let page = names(&mut bench, 10, 0);
    let rows: Vec<_> = page.rows.iter().map(|row| (&*row.name, row.traces, row.messages)).collect();
    assert_eq!(rows, [("a", 3, 2), ("b", 1, 1)]);
}

#[test]
fn names_are_passed_over_in_bounded_steps() {
    let mut bench = Bench::new();
    bench.core.settings.traces_bytes = 1 << 30;
    for n in 0..9000 {
        bench.run_task(trace("m", &[&format!("n{n}")], "0"));
    }
    let page = names(&mut bench, 2, 8998);
    assert_eq!(page.total, 9000);
    assert_eq!(page.rows.iter().map(|row| &*row.name).collect::<Vec<_>>(), ["n1", "n0"]);
    assert!(names(&mut bench, 2, 9000).rows.is_empty());
    assert!(names(&mut bench, 2, usize::MAX).rows.is_empty());
}

#[test]
fn the_oldest_traces_make_room_and_the_limit_holds() {
    let mut bench = Bench::new();
    let limit = bench.core.settings.traces_bytes;
    let large = "7".repeat(10_000);
    for n in 0..300 {
        bench.run_task(trace(&format!("m{n}"), &["a"], if n % 2 == 0 { "1" } else { &large }));
        assert!(bench.core.state.traces().bytes() <= limit);
    }
    let kept = bench.core.state.traces().len();
    assert!((100..290).contains(&kept), "{kept}");
    assert_eq!(list(&mut bench, of_message("m0"), 1, 0).total, 0);
    assert_eq!(list(&mut bench, of_message("m299"), 1, 0).total, 1);
    assert_eq!(names(&mut bench, 1, 0).rows[0].traces, kept as u64);
}

#[test]
fn a_smaller_limit_than_before_is_reached_in_bounded_steps() {
    let mut bench = Bench::new();
    for _ in 0..1100 {
        bench.run_task(trace("m", &[], "0"));
    }
    bench.core.settings.traces_bytes = 0;
    let mut sweeps = 0;
    while !bench.core.state.traces().is_empty() {
        bench.core.sweep();
        sweeps += 1;
    }
    assert_eq!((sweeps, bench.core.state.traces().bytes()), (3, 0));
    assert!(bench.try_task(trace("m", &[], "0")).is_ok(), "the newest is kept whatever the limit");
}

#[test]
fn traces_go_when_they_are_too_old_and_many_at_a_time() {
    let mut bench = Bench::new();
    bench.run_task(trace("m1", &["a"], "1"));
    bench.pass(30);
    bench.run_task(trace("m1", &["a"], "2"));
    bench.pass(7 * DAY - 1);
    bench.core.sweep();
    assert_eq!(bench.core.state.traces().len(), 2, "the first one is over its time, by less than one sweep");
    bench.pass(31);
    assert!(bench.core.next_due().is_some_and(|due| due <= bench.core.now));
    bench.core.sweep();
    assert!(bench.core.state.traces().is_empty());
    assert_eq!(bench.records_of("TracesGone"), 1);
    assert_eq!(names(&mut bench, 10, 0).total, 0);
    assert_eq!((bench.core.traces_due(), bench.core.state.traces().bytes()), (None, 0));
}

#[test]
fn no_trace_is_taken_where_pushes_find_no_space() {
    let mut bench = Bench::new();
    bench.core.journal.full_above = Some(0);
    let error = bench.rejection(trace("m", &[], "0"));
    assert!(matches!(error, BrokerError::StorageFull { .. }), "{error:?}");
    bench.core.journal.full_above = None;
    bench.core.journal.fit = Some(Fit::Later);
    assert_eq!(bench.blocked(&mut trace("m", &[], "0")), Wait::Room);
    assert_eq!(bench.records(), 0);
}

#[test]
fn a_trace_names_its_queue_as_long_as_it_is_there() {
    let mut bench = Bench::new();
    bench.push("orders", "eu", &["m1"]);
    let partition = bench.partition("orders", "eu");
    bench.run_task(NewTrace { partition, ..trace("m1", &[], "0") });
    let of = || TracesOf::Message(partition, "m1".to_owned());
    let row = list(&mut bench, of(), 1, 0).rows.remove(0);
    assert_eq!((row.queue.as_deref(), row.partition.as_deref()), (Some("orders"), Some("eu")));
    bench.run_task(DeleteQueue { queue: "orders".to_owned(), force: false });
    let row = list(&mut bench, of(), 1, 0).rows.remove(0);
    assert_eq!((row.queue, row.partition), (None, None));
}
