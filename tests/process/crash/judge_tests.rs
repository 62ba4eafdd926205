//! One good history, and for each broken promise a small one that breaks it.

use testkit::history::judge::{Kind, judge};
use testkit::history::{Ack, Call, Outcome, Place, SINK_PARTITION, Span, What};

const P: &str = "p";

/// A call from `at` to `at + 2`, in milliseconds.
fn call(at: u64, what: What) -> Call {
    Call { asked_us: at * 1000, answered_us: Some((at + 2) * 1000), what }
}

fn unanswered(call: Call) -> Call {
    Call { answered_us: None, ..call }
}

fn id(number: u64) -> String {
    format!("{P}/producer/{number}")
}

/// The message with this number, stored at this offset.
fn push(at: u64, number: u64, offset: u64) -> Call {
    let places = vec![Place { offset, message_id: format!("m{number}"), duplicate: false }];
    call(at, What::Push { partition: P.to_owned(), ids: vec![id(number)], places })
}

/// These messages, from this offset on, under a lease of a second.
fn pop(at: u64, group: &str, lease: &str, first: u64, numbers: &[u64]) -> Call {
    let messages = (first..).zip(numbers).map(|(offset, number)| (offset, id(*number), format!("m{number}")));
    let spans = vec![Span { partition: P.to_owned(), messages: messages.collect() }];
    call(at, What::Pop { group: group.to_owned(), lease: lease.to_owned(), lease_us: 1_000_000, spans })
}

fn ack_of(group: &str, lease: &str, from: u64, next: u64) -> Ack {
    Ack {
        group: group.to_owned(),
        partition: P.to_owned(),
        lease: lease.to_owned(),
        from,
        next,
        outcome: Outcome::Released,
        letter: None,
        bundle: None,
    }
}

fn ack(at: u64, group: &str, lease: &str, from: u64, next: u64) -> Call {
    call(at, What::Ack(ack_of(group, lease, from, next)))
}

/// A transaction that acknowledges message 0 and pushes `bundle`.
fn transaction(at: u64, outcome: Outcome) -> Call {
    call(at, What::Ack(Ack { outcome, bundle: Some("bundle".to_owned()), ..ack_of("g", "l1", 0, 1) }))
}

/// Everything in the transactions' partition.
fn sink(at: u64, ids: &[&str]) -> Vec<Call> {
    let seen = (0..).zip(ids).map(|(offset, id)| (offset, (*id).to_owned(), (*id).to_owned())).collect();
    let spans = vec![Span { partition: SINK_PARTITION.to_owned(), messages: seen }];
    let all = ids.len() as u64;
    let ack = Ack { partition: SINK_PARTITION.to_owned(), ..ack_of("judge", "s", 0, all) };
    let mut calls = vec![call(at + 10, drained("judge", SINK_PARTITION))];
    if all > 0 {
        let (group, lease) = ("judge".to_owned(), "s".to_owned());
        calls.push(call(at, What::Pop { group, lease, lease_us: 1_000_000, spans }));
        calls.push(call(at + 5, What::Ack(ack)));
    }
    calls
}

fn drained(group: &str, partition: &str) -> What {
    What::Drained { group: group.to_owned(), partitions: vec![partition.to_owned()] }
}

fn count(at: u64, group: Option<&str>, messages: u64) -> Call {
    call(at, What::Count { group: group.map(str::to_owned), partition: P.to_owned(), messages })
}

/// Three messages, the second of which was pushed twice before it was answered, read by somebody who looks.
fn stored() -> Vec<Call> {
    vec![
        push(0, 0, 0),
        unanswered(push(10, 1, 1)),
        push(20, 1, 1),
        push(30, 2, 2),
        pop(40, "judge", "j", 0, &[0, 1, 2]),
        ack(50, "judge", "j", 0, 3),
        call(60, drained("judge", P)),
    ]
}

/// The kinds of faults that `stored` has with these calls behind it.
fn kinds(more: Vec<Call>) -> Vec<Kind> {
    kinds_of(stored().into_iter().chain(more).collect())
}

fn kinds_of(calls: Vec<Call>) -> Vec<Kind> {
    let faults = judge(&calls);
    println!("{faults:?}");
    let mut kinds: Vec<Kind> = faults.iter().map(|fault| fault.kind).collect();
    kinds.dedup();
    kinds
}

