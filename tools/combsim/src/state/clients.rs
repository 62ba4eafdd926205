//! Chooses requests, and encodes them for the HTTP API.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::{MARGIN_SECONDS, ROUND_SECONDS, ROUNDS};
use crate::chance::Chance;
use crate::oracle::state::{
    Action, COUNTER_MAX, KEYS, KeyAction, KeyOp, Lease, Move, PERMITS, Request, StateModel, TIMERS, TimerOp,
};

pub(super) struct Clients {
    random: Chance,
    requests: u64,
    /// The most recent lease, which may have ended.
    lease: Option<Lease>,
}

impl Clients {
    pub(super) fn new(seed: u64) -> Clients {
        Clients { random: Chance::new(seed, 11), requests: 0, lease: None }
    }

    pub(super) fn forget_lease(&mut self) {
        self.lease = None;
    }

    /// The concurrent requests of one round.
    pub(super) fn round(&mut self, model: &StateModel, lease: Option<Lease>) -> Vec<Request> {
        let mut actions = Vec::new();
        match lease {
            Some(lease) if self.random.one_in(2) => actions.push(self.transaction(model, Move::Ack(lease))),
            Some(lease) => {
                self.lease = Some(lease);
                actions.push(self.cycle());
            }
            None if self.random.one_in(8) => {
                let cursor = Move::Position(self.random.below(ROUNDS));
                actions.push(self.transaction(model, cursor));
            }
            None => {}
        }
        actions.extend((0..self.random.between(2, 4)).map(|_| self.action(model)));
        let request = |action| {
            self.requests += 1;
            // Deadlines fall just before a later round, or just after it.
            let seconds = ROUND_SECONDS * self.random.between(1, 3) - MARGIN_SECONDS
                + self.random.pick(&[0, 2 * MARGIN_SECONDS]);
            Request { id: self.requests, seconds, action }
        };
        actions.into_iter().map(request).collect()
    }

    fn action(&mut self, model: &StateModel) -> Action {
        let permit = self.random.pick(&PERMITS);
        let (owner, token) = model.latest(permit);
        match self.random.below(24) {
            0..6 => Action::Keys(self.keys(model)),
            6..9 => Action::Timer(self.timer()),
            9..13 => self.transaction(model, Move::Stay),
            13..16 => Action::Acquire,
            16..18 => Action::Renew { permit, owner, token },
            18..20 => Action::Release { permit, token },
            20..23 => self.cycle(),
            _ => Action::ResetStream,
        }
    }

    fn keys(&mut self, model: &StateModel) -> Vec<KeyOp> {
        let random = &mut self.random;
        let keys = KEYS.into_iter().cycle().skip(random.index(KEYS.len())).take(1 + random.index(KEYS.len()));
        let op = |key| {
            let version = model.latest(key).1;
            let expect = random.pick(&[None, Some(version)]);
            let action = random.pick(&[
                KeyAction::Get,
                KeyAction::Put { expect },
                KeyAction::Put { expect: Some(0) },
                KeyAction::Delete { expect },
                KeyAction::Check { expect: version },
                KeyAction::Increment,
            ]);
            KeyOp { key, action, required: random.one_in(4) }
        };
        keys.map(op).collect()
    }

    fn timer(&mut self) -> TimerOp {
        TimerOp { key: self.random.pick(&TIMERS), cancel: self.random.one_in(4) }
    }

    fn transaction(&mut self, model: &StateModel, cursor: Move) -> Action {
        let mut keys = self.keys(model);
        if self.random.one_in(4) {
            let key = self.random.pick(&PERMITS);
            keys.insert(
                0,
                KeyOp { key, action: KeyAction::Check { expect: model.latest(key).1 }, required: true },
            );
        }
        Action::Transaction { keys, timer: self.timer(), cursor }
    }

    fn cycle(&mut self) -> Action {
        let lease = self.lease.clone().filter(|_| !self.random.one_in(4));
        Action::Cycle { key: self.random.pick(&KEYS), delete: self.random.one_in(4), lease }
    }
}

/// The ids that the broker assigned to the stream and to the source partition.
#[derive(Default)]
pub(super) struct Ids {
    pub(super) query: Value,
    pub(super) partition: Value,
}

/// An object without its null fields.
fn compact(mut value: Value) -> Value {
    if let Some(object) = value.as_object_mut() {
        object.retain(|_, field| !field.is_null());
    }
    value
}

