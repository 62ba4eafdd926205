//! Configures and deletes queues.
//!
//! Purpose: the records that define a queue, and what its name says where nobody configured it.
//!
//! Invariants:
//! - Ids are taken in ascending order and never again.
//! - A queue that a push or a pop creates differs from a configured one in its lease length, namespace and task only.
//!
//! Must not: touch messages or cursors.

use crate::broker::delivery::subscriptions::remember_groups;
use crate::broker::evidence::contracts::end_operations;
use crate::broker::protocol::settings::{PolicyPatch, merged, merged_options};
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::protocol::{BrokerError, Configure, ConfigureReply, Patch};
use crate::broker::rules::auto_partitions::remember_count;
use crate::broker::rules::create::options_on_use;
use crate::broker::rules::policy::{options_of, stage_policy};
use crate::broker::staging::Staging;
use crate::broker::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::broker::state::memory::queue_bytes;
use crate::format::attribute::dispatch::{self, DispatchOptions};
use crate::format::attribute::partitions::SINCE_FORMAT;
use crate::format::attribute::policy::QueuePolicy;
use crate::format::attribute::team::{AllOptions, Quota};
use crate::format::delta::{Delta, QueueDef};
use crate::meters::Event;
use crate::types::{GroupId, QueueOptions, name_bytes};

/// The record of a queue with ordinary texts is smaller than this.
const SMALL_RECORD_BYTES: u64 = 2048;

/// The labels and options of a queue.
pub(crate) type Configuration = (ConfigureReply, QueuePolicy);

/// What a configure request does.
#[derive(Debug)]
pub(crate) struct QueueChange {
    /// `None` for a new queue.
    pub(crate) before: Option<Configuration>,
    pub(crate) after: Configuration,
    /// What a reset of every option would give.
    pub(crate) defaults: Configuration,
    pub(crate) forced: Vec<ForcedOption>,
}

#[derive(Debug)]
pub(crate) struct ForcedOption {
    pub(crate) name: &'static str,
    pub(crate) policy: String,
    pub(crate) overrides_request: bool,
}

/// The released reply tells only the result.
impl From<ConfigureReply> for QueueChange {
    fn from(reply: ConfigureReply) -> QueueChange {
        let after = (reply, QueuePolicy::default());
        QueueChange { before: None, defaults: after.clone(), after, forced: Vec::new() }
    }
}

/// Decides a configure request without changing anything.
pub(super) fn plan_change(
    cx: &Staging<'_, impl Journal>,
    change: &Configure,
    policy: &PolicyPatch,
) -> Result<QueueChange, Interrupt> {
    let limit = cx.settings.name_bytes;
    let bytes = name_bytes(&change.queue, "", "");
    if bytes > limit {
        return Err(BrokerError::NameTooLong { bytes, limit }.into());
    }
    if matches!(policy.partition_idle_seconds, Patch::Set(Some(_))) {
        cx.require_format(SINCE_FORMAT, "the option partitionIdleSeconds")?;
    }
    for (patch, what) in [
        (&policy.auto_partitions, "the option autoPartitions"),
        (&policy.window_max_seconds, "the option windowBufferMax"),
    ] {
        if matches!(patch, Patch::Set(1..)) {
            cx.require_format(dispatch::SINCE_FORMAT, what)?;
        }
    }
    let known = cx.state.queue_named(&change.queue);
    let forcing = cx.teams.forcing(&change.queue);
    let defaults = forcing.over(AllOptions {
        base: cx.defaults.over(QueueOptions::configured()),
        extensions: cx.defaults.policy,
    });
    let stored = known.map(|queue| options_of(cx.state, queue));
    let mut current = forcing.over(stored.clone().unwrap_or_else(|| defaults.clone()));
    current.base.encryption_enabled |= cx.inherits_encryption(&change.queue);
    let asked = AllOptions {
        base: merged_options(&change.options, current.base, defaults.base.clone(), change.replace),
        extensions: policy.apply(current.extensions, defaults.extensions, change.replace),
    };
    let mut granted = forcing.over(asked.clone());
    if !cx.allows_format(dispatch::SINCE_FORMAT) {
        // Released clients send `retryDelay`, so it gets a warning instead of a rejection.
        granted.extensions.dispatch = DispatchOptions::default();
    }
    let forced = forcing.fields().map(|(field, policy)| ForcedOption {
        name: field.name,
        policy: policy.to_owned(),
        overrides_request: (field.differs)(&asked, &granted),
    });
    let queue = known.map_or(cx.state.next_queue, |queue| queue.id);
    let labelled = |namespace, task, all: AllOptions| {
        (ConfigureReply { queue, namespace, task, options: all.base }, all.extensions)
    };
    let (namespace, task) =
        known.map(|queue| (queue.namespace.clone(), queue.task.clone())).unwrap_or_default();
    let label = |patch, current| merged(patch, current, String::new(), change.replace);
    Ok(QueueChange {
        forced: forced.collect(),
        before: stored.map(|stored| labelled(namespace.clone(), task.clone(), stored)),
        after: labelled(label(&change.namespace, namespace), label(&change.task, task), granted),
        defaults: labelled(String::new(), String::new(), defaults),
    })
}

