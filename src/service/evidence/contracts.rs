//! Creates, finds and ends contracts.

use std::time::Duration;

use super::contract;
use crate::broker::command::{ContractQuery, ContractRefusal, ContractView};
use crate::service::names::check_names;
use crate::service::{Error, Service};

impl Service {
    /// Gives a consumer group the contract that a JSON document describes.
    pub(crate) async fn put_contract(
        &self,
        queue: String,
        group: String,
        document: &[u8],
    ) -> Result<ContractView, Error> {
        let limits = &self.config.limits;
        check_names(&queue, "", &group, limits.name_bytes)?;
        let contract = contract::read(document, limits.json_depth)?;
        self.check_contract_change(&queue, &group, &contract).await?;
        let outcome =
            self.within(Duration::ZERO, self.handle()?.put_contract(queue, group, contract)).await?;
        outcome.map_err(refused)
    }

    pub(crate) async fn contract(&self, queue: String, group: String) -> Result<ContractView, Error> {
        let query = ContractQuery { queue: Some(queue), group: Some(group) };
        let mut found = self.within(Duration::ZERO, self.handle()?.contracts(query)).await?;
        found.pop().ok_or_else(|| Error::not_found("this group has no contract"))
    }

    /// Ends a contract, and returns whether it existed.
    pub(crate) async fn delete_contract(&self, queue: String, group: String) -> Result<bool, Error> {
        self.check_override(Some(&queue), Some(&group)).await?;
        self.within(Duration::ZERO, self.handle()?.delete_contract(queue, group)).await?.map_err(refused)
    }
}

fn refused(refusal: ContractRefusal) -> Error {
    let text = refusal.to_string();
    match refusal {
        ContractRefusal::HorizonTooShort { horizon_seconds, redelivery_seconds } => {
            Error::unprocessable(refusal.code(), text)
                .with("horizonSeconds", horizon_seconds)
                .with("redeliverySeconds", redelivery_seconds)
        }
        ContractRefusal::OperationsOpen { open } => {
            Error::conflict(refusal.code(), text).with("openOperations", open)
        }
        ContractRefusal::Conflating | ContractRefusal::TooMany { .. } => {
            Error::conflict(refusal.code(), text)
        }
    }
}
