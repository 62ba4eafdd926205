//! Changes policies and queues together. A request for one policy is a batch of one.

use serde::Serialize;
use serde_json::value::RawValue;

#[cfg(test)]
use super::ConfigureRequest;
use super::changes::{ValueChange, changes};
use super::effect::{Effect, QueueEffect};
#[cfg(test)]
use super::policies::PolicyRequest;
use super::policies::{DOCUMENT_BYTES, Policy};
use super::read;
use super::warnings::warnings;
use crate::broker::policies::change::{ChangePolicies, POLICIES_MAX};
use crate::broker::policies::partition_quotas::CheckPartitionQuotas;
use crate::broker::protocol::Configure;
use crate::broker::protocol::settings::PolicyPatch;
use crate::format::attribute::policy_definition::PolicyDefinition;
use crate::service::error::clip;
use crate::service::inflight::account::{charge, temporarily};
use crate::service::json::schema::to_value;
use crate::service::json::{Items, Members, envelope, parse};
use crate::service::{Error, Service};
use crate::sorted::SortedMap;

/// The storage thread changes the queues of a batch in one step.
const QUEUES_MAX: usize = 10_000;
/// The memory for the request, plan and effect of one queue.
const QUEUE_BYTES: usize = 8 << 10;

envelope!(
    /// Changes that take effect together.
    strict ConfigureBatchRequest {
        /// Policies by name. Null deletes one, and policies that are not listed stay.
        "policies" policies: Option<Members<'a>> as Option<SortedMap<String, Option<PolicyRequest<'a>>>>,
        /// Configure requests, decided under the new policies. A queue that does not exist is previewed, not created.
        "queues" queues: Option<Items<&'a RawValue>> as Option<Vec<ConfigureRequest<'a>>> => {"maxItems": QUEUES_MAX},
    }
);

/// The change of one policy.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PolicyChange {
    pub(crate) existed: bool,
    pub(crate) changes: Vec<ValueChange>,
    warnings: Vec<String>,
}

/// The result of a batch of changes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct BatchConfigured {
    pub(crate) policies: SortedMap<String, PolicyChange>,
    /// Sorted by name.
    pub(crate) queues: Vec<QueueEffect>,
    #[serde(flatten)]
    effect: Effect,
}

impl Service {
    pub(crate) async fn configure_batch(
        &self,
        document: &[u8],
        is_dry_run: bool,
    ) -> Result<BatchConfigured, Error> {
        self.handle()?;
        let limits = &self.config.limits;
        let body: ConfigureBatchRequest<'_> = parse(document, limits.json_depth, "batch")?;
        let Members(given_policies) = body.policies.flatten().unwrap_or_default();
        let given_queues = body.queues.flatten().map_or_else(Vec::new, |Items(queues)| queues);
        if given_policies.len() > 2 * POLICIES_MAX || given_queues.len() > QUEUES_MAX {
            return Err(Error::bad_request(format!(
                "at most {} policies and {QUEUES_MAX} queues can change together; change some queues separately",
                2 * POLICIES_MAX
            )));
        }
        charge(given_policies.len() * DOCUMENT_BYTES + given_queues.len() * QUEUE_BYTES)?;
        let (mut policies, mut queues) = (SortedMap::new(), SortedMap::new());
        for (name, raw) in &given_policies {
            let (name, text) = (name.as_str(), raw.get());
            let policy = (text != "null").then(|| self.read_policy(name, text.as_bytes())).transpose();
            let place = || format!(" (in policies.{:?})", clip(name, 100));
            policies.insert(name.to_owned(), policy.map_err(|error| error.followed_by(&place()))?);
        }
        for (index, raw) in given_queues.iter().enumerate() {
            let change = temporarily(|| read(raw.get().as_bytes(), limits))?;
            let change = change.map_err(|error| error.followed_by(&format!(" (in queues[{index}])")))?;
            if let Some((Configure { queue, .. }, _)) = queues.insert(change.0.queue.clone(), change) {
                return Err(Error::bad_request(format!("queues lists {queue:?} twice; combine its options")));
            }
        }
        self.change_policies(policies, queues, is_dry_run).await
    }

    /// Sets the policy that a JSON document describes.
    pub(crate) async fn put_policy(
        &self,
        name: String,
        document: &[u8],
        is_dry_run: bool,
    ) -> Result<(Policy, (PolicyChange, Effect)), Error> {
        self.handle()?;
        let policy = self.read_policy(&name, document)?;
        Ok((Policy::from(&policy), self.change_policy(name, Some(policy), is_dry_run).await?))
    }

    /// `None` deletes the policy.
    pub(crate) async fn change_policy(
        &self,
        name: String,
        policy: Option<PolicyDefinition>,
        is_dry_run: bool,
    ) -> Result<(PolicyChange, Effect), Error> {
        let BatchConfigured { policies, mut effect, .. } =
            self.change_policies([(name, policy)].into(), SortedMap::new(), is_dry_run).await?;
        let mut change = policies.into_values().next().unwrap_or_default();
        effect.warnings.append(&mut change.warnings);
        Ok((change, effect))
    }

    async fn change_policies(
        &self,
        policies: SortedMap<String, Option<PolicyDefinition>>,
        queues: SortedMap<String, (Configure, PolicyPatch)>,
        is_dry_run: bool,
    ) -> Result<BatchConfigured, Error> {
        let were_encrypted: Vec<bool> = queues.keys().map(|queue| self.encrypts(queue)).collect();
        let mut done = self.run(ChangePolicies::new(policies.clone(), queues, is_dry_run)).await?;
        let forecast =
            if is_dry_run { Some(self.forecast(std::mem::take(&mut done.limited)).await) } else { None };
        let mut effect = Effect::new(&done, forecast.as_ref());
        let counts =
            done.queues.iter().map(|(name, change)| (name.clone(), change.after.1.dispatch.auto_partitions));
        let check = CheckPartitionQuotas::new(policies.clone(), counts.collect());
        effect.warnings.extend(self.run(check).await?);
        let mut queues = Vec::with_capacity(done.queues.len());
        for ((queue, change), was_encrypted) in done.queues.into_iter().zip(were_encrypted) {
            let configured = self.with_warnings(queue, change, was_encrypted, false).await?;
            queues.push(QueueEffect::new(&configured, forecast.as_ref()));
        }
        let policies = policies.into_iter().map(|(name, after)| {
            let before = done.before.get(&name);
            let [from, to] = [before, after.as_ref()].map(|policy| to_value(&policy.map(Policy::from)));
            let forced = after.map(|policy| policy.forced.with_implied().values);
            let warnings =
                forced.map(|it| warnings(&it.base, &it.extensions, self.keys())).unwrap_or_default();
            (name, PolicyChange { existed: before.is_some(), changes: changes(&from, &to), warnings })
        });
        Ok(BatchConfigured { policies: policies.collect(), queues, effect })
    }
}
