//! Calls about contracts and operations.

use super::Handle;
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::evidence::{
    Admit, Admitted, ContractQuery, ContractRefusal, ContractView, DifferingPush, OperationPage,
    OperationQuery, OperationView, StepRequest, StepVerdict,
};
use crate::broker::runtime::pairs;
use crate::format::contract::Contract;
use crate::types::OperationId;

impl Handle {
    /// Gives a group a contract, or another version of it; queue and group are created if need be.
    ///
    /// # Errors
    /// The outcome is unknown or nothing was done; the error says which.
    pub async fn put_contract(
        &self,
        queue: String,
        group: String,
        contract: Contract,
    ) -> Result<Result<ContractView, ContractRefusal>, BrokerError> {
        let contract = Box::new(contract);
        Ok(self.call(pairs::PutContractRequest { queue, group, contract }).await?.map(|found| *found))
    }

    /// Lists contracts by queue and group.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn contracts(&self, query: ContractQuery) -> Result<Vec<ContractView>, BrokerError> {
        self.call(pairs::ContractsRequest { query }).await
    }

    /// Ends a contract; whether there was one.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn delete_contract(
        &self,
        queue: String,
        group: String,
    ) -> Result<Result<bool, ContractRefusal>, BrokerError> {
        self.call(pairs::DeleteContractRequest { queue, group }).await
    }

    /// Enters what a pop claimed into the ledger; one element per message. `None`: the lease is over, and nothing may be
    /// delivered.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn admit(&self, admit: Admit) -> Result<Option<Vec<Admitted>>, BrokerError> {
        self.call(pairs::AdmitRequest { admit }).await
    }

    /// Takes steps of operations; verdicts per step.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn take_steps(&self, steps: Vec<StepRequest>) -> Result<Vec<StepVerdict>, BrokerError> {
        self.call(pairs::StepsRequest { steps }).await
    }

    /// Finds an operation.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn operation(&self, id: OperationId) -> Result<Option<OperationView>, BrokerError> {
        Ok(self.call(pairs::OperationRequest { id }).await?.map(|found| *found))
    }

    /// Lists operations.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn operations(&self, query: OperationQuery) -> Result<OperationPage, BrokerError> {
        self.call(pairs::OperationsRequest { query }).await
    }

    /// Records pushes that repeated a transaction id with another payload.
    ///
    /// # Errors
    /// As `put_contract`.
    pub async fn note_differing(&self, pushes: Vec<DifferingPush>) -> Result<(), BrokerError> {
        self.call(pairs::DifferingRequest { pushes }).await
    }
}
