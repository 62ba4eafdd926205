//! Creates, finds and ends contracts.

use std::time::Duration;

use super::contract;
use super::model::VersionedContract;
use crate::broker::delivery::contracts::PutContract;
use crate::broker::evidence::catalog::Versions;
use crate::broker::protocol::evidence::{ContractQuery, ContractRefusal, ContractView};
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
        let (contract, schema_pointer) = contract::read(document, limits.json_depth)?;
        self.check_contract_change(&queue, &group, (&contract, &schema_pointer)).await?;
        let outcome = match schema_pointer {
            None => self.within(Duration::ZERO, self.handle()?.put_contract(queue, group, contract)).await?,
            Some(schema_pointer) => {
                let task = PutContract { queue, group, contract, schema_pointer };
                self.within(Duration::ZERO, self.handle()?.run(task)).await?
            }
        };
        outcome.map_err(refused)
    }

    pub(crate) async fn contract(&self, queue: String, group: String) -> Result<ContractView, Error> {
        let query = ContractQuery { queue: Some(queue), group: Some(group) };
        let mut found = self.within(Duration::ZERO, self.handle()?.contracts(query)).await?;
        found.pop().ok_or_else(|| Error::not_found("this group has no contract"))
    }

    /// Each contract in the form that `put_contract` accepts.
    pub(crate) async fn contract_documents(
        &self,
        views: &[ContractView],
    ) -> Result<Vec<contract::ContractTerms>, Error> {
        let pointers =
            self.schema_pointers(views.iter().map(|view| (view.ids.0, view.changed)).collect()).await?;
        Ok(views
            .iter()
            .zip(&pointers)
            .map(|(view, pointer)| contract::show_with(&view.contract, pointer))
            .collect())
    }

    /// The newest retained version that has this number.
    pub(crate) async fn contract_version(
        &self,
        queue: String,
        group: String,
        number: u64,
    ) -> Result<VersionedContract, Error> {
        let task = Versions(ContractQuery { queue: Some(queue), group: Some(group) });
        let versions = self.within(Duration::ZERO, self.handle()?.run(task)).await?;
        let found = versions.iter().rfind(|version| u64::from(version.def.version) == number);
        found.map(contract::show_version).ok_or_else(|| {
            Error::not_found("this version of the contract never existed or is no longer retained")
        })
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
