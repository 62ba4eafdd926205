//! An operation as JSON: what happened, when, on whose word, and nothing of a payload.
//!
//! Must not: show a token to anybody but the worker that it was made for. What is not known is not there, rather than null.

use serde_json::{Map, Value, json};

use crate::broker::operation::history;
use crate::broker::operation::steps::Standing;
use crate::broker::operation::verdict::Verdict;
use crate::broker::protocol::evidence::{Admitted, OperationView};
use crate::broker::state::ledger::report::OperationReport;
use crate::format::ledger::{Delivery, Evidence, Operation, Settlement};
use crate::format::note::{self, Event, EventKind};
use crate::service::json::{put_number, put_text, put_uuid, wire_time};
use crate::types::WallTime;

/// An object under construction: what is null is left out.
fn fields<const N: usize>(all: [(&str, Value); N]) -> Map<String, Value> {
    let known = all.into_iter().filter(|(_, value)| !value.is_null());
    known.map(|(key, value)| (key.to_owned(), value)).collect()
}

fn object<const N: usize>(all: [(&str, Value); N]) -> Value {
    Value::Object(fields(all))
}

/// A time, if it ever came.
pub(super) fn time(time: WallTime) -> Option<String> {
    (time.0 > 0).then(|| wire_time(time))
}

/// A text, if it says anything.
fn text(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Evidence as it was given. If it names no source, the contract's is shown and marked as assumed.
pub(super) fn evidence(view: &OperationView, evidence: &Evidence) -> Value {
    let assumed = text(&view.contract.evidence_source).filter(|_| evidence.source.is_empty());
    object([
        ("resultId", text(&evidence.result).into()),
        ("source", text(&evidence.source).or(assumed).into()),
        ("sourceAssumed", assumed.map(|_| true).into()),
        ("observedAt", time(evidence.observed).into()),
        ("recordedAt", time(evidence.recorded).into()),
    ])
}

/// A message that asks for an operation.
pub(super) fn delivery(delivery: &Delivery) -> Value {
    json!({"partitionId": delivery.partition.to_string(), "offset": delivery.offset.0, "count": delivery.count})
}

/// Contradicting results, followed by the latest delivery of an acknowledged message.
fn anomalies(view: &OperationView) -> Value {
    let operation = &view.operation;
    let redelivered = note::REDELIVERED.get(operation).zip(note::REDELIVERED.time(operation)).map(|(again, recorded)| {
        json!({"kind": "redelivered_after_ack", "delivery": delivery(&again), "recordedAt": time(recorded)})
    });
    note::contrary_results(operation).map(|known| evidence(view, known)).chain(redelivered).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 0xf])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// The last attempt. Without a time in `callBefore` the provider must not be called for it any more.
fn attempt(view: &OperationView) -> Option<Value> {
    let attempt = view.operation.attempt.as_ref()?;
    Some(object([
        ("id", Value::from(&*attempt.id)),
        ("fence", attempt.fence.into()),
        ("openedAt", time(attempt.opened).into()),
        ("callBefore", view.call_before.map(wire_time).into()),
    ]))
}

fn heartbeat(operation: &Operation) -> Option<Value> {
    let (beat, at) = note::HEARTBEAT.get(operation).zip(note::HEARTBEAT.time(operation))?;
    Some(object([
        ("at", time(at).into()),
        ("count", beat.count.into()),
        ("progress", text(&beat.progress).into()),
    ]))
}

/// An event, with its time under this name.
fn event(event: &Event, time_field: &str) -> Value {
    object([
        (time_field, time(event.at).into()),
        ("event", event.kind.name().into()),
        ("fence", Some(event.fence).filter(|fence| *fence > 0).into()),
        ("attemptId", text(&event.attempt).into()),
        (
            if event.kind == EventKind::HandedOff { "reference" } else { "resultId" },
            text(&event.result).into(),
        ),
        ("source", text(&event.source).into()),
        ("observedAt", time(event.observed).into()),
        ("reason", text(&event.reason).into()),
        ("by", text(&event.by).into()),
        ("subject", text(&event.subject).into()),
    ])
}

pub(super) fn compensations(operation: &Operation) -> Option<Vec<Value>> {
    Some(note::COMPENSATIONS.get(operation)?.list.iter().map(|known| event(known, "recordedAt")).collect())
}

