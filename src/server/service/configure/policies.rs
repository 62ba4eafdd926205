//! Policies by queue pattern: their JSON form, validation and changes.
//!
//! Policies and queues are changed together in a batch. A request for one policy is a batch of one.

use std::collections::{BTreeMap, BTreeSet};

use comb_broker::auth::QueueScope;
use comb_broker::config::parse::size;
use comb_broker::policies::{ChangePolicies, CheckPartitionQuotas, ListPolicies, POLICIES_MAX};
use comb_broker::protocol::Configure;
use comb_storage::format::attribute::{ByQuota, Forced, PolicyDefinition, Quota};
use comb_storage::meters::PolicyReport;
use comb_storage::types::QueueOptions;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

#[cfg(test)]
use super::ConfigureRequest;
use super::effect::{Effect, QueueEffect, ValueChange, changes};
#[cfg(test)]
use super::settings::QueueSettingsPatch;
use super::warnings::warnings;
use super::{Fields, NEEDS_KEY, QueueSettings, policy, read, wrong};
use crate::service::error::clip;
use crate::service::inflight::account::{charge, temporarily};
#[cfg(test)]
use crate::service::json::Scalar;
use crate::service::json::schema::{to_map, to_value};
use crate::service::json::{Items, Members, Object, Text, envelope, parse};
use crate::service::{Error, Service};

const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
/// The memory of a policy in its JSON form.
pub(super) const DOCUMENT_BYTES: usize = 16 << 10;

/// The storage thread changes the queues of a batch in one step.
const QUEUES_MAX: usize = 10_000;
/// The memory for the request, plan and effect of one queue.
const QUEUE_BYTES: usize = 8 << 10;

envelope!(
    /// The options and quotas of the queues that match some patterns.
    strict PolicyRequest {
        /// Patterns of queue names and key-value namespaces, in which `*` matches any text.
        "queues" queues: Items<Text<'a>> [required] => {"minItems": 1, "maxItems": 32},
        /// If several policies force an option, the highest priority wins, and then the first name. The default is 0.
        "priority" priority: Option<i64>,
        /// Options that clients cannot override, except `namespace` and `task`.
        "options" options: Option<Object> as Option<QueueSettingsPatch>,
        /// Limits for all matching queues together: `storedBytes`, `partitions`, `queues`, `kvBytes`, `timerBytes`
        /// and `contracts`. A size may have units. An absent quota is unlimited, and 0 allows nothing. At a quota, a
        /// team can still dead-letter, change options, resend a stored push and overwrite a key with a value that is
        /// no larger. Stream cycles and replays that finish one of its messages get the same 10% allowance as
        /// transactions. `timerBytes` leaves out the timers' index.
        "quotas" quotas: Option<Object> as Option<BTreeMap<String, Option<Scalar<'a>>>>,
    }
);

/// A policy, with durations and sizes as numbers.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Policy {
    name: String,
    queues: Vec<String>,
    priority: i64,
    #[cfg_attr(test, schemars(with = "QueueSettingsPatch"))]
    options: Map<String, Value>,
    quotas: BTreeMap<&'static str, u64>,
}

impl From<&PolicyDefinition> for Policy {
    fn from(policy: &PolicyDefinition) -> Policy {
        let mut values = to_map(&QueueSettings::new("", "", &policy.forced.values));
        let options = policy.forced.fields().map(|field| {
            // The settings of a queue leave out what is switched off.
            let off = match field.name {
                "retryScope" => json!("batch"),
                "maxDeliveries" => Value::Null,
                "autoPartitions" | "windowBufferMax" | "completedRetentionBytes" => json!(0),
                _ => json!(false),
            };
            (field.name.to_owned(), values.remove(field.name).unwrap_or(off))
        });
        Policy {
            name: policy.name.clone(),
            queues: policy.patterns.clone(),
            priority: policy.priority,
            options: options.collect(),
            quotas: Quota::ALL
                .into_iter()
                .filter_map(|quota| Some((quota.name(), policy.quotas[quota]?)))
                .collect(),
        }
    }
}

/// A policy, and what its queues use.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PolicyStatus {
    #[serde(flatten)]
    policy: Policy,
    /// The policy also covers names outside the token's scope. `queues` then has only the patterns that can match a name in the
    /// scope, `usage` is empty, and `rejections` is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    shared: Option<bool>,
    /// By quota. A size appears only if its quota is set.
    usage: BTreeMap<&'static str, u64>,
    /// The first count is not finished, so sizes are too low. Sizes are counted again after a restart, a failover or
    /// a new policy. Pushes wait up to 2 seconds for that, and are then checked against the count so far. Freed bytes
    /// can take a second or more to show.
    measuring: bool,
    /// Requests that a quota rejected since the policy last changed, or this node began to lead.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejections: Option<u64>,
}