#[test]
fn a_history_without_faults_is_accepted() {
    let letter = Ack { letter: Some(id(1)), ..ack_of("g", "l3", 1, 2) };
    let kept = Ack { outcome: Outcome::Kept, ..ack_of("g", "l1", 0, 1) };
    let mut calls = vec![
        // A part is acknowledged, and what the lease still covers comes back when it is over.
        pop(100, "g", "l1", 0, &[0, 1]),
        call(110, What::Ack(kept)),
        pop(1200, "g", "l2", 1, &[1, 2]),
        // The client of the first lease wakes up.
        call(1210, What::Ack(Ack { outcome: Outcome::Refused, ..ack_of("g", "l1", 0, 2) })),
        call(1220, What::Ack(Ack { next: 1, ..ack_of("g", "l2", 1, 2) })),
        pop(1230, "g", "l3", 1, &[1]),
        call(1240, What::Ack(letter)),
        call(1250, What::Letters { group: "g".to_owned(), ids: vec![id(1)] }),
        // Another group has its own place, and a transaction whose answer was lost.
        pop(1300, "h", "l1", 0, &[0]),
        unanswered(call(
            1310,
            What::Ack(Ack { group: "h".to_owned(), bundle: Some("b".to_owned()), ..ack_of("h", "l1", 0, 1) }),
        )),
        count(1500, None, 3),
        count(1500, Some("g"), 1),
        count(1500, Some("h"), 2),
        pop(1600, "g", "l4", 2, &[2]),
        ack(1610, "g", "l4", 2, 3),
        call(1620, drained("g", P)),
    ];
    calls.extend(sink(1400, &["b"]));
    assert_eq!(kinds(calls), []);
}

#[test]
fn a_lost_message_is_rejected() {
    let mut calls = stored();
    calls.push(push(35, 3, 3));
    assert_eq!(kinds_of(calls), [Kind::Lost]);
}

#[test]
fn a_message_that_is_another_one_is_rejected() {
    let mut calls = stored();
    calls[0] = push(0, 0, 1);
    assert_eq!(kinds_of(calls), [Kind::Changed]);
    assert_eq!(kinds(vec![pop(100, "g", "l1", 0, &[1])]), [Kind::Changed]);
}

#[test]
fn a_message_that_nobody_pushed_is_rejected() {
    assert_eq!(kinds(vec![pop(100, "g", "l1", 0, &[0, 1, 2, 3])]), [Kind::Invented]);
}

#[test]
fn an_id_that_is_stored_twice_is_rejected() {
    assert_eq!(kinds(vec![pop(100, "g", "l1", 0, &[0, 1, 2, 1])]), [Kind::StoredTwice]);
    let mut calls = stored();
    calls.insert(1, push(5, 0, 0));
    assert_eq!(kinds_of(calls), [Kind::StoredTwice], "two answers say that they stored it");
}

#[test]
fn messages_out_of_their_producers_order_are_rejected() {
    let calls = vec![
        push(0, 0, 1),
        push(10, 1, 0),
        pop(20, "judge", "j", 0, &[1, 0]),
        ack(30, "judge", "j", 0, 2),
        call(40, drained("judge", P)),
    ];
    assert_eq!(kinds_of(calls), [Kind::OutOfOrder]);
}

#[test]
fn a_skipped_message_is_rejected() {
    assert_eq!(kinds(vec![pop(100, "g", "l1", 1, &[1])]), [Kind::Skipped], "at the start");
    let refused = Ack { outcome: Outcome::Refused, ..ack_of("g", "l1", 0, 1) };
    let calls =
        vec![pop(100, "g", "l1", 0, &[0]), call(110, What::Ack(refused)), pop(1200, "g", "l2", 1, &[1])];
    assert_eq!(kinds(calls), [Kind::Skipped], "after an acknowledgement that was refused");
    let calls = vec![pop(100, "g", "l1", 0, &[0, 1]), ack(110, "g", "l1", 0, 2), call(120, drained("g", P))];
    assert_eq!(kinds(calls), [Kind::Skipped], "at the end");
}

#[test]
fn a_delivery_after_a_successful_ack_is_rejected() {
    let calls =
        vec![pop(100, "g", "l1", 0, &[0, 1]), ack(110, "g", "l1", 0, 2), pop(120, "g", "l2", 1, &[1])];
    assert_eq!(kinds(calls), [Kind::DeliveredAgain]);
    // Asked before the acknowledgement was answered: the delivery may have been first, under a lease that was over.
    let calls = vec![pop(100, "g", "l1", 0, &[0]), ack(1200, "g", "l1", 0, 1), pop(1199, "g", "l2", 0, &[0])];
    assert_eq!(kinds(calls), []);
}