fn key_ops(ops: &[KeyOp], &Request { id, seconds, .. }: &Request) -> Value {
    let encode = |&KeyOp { key, action, required }| {
        let ns = if PERMITS.contains(&key) { "queen-locks" } else { "state" };
        compact(match action {
            KeyAction::Get => json!({"op": "get", "ns": ns, "key": key}),
            KeyAction::Put { expect } => json!({"op": "put", "ns": ns, "key": key, "required": required,
                "expect": expect, "value": id, "ttlSeconds": seconds}),
            KeyAction::Delete { expect } => {
                json!({"op": "delete", "ns": ns, "key": key, "required": required, "expect": expect})
            }
            KeyAction::Check { expect } => {
                json!({"op": "check", "ns": ns, "key": key, "required": required, "expect": expect})
            }
            KeyAction::Increment => json!({"op": "incr", "ns": ns, "key": key, "required": required,
                "delta": 1, "max": COUNTER_MAX, "ttlSeconds": seconds}),
        })
    };
    ops.iter().map(encode).collect()
}

fn timer_op(op: TimerOp, request: &Request) -> Value {
    if op.cancel {
        return json!({"op": "cancel", "queue": "output", "timerKey": op.key});
    }
    let id = request.id.to_string();
    json!({"op": "schedule", "queue": "output", "timerKey": op.key, "delayMs": request.seconds * 1000,
        "txn": id, "payload": BASE64_STANDARD.encode(&id)})
}

pub(super) fn registration(hash: u64) -> Value {
    json!({"name": "sums", "source_queue": "source", "sink_queue": "output", "config_hash": hash.to_string(), "reset": true})
}

/// The route and body of a request.
pub(super) fn encode(request: &Request, ids: &Ids) -> (&'static str, Value) {
    let Request { id, seconds, action } = request;
    let items = json!([{"queue": "output", "payload": id}]);
    let lock = |op| ("POST /api/v1/locks", json!({"operations": [op]}));
    let slot = |permit| PERMITS.iter().position(|known| known == permit);
    match action {
        Action::Keys(keys) => ("POST /api/v1/kv", json!({"operations": key_ops(keys, request)})),
        Action::Timer(op) => ("POST /api/v1/timers", json!({"operations": [timer_op(*op, request)]})),
        Action::Transaction { keys, timer, cursor } => {
            let (mut operations, mut positions) = (vec![json!({"type": "push", "items": items})], Vec::new());
            match cursor {
                Move::Stay => {}
                Move::Ack(lease) => operations.push(json!({"type": "ack", "consumerGroup": "g", "leaseId": lease.id,
                    "partitionId": ids.partition, "transactionId": lease.offset.to_string(), "status": "completed"})),
                Move::Position(offset) => positions.push(json!({"queue": "source", "consumerGroup": "g", "offset": offset})),
            }
            let (kv, timers) = (key_ops(keys, request), [timer_op(*timer, request)]);
            (
                "POST /api/v1/transaction",
                json!({"operations": operations, "kv": kv, "timers": timers, "positions": positions}),
            )
        }
        Action::Acquire => lock(json!({"op": "acquire", "name": "pool", "limit": PERMITS.len(),
            "owner": id.to_string(), "ttlSeconds": seconds})),
        Action::Renew { permit, owner, token } => {
            lock(json!({"op": "renew", "name": "pool", "slot": slot(permit),
            "token": token, "owner": owner.to_string(), "ttlSeconds": seconds}))
        }
        Action::Release { permit, token } => {
            lock(json!({"op": "release", "name": "pool", "slot": slot(permit), "token": token}))
        }
        Action::Cycle { key, delete, lease } => {
            let op = if *delete {
                json!({"type": "delete", "key": key})
            } else {
                json!({"type": "upsert", "key": key, "value": id})
            };
            let ack = lease.as_ref().map(|Lease { id, offset }| json!({"transactionId": offset.to_string(), "leaseId": id, "status": "completed", "count": 1}));
            let body = json!({"query_id": ids.query, "partition_id": ids.partition, "consumer_group": "g",
                "state_ops": [op], "push_items": items, "ack": ack, "release_lease": true});
            ("POST /streams/v1/cycle", body)
        }
        Action::ResetStream => ("POST /streams/v1/queries", registration(*id)),
    }
}
