//! Queues that are born between two pops of a group that asks for them.

use comb_storage::types::{QUEUE_MODE_GROUP, WallTime};

use crate::delivery::subscriptions::admin::{CountSubscriptions, DeleteSubscriptions, Selection};
use crate::protocol::Patch;
use crate::protocol::pop::{Pop, PopTarget, StartRequest};
use crate::tests::bench::{Bench, GROUP, Spans, discovery, forget_group, named, pinned, pop, span, waiting};

pub(super) fn new(pop: Pop) -> Pop {
    Pop { start: StartRequest::New, ..pop }
}

/// Everything that asks for the queue `n.t` before it is there, and does not create it.
pub(super) fn requests() -> [Pop; 4] {
    [
        discovery(Some("n"), None),
        discovery(None, Some("t")),
        discovery(Some("n"), Some("t")),
        pinned("n.t", "p"),
    ]
    .map(new)
}

pub(super) fn forget(bench: &mut Bench, queue: Option<&str>) {
    bench.run_task(forget_group(GROUP, queue));
}

fn nothing() -> Spans {
    Spans::new()
}

#[test]
fn a_group_gets_what_is_pushed_to_queues_that_are_born_between_two_of_its_pops() {
    for request in requests() {
        let mut bench = Bench::new();
        assert_eq!(bench.spans(request.clone()), nothing());
        assert!(bench.core.state.queues().is_empty(), "such a pop creates nothing");
        bench.pass_ms(5_000);
        bench.push("n.t", "p", 2);
        bench.pass_ms(5_000);
        assert_eq!(bench.spans(request.clone()), span("p", 0, 1), "{request:?}");
    }
}

#[test]
fn a_restart_between_the_pops_changes_nothing() {
    for request in requests() {
        let mut bench = Bench::new();
        bench.pop(request.clone());
        let mut bench = bench.recover();
        bench.push("n.t", "p", 2);
        let mut bench = bench.recover();
        assert_eq!(bench.spans(request.clone()), span("p", 0, 1), "{request:?}");
    }
}

#[test]
fn a_poll_that_ended_empty_counts_as_well() {
    for request in requests() {
        let mut bench = Bench::new();
        let caller = bench.park(waiting(request.clone()));
        bench.pass_ms(20_000);
        assert_eq!(bench.served(), [(caller, nothing())]);
        bench.push("n.t", "p", 2);
        assert_eq!(bench.spans(request), span("p", 0, 1));
    }
}

#[test]
fn whoever_comes_to_the_new_queue_by_its_name_gets_it_from_the_same_place() {
    let mut bench = Bench::new();
    bench.pop(new(discovery(Some("n"), None)));
    bench.push("n.t", "p", 2);
    assert_eq!(bench.spans(new(named("other", pop("n.t")))), nothing(), "it asked for nothing before");
    assert_eq!(bench.spans(new(pop("n.t"))), span("p", 0, 1));
}

#[test]
fn what_is_asked_for_is_written_once_and_fulfilled_once() {
    for request in requests() {
        let mut bench = Bench::new();
        for _ in 0..3 {
            bench.pop(request.clone());
        }
        assert_eq!(
            (bench.records(), bench.records_of("Subscribed")),
            (2, 1),
            "the subscription and its name"
        );
        bench.push("n.t", "p", 1);
        bench.pop(request.clone());
        let stays = !matches!(request.target, PopTarget::Partition { .. });
        assert_eq!(bench.core.state.subscriptions().len(), usize::from(stays), "{request:?}");
    }
}

#[test]
fn every_start_position_leaves_a_subscription() {
    for request in requests() {
        let mut bench = Bench::new();
        bench.pop(named(QUEUE_MODE_GROUP, request.clone()));
        bench.pop(Pop { start: StartRequest::All, ..request.clone() });
        bench.pop(Pop { start: StartRequest::From(WallTime(5)), ..request });
        assert_eq!(bench.records_of("Subscribed"), 2, "one per group");
    }
}