#[test]
fn a_message_acked_under_two_leases_is_rejected() {
    let calls = vec![
        pop(100, "g", "l1", 0, &[0, 1]),
        pop(1200, "g", "l2", 0, &[0]),
        ack(1210, "g", "l2", 0, 1),
        ack(1220, "g", "l1", 0, 2),
    ];
    assert_eq!(kinds(calls), [Kind::AckedTwice]);
}

#[test]
fn two_live_leases_are_rejected() {
    assert_eq!(kinds(vec![pop(100, "g", "l1", 0, &[0]), pop(1000, "g", "l2", 0, &[0])]), [Kind::TwoLeases]);
    let partly = Ack { outcome: Outcome::Kept, ..ack_of("g", "l1", 0, 1) };
    let calls =
        vec![pop(100, "g", "l1", 0, &[0, 1]), call(110, What::Ack(partly)), pop(120, "g", "l2", 1, &[1])];
    assert_eq!(kinds(calls), [Kind::TwoLeases], "the first is there after an acknowledgement of a part");
    let calls = vec![pop(100, "g", "l1", 0, &[0]), pop(100, "h", "l2", 0, &[0])];
    assert_eq!(kinds(calls), [], "two groups may");
}

#[test]
fn a_transaction_that_is_partly_visible_is_rejected() {
    let leased = pop(100, "g", "l1", 0, &[0]);
    let with = |outcome, ids: &[&str]| {
        kinds([vec![leased.clone(), transaction(110, outcome)], sink(200, ids)].concat())
    };
    assert_eq!(with(Outcome::Released, &["bundle"]), []);
    assert_eq!(with(Outcome::Released, &[]), [Kind::HalfTransaction], "the push is missing");
    assert_eq!(with(Outcome::Refused, &["bundle"]), [Kind::HalfTransaction], "it was rolled back");
    let lost = unanswered(transaction(110, Outcome::Unknown));
    let then = |ids: &[&str], first: u64| {
        let next = pop(1300, "g", "l2", first, &[first]);
        kinds([vec![leased.clone(), lost.clone(), next], sink(200, ids)].concat())
    };
    assert_eq!((then(&["bundle"], 1), then(&[], 0)), (vec![], vec![]), "both or neither");
    assert_eq!(then(&["bundle"], 0), [Kind::HalfTransaction], "the acknowledgement is missing");
    assert_eq!(then(&[], 1), [Kind::Skipped], "the push is missing");
}

#[test]
fn a_dead_letter_that_is_missing_or_not_asked_for_is_rejected() {
    let filed = Ack { letter: Some(id(0)), ..ack_of("g", "l1", 0, 1) };
    let then = |ids: Vec<String>| {
        let listed = call(120, What::Letters { group: "g".to_owned(), ids });
        kinds(vec![pop(100, "g", "l1", 0, &[0]), call(110, What::Ack(filed.clone())), listed])
    };
    assert_eq!(then(vec![id(0)]), []);
    for wrong in [vec![], vec![id(0), id(0)], vec![id(0), id(1)]] {
        assert_eq!(then(wrong), [Kind::Letter]);
    }
}

#[test]
fn a_counter_that_disagrees_with_a_scan_is_rejected() {
    assert_eq!(kinds(vec![count(100, None, 2)]), [Kind::Miscounted], "messages that are there");
    assert_eq!(
        kinds(vec![count(100, Some("g"), 2)]),
        [Kind::Miscounted],
        "messages that nobody acknowledged"
    );
    let lost = unanswered(ack(110, "g", "l1", 0, 2));
    let calls =
        vec![pop(100, "g", "l1", 0, &[0, 1]), lost, count(1200, Some("g"), 1), pop(1300, "g", "l2", 0, &[0])];
    assert_eq!(kinds(calls), [Kind::Miscounted], "the next delivery begins elsewhere");
}

#[test]
fn a_fence_may_be_lower_only_than_those_of_concurrent_requests() {
    let (fences, early) = (testkit::fences::Fences::default(), std::time::Instant::now());
    let late = early + std::time::Duration::from_secs(3600);
    fences.record("lock", "a", 5, early).unwrap();
    fences.record("lock", "b", 4, early).unwrap();
    fences.record("lock", "a", 5, late).unwrap();
    fences.record("another lock", "c", 1, late).unwrap();
    assert!(fences.record("lock", "c", 3, late).is_err());
    assert!(fences.record("lock", "c", 5, early).is_err());
}
