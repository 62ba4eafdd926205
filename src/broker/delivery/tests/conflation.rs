//! Groups that get the newest message of a partition only.

use comb_storage::meters::Event;

use crate::delivery::tasks::ReturnLease;
use crate::protocol::pop::{Conflation, Open, Pop, PopReply};
use crate::protocol::{AckStatus, BrokerError, Patch, SeekTo};
use crate::tests::bench::{
    Bench, GROUP, ack_item, discovery, named, pinned, pop, seek_group, span, spans, waiting,
};

const APPLIED: Conflation = Conflation { applied: true, conflict: false };

const OVERRULED: Conflation = Conflation { applied: false, conflict: true };

/// The same pop, asking for newest messages, with the number of partitions left open.
fn newest(pop: Pop) -> Pop {
    Pop { conflation: true, open: Open { partitions: true, ..Open::default() }, ..pop }
}

fn delay(bench: &mut Bench, seconds: u32) {
    bench.options("q", |change| change.options.delayed_processing_seconds = Patch::Set(seconds));
}

#[test]
fn the_newest_message_is_delivered_and_everything_up_to_it_is_leased() {
    let mut bench = Bench::new();
    bench.push("q", "p", 3);
    let last = bench.push("q", "p", 2).pop().unwrap();
    let reply = bench.pop(newest(pop("q")));
    assert_eq!((spans(&reply), reply.conflation), (span("p", 4, 4), APPLIED));
    let cursor = bench.cursor("q", "p", GROUP);
    assert_eq!((cursor.next.0, cursor.lease.unwrap().end.0), (0, 4));
    bench.push("q", "p", 1);
    let verdict = bench.ack(&reply, &last, AckStatus::Completed);
    assert_eq!((verdict.conflated, verdict.lease_released), (Some(4), true));
    let queue = bench.core.state.queue_named("q").unwrap().id;
    assert_eq!(bench.core.shared.meters.counted(queue, Event::Conflated), 4);
    assert_eq!(bench.cursor("q", "p", GROUP).next.0, 5, "what came after the claim is not passed");
    let reply = bench.pop(newest(pop("q")));
    assert_eq!(spans(&reply), span("p", 5, 5));
    bench.complete(GROUP, &reply);
    assert!(bench.spans(newest(pop("q"))).is_empty());
}

#[test]
fn the_batch_says_how_many_partitions_are_claimed_unless_the_pop_does() {
    let mut bench = Bench::new();
    for partition in 0..70 {
        bench.push("q", &partition.to_string(), 2);
    }
    let mut claimed = |batch, partitions: Option<u32>| {
        let open = Open { partitions: partitions.is_none(), autopilot: true, ..Open::default() };
        let reply = bench.pop(Pop { batch, partitions: partitions.unwrap_or(1), open, ..newest(pop("q")) });
        assert_eq!(reply.autopilot, None, "nothing is chosen here");
        reply.claims.len()
    };
    assert_eq!(
        [claimed(3, None), claimed(200, Some(2)), claimed(200, None), claimed(200, None)],
        [3, 2, 64, 1]
    );
}

#[test]
fn the_policy_of_the_registration_wins_for_ever() {
    let mut bench = Bench::new();
    assert_eq!(bench.pop(newest(pop("q"))).conflation, APPLIED, "nothing is there, and it is said");
    assert_eq!(bench.pop(named("plain", pop("q"))).conflation, Conflation::default());
    bench.push("q", "p", 3);
    let reply = bench.pop(pop("q"));
    assert_eq!(
        (spans(&reply), reply.conflation),
        (span("p", 2, 2), Conflation { applied: true, conflict: true })
    );
    let mut bench = bench.restart(0);
    let reply = bench.pop(named("plain", newest(pop("q"))));
    assert_eq!((spans(&reply), reply.conflation), (span("p", 0, 2), OVERRULED));
    assert_eq!(
        bench.pop(named("plain", newest(pop("q")))).conflation,
        OVERRULED,
        "also with nothing to deliver"
    );
}

#[test]
fn a_discovery_is_conflating_where_all_of_its_groups_are() {
    let mut bench = Bench::new();
    let all = |conflation| Pop { conflation, partitions: 9, ..discovery(Some("n"), None) };
    assert_eq!(bench.pop(all(true)).conflation, APPLIED, "no queue matches, and nobody can object");
    bench.pop(newest(pop("n.a")));
    assert_eq!(bench.pop(all(true)).conflation, APPLIED);
    bench.pop(pop("n.b"));
    for queue in ["n.a", "n.b"] {
        bench.push(queue, "p", 3);
    }
    let reply = bench.pop(all(true));
    assert_eq!(reply.conflation, OVERRULED);
    assert_eq!(spans(&reply), [("p".to_owned(), 2, 2), ("p".to_owned(), 0, 2)], "each as it was registered");
    assert_eq!(bench.pop(all(false)).conflation, OVERRULED);
}