impl PolicyStatus {
    /// What a token with this scope may see of a policy. `None` if the policy cannot affect it.
    fn within(report: &PolicyReport, scope: Option<&QueueScope>) -> Option<PolicyStatus> {
        let mut policy = Policy::from(&*report.policy);
        if let Some(scope) = scope.filter(|scope| !scope.covers(&policy.queues)) {
            policy.queues.retain(|pattern| scope.overlaps(pattern));
            return (!policy.queues.is_empty()).then(|| PolicyStatus {
                policy,
                shared: Some(true),
                usage: BTreeMap::new(),
                measuring: false,
                rejections: None,
            });
        }
        let counted =
            Quota::ALL.into_iter().filter(|quota| !quota.is_size() || report.policy.quotas[*quota].is_some());
        Some(PolicyStatus {
            policy,
            shared: None,
            usage: counted.map(|quota| (quota.name(), report.used[quota])).collect(),
            measuring: report.is_measuring,
            rejections: Some(report.rejections),
        })
    }
}

envelope!(
    /// Changes that take effect together.
    strict ConfigureBatchRequest {
        /// Policies by name. Null deletes one, and policies that are not listed stay.
        "policies" policies: Option<Members<'a>> as Option<BTreeMap<String, Option<PolicyRequest<'a>>>>,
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
    pub(crate) policies: BTreeMap<String, PolicyChange>,
    /// Sorted by name.
    pub(crate) queues: Vec<QueueEffect>,
    #[serde(flatten)]
    effect: Effect,
}

impl Service {
    /// The policies that the caller may see, or the one with this name.
    pub(crate) async fn policies(&self, name: Option<&str>) -> Result<Vec<PolicyStatus>, Error> {
        let mut reports = self.run(ListPolicies).await?;
        reports.retain(|report| name.is_none_or(|name| report.policy.name == name));
        charge(reports.len() * DOCUMENT_BYTES)?;
        Ok(reports.iter().filter_map(|report| PolicyStatus::within(report, self.scope())).collect())
    }

    /// The policy that a JSON document describes.
    fn read_policy(&self, name: &str, document: &[u8]) -> Result<PolicyDefinition, Error> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || name.starts_with('.')
            || !name.bytes().all(is_allowed)
        {
            let allowed =
                "1 to 64 characters of A-Z a-z 0-9 . _ - without a leading dot; patterns belong in queues";
            return Err(wrong("name", &name.into(), allowed));
        }
        let depth = self.config.limits.json_depth;
        temporarily(|| policy::check_nested(document, depth, "policy"))??;
        let body: PolicyRequest<'_> = parse(document, depth, "policy")?;
        Ok(PolicyDefinition {
            name: name.to_owned(),
            patterns: patterns(body.queues.as_ref().map_or(&[], |Items(patterns)| patterns))?,
            priority: body.priority.flatten().unwrap_or(0),
            forced: self.forced(body.options.flatten().unwrap_or_default())?,
            quotas: quotas(&body.quotas.flatten().unwrap_or_default())?,
        })
    }

    fn forced(&self, options: Object) -> Result<Forced, Error> {
        let fields = Fields { options, top: Object::default() };
        let values = fields.shared(&self.config.limits)?.over(&QueueOptions::configured());
        let forced = Forced::new(values, |name| fields.get(name).is_some_and(|value| !value.is_null()));
        let cause = match forced.values.encryption_enabled {
            true if self.keys().is_empty() => NEEDS_KEY,
            false if forced.contains("encryptionEnabled") => {
                "a policy cannot turn encryption off; leave encryptionEnabled out to let each queue decide"
            }
            _ => return Ok(forced),
        };
        Err(Error::bad_option("encryptionEnabled", cause))
    }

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
        let (mut policies, mut queues) = (BTreeMap::new(), BTreeMap::new());
        for (name, raw) in &given_policies {
            let (name, text) = (name.as_str(), raw.get());
            let policy = (text != "null").then(|| self.read_policy(name, text.as_bytes())).transpose();
            let place = || format!(" (in policies.{:?})", clip(name, 100));
            policies.insert(name.to_owned(), policy.map_err(|error| error.followed_by(&place()))?);
        }
        for (index, raw) in given_queues.iter().enumerate() {
            let change = temporarily(|| read(raw.get().as_bytes(), limits))?;
            let change = change.and_then(|change| self.check_key(&change).map(|()| change));
            let change = change.map_err(|error| error.followed_by(&format!(" (in queues[{index}])")))?;
            if let Some(Configure { queue, .. }) = queues.insert(change.queue.clone(), change) {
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
            self.change_policies([(name, policy)].into(), BTreeMap::new(), is_dry_run).await?;
        let mut change = policies.into_values().next().unwrap_or_default();
        effect.warnings.append(&mut change.warnings);
        Ok((change, effect))
    }

    async fn change_policies(
        &self,
        policies: BTreeMap<String, Option<PolicyDefinition>>,
        queues: BTreeMap<String, Configure>,
        is_dry_run: bool,
    ) -> Result<BatchConfigured, Error> {
        let mut done = self.change(ChangePolicies::new(policies.clone(), queues, is_dry_run)).await?;
        let forecast =
            if is_dry_run { Some(self.forecast(std::mem::take(&mut done.limited)).await) } else { None };
        let mut effect = Effect::new(&done, forecast.as_ref());
        let counts =
            done.queues.iter().map(|(name, change)| (name.clone(), change.after.options.auto_partitions));
        let check = CheckPartitionQuotas::new(policies.clone(), counts.collect());
        effect.warnings.extend(self.run(check).await?);
        let forced = |policy: &PolicyDefinition| warnings(&policy.forced.with_implied().values);
        let mut said: BTreeSet<_> = policies.values().flatten().flat_map(forced).collect();
        for (queue, [old, new]) in &done.distinct {
            let known = warnings(old);
            let caused =
                warnings(new).into_iter().filter(|it| !known.contains(it) && said.insert(it.clone()));
            effect
                .warnings
                .extend(caused.map(|warning| format!("in queue {queue:?}, and any like it, {warning}")));
        }
        let mut queues = Vec::with_capacity(done.queues.len());
        for (queue, change) in done.queues {
            let configured = self.with_warnings(queue, change).await?;
            queues.push(QueueEffect::new(&configured, forecast.as_ref()));
        }
        let policies = policies.into_iter().map(|(name, after)| {
            let before = done.before.get(&name);
            let [from, to] = [before, after.as_ref()].map(|policy| to_value(&policy.map(Policy::from)));
            let mut warnings = after.as_ref().map(forced).unwrap_or_default();
            warnings.extend(after.iter().flat_map(|it| &it.patterns).filter_map(|it| pattern_warning(it)));
            (name, PolicyChange { existed: before.is_some(), changes: changes(&from, &to), warnings })
        });
        Ok(BatchConfigured { policies: policies.collect(), queues, effect })
    }
}

/// Warns about a prefix, a list, or the wildcard of another tool.
fn pattern_warning(pattern: &str) -> Option<String> {
    let is_doubtful = pattern.ends_with(['.', '-', '_', ':', '/', ' '])
        || pattern.starts_with([' ', '^'])
        || pattern.contains(['>', '#', '%', '?', '+', ',', '|', '[', '{', '\\']);
    is_doubtful.then(|| {
        format!("in the pattern {pattern:?}, every character but * stands for itself; list patterns such as \"billing.*\"")
    })
}

fn patterns(given: &[Text<'_>]) -> Result<Vec<String>, Error> {
    let is_valid = |text: &str| (1..=PATTERN_BYTES_MAX).contains(&text.len()) && !text.contains('\0');
    if !(1..=PATTERNS_MAX).contains(&given.len()) || !given.iter().all(|text| is_valid(text.as_str())) {
        let text = format!(
            "queues must list 1 to {PATTERNS_MAX} patterns such as \"billing.*\", each of 1 to {PATTERN_BYTES_MAX} bytes without NUL"
        );
        return Err(Error::bad_option("queues", text));
    }
    let mut patterns: Vec<_> = given.iter().map(|text| text.as_str().to_owned()).collect();
    patterns.sort();
    patterns.dedup();
    Ok(patterns)
}

fn quotas(Object(given): &Object) -> Result<ByQuota<Option<u64>>, Error> {
    let mut quotas = ByQuota::default();
    for (name, value) in given {
        let Some(quota) = Quota::ALL.into_iter().find(|quota| quota.name() == name) else {
            let known = Quota::ALL.map(Quota::name).join(", ");
            return Err(Error::bad_option(
                "quotas",
                format!("{} is not a quota; the quotas are {known}", clip(name, 100)),
            ));
        };
        let number = value.as_u64().or_else(|| size(value.as_str().filter(|_| quota.is_size())?).ok());
        quotas[quota] = number.filter(|number| i64::try_from(*number).is_ok());
        if quotas[quota].is_none() && !value.is_null() {
            let form = if quota.is_size() { "a size such as \"10GiB\"" } else { "a whole number" };
            return Err(wrong(quota.name(), value, &format!("{form}, or null for no limit")));
        }
    }
    Ok(quotas)
}
