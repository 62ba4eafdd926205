//! Pins the stored form of every fact of an operation, and the memory that the facts take.

use super::event::{Event, EventKind, Events};
use super::parts::*;
use super::*;

const AT: WallTime = WallTime(2);
const NEVER: WallTime = WallTime(0);

/// The record of an operation with an unknown outcome, this reason and these evidence entries.
fn record(reason: &str, entries: &[(&str, &str, WallTime)]) -> Vec<u8> {
    let mut out = vec![0, 0x40];
    out.extend([0; 16 + 32 + 6 + 4 + 1]);
    put_varint_text(&mut out, reason);
    out.extend([0, entries.len() as u8]);
    for &(source, result, recorded) in entries {
        let evidence = Evidence { result: result.into(), source: source.into(), observed: NEVER, recorded };
        encode_evidence(result, &evidence, &mut out);
    }
    out.push(0);
    out
}

fn unknown() -> Operation {
    Operation { effect: Effect::Unknown, ..Operation::default() }
}

fn assert_stored_as(operation: &Operation, stored: &[u8]) {
    let mut encoded = Vec::new();
    operation.encode(&mut encoded);
    assert_eq!(encoded, stored, "{operation:?}");
    assert_eq!(Operation::decode(stored).as_ref(), Ok(operation));
    assert!(stored.len() <= record(&operation.reason, &[]).len() + operation.parts_bytes());
}

fn events() -> Events {
    let event = Event {
        fence: 5,
        observed: WallTime(6),
        attempt: "a".into(),
        result: "r".into(),
        source: "é".into(),
        subject: "s".into(),
        ..Event::new(EventKind::Compensated, WallTime(4)).decided("b", "1:x y")
    };
    Events {
        omitted: 9,
        list: vec![Event { reference: "o".into(), ..Event::new(EventKind::HandedOff, WallTime(3)) }, event],
    }
}

const EVENTS: &str = "9 handed_off 3 0 0 0:1:o0:0:0:0:compensated 4 5 6 1:a1:r2:é5:1:x y1:b1:s";
const RUN: Run = Run { fence: 7, attempts: 2 };
const DELIVERY: CountedDelivery =
    CountedDelivery { partition: PartitionId(7), offset: Offset(8), count: 2, at: AT };

/// The source, result and time of each note, and a function that sets its fact.
type Note = (&'static str, &'static str, WallTime, fn(&mut Operation));

