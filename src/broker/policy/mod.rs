//! Queue policies: retry backoff, per-message retry budgets, delivery limits and backlog limits.
//!
//! Durable state is kept in attributes that exist only while a policy is in effect, so other queues pay for a lookup in
//! an empty table at most. `docs/QUEUE-OPTIONS.md` describes the behaviour.

pub(crate) mod backlog;
pub(crate) mod calls;
pub(crate) mod poison;
pub(super) mod retry;

pub use crate::format::attribute::policy::{BacklogLimit, Backoff, QueuePolicy, RetryScope};

use super::ack::CursorKey;
use super::command::{OptionsPatch, Patch};
use super::core::Core;
use super::journal::Journal;
use super::queues::{merged, merged_options};
use super::state::{Group, State};
use crate::format::attribute::Owner;
use crate::format::attribute::policy::{Isolation, Retries};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::types::{LogTime, PartitionId, QueueId, QueueOptions};

/// Changes to a [`QueuePolicy`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the fields are those of QueuePolicy")]
pub struct PolicyPatch {
    pub backoff: Patch<Option<Backoff>>,
    pub retry_scope: Patch<RetryScope>,
    pub max_deliveries: Patch<u32>,
    pub max_backlog: Patch<BacklogLimit>,
}

impl PolicyPatch {
    pub(crate) fn apply(&self, current: QueuePolicy, default: QueuePolicy, replace: bool) -> QueuePolicy {
        QueuePolicy {
            backoff: merged(&self.backoff, current.backoff, default.backoff, replace),
            retry_scope: merged(&self.retry_scope, current.retry_scope, default.retry_scope, replace),
            max_deliveries: merged(
                &self.max_deliveries,
                current.max_deliveries,
                default.max_deliveries,
                replace,
            ),
            max_backlog: merged(&self.max_backlog, current.max_backlog, default.max_backlog, replace),
        }
    }
}

/// The options of new queues. They are copied into a queue when it is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueDefaults {
    /// Overrides of the built-in options.
    pub options: OptionsPatch,
    /// The policy.
    pub policy: QueuePolicy,
}

impl QueueDefaults {
    /// The built-in options with these overrides.
    pub(crate) fn over(&self, built_in: QueueOptions) -> QueueOptions {
        merged_options(&self.options, built_in.clone(), built_in, false)
    }
}

/// The in-memory state of all policies.
#[derive(Debug, Default)]
pub(super) struct Policies {
    pub(super) defaults: QueueDefaults,
    pub(super) backlogs: backlog::Backlogs,
    poison: poison::Watch,
}

fn cursor_owner((partition, group): CursorKey) -> Owner {
    Owner::Cursor(partition, group)
}

impl State {
    /// The policy of a queue.
    #[must_use]
    pub fn policy(&self, queue: QueueId) -> QueuePolicy {
        self.attributes.get(Owner::Queue(queue)).copied().unwrap_or_default()
    }

    /// The time until which a policy withholds a partition that has no live lease.
    pub(super) fn withheld_until(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
        now: LogTime,
    ) -> Option<LogTime> {
        if self.exhausted_message(partition, group, cursor).is_some() {
            return Some(now.plus_seconds(poison::RETRY_SECONDS));
        }
        let retries = self.attributes.get::<Retries>(Owner::Cursor(partition, group.id))?;
        let until = self.age.deadline_in(retries.epoch, retries.logged, retries.wall, retries.delay_us);
        (cursor.next <= retries.offset && now < until).then_some(until)
    }
}

impl<J: Journal> Core<J> {
    /// Sets the options of new queues. Call it at startup, after `count_in`.
    pub(super) fn set_queue_defaults(&mut self, defaults: QueueDefaults) {
        let stored = self.state.attributes.range::<QueuePolicy>(..).map(|(_, policy)| policy);
        stored.chain([&defaults.policy]).for_each(|policy| self.announce_policy(policy));
        self.policies.defaults = defaults;
    }

    /// Stages a queue's policy if it changes. The record is smaller than 80 bytes.
    pub(super) fn stage_policy(&mut self, queue: QueueId, policy: QueuePolicy) {
        let before = self.state.policy(queue);
        if policy == QueuePolicy::default() {
            self.remove_attribute::<QueuePolicy>(Owner::Queue(queue));
        } else if policy != before {
            self.announce_policy(&policy);
            self.set_attribute(Owner::Queue(queue), policy);
        }
        if policy.max_backlog != before.max_backlog {
            self.policies.backlogs.forget(queue);
        }
    }

    /// Tells handles that policies are in use.
    fn announce_policy(&self, policy: &QueuePolicy) {
        let meters = &self.meters.all.policies;
        meters.any_policy.raise((*policy != QueuePolicy::default()).into());
        meters.any_backlog_limit.raise((policy.max_backlog != BacklogLimit::default()).into());
    }

    /// Keeps policy state consistent with a record that is about to be applied.
    pub(super) fn follow_policies(&mut self, delta: &Delta<'_>) {
        self.policies.backlogs.observe(&self.state, delta);
        match delta {
            Delta::Cursor(cursor) => self.clear_passed(cursor),
            Delta::PartitionStart { partition, start } => self.watch_expired_audiences(*partition, *start),
            _ => {}
        }
    }

    /// Removes the state of messages that a cursor passes. The removals fit the `DELTA_BYTES` of the cursor record.
    fn clear_passed(&mut self, delta: &CursorDelta) {
        let owner = Owner::Cursor(delta.partition, delta.group);
        let is_passed = |offset| delta.cause == Cause::Seek || offset < delta.state.next;
        if self.state.attributes.get(owner).is_some_and(|retries: &Retries| is_passed(retries.last_offset()))
        {
            self.remove_attribute::<Retries>(owner);
        }
        if self.state.attributes.get(owner).is_some_and(|isolation: &Isolation| is_passed(isolation.end)) {
            self.remove_attribute::<Isolation>(owner);
        }
    }
}
