//! A sequential model of key-value state, locks, timers, transaction riders and stream cycles.
//!
//! A round is valid if some order of its requests and due timers explains every response and the state that is read
//! afterwards. A request whose response was lost in a crash applies whole or not at all. Nothing expires within a round.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

pub(crate) const KEYS: [&str; 3] = ["a", "b", "c"];
/// The key-value rows of a semaphore's slots.
pub(crate) const PERMITS: [&str; 2] = ["pool#0", "pool#1"];
pub(crate) const TIMERS: [&str; 2] = ["x", "y"];
pub(crate) const COUNTER_MAX: u64 = 60;

#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyAction {
    Get,
    Put { expect: Option<u64> },
    Delete { expect: Option<u64> },
    Check { expect: u64 },
    Increment,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyOp {
    pub(crate) key: &'static str,
    pub(crate) action: KeyAction,
    pub(crate) required: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TimerOp {
    pub(crate) key: &'static str,
    pub(crate) cancel: bool,
}

/// A leased message of the source queue.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) id: String,
    pub(crate) offset: u64,
}

/// How a transaction moves the source queue's cursor.
#[derive(Clone, Debug)]
pub(crate) enum Move {
    Stay,
    Ack(Lease),
    Position(u64),
}

/// A transaction and a cycle also push a message to the output queue.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Keys(Vec<KeyOp>),
    Timer(TimerOp),
    Transaction { keys: Vec<KeyOp>, timer: TimerOp, cursor: Move },
    Acquire,
    Renew { permit: &'static str, owner: u64, token: u64 },
    Release { permit: &'static str, token: u64 },
    Cycle { key: &'static str, delete: bool, lease: Option<Lease> },
    ResetStream,
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// Unique. It is also the value, owner or payload that the request writes.
    pub(crate) id: u64,
    /// The TTL or delay of what it writes.
    pub(crate) seconds: u64,
    pub(crate) action: Action,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) request: Request,
    /// Null if it was lost.
    pub(crate) response: Value,
    /// The requests of this round that had a response before this one was sent.
    pub(crate) after: Vec<u64>,
}

/// What clients can read after a round.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// The value and version of each key and permit.
    pub(crate) keys: BTreeMap<String, (u64, u64)>,
    pub(crate) timers: BTreeMap<&'static str, u64>,
    pub(crate) stream: BTreeMap<String, u64>,
    pub(crate) output: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    value: u64,
    /// Unknown until a response shows it.
    version: Option<u64>,
    deadline: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StateModel {
    /// Seconds.
    now: u64,
    keys: BTreeMap<&'static str, Entry>,
    /// The highest version that a client has seen for each key, with its value.
    latest: BTreeMap<&'static str, (u64, u64)>,
    timers: BTreeMap<&'static str, Entry>,
    stream: BTreeMap<String, u64>,
    /// Whether this process has served a read that found stream state.
    is_stream_read: bool,
    /// The keys that cycles with an ack wrote in this round.
    written: BTreeSet<&'static str>,
    /// The keys that cycles without an ack deleted in this round.
    flushed: BTreeSet<&'static str>,
    output: Vec<u64>,
    cursor: u64,
    lease: Option<String>,
}

/// The value at a JSON pointer, or null.
pub(crate) fn at<'a>(value: &'a Value, pointer: &str) -> &'a Value {
    value.pointer(pointer).unwrap_or(&Value::Null)
}

/// Succeeds if the response was lost or has these fields.
fn agrees(response: &Value, fields: &Value) -> Option<()> {
    (response.is_null()
        || fields
            .as_object()?
            .iter()
            .all(|(name, value)| response.get(name).unwrap_or(&Value::Null) == value))
    .then_some(())
}

/// One result of a response. It is null only if the response was lost.
fn result(response: &Value, index: usize) -> Option<&Value> {
    if response.is_null() { Some(response) } else { response.get("results")?.get(index) }
}

impl StateModel {
    pub(crate) fn begin_round(&mut self, now: u64) {
        (self.now, self.lease) = (now, None);
        self.keys.retain(|_, entry| now < entry.deadline);
        (self.written, self.flushed) = Default::default();
    }

    pub(crate) fn restarted(&mut self) {
        self.is_stream_read = false;
    }

    /// The last value and version seen for a key, which may since have expired or been deleted.
    pub(crate) fn latest(&self, key: &str) -> (u64, u64) {
        self.latest.get(key).copied().unwrap_or((0, 1))
    }

    /// Records a delivery, and returns whether it is the message at the cursor.
    pub(crate) fn delivered(&mut self, lease: &Lease) -> bool {
        self.lease = Some(lease.id.clone());
        lease.offset == self.cursor
    }

