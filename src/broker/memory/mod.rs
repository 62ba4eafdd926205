//! The memory budget of the process: what each part uses, and how much more each kind of request may take (`docs/adr/0054`).
//!
//! The owner of each part publishes its size here. The budget only does arithmetic: it reads no clock and no file, so the
//! simulator runs it unchanged.

mod shares;
#[cfg(test)]
mod tests;

pub use self::shares::{Priority, Shares};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use comb_storage::meters::Number;

pub(crate) use self::shares::Reserve;

/// The smallest limit under which a daemon is useful.
pub const LIMIT_MIN: u64 = 32 << 20;

/// Declares the parts with their names in the API and their kinds.
macro_rules! parts {
    ($($(#[$doc:meta])* $part:ident $name:literal $kind:ident,)*) => {
        /// A use of memory.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Part {
            $($(#[$doc])* $part,)*
        }

        impl Part {
            pub const ALL: &[Part] = &[$(Part::$part,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Part::$part => $name,)*
                }
            }

            fn kind(self) -> Kind {
                match self {
                    $(Part::$part => Kind::$kind,)*
                }
            }
        }
    };
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A restart loads it again.
    State,
    /// It cannot be freed on demand, but a restart frees it.
    Process,
    /// It is freed when its requests end.
    Transient,
    /// It shrinks on demand.
    Cache,
}

parts! {
    /// With their names and spans.
    Partitions "partitions" State,
    /// With leases and ready lists.
    Cursors "cursors" State,
    /// With consumer groups.
    Queues "queues" State,
    DeadLetters "dead_letters" State,
    Evidence "evidence" State,
    /// The rows of segments that have no index file yet.
    Index "index" State,
    /// Options, subscriptions and retry state.
    Attributes "attributes" State,
    Keys "kv" State,
    Timers "timers" State,
    Streams "streams" State,
    Traces "traces" State,
    Ephemeral "ephemeral" Process,
    Connections "connections" Process,
    Metrics "metrics" Process,
    /// What an idle daemon uses.
    Base "base" Process,
    Requests "requests" Transient,
    Commits "commits" Transient,
    Caches "caches" Cache,
    /// Bloom filters of transaction ids.
    Filters "filters" Cache,
}

impl Part {
    /// What an operator can do to make this part smaller.
    fn remedy(self) -> &'static str {
        match self {
            Part::Partitions | Part::Cursors => {
                "consume the backlog, let finished partitions expire (completedRetentionSeconds), delete queues or groups"
            }
            Part::Queues | Part::Attributes => "delete unused queues and consumer groups",
            Part::DeadLetters => "purge or replay dead letters",
            Part::Evidence => "settle open operations",
            Part::Index => "check that index files can be written, lower log.segment_bytes",
            Part::Keys => "delete keys",
            Part::Timers => "cancel timers",
            Part::Streams => "delete stream queries",
            Part::Traces => "lower limits.traces_kept_bytes",
            Part::Ephemeral => "consume or delete ephemeral queues",
            Part::Connections => "close connections",
            Part::Metrics => "lower metrics.history_bytes",
            Part::Base | Part::Requests | Part::Commits | Part::Caches | Part::Filters => {
                "send fewer or smaller requests"
            }
        }
    }
}

/// Bytes by part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes([u64; Part::ALL.len()]);

impl Sizes {
    pub fn get(&self, part: Part) -> u64 {
        self.0.get(part as usize).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, part: Part, bytes: u64) {
        if let Some(size) = self.0.get_mut(part as usize) {
            *size += bytes;
        }
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    fn of_kind(&self, kind: Kind) -> u64 {
        Part::ALL.iter().filter(|part| part.kind() == kind).map(|part| self.get(*part)).sum()
    }

    /// The largest part that does not shrink by itself.
    fn largest(&self) -> Part {
        let parts = Part::ALL.iter().copied().filter(|part| part.kind() != Kind::Cache);
        parts.max_by_key(|part| self.get(*part)).unwrap_or(Part::Base)
    }
}

/// The memory that the process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
    /// `setting`, `cgroup` or `machine`.
    pub source: &'static str,
    /// `memory.limit`, even if a lower limit applies.
    pub setting: Option<u64>,
}

impl Limit {
    /// The lowest of `memory.limit`, the machine's memory and what the cgroup allows.
    pub fn lowest(setting: Option<u64>, machine: Option<u64>, cgroup: Option<u64>) -> Option<Limit> {
        [(setting, "setting"), (machine, "machine"), (cgroup, "cgroup")]
            .into_iter()
            .filter_map(|(bytes, source)| Some(Limit { bytes: bytes?, source, setting }))
            .min_by_key(|limit| limit.bytes)
    }

    /// What an operator changes to raise it.
    pub fn origin(self) -> &'static str {
        match self.source {
            "cgroup" => "the memory limit of the container or service",
            "machine" => "the memory of the machine",
            _ => "memory.limit",
        }
    }
}

