//! Limits, defaults and patches of options.

use super::{OptionsPatch, Patch};
use crate::format::attribute::dispatch::DispatchOptions;
use crate::format::attribute::policy::{BacklogLimit, Backoff, QueuePolicy, RetryScope};
use crate::types::QueueOptions;

/// What a page of messages or dead letters may cost.
#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    /// Most bytes of messages, beyond the first.
    pub bytes: u64,
    /// Most questions to index files.
    pub lookups: u64,
}

impl Default for PageLimits {
    fn default() -> PageLimits {
        PageLimits { bytes: 1 << 20, lookups: 10_000 }
    }
}

/// Limits and defaults of the core.
#[derive(Clone, Debug)]
pub struct CoreSettings {
    /// Most polls parked at once.
    pub parked_polls: u32,
    /// Most bytes of entries in one pop's answer; one message is delivered whatever its size.
    pub pop_bytes: u64,
    /// Most messages of a pop whose size the broker chooses.
    pub pop_batch: u32,
    /// Most partitions of a pop whose width the broker chooses.
    pub pop_partitions: u32,
    /// What a page of messages or dead letters may cost.
    pub pages: PageLimits,
    /// Tenant, queue and the longer of partition and group, in bytes.
    pub name_bytes: u64,
    /// Directory shown when it is full.
    pub data_dir: String,
    /// Time between two sweeps of retention, in microseconds.
    pub retention_sweep_us: u64,
    /// Memory for traces, in bytes.
    pub traces_bytes: u64,
    /// Age at which a trace goes, in seconds.
    pub trace_retention_seconds: u64,
    /// Most groups that have a contract.
    pub contracts: u32,
}

/// Changes to a [`QueuePolicy`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the fields are those of QueuePolicy")]
pub struct PolicyPatch {
    pub backoff: Patch<Option<Backoff>>,
    pub retry_scope: Patch<RetryScope>,
    pub max_deliveries: Patch<u32>,
    pub max_backlog: Patch<BacklogLimit>,
    pub partition_idle_seconds: Patch<Option<u32>>,
    pub auto_partitions: Patch<u32>,
    pub(crate) window_max_seconds: Patch<u32>,
    pub(crate) enforces_retry_delay: Patch<bool>,
}

impl PolicyPatch {
    pub(crate) fn apply(&self, current: QueuePolicy, default: QueuePolicy, replace: bool) -> QueuePolicy {
        let (now, reset) = (current.dispatch, default.dispatch);
        QueuePolicy {
            dispatch: DispatchOptions {
                auto_partitions: merged(
                    &self.auto_partitions,
                    now.auto_partitions,
                    reset.auto_partitions,
                    replace,
                ),
                window_max_seconds: merged(
                    &self.window_max_seconds,
                    now.window_max_seconds,
                    reset.window_max_seconds,
                    replace,
                ),
                enforces_retry_delay: merged(
                    &self.enforces_retry_delay,
                    now.enforces_retry_delay,
                    reset.enforces_retry_delay,
                    replace,
                ),
            },
            backoff: merged(&self.backoff, current.backoff, default.backoff, replace),
            retry_scope: merged(&self.retry_scope, current.retry_scope, default.retry_scope, replace),
            max_deliveries: merged(
                &self.max_deliveries,
                current.max_deliveries,
                default.max_deliveries,
                replace,
            ),
            max_backlog: merged(&self.max_backlog, current.max_backlog, default.max_backlog, replace),
            partition_idle_seconds: merged(
                &self.partition_idle_seconds,
                current.partition_idle_seconds,
                default.partition_idle_seconds,
                replace,
            ),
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

pub(in crate::broker) fn merged<T: Clone>(patch: &Patch<T>, current: T, default: T, replace: bool) -> T {
    match patch {
        Patch::Set(value) => value.clone(),
        Patch::Reset => default,
        Patch::Keep if replace => default,
        Patch::Keep => current,
    }
}

pub(in crate::broker) fn merged_options(
    patch: &OptionsPatch,
    current: QueueOptions,
    default: QueueOptions,
    replace: bool,
) -> QueueOptions {
    macro_rules! fields {
        ($($name:ident),+ $(,)?) => {
            QueueOptions { $($name: merged(&patch.$name, current.$name, default.$name, replace)),+ }
        };
    }
    fields!(
        lease_seconds,
        retry_limit,
        dead_letter_queue,
        dlq_after_max_retries,
        delayed_processing_seconds,
        window_buffer_seconds,
        dedup_window_seconds,
        retention_enabled,
        retention_seconds,
        completed_retention_seconds,
        max_wait_seconds,
        encryption_enabled,
        min_pop_wait_ms,
        priority,
        retry_delay_ms,
        ttl_seconds,
        max_size,
        retention_sink_hold,
        retention_sink_hold_max_seconds,
    )
}
