//! Contracts, operations and evidence steps.
//!
//! Steps are built in their JSON form and validated by the parser that the HTTP routes use.

use std::time::Duration;

use comb_broker::protocol::{ContractQuery, ContractView};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{Comb, Message, seconds};
use crate::service::Error;
use crate::service::evidence::admission::Told;
use crate::service::evidence::lookup::{Links, Lookup};
use crate::service::evidence::record::full_record;
use crate::service::evidence::statement::full_statement;
use crate::service::json::parse;
use crate::service::json::schema::{to_map, to_value};

/// What a consumer group must prove before its acks are accepted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Contract {
    /// Increases with each change.
    pub version: u32,
    /// Every field, in the form that [`Comb::put_contract`] accepts.
    pub terms: Value,
    /// One sentence for each risk that the contract leaves open.
    pub gaps: Vec<String>,
    /// The number of operations that are not settled.
    pub open_operations: u64,
    /// Consequences of [`Comb::put_contract`] that may not be intended.
    pub warnings: Vec<String>,
}

/// A snapshot of one intended effect, such as a charge, however often its message is delivered.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Operation {
    /// The operation's UUID.
    pub id: String,
    /// One of the states in `docs/features/EVIDENCE.md`, such as `reserved` or `effect_confirmed`.
    pub state: String,
    /// The idempotency key to send to the provider.
    pub provider_key: String,
    /// Increases with each new owner.
    pub fence: u64,
    /// Present if the caller took ownership.
    pub owner_token: Option<String>,
    /// After [`Step::attempt`], the deadline for calling the provider, in RFC 3339 format.
    pub call_before: Option<String>,
    /// The operation as a JSON object, with the field names of the HTTP API.
    pub record: Value,
}

impl Operation {
    fn new(record: impl Serialize) -> Operation {
        let record = to_map(&record);
        let text = |key| record.get(key).and_then(Value::as_str).map(str::to_owned);
        Operation {
            id: text("id").unwrap_or_default(),
            state: text("state").unwrap_or_default(),
            provider_key: text("providerKey").unwrap_or_default(),
            fence: record.get("fence").and_then(Value::as_u64).unwrap_or_default(),
            owner_token: text("ownerToken"),
            call_before: text("callBefore"),
            record: record.into(),
        }
    }

    pub(super) fn delivered(told: &Told) -> Operation {
        let mut json = Vec::new();
        told.put(&mut json);
        Operation::new(
            serde_json::from_slice::<Value>(&json).expect("an operation is rendered as a JSON object"),
        )
    }

    pub(super) fn ownership(&self) -> [(String, Value); 2] {
        [("ownerToken".to_owned(), self.owner_token.clone().into()), ("fence".to_owned(), self.fence.into())]
    }
}

/// Proof that an effect happened.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Evidence(pub(super) Map<String, Value>);

impl Evidence {
    /// Evidence with the provider's id of the result, such as a charge id.
    pub fn new(result_id: &str) -> Evidence {
        Evidence::default().with("resultId", result_id)
    }

    /// Names the system that reported the result.
    pub fn source(self, source: &str) -> Evidence {
        self.with("source", source)
    }

    /// Sets the time at which the result was observed, in RFC 3339 format.
    pub fn observed_at(self, time: &str) -> Evidence {
        self.with("observedAt", time)
    }

    fn with(mut self, key: &str, text: &str) -> Evidence {
        self.0.insert(key.to_owned(), text.into());
        self
    }
}

/// A change to an [`Operation`], for [`Comb::step`] or a transaction.
///
/// Steps carry the fence of the snapshot that they are built from, so the ledger can detect a former owner or an outdated decision.
#[derive(Clone, Debug)]
#[must_use]
pub struct Step {
    name: String,
    operation: String,
    fields: Map<String, Value>,
}

impl Step {
    /// Takes ownership of a leased message's operation.
    pub fn reserve(message: &Message) -> Step {
        let id = message.operation.as_ref().map_or("", |operation| &operation.id);
        Step::named("reserve", id).field("leaseId", message.receipt.lease.text())
    }

    /// Takes ownership of work that was handed off, without its message.
    pub fn claim(operation_id: &str, duration: Duration) -> Step {
        Step::named("claim", operation_id).field("seconds", seconds(duration))
    }

    /// Records that the data needed to resume is durable elsewhere.
    pub fn handoff(operation: &Operation, reference: &str) -> Step {
        Step::as_owner("handoff", operation).field("reference", reference)
    }

    /// Announces a provider call. Make the call only after this step succeeds.
    pub fn attempt(operation: &Operation, attempt_id: &str) -> Step {
        Step::as_owner("attempt", operation).field("attemptId", attempt_id)
    }

    /// Records that the effect happened.
    pub fn confirm(operation: &Operation, evidence: Evidence) -> Step {
        Step::as_owner("confirm", operation).fields(evidence.0)
    }