/// The budget. Without a limit nothing is measured or rejected.
#[derive(Debug, Default)]
pub struct Budget {
    limit: ArcSwapOption<Limit>,
    parts: [Number; Part::ALL.len()],
    reserve: [Number; 5],
    /// The anonymous memory of the process; 0 if it also belongs to a program that embeds Comb.
    pub anonymous: Number,
    /// Anonymous memory that no part explains: small tables, fragmentation and free memory of the allocator.
    pub other: Number,
    /// Requests that were rejected for memory.
    pub rejections: Number,
    /// 1 from a rejection until there has been none for some seconds.
    pub rejecting: Number,
}

impl Budget {
    pub fn set_limit(&self, limit: Limit) {
        self.limit.store(Some(Arc::new(limit)));
    }

    pub fn limit(&self) -> Option<Limit> {
        self.limit.load().as_deref().copied()
    }

    pub fn set(&self, part: Part, bytes: u64) {
        self.parts.get(part as usize).inspect(|gauge| gauge.set(bytes));
    }

    /// Publishes the parts that the storage thread owns.
    pub(crate) fn set_storage(&self, sizes: &Sizes, reserve: Reserve) {
        let state = Part::ALL.iter().copied().filter(|part| part.kind() == Kind::State);
        state
            .chain([Part::Commits, Part::Caches, Part::Filters])
            .for_each(|part| self.set(part, sizes.get(part)));
        let Reserve { cursors, scans, next_group, rebuild, resize } = reserve;
        self.reserve
            .iter()
            .zip([cursors, scans, next_group, rebuild, resize])
            .for_each(|(gauge, bytes)| gauge.set(bytes));
    }

    /// The current numbers, if there is a limit.
    pub fn shares(&self) -> Option<Shares> {
        let [cursors, scans, next_group, rebuild, resize] = self.reserve.each_ref().map(Number::get);
        Some(Shares {
            limit: self.limit()?,
            sizes: Sizes(self.parts.each_ref().map(Number::get)),
            other: self.other.get(),
            reserve: Reserve { cursors, scans, next_group, rebuild, resize },
        })
    }
}

/// The fixed buffers of replication, the archive and disk reads are made for so much memory.
const BUFFERS_MADE_FOR: u64 = 2 << 30;

/// The daemon's limit, up to `BUFFERS_MADE_FOR`. Those buffers outlive the budget of one opening of the data directory.
static BUFFER_SCALE: AtomicU64 = AtomicU64::new(BUFFERS_MADE_FOR);

pub fn scale_buffers_to(limit: Limit) {
    BUFFER_SCALE.store(limit.bytes.clamp(BUFFERS_MADE_FOR / 32, BUFFERS_MADE_FOR), Ordering::Relaxed);
}

/// The size of a buffer that has no setting and no part of its own, given its size with plenty of memory.
pub fn buffer_bytes(usual: u64) -> u64 {
    usual * BUFFER_SCALE.load(Ordering::Relaxed) / BUFFERS_MADE_FOR
}

/// A size for people, rounded up.
pub fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}
