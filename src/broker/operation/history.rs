//! The history of an operation.
//!
//! An operation that is reserved, attempted and confirmed once stores no history, because its fields tell all of it. The first other
//! event stores what was derived so far, and later ones are appended. Acks, heartbeats, local commits and redeliveries are
//! always derived.
//!
//! Record an event **before** changing the fields that it is about.

use comb_storage::format::ledger::{Effect, Event, EventKind, Events, History, Operation, Settlement};
use comb_storage::types::WallTime;
use smol_str::format_smolstr;

/// Maximum number of stored events, and the maximum total length of their texts.
const EVENTS_MAX: usize = 64;
const TEXTS_BYTES_MAX: usize = 8192;

/// The first events are never dropped.
const FIRST_KEPT: usize = 4;

/// Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 256;

/// Appends an event.
pub(crate) fn record(operation: &mut Operation, event: Event) {
    let mut events = steps(operation);
    events.list.push(event);
    store(operation, events);
}

/// Appends an event of the ordinary sequence, unless the fields will tell it and lose nothing by it.
pub(crate) fn record_routine(
    operation: &mut Operation,
    kind: EventKind,
    event: impl FnOnce(EventKind) -> Event,
) {
    let is_derivable = match kind {
        EventKind::Reserved => operation.effect == Effect::None,
        EventKind::HandedOff | EventKind::Attempted => operation.effect == Effect::Owned,
        EventKind::Confirmed => matches!(operation.effect, Effect::Owned | Effect::Attempted),
        _ => false,
    };
    if !is_derivable || operation.trail.history.is_stored() {
        record(operation, event(kind));
    }
}

/// Makes the effect indeterminate and records why.
pub(crate) fn doubt(operation: &mut Operation, reason: &str, time: WallTime) {
    let open = operation.attempt.as_ref().filter(|_| operation.effect == Effect::Attempted);
    let (attempt, fence) = open.map(|attempt| (attempt.id.clone(), attempt.fence)).unwrap_or_default();
    record(
        operation,
        Event { attempt, fence, ..Event::new(EventKind::Indeterminate, time).decided("", reason) },
    );
    (operation.effect, operation.times.effect, operation.reason) = (Effect::Unknown, time, reason.into());
}

/// Attributes the events between two versions of an operation to the subject of the request that caused them.
pub(crate) fn attribute(before: &Operation, after: &mut Operation, subject: Option<&str>) {
    if !after.trail.history.is_stored() {
        if after.trail.history.worker().map(|worker| worker.as_str()) == subject {
            return;
        }
        if let Some(subject) = subject.filter(|_| matches!(before.effect, Effect::None | Effect::Owned)) {
            after.trail.edit().history = History::Derived { worker: Some(subject.into()) };
            return;
        }
    } else if subject.is_none() {
        return;
    }
    let total = |events: &Events| events.omitted + events.list.len() as u64;
    let mut events = steps(after);
    for (_, event) in (total(&steps(before))..total(&events)).zip(events.list.iter_mut().rev()) {
        event.subject = subject.unwrap_or_default().into();
    }
    store(after, events);
}

/// Upper bound on the bytes by which one more event without texts grows the operation's record.
pub(crate) fn growth(operation: &Operation) -> u64 {
    let unstored = if operation.trail.history.is_stored() { Events::default() } else { derive(operation) };
    ((unstored.list.len() + 1) * Event::FIXED_BYTES + unstored.text_bytes()) as u64
}

/// The whole history.
pub fn of(operation: &Operation) -> Events {
    let mut events = steps(operation);
    let heartbeat = operation.progress.heartbeat.as_ref();
    let progress = heartbeat.map_or("", |heartbeat| &heartbeat.progress);
    let current = operation.handoff_settlement().unwrap_or(operation.settlement);
    let settled = |settlement| (current == settlement).then(|| operation.acknowledged_at());
    let commit = operation.commit.report.as_ref().and_then(|report| report.event()).unwrap_or_default();
    for (kind, time, details) in [
        (
            EventKind::Heartbeat,
            heartbeat.map(|heartbeat| heartbeat.at),
            Event::default().decided("", progress),
        ),
        (EventKind::LocalCommitted, operation.commit.reported_at(), commit),
        (EventKind::AckAttempted, operation.acks.attempted, Event::default()),
        (EventKind::Acknowledged, settled(Settlement::Acknowledged), Event::default()),
        (EventKind::Settled, settled(Settlement::ByLane), Event::default()),
        (EventKind::Redelivered, operation.acks.redelivered.as_ref().map(|known| known.at), Event::default()),
    ] {
        let Some(at) = time.filter(|_| events.list.iter().all(|stored| stored.kind != kind)) else {
            continue;
        };
        let position = events.list.iter().rposition(|event| event.at <= at).map_or(0, |last| last + 1);
        events.list.insert(position, Event { kind, at, ..details });
    }
    events
}

/// A copy in which `replace` has replaced reasons, or `None` if it has replaced none.
pub(crate) fn with_reasons(
    operation: &Operation,
    replace: impl Fn(&str) -> Option<String>,
) -> Option<Operation> {
    let mut stored = operation.trail.history.is_stored().then(|| steps(operation));
    let (mut reason, mut is_replaced) = (operation.reason.clone(), false);
    let of_events = stored.iter_mut().flat_map(|events| &mut events.list).map(|event| &mut event.reason);
    for text in of_events.chain([&mut reason]) {
        if let Some(new) = replace(text) {
            (*text, is_replaced) = (new.into(), true);
        }
    }
    let mut copy = is_replaced.then(|| Operation { reason, ..operation.clone() })?;
    if let Some(events) = stored {
        copy.trail.edit().history = History::Stored(events.pack());
    }
    Some(copy)
}