#[test]
fn a_queue_that_is_older_than_the_first_pop_begins_with_the_pop_that_meets_it() {
    let mut bench = Bench::new();
    bench.push("old", "p", 2);
    let request = new(discovery(Some("n"), None));
    bench.pop(request.clone());
    bench.push("old", "p", 2);
    bench.options("old", |change| change.namespace = Patch::Set("n".to_owned()));
    assert_eq!(bench.spans(request.clone()), nothing());
    bench.push("old", "p", 1);
    assert_eq!(bench.spans(request), span("p", 4, 4));
}

#[test]
fn a_group_that_is_deleted_asked_for_nothing() {
    for request in requests() {
        let mut bench = Bench::new();
        bench.pop(request.clone());
        bench.pop(named("other", request.clone()));
        forget(&mut bench, None);
        bench.push("n.t", "p", 1);
        assert_eq!(bench.spans(request.clone()), nothing());
        assert_eq!(bench.spans(named("other", request)), span("p", 0, 0));
    }
}

#[test]
fn a_group_that_is_deleted_in_one_queue_begins_anew_there_and_nowhere_else() {
    let mut bench = Bench::new();
    let request = new(discovery(Some("n"), None));
    bench.pop(request.clone());
    bench.push("n.t", "p", 2);
    assert_eq!(bench.spans(request.clone()), span("p", 0, 1));
    forget(&mut bench, Some("n.t"));
    bench.push("n.t", "p", 1);
    bench.push("n.u", "q", 1);
    let mut seen = [bench.spans(request.clone()), bench.spans(request)].concat();
    seen.sort();
    assert_eq!(seen, [span("p", 2, 2), span("q", 0, 0)].concat());
}

fn rejection(bench: &mut Bench, request: Pop) -> Option<bool> {
    bench.try_task(request).err().map(|error| error.to_string().contains("subscriptions is reached"))
}

#[test]
fn pops_of_absent_queues_are_rejected_at_the_limit_and_drop_no_subscription() {
    let mut bench = Bench::new();
    let team = named("team", new(discovery(Some("n"), None)));
    bench.pop(team.clone());
    let absent = |number: u32| new(pinned(&format!("q{number}"), "p"));
    let rejected = (0..100_100).filter_map(|number| rejection(&mut bench, absent(number)));
    assert_eq!(rejected.collect::<Vec<_>>(), [true; 10_101]);
    bench.push("n.t", "p", 1);
    assert_eq!(bench.spans(team), span("p", 0, 0));
    assert_eq!(rejection(&mut bench, absent(0)), None, "it is subscribed already");
    assert_eq!(rejection(&mut bench, named("next", discovery(Some("m"), None))), None);

    let counts = bench.run_task(CountSubscriptions::new(Selection::default()));
    assert_eq!(counts.values().map(|(usage, _)| usage.subscriptions).collect::<Vec<_>>(), [89_999, 1, 1]);
    assert_eq!(
        bench.run_task(DeleteSubscriptions::new(Selection::new(Some(GROUP.to_owned()), None))),
        89_999
    );
    assert_eq!(rejection(&mut bench, absent(200_000)), None);
    assert_eq!(bench.recover().core.state.subscriptions().len(), 3);
}

#[test]
fn a_crowded_table_loses_only_abandoned_subscriptions() {
    const DAY_MS: u64 = 86_400_000;
    let mut bench = Bench::new();
    let [active, waited_for] = ["active", "n"].map(|name| named(name, new(discovery(Some(name), None))));
    bench.pop(waited_for.clone());
    bench.push("n.t", "p", 1);
    bench.pop(active.clone());
    bench.pass_ms(400 * DAY_MS);
    assert_eq!(bench.core.state.subscriptions().len(), 2, "nothing expires while there is capacity");
    (0..50_000).for_each(|number| _ = bench.pop(new(pinned(&format!("q{number}"), "p"))));
    for left in [50_002, 2] {
        bench.pop(active.clone());
        bench.pass_ms(30 * DAY_MS);
        assert_eq!(bench.core.state.subscriptions().len(), left);
    }
    bench.push("active.t", "p", 1);
    assert_eq!([active, waited_for].map(|request| bench.spans(request)), [span("p", 0, 0), span("p", 0, 0)]);
}
