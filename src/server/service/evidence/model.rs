//! The response types of contracts and operations. In a record, a value that is not known is absent.

#[cfg(test)]
use comb_broker::operation::Verdict;
#[cfg(test)]
use comb_broker::operation::steps::Standing;
use serde::Serialize;

#[cfg(test)]
use super::contract::ContractDocument;
use super::contract::ContractTerms;
use crate::service::json::schema::Timestamp;

/// The state of an operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(extend("enum" = Standing::ALL.map(Standing::name))))]
pub(crate) struct OperationState(pub(crate) &'static str);

/// What the record proves about the effect.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(extend("enum" = Verdict::ALL.map(Verdict::name))))]
pub(crate) struct OperationVerdict(pub(crate) &'static str);

/// One version of a consumer group's contract.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct VersionedContract {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) version: u32,
    pub(crate) changed_at: Timestamp,
    #[cfg_attr(test, schemars(with = "ContractDocument"))]
    pub(crate) contract: ContractTerms,
}

/// A contract. `gaps` and `openOperations` are absent if a `version` was requested.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ContractResponse {
    #[serde(flatten)]
    pub(crate) version: VersionedContract,
    /// `unbounded_redelivery`: messages never expire, so a seek can redeliver one after its evidence has expired.
    /// `horizon_too_short`: the queue was reconfigured to keep messages longer than their evidence.
    /// `provider_window_too_short`: a message can be redelivered after the provider has forgotten its key.
    /// `fingerprint_field_missing`: no delivered message has had one of `fingerprint.fields`; check its spelling.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gaps: Option<Box<[ContractGap]>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) open_operations: Option<u64>,
    /// A restore left the work since this time in doubt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost_interval_since: Option<Timestamp>,
    /// With `lostIntervalSince`: the operations that wait for a lookup's result or for a release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held_operations: Option<u64>,
    /// With `lostIntervalSince`: at most this many messages and timers will be held when they are delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) undelivered_in_doubt: Option<u64>,
    /// Consequences of a `PUT` that may not be intended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warnings: Option<Box<[String]>>,
}

/// A risk that the contract leaves open.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ContractGap {
    pub(crate) name: &'static str,
    pub(crate) detail: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct EndedContracts<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) contracts_ended: Vec<EndedContract<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<&'static str>,
}

/// A contract that ended because its consumer group or queue was deleted.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct EndedContract<'a> {
    pub(crate) queue: &'a str,
    pub(crate) group: &'a str,
    pub(crate) version: u32,
    #[cfg_attr(test, schemars(with = "ContractDocument"))]
    pub(crate) contract: ContractTerms,
}

/// The operation that a message belongs to in a consumer group.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationLink {
    pub(crate) group: String,
    pub(crate) operation_id: String,
    pub(crate) state: OperationState,
}

/// Evidence of an effect.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct RecordedEvidence {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The report named no source, so the contract's is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source_assumed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) observed_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recorded_at: Option<Timestamp>,
}

/// A message of an operation, and how often it was delivered.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeliveryCount {
    pub(crate) partition_id: String,
    pub(crate) offset: u64,
    pub(crate) count: u32,
}

/// A result that contradicts the record or, with `kind`, a delivery after the ack.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Anomaly {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = ["redelivered_after_ack"])))]
    pub(crate) kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delivery: Option<DeliveryCount>,
    #[serde(flatten)]
    pub(crate) evidence: RecordedEvidence,
}

/// The latest call to the provider.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct LastAttempt {
    pub(crate) id: String,
    pub(crate) fence: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) opened_at: Option<Timestamp>,
    /// The provider may be called until this time. If it is absent, do not call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) call_before: Option<Timestamp>,
}

/// The latest progress report.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LastHeartbeat {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<Timestamp>,
    pub(crate) count: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) progress: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct EventFields {
    pub(crate) event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fence: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attempt_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) observed_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// Who decided, as stated in the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) by: Option<String>,
    /// The authenticated caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<String>,
}

