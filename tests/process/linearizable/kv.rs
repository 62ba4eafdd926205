//! The sequential specification of key-value calls on two keys.

use serde_json::{Value, json};
use testkit::chance::Chance;

use super::history::{Call, Register, Request, State, is_linearizable, require, sequential};

#[derive(Clone, Copy, Debug)]
enum Operation {
    Get,
    Put { value: u64, expect: Option<u64> },
    Delete { expect: Option<u64> },
    Increment,
}

impl Operation {
    /// Whether it succeeded.
    fn apply(self, register: &mut Register) -> bool {
        let (value, expect) = match self {
            Operation::Get => return true,
            Operation::Put { value, expect } => (Some(value), expect),
            Operation::Delete { .. } if register.value.is_none() => return false,
            Operation::Delete { expect } => (None, expect),
            Operation::Increment => (Some(register.value.unwrap_or(0) + 1), None),
        };
        let applies = expect.is_none_or(|version| register.has_version(version));
        if applies {
            register.write(value);
        }
        applies
    }

    fn encode(self, required: bool) -> Value {
        let (mut body, expect) = match self {
            Operation::Get => return json!({"op": "get"}),
            Operation::Put { value, expect } => {
                (json!({"op": "put", "value": value, "forever": true}), expect)
            }
            Operation::Delete { expect } => (json!({"op": "delete"}), expect),
            Operation::Increment => (json!({"op": "incr", "delta": 1, "ttlSeconds": 86_400}), None),
        };
        body["required"] = json!(required);
        if let Some(version) = expect {
            body["expect"] = json!(version);
        }
        body
    }
}

/// An atomic call with one operation for each of its keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    operations: Vec<(usize, Operation)>,
    /// Whether a failed write rolls the call back.
    required: bool,
    in_transaction: bool,
}

impl Batch {
    fn on_both_keys(operation: Operation) -> Batch {
        Batch { operations: vec![(0, operation), (1, operation)], ..Batch::default() }
    }

    fn execute(&self, mut state: State, response: Option<&Value>) -> Option<State> {
        let mut after = state;
        let applied: Vec<bool> =
            self.operations.iter().map(|(key, operation)| operation.apply(&mut after[*key])).collect();
        if let Some(failed) = applied.iter().position(|applied| self.required && !applied) {
            if let Some(response) = response {
                require(response["failedIndex"] == failed)?;
                state[self.operations[failed].0].observe(response["value"].as_u64(), &response["version"])?;
            }
            return Some(state);
        }
        let Some(response) = response else { return Some(after) };
        for (index, &(key, operation)) in self.operations.iter().enumerate() {
            let (result, register) = (&response["results"][index], &mut after[key]);
            match operation {
                Operation::Get => require(result["found"] == register.value.is_some())?,
                _ => require(result["applied"] == applied[index])?,
            }
            if !(applied[index] && matches!(operation, Operation::Delete { .. })) {
                register.observe(result["value"].as_u64(), &result["version"])?;
            }
        }
        Some(after)
    }
}

/// The version of a key in the latest response that showed one.
fn last_version(key: usize, calls: &[Call<Batch>]) -> Option<u64> {
    calls.iter().rev().find_map(|call| {
        let index = call.request.operations.iter().position(|(own, _)| *own == key)?;
        call.response.as_ref()?["results"][index]["version"].as_u64().filter(|version| *version > 0)
    })
}

impl Request for Batch {
    fn random(chance: &mut Chance, _client: u64, earlier: &[Call<Batch>]) -> Batch {
        let keys: &[usize] = [&[0][..], &[1], &[0, 1], &[1, 0]][chance.index(4)];
        let operations = keys.iter().map(|&key| {
            let (value, expect) = (chance.between(0, 1 << 40), last_version(key, earlier));
            let choices = [
                Operation::Get,
                Operation::Get,
                Operation::Put { value, expect: None },
                Operation::Put { value, expect: Some(0) },
                Operation::Put { value, expect },
                Operation::Delete { expect: expect.filter(|_| chance.one_in(2)) },
                Operation::Increment,
            ];
            (key, choices[chance.index(choices.len())])
        });
        Batch {
            operations: operations.collect(),
            required: chance.one_in(3),
            in_transaction: chance.one_in(3),
        }
    }

    fn read() -> Batch {
        Batch::on_both_keys(Operation::Get)
    }

    fn encode(&self, namespace: &str) -> (&'static str, Value) {
        let encode = |(key, operation): &(usize, Operation)| {
            let mut body = operation.encode(self.required);
            body["ns"] = json!(namespace);
            body["key"] = json!(key.to_string());
            body
        };
        let operations: Value = self.operations.iter().map(encode).collect();
        if self.in_transaction {
            ("/api/v1/transaction", json!({"operations": [], "kv": operations}))
        } else {
            ("/api/v1/kv", json!({"operations": operations}))
        }
    }

    fn step(&self, state: State, response: Option<&Value>) -> Vec<State> {
        self.execute(state, response).into_iter().collect()
    }
}

#[test]
fn anomalies_of_keys_are_rejected() {
    let row = |value: u64, version: u64| json!({"applied": true, "found": true, "value": value, "version": version});
    let call = |operation, row: Value| (Batch::on_both_keys(operation), json!([row, row]));
    let put = |value, expect, version| call(Operation::Put { value, expect }, row(value, version));
    let get = |value, version| call(Operation::Get, row(value, version));
    let delete = || call(Operation::Delete { expect: None }, row(1, 10));
    let interrupted = || (Batch::on_both_keys(Operation::Increment), Value::Null);
    for (name, valid, calls) in [
        ("an interrupted write is kept", true, vec![interrupted(), get(2, 11)]),
        ("an interrupted write is dropped", true, vec![interrupted(), get(1, 10)]),
        ("a key is created again", true, vec![delete(), put(2, Some(0), 11)]),
        ("an interrupted write appears late", false, vec![interrupted(), get(1, 10), get(2, 11)]),
        ("an increment counts twice", false, vec![interrupted(), get(3, 12)]),
        (
            "half of a call survives",
            false,
            vec![interrupted(), (Batch::read(), json!([row(2, 11), row(1, 10)]))],
        ),
        ("a confirmed write is lost", false, vec![put(2, None, 11), get(1, 10)]),
        ("a deleted key returns", false, vec![delete(), get(1, 10)]),
        ("a version is reused", false, vec![delete(), put(2, Some(0), 10)]),
        ("two conditional writes win", false, vec![put(2, Some(10), 11), put(3, Some(10), 12)]),
    ] {
        assert_eq!(
            is_linearizable(&sequential([put(1, None, 10)].into_iter().chain(calls))),
            valid,
            "{name}"
        );
    }
}
