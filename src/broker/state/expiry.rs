//! The age limits of a queue, as log times.

use super::{Partition, Queue, State};
use crate::types::{LogTime, QueueOptions};

/// Copies go with their dead letters, lanes with their operations.
pub(in crate::broker) fn is_swept(partition: &Partition) -> bool {
    partition.dead_letters_of().is_none() && partition.lane_of().is_none()
}

pub(crate) fn is_limited(options: &QueueOptions) -> bool {
    let gated = options.retention_seconds.max(options.completed_retention_seconds) > 0;
    options.max_wait_seconds > 0 || (options.retention_enabled && gated)
}

/// Whether the age of messages matters in a client's queue.
pub(in crate::broker) fn depends_on_age(queue: &Queue) -> bool {
    let options = &queue.options;
    let is_delayed = options.delayed_processing_seconds > 0 || options.window_buffer_seconds > 0;
    !queue.name.is_empty() && (is_delayed || is_limited(options))
}

/// Since when messages are kept.
#[derive(Clone, Copy, Debug)]
pub(in crate::broker) struct Cutoffs {
    /// Older messages go.
    pub(in crate::broker) all: Option<LogTime>,
    /// The age at which they do, in seconds.
    pub(in crate::broker) max_age: Option<u32>,
    /// By the limit on how long they wait, which is the shorter one.
    pub(in crate::broker) waits: bool,
    /// Older messages go once every group has passed them. Nothing where `all` says as much.
    pub(in crate::broker) completed: Option<LogTime>,
}

impl Cutoffs {
    pub(in crate::broker) fn of(state: &State, queue: &Queue, now: LogTime) -> Cutoffs {
        Cutoffs::under(&queue.options, state, queue, now)
    }

    /// The cutoffs that a queue would have with these options.
    pub(in crate::broker) fn under(
        options: &QueueOptions,
        state: &State,
        queue: &Queue,
        now: LogTime,
    ) -> Cutoffs {
        let gate = options.retention_enabled;
        // There is no archive that could say what it has, so what is held for one is held for the longest time.
        let is_held = !options.retention_sink_hold.is_empty();
        let held = if is_held { options.retention_sink_hold_max_seconds } else { 0 };
        let limit = |seconds: u32| (gate && seconds > 0).then_some(seconds.max(held));
        let age = limit(options.retention_seconds);
        let wait = (options.max_wait_seconds > 0).then_some(options.max_wait_seconds);
        let all = age.into_iter().chain(wait).min();
        let completed = limit(options.completed_retention_seconds);
        let completed = completed.filter(|seconds| all.is_none_or(|all| *seconds < all));
        // Evidence archives, like deduplication windows, do not age during downtime.
        let since = |seconds: u32| {
            if queue.name.is_empty() {
                now.minus_seconds(u64::from(seconds))
            } else {
                state.age.cutoff(now, seconds)
            }
        };
        Cutoffs {
            all: all.map(since),
            max_age: all,
            waits: age.is_none_or(|age| all < Some(age)),
            completed: completed.map(since),
        }
    }

    /// The later one.
    pub(in crate::broker) fn latest(&self) -> Option<LogTime> {
        self.all.max(self.completed)
    }
}
