//! Creates queues and partitions on first use.

use comb_storage::format::attribute::OwnOptions;
use comb_storage::format::delta::{Delta, PartitionDef, QueueDef};
use comb_storage::format::options::COMPLETED_BYTES_VERSION;
use comb_storage::meters::Event;
use comb_storage::types::{PartitionId, QueueId, QueueOptions};

use super::own_options::Resolved;
use crate::staging::Staging;

/// Namespace and task of a queue that nobody configured: the first two parts of its dotted name.
#[must_use]
pub(crate) fn dotted(name: &str) -> (&str, &str) {
    let mut parts = name.split('.');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// The options that a queue of this name gets if its first use creates it.
pub(crate) fn options_on_use(cx: &Staging<'_>, name: &str) -> QueueOptions {
    cx.policies.forcing(name).over(own_on_use(cx, name))
}

/// The options of `queues.defaults`, without those that the cluster cannot store yet.
pub(crate) fn defaults_over(cx: &Staging<'_>, built_in: &QueueOptions) -> QueueOptions {
    let mut options = cx.defaults.over(built_in);
    if !cx.state.allows_format(COMPLETED_BYTES_VERSION) {
        options.completed_retention_bytes = 0;
    }
    options
}

pub(crate) fn own_on_use(cx: &Staging<'_>, name: &str) -> QueueOptions {
    let mut options = defaults_over(cx, &QueueOptions::created_on_use());
    options.encryption_enabled |= cx.inherits_encryption(name);
    options
}

/// A queue by name, created if there is none. At most `DELTA_BYTES` and three times the name in records.
pub(crate) fn queue_on_use(cx: &mut Staging<'_>, name: &str) -> QueueId {
    if let Some(queue) = cx.state.queue_named(name) {
        return queue.id;
    }
    let (namespace, task) = dotted(name);
    let (queue, created) = (cx.state.next_queue(), cx.stamp());
    let resolved =
        Resolved::new(&cx.policies.forcing(name), &OwnOptions::new(own_on_use(cx, name), |_| false));
    let options = (&resolved.effective).into();
    cx.stage(&Delta::Queue(QueueDef { queue, name, namespace, task, created, options }));
    resolved.stage(cx, queue);
    queue
}

/// A partition by name, created with its queue if there is none.
pub(crate) fn partition_on_use(cx: &mut Staging<'_>, queue: &str, name: &str) -> PartitionId {
    let queue = queue_on_use(cx, queue);
    let known = cx.state.queues().get(&queue).and_then(|queue| cx.state.loaded_named(queue, name));
    if let Some(partition) = known {
        return partition;
    }
    assert!(
        cx.state.queues().get(&queue).is_some_and(|queue| cx.state.knows_name(queue, name)),
        "invariant violated: partition {name:?} may exist on disk"
    );
    let (partition, created) = (cx.state.next_partition(), cx.stamp());
    let first = cx.state.first_offset(queue, name);
    let empty = PartitionDef::empty(partition, queue, name, created);
    cx.stage(&Delta::Partition(PartitionDef { next: first, start: first, ..empty }));
    cx.meters.count(cx.state, queue, &[(Event::PartitionsCreated, 1)]);
    cx.meters.follow_queue(cx.state, queue);
    partition
}
