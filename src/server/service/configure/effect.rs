//! Describes a change of the configuration: the differences in its JSON form, and what it does to queues and their
//! messages.

use std::collections::{BTreeMap, BTreeSet};

use comb_broker::policies::PolicyEffect;
use comb_broker::queue::QueueChange;
use comb_broker::reclaim::{CountExpiring, Forecast};
use comb_broker::state::is_limited;
use comb_storage::types::{QueueId, QueueOptions};
use serde::Serialize;
use serde_json::Value;

use super::{Configured, QueueSettings};
use crate::service::Service;
use crate::service::json::schema::to_value;

/// The retained messages that a change expires at once. It leaves out messages that have already expired or that a
/// contract holds. Counting stops after 5 seconds.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Expiring {
    messages: u64,
    /// Those among them that a consumer group has not finished; all, in a queue without a group.
    unread: u64,
    /// False if the count took too long or could not read an index, so that there may be more.
    complete: bool,
}

/// The effect of a configure request on its queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueEffect {
    pub(crate) queue: String,
    pub(crate) exists: bool,
    /// The name of the policy for each forced option.
    forced: BTreeMap<&'static str, String>,
    /// Forced options for which the request has another value.
    ignored: Vec<&'static str>,
    /// The changes of the effective options. A new queue is compared with the defaults.
    changes: Vec<ValueChange>,
    /// The changes of the queue's own options, whether or not a policy overrides them.
    pub(crate) own_changes: Vec<ValueChange>,
    /// Only in a preview.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiring: Option<Expiring>,
    warnings: Vec<String>,
}

impl QueueEffect {
    pub(super) fn new(configured: &Configured, forecast: Option<&Forecast>) -> QueueEffect {
        let Configured { queue, change, warnings } = configured;
        let overridden = change.forced.iter().filter(|option| option.overrides_request);
        QueueEffect {
            queue: queue.clone(),
            exists: change.before.is_some(),
            forced: change.forced.iter().map(|option| (option.name, option.policy.clone())).collect(),
            ignored: overridden.map(|option| option.name).collect(),
            changes: configured.changes(),
            own_changes: configured.own_changes(),
            expiring: forecast.map(|forecast| Expiring {
                messages: forecast.messages.get(&change.queue).copied().unwrap_or(0),
                unread: forecast.unread.get(&change.queue).copied().unwrap_or(0),
                complete: forecast.is_complete,
            }),
            warnings: warnings.clone(),
        }
    }
}

/// The effect of a change of policies on all queues.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Effect {
    dry_run: bool,
    /// Existing queues whose options change.
    queues_changed: u64,
    /// Those among them whose retention changes, which can expire messages.
    retention_changed: u64,
    /// The changes in up to 20 of these queues, by name.
    examples: BTreeMap<String, Vec<ValueChange>>,
    /// Only in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiring: Option<Expiring>,
    pub(super) warnings: Vec<String>,
}

fn shown(options: &QueueOptions) -> Value {
    to_value(&QueueSettings::new("", "", options))
}

impl Effect {
    /// A dry run has a forecast.
    pub(super) fn new(effect: &PolicyEffect, forecast: Option<&Forecast>) -> Effect {
        let and_more =
            |count: u64| if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let kept = effect.kept.iter().map(|(option, (count, queue, options))| {
            let value = shown(options).get(option).cloned().unwrap_or_default();
            let others = and_more(*count);
            let cause = match *option {
                "encryptionEnabled" => "the end of a policy never turns encryption off",
                _ => "it overwrote the queue's own value before format version 5",
            };
            format!(
                "{option} = {value} is no longer forced but stays in queue {queue:?}{others}, because {cause}; change it \
                 with `combctl queues configure`"
            )
        });
        let examples = effect.examples.iter();
        Effect {
            dry_run: forecast.is_some(),
            queues_changed: effect.queues_changed,
            retention_changed: effect.retention_changed,
            examples: examples
                .map(|(queue, [old, new])| (queue.to_string(), changes(&shown(old), &shown(new))))
                .collect(),
            expiring: forecast.map(|it| Expiring {
                messages: it.messages.values().sum(),
                unread: it.unread.values().sum(),
                complete: it.is_complete,
            }),
            warnings: kept.collect(),
        }
    }
}

impl Service {
    /// A failure gives an incomplete count, so that an unreadable index does not prevent a change of retention.
    pub(super) async fn forecast(&self, queues: Vec<(QueueId, QueueOptions)>) -> Forecast {
        if queues.is_empty() {
            return Forecast { is_complete: true, ..Forecast::default() };
        }
        self.run(CountExpiring::new(queues)).await.unwrap_or_default()
    }

    /// The effect of a change that was only previewed.
    pub(crate) async fn queue_effect(&self, configured: &Configured) -> QueueEffect {
        let QueueChange { queue, before, after, .. } = &configured.change;
        let is_changed = before.as_ref().is_some_and(|before| before.options != after.options);
        let limited = (is_changed && is_limited(&after.options)).then(|| (*queue, after.options.clone()));
        QueueEffect::new(configured, Some(&self.forecast(Vec::from_iter(limited)).await))
    }
}

/// A value that changes. Null means that it is not set.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ValueChange {
    /// A dot separates the name of a nested field.
    pub(crate) key: String,
    pub(crate) from: Value,
    pub(crate) to: Value,
}

impl ValueChange {
    /// The same change as a field of `parent`.
    pub(crate) fn within(&self, parent: &str) -> ValueChange {
        ValueChange { key: format!("{parent}.{}", self.key), from: self.from.clone(), to: self.to.clone() }
    }
}

pub(crate) fn changes(from: &Value, to: &Value) -> Vec<ValueChange> {
    let keys: BTreeSet<_> =
        [from, to].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys()).collect();
    let mut all = Vec::new();
    for key in keys {
        let sides @ [from, to] = [from, to].map(|side| side.get(key).unwrap_or(&Value::Null));
        if sides.iter().all(|side| side.is_object() || side.is_null()) {
            let nested = changes(from, to).into_iter();
            all.extend(nested.map(|inner| inner.within(key)));
        } else if from != to {
            all.push(ValueChange { key: key.clone(), from: from.clone(), to: to.clone() });
        }
    }
    all
}
