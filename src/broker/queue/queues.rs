//! Configures and deletes queues.
//!
//! A configure request is planned first, which changes nothing and also serves previews. The plan merges the request
//! into the queue's own options, and then applies the options that policies force. Staging writes the result.
//!
//! Queue ids are assigned in ascending order and never reused, so a queue that is deleted and created again does not
//! get the old queue's messages or cursors. Queues that a push or a pop creates are defined in `rules::create`.

use comb_storage::format::attribute::{Field, Forced, OwnOptions, Quota};
use comb_storage::format::delta::{Delta, QueueDef};
use comb_storage::format::options::COMPLETED_BYTES_VERSION;
use comb_storage::meters::Event;
use comb_storage::shards::DEFAULT_AUTO_PARTITIONS;
use comb_storage::types::{GroupId, QueueId, QueueOptions, name_bytes};

use crate::delivery::subscriptions::remember_groups;
use crate::evidence::contracts::end_operations;
use crate::protocol::step::Interrupt;
use crate::protocol::{BrokerError, Configure, Patch};
use crate::rules::auto_partitions::remember_count;
use crate::rules::create::{defaults_over, dotted, options_on_use};
use crate::rules::option_checks::{check_delay, check_retention};
use crate::rules::own_options::{Resolved, enable_retention, own_options};
use crate::staging::Staging;
use crate::staging::policies::Forcing;
use crate::state::journal::DELTA_BYTES;
use crate::state::memory::queue_bytes;

/// The record of a queue with ordinary texts is smaller than this.
const SMALL_RECORD_BYTES: u64 = 2048;

/// The labels and options of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// A label by which one pop can select several queues.
    pub namespace: String,
    /// A second such label.
    pub task: String,
    /// Every option.
    pub options: QueueOptions,
}

/// The effect of a configure request on one queue.
#[derive(Debug)]
pub struct QueueChange {
    /// The id that the queue has, or would get.
    pub queue: QueueId,
    /// `None` for a new queue.
    pub before: Option<Configuration>,
    pub after: Configuration,
    /// The configuration that resetting every option would give.
    pub defaults: Configuration,
    pub forced: Vec<ForcedOption>,
    /// The same without what policies force.
    pub own: OwnChange,
}

/// The change of a queue's own configuration, without what policies force. An own value that is unknown appears as its
/// default (see `rules::own_options`).
#[derive(Debug)]
pub struct OwnChange {
    /// Before the request. For a new queue, what it starts with.
    pub before: Configuration,
    /// After the request.
    pub after: Configuration,
    /// What resetting every option would give.
    pub defaults: Configuration,
}

impl QueueChange {
    /// The maximum size of the records that stage this change.
    pub(crate) fn bytes(&self, queue: &str) -> u64 {
        let (after, own) = (&self.after, &self.own.after);
        let texts = [
            &after.namespace,
            &after.task,
            &after.options.retention_sink_hold,
            &own.options.retention_sink_hold,
        ];
        2 * DELTA_BYTES + (queue.len() + texts.iter().map(|text| text.len()).sum::<usize>()) as u64
    }
}

/// An option whose value a policy determines.
#[derive(Debug)]
pub struct ForcedOption {
    pub name: &'static str,
    pub policy: String,
    pub overrides_request: bool,
}

