//! Stages the options of a queue that its record does not store, and what follows from their change.

use comb_storage::format::options::changed_attributes;
use comb_storage::types::{BacklogLimit, QueueId, QueueOptions};

use super::auto_partitions::remember_count;
use crate::protocol::{OptionsPatch, Patch};
use crate::staging::Staging;
use crate::state::Touched;

/// Sets the options of new queues. Call it at startup.
pub(crate) fn set_queue_defaults(cx: &mut Staging<'_>, defaults: OptionsPatch) {
    let is_limit = |limit: &BacklogLimit| *limit != BacklogLimit::default();
    cx.backlogs.has_limits = matches!(&defaults.max_backlog, Patch::Set(limit) if is_limit(limit))
        || cx.state.queues().values().any(|queue| is_limit(&queue.options.max_backlog));
    *cx.defaults = defaults;
}

/// Gives a queue these options, after the caller has staged its record. The records are smaller than 200 bytes.
pub(crate) fn stage_options(cx: &mut Staging<'_>, queue: QueueId, after: &QueueOptions) {
    let Some(before) = cx.state.queues().get(&queue).map(|queue| queue.options.clone()) else { return };
    changed_attributes(queue, &before, after).iter().for_each(|record| cx.stage_attribute(record));
    remember_count(cx, queue, before.auto_partitions);
    if after.window_max_seconds != before.window_max_seconds {
        cx.state.touched.push(Touched::Delays(queue));
    }
    cx.backlogs.has_limits |= after.max_backlog != BacklogLimit::default();
    if after.max_backlog != before.max_backlog {
        cx.backlogs.forget(queue);
    }
}
