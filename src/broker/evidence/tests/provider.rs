//! Somebody else's system with books of its own: the judge of what happened.
//!
//! It suppresses no repeats. So whoever calls it twice for one operation causes a second effect, and that is what it is asked
//! to find. Work that a contract lets be done without an attempt is a transaction of the worker's own, which is idempotent.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::types::{LogTime, OperationId};

use crate::protocol::evidence::OwnerProof;

/// A worker may call the provider for an attempt, once, until this moment.
#[derive(Clone, Debug)]
pub(super) struct Permit {
    pub(super) operation: OperationId,
    pub(super) attempt: String,
    pub(super) proof: OwnerProof,
    pub(super) until: LogTime,
    /// What the provider answered, if it was called and the response arrived.
    pub(super) result: Option<String>,
    pub(super) called: bool,
}

/// What happened, and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Effect {
    pub(super) result: String,
    pub(super) at: LogTime,
}

/// The books.
#[derive(Debug, Default)]
pub(super) struct Provider {
    effects: BTreeMap<OperationId, Effect>,
    number: u64,
    /// Operations whose effect can be repeated.
    repeatable: BTreeSet<OperationId>,
    pub(super) permits: Vec<Permit>,
}

impl Provider {
    /// Causes an effect.
    pub(super) fn call(&mut self, operation: OperationId, at: LogTime) -> String {
        if self.repeatable.contains(&operation)
            && let Some(known) = self.effects.get(&operation)
        {
            return known.result.clone();
        }
        self.number += 1;
        let result = format!("result-{}", self.number);
        let before = self.effects.insert(operation, Effect { result: result.clone(), at });
        assert_eq!(before, None, "a second effect of operation {operation}");
        result
    }

    /// The effect of an operation can be repeated from now on: it is a transaction of the worker's own.
    pub(super) fn let_repeat(&mut self, operation: OperationId) {
        self.repeatable.insert(operation);
    }

    /// What is true.
    pub(super) fn find(&self, operation: OperationId) -> Option<&String> {
        self.effects.get(&operation).map(|effect| &effect.result)
    }

    /// An operation is beyond its horizon, and a new message asks for another one of the same name.
    pub(super) fn forget(&mut self, operation: OperationId) {
        self.effects.remove(&operation);
        self.repeatable.remove(&operation);
    }

    /// Operations that may not be attempted: their effect happened, or may happen at any moment.
    pub(super) fn taken(&self, now: LogTime) -> impl Iterator<Item = OperationId> {
        let called = self.effects.keys().copied();
        let callable = self.permits.iter().filter(move |permit| !permit.called && permit.until >= now);
        let all = called.chain(callable.map(|permit| permit.operation));
        all.filter(|operation| !self.repeatable.contains(operation))
    }
}
