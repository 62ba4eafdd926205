//! Counters for ledger events that need an operator's attention.

use super::Number;

/// An event in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvidenceEvent {
    AckWithoutEvidence,
    OutcomeUnknown,
    AttemptsExhausted,
    Redelivered,
    ExpiredUndelivered,
    DoubleEffect,
    ContraryResult,
}

/// Metric labels, in the order of the variants.
const LABELS: [&str; 7] = [
    "ack_without_evidence",
    "outcome_unknown",
    "attempts_exhausted",
    "redelivered_after_ack",
    "expired_undelivered",
    "double_effect",
    "contrary_result",
];

/// Events since the process started.
#[derive(Debug, Default)]
pub struct EvidenceEvents([Number; LABELS.len()]);

impl EvidenceEvents {
    pub fn add(&self, event: EvidenceEvent, count: u64) {
        if let Some(counter) = self.0.get(event as usize) {
            counter.add(count);
        }
    }

    /// Each label with its count.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, f64)> {
        LABELS.into_iter().zip(self.0.iter().map(|counter| counter.get() as f64))
    }
}
