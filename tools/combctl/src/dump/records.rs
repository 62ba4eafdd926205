//! Records of cursor frames as JSON.
//!
//! Must not: leave a kind out; the compiler sees to that.

use comb_broker::state::State;
use comb_server::http::evidence::{contract, record};
use comb_server::http::{options_value, wire_time};
use comb_storage::format::attribute::{AttributeRecord, Owner};
use comb_storage::format::delta::{CursorDelta, Delta, StartPolicy};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::types::{GroupId, OperationId, PartitionId};
use serde_json::{Value, json};

/// The key and value of an attribute record. The value of a removal is null.
pub(crate) fn attribute_fields(record: &AttributeRecord) -> Value {
    let (id, value) = (format!("{:x}", record.key().id), record.describe());
    let owner = match record.key().owner {
        Owner::Queue(queue) => vec![("queue", queue.0)],
        Owner::Group(group) => vec![("group", group.0)],
        Owner::Partition(partition) => vec![("partition", partition.0)],
        Owner::Cursor(partition, group) => vec![("partition", partition.0), ("group", group.0)],
        _ => Vec::new(),
    };
    let owner = owner.into_iter().map(|(name, id)| (name, json!(id)));
    owner.chain([("id", json!(id)), ("value", json!(value))]).collect()
}

/// The name of a record's kind, and its fields. `state` has the names around operations.
pub(crate) fn described(delta: &Delta<'_>, state: &State) -> (&'static str, Value) {
    match delta {
        Delta::Queue(def) => {
            let options = options_value(def.namespace, def.task, &def.options.over(None));
            let (id, created) = (def.queue.0, wire_time(def.created));
            ("queue", json!({"queue": id, "name": def.name, "created": created, "options": options}))
        }
        Delta::QueueDeleted(id) => ("queueDeleted", json!({"queue": id.0})),
        Delta::Partition(def) => (
            "partition",
            json!({
                "partition": def.partition.0,
                "queue": def.queue.0,
                "name": def.name,
                "deadLettersOf": def.dead_letters_of.map(|group| group.0),
                "laneOf": def.lane_of.map(|group| group.0),
                "first": def.start.0,
                "next": def.next.0,
                "created": wire_time(def.created),
            }),
        ),
        Delta::Group(def) => {
            let start = match def.start {
                StartPolicy::All => Value::from("all"),
                StartPolicy::From(time) => wire_time(time).into(),
            };
            let fields = json!({
                "group": def.group.0,
                "queue": def.queue.0,
                "name": def.name,
                "start": start,
                "conflating": def.conflating,
                "retired": def.retired,
            });
            ("group", fields)
        }
        Delta::Cursor(cursor) => ("cursor", described_cursor(cursor)),
        Delta::DeadLetter(def) => (
            "deadLetter",
            json!({
                "id": def.id.text(),
                "partition": def.partition.0,
                "group": def.group.0,
                "offset": def.offset.0,
                "copyPartition": def.copy_partition.0,
                "copyOffset": def.copy_offset.0,
                "retriesUsed": def.retries_used,
                "error": def.error,
                "failed": wire_time(def.failed),
            }),
        ),
        Delta::DeadLetterRemoved(id) => ("deadLetterRemoved", json!({"id": id.text()})),
        Delta::NextIds { queue, partition, group } => {
            ("nextIds", json!({"queue": queue.0, "partition": partition.0, "group": group.0}))
        }
        Delta::SegmentsDropped { first, last } => {
            ("segmentsDropped", json!({"first": first.0, "last": last.0}))
        }
        Delta::PartitionStart { partition, start } => {
            ("partitionStart", json!({"partition": partition.0, "first": start.0}))
        }
        Delta::PartitionDeleted(id) => ("partitionDeleted", json!({"partition": id.0})),
        Delta::GroupDeleted(id) => ("groupDeleted", json!({"group": id.0})),
        Delta::Trace(def) => (
            "trace",
            json!({
                "id": def.id.text(),
                "partition": def.partition.0,
                "transactionId": def.transaction_id,
                "group": def.group,
                "event": def.event,
                "names": def.names,
                "created": wire_time(def.created),
            }),
        ),
        Delta::TracesGone(until) => ("tracesGone", json!({"until": wire_time(*until)})),
        Delta::Subscribed { subscription, since } => (
            "subscribed",
            json!({
                "groupHash": format!("{:016x}", subscription.group),
                "wantedHash": format!("{:016x}", subscription.wanted),
                "since": wire_time(*since),
            }),
        ),
        Delta::Unsubscribed { group, until } => {
            let group = group.map(|group| format!("{group:016x}"));
            ("unsubscribed", json!({"groupHash": group, "until": wire_time(*until)}))
        }
        Delta::Ledger(delta) => described_ledger(delta, state),
    }
}

fn described_cursor(CursorDelta { partition, group, cause, state }: &CursorDelta) -> Value {
    let lease = state
        .lease
        .map(|lease| json!({"id": lease.id.text(), "to": lease.end.0, "expiresLogTimeUs": lease.expires.0}));
    json!({
        "partition": partition.0,
        "group": group.0,
        "cause": format!("{cause:?}").to_lowercase(),
        "next": state.next.0,
        "retriesUsed": state.retries_used,
        "attempts": state.attempts,
        "lease": lease,
        "settledLease": state.settled.map(|lease| lease.text()),
    })
}

fn described_ledger(delta: &LedgerDelta, state: &State) -> (&'static str, Value) {
    let place = |partition: &PartitionId, group: &GroupId, field: &str, value: Value| json!({"partition": partition.0, "group": group.0, field: value});
    match delta {
        LedgerDelta::Operation(operation) => {
            ("operation", Value::Object(record(&state.operation_view(operation))))
        }
        LedgerDelta::Alike(operations) => {
            let records =
                operations.iter().map(|operation| Value::Object(record(&state.operation_view(operation))));
            ("operations", records.collect())
        }
        LedgerDelta::Forgotten(id) => ("forgotten", json!({"id": id.text()})),
        LedgerDelta::Contract(def) => (
            "contract",
            json!({
                "group": def.group.0,
                "version": def.version,
                "changed": wire_time(def.changed),
                "contract": contract(&def.contract),
            }),
        ),
        LedgerDelta::ContractDeleted(group) => ("contractDeleted", json!({"group": group.0})),
        LedgerDelta::Passed { partition, group, next, .. } => {
            ("passed", place(partition, group, "next", next.0.into()))
        }
        LedgerDelta::LeaseEnded { partition, group, lease, .. } => {
            ("leaseEnded", place(partition, group, "lease", lease.text().into()))
        }
        LedgerDelta::LeaseUse(lease) => {
            ("leaseUse", json!({"lease": lease.lease.text(), "extensions": lease.extensions}))
        }
        LedgerDelta::Floor { partition, group, offset } => {
            ("floor", place(partition, group, "offset", offset.0.into()))
        }
    }
}

/// Whether a record names an operation.
pub(crate) fn names(delta: &Delta<'_>, id: OperationId) -> bool {
    match delta {
        Delta::Ledger(LedgerDelta::Forgotten(forgotten)) => *forgotten == id,
        Delta::Ledger(delta) => delta.operations().iter().any(|operation| operation.id == id),
        _ => false,
    }
}