/// An event in the history of an operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HistoryEvent {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<Timestamp>,
    #[serde(flatten)]
    pub(crate) event: EventFields,
}

/// The reversal of a failed or doubled effect.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Compensation {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recorded_at: Option<Timestamp>,
    #[serde(flatten)]
    pub(crate) event: EventFields,
}

/// The hash of the payload fields that the contract names.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct IntentFingerprint {
    pub(crate) version: u32,
    pub(crate) sha256: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Progress {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) handoff: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attempt: Option<LastAttempt>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) evidence: Option<RecordedEvidence>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// The operation is complete only with a local commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_commit_required: Option<bool>,
    /// The step before that commit may have run in an interval that a restore lost. Give what it pushes the header
    /// `comb-in-doubt: step`. A contract holds a message with that header, because the work may have been cancelled;
    /// after a release, only one with a failure step or from after the restore does. The header does not count
    /// towards the limit of 64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) step_in_doubt: Option<bool>,
    /// When a worker or operator reported that the application has stored the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_committed_at: Option<Timestamp>,
    /// Failure acks and expired leases while the local commit was awaited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_commit_failures: Option<u64>,
    /// The operation has failed without an effect, and its failure step is not recorded yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure_step_due: Option<bool>,
    /// When a worker or operator reported that the failure step is done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure_step_at: Option<Timestamp>,
    /// Failure acks and expired leases while the failure step was due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure_step_failures: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationRecord {
    pub(crate) id: String,
    pub(crate) queue: String,
    pub(crate) group: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<String>,
    pub(crate) fingerprint: IntentFingerprint,
    pub(crate) contract_version: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) required_effect: Option<String>,
    pub(crate) state: OperationState,
    pub(crate) verdict: OperationVerdict,
    /// Increases with each change of owner.
    pub(crate) fence: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owned_until: Option<Timestamp>,
    pub(crate) lease_extensions: u32,
    /// The idempotency key to send to the provider.
    pub(crate) provider_key: String,
    pub(crate) attempts: u32,
    pub(crate) failures: u32,
    /// Postponements since the operation was received or reopened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) postponements: Option<u64>,
    /// A call or run at this time may have had an effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unresolved_call_at: Option<Timestamp>,
    /// After this time only an operator can allow another call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) provider_window_ends_at: Option<Timestamp>,
    /// The end of the latest lookup's claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lookup_until: Option<Timestamp>,
    /// A result that a lookup missed may still appear.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recheck: Option<bool>,
    /// A restore holds it until a lookup finds its result, or an operator reconciles or releases it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held: Option<bool>,
    #[serde(flatten)]
    pub(crate) progress: Progress,
    pub(crate) anomalies: Vec<Anomaly>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) schema_version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ack_attempted_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) heartbeat: Option<LastHeartbeat>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) compensations: Vec<Compensation>,
    /// The operation that has the same key and a different fingerprint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) conflicts_with: Option<String>,
    pub(crate) deliveries: Vec<DeliveryCount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acked_without_evidence_at: Option<Timestamp>,
    /// Its message is parked, so it does not block its partition.
    pub(crate) in_lane: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reconciler: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) decided_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) received_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reserved_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) effect_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) settled_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retention_expires_at: Option<Timestamp>,
}