    /// Records that the attempt had no effect.
    pub fn deny(operation: &Operation, attempt_id: &str, reason: &str) -> Step {
        Step::as_owner("deny", operation).field("attemptId", attempt_id).field("reason", reason)
    }

    /// Records that the attempt's outcome is unknown. No further attempt is allowed until it is reconciled.
    pub fn unknown(operation: &Operation, attempt_id: &str, reason: &str) -> Step {
        Step::as_owner("unknown", operation).field("attemptId", attempt_id).field("reason", reason)
    }

    /// Resolves an unknown outcome: the effect happened.
    pub fn reconcile_happened(operation: &Operation, by: &str, evidence: Evidence) -> Step {
        Step::decision("reconcile", operation)
            .field("outcome", "happened")
            .field("reconciler", by)
            .fields(evidence.0)
    }

    /// Resolves an unknown outcome: the effect did not happen, so it may be attempted again.
    pub fn reconcile_did_not_happen(operation: &Operation, by: &str, reason: &str) -> Step {
        Step::decision("reconcile", operation)
            .field("outcome", "did_not_happen")
            .field("reconciler", by)
            .field("reason", reason)
    }

    /// Abandons the operation.
    pub fn terminate(operation: &Operation, by: &str, reason: &str) -> Step {
        Step::decision("terminate", operation).field("by", by).field("reason", reason)
    }

    /// Allows another attempt at a terminated operation.
    pub fn reopen(operation: &Operation, by: &str, reason: &str) -> Step {
        Step::decision("reopen", operation).field("by", by).field("reason", reason)
    }

    /// Reports that slow work is advancing, which allows a lease extension under `lease.requireProgress`.
    pub fn heartbeat(operation: &Operation, progress: &str) -> Step {
        Step::as_owner("heartbeat", operation).field("progress", progress)
    }

    /// Records the compensation of a terminal failure or a double effect.
    pub fn compensate(operation: &Operation, by: &str, evidence: Evidence) -> Step {
        Step::named("compensate", &operation.id).field("by", by).fields(evidence.0)
    }

    /// Records that the application has stored the confirmed result.
    pub fn commit(operation: &Operation) -> Step {
        let result = operation.record.pointer("/evidence/resultId").cloned();
        Step::named("commit", &operation.id).field("resultId", result)
    }

    /// Like [`Step::deny`], but does not count against the failure budget. `attempt_id` is `None` if no attempt is open.
    pub fn postpone(operation: &Operation, attempt_id: Option<&str>, reason: &str) -> Step {
        Step::as_owner("postpone", operation).field("attemptId", attempt_id).field("reason", reason)
    }

    /// Claims the lookup of an unknown outcome, so that no other worker queries the provider meanwhile.
    pub fn lookup(operation: &Operation, lookup_id: &str, duration: Duration) -> Step {
        Step::named("lookup", &operation.id).field("lookupId", lookup_id).field("seconds", seconds(duration))
    }

    /// Records a result that a lookup found, in any state. A second result makes the verdict `double_effect`.
    pub fn found(operation: &Operation, by: &str, evidence: Evidence) -> Step {
        Step::named("found", &operation.id).field("reconciler", by).fields(evidence.0)
    }

    /// Any step in `docs/features/EVIDENCE.md`, without fields.
    pub fn named(name: &str, operation_id: &str) -> Step {
        Step { name: name.to_owned(), operation: operation_id.to_owned(), fields: Map::new() }
    }

    /// Sets a field by its name in the HTTP API.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Step {
        self.fields([(name.to_owned(), value.into())])
    }

    fn fields(mut self, fields: impl IntoIterator<Item = (String, Value)>) -> Step {
        self.fields.extend(fields);
        self
    }

    fn as_owner(name: &str, operation: &Operation) -> Step {
        Step::named(name, &operation.id).fields(operation.ownership())
    }

    /// A step that applies only to the attempt and the fence that the caller has seen.
    fn decision(name: &str, operation: &Operation) -> Step {
        let attempt = operation.record.pointer("/attempt/id").cloned();
        Step::named(name, &operation.id).field("fence", operation.fence).field("attemptId", attempt)
    }

    pub(super) fn to_list_item(&self) -> Value {
        self.clone().field("operationId", &*self.operation).field("step", &*self.name).fields.into()
    }

    /// The operation after this step. It keeps the caller's token while the fence is unchanged, so that steps can be chained.
    pub(super) fn result(&self, record: impl Serialize) -> Operation {
        let mut record = to_map(&record);
        if let Some(token) = self.fields.get("ownerToken")
            && record.get("fence") == self.fields.get("fence")
        {
            record.entry("ownerToken").or_insert_with(|| token.clone());
        }
        Operation::new(record)
    }
}

impl Comb {
    fn described(&self, view: &ContractView, warnings: Vec<String>) -> Result<Contract, Error> {
        let terms = crate::service::evidence::contract::terms(&view.contract);
        let gaps = self.service.contract_gaps(view).into_iter().map(|gap| gap.detail).collect();
        Ok(Contract {
            version: view.version,
            terms: to_value(&terms),
            gaps,
            open_operations: view.open,
            warnings,
        })
    }