#[test]
fn a_conflating_group_never_commits_at_delivery() {
    let mut bench = Bench::new();
    let refused = |reply: Result<PopReply, BrokerError>| match reply {
        Err(error @ BrokerError::ConflatingCommit { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    };
    let blind = |pop| Pop { auto_ack: true, ..pop };
    let early = bench.park(waiting(blind(pinned("n.q", "p"))));
    bench.pop(newest(pop("n.q")));
    let text = refused(bench.try_task(blind(pop("n.q"))));
    assert!(
        text.starts_with("conflation cannot be combined with autoAck: group \"g\" of queue \"n.q\""),
        "{text}"
    );
    refused(bench.try_task(blind(discovery(Some("n"), None))));
    bench.push("n.q", "p", 2);
    let (caller, reply) = bench.wake::<Pop>().pop().unwrap();
    assert_eq!(caller, early, "it came before the group was there");
    refused(reply);
    assert_eq!(bench.spans(newest(pop("n.q"))), span("p", 1, 1), "and nothing was taken");
}

#[test]
fn a_newer_value_has_its_own_budget_and_the_newest_message_is_given_up() {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.retry_limit = Patch::Set(1));
    let mut last = String::new();
    for round in 0..=3 {
        if round < 3 {
            last = bench.push("q", "p", 2).pop().unwrap();
        }
        let reply = bench.pop(newest(pop("q")));
        assert_eq!(spans(&reply), span("p", round.min(2) * 2 + 1, round.min(2) * 2 + 1));
        assert_eq!(u64::from(reply.claims[0].attempt), round + 1);
        let verdict = bench.ack(&reply, &last, AckStatus::Failed);
        assert_eq!((verdict.dead_lettered, verdict.conflated), (round == 3, None));
    }
    let letters = bench.dead_offsets();
    assert_eq!(letters, [5]);
    let cursor = bench.cursor("q", "p", GROUP);
    assert_eq!((cursor.next.0, cursor.retries_used, cursor.lease), (6, 0, None));
}

#[test]
fn a_retry_and_an_expired_lease_give_the_newest_message_back() {
    let mut bench = Bench::new();
    let last = bench.push("q", "p", 3).pop().unwrap();
    let reply = bench.pop(newest(pop("q")));
    bench.ack(&reply, &last, AckStatus::Retry);
    bench.push("q", "p", 1);
    assert_eq!(bench.spans(Pop { lease_seconds: Some(1), ..newest(pop("q")) }), span("p", 3, 3));
    bench.push("q", "p", 1);
    let waiter = bench.park(waiting(newest(pop("q"))));
    bench.pass_ms(1_100);
    assert_eq!(bench.served(), [(waiter, span("p", 4, 4))]);
    assert_eq!(bench.cursor("q", "p", GROUP).retries_used, 0);
}

#[test]
fn an_id_that_older_messages_have_too_stands_for_the_newest() {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(0));
    for _ in 0..3 {
        bench.push_named("q", "p", &["sensor"]);
    }
    let reply = bench.pop(newest(pop("q")));
    bench.push_named("q", "p", &["sensor"]);
    assert_eq!(bench.ack(&reply, "sensor", AckStatus::Completed).conflated, Some(2));
    assert_eq!(bench.spans(newest(pop("q"))), span("p", 3, 3));
}

#[test]
fn a_late_ack_without_a_lease_does_not_complete_what_somebody_else_holds() {
    let mut bench = Bench::new();
    let old = bench.push("q", "p", 1).pop().unwrap();
    bench.pop(Pop { lease_seconds: Some(1), ..newest(pop("q")) });
    bench.pass_ms(1_100);
    let new = bench.push("q", "p", 3).pop().unwrap();
    let held = bench.pop(newest(pop("q")));
    let partition = held.claims[0].partition;
    let late = bench.ack_as(GROUP, partition, &old, AckStatus::Completed, None);
    assert_eq!((late.lease_released, late.conflated), (false, None));
    assert_eq!(bench.ack(&held, &new, AckStatus::Completed).conflated, Some(2), "the older one was seen");
}

