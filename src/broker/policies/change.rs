//! Changes any number of policies, and the options of some queues, in one commit (ADR 87).
//!
//! The other queues follow in slices, and a start finishes those that a crash left. Every queue goes from its old
//! options to its final ones in one record, so no mixture of the two configurations can expire its messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::format::attribute::{OwnOptions, Owner, PolicyDefinition};
use comb_storage::format::options::COMPLETED_BYTES_VERSION;
use comb_storage::types::{QueueId, QueueOptions};

use super::upkeep::PolicyUpkeep;
use super::{QUEUES_PER_STEP, enforce};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, Configure};
use crate::queue::queues::{QueueChange, plan_change, stage_change};
use crate::rules::create::{options_on_use, own_on_use};
use crate::rules::option_checks::check_delay;
use crate::rules::own_options::{Resolved, own_options};
use crate::staging::Staging;
use crate::staging::policies::{Forcing, Rule};
use crate::staging::task::Task;
use crate::state::Queue;
use crate::state::age::is_limited;
use crate::state::journal::DELTA_BYTES;

pub const POLICIES_MAX: usize = 256;
const EXAMPLES_MAX: usize = 20;
const DISTINCT_MAX: usize = 256;
const PATTERNS_MAX: usize = 64;

/// What a change of policies does.
#[derive(Debug, Default)]
pub struct PolicyEffect {
    /// The policies of the request that existed, by name.
    pub before: BTreeMap<String, PolicyDefinition>,
    /// The queues of the request, by name.
    pub queues: Vec<(String, QueueChange)>,
    /// Existing queues whose options change.
    pub queues_changed: u64,
    /// Those among them whose retention changes.
    pub retention_changed: u64,
    /// Some of the changed queues, with their old and new options.
    pub examples: Vec<(Arc<str>, [QueueOptions; 2])>,
    /// One queue for each different change, among those that the request does not list, and the request's patterns.
    pub distinct: Vec<(Arc<str>, [QueueOptions; 2])>,
    /// The new options of the queues that may lose messages.
    pub limited: Vec<(QueueId, QueueOptions)>,
    /// The options that keep a value that is no longer forced: the number of queues, and one of them.
    pub kept: BTreeMap<&'static str, (u64, Arc<str>, QueueOptions)>,
}

impl PolicyEffect {
    fn add(&mut self, cx: &Staging<'_>, queue: &Queue, forcing: &Forcing<'_>, new: &QueueOptions) {
        let retention = |options: &QueueOptions| {
            let limits = (options.retention_seconds, options.completed_retention_seconds);
            let hold = (options.retention_sink_hold.clone(), options.retention_sink_hold_max_seconds);
            (
                options.max_wait_seconds,
                options.completed_retention_bytes,
                options.retention_enabled.then_some((limits, hold)),
            )
        };
        let (old, OwnOptions(own)) = (queue.options.clone(), own_options(cx, queue));
        let defaults = QueueOptions::configured();
        for (field, _) in cx.policies.forcing(&queue.name).fields() {
            let is_kept = !forcing.contains(field.name)
                && !(field.differs)(&old, new)
                && (field.differs)(new, &defaults);
            if is_kept && (own.contains(field.name) || field.name == "encryptionEnabled") {
                self.kept.entry(field.name).or_insert_with(|| (0, queue.name.clone(), new.clone())).0 += 1;
            }
        }
        if retention(&old) != retention(new) {
            self.retention_changed += 1;
            self.limited.extend(is_limited(new).then(|| (queue.id, new.clone())));
        }
        self.queues_changed += u64::from(old != *new);
        if old != *new && self.examples.len() < EXAMPLES_MAX {
            self.examples.push((queue.name.clone(), [old, new.clone()]));
        }
    }
}

/// It needs no free disk space or memory, because a policy can be the remedy for their lack.
#[derive(Default)]
pub struct ChangePolicies {
    /// `None` deletes a policy.
    policies: BTreeMap<String, Option<Rule>>,
    /// Queues that do not exist are only planned.
    queues: BTreeMap<String, Configure>,
    is_dry_run: bool,
    /// Listed in the first step.
    unexamined: Option<Vec<QueueId>>,
    is_staged: bool,
    effect: PolicyEffect,
}

impl ChangePolicies {
    pub fn new(
        policies: BTreeMap<String, Option<PolicyDefinition>>,
        queues: BTreeMap<String, Configure>,
        is_dry_run: bool,
    ) -> ChangePolicies {
        let policies = policies.into_iter().map(|(name, policy)| (name, policy.map(Rule::new))).collect();
        ChangePolicies { policies, queues, is_dry_run, ..ChangePolicies::default() }
    }

    /// All policies after the change.
    fn rules(&self, cx: &Staging<'_>) -> Result<Vec<Rule>, BrokerError> {
        let unchanged = cx.policies.rules().filter(|rule| !self.policies.contains_key(&rule.policy.name));
        let rules: Vec<_> = unchanged.chain(self.policies.values().flatten()).cloned().collect();
        if rules.iter().any(|rule| rule.policy.forced.contains("completedRetentionBytes")) {
            cx.require_format(COMPLETED_BYTES_VERSION, "completedRetentionBytes")?;
        }
        if rules.len() > POLICIES_MAX {
            let text = format!(
                "there can be at most {POLICIES_MAX} policies; delete one, or give one several patterns"
            );
            return Err(BrokerError::LimitReached(text));
        }
        Ok(rules)
    }