const NOTES: [Note; 30] = [
    ("\0worker", "alice", NEVER, |it| {
        it.trail.edit().history = History::Derived { worker: Some("alice".into()) }
    }),
    ("\0history", EVENTS, NEVER, |it| it.trail.edit().history = History::Stored(events().pack())),
    ("\0decisions", "0000000000000001 ffffffffffffffff", AT, |it| {
        it.trail.edit().decisions = Some(Box::new(Decisions { digests: vec![1, u64::MAX], at: AT }))
    }),
    ("\0schema_version", "2", NEVER, |it| it.origin.edit().schema_version = Some("2".into())),
    ("\0cited_version", "0000000000000010 0000000000000002", NEVER, |it| {
        it.origin.edit().cited_version = Some(CitedVersion { queue: QueueId(16), changed: AT })
    }),
    ("\0conflicts_with", "def", AT, |it| {
        it.origin.edit().conflict = Some(Box::new(Conflict { with: OperationId(0xdef), at: AT }))
    }),
    ("\0attempt_window", "1 90", NEVER, |it| {
        it.progress.edit().attempt_window = Some(AttemptWindow { attempt: 1, seconds: 90 })
    }),
    ("\0heartbeat", "3 4 of 9", AT, |it| {
        it.progress.edit().heartbeat = Some(Heartbeat { count: 3, progress: "4 of 9".into(), at: AT })
    }),
    ("\0no_effect", "7 2", AT, |it| it.runs.edit().no_effect = Some(NoEffect { run: RUN, at: AT })),
    ("\0postponed", "10 3 7 2", AT, |it| {
        it.runs.edit().postponed =
            Some(Box::new(Postponed { since: LogTime(10), count: 3, run: RUN, at: AT }))
    }),
    ("\0unresolved_call", "20 1", AT, |it| {
        it.runs.edit().unresolved_call =
            Some(UnresolvedCall { began: WallTime(20), is_reconciled: true, at: AT })
    }),
    ("\0commit_required", "2", NEVER, |it| {
        (it.commit.edit().is_required, it.commit.edit().failures) = (true, 2)
    }),
    ("\0local_commit", "0 ", AT, |it| it.commit.edit().report = Some(CommitReport { at: AT, details: None })),
    ("\0local_commit", EVENTS, AT, |it| {
        it.commit.edit().report = Some(CommitReport { at: AT, details: Some(events().pack()) })
    }),
    ("\0commit_in_doubt", "0", NEVER, |it| it.commit.edit().doubt = Some(CommitDoubt::Undelivered)),
    ("\0commit_in_doubt", "1", NEVER, |it| it.commit.edit().doubt = Some(CommitDoubt::Delivered)),
    ("\0commit_in_doubt", "2", NEVER, |it| it.commit.edit().doubt = Some(CommitDoubt::Withdrawn)),
    ("\0exhausted", "", AT, |it| it.termination.edit().exhausted = Some(AT)),
    ("\0failure_step_required", "3 1", NEVER, |it| {
        it.termination.edit().failure_step = Some(FailureStep { failures: 3, was_delivered: true })
    }),
    ("\0failure_step", "", AT, |it| it.termination.edit().concluded = Some(AT)),
    ("\0compensations", EVENTS, AT, |it| {
        it.termination.edit().compensations = Some(Compensations { events: events().pack(), at: AT })
    }),
    ("\0ack_attempt", "", AT, |it| it.acks.edit().attempted = Some(AT)),
    ("\0unproven_ack", "1abc", AT, |it| {
        it.acks.edit().unproven = Some(Box::new(UnprovenAck { lease: LeaseId(0x1abc), at: AT }))
    }),
    ("\0handoff_ack", "1", AT, |it| {
        it.acks.edit().after_handoff = Some(HandoffAck { by_lane: true, at: AT })
    }),
    ("\0acknowledged", "7 8 2", AT, |it| it.acks.edit().credited = Some(Box::new(DELIVERY))),
    ("\0redelivered", "7 8 2", AT, |it| it.acks.edit().redelivered = Some(Box::new(DELIVERY))),
    ("\0restored", "", AT, |it| it.doubt.edit().restored = Some(AT)),
    ("\0lookup", "18446744073709551615 1 4 3", AT, |it| {
        let (taken, ends, until) = (LogTime(1), LogTime(4), WallTime(3));
        it.doubt.edit().lookup = Some(Box::new(LookupClaim { holder: u64::MAX, taken, ends, at: AT, until }));
    }),
    ("\0recheck", "1", AT, |it| it.doubt.edit().recheck = Some(Box::new(Recheck { attempts: 1, at: AT }))),
    ("bank", "ch_2", AT, |it| {
        let evidence =
            Evidence { result: "ch_2".into(), source: "bank".into(), observed: NEVER, recorded: AT };
        it.doubt.edit().contrary_results.edit().push(evidence);
    }),
];

#[test]
fn the_stored_form_of_each_fact_does_not_change() {
    for (source, result, time, set) in NOTES {
        let mut operation = unknown();
        set(&mut operation);
        assert_stored_as(&operation, &record("", &[(source, result, time)]));
        let is_documented =
            |name| include_str!("../../../../docs/internals/FORMAT.md").contains(&format!("`{name}`"));
        assert!(source.strip_prefix('\0').is_none_or(is_documented), "{source} is undocumented");
    }
    assert_eq!(events().pack().unpack(), events());
}

#[test]
fn notes_are_read_in_any_order_and_written_before_contrary_results() {
    let mut notes = NOTES[1..].to_vec();
    notes.dedup_by_key(|(source, ..)| *source);
    let mut operation = unknown();
    notes.iter().for_each(|(.., set)| set(&mut operation));
    let mut entries: Vec<_> = notes.iter().map(|&(source, result, time, _)| (source, result, time)).collect();
    assert_stored_as(&operation, &record("", &entries));
    entries.reverse();
    entries.extend([("\0other", "", AT), ("\0recheck", "x", AT)]);
    assert_eq!(Operation::decode(&record("", &entries)), Ok(operation));
}

#[test]
fn the_reason_of_a_held_operation_has_a_prefix_only_in_its_record() {
    let contested = Cause::Contested.reason();
    for (reason, stored) in
        [("timeout", "restored: timeout"), ("restored: x", "restored: restored: x"), (contested, contested)]
    {
        for (was_terminated, value) in [(false, "0"), (true, "1")] {
            let mut operation = Operation { reason: reason.into(), ..unknown() };
            assert_stored_as(&operation, &record(reason, &[]));
            operation.doubt.edit().held = Some(Held { was_terminated, at: AT });
            assert_stored_as(&operation, &record(stored, &[("\0held", value, AT)]));
        }
    }
}

