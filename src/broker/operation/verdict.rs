//! The verdict on an operation: one word for what its record amounts to.

use smallvec::SmallVec;

use super::steps::Standing;
use super::{local_commit, unresolved};
use crate::format::ledger::{Effect, Operation};
use crate::format::note;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Complete,
    InProgress,
    /// The effect may have happened, whether or not the operation was terminated.
    Indeterminate,
    /// Terminated without any sign of an effect.
    Failed,
    /// Terminated, and compensated afterwards.
    Compensated,
    /// Different results were reported.
    DoubleEffect,
}

impl Verdict {
    pub(crate) const ALL: [Verdict; 6] = [
        Verdict::Complete,
        Verdict::InProgress,
        Verdict::Indeterminate,
        Verdict::Failed,
        Verdict::Compensated,
        Verdict::DoubleEffect,
    ];

    pub(crate) fn of(operation: &Operation) -> Verdict {
        let newest_result = note::contrary_results(operation).map(|result| result.recorded).max();
        let settled = Some(operation.times.settled);
        match Standing::of(operation) {
            _ if result_ids(operation).len() > 1 => Verdict::DoubleEffect,
            Standing::Acknowledged if !local_commit::is_missing(operation) => Verdict::Complete,
            Standing::Indeterminate => Verdict::Indeterminate,
            Standing::Terminal if note::COMPENSATIONS.time(operation) >= settled.max(newest_result) => {
                Verdict::Compensated
            }
            Standing::Terminal
                if operation.effect == Effect::Unknown
                    || newest_result >= settled
                    || unresolved::since(operation).is_some() =>
            {
                Verdict::Indeterminate
            }
            Standing::Terminal => Verdict::Failed,
            _ => Verdict::InProgress,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Verdict::Complete => "complete",
            Verdict::InProgress => "in_progress",
            Verdict::Indeterminate => "indeterminate",
            Verdict::Failed => "failed",
            Verdict::Compensated => "compensated",
            Verdict::DoubleEffect => "double_effect",
        }
    }
}

/// The distinct result ids on record, the accepted one first.
pub(crate) fn result_ids(operation: &Operation) -> SmallVec<[&str; 2]> {
    let mut ids = SmallVec::new();
    for evidence in operation.evidence.iter().chain(note::contrary_results(operation)) {
        if !evidence.result.is_empty() && !ids.contains(&&*evidence.result) {
            ids.push(&*evidence.result);
        }
    }
    ids
}
