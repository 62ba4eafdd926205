//! Limits, defaults and patches of options.

use comb_storage::types::{BacklogLimit, Backoff, QueueOptions, RetryScope};

use super::BrokerError;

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

impl CoreSettings {
    /// Rejects names whose size, from `types::name_bytes`, exceeds the limit.
    #[inline]
    pub(crate) fn check_name_bytes(&self, bytes: u64) -> Result<(), BrokerError> {
        let limit = self.name_bytes;
        if bytes > limit { Err(BrokerError::NameTooLong { bytes, limit }) } else { Ok(()) }
    }
}

/// The change of one value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Patch<T> {
    /// The request has no such field. The value stays, unless the request replaces all values.
    #[default]
    Keep,
    /// The field is null, which restores the default.
    Reset,
    /// The new value.
    Set(T),
}

impl<T: Clone> Patch<T> {
    /// The value after the change. With `replace`, `Keep` restores the default.
    pub(crate) fn apply(&self, current: &T, default: &T, replace: bool) -> T {
        match self {
            Patch::Set(value) => value.clone(),
            Patch::Keep if !replace => current.clone(),
            Patch::Keep | Patch::Reset => default.clone(),
        }
    }
}

macro_rules! options_patch {
    ($($name:ident: $type:ty,)*) => {
        /// Changes to a queue's options. The setting `queues.defaults` is such a change of the built-in options.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct OptionsPatch {
            $(#[doc = concat!("See [`QueueOptions::", stringify!($name), "`].")] pub $name: Patch<$type>,)*
        }

        impl OptionsPatch {
            /// Applies [`Patch::apply`] to every option.
            pub(crate) fn apply(&self, current: &QueueOptions, default: &QueueOptions, replace: bool) -> QueueOptions {
                QueueOptions { $($name: self.$name.apply(&current.$name, &default.$name, replace),)* }
            }
        }
    };
}

options_patch! {
    lease_seconds: u32,
    retry_limit: u32,
    dead_letter_queue: bool,
    dlq_after_max_retries: bool,
    delayed_processing_seconds: u32,
    window_buffer_seconds: u32,
    dedup_window_seconds: u32,
    retention_enabled: bool,
    retention_seconds: u32,
    completed_retention_seconds: u32,
    completed_retention_bytes: u64,
    max_wait_seconds: u32,
    encryption_enabled: bool,
    min_pop_wait_ms: u32,
    priority: i64,
    retry_delay_ms: i64,
    ttl_seconds: i64,
    max_size: i64,
    retention_sink_hold: String,
    retention_sink_hold_max_seconds: u32,
    backoff: Option<Backoff>,
    retry_scope: RetryScope,
    max_deliveries: u32,
    max_backlog: BacklogLimit,
    partition_idle_seconds: Option<u32>,
    auto_partitions: u32,
    window_max_seconds: u32,
    enforces_retry_delay: bool,
}

impl OptionsPatch {
    /// The built-in options with these changes.
    pub fn over(&self, built_in: &QueueOptions) -> QueueOptions {
        self.apply(built_in, built_in, false)
    }
}
