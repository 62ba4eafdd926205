//! The provider's books and the application's database, and what the ledger may say about them.
//!
//! - An effect happens twice only if a lookup lags by more than the worker's own window, and the verdict then says so.
//! - No operation is acknowledged, or shows a local commit, before the application has stored its result.
//! - A confirmed effect is never terminated, and the verdict `failed` means that there was no effect.
//! - A required failure step runs for every failed operation, and never while the outcome is unknown.
//! - Two lookups never hold a claim on one outcome at the same time.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::state::at;
use crate::failure::{Failure, Invariant, check};
use crate::state::text;

/// How often a history met each situation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Coverage {
    /// Deliveries of a confirmed effect without a local commit.
    pub redelivered_for_commit: u64,
    /// Runs of a failure step.
    pub failure_steps: u64,
    /// Calls that the provider deduplicated.
    pub deduplicated_calls: u64,
    /// Claims that were rejected because another lookup held one.
    pub contended_lookups: u64,
    /// `postpone` steps.
    pub postponements: u64,
    /// Operations with the verdict `double_effect`.
    pub double_effects: u64,
    /// Terminated operations with the verdict `indeterminate`.
    pub terminated_unknown: u64,
    /// Records that showed a call stopped by the end of the provider's window.
    pub expired_windows: u64,
}

#[derive(Debug)]
struct Effect {
    result: String,
    at: u64,
    /// When a lookup begins to find it.
    visible: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Books {
    /// How long the provider deduplicates a key.
    dedup_us: u64,
    may_repeat: bool,
    effects: BTreeMap<String, Vec<Effect>>,
    stored: BTreeSet<String>,
    cancelled: BTreeSet<String>,
    /// The earliest end of the latest claim, by operation and the time of its outcome.
    claims: BTreeMap<(String, String), u64>,
    pub(crate) coverage: Coverage,
}

impl Books {
    /// `may_repeat`: lookups lag so much that a double effect cannot be prevented.
    pub(crate) fn new(dedup_us: u64, may_repeat: bool) -> Books {
        Books { dedup_us, may_repeat, ..Books::default() }
    }

    /// Calls the provider, and returns the result.
    pub(crate) fn call(&mut self, key: &str, now: u64, lag_us: u64) -> Result<String, Failure> {
        let effects = self.effects.entry(key.to_owned()).or_default();
        if let Some(known) = effects.last().filter(|known| now - known.at < self.dedup_us) {
            self.coverage.deduplicated_calls += 1;
            return Ok(known.result.clone());
        }
        check(effects.is_empty() || self.may_repeat, Invariant::Evidence, || {
            format!("{key} has a second effect at {now}, after {effects:?}")
        })?;
        let result = format!("charge {}", effects.len());
        effects.push(Effect { result: result.clone(), at: now, visible: now + lag_us });
        Ok(result)
    }

    /// The results that a lookup finds at this time.
    pub(crate) fn results(&self, key: &str, now: u64) -> Vec<String> {
        let effects = self.effects.get(key).into_iter().flatten();
        effects.filter(|effect| effect.visible <= now).map(|effect| effect.result.clone()).collect()
    }

    /// The application stores the result of an operation.
    pub(crate) fn store(&mut self, id: &str) {
        self.stored.insert(id.to_owned());
    }

    /// The application runs its failure step. `may_lag`: a lookup can wrongly report that nothing happened.
    pub(crate) fn cancel(&mut self, id: &str, may_lag: bool) -> Result<(), Failure> {
        self.coverage.failure_steps += 1;
        self.cancelled.insert(id.to_owned());
        check(may_lag || self.results(id, u64::MAX).is_empty(), Invariant::Evidence, || {
            format!("the failure step runs for {id}, whose effect has happened")
        })
    }

    /// A lookup got a claim by `now`, which lasts at least until `ends`. A finished recheck is not claimed again.
    pub(crate) fn claimed(&mut self, record: &Value, now: u64, ends: u64) -> Result<(), Failure> {
        let earlier = self.claims.insert((text(record, "/id"), text(record, "/effectAt")), ends);
        check(earlier.is_none_or(|earlier| earlier <= now), Invariant::Lease, || {
            format!("a second lookup at {now}, while the first has until {earlier:?}: {record}")
        })
    }

    /// Checks what holds for every record.
    pub(crate) fn observe(&mut self, record: &Value) -> Result<(), Failure> {
        let state = text(record, "/state");
        let is_committed = state == "acknowledged" || at(record, "/localCommittedAt").is_string();
        self.coverage.expired_windows +=
            u64::from(text(record, "/reason").starts_with("provider_window_expired"));
        check(!is_committed || self.stored.contains(&text(record, "/id")), Invariant::Evidence, || {
            format!("the application has not stored the result of {record}")
        })?;
        check(
            at(record, "/failureStepDue") != true || at(record, "/verdict") == "failed",
            Invariant::Evidence,
            || format!("a failure step is due without a certain failure: {record}"),
        )?;
        check(state != "terminal_failure" || at(record, "/evidence").is_null(), Invariant::Evidence, || {
            format!("a confirmed effect was terminated: {record}")
        })
    }

    /// Checks the final verdict, after all rechecks.
    pub(crate) fn audit(&mut self, record: &Value, has_failure_step: bool) -> Result<(), Failure> {
        let (results, verdict) = (self.results(&text(record, "/id"), u64::MAX), text(record, "/verdict"));
        self.coverage.double_effects += u64::from(verdict == "double_effect");
        self.coverage.terminated_unknown += u64::from(verdict == "indeterminate");
        let is_true = match verdict.as_str() {
            "complete" => results == [text(record, "/evidence/resultId")],
            "double_effect" => results.len() > 1,
            "failed" => {
                results.is_empty() && self.cancelled.contains(&text(record, "/id")) == has_failure_step
            }
            "indeterminate" => results.len() <= 1,
            _ => false,
        };
        check(is_true, Invariant::Evidence, || format!("the provider has {results:?}, the ledger {record}"))
    }
}
