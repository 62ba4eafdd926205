//! Recorded histories, and their translation for the Wing-Gong-Lowe checker of the `todc-utils` crate.
//!
//! That checker needs a deterministic specification and a response for every call. A call that a kill interrupted may or
//! may not have taken effect, so the specification's state is the set of possible states, and such a call ends with the kill.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::marker::PhantomData;

use serde_json::Value;
use testkit::chance::Chance;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The model of a key, or of a lock's slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Register {
    /// The value, or the number of the lock's owner.
    pub(super) value: Option<u64>,
    /// The highest version that a response has shown, even if it has been deleted since.
    highest: u64,
    /// Whether `highest` is the version of `value`.
    observed: bool,
}

impl Register {
    pub(super) fn write(&mut self, value: Option<u64>) {
        (self.value, self.observed) = (value, false);
    }

    /// Zero means absent. Clients only send versions that they have seen, so an unobserved version never matches.
    pub(super) fn has_version(&self, version: u64) -> bool {
        if self.value.is_some() { self.observed && self.highest == version } else { version == 0 }
    }

    /// Checks what a response shows. A version is constant between writes, and higher after each.
    pub(super) fn observe(&mut self, value: Option<u64>, version: &Value) -> Option<()> {
        let version = version.as_u64().unwrap_or(0);
        if self.value.is_some() && !self.observed && version > self.highest {
            (self.highest, self.observed) = (version, true);
        }
        require(value == self.value && self.has_version(version))
    }
}

/// Two keys of a namespace, or the slots of a lock.
pub(super) type State = [Register; 2];

pub(super) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// A request to one object, with its sequential specification.
pub(super) trait Request: Clone + Debug + Send + 'static {
    /// A random request. It may use versions from the earlier calls.
    fn random(chance: &mut Chance, client: u64, earlier: &[Call<Self>]) -> Self;

    /// A read of the whole object.
    fn read() -> Self;

    /// The path and the body.
    fn encode(&self, object: &str) -> (&'static str, Value);

    /// The states that executing the request can lead to; none if it cannot give this response.
    fn step(&self, state: State, response: Option<&Value>) -> Vec<State>;
}

/// A request and its response. Times are ticks of a counter that all clients share.
#[derive(Clone, Debug)]
pub(super) struct Call<R> {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) request: R,
    pub(super) response: Option<Value>,
}

struct Possible<'a, R>(PhantomData<&'a R>);

impl<'a, R: Request> Specification for Possible<'a, R> {
    type State = BTreeSet<State>;
    type Operation = &'a Call<R>;

    fn init() -> Self::State {
        BTreeSet::from([State::default()])
    }

    fn apply(call: &Self::Operation, before: &Self::State) -> (bool, Self::State) {
        let mut after = if call.response.is_none() { before.clone() } else { BTreeSet::new() };
        after.extend(before.iter().flat_map(|state| call.request.step(*state, call.response.as_ref())));
        (!after.is_empty(), after)
    }
}

pub(super) fn is_linearizable<R: Request>(calls: &[Call<R>]) -> bool {
    let mut events = Vec::new();
    for (id, call) in calls.iter().enumerate() {
        events.extend([(call.start, id, Action::Call(call)), (call.end, id, Action::Response(call))]);
    }
    events.sort_by_key(|(time, ..)| *time);
    let actions = events.into_iter().map(|(_, id, action)| (id, action)).collect();
    WGLChecker::<Possible<R>>::is_linearizable(History::from_actions(actions))
}

/// A history without concurrency. A null response stands for a kill.
pub(super) fn sequential<R>(calls: impl IntoIterator<Item = (R, Value)>) -> Vec<Call<R>> {
    let call = |((request, response), start): ((R, Value), u64)| Call {
        start,
        end: start + 1,
        request,
        response: (!response.is_null()).then(|| serde_json::json!({"results": response})),
    };
    calls.into_iter().zip((0..).step_by(2)).map(call).collect()
}
