//! Starts a worker: registers its consumer group, and creates, compares or updates the contract of its effect.

pub(crate) use comb_broker::delivery::WorkerGroup;
use comb_broker::delivery::{Predecessor, RegisterWorker, WorkerAction, WorkerOutcome};
use comb_broker::operation::UNUSABLE_RESULT_PATTERN;
pub(crate) use comb_broker::protocol::Registration;
use comb_storage::format::contract::Contract;
use comb_storage::format::delta::StartPolicy;
use comb_storage::types::QUEUE_MODE_GROUP;
use serde::Serialize;
use serde_json::Value;

use super::evidence::contract;
use super::evidence::contracts::{ContractQuery, refused};
use super::evidence::declaration::{Declaration, EffectTimes, advise, complete, mismatch};
use super::names::check_names;
use super::{Error, ErrorKind, Service};

/// How often a start is tried while other requests change the contract.
const TRIES_MAX: usize = 8;

/// The contract under which an effect runs.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct EffectTerms {
    /// All fields, including those that have their default.
    #[cfg_attr(test, schemars(with = "contract::ContractDocument"))]
    contract: Value,
    version: u32,
    #[serde(flatten)]
    times: EffectTimes,
    /// Whether the caller may decide the outcomes of the group's operations.
    may_reconcile: bool,
    /// The daemon rejects a result id in which this regular expression matches, ignoring case.
    unusable_result_pattern: &'static str,
}

pub(crate) struct StartedWorker {
    pub(crate) start: StartPolicy,
    pub(crate) registration: Registration,
    pub(crate) effect: Option<EffectTerms>,
}

impl Service {
    /// Returns the stored start of a worker's group, and why the worker must state one. Stores nothing.
    pub(crate) async fn preview_worker(
        &self,
        worker: &WorkerGroup,
    ) -> Result<(Option<StartPolicy>, Option<String>), Error> {
        check_names(&worker.queue, "", &worker.group, self.config.limits.name_bytes)?;
        Ok(match self.run(RegisterWorker::new(worker.clone(), WorkerAction::Read)).await? {
            WorkerOutcome::Start(start) => (start, None),
            WorkerOutcome::StartRequired(other) => (None, Some(start_required(worker, &other))),
            _ => return Err(Error::internal("a dry run has registered a group")),
        })
    }

    /// Registers a worker. `before_storing` gets the contract before the request tries to create or change it.
    pub(crate) async fn start_worker<E: From<Error>>(
        &self,
        worker: &WorkerGroup,
        effect: Option<&Declaration>,
        before_storing: impl Fn(&Value) -> Result<(), E>,
    ) -> Result<StartedWorker, E> {
        check_names(&worker.queue, "", &worker.group, self.config.limits.name_bytes)?;
        for _ in 0..TRIES_MAX {
            if let Some(started) = self.try_start(worker, effect, &before_storing).await? {
                return Ok(started);
            }
        }
        Err(Error::overloaded("other requests keep changing the group's contract; repeat the request".into())
            .into())
    }