/// When the first `completed` ack arrived. One that committed at once leaves no note.
pub(super) fn ack_attempted(report: &OperationReport) -> Option<String> {
    let operation = &report.view.operation;
    let is_derivable =
        operation.settlement == Settlement::Acknowledged && operation.times.received >= report.history_since;
    note::ACK_ATTEMPT.time(operation).or(is_derivable.then_some(operation.times.settled)).and_then(time)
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
    let mut results = operation.evidence.iter().chain(note::contrary_results(operation));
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
    let history = history::of(&report.view.operation);
    let letters = report.letters.iter().map(|letter| {
        object([
            ("id", letter.id.text().into()),
            ("partitionId", letter.partition.to_string().into()),
            ("offset", letter.offset.0.into()),
            ("failedAt", time(letter.failed).into()),
        ])
    });
    let mut record = record(&report.view);
    record.extend(fields([
        ("history", history.list.iter().map(|known| event(known, "at")).collect()),
        ("historyOmitted", Some(history.omitted).filter(|count| *count > 0).into()),
        ("ackAttemptedAt", ack_attempted(report).into()),
        ("notRecorded", Some(not_recorded(report)).filter(|parts| !parts.is_empty()).into()),
        ("deadLetters", letters.collect()),
    ]));
    record
}

/// The record as a step returns it.
#[must_use]
pub fn record(view: &OperationView) -> Map<String, Value> {
    let OperationView { operation, contract, .. } = view;
    let times = operation.times;
    fields([
        ("id", operation.id.text().into()),
        ("queue", (&*view.queue).into()),
        ("group", (&*view.group).into()),
        ("scope", text(&contract.scope).into()),
        (
            "fingerprint",
            json!({"version": contract.fingerprint_version, "sha256": hex(&operation.fingerprint)}),
        ),
        ("contractVersion", operation.version.into()),
        ("requiredEffect", text(&contract.required_effect).into()),
        ("state", Standing::of(operation).name().into()),
        ("fence", operation.fence.into()),
        ("ownedUntil", view.owned_until.map(wire_time).into()),
        ("leaseExtensions", view.extensions.into()),
        ("providerKey", operation.id.text().into()),
        ("attempts", operation.attempts.into()),
        ("failures", operation.failures.into()),
        ("handoff", operation.handoff.as_deref().into()),
        ("attempt", attempt(view).into()),
        ("evidence", operation.evidence.as_ref().map(|known| evidence(view, known)).into()),
        ("anomalies", anomalies(view)),
        ("verdict", Verdict::of(operation).name().into()),
        ("schemaVersion", note::SCHEMA_VERSION.get(operation).as_deref().into()),
        ("ackAttemptedAt", note::ACK_ATTEMPT.time(operation).and_then(time).into()),
        ("heartbeat", heartbeat(operation).into()),
        ("compensations", compensations(operation).into()),
        ("conflictsWith", note::CONFLICTS_WITH.get(operation).map(|id| id.text()).into()),
        ("deliveries", operation.deliveries.iter().map(delivery).collect()),
        ("ackedWithoutEvidenceAt", note::UNPROVEN_ACK.time(operation).and_then(time).into()),
        ("inLane", operation.lane.is_some().into()),
        ("reconciler", text(&contract.reconciler).into()),
        ("reason", text(&operation.reason).into()),
        ("decidedBy", text(&operation.decided_by).into()),
        ("receivedAt", time(times.received).into()),
        ("reservedAt", time(times.reserved).into()),
        ("effectAt", time(times.effect).into()),
        ("settledAt", time(times.settled).into()),
        ("retentionExpiresAt", view.kept_until.map(wire_time).into()),
    ])
}

/// Appends what a worker is told with its message. Written at once: it is there for every message of a pop.
pub(super) fn put_delivered(out: &mut Vec<u8>, admitted: &Admitted) {
    out.extend_from_slice(b"{\"id\":");
    put_uuid(out, admitted.operation.0);
    out.extend_from_slice(b",\"state\":");
    put_text(out, admitted.standing.name());
    out.extend_from_slice(b",\"fence\":");
    put_number(out, admitted.fence);
    out.extend_from_slice(b",\"providerKey\":");
    put_uuid(out, admitted.operation.0);
    if let Some(view) = &admitted.past {
        let operation = &view.operation;
        let past = [
            ("handoff", operation.handoff.as_deref().into()),
            ("attempt", attempt(view).into()),
            ("evidence", operation.evidence.as_ref().map(|known| evidence(view, known)).into()),
            ("reason", text(&operation.reason).into()),
        ];
        for (name, value) in past.iter().filter(|(_, value): &&(&str, Value)| !value.is_null()) {
            out.extend_from_slice(format!(",\"{name}\":{value}").as_bytes());
        }
    }
    if let Some(token) = admitted.token {
        out.extend_from_slice(b",\"ownerToken\":");
        put_uuid(out, token.0);
    }
    out.push(b'}');
}
