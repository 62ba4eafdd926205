//! Retention, lag and message status agree with delivery about who still needs a message.

use comb_storage::format::attribute::Subscriber;
use comb_storage::format::delta::Delta;
use comb_storage::format::subscription::{Subscription, Wanted};
use comb_storage::types::{Offset, QUEUE_MODE_GROUP, WallTime};

use super::subscriptions::{forget, new, requests};
use crate::protocol::pop::{Pop, StartRequest};
use crate::query::survey::{Survey, SurveyQuery, TakeSurvey};
use crate::queue::tasks::DeleteQueue;
use crate::tests::bench::{Bench, GROUP, SWEEP_US, discovery, named, pinned, pop, span};

const QUEUE: &str = "n.t";

pub(crate) fn full_survey(bench: &mut Bench) -> Survey {
    let query = SurveyQuery { groups: true, pairs: 100, unread_us: Some(0), ..SurveyQuery::default() };
    bench.run_task(TakeSurvey::new(query))
}

/// Creates the queue with a short completed retention, and one message that another group consumes.
fn consumed_by_another_group(bench: &mut Bench) {
    bench.push(QUEUE, "p", 1);
    bench.keep_completed(QUEUE, 1);
    bench.pop(Pop { auto_ack: true, ..named("billing", pop(QUEUE)) });
}

fn kept_after_sweep(bench: &mut Bench) -> u64 {
    bench.pass_us(2 * SWEEP_US);
    full_survey(bench).queues[0].counts.total
}

#[test]
fn completed_retention_waits_for_a_subscribed_group() {
    let starts = [StartRequest::New, StartRequest::All, StartRequest::From(WallTime(5))];
    for request in requests() {
        let variants = starts.map(|start| Pop { start, ..request.clone() });
        for request in variants.into_iter().chain([named(QUEUE_MODE_GROUP, request)]) {
            let mut bench = Bench::new();
            bench.pop(request.clone());
            consumed_by_another_group(&mut bench);
            let mut bench = bench.recover();
            assert_eq!(kept_after_sweep(&mut bench), 1, "{request:?}");
            assert_eq!(bench.spans(Pop { auto_ack: true, ..request }), span("p", 0, 0));
            assert_eq!(kept_after_sweep(&mut bench), 0);
        }
    }
}

#[test]
fn a_subscription_from_format_version_1_holds_messages_too() {
    let mut bench = Bench::new();
    let wanted = Wanted::Labels { namespace: Some("n"), task: None };
    let (subscription, since) =
        (Subscription::new(bench.core.state.log(), GROUP, wanted), bench.core.stamp());
    bench.core.with(|cx, _| cx.room(100)).unwrap();
    bench.core.stage(&Delta::Subscribed { subscription, since });
    consumed_by_another_group(&mut bench);
    assert_eq!(kept_after_sweep(&mut bench), 1);
    assert_eq!(bench.spans(Pop { auto_ack: true, ..new(pop(QUEUE)) }), span("p", 0, 0));
    assert_eq!(kept_after_sweep(&mut bench), 0);
}

#[test]
fn deleting_a_subscribed_group_releases_its_messages() {
    for request in requests().into_iter().chain([new(pop(QUEUE))]) {
        for queue in [None, Some(QUEUE)] {
            let mut bench = Bench::new();
            bench.pop(request.clone());
            bench.run_task(DeleteQueue { queue: QUEUE.to_owned(), force: false });
            consumed_by_another_group(&mut bench);
            assert_eq!(kept_after_sweep(&mut bench), 1);
            forget(&mut bench, queue);
            let mut bench = bench.recover();
            assert_eq!(kept_after_sweep(&mut bench), 0, "{request:?} {queue:?}");
            assert_eq!(full_survey(&mut bench).groups.len(), 1);
        }
    }
}

#[test]
fn every_view_counts_messages_that_a_group_has_not_reached() {
    for first_pops in [vec![new(pop(QUEUE))], requests().to_vec()] {
        let mut bench = Bench::new();
        first_pops.into_iter().for_each(|request| _ = bench.pop(request));
        bench.push(QUEUE, "p", 3);
        bench.pop(Pop { auto_ack: true, ..named("billing", pop(QUEUE)) });
        bench.pass_ms(10_000_000);
        let survey = full_survey(&mut bench);
        let groups: Vec<_> =
            survey.groups.iter().filter(|row| row.lag > 0).map(|row| (&*row.name, row.lag)).collect();
        let pairs: Vec<_> = survey.pairs.iter().map(|row| (&*row.group, row.lag)).collect();
        assert_eq!((groups, pairs, survey.queues[0].counts.pending), (vec![(GROUP, 3)], vec![(GROUP, 3)], 3));

        let (id, state) = (bench.partition(QUEUE, "p"), &bench.core.state);
        let partition = &state.partitions()[&id];
        assert!(state.knows_id(partition, Offset(0), partition.last_logged, bench.core.now));
    }
}

#[test]
fn a_recreated_queue_is_read_from_its_first_message() {
    for request in [pop(QUEUE), pinned(QUEUE, "p"), discovery(Some("n"), None)].map(new) {
        let mut bench = Bench::new();
        bench.push(QUEUE, "p", 5);
        assert_eq!(bench.spans(request.clone()), []);
        for _ in 0..2 {
            bench.delete(QUEUE);
            bench.hands.set_wall_us(5);
            bench = bench.recover();
            bench.push(QUEUE, "p", 2);
        }
        assert_eq!(bench.spans(named("other", request.clone())), []);
        assert_eq!(bench.spans(request), span("p", 0, 1));
    }
}

#[test]
fn a_group_can_be_deleted_after_its_queue() {
    for queue in [None, Some(QUEUE)] {
        let mut bench = Bench::new();
        bench.pop(new(pop(QUEUE)));
        bench.delete(QUEUE);
        forget(&mut bench, queue);
        bench.push(QUEUE, "p", 1);
        assert_eq!(bench.spans(new(pop(QUEUE))), []);
    }
}

#[test]
fn temporary_queues_stay_deletable_and_evict_no_subscription() {
    let mut bench = Bench::new();
    let mut queues = (0..).map(|number| format!("temporary{number}"));
    let mut create_and_delete = |bench: &mut Bench, count, start: fn(Pop) -> Pop| {
        for queue in queues.by_ref().take(count) {
            (0..600).for_each(|group| _ = bench.pop(start(named(&group.to_string(), pop(&queue)))));
            bench.delete(&queue);
        }
        bench.core.state.attributes().count::<Subscriber>()
    };
    assert_eq!(create_and_delete(&mut bench, 43, |request| request), 25_000);
    assert_eq!(create_and_delete(&mut bench, 43, new), 50_000);
    assert!(bench.core.state.queues().is_empty());
    bench.push("temporary0", "p", 1);
    bench.pass_ms(8 * 86_400_000);
    assert_eq!(
        create_and_delete(&mut bench, 1, new),
        2 * 600,
        "those of the recreated queue, and the new ones"
    );
    assert_eq!(bench.spans(new(named("0", pop("temporary0")))), span("p", 0, 0));
}
