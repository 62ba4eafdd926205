//! An operation as JSON: what happened, when, on whose word, and nothing of a payload.
//!
//! Must not: show a token to anybody but the worker that it was made for. What is not known is not there, rather than null.

use serde_json::{Map, Value, json};

use crate::broker::evidence::notes::{Note, contrary_results};
use crate::broker::operation::steps::Standing;
use crate::broker::protocol::evidence::{Admitted, OperationView};
use crate::format::ledger::{Delivery, Evidence, Operation};
use crate::service::json::{put_number, put_text, put_uuid, wire_time};
use crate::types::WallTime;

/// An object under construction: what is null is left out.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let known = fields.into_iter().filter(|(_, value)| !value.is_null());
    Value::Object(known.map(|(key, value)| (key.to_owned(), value)).collect())
}

/// A time, if it ever came.
pub(super) fn time(time: WallTime) -> Option<String> {
    (time.0 > 0).then(|| wire_time(time))
}

/// A text, if it says anything.
fn text(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Evidence as it was given.
pub(super) fn evidence(evidence: &Evidence) -> Value {
    object([
        ("resultId", text(&evidence.result).into()),
        ("source", text(&evidence.source).into()),
        ("observedAt", time(evidence.observed).into()),
        ("recordedAt", time(evidence.recorded).into()),
    ])
}

/// A message that asks for an operation.
pub(super) fn delivery(delivery: &Delivery) -> Value {
    json!({"partitionId": delivery.partition.to_string(), "offset": delivery.offset.0, "count": delivery.count})
}

/// Contradicting results, followed by the latest delivery of an acknowledged message.
fn anomalies(operation: &Operation) -> Value {
    let note = Note::Redelivered;
    let redelivered = note.delivery(operation).zip(note.get(operation)).map(|(again, (_, recorded))| {
        json!({"kind": "redelivered_after_ack", "delivery": delivery(&again), "recordedAt": time(recorded)})
    });
    contrary_results(operation).map(evidence).chain(redelivered).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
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

/// The whole record.
#[must_use]
pub fn record(view: &OperationView) -> Map<String, Value> {
    let OperationView { operation, contract, .. } = view;
    let times = operation.times;
    let record = object([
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
        ("evidence", operation.evidence.as_ref().map(evidence).into()),
        ("anomalies", anomalies(operation)),
        ("deliveries", operation.deliveries.iter().map(delivery).collect()),
        ("ackedWithoutEvidenceAt", Note::UnprovenAck.get(operation).and_then(|(_, at)| time(at)).into()),
        ("inLane", operation.lane.is_some().into()),
        ("reconciler", text(&contract.reconciler).into()),
        ("reason", text(&operation.reason).into()),
        ("decidedBy", text(&operation.decided_by).into()),
        ("receivedAt", time(times.received).into()),
        ("reservedAt", time(times.reserved).into()),
        ("effectAt", time(times.effect).into()),
        ("settledAt", time(times.settled).into()),
        ("retentionExpiresAt", view.kept_until.map(wire_time).into()),
    ]);
    match record {
        Value::Object(record) => record,
        _ => Map::new(),
    }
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
            ("evidence", operation.evidence.as_ref().map(evidence).into()),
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
