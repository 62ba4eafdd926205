//! Creates, finds and ends contracts.

use comb_broker::delivery::{Consequences, PutContract};
use comb_broker::evidence::{DeleteContract, Versions};
pub(crate) use comb_broker::protocol::{ContractQuery, ContractView};
use comb_broker::protocol::{ContractRefusal, StartRequest};
use comb_broker::shards::CheckContract;
pub(crate) use comb_broker::state::RetainedVersion;

use super::contract;
use super::model::{ContractGap, VersionedContract};
use crate::service::names::check_names;
use crate::service::{Error, Service};

impl Service {
    /// Gives a consumer group the contract that a JSON document describes. Returns it with warnings, which are also logged.
    pub(crate) async fn put_contract(
        &self,
        queue: String,
        group: String,
        document: &[u8],
    ) -> Result<(ContractView, Vec<String>), Error> {
        let limits = &self.config.limits;
        check_names(&queue, "", &group, limits.name_bytes)?;
        let (contract, named_start) = contract::read(document, limits.json_depth)?;
        let start = named_start.unwrap_or_default();
        self.check_contract_change(&queue, &group, &contract).await?;
        let task = PutContract { queue, group, contract, start };
        let (view, Consequences { history, changes_provider_keys }) =
            self.run(task).await?.map_err(refused)?;
        let warning = (history > 0).then(|| {
            format!(
                "the group {:?} begins with the history of queue {:?}: it will receive at least {history} retained \
                 message(s), and effects that were caused under another group name will be repeated. If that is not \
                 intended, stop its workers and delete the group; then use `combctl groups rename`, or create the \
                 contract with \"start\": \"new\"",
                view.group, view.queue
            )
        });
        if let Some(text) = &warning {
            tracing::warn!(queue = ?view.queue, group = ?view.group, messages = history, "{text}");
        }
        let further = self.contract_warnings(&view, changes_provider_keys, start).await;
        Ok((view, warning.into_iter().chain(further).collect()))
    }

    /// The warnings about a contract that was just stored: changed provider keys, and what a restore has left in doubt.
    pub(crate) async fn contract_warnings(
        &self,
        view: &ContractView,
        changes_provider_keys: bool,
        start: StartRequest,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        if changes_provider_keys {
            let text = format!(
                "the provider keys of group {:?} have changed, so finished work counts as new: a message that is resent after \
                 the deduplication window, replayed or sought back to causes its effect again. To avoid that, restore \
                 operationKey and operationScope. Make a new backup if you keep the change: after a restore to an earlier time, lookups \
                 miss the effects under one of the two keys",
                view.group
            );
            tracing::warn!(queue = ?view.queue, group = ?view.group, "{text}");
            warnings.push(text);
        }
        warnings.extend(self.warning_after_restore(view, start).await);
        let query =
            ContractQuery { queue: Some(view.queue.to_string()), group: Some(view.group.to_string()) };
        let held = self.lost_interval(query).await.ok().and_then(|mut report| report.groups.pop());
        if let Some(messages @ 1..) = held.map(|held| held.undelivered) {
            warnings.push(format!(
                "up to {messages} message(s) may have been processed in the interval that a restore lost; each is held until a \
                 lookup finds its result, or until you run `combctl contracts release`"
            ));
        }
        warnings
    }

    /// Validates a document, and returns the contract as `put_contract` would store it.
    pub(crate) async fn preview_contract(
        &self,
        queue: &str,
        group: &str,
        document: &[u8],
    ) -> Result<contract::ContractTerms, Error> {
        check_names(queue, "", group, self.config.limits.name_bytes)?;
        let (contract, _) = contract::read(document, self.config.limits.json_depth)?;
        if self.status.shard.membership().is_some() {
            self.run(CheckContract { queue: queue.to_owned(), key_pointer: contract.key.clone() }).await?;
        }
        Ok(contract::terms(&contract))
    }

    pub(crate) async fn contract(&self, queue: String, group: String) -> Result<ContractView, Error> {
        let query = ContractQuery { queue: Some(queue), group: Some(group) };
        let mut found = self.contracts(query).await?;
        found.pop().ok_or_else(|| Error::not_found("this group has no contract"))
    }

    /// The limits of a contract's guarantee.
    pub(crate) fn contract_gaps(&self, view: &ContractView) -> Vec<ContractGap> {
        let gaps = view.gaps.iter().map(|gap| ContractGap { name: gap.name(), detail: gap.to_string() });
        let missing =
            self.missing_fields(view).map(|detail| ContractGap { name: "fingerprint_field_missing", detail });
        gaps.chain(missing).collect()
    }

    /// The newest retained version that has this number.
    pub(crate) async fn contract_version(
        &self,
        queue: String,
        group: String,
        number: u64,
    ) -> Result<VersionedContract, Error> {
        let task = Versions(ContractQuery { queue: Some(queue), group: Some(group) });
        let versions = self.run(task).await?;
        let found = versions.iter().rfind(|version| u64::from(version.def.version) == number);
        found.map(contract::show_version).ok_or_else(|| {
            Error::not_found("this version of the contract never existed or is no longer retained")
        })
    }

    /// Ends a contract, and returns whether it existed.
    pub(crate) async fn delete_contract(&self, queue: String, group: String) -> Result<bool, Error> {
        self.check_override(Some(&queue), Some(&group)).await?;
        self.run(DeleteContract { queue, group }).await?.map_err(refused)
    }

    pub(crate) async fn contracts(&self, query: ContractQuery) -> Result<Vec<ContractView>, Error> {
        self.run(query).await
    }
}

pub(crate) fn refused(refusal: ContractRefusal) -> Error {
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
