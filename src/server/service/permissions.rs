//! Permission checks that need the request body or the ledger. Without a caller, everything is allowed.

use std::sync::Arc;

use comb_broker::auth::{Identity, QueueScope};
use comb_broker::evidence::GoverningContracts;
use comb_broker::protocol::{ContractQuery, ContractView, StepRequest};
use comb_storage::format::contract::Contract;
use comb_storage::types::OperationId;

use super::error::clip;
use super::{Error, Service};

/// The protocol fixes the message, so the cause and the remedy are in `reason` and `detail`.
pub(crate) fn denied(reason: &'static str, detail: String) -> Error {
    Error::forbidden("forbidden", "Insufficient permissions".to_owned())
        .with("reason", reason)
        .with("detail", detail)
}

impl Error {
    pub(super) fn not_reconciler() -> Error {
        let detail = "deciding outcomes, and changing or ending a contract, needs a token with the reconcile claim (combctl token --reconcile)";
        denied("reconcile", detail.to_owned())
    }

    pub(super) fn not_owner(owner: &str) -> Error {
        let detail = format!(
            "the contract's indeterminate.owner is {:?}, which must be the token's sub or one of its owners",
            clip(owner, 200)
        );
        denied("owner", detail)
    }
}

/// Rejects a queue name outside the caller's scope, whether or not the queue exists.
pub(crate) fn check_queue(caller: Option<&Arc<Identity>>, queue: &str) -> Result<(), Error> {
    match caller.and_then(|caller| caller.scope()) {
        Some(scope) if !scope.contains(queue) => {
            Err(denied("scope", format!("the token's queues claim does not include {:?}", clip(queue, 200))))
        }
        _ => Ok(()),
    }
}

impl Service {
    /// `None` allows all queues.
    pub(crate) fn scope(&self) -> Option<&QueueScope> {
        self.caller()?.scope()
    }

    pub(crate) fn check_queue(&self, queue: &str) -> Result<(), Error> {
        check_queue(self.caller(), queue)
    }

    /// Requires the reconcile permission, and that the caller acts for `owner` unless that is empty.
    pub(crate) fn check_reconciler(&self, owner: &str) -> Result<(), Error> {
        let Some(caller) = self.caller() else { return Ok(()) };
        if !caller.reconcile {
            return Err(Error::not_reconciler());
        }
        if caller.may_decide(owner) { Ok(()) } else { Err(Error::not_owner(owner)) }
    }

    /// Checks that the caller may take the decisions among these steps. An unknown id is replaced by one that never exists,
    /// so that the decision cannot apply to an operation that is created after this check.
    pub(crate) async fn check_decisions(&self, steps: &mut [StepRequest]) -> Result<(), Error> {
        let decisions = steps.iter_mut().filter(|step| step.step.kind().needs_reconciler());
        let operations: Vec<_> = decisions.map(|step| &mut step.operation).collect();
        if self.caller().is_none() || operations.is_empty() {
            return Ok(());
        }
        self.check_reconciler("")?;
        let task = GoverningContracts::new(operations.iter().map(|id| **id).collect());
        let contracts = Box::pin(self.run(task)).await?;
        for (id, contract) in operations.into_iter().zip(contracts) {
            match contract {
                Some(contract) => self.check_reconciler(&contract.reconciler)?,
                None => *id = OperationId(0),
            }
        }
        Ok(())
    }

    /// Checks that the caller may end the matching contracts, or give up their operations.
    pub(crate) async fn check_override(&self, queue: Option<&str>, group: Option<&str>) -> Result<(), Error> {
        self.guarded_contracts(queue, group)
            .await?
            .iter()
            .try_for_each(|view| self.check_reconciler(&view.contract.reconciler))
    }

    /// Checks that the caller may put this contract. Creating or repeating one needs no permission.
    pub(crate) async fn check_contract_change(
        &self,
        queue: &str,
        group: &str,
        new: &Contract,
    ) -> Result<(), Error> {
        let Some(current) = self.guarded_contracts(Some(queue), Some(group)).await?.pop() else {
            return Ok(());
        };
        if *current.contract == *new { Ok(()) } else { self.check_reconciler(&current.contract.reconciler) }
    }

    async fn guarded_contracts(
        &self,
        queue: Option<&str>,
        group: Option<&str>,
    ) -> Result<Vec<ContractView>, Error> {
        if self.caller().is_none() {
            return Ok(Vec::new());
        }
        let query = ContractQuery { queue: queue.map(str::to_owned), group: group.map(str::to_owned) };
        self.run(query).await
    }
}
