//! Log lines and counters for ledger changes that need an operator's attention. One line covers all operations of a batch.

use std::sync::Arc;

use comb_storage::format::ledger::{Cause, Effect, Operation};
use comb_storage::meters::EvidenceEvent;

use super::Staging;
use crate::operation::steps::Standing;
use crate::operation::verdict::result_ids;

/// The event that a change of an operation amounts to.
fn event(before: Option<&Operation>, after: &Operation) -> Option<EvidenceEvent> {
    let is_indeterminate = |operation: &Operation| Standing::of(operation) == Standing::Indeterminate;
    if is_indeterminate(after) && !before.is_some_and(is_indeterminate) {
        let is_unproven = after.cause() == Some(Cause::UnprovenAck);
        Some(if is_unproven { EvidenceEvent::AckWithoutEvidence } else { EvidenceEvent::OutcomeUnknown })
    } else if after.termination.exhausted.is_some()
        && before.is_some_and(|before| before.termination.exhausted != after.termination.exhausted)
    {
        Some(EvidenceEvent::AttemptsExhausted)
    } else {
        let is_new = before.is_none_or(|before| before.acks.redelivered != after.acks.redelivered);
        (after.acks.redelivered.is_some() && is_new).then_some(EvidenceEvent::Redelivered)
    }
}

fn message(event: EvidenceEvent) -> &'static str {
    match event {
        EvidenceEvent::AckWithoutEvidence => {
            "a worker acknowledged without evidence, so the operation is effect_indeterminate; reconcile it, and make the worker confirm before it acknowledges"
        }
        EvidenceEvent::OutcomeUnknown => "an operation is effect_indeterminate; reconcile it",
        EvidenceEvent::AttemptsExhausted => {
            "an operation reached terminal.afterAttempts or postponement.maxSeconds and was given up"
        }
        EvidenceEvent::Redelivered => "an acknowledged message was delivered again",
        EvidenceEvent::DoubleEffect => {
            "double effect: different results were reported for one operation; check them with the provider and compensate"
        }
        EvidenceEvent::ContraryResult => {
            "a reported result contradicts the record of an operation; check it with the provider"
        }
        EvidenceEvent::ExpiredUndelivered => {
            "messages expired before delivery and were given up, as retentionOverridesEvidence allows"
        }
    }
}

impl Staging<'_> {
    /// Reports what changes when these operations replace their stored versions.
    pub(crate) fn alert_on_changes(&mut self, operations: &[Arc<Operation>]) {
        let unusual = operations.iter().filter(|after| {
            after.effect == Effect::Unknown
                || after.termination.exhausted.is_some()
                || after.acks.redelivered.is_some()
        });
        let stored =
            |after: &Operation| self.state.ledger().operations.get(&after.id).map(|before| &**before);
        let mut contrary = Vec::new();
        for after in operations {
            let Some(newest) = after.contrary_results().map(|result| result.recorded).max() else {
                continue;
            };
            let results = result_ids(after);
            // An operation that returns from the archive has no stored version, and brings its old results along.
            let is_new = stored(after).map_or(newest >= self.moment(), |before| {
                let known = result_ids(before);
                results.iter().any(|result| !known.contains(result))
            });
            if results.len() > 1 && is_new {
                contrary.push((EvidenceEvent::DoubleEffect, after));
            } else if is_new {
                contrary.push((EvidenceEvent::ContraryResult, after));
            }
        }
        let mut events: Vec<_> =
            unusual.filter_map(|after| Some((event(stored(after), after)?, after))).collect();
        for (event, after) in contrary {
            self.alert(event, after, 1);
        }
        let kind = |(event, after): &(EvidenceEvent, &Arc<Operation>)| {
            (*event, after.group, after.cause().is_some())
        };
        events.sort_by_key(kind);
        for alike in events.chunk_by(|one, other| kind(one) == kind(other)) {
            if let Some((event, first)) = alike.first() {
                self.alert(*event, first, alike.len() as u64);
            }
        }
    }

    pub(crate) fn alert(&mut self, event: EvidenceEvent, first: &Arc<Operation>, count: u64) {
        self.meters.all.evidence.add(event, count);
        if let Some(meter) = self.meters.groups.of(self.state, first.group) {
            meter.events.add(event, count);
            meter.failures.anomalies.add(count, self.now);
            if event == EvidenceEvent::DoubleEffect {
                meter.failures.double_effects.add(count, self.now);
            }
        }
        let view = self.state.operation_view(first);
        // A lookup usually resolves a call without a response. The problems and metrics show an outcome that stays unknown.
        if event == EvidenceEvent::OutcomeUnknown && first.cause().is_none() {
            tracing::debug!(
                queue = ?view.queue, group = ?view.group, operation = first.id.text(), count, reason = ?first.reason,
                "the outcome of an operation is unknown"
            );
            return;
        }
        tracing::warn!(
            queue = ?view.queue, group = ?view.group, operation = first.id.text(), count, reason = ?first.reason,
            "{}", message(event)
        );
    }
}