    /// Finds the effect on the queues that the request does not list. It also saves their own options, because only
    /// the old policies show which stored values are a queue's own.
    fn examine_queues(&mut self, cx: &mut Staging<'_>, rules: &[Rule]) -> Result<(), Interrupt> {
        let rest = self.unexamined.get_or_insert_with(|| cx.state.queues().keys().rev().copied().collect());
        for _ in 0..QUEUES_PER_STEP {
            cx.room(DELTA_BYTES)?;
            let Some(id) = rest.pop() else { return Ok(()) };
            let queue = cx.state.queues().get(&id).filter(|queue| !self.queues.contains_key(&*queue.name));
            let Some(queue) = queue else { continue };
            let (forcing, own) = (Forcing::new(rules.iter(), &queue.name), own_options(cx, queue));
            let change = [queue.options.clone(), Resolved::new(&forcing, &own).effective];
            let ([old, new], distinct) = (&change, &self.effect.distinct);
            check_queue(&queue.name, old, new)?;
            let is_distinct =
                old != new && distinct.len() < DISTINCT_MAX && distinct.iter().all(|it| it.1 != change);
            self.effect.add(cx, queue, &forcing, new);
            self.effect.distinct.extend(is_distinct.then(|| (queue.name.clone(), change)));
            if !self.is_dry_run
                && !forcing.is_empty()
                && cx.state.attributes().get::<OwnOptions>(Owner::Queue(id)).is_none()
            {
                cx.set_attribute(Owner::Queue(id), own);
            }
        }
        Err(Wait::Yield.into())
    }

    /// Finds the effect on a queue that a push would create for each pattern of the request.
    fn examine_patterns(&mut self, cx: &Staging<'_>, rules: &[Rule]) -> Result<(), BrokerError> {
        let patterns = self.policies.values().flatten().flat_map(|rule| &rule.policy.patterns);
        for pattern in patterns.take(PATTERNS_MAX).filter(|pattern| cx.state.queue_named(pattern).is_none()) {
            let new = Forcing::new(rules.iter(), pattern).over(own_on_use(cx, pattern));
            let old = options_on_use(cx, pattern);
            check_queue(pattern, &old, &new)?;
            self.effect.distinct.push((pattern.as_str().into(), [old, new]));
        }
        Ok(())
    }

    fn stage(&mut self, cx: &mut Staging<'_>, rules: &[Rule]) -> Result<(), Interrupt> {
        let patterns = self.policies.values().flatten().flat_map(|rule| &rule.policy.patterns);
        let mut bytes = 2 * DELTA_BYTES * self.policies.len() as u64
            + patterns.map(|pattern| 2 + pattern.len() as u64).sum::<u64>();
        let mut plans = Vec::with_capacity(self.queues.len());
        for (name, change) in &self.queues {
            let (planned, resolved) = plan_change(cx, &Forcing::new(rules.iter(), name), change)?;
            bytes += planned.bytes(name);
            plans.push((name, planned, resolved));
        }
        if !self.is_dry_run {
            cx.room_in_one_commit(bytes)?;
        }
        self.effect.queues.reserve_exact(plans.len());
        for (name, planned, resolved) in plans {
            if let Some(queue) = cx.state.queue_named(name) {
                self.effect.add(cx, queue, &Forcing::new(rules.iter(), name), &resolved.effective);
                if !self.is_dry_run {
                    stage_change(cx, name, &planned, &resolved);
                }
            }
            self.effect.queues.push((name.clone(), planned));
        }
        for (name, rule) in std::mem::take(&mut self.policies) {
            let before = cx.state.attributes().get::<PolicyDefinition>(PolicyDefinition::key(&name)).cloned();
            if !self.is_dry_run && rule.as_ref().map(|rule| &*rule.policy) != before.as_ref() {
                cx.set_policy_definition(&name, rule);
            }
            self.effect.before.extend(before.map(|before| (name, before)));
        }
        Ok(())
    }
}

fn check_queue(name: &str, old: &QueueOptions, new: &QueueOptions) -> Result<(), BrokerError> {
    check_delay(Some(old), new)
        .map_err(|cause| BrokerError::InvalidOptions(format!("in queue {name:?}, {cause}")))
}

impl Task for ChangePolicies {
    type Output = PolicyEffect;
    type Uses<'a> = &'a mut PolicyUpkeep;

    fn step(&mut self, cx: &mut Staging<'_>, upkeep: Self::Uses<'_>) -> Result<PolicyEffect, Interrupt> {
        if !self.is_staged {
            let rules = self.rules(cx)?;
            self.examine_queues(cx, &rules)?;
            let examined = self.effect.distinct.len();
            self.examine_patterns(cx, &rules)?;
            self.stage(cx, &rules).inspect_err(|_| self.effect.distinct.truncate(examined))?;
            self.is_staged = true;
            upkeep.wake(cx.now);
        }
        if !enforce(cx)? || cx.policies.is_starting(cx.now) {
            return Err(Wait::Yield.into());
        }
        upkeep.publish(cx);
        Ok(std::mem::take(&mut self.effect))
    }
}