    /// Returns `None` if the contract has changed since it was read.
    async fn try_start<E: From<Error>>(
        &self,
        worker: &WorkerGroup,
        effect: Option<&Declaration>,
        before_storing: &impl Fn(&Value) -> Result<(), E>,
    ) -> Result<Option<StartedWorker>, E> {
        let WorkerGroup { queue, group, .. } = worker;
        let query = ContractQuery { queue: Some(queue.clone()), group: Some(group.clone()) };
        let current = self.contracts(query).await?.pop();
        let stored = current.as_ref().map(|view| &*view.contract);
        let plan = match (effect, stored) {
            (Some(effect), _) => Some((effect, self.plan(effect, stored)?)),
            (None, None) => None,
            (None, Some(_)) => {
                return Err(mismatch(format!(
                    "the group {group:?} in {queue:?} has a contract, so a consumer cannot complete its messages; register \
                     an effect, use another group, or end the contract with `combctl contracts delete`"
                ))
                .into());
            }
        };
        let change = plan.as_ref().map(|(_, (contract, _))| contract).filter(|it| Some(*it) != stored);
        if let Some(contract) = change {
            let document = contract::show(contract);
            before_storing(&document)?;
            if let Some(stored) = stored {
                self.check_reconciler(&stored.reconciler).map_err(|error| with_remedy(error, &document))?;
            }
        }
        let seen = current.as_ref().map(|view| view.changed);
        let has_default_order =
            stored.is_none() && effect.is_some_and(|it| !it.states("/indeterminate/order"));
        let action =
            WorkerAction::Register { seen, contract: change.cloned().map(Box::new), has_default_order };
        let invalid = |error: Error| match effect {
            Some(effect) if error.kind() == ErrorKind::Unprocessable => effect.invalid(&error),
            _ => error,
        };
        let (start, registration, stored) =
            match self.run(RegisterWorker::new(worker.clone(), action)).await.map_err(invalid)? {
                WorkerOutcome::Registered { start, registration, stored } => (start, registration, stored),
                WorkerOutcome::StartRequired(other) => {
                    return Err(Error::conflict("start_required", start_required(worker, &other)).into());
                }
                WorkerOutcome::Refused(refusal) => return Err(invalid(refused(refusal)).into()),
                WorkerOutcome::Outdated | WorkerOutcome::Start(_) => return Ok(None),
            };
        if let Some((view, consequences)) = stored.as_deref() {
            let start = worker.start.unwrap_or_default();
            let warnings = self.contract_warnings(view, consequences.changes_provider_keys, start).await;
            warnings.iter().for_each(|text| advise(text));
        }
        let view = stored.map(|stored| stored.0).or(current);
        let effect = plan.zip(view).map(|((effect, (_, times)), view)| {
            effect.advise_on(&view.contract);
            EffectTerms {
                contract: complete(&view.contract),
                version: view.version,
                times,
                may_reconcile: self.may_reconcile(&view.contract),
                unusable_result_pattern: UNUSABLE_RESULT_PATTERN,
            }
        });
        Ok(Some(StartedWorker { start, registration, effect }))
    }

    fn may_reconcile(&self, contract: &Contract) -> bool {
        self.check_reconciler(&contract.reconciler).is_ok()
    }

    /// The contract under which an effect will run, if it can.
    fn plan(
        &self,
        effect: &Declaration,
        stored: Option<&Contract>,
    ) -> Result<(Contract, EffectTimes), Error> {
        let mut contract = match stored {
            Some(stored) if !effect.update => stored.clone(),
            _ => effect.applied_to(stored)?,
        };
        // Each attempt records its window, so a longer one is no reason to reject a worker that may not change the contract.
        if let Some(stored) =
            stored.filter(|it| !self.may_reconcile(it) && !effect.states("/attemptMaxSeconds"))
        {
            contract.attempt_max_seconds = stored.attempt_max_seconds;
        }
        let times = effect.check(&contract)?;
        if effect.lookup && !self.may_reconcile(&contract) {
            let owner = &contract.reconciler;
            let owner = if owner.is_empty() { String::new() } else { format!(" --owner {owner:?}") };
            return Err(mismatch(format!(
                "a lookup needs a token that may reconcile; use `combctl token --reconcile{owner}`"
            )));
        }
        Ok((contract, times))
    }
}

/// Adds the contract that somebody with the permission would have to store.
fn with_remedy(error: Error, document: &Value) -> Error {
    let cause = error.details().find(|(key, _)| *key == "detail").and_then(|(_, it)| it.as_str());
    let detail =
        format!("{}; or have an administrator store this contract: {document}", cause.unwrap_or_default());
    error.without("detail").with("detail", detail)
}

fn label(group: &str) -> String {
    if group == QUEUE_MODE_GROUP { "the default group".to_owned() } else { format!("the group {group:?}") }
}

fn start_required(WorkerGroup { queue, group, .. }: &WorkerGroup, other: &Predecessor) -> String {
    let (new, old) = (label(group), label(&other.name));
    let history = match other.is_deleted {
        true => format!("may repeat the effects of {old}, which had a contract and was deleted"),
        false => format!("would handle the messages again that {old} has finished"),
    };
    let choices = match group == QUEUE_MODE_GROUP {
        true => "Set start to \"all\" to handle them, or name a group",
        false => "Set start to \"all\" to handle them, or to \"new\" to skip the existing messages",
    };
    let rename = match group == QUEUE_MODE_GROUP || *other.name == *QUEUE_MODE_GROUP {
        true => "; that does not work for the default group, so let the old workers finish the queue first",
        false => "",
    };
    format!(
        "{new} is new in {queue:?}, and {history}. {choices}. To continue where an existing group is, run `combctl groups \
         rename` before you deploy{rename}"
    )
}