#[test]
fn an_older_message_that_comes_without_the_lease_does_not_stand_for_the_newest() {
    let mut bench = Bench::new();
    let ids = bench.push("q", "p", 3);
    let held = bench.pop(newest(pop("q")));
    let partition = held.claims[0].partition;
    let completed = ack_item(partition, &ids[2], AckStatus::Completed, held.lease);
    let older = ack_item(partition, &ids[0], AckStatus::DeadLetter, None);
    let verdicts = bench.try_acks(GROUP, vec![completed, older]);
    assert!(verdicts[0].success() && !verdicts.iter().any(|verdict| verdict.dead_lettered), "{verdicts:?}");
    assert_eq!(bench.cursor("q", "p", GROUP).next.0, 3);
}

#[test]
fn what_is_delayed_is_neither_delivered_nor_passed() {
    let mut bench = Bench::new();
    delay(&mut bench, 10);
    for _ in 0..100 {
        bench.push("q", "p", 3);
        bench.pass_ms(100);
    }
    assert_eq!(bench.spans(newest(pop("q"))), span("p", 2, 2), "10 s after the first push");
    bench.pass_ms(5_050);
    let before = bench.looked_up();
    let reply = bench.pop(newest(named("other", pop("q"))));
    assert_eq!(spans(&reply), span("p", 152, 152));
    assert!(bench.looked_up() - before <= 8, "{} of 32 segments", bench.looked_up() - before);
    bench.complete("other", &reply);
    assert_eq!(bench.cursor("q", "p", "other").next.0, 153);
    let waiter = bench.park(waiting(newest(named("other", pop("q")))));
    bench.pass_ms(100);
    assert_eq!(bench.served(), [(waiter, span("p", 155, 155))], "it wakes for the next one");
}

#[test]
fn a_cold_backlog_is_not_walked() {
    let mut bench = Bench::new();
    for _ in 0..62 {
        bench.push("q", "p", 1);
    }
    let before = bench.looked_up();
    assert_eq!(bench.spans(newest(pop("q"))), span("p", 61, 61));
    assert!(bench.looked_up() - before <= 1, "{} lookups", bench.looked_up() - before);
}

#[test]
fn a_busy_partition_with_a_window_is_held_back() {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.window_buffer_seconds = Patch::Set(2));
    bench.push("q", "p", 2);
    bench.pass_ms(1_500);
    bench.push("q", "p", 2);
    let waiter = bench.park(waiting(newest(pop("q"))));
    bench.pass_ms(1_900);
    assert!(bench.answers().is_empty());
    bench.pass_ms(100);
    assert_eq!(bench.served(), [(waiter, span("p", 3, 3))]);
}

#[test]
fn a_poll_that_ends_empty_says_that_it_was_conflating() {
    let mut bench = Bench::new();
    for request in [pop("q"), pinned("none", "p"), discovery(Some("n"), None)] {
        bench.park(waiting(newest(request)));
    }
    bench.pass_ms(20_000);
    let said: Vec<Conflation> = bench.answers().iter().map(|(_, reply)| reply.conflation).collect();
    assert_eq!(said, [APPLIED; 3]);
    bench.park(waiting(newest(pop("q"))));
    bench.core.release_all_parked();
    assert_eq!(bench.answers()[0].1.conflation, APPLIED, "also when the daemon stops");
}

#[test]
fn a_seek_moves_a_conflating_group() {
    let mut bench = Bench::new();
    bench.push("q", "p", 3);
    bench.pop(newest(pop("q")));
    for (to, expected) in
        [(SeekTo::End, vec![]), (SeekTo::Time(comb_storage::types::WallTime(0)), span("p", 2, 2))]
    {
        bench.run_task(seek_group(GROUP, "q", None, to));
        let reply = bench.pop(newest(pop("q")));
        assert_eq!((spans(&reply), reply.conflation), (expected, APPLIED));
    }
    assert_eq!(bench.cursor("q", "p", GROUP).next.0, 0);
}

#[test]
fn a_claim_that_nobody_received_costs_no_attempt() {
    let mut bench = Bench::new();
    bench.push("q", "p", 3);
    let lost = bench.pop(newest(pop("q")));
    bench.run_task(ReturnLease(lost.lease.unwrap(), None));
    let reply = bench.pop(newest(pop("q")));
    assert_eq!((spans(&reply), reply.claims[0].attempt), (span("p", 2, 2), 1));
}