    /// Creates or replaces a consumer group's contract. `docs/reference/routes/contracts.md` lists the fields of `terms`.
    ///
    /// # Errors
    /// A field is unknown or invalid, or the contract conflicts with the queue's options or with open operations.
    pub fn put_contract(&self, queue: &str, group: &str, terms: Value) -> Result<Contract, Error> {
        if queue.is_empty() || group.is_empty() {
            return Err(Error::bad_request("the name of the queue or consumer group is empty"));
        }
        let terms = terms.to_string();
        let put = self.service.put_contract(queue.to_owned(), group.to_owned(), terms.as_bytes());
        let (view, warnings) = self.executor.run(put)?;
        self.described(&view, warnings)
    }

    /// Reads a consumer group's contract.
    ///
    /// # Errors
    /// `not_found` if it has none.
    pub fn contract(&self, queue: &str, group: &str) -> Result<Contract, Error> {
        self.described(
            &self.executor.run(self.service.contract(queue.to_owned(), group.to_owned()))?,
            Vec::new(),
        )
    }

    /// Ends a contract, and returns whether it existed.
    ///
    /// # Errors
    /// It has open operations.
    pub fn delete_contract(&self, queue: &str, group: &str) -> Result<bool, Error> {
        self.executor.run(self.service.delete_contract(queue.to_owned(), group.to_owned()))
    }

    /// Takes an evidence step, and returns the updated operation.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::service::ErrorKind::Conflict) if the operation's state or owner does not allow the step. A reported
    /// result may still have been recorded; the error's `operation` detail has the current record.
    pub fn step(&self, step: Step) -> Result<Operation, Error> {
        let fields = Value::Object(step.fields.clone()).to_string();
        let asked = parse(fields.as_bytes(), self.service.config.limits.json_depth, &step.name)?;
        Ok(step.result(self.executor.run(self.service.step(&step.operation, &step.name, &asked))?))
    }

    /// Reads an operation.
    ///
    /// # Errors
    /// `no_such_operation` if it never existed or has expired.
    pub fn operation(&self, id: &str) -> Result<Operation, Error> {
        Ok(Operation::new(full_record(&self.executor.run(self.service.operation_report(id))?)))
    }

    /// Finds the operations of a key under all contracts, including settled ones. `"4711"` matches the string and the number.
    ///
    /// # Errors
    /// Storage is unavailable. An unknown key returns an empty list.
    pub fn operations_by_key(&self, key: &str) -> Result<Vec<Operation>, Error> {
        self.find_operations(Lookup::Key(key))
    }

    /// Finds the operations of a transaction id. If the key is a payload field, the message must still be retained.
    ///
    /// # Errors
    /// See [`Comb::operations_by_key`].
    pub fn operations_by_transaction_id(&self, id: &str) -> Result<Vec<Operation>, Error> {
        self.find_operations(Lookup::TransactionId(id))
    }

    fn find_operations(&self, lookup: Lookup<'_>) -> Result<Vec<Operation>, Error> {
        let found = self.executor.run(self.service.find_operations(lookup, ContractQuery::default()))?;
        let records = self.executor.run(self.service.records(found.operations, Links::Messages))?;
        Ok(records.into_iter().map(Operation::new).collect())
    }

    /// An operation's completion statement: a JSON object with `complete`, `statement`, `missing` and `fields`.
    ///
    /// # Errors
    /// See [`Comb::operation`].
    pub fn statement(&self, id: &str) -> Result<Value, Error> {
        Ok(full_statement(&self.executor.run(self.service.operation_report(id))?))
    }
}

/// Replays a dead letter to a queue and partition. Returns whether that has stored a message, or `None` if there is no such
/// dead letter.
///
/// # Errors
/// The dead letter cannot be read or stored.
pub fn replay_letter(
    comb: &Comb,
    id: u128,
    (queue, partition): (&str, &str),
    is_for_one_group: bool,
) -> Result<Option<bool>, Error> {
    use crate::service::dead_letters::{
        Destination, LetterFilter, ReplayScope, Replayed, prepare, replay_one,
    };
    let filter = LetterFilter { id: Some(comb_storage::types::DeadLetterId(id)), ..LetterFilter::default() };
    let found = comb.executor.run(comb.service.dead_letters(filter, 1, 0))?;
    let Some(row) = found.rows.first() else { return Ok(None) };
    let scope = if is_for_one_group { ReplayScope::Group } else { ReplayScope::Queue };
    let destination = Destination {
        queue: Some(queue.to_owned()),
        partition: Some(partition.to_owned()),
        scope: Some(scope),
    };
    let prepared = comb.executor.run(prepare(&comb.service, row, &destination))?;
    Ok(match comb.executor.run(replay_one(&comb.service, prepared.replay, scope))? {
        Replayed::Gone => None,
        replayed => Some(matches!(replayed, Replayed::Moved(_))),
    })
}