    /// The model after the first order of events that explains the round.
    pub(crate) fn explain(&self, calls: &[&Call], snapshot: &Snapshot) -> Option<StateModel> {
        for (key, timer) in self.timers.iter().filter(|(_, timer)| timer.deadline <= self.now) {
            let mut next = self.clone();
            next.timers.remove(key);
            next.output.push(timer.value);
            if let Some(model) = next.explain(calls, snapshot) {
                return Some(model);
            }
        }
        for call in
            calls.iter().filter(|call| !calls.iter().any(|other| call.after.contains(&other.request.id)))
        {
            let rest: Vec<_> =
                calls.iter().copied().filter(|other| other.request.id != call.request.id).collect();
            let mut next = self.clone();
            if let Some(model) =
                next.apply(&call.request, &call.response).and_then(|()| next.explain(&rest, snapshot))
            {
                return Some(model);
            }
        }
        calls.iter().all(|call| call.response.is_null()).then(|| self.clone().observe(snapshot))?
    }

    fn observe(mut self, snapshot: &Snapshot) -> Option<StateModel> {
        for (key, entry) in self.keys.clone() {
            let (_, version) = snapshot.keys.get(key).filter(|(value, _)| *value == entry.value)?;
            self.see_version(key, Some(*version))?;
        }
        self.is_stream_read = !snapshot.stream.is_empty();
        let is_pending = |(key, timer): (_, &Entry)| {
            self.now < timer.deadline && snapshot.timers.get(key) == Some(&timer.value)
        };
        let is_equal = (self.keys.len(), self.timers.len(), &self.stream, &self.output)
            == (snapshot.keys.len(), snapshot.timers.len(), &snapshot.stream, &snapshot.output);
        (is_equal && self.timers.iter().map(|(key, timer)| (*key, timer)).all(is_pending)).then_some(self)
    }

    /// The version of a write never changes, and exceeds every earlier version of its key.
    fn see_version(&mut self, key: &'static str, seen: Option<u64>) -> Option<()> {
        let (Some(seen), Some(entry)) = (seen, self.keys.get_mut(key)) else { return Some(()) };
        let previous = self.latest.insert(key, (entry.value, seen)).unwrap_or_default().1;
        entry.version.replace(seen).map_or(previous < seen, |known| known == seen).then_some(())
    }

    fn entry(&self, value: u64, request: &Request) -> Entry {
        Entry { value, version: None, deadline: self.now + request.seconds }
    }

    fn has_version(&self, key: &str, expect: u64) -> bool {
        self.keys.get(key).map_or(Some(0), |entry| entry.version) == Some(expect)
    }

    fn succeeds(&self, op: &KeyOp) -> bool {
        let matches = |expect: Option<u64>| expect.is_none_or(|expect| self.has_version(op.key, expect));
        match op.action {
            KeyAction::Get => true,
            KeyAction::Put { expect } => matches(expect),
            KeyAction::Check { expect } => matches(Some(expect)),
            KeyAction::Delete { expect } => self.keys.contains_key(op.key) && matches(expect),
            KeyAction::Increment => self.keys.get(op.key).is_none_or(|entry| entry.value < COUNTER_MAX),
        }
    }

    /// The operations of a request have different keys, so each can be decided alone.
    fn rolls_back(&self, ops: &[KeyOp]) -> bool {
        ops.iter().any(|op| op.required && !self.succeeds(op))
    }

    fn apply_key(&mut self, op: &KeyOp, request: &Request, result: &Value) -> Option<()> {
        let (applied, value) = (self.succeeds(op), self.keys.get(op.key).map(|entry| entry.value));
        let mut expected = json!({"applied": applied});
        match op.action {
            KeyAction::Get => expected = json!({"found": value.is_some(), "value": value}),
            KeyAction::Put { .. } if applied => {
                self.keys.insert(op.key, self.entry(request.id, request));
            }
            KeyAction::Delete { .. } if applied => drop(self.keys.remove(op.key)),
            KeyAction::Increment if applied => {
                let counter = self.keys.get(op.key).copied().unwrap_or(self.entry(0, request));
                self.keys.insert(op.key, Entry { value: counter.value + 1, version: None, ..counter });
                expected = json!({"applied": true, "value": counter.value + 1});
            }
            _ => {}
        }
        agrees(result, &expected)?;
        self.see_version(op.key, at(result, "/version").as_u64())
    }

    fn apply_timer(&mut self, op: TimerOp, request: &Request, result: &Value) -> Option<()> {
        let status = if op.cancel {
            self.timers.remove(op.key).map_or("absent", |_| "cancelled")
        } else {
            self.timers.insert(op.key, self.entry(request.id, request)).map_or("scheduled", |_| "rescheduled")
        };
        agrees(result, &json!({"status": status}))
    }

    fn grant(
        &mut self,
        permit: Option<&'static str>,
        entry: Entry,
        verdict: &str,
        response: &Value,
    ) -> Option<()> {
        let result = result(response, 0)?;
        if let Some(permit) = permit {
            self.keys.insert(permit, entry);
            self.see_version(permit, at(result, "/token").as_u64())?;
        }
        agrees(result, &json!({verdict: permit.is_some()}))
    }

