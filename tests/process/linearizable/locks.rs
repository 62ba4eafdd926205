//! The sequential specification of a lock or semaphore whose permits do not expire.

use serde_json::{Value, json};
use testkit::chance::Chance;

use super::history::{Call, Request, State, is_linearizable, require, sequential};

const TTL_SECONDS: u64 = 86_400;

/// A request to a semaphore with `LIMIT` slots.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lock<const LIMIT: usize> {
    Acquire {
        owner: u64,
    },
    /// The token is one that this owner received.
    Renew {
        owner: u64,
        slot: usize,
        token: u64,
    },
    Release {
        slot: usize,
        token: u64,
    },
    /// A transaction that is fenced by the token.
    Guard {
        slot: usize,
        token: u64,
    },
    Get,
}

impl<const LIMIT: usize> Lock<LIMIT> {
    /// `free` is the slot that a new holder would get, which is the daemon's choice.
    fn execute(self, mut state: State, free: Option<usize>, response: Option<&Value>) -> Option<State> {
        let result = response.map(|response| &response["results"][0]);
        let (field, owner, granted) = match self {
            Lock::Acquire { owner } => {
                let held = state.iter().position(|slot| slot.value == Some(owner));
                if let (None, Some(slot)) = (held, free) {
                    state[slot].write(Some(owner));
                }
                ("acquired", owner, held.or(free))
            }
            Lock::Renew { owner, slot, .. } => {
                let holds = state[slot].value == Some(owner);
                if holds {
                    state[slot].write(Some(owner));
                }
                ("renewed", owner, holds.then_some(slot))
            }
            Lock::Release { slot, token } => {
                let current = state[slot].has_version(token);
                if current {
                    state[slot].write(None);
                }
                return result.is_none_or(|result| result["released"] == current).then_some(state);
            }
            Lock::Guard { slot, token } => {
                let current = state[slot].has_version(token);
                return response.is_none_or(|response| response["success"] == current).then_some(state);
            }
            Lock::Get => return result.map_or(Some(state), |result| observe_holders(state, result)),
        };
        let Some(result) = result else { return Some(state) };
        require(result[field] == granted.is_some())?;
        if let Some(slot) = granted {
            require(result["slot"] == slot)?;
            state[slot].observe(Some(owner), &result["token"])?;
        }
        Some(state)
    }
}

fn observe_holders(mut state: State, result: &Value) -> Option<State> {
    let holders = result["holders"].as_array()?;
    require(holders.len() == state.iter().flat_map(|slot| slot.value).count())?;
    for (slot, register) in state.iter_mut().enumerate() {
        let holder = holders.iter().find(|holder| holder["slot"] == slot).unwrap_or(&Value::Null);
        register.observe(holder["owner"].as_str().and_then(|owner| owner.parse().ok()), &holder["token"])?;
    }
    Some(state)
}

impl<const LIMIT: usize> Request for Lock<LIMIT> {
    fn random(chance: &mut Chance, client: u64, earlier: &[Call<Self>]) -> Self {
        let mut grants = earlier.iter().rev().filter_map(|call| {
            require(matches!(call.request, Lock::Acquire { owner } | Lock::Renew { owner, .. } if owner == client))?;
            let result = &call.response.as_ref()?["results"][0];
            Some((result["slot"].as_u64()? as usize, result["token"].as_u64()?))
        });
        match (grants.nth(usize::from(chance.one_in(5))), chance.index(8)) {
            (Some((slot, token)), 0) => Lock::Renew { owner: client, slot, token },
            (Some((slot, token)), 1) => Lock::Guard { slot, token },
            (Some((slot, token)), 2..5) => Lock::Release { slot, token },
            (_, 5) => Lock::Get,
            _ => Lock::Acquire { owner: client },
        }
    }

    fn read() -> Self {
        Lock::Get
    }

    fn encode(&self, name: &str) -> (&'static str, Value) {
        let mut body = match *self {
            Lock::Acquire { .. } => json!({"op": "acquire", "limit": LIMIT}),
            Lock::Renew { slot, token, .. } => json!({"op": "renew", "slot": slot, "token": token}),
            Lock::Release { slot, token } => json!({"op": "release", "slot": slot, "token": token}),
            Lock::Get => json!({"op": "get"}),
            Lock::Guard { slot, token } => {
                let key = format!("{name}#{slot}");
                let guard = json!({"op": "check", "ns": "queen-locks", "key": key, "expect": token, "required": true});
                return ("/api/v1/transaction", json!({"operations": [], "kv": [guard]}));
            }
        };
        body["name"] = json!(name);
        if let Lock::Acquire { owner } | Lock::Renew { owner, .. } = self {
            body["owner"] = json!(owner.to_string());
            body["ttlSeconds"] = json!(TTL_SECONDS);
        }
        ("/api/v1/locks", json!({"operations": [body]}))
    }

    fn step(&self, state: State, response: Option<&Value>) -> Vec<State> {
        let mut choices: Vec<_> = (0..LIMIT).filter(|slot| state[*slot].value.is_none()).map(Some).collect();
        if choices.is_empty() {
            choices.push(None);
        }
        choices.into_iter().filter_map(|free| self.execute(state, free, response)).collect()
    }
}

#[test]
fn anomalies_of_locks_are_rejected() {
    let grant = |owner, token: u64| {
        (Lock::<1>::Acquire { owner }, json!([{"acquired": true, "slot": 0, "token": token}]))
    };
    let deny = |owner| (Lock::Acquire { owner }, json!([{"acquired": false}]));
    let release = |token| (Lock::Release { slot: 0, token }, json!([{"released": true}]));
    for (name, valid, calls) in [
        ("the lock changes hands", true, vec![deny(2), release(10), grant(2, 11)]),
        (
            "an interrupted grant is kept",
            true,
            vec![release(10), (Lock::Acquire { owner: 2 }, Value::Null), deny(3)],
        ),
        ("there are two holders", false, vec![grant(2, 11)]),
        ("a token decreases", false, vec![release(10), grant(2, 9)]),
        ("a stale token releases", false, vec![release(10), grant(2, 11), release(10)]),
        ("a release is lost", false, vec![release(10), deny(2)]),
        ("a grant is lost", false, vec![(Lock::Get, json!([{"holders": []}]))]),
    ] {
        assert_eq!(is_linearizable(&sequential([grant(1, 10)].into_iter().chain(calls))), valid, "{name}");
    }
}
