//! Policies by queue pattern: their JSON form and validation.

use serde::Serialize;
use serde_json::{Map, Value, json};

#[cfg(test)]
use super::settings::QueueSettingsPatch;
use super::{Fields, QueueSettings, policy, wrong};
use crate::broker::policies::ListPolicies;
use crate::config::parse::size;
use crate::format::attribute::policy_definition::{AllOptions, ByQuota, Forced, PolicyDefinition, Quota};
use crate::meters::quotas::PolicyReport;
use crate::service::error::clip;
use crate::service::inflight::account::{charge, temporarily};
#[cfg(test)]
use crate::service::json::Scalar;
use crate::service::json::schema::to_map;
use crate::service::json::{Items, Object, Text, envelope, parse};
use crate::service::{Error, Service};
use crate::sorted::{SharedSort as _, SortedMap};
use crate::types::QueueOptions;

const PATTERNS_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
/// The memory of a policy in its JSON form.
pub(super) const DOCUMENT_BYTES: usize = 16 << 10;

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
        "quotas" quotas: Option<Object> as Option<SortedMap<String, Option<Scalar<'a>>>>,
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
    quotas: SortedMap<&'static str, u64>,
}

impl From<&PolicyDefinition> for Policy {
    fn from(policy: &PolicyDefinition) -> Policy {
        let AllOptions { base, extensions } = &policy.forced.values;
        let mut values = to_map(&QueueSettings::new("", "", base, extensions));
        let options = policy.forced.fields().map(|field| {
            // The settings of a queue leave out what is switched off.
            let off = match field.name {
                "retryScope" => json!("batch"),
                "maxDeliveries" | "autoPartitions" | "windowBufferMax" => json!(0),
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
    /// By quota. A size appears only if its quota is set.
    usage: SortedMap<&'static str, u64>,
    /// The first count is not finished, so sizes are too low. Sizes are counted again after a restart, a failover or
    /// a new policy. Pushes wait up to 2 seconds for that, and are then checked against the count so far. Freed bytes
    /// can take a second or more to show.
    measuring: bool,
    /// Requests that a quota rejected since the policy last changed, or this node began to lead.
    rejections: u64,
}

impl From<&PolicyReport> for PolicyStatus {
    fn from(report: &PolicyReport) -> PolicyStatus {
        let counted =
            Quota::ALL.into_iter().filter(|quota| !quota.is_size() || report.policy.quotas[*quota].is_some());
        PolicyStatus {
            policy: Policy::from(&*report.policy),
            usage: counted.map(|quota| (quota.name(), report.used[quota])).collect(),
            measuring: report.is_measuring,
            rejections: report.rejections,
        }
    }
}

impl Service {
    /// The policies that the caller may see, or the one with this name.
    pub(crate) async fn policies(&self, name: Option<&str>) -> Result<Vec<PolicyStatus>, Error> {
        let mut reports = self.run(ListPolicies).await?;
        reports.retain(|report| name.is_none_or(|name| report.policy.name == name));
        charge(reports.len() * DOCUMENT_BYTES)?;
        Ok(reports.iter().map(PolicyStatus::from).collect())
    }

    /// The policy that a JSON document describes.
    pub(super) fn read_policy(&self, name: &str, document: &[u8]) -> Result<PolicyDefinition, Error> {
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
        let parsed = fields.shared(&self.config.limits)?;
        let values = AllOptions { base: parsed.over(QueueOptions::configured()), extensions: parsed.policy };
        let forced = Forced::new(values, |name| fields.get(name).is_some_and(|value| !value.is_null()));
        let cause = match forced.values.base.encryption_enabled {
            true if self.keys().is_empty() => "encryptionEnabled needs a key; set encryption.key_file first",
            false if forced.contains("encryptionEnabled") => {
                "a policy cannot turn encryption off; leave encryptionEnabled out to let each queue decide"
            }
            _ => return Ok(forced),
        };
        Err(Error::bad_option("encryptionEnabled", cause))
    }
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
    patterns.shared_sort();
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
