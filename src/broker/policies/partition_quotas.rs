//! Warns when `autoPartitions` needs more partitions than a quota allows, whichever of the two is set last.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::format::attribute::{EACH, PolicyDefinition, Quota};
use comb_storage::types::QueueOptions;

use super::QUEUES_PER_STEP;
use crate::protocol::step::{Interrupt, Wait};
use crate::rules::own_options::own_options;
use crate::staging::Staging;
use crate::staging::policies::{Forcing, Rule};
use crate::staging::task::Task;

/// What the queues under one policy need.
#[derive(Default)]
struct Demand {
    existing: u64,
    /// For one queue that is created later.
    future: u64,
    /// The change concerns a queue with automatic partitions under this policy.
    is_affected: bool,
}

/// Checks a change, which need not be stored yet.
#[derive(Default)]
pub struct CheckPartitionQuotas {
    /// `None` deletes a policy.
    policies: BTreeMap<String, Option<PolicyDefinition>>,
    /// The effective `autoPartitions` of the changed queues.
    queues: BTreeMap<String, u32>,
    /// All policies after the change, listed in the first step.
    rules: Vec<(Rule, Demand)>,
    /// Each name, and whether it is a pattern, which stands for the queues that are created later.
    unexamined: Vec<(Arc<str>, bool)>,
}

impl CheckPartitionQuotas {
    pub fn new(
        policies: BTreeMap<String, Option<PolicyDefinition>>,
        queues: BTreeMap<String, u32>,
    ) -> CheckPartitionQuotas {
        CheckPartitionQuotas { policies, queues, ..CheckPartitionQuotas::default() }
    }

    fn begin(&mut self, cx: &Staging<'_>) {
        let unchanged =
            cx.policies.rules().filter(|rule| !self.policies.contains_key(&rule.policy.name)).cloned();
        let rules = unchanged.chain(self.policies.values().flatten().cloned().map(Rule::new));
        self.rules = rules.map(|rule| (rule, Demand::default())).collect();
        if self.rules.iter().all(|(rule, _)| rule.policy.quotas[Quota::Partitions].is_none()) {
            return;
        }
        let stored = cx.state.queues().values().map(|queue| (Arc::clone(&queue.name), false));
        let new = self.queues.keys().filter(|name| cx.state.queue_named(name).is_none());
        let patterns = self.rules.iter().flat_map(|(rule, _)| &rule.policy.patterns);
        self.unexamined = stored
            .chain(new.map(|name| (name.as_str().into(), false)))
            .chain(patterns.map(|pattern| (pattern.as_str().into(), true)))
            .filter(|(name, _)| !name.is_empty() && cx.sees(name))
            .collect();
    }

    fn examine(&mut self, cx: &Staging<'_>, name: &str, is_pattern: bool) {
        let (queue, rules) = (cx.state.queue_named(name), || self.rules.iter().map(|(rule, _)| rule));
        let count = self.queues.get(name).copied().unwrap_or_else(|| {
            let defaults = || cx.defaults.over(&QueueOptions::configured());
            let own = queue.map_or_else(defaults, |queue| own_options(cx, queue).0.values);
            Forcing::new(rules(), name).over(own).auto_partitions
        });
        // A deleted policy may have forced a lower count on any queue.
        let is_changed = self.queues.contains_key(name)
            || self.policies.values().any(Option::is_none)
            || rules().any(|rule| self.policies.contains_key(&rule.policy.name) && rule.scope.contains(name));
        for (_, demand) in self.rules.iter_mut().filter(|(rule, _)| rule.scope.contains(name)) {
            demand.is_affected |= is_changed && count > 0;
            if is_pattern {
                demand.future = demand.future.max(count.into());
            } else {
                demand.existing += queue.map_or(0, |queue| queue.partitions.len() as u64).max(count.into());
            }
        }
    }
}

impl Task for CheckPartitionQuotas {
    type Output = Vec<String>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Vec<String>, Interrupt> {
        if self.unexamined.is_empty() {
            self.begin(cx);
        }
        for (name, is_pattern) in
            self.unexamined.split_off(self.unexamined.len().saturating_sub(QUEUES_PER_STEP))
        {
            self.examine(cx, &name, is_pattern);
        }
        if !self.unexamined.is_empty() {
            return Err(Wait::Yield.into());
        }
        let warnings = self.rules.iter().filter(|(_, demand)| demand.is_affected).filter_map(|(rule, demand)| {
            let needed = demand.existing.max(demand.future);
            let quota = rule.policy.quotas[Quota::Partitions].filter(|quota| *quota < needed)?;
            if needed >= EACH.into() {
                return Some(format!(
                    "with autoPartitions \"each\", every stored message takes one of the {quota} partitions of policy {:?}, and \
                     further pushes are rejected; keep completedRetentionSeconds short, or raise the quota",
                    rule.policy.name
                ));
            }
            Some(format!(
                "with autoPartitions, the queues of policy {:?} need {needed} partitions, but its quota is {quota}, so \
                 pushes will be rejected; lower autoPartitions, or raise the quota",
                rule.policy.name
            ))
        });
        Ok(warnings.collect())
    }
}