    /// Applies a request. Returns `None` if its response is impossible in this state.
    fn apply(&mut self, request: &Request, response: &Value) -> Option<()> {
        match &request.action {
            Action::Keys(keys) | Action::Transaction { keys, .. } if self.rolls_back(keys) => {
                agrees(response, &json!({"reason": "kv_precondition"}))
            }
            Action::Keys(keys) => (0..)
                .zip(keys)
                .try_for_each(|(index, op)| self.apply_key(op, request, result(response, index)?)),
            Action::Timer(op) => self.apply_timer(*op, request, result(response, 0)?),
            Action::Transaction { keys, timer, cursor } => {
                self.output.push(request.id);
                match cursor {
                    Move::Stay => {}
                    Move::Ack(lease) => (self.cursor, self.lease) = (lease.offset + 1, None),
                    Move::Position(offset) => (self.cursor, self.lease) = (*offset, None),
                }
                let first = 1 + usize::from(matches!(cursor, Move::Ack(_)));
                (first..)
                    .zip(keys)
                    .try_for_each(|(index, op)| self.apply_key(op, request, result(response, index)?))?;
                self.apply_timer(*timer, request, result(response, first + keys.len())?)
            }
            Action::Acquire => {
                let free = PERMITS.into_iter().find(|permit| !self.keys.contains_key(permit));
                self.grant(free, self.entry(request.id, request), "acquired", response)
            }
            Action::Renew { permit, owner, .. } => {
                let held = self.keys.get(permit).is_some_and(|entry| entry.value == *owner);
                self.grant(held.then_some(*permit), self.entry(*owner, request), "renewed", response)
            }
            Action::Release { permit, token } => {
                let released = self.has_version(permit, *token) && self.keys.remove(permit).is_some();
                agrees(result(response, 0)?, &json!({"released": released}))
            }
            Action::Cycle { lease: Some(lease), .. } if self.lease.as_ref() != Some(&lease.id) => {
                agrees(response, &json!({"success": false}))
            }
            Action::Cycle { key, delete, lease } => {
                let (must_roll_back, may_roll_back) = match (delete, lease) {
                    (true, _) => {
                        (!self.stream.contains_key(*key), lease.is_none() && self.written.contains(key))
                    }
                    (false, Some(_)) => (self.is_stream_read && self.flushed.contains(key), false),
                    (false, None) => (false, false),
                };
                if must_roll_back || (may_roll_back && at(response, "/success") == false) {
                    return agrees(response, &json!({"reason": "state_changed"}));
                }
                if let Some(lease) = lease {
                    (self.cursor, self.lease) = (lease.offset + 1, None);
                    self.written.insert(key);
                } else if *delete {
                    self.flushed.insert(key);
                }
                self.stream.remove(*key);
                self.stream.extend((!delete).then(|| ((*key).to_owned(), request.id)));
                self.output.push(request.id);
                agrees(response, &json!({"success": true}))
            }
            Action::ResetStream => {
                self.stream.clear();
                agrees(response, &json!({"success": true}))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes, writes a key and schedules a timer.
    fn transaction(response: Value) -> Call {
        let keys = vec![KeyOp { key: "a", action: KeyAction::Put { expect: None }, required: false }];
        let action =
            Action::Transaction { keys, timer: TimerOp { key: "x", cancel: false }, cursor: Move::Stay };
        Call { request: Request { id: 7, seconds: 9, action }, response, after: Vec::new() }
    }

    fn committed() -> Snapshot {
        Snapshot {
            keys: [("a".to_owned(), (7, 100))].into(),
            timers: [("x", 7)].into(),
            output: vec![7],
            ..Snapshot::default()
        }
    }

    #[test]
    fn a_partial_transaction_a_lost_write_and_an_early_timer_are_rejected() {
        let explains = |call, snapshot| StateModel::default().explain(&[call], &snapshot).is_some();
        let lost = transaction(Value::Null);
        let confirmed =
            transaction(json!({"results": [{}, {"applied": true, "version": 100}, {"status": "scheduled"}]}));
        assert!(
            explains(&lost, committed())
                && explains(&lost, Snapshot::default())
                && explains(&confirmed, committed())
        );
        assert!(!explains(&confirmed, Snapshot::default()));
        assert!(!explains(&lost, Snapshot { output: Vec::new(), ..committed() }));
        assert!(!explains(&lost, Snapshot { timers: BTreeMap::new(), output: vec![7, 7], ..committed() }));
    }

    #[test]
    fn a_due_timer_fires_once_and_a_version_is_not_reused() {
        let call = transaction(Value::Null);
        let mut model = StateModel::default().explain(&[&call], &committed()).expect("it committed");
        model.begin_round(10);
        let fires = |times: usize| {
            model.explain(&[], &Snapshot { output: vec![7; 1 + times], ..Snapshot::default() }).is_some()
        };
        assert_eq!([0, 1, 2].map(fires), [false, true, false]);
        let rewrites = |version| {
            let keys = [("a".to_owned(), (7, version))].into();
            model.explain(&[&call], &Snapshot { keys, output: vec![7, 7], ..committed() }).is_some()
        };
        assert_eq!([100, 101].map(rewrites), [false, true]);
    }
}