/// Creates a queue or changes one.
pub(in crate::broker) fn configure(
    cx: &mut Staging<'_, impl Journal>,
    change: &Configure,
    policy: &PolicyPatch,
) -> Result<QueueChange, Interrupt> {
    let planned = plan_change(cx, change, policy)?;
    let QueueChange { before, after: (after, policy), .. } = &planned;
    let created = cx.state.queues.get(&after.queue).map(|queue| queue.created);
    if before.as_ref() == Some(&planned.after) {
        if after.options.encryption_enabled {
            // The option may have been set before there was a key.
            cx.room(DELTA_BYTES)?;
            cx.apply_encryption_option(after.queue);
        }
        return Ok(planned);
    }
    if before.is_none() {
        cx.admit_one(Quota::Queues, &change.queue)?;
    }
    let texts = [&change.queue, &after.namespace, &after.task, &after.options.retention_sink_hold];
    let bytes = 2 * DELTA_BYTES + texts.iter().map(|text| text.len() as u64).sum::<u64>();
    match cx.journal.fits(0, bytes) {
        Fit::Now | Fit::Full { .. } => {}
        Fit::Later => return Err(Block::Room.into()),
        Fit::TooLarge { limit } => {
            return Err(BrokerError::GroupTooLarge { bytes, limit }.into());
        }
    }
    // Changing the options of a queue, such as its retention, must work when the memory is full.
    if before.is_none() || bytes > SMALL_RECORD_BYTES {
        cx.admit_memory(queue_bytes(bytes as usize))?;
    }
    let created = created.unwrap_or_else(|| cx.stamp());
    cx.stage(&Delta::Queue(QueueDef {
        queue: after.queue,
        name: &change.queue,
        namespace: &after.namespace,
        task: &after.task,
        created,
        options: after.options.clone(),
    }));
    stage_policy(cx, after.queue, *policy);
    if before.is_none() {
        // A suspended push may have been routed by the defaults.
        let assumed = options_on_use(cx, &change.queue).extensions.dispatch.auto_partitions;
        remember_count(cx, after.queue, assumed);
    }
    cx.apply_encryption_option(after.queue);
    Ok(planned)
}

/// Deletes a queue with everything in it. `force`: open operations of its groups are given up.
pub(in crate::broker) fn delete_queue(
    cx: &mut Staging<'_, impl Journal>,
    name: &str,
    force: bool,
) -> Result<bool, Interrupt> {
    let known = cx.state.queue_named(name);
    let mut groups: Vec<GroupId> = match known {
        Some(queue) if !cx.state.ledger.contracts.is_empty() => queue.groups.values().copied().collect(),
        _ => Vec::new(),
    };
    groups.sort_unstable(); // a log does not depend on chance
    groups.iter().try_for_each(|group| cx.recheck_contract_owner(*group))?;
    end_operations(cx, &groups, force)?;
    let known = cx.state.queue_named(name);
    let Some((queue, partitions)) = known.map(|queue| (queue.id, queue.partitions.len() as u64)) else {
        return Ok(false);
    };
    remember_groups(cx, queue)?;
    if cx.journal.fits(0, 2 * DELTA_BYTES + name.len() as u64) == Fit::Later {
        return Err(Block::Room.into());
    }
    cx.stage(&Delta::QueueDeleted(queue));
    cx.remember_encryption(name);
    cx.meters.all.flow.add(Event::PartitionsDeleted, partitions);
    cx.meters.follow_queue(cx.state, queue);
    Ok(true)
}
