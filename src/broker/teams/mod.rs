//! Sets, lists and deletes policies, and writes their forced options into existing queues (ADR 73).

pub(super) mod upkeep;

use self::upkeep::TeamUpkeep;
use crate::broker::protocol::RequestError;
use crate::broker::protocol::step::{Block, Interrupt, NoRoom};
use crate::broker::rules::policy::{options_of, stage_policy};
use crate::broker::staging::Staging;
use crate::broker::staging::task::{Task, tasks};
use crate::broker::staging::teams::{Forcing, Rule};
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::format::attribute::team::{AllOptions, TeamPolicy};
use crate::format::delta::{Delta, QueueDef};
use crate::meters::quotas::TeamReport;
use crate::types::QueueId;

const POLICIES_MAX: usize = 256;
const QUEUES_PER_STEP: usize = 128;

/// Gives some queues their forced options. Returns whether all have them now.
fn enforce(cx: &mut Staging<'_, impl Journal>) -> Result<bool, NoRoom> {
    for _ in 0..QUEUES_PER_STEP {
        let Some(&id) = cx.teams.unenforced.first() else { return Ok(true) };
        if let Some(queue) = cx.state.queues.get(&id) {
            let current = options_of(cx.state, queue);
            let forced = cx.teams.forcing(&queue.name).over(current.clone());
            if forced != current {
                let (name, namespace, task) =
                    (&*queue.name.clone(), &queue.namespace.clone(), &queue.task.clone());
                cx.room(2 * DELTA_BYTES + (name.len() + namespace.len() + task.len()) as u64)?;
                let def = QueueDef {
                    queue: id,
                    name,
                    namespace,
                    task,
                    created: queue.created,
                    options: forced.base,
                };
                cx.stage(&Delta::Queue(def));
                stage_policy(cx, id, forced.extensions);
                cx.apply_encryption_option(id);
            }
        }
        cx.teams.unenforced.remove(&id);
    }
    Ok(false)
}

/// What a change of a policy does.
#[derive(Debug, Default)]
pub(crate) struct PolicyEffect {
    pub(crate) before: Option<TeamPolicy>,
    /// Existing queues whose options change.
    pub(crate) queues_changed: u64,
    /// Those among them whose retention changes.
    pub(crate) retention_changed: u64,
}

/// Sets or deletes a policy. It needs no free disk space or memory, because a policy can be the remedy for their lack.
pub(crate) struct ChangePolicy {
    name: String,
    rule: Option<Rule>,
    is_dry_run: bool,
    /// Listed in the first step.
    unexamined: Option<Vec<QueueId>>,
    is_staged: bool,
    effect: PolicyEffect,
}

impl ChangePolicy {
    pub(crate) fn new(name: String, policy: Option<TeamPolicy>, is_dry_run: bool) -> ChangePolicy {
        let (rule, effect) = (policy.map(Rule::new), PolicyEffect::default());
        ChangePolicy { name, rule, is_dry_run, unexamined: None, is_staged: false, effect }
    }

    fn examine_queues(&mut self, cx: &Staging<'_, impl Journal>) -> Result<(), Block> {
        let retention = |AllOptions { base, .. }: AllOptions| {
            let limits = (base.retention_seconds, base.completed_retention_seconds);
            let hold = (base.retention_sink_hold, base.retention_sink_hold_max_seconds);
            (base.max_wait_seconds, base.retention_enabled.then_some((limits, hold)))
        };
        let rest = self.unexamined.get_or_insert_with(|| cx.state.queues.keys().copied().collect());
        for id in rest.drain(rest.len().saturating_sub(QUEUES_PER_STEP)..) {
            let Some(queue) = cx.state.queues.get(&id) else { continue };
            let rules = cx.teams.rules().filter(|rule| rule.policy.name != self.name).chain(&self.rule);
            let current = options_of(cx.state, queue);
            let forced = Forcing::new(rules, &queue.name).over(current.clone());
            self.effect.queues_changed += u64::from(forced != current);
            self.effect.retention_changed += u64::from(retention(forced) != retention(current));
        }
        if rest.is_empty() { Ok(()) } else { Err(Block::Yield) }
    }

    fn stage(&mut self, cx: &mut Staging<'_, impl Journal>) -> Result<(), Interrupt> {
        self.effect.before = cx.state.attributes.get::<TeamPolicy>(TeamPolicy::key(&self.name)).cloned();
        let policy = self.rule.as_ref().map(|rule| &*rule.policy);
        if policy == self.effect.before.as_ref() {
            return Ok(());
        }
        cx.require_format(TeamPolicy::SINCE_FORMAT, "a policy")?;
        if self.effect.before.is_none() && cx.state.attributes.count::<TeamPolicy>() >= POLICIES_MAX {
            let text = format!(
                "there are already {POLICIES_MAX} policies; delete one, or give one several patterns"
            );
            return Err(RequestError::LimitReached(text).into());
        }
        if !self.is_dry_run {
            let patterns = policy.iter().flat_map(|policy| &policy.patterns);
            cx.room(2 * DELTA_BYTES + patterns.map(|pattern| 2 + pattern.len() as u64).sum::<u64>())?;
            cx.set_team_policy(&self.name, self.rule.take());
        }
        Ok(())
    }
}

impl Task for ChangePolicy {
    type Output = PolicyEffect;
    type Uses<'a> = &'a mut TeamUpkeep;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        upkeep: Self::Uses<'_>,
    ) -> Result<PolicyEffect, Interrupt> {
        if !self.is_staged {
            self.examine_queues(cx)?;
            self.stage(cx)?;
            self.is_staged = true;
            upkeep.wake(cx.now);
        }
        if !enforce(cx)? || cx.teams.is_starting(cx.now) {
            return Err(Block::Yield.into());
        }
        upkeep.publish(cx);
        Ok(std::mem::take(&mut self.effect))
    }
}

/// Lists the policies whose patterns are all within the caller's scope.
pub(crate) struct ListPolicies;

tasks! {
    impl Task for ListPolicies => Vec<TeamReport> {
        |ListPolicies, cx| {
            if cx.teams.is_starting(cx.now) {
                return Err(Block::Yield.into());
            }
            cx.teams.watch();
            let mut reports = cx.teams.reports(cx.state, cx.now);
            reports.retain(|report| report.policy.patterns.iter().all(|pattern| cx.sees(pattern)));
            Ok(reports)
        };
        const READ_ONLY: bool = true;
    }
}