/// Computes the effect of a configure request under the policies in `forcing`, without changing anything.
pub(crate) fn plan_change(
    cx: &Staging<'_>,
    forcing: &Forcing<'_>,
    change: &Configure,
) -> Result<(QueueChange, Resolved), Interrupt> {
    cx.settings.check_name_bytes(name_bytes(&change.queue, "", ""))?;
    if matches!(change.options.completed_retention_bytes, Patch::Set(1..)) {
        cx.require_format(COMPLETED_BYTES_VERSION, "completedRetentionBytes")?;
    }
    let rule =
        cx.state.assignment().and_then(|own| own.map.rule(&change.queue)).filter(|rule| rule.is_spread());
    let known = cx.state.queue_named(&change.queue);
    let patched = |current: &QueueOptions, defaults: &QueueOptions| {
        let mut options = change.options.apply(current, defaults, change.replace);
        // A replacement that does not name encryption leaves it on.
        options.encryption_enabled |=
            current.encryption_enabled && change.options.encryption_enabled == Patch::Keep;
        options
    };
    let mut own_defaults = defaults_over(cx, &QueueOptions::configured());
    let count = &mut own_defaults.auto_partitions;
    if let Some(rule) = rule.filter(|rule| rule.auto_partitions != (*count > 0)) {
        *count = if rule.auto_partitions { DEFAULT_AUTO_PARTITIONS } else { 0 };
    }
    let defaults = forcing.over(own_defaults.clone());
    // Clients create a spread queue with an empty request, and it must equal a queue that its first use has created.
    let is_first_use =
        rule.is_some() && known.is_none() && !change.replace && change.options == Default::default();
    let mut initial = own_defaults.clone();
    if is_first_use {
        let auto_partitions = initial.auto_partitions;
        initial = QueueOptions { auto_partitions, ..defaults_over(cx, &QueueOptions::created_on_use()) };
    }
    let own = known.map_or_else(|| OwnOptions::new(initial, |_| false), |queue| own_options(cx, queue));
    let Resolved { own: OwnOptions(mut before), .. } = Resolved::new(forcing, &own);
    before.values.encryption_enabled |= cx.inherits_encryption(&change.queue);
    let asked = patched(&forcing.over(before.values.clone()), &defaults);
    let granted = forcing.over(asked.clone());
    let mut values = patched(&before.values, &own_defaults);
    if forcing.over(values.clone()) != granted {
        // The request sets an age limit, and relies on a policy to enable retention.
        enable_retention(&mut values);
        let unforced = Forced::new(granted.clone(), |name| !forcing.contains(name));
        unforced.fields().for_each(|field| (field.copy)(&granted, &mut values));
    }
    // An unknown value becomes known if the result of the request does not depend on it.
    let from_defaults = patched(&own_defaults, &own_defaults);
    let is_unknown = |field: &Field| (field.differs)(&values, &from_defaults) && before.contains(field.name);
    let resolved = Resolved::new(forcing, &OwnOptions::new(values.clone(), is_unknown));
    cx.check_owner(|parts| parts.configured(&change.queue, resolved.effective.auto_partitions))?;
    if change.is_checked {
        check_retention(&change.options, &resolved.effective)
            .and_then(|()| check_delay(known.map(|queue| &queue.options), &resolved.effective))
            .map_err(|cause| BrokerError::InvalidOptions(format!("in queue {:?}, {cause}", change.queue)))?;
    }
    let forced = forcing.fields().map(|(field, policy)| ForcedOption {
        name: field.name,
        policy: policy.to_owned(),
        overrides_request: (field.differs)(&asked, &granted),
    });
    let queue = known.map_or(cx.state.next_queue(), |queue| queue.id);
    let labelled = |(namespace, task): &(String, String), options: QueueOptions| Configuration {
        namespace: namespace.clone(),
        task: task.clone(),
        options,
    };
    let (namespace, task) = if is_first_use { dotted(&change.queue) } else { Default::default() };
    let old = known.map_or((namespace.to_owned(), task.to_owned()), |queue| {
        (queue.namespace.clone(), queue.task.clone())
    });
    let label = |patch: &Patch<String>, current| patch.apply(current, &String::new(), change.replace);
    let (new, none) = ((label(&change.namespace, &old.0), label(&change.task, &old.1)), Default::default());
    let planned = QueueChange {
        queue,
        forced: forced.collect(),
        before: known.map(|queue| labelled(&old, queue.options.clone())),
        after: labelled(&new, resolved.effective.clone()),
        defaults: labelled(&none, defaults),
        own: OwnChange {
            before: labelled(&old, shown(&before, &own_defaults)),
            after: labelled(&new, shown(&resolved.own.0, &own_defaults)),
            defaults: labelled(&none, own_defaults),
        },
    };
    Ok((planned, resolved))
}

