//! Pins the stored form of every note.

use std::fmt::Debug;

use super::*;

fn golden<T: NoteValue + PartialEq + Debug>(note: &Note<T>, name: &str, value: T, stored: &str) {
    let mut operation = Operation::default();
    note.set(&mut operation, &value, WallTime(1));
    note.set(&mut operation, &value, WallTime(2));
    let (result, source) = (stored.into(), format_smolstr!("\0{name}"));
    assert_eq!(
        operation.anomalies,
        [Evidence { result, source, observed: WallTime(0), recorded: WallTime(2) }]
    );
    assert_eq!(note.get(&operation), Some(value));
    assert_eq!(contrary_results(&operation).count(), 0);
    assert!(
        include_str!("../../../docs/internals/FORMAT.md").contains(&format!("`{name}`")),
        "{name} is undocumented"
    );
}

#[test]
fn stored_notes_do_not_change() {
    let (partition, offset) = (PartitionId(7), Offset(8));
    let delivery = Delivery { partition, offset, count: 2, lease: LeaseId(0), place: Place::Passed };
    golden(&UNPROVEN_ACK, "unproven_ack", LeaseId(0xabc), "abc");
    golden(&DECISIONS, "decisions", vec![1, u64::MAX], "0000000000000001 ffffffffffffffff");
    golden(&EXHAUSTED, "exhausted", (), "");
    golden(&RESTORED, "restored", (), "");
    golden(&ACKNOWLEDGED, "acknowledged", delivery, "7 8 2");
    golden(&REDELIVERED, "redelivered", delivery, "7 8 2");
    golden(&WORKER, "worker", "alice".into(), "alice");
    golden(&ACK_ATTEMPT, "ack_attempt", (), "");
    golden(&SCHEMA_VERSION, "schema_version", "2".into(), "2");
    golden(&HEARTBEAT, "heartbeat", Heartbeat { count: 3, progress: "4 of 9".into() }, "3 4 of 9");
    golden(&CONFLICTS_WITH, "conflicts_with", OperationId(0xdef), "def");
    golden(&COMMIT_REQUIRED, "commit_required", [2], "2");
    golden(&LOCAL_COMMIT, "local_commit", Events::default(), "0 ");
    golden(&ATTEMPT_WINDOW, "attempt_window", [1, 90], "1 90");
    golden(&NO_EFFECT, "no_effect", [7, 0], "7 0");
    golden(&POSTPONED, "postponed", [10, 3, 7, 2], "10 3 7 2");
    golden(&UNRESOLVED_CALL, "unresolved_call", [20, 1], "20 1");
    golden(&LOOKUP, "lookup", [u64::MAX, 1, 2, 3], "18446744073709551615 1 2 3");
    golden(&RECHECK, "recheck", [1], "1");
    golden(&FAILURE_STEP_REQUIRED, "failure_step_required", [3, 1], "3 1");
    golden(&FAILURE_STEP, "failure_step", (), "");
    let event = Event {
        fence: 5,
        observed: WallTime(6),
        attempt: "a".into(),
        result: "r".into(),
        source: "é".into(),
        subject: "s".into(),
        ..Event::new(EventKind::Compensated, WallTime(4)).decided("b", "1:x y")
    };
    let events = Events { omitted: 9, list: vec![Event::new(EventKind::Received, WallTime(3)), event] };
    let stored = "9 received 3 0 0 0:0:0:0:0:0:compensated 4 5 6 1:a1:r2:é5:1:x y1:b1:s";
    golden(&HISTORY, "history", events.clone(), stored);
    golden(&COMPENSATIONS, "compensations", events, stored);
}

#[test]
fn every_kind_of_event_round_trips_within_its_size_bound() {
    for (kind, name) in event::EventKind::ALL.map(|kind| (kind, kind.name())) {
        let time = WallTime(u64::MAX);
        let mut event = Event { fence: u64::MAX, observed: time, ..Event::new(kind, time) };
        event.texts_mut().into_iter().for_each(|text| *text = "\0 :\n".repeat(1024).into());
        let events = Events { omitted: 0, list: vec![event] };
        let stored = events.encode();
        assert!(stored.len() <= "0 ".len() + Event::FIXED_BYTES + events.text_bytes(), "{name}");
        assert_eq!(Events::decode(&stored), Some(events));
        assert!(
            include_str!("../../../docs/features/EVIDENCE.md").contains(&format!("`{name}`")),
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
