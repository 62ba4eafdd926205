//! The verdict on an operation: one word for what its record amounts to.

use comb_storage::enum_table;
use comb_storage::format::ledger::{Effect, Operation};
use smallvec::SmallVec;

use super::steps::Standing;
use super::{local_commit, unresolved};

enum_table! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Verdict {
        Complete => "complete",
        InProgress => "in_progress",
        /// The effect may have happened, whether or not the operation was terminated.
        Indeterminate => "indeterminate",
        /// Terminated without any sign of an effect.
        Failed => "failed",
        /// Terminated, and compensated afterwards.
        Compensated => "compensated",
        /// Different results were reported.
        DoubleEffect => "double_effect",
    }

    pub const ALL;
    pub fn name(self) -> &'static str;
}

impl Verdict {
    pub fn of(operation: &Operation) -> Verdict {
        let newest_result = operation.contrary_results().map(|result| result.recorded).max();
        let compensated = operation.termination.compensations.as_ref().map(|known| known.at);
        let settled = Some(operation.times.settled);
        match Standing::of(operation) {
            _ if result_ids(operation).len() > 1 => Verdict::DoubleEffect,
            Standing::Acknowledged if !local_commit::is_missing(operation) => Verdict::Complete,
            Standing::Indeterminate => Verdict::Indeterminate,
            Standing::Terminal if compensated >= settled.max(newest_result) => Verdict::Compensated,
            Standing::Terminal if may_have_happened(operation) => Verdict::Indeterminate,
            Standing::Terminal => Verdict::Failed,
            _ => Verdict::InProgress,
        }
    }
}

/// Whether a terminated operation may have had its effect.
pub(crate) fn may_have_happened(operation: &Operation) -> bool {
    operation.effect == Effect::Unknown
        || operation.contrary_results().any(|result| result.recorded >= operation.times.settled)
        || unresolved::since(operation).is_some()
        || result_ids(operation).len() > 1
}

/// The distinct result ids on record, the accepted one first.
pub fn result_ids(operation: &Operation) -> SmallVec<[&str; 2]> {
    let mut ids = SmallVec::new();
    for evidence in operation.evidence.iter().chain(operation.contrary_results()) {
        if !evidence.result.is_empty() && !ids.contains(&&*evidence.result) {
            ids.push(&*evidence.result);
        }
    }
    ids
}