/// The full record of an operation. It links to up to 16 `messages` and 16 `deadLetters`. An operation tracks about
/// 6,900 unacknowledged messages with the default `log.cursor_file_bytes`; further ones are delivered as those are
/// acknowledged. `ackAttemptedAt` is the time of the first `completed` ack, even a rejected one.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationDetail {
    #[serde(flatten)]
    pub(crate) record: OperationRecord,
    /// An opaque value that changes with the state, the attempts, the results and the decisions. Send it with a decision.
    pub(crate) revision: String,
    /// Oldest first. Events are listed oldest first. `by` is the name that the client gave, and `subject` that of its
    /// token. It holds 64 events and 8 KiB of text, with 256 bytes per text; beyond that it keeps the first four and
    /// the newest. Only the latest heartbeat and redelivery are listed.
    pub(crate) history: Vec<HistoryEvent>,
    /// Events dropped from the middle of the history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) history_omitted: Option<u64>,
    /// Parts of the record that are missing or incomplete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_recorded: Vec<&'static str>,
    pub(crate) dead_letters: Vec<DeadLetterLink>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) messages: Option<Box<[MessageLink]>>,
    /// The operation key, while a message is retained. A key from the payload needs `keys=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
}

/// A dead letter of an operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLetterLink {
    pub(crate) id: String,
    pub(crate) partition_id: String,
    pub(crate) offset: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed_at: Option<Timestamp>,
}

/// A retained message of an operation.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageLink {
    pub(crate) partition_id: String,
    pub(crate) partition: String,
    pub(crate) offset: u64,
    pub(crate) transaction_id: String,
    pub(crate) message_id: String,
}

/// An operation after a step.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct StepResponse {
    #[serde(flatten)]
    pub(crate) record: OperationRecord,
    /// The step had a `revision` and recorded nothing, because the operation already had this decision or result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unchanged: Option<bool>,
    /// Returned to a new owner, who sends it with later steps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner_token: Option<String>,
    /// The provider may be called until this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) call_before: Option<Timestamp>,
    /// Returned to a new owner during the lookup period, or if the operation was open at a power cut.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lookup_first: Option<LookupFirst>,
}

/// The effect may have happened in commits that a restore or a power cut lost. Look it up before an attempt or a failure step.
/// Send `found` if the provider has a result. If it has none yet or does not respond, ack `retry` with a delay.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct LookupFirst {
    /// An empty result counts only once this exceeds the provider's timeout and the lag of its lookup.
    pub(crate) seconds_since_restore: u64,
}

/// The result of one of several steps.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct StepResult {
    pub(crate) success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) operation: Option<StepResponse>,
}

/// Whether an operation is complete, and the evidence for it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Statement {
    pub(crate) complete: bool,
    /// `complete` means proven, committed locally if required, and acknowledged. `in_progress` is unsettled or lacks
    /// its local commit. `indeterminate` may have happened, even if it was terminated. `failed` was terminated
    /// without an effect, and `compensated` was then compensated. `double_effect` has several result ids, and a
    /// compensation does not remove it.
    pub(crate) verdict: OperationVerdict,
    pub(crate) statement: String,
    pub(crate) contract: Option<VersionedContract>,
    pub(crate) not_recorded: Option<Vec<&'static str>>,
    /// What is still needed for completion.
    pub(crate) missing: Vec<String>,
    pub(crate) fields: StatementFields,
}

/// The facts that a statement cites.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatementFields {
    pub(crate) operation_id: String,
    pub(crate) state: OperationState,
    pub(crate) contract_version: u32,
    #[cfg_attr(test, schemars(extend("enum" = ["effect_confirmed", "pending_effect"])))]
    pub(crate) commit_boundary: &'static str,
    pub(crate) handoff: Option<String>,
    pub(crate) evidence: Option<RecordedEvidence>,
    /// When the application reported that it has stored the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) local_committed_at: Option<Timestamp>,
    /// When the application reported that it has acted on the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure_step_at: Option<Timestamp>,
    pub(crate) acknowledged_at: Option<Timestamp>,
    pub(crate) ack_attempted_at: Option<Timestamp>,
    pub(crate) schema_version: Option<String>,
    pub(crate) result_ids: Vec<String>,
    pub(crate) compensations: Vec<Compensation>,
    pub(crate) deliveries: Vec<DeliveryCount>,
    pub(crate) anomalies: Vec<RecordedEvidence>,
}
