//! An operation as JSON: what happened, when, on whose word, and nothing of a payload.
//!
//! Must not: show a token to anybody but the worker that it was made for. What is not known is not there, rather than null.

use comb_broker::operation::steps::Standing;
use comb_broker::operation::{
    Verdict, failure_step, held, history, local_commit, lookup, no_effect, revision, unresolved,
};
use comb_broker::protocol::{Admitted, OperationView};
use comb_broker::state::OperationReport;
use comb_storage::format::ledger::{Delivery, Event, Evidence, Operation, Settlement};
use comb_storage::types::WallTime;
use serde_json::{Map, Value};

use super::model::{
    Anomaly, Compensation, DeadLetterLink, DeliveryCount, EventFields, HistoryEvent, IntentFingerprint,
    LastAttempt, LastHeartbeat, OperationDetail, OperationRecord, OperationState, OperationVerdict, Progress,
    RecordedEvidence,
};
use crate::service::json::schema::{Timestamp, to_map};
use crate::service::json::{put_number, put_text, put_uuid};

/// A time, if it ever came.
pub(super) fn time(time: WallTime) -> Option<Timestamp> {
    (time.0 > 0).then_some(Timestamp(time))
}

/// A text, if it says anything.
fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Evidence as it was given. If it names no source, the contract's is shown and marked as assumed.
pub(super) fn evidence(view: &OperationView, evidence: &Evidence) -> RecordedEvidence {
    let assumed = text(&view.contract.evidence_source).filter(|_| evidence.source.is_empty());
    RecordedEvidence {
        result_id: text(&evidence.result),
        source_assumed: assumed.is_some().then_some(true),
        source: text(&evidence.source).or(assumed),
        observed_at: time(evidence.observed),
        recorded_at: time(evidence.recorded),
    }
}

/// A message that asks for an operation.
pub(super) fn delivery(delivery: &Delivery) -> DeliveryCount {
    DeliveryCount {
        partition_id: delivery.partition.to_string(),
        offset: delivery.offset.0,
        count: delivery.count,
    }
}

/// Contradicting results, followed by the latest delivery of an acknowledged message.
fn anomalies(view: &OperationView) -> Vec<Anomaly> {
    let operation = &view.operation;
    let redelivered = operation.acks.redelivered.as_ref().map(|again| Anomaly {
        kind: Some("redelivered_after_ack"),
        delivery: Some(DeliveryCount {
            partition_id: again.partition.to_string(),
            offset: again.offset.0,
            count: again.count,
        }),
        evidence: RecordedEvidence { recorded_at: time(again.at), ..RecordedEvidence::default() },
    });
    operation
        .contrary_results()
        .map(|known| Anomaly { kind: None, delivery: None, evidence: evidence(view, known) })
        .chain(redelivered)
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 0xf])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// The last attempt. Without a time in `callBefore` the provider must not be called for it any more.
fn attempt(view: &OperationView) -> Option<LastAttempt> {
    let attempt = view.operation.attempt.as_ref()?;
    Some(LastAttempt {
        id: attempt.id.to_string(),
        fence: attempt.fence,
        opened_at: time(attempt.opened),
        call_before: view.call_before.map(Timestamp),
    })
}

fn heartbeat(operation: &Operation) -> Option<LastHeartbeat> {
    let beat = operation.progress.heartbeat.as_ref()?;
    Some(LastHeartbeat { at: time(beat.at), count: beat.count, progress: text(&beat.progress) })
}

fn event(event: &Event) -> EventFields {
    EventFields {
        event: event.kind.name(),
        fence: (event.fence > 0).then_some(event.fence),
        attempt_id: text(&event.attempt),
        reference: text(&event.reference),
        result_id: text(&event.result),
        source: text(&event.source),
        observed_at: time(event.observed),
        reason: text(&event.reason),
        by: text(&event.by),
        subject: text(&event.subject),
    }
}

pub(super) fn compensations(operation: &Operation) -> Vec<Compensation> {
    let events = operation.termination.compensation_events();
    events.iter().map(|known| Compensation { recorded_at: time(known.at), event: event(known) }).collect()
}

/// When the first `completed` ack arrived. One that committed at once is not stored.
pub(super) fn ack_attempted(report: &OperationReport) -> Option<Timestamp> {
    let operation = &report.view.operation;
    let is_derivable =
        operation.settlement == Settlement::Acknowledged && operation.times.received >= report.history_since;
    operation
        .acks
        .attempted
        .or(operation.acks.after_handoff.as_ref().map(|known| known.at))
        .or(is_derivable.then_some(operation.times.settled))
        .and_then(time)
}

/// Whether an earlier version of Comb may have filled in the contract's source for the client.
pub(super) fn is_source_uncertain(report: &OperationReport, evidence: &Evidence) -> bool {
    let had_source = report.cited.is_none() || !report.view.contract.evidence_source.is_empty();
    had_source && evidence.recorded < report.history_since && !evidence.source.is_empty()
}

/// The parts of the record that are missing or incomplete.
pub(super) fn not_recorded(report: &OperationReport) -> Vec<&'static str> {
    let operation = &report.view.operation;
    let is_old = operation.times.received < report.history_since;
    let mut results = operation.evidence.iter().chain(operation.contrary_results());
    let parts = [
        ("history", is_old),
        ("subject", is_old),
        ("ackAttemptedAt", is_old),
        ("evidenceSource", results.any(|known| is_source_uncertain(report, known))),
        ("contract", report.cited.is_none()),
    ];
    parts.into_iter().filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
}

/// The record with its history and dead letters.
#[must_use]
pub fn full_record(report: &OperationReport) -> Map<String, Value> {
    to_map(&detail(report))
}