/// The events without those that are always derived.
pub(super) fn steps(operation: &Operation) -> Events {
    match &operation.trail.history {
        History::Stored(events) => events.unpack(),
        History::Derived { .. } => derive(operation),
    }
}

/// The events that the fields imply. If the history is older than `HistorySince`, that is the latest of each kind.
fn derive(operation: &Operation) -> Events {
    let Operation { times, fence, ref reason, .. } = *operation;
    let decided_by = &operation.trail.decided_by;
    let subject = operation.trail.history.worker().cloned().unwrap_or_default();
    let by_worker = |event| Event { fence, subject: subject.clone(), ..event };
    let mut list = vec![Event::new(EventKind::Received, times.received)];
    if times.reserved != WallTime(0) {
        list.push(Event { fence, ..Event::new(EventKind::Reserved, times.reserved) });
    }
    if let Some(reference) = &operation.handoff
        && (operation.effect, operation.attempts, decided_by.is_empty()) == (Effect::Pending, 0, true)
    {
        list.push(Event {
            reference: reference.clone(),
            ..by_worker(Event::new(EventKind::HandedOff, times.effect))
        });
    }
    if let Some(attempt) = &operation.attempt {
        let event = by_worker(Event::new(EventKind::Attempted, attempt.opened));
        list.push(Event { attempt: attempt.id.clone(), fence: attempt.fence, ..event });
    }
    list.extend(
        operation.evidence.iter().map(|known| by_worker(Event::reporting(EventKind::Confirmed, known))),
    );
    list.extend(operation.contrary_results().map(|known| Event::reporting(EventKind::ContraryResult, known)));
    if operation.settlement == Settlement::Terminal {
        list.push(Event::new(EventKind::Terminated, times.settled).decided(decided_by, reason));
    } else if operation.effect == Effect::Unknown {
        list.push(Event::new(EventKind::Indeterminate, times.effect).decided("", reason));
    }
    list.sort_by_key(|event| event.at);
    Events { omitted: 0, list }
}

/// The longest prefix of a text that has at most this many bytes.
pub(crate) fn prefix(text: &str, bytes: usize) -> &str {
    (0..=bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn store(operation: &mut Operation, mut events: Events) {
    for text in events.list.iter_mut().flat_map(Event::texts_mut).filter(|text| text.len() > TEXT_BYTES_MAX) {
        *text = format_smolstr!("{}…", prefix(text, TEXT_BYTES_MAX - '…'.len_utf8()));
    }
    // The first events and the newest one always fit.
    const _: () = assert!((FIRST_KEPT + 1) * 6 * TEXT_BYTES_MAX <= TEXTS_BYTES_MAX);
    while events.list.len() > EVENTS_MAX || events.text_bytes() > TEXTS_BYTES_MAX {
        events.list.remove(FIRST_KEPT);
        events.omitted += 1;
    }
    operation.trail.edit().history = History::Stored(events.pack());
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use comb_storage::format::contract::Contract;
    use comb_storage::format::ledger::Evidence;
    use comb_storage::types::{LeaseId, LogTime};

    use super::*;
    use crate::operation::step::Step;
    use crate::operation::steps::{Context, take};

    /// Reserves, attempts and confirms, with a subject for each of the last two steps.
    fn carry_out(operation: Operation, [attempted, confirmed]: [Option<&str>; 2]) -> Arc<Operation> {
        let evidence =
            Evidence { result: "r".into(), source: "s".into(), observed: WallTime(9), recorded: WallTime(0) };
        let (mut operation, contract) = (Arc::new(operation), &Contract::default());
        for (time, step, subject) in [
            (1, Step::Reserve { lease: LeaseId(1) }, None),
            (2, Step::Attempt { id: "a".to_owned() }, attempted),
            (3, Step::Confirm { evidence }, confirmed),
        ] {
            let (before, stamp) = (Arc::clone(&operation), WallTime(time));
            let context = Context {
                contract,
                now: LogTime(0),
                stamp,
                fence_min: 7,
                owner_lives: time > 1,
                proved: Some(7),
                subject: None,
            };
            assert_eq!(take(&mut operation, &step, &context), Ok(()));
            attribute(&before, Arc::make_mut(&mut operation), subject);
        }
        operation
    }

    #[test]
    fn an_uneventful_operation_stores_no_history() {
        assert_eq!(carry_out(Operation::default(), [None, None]).trail.allocated(), None);
        assert!(!carry_out(Operation::default(), [Some("a"), Some("a")]).trail.history.is_stored());
    }

    #[test]
    fn a_derived_history_equals_a_stored_one() {
        let mut storing = Operation::default();
        store(&mut storing, derive(&Operation::default()));
        for attempted in [None, Some("a")] {
            for confirmed in [None, Some("a"), Some("b")] {
                let history = of(&carry_out(Operation::default(), [attempted, confirmed]));
                assert_eq!(history, of(&carry_out(storing.clone(), [attempted, confirmed])));
                let subjects: Vec<&str> = history.list.iter().map(|event| &*event.subject).collect();
                assert_eq!(subjects, ["", "", attempted.unwrap_or(""), confirmed.unwrap_or("")]);
            }
        }
    }

    #[test]
    fn a_long_history_keeps_its_first_and_newest_events() {
        for reason in [String::new(), "é".repeat(2048)] {
            let mut operation = Operation::default();
            for time in 1..200 {
                record(
                    &mut operation,
                    Event::new(EventKind::Failed, WallTime(time)).decided(&reason, &reason),
                );
            }
            let events = of(&operation);
            assert!(events.list.len() <= EVENTS_MAX && events.text_bytes() <= TEXTS_BYTES_MAX);
            assert!(events.list.iter().map(|event| event.at.0).eq((0..4).chain(4 + events.omitted..200)));
        }
    }
}