/// `broker::state::memory` estimates an operation from these sizes.
#[test]
fn an_operation_takes_464_bytes_and_at_most_64_for_each_part_that_it_uses() {
    assert_eq!(size_of::<Operation>(), 464);
    let parts = [
        size_of::<Trail>(),
        size_of::<Origin>(),
        size_of::<Progress>(),
        size_of::<Runs>(),
        size_of::<LocalCommit>(),
        size_of::<Termination>(),
        size_of::<Acks>(),
        size_of::<Doubt>(),
    ];
    assert!(parts.iter().all(|bytes| *bytes <= 64), "{parts:?}");
    let mut operation = Operation::decode(&record("", &[])).unwrap();
    operation.acks.clear(|acks| &mut acks.attempted);
    assert!(operation.trail.allocated().is_none() && operation.acks.allocated().is_none());
    operation.acks.edit().attempted = Some(AT);
    operation.acks.clear(|acks| &mut acks.attempted);
    assert_eq!(operation.acks.allocated(), None);
}

/// The bytes that the parts and their boxes take, without texts.
fn heap_bytes(it: &Operation) -> usize {
    fn of<T>(boxed: Option<&T>) -> usize {
        boxed.map_or(0, size_of_val)
    }
    of(it.trail.allocated())
        + of(it.origin.allocated())
        + of(it.progress.allocated())
        + of(it.runs.allocated())
        + of(it.commit.allocated())
        + of(it.termination.allocated())
        + of(it.acks.allocated())
        + of(it.doubt.allocated())
        + it.trail.decisions.as_deref().map_or(0, |known| size_of_val(known) + 8 * known.digests.len())
        + of(it.origin.conflict.as_deref())
        + of(it.runs.postponed.as_deref())
        + of(it.acks.unproven.as_deref())
        + of(it.doubt.lookup.as_deref())
}

#[test]
fn the_facts_of_a_waiting_operation_take_no_more_memory_than_a_list_of_notes() {
    let id = "5f3a1b2c3d4e4f6081728394a5b6c7d8";
    let (history, worker, window) =
        (("\0history", EVENTS), ("\0worker", "alice"), ("\0attempt_window", "1 90"));
    let (commit, step) = (("\0commit_required", "0"), ("\0failure_step_required", "0 0"));
    let lookup = "18446744073709551615 86400000000 86430000000 1767649973000000";
    let usual: [&[(&str, &str)]; 14] = [
        &[],
        &[worker],
        &[window],
        &[commit],
        &[worker, window, commit, step],
        &[("\0schema_version", "2")],
        &[("\0heartbeat", "1 x")],
        &[("\0conflicts_with", id)],
        &[("\0ack_attempt", ""), ("\0unproven_ack", id)],
        &[history],
        &[history, ("\0restored", "")],
        &[history, ("\0lookup", lookup)],
        &[history, ("\0decisions", "0000000000000001")],
        &[history, ("\0no_effect", "4294967297 0"), ("\0postponed", "86400000000 1 4294967297 0")],
    ];
    for notes in usual {
        let entries: Vec<_> = notes.iter().map(|&(source, result)| (source, result, AT)).collect();
        let operation = Operation::decode(&record("", &entries)).unwrap();
        // A long text has an allocation with two counters. That of a history is the same in both forms.
        let text_bytes = |text: &str| if text.len() > 23 && text != EVENTS { 16 + text.len() } else { 0 };
        let as_list: usize = notes.iter().map(|(_, text)| size_of::<Evidence>() + text_bytes(text)).sum();
        assert!(heap_bytes(&operation) <= as_list, "{} > {as_list}: {notes:?}", heap_bytes(&operation));
    }
}

#[test]
fn every_kind_of_event_round_trips_within_its_size_bound() {
    for (kind, name) in EventKind::ALL.map(|kind| (kind, kind.name())) {
        let time = WallTime(u64::MAX);
        let mut event = Event { fence: u64::MAX, observed: time, ..Event::new(kind, time) };
        event.texts_mut().into_iter().for_each(|text| *text = "\0 :\n".repeat(1024).into());
        let events = Events { omitted: 0, list: vec![event] };
        let stored = events.pack();
        assert!(stored.text().len() <= "0 ".len() + Event::FIXED_BYTES + events.text_bytes(), "{name}");
        assert_eq!(stored.unpack(), events);
        assert!(
            include_str!("../../../../docs/features/EVIDENCE.md").contains(&format!("`{name}`")),
            "{name} is undocumented"
        );
    }
}

#[test]
fn malformed_events_are_rejected() {
    for stored in ["", "0 other 1 0 0 0:0:0:0:0:0:", "0 denied 1 0 0 0:", "0 denied 1 0 0 1:é0:0:0:0:0:"] {
        assert_eq!(Events::decode(stored), None, "{stored}");
    }
}