pub(super) fn detail(report: &OperationReport) -> OperationDetail {
    let history = history::of(&report.view.operation);
    let letters = report.letters.iter().map(|letter| DeadLetterLink {
        id: letter.id.text(),
        partition_id: letter.partition.to_string(),
        offset: letter.offset.0,
        failed_at: time(letter.failed),
    });
    OperationDetail {
        record: OperationRecord { ack_attempted_at: ack_attempted(report), ..summary(&report.view) },
        revision: format!("{:016x}", revision::of(&report.view.operation)),
        history: history
            .list
            .iter()
            .map(|known| HistoryEvent { at: time(known.at), event: event(known) })
            .collect(),
        history_omitted: (history.omitted > 0).then_some(history.omitted),
        not_recorded: not_recorded(report),
        dead_letters: letters.collect(),
        messages: None,
        key: None,
    }
}

/// The record as a step returns it.
#[must_use]
pub fn record(view: &OperationView) -> Map<String, Value> {
    to_map(&summary(view))
}

fn progress(view: &OperationView) -> Progress {
    let operation = &view.operation;
    Progress {
        handoff: operation.handoff.as_deref().map(str::to_owned),
        attempt: attempt(view),
        evidence: operation.evidence.as_ref().map(|known| evidence(view, known)),
        reason: text(&operation.reason),
        local_commit_required: operation.commit.is_required.then_some(true),
        step_in_doubt: (operation.commit.doubt.is_some() && local_commit::is_missing(operation))
            .then_some(true),
        local_committed_at: operation.commit.reported_at().and_then(time),
        local_commit_failures: Some(local_commit::failures(operation)).filter(|count| *count > 0),
        failure_step_due: failure_step::is_missing(operation).then_some(true),
        failure_step_at: operation.termination.concluded.and_then(time),
        failure_step_failures: Some(failure_step::failures(operation)).filter(|count| *count > 0),
    }
}

pub(super) fn summary(view: &OperationView) -> OperationRecord {
    let OperationView { operation, contract, .. } = view;
    let times = operation.times;
    OperationRecord {
        id: operation.id.text(),
        queue: view.queue.to_string(),
        group: view.group.to_string(),
        scope: text(&contract.scope),
        fingerprint: IntentFingerprint {
            version: contract.fingerprint_version,
            sha256: hex(&operation.fingerprint),
        },
        contract_version: operation.version,
        required_effect: text(&contract.required_effect),
        state: OperationState(Standing::of(operation).name()),
        verdict: OperationVerdict(Verdict::of(operation).name()),
        fence: operation.fence,
        owned_until: view.owned_until.map(Timestamp),
        lease_extensions: view.extensions,
        provider_key: operation.id.text(),
        attempts: operation.attempts,
        failures: operation.failures,
        postponements: Some(no_effect::postponements(operation)).filter(|count| *count > 0),
        unresolved_call_at: unresolved::since(operation).and_then(time),
        provider_window_ends_at: unresolved::window_end(operation, contract).and_then(time),
        lookup_until: lookup::claimed_until(operation).and_then(time),
        recheck: lookup::awaits_recheck(operation).then_some(true),
        held: held::is_held(operation).then_some(true),
        progress: progress(view),
        anomalies: anomalies(view),
        schema_version: operation.origin.schema_version.as_deref().map(String::from),
        ack_attempted_at: operation.acks.attempted.and_then(time),
        heartbeat: heartbeat(operation),
        compensations: compensations(operation),
        conflicts_with: operation.origin.conflicts_with().map(|id| id.text()),
        deliveries: operation.deliveries.iter().map(delivery).collect(),
        acked_without_evidence_at: operation.acks.unproven.as_ref().map(|known| known.at).and_then(time),
        in_lane: operation.lane.is_some(),
        reconciler: text(&contract.reconciler),
        decided_by: text(&operation.trail.decided_by),
        received_at: time(times.received),
        reserved_at: time(times.reserved),
        effect_at: time(times.effect),
        settled_at: time(times.settled),
        retention_expires_at: view.kept_until.map(Timestamp),
    }
}

/// Whether the worker would go on to an attempt or to the failure step.
fn may_run(admitted: &Admitted) -> bool {
    matches!(admitted.standing, Standing::Received | Standing::Reserved | Standing::PendingEffect)
        || admitted.past.as_ref().is_some_and(|view| failure_step::is_missing(&view.operation))
}

/// Appends what a worker is told with its message. Written at once: it is there for every message of a pop.
pub(super) fn put_delivered(out: &mut Vec<u8>, admitted: &Admitted) {
    out.extend_from_slice(b"{\"id\":");
    let id_start = out.len();
    put_uuid(out, admitted.operation.0);
    let id = id_start..out.len();
    out.extend_from_slice(b",\"state\":");
    put_text(out, admitted.standing.name());
    out.extend_from_slice(b",\"fence\":");
    put_number(out, admitted.fence);
    out.extend_from_slice(b",\"providerKey\":");
    out.extend_from_within(id);
    if let Some(view) = &admitted.past {
        for (name, value) in to_map(&progress(view)) {
            out.extend_from_slice(format!(",\"{name}\":{value}").as_bytes());
        }
    }
    if let Some(seconds) = admitted.seconds_since_restore.filter(|_| may_run(admitted)) {
        out.extend_from_slice(b",\"lookupFirst\":{\"secondsSinceRestore\":");
        put_number(out, u64::from(seconds));
        out.push(b'}');
    }
    if let Some(token) = admitted.token {
        out.extend_from_slice(b",\"ownerToken\":");
        put_uuid(out, token.0);
    }
    out.push(b'}');
}