/// Own options, with the defaults in place of the unknown ones.
pub(super) fn shown(own: &Forced, defaults: &QueueOptions) -> QueueOptions {
    let mut values = own.values.clone();
    own.fields().for_each(|field| (field.copy)(defaults, &mut values));
    values
}

/// Stages a planned change. The caller has checked that [`QueueChange::bytes`] fit the open commit.
pub(crate) fn stage_change(cx: &mut Staging<'_>, name: &str, planned: &QueueChange, resolved: &Resolved) {
    let QueueChange { queue, after: Configuration { namespace, task, options }, .. } = planned;
    if planned.before.as_ref() != Some(&planned.after) {
        let created = cx.state.queues().get(queue).map(|queue| queue.created).unwrap_or_else(|| cx.stamp());
        cx.stage(&Delta::Queue(QueueDef {
            queue: *queue,
            name,
            namespace,
            task,
            created,
            options: options.into(),
        }));
    }
    resolved.stage(cx, *queue);
}

/// Creates a queue or changes one.
pub(crate) fn configure(cx: &mut Staging<'_>, change: &Configure) -> Result<QueueChange, Interrupt> {
    let (planned, resolved) = plan_change(cx, &cx.policies.forcing(&change.queue), change)?;
    let QueueChange { queue, before, after, .. } = &planned;
    if before.as_ref() == Some(after) && resolved.has_own_stored(cx, *queue) {
        return Ok(planned);
    }
    if before.is_none() {
        cx.admit_one(Quota::Queues, &change.queue)?;
    }
    let bytes = planned.bytes(&change.queue);
    cx.room_in_one_commit(bytes)?;
    // Changing the options of a queue, such as its retention, must work when the memory is full.
    if before.is_none() || bytes > SMALL_RECORD_BYTES {
        cx.admit_memory(queue_bytes(bytes as usize))?;
    }
    stage_change(cx, &change.queue, &planned, &resolved);
    if before.is_none() {
        // A suspended push may have been routed with the default `autoPartitions`. Deduplication must search there too.
        let assumed = options_on_use(cx, &change.queue).auto_partitions;
        remember_count(cx, *queue, assumed);
    }
    Ok(planned)
}

/// Deletes a queue with everything in it, and returns whether it existed. With `force`, the open operations of its
/// groups are abandoned. `prepare` removes what refers to the queue by name; it runs once the deletion can no longer be
/// rejected.
pub(crate) fn delete_queue(
    cx: &mut Staging<'_>,
    name: &str,
    force: bool,
    prepare: impl FnOnce(&mut Staging<'_>) -> Result<(), Interrupt>,
) -> Result<bool, Interrupt> {
    let known = cx.state.queue_named(name);
    let mut groups: Vec<GroupId> = match known {
        Some(queue) if !cx.state.ledger().contracts.is_empty() => queue.groups.values().copied().collect(),
        _ => Vec::new(),
    };
    // The order of a hash map is random, and the order of the records must be deterministic.
    groups.sort();
    groups.iter().try_for_each(|group| cx.recheck_contract_owner(*group))?;
    end_operations(cx, &groups, force)?;
    prepare(cx)?;
    let known = cx.state.queue_named(name);
    let Some((queue, partitions)) = known.map(|queue| (queue.id, queue.partitions.len() as u64)) else {
        return Ok(false);
    };
    remember_groups(cx, queue)?;
    cx.room(2 * DELTA_BYTES + name.len() as u64)?;
    cx.stage(&Delta::QueueDeleted(queue));
    cx.remember_encryption(name);
    cx.meters.all.flow.add(Event::PartitionsDeleted, partitions);
    cx.meters.follow_queue(cx.state, queue);
    Ok(true)
}
