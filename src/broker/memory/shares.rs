//! How the limit is divided. All levels are sixteenths of the limit.

use super::{Kind, Limit, Part, Sizes, mib};

/// What Comb's own memory stays below. The rest is for the kernel, the program's code and the allocator.
const USABLE: u64 = 14;

/// A start is refused above this level.
const STARTABLE: u64 = 15;

/// The request memory that caches leave free.
const REQUESTS_WANTED: u64 = 4;

/// The request memory that is always available.
const REQUESTS_MIN: u64 = 1;

/// The most that the filters of transaction ids take.
const FILTERS_MAX: u64 = 8;

/// The memory of an idle daemon.
const BASE_BYTES: u64 = 8 << 20;

/// Who asks for memory. Work that ends other work may use more, so that a full daemon can always be drained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// New work: pushes, queues, keys, timers and traces.
    #[default]
    Produce,
    /// What consumers need: groups, locks, stream state, due timers, and the writes of a transaction that acks.
    Consume,
    /// Dead letters, and the first group of a queue.
    Finish,
}

/// Memory that is not in use yet, but will be without any further admission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserve {
    /// The cursors that draining the backlog creates.
    pub(crate) cursors: u64,
    /// The same for partitions that have not been evaluated for their groups yet. This is an upper bound.
    pub(crate) scans: u64,
    /// Cursors for one more consumer group in every queue. Only producers have to leave this free.
    pub(crate) next_group: u64,
    /// The temporary memory for building an index file.
    pub(crate) rebuild: u64,
    /// The temporary copy of a table that is nearly full. It borrows from caches and requests, not from the state.
    pub(crate) resize: u64,
}

/// The budget at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Shares {
    pub limit: Limit,
    pub sizes: Sizes,
    pub other: u64,
    pub reserve: Reserve,
}

impl Shares {
    /// `Part::Base` in a daemon.
    pub const BASE_BYTES: u64 = BASE_BYTES;

    fn level(&self, sixteenths: u64) -> u64 {
        self.limit.bytes / 16 * sixteenths
    }

    /// Memory that neither ends with a request nor shrinks on demand.
    fn fixed(&self) -> u64 {
        self.sizes.of_kind(Kind::State) + self.sizes.of_kind(Kind::Process) + self.other
    }

    /// The reserved memory that a request of this priority must leave free.
    pub fn reserved(&self, priority: Priority) -> u64 {
        let Reserve { cursors, scans, next_group, rebuild, .. } = self.reserve;
        match priority {
            Priority::Produce => cursors + rebuild + scans + next_group,
            Priority::Consume => cursors + rebuild + scans,
            Priority::Finish => cursors + rebuild,
        }
    }

    fn threshold(&self, priority: Priority) -> u64 {
        self.level(match priority {
            Priority::Produce => 11,
            Priority::Consume => 12,
            Priority::Finish => 13,
        })
    }

    /// By how much requests of this priority may still grow the state.
    pub fn headroom(&self, priority: Priority) -> u64 {
        let headroom = self.threshold(priority).saturating_sub(self.fixed() + self.reserved(priority));
        match priority {
            // Large requests borrow the memory that the state does not use yet.
            Priority::Produce => {
                headroom.min(self.unused().saturating_sub(self.sizes.of_kind(Kind::Transient)))
            }
            Priority::Consume => headroom.min(self.unused()),
            Priority::Finish => headroom,
        }
    }

    /// What is left for requests, caches and further temporary copies.
    pub(crate) fn unused(&self) -> u64 {
        self.level(USABLE).saturating_sub(self.fixed() + self.reserve.rebuild + self.reserve.resize)
    }

    /// How much of what producers may fill is used or reserved. They are rejected at 1.
    pub fn fullness(&self) -> f64 {
        let share = |bytes: u64, of: u64| (self.fixed() + bytes) as f64 / of as f64;
        share(self.reserved(Priority::Produce), self.threshold(Priority::Produce))
            .max(share(self.reserve.rebuild + self.reserve.resize, self.level(USABLE)))
    }

    /// Whether state that can be removed early should be removed now.
    pub fn is_under_pressure(&self) -> bool {
        self.fullness() >= 0.8
    }

    /// Whether even a pop could exceed the limit. Only state that was written under a higher limit gets this large.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.sizes.of_kind(Kind::State) + self.sizes.get(Part::Base) > self.level(USABLE)
    }

    /// The memory for requests and responses.
    pub fn for_requests(&self) -> u64 {
        self.unused().saturating_sub(self.sizes.of_kind(Kind::Cache)).max(self.level(REQUESTS_MIN))
    }

    /// The memory for the filters of transaction ids. They precede the other caches, because every push needs them.
    pub(crate) fn for_filters(&self) -> u64 {
        let free = self.unused().saturating_sub(self.reserve.cursors + self.level(REQUESTS_WANTED - 1));
        free.clamp(self.level(1) / 2, self.level(FILTERS_MAX))
    }

    /// The limit under which `for_filters` would be `wanted` instead of `current`.
    pub(crate) fn limit_for_filters(&self, wanted: u64, current: u64) -> u64 {
        let added = wanted.saturating_sub(current) * 16 / FILTERS_MAX;
        (self.limit.bytes + added).next_multiple_of(64 << 20)
    }

    /// The memory for all other caches together.
    pub(crate) fn for_caches(&self) -> u64 {
        let requests = self.level(REQUESTS_WANTED).max(self.sizes.of_kind(Kind::Transient));
        self.unused()
            .saturating_sub(self.reserve.cursors + requests + self.sizes.get(Part::Filters))
            .max(self.limit.bytes / 64)
    }

    /// What fills the memory, and what to do.
    pub fn summary(&self) -> String {
        format!(
            "{}; {}, or raise {}",
            self.usage(Priority::Produce),
            self.sizes.largest().remedy(),
            self.limit.origin()
        )
    }

    fn usage(&self, priority: Priority) -> String {
        format!(
            "of the limit of {} (memory.limit), {} are in use, most by {}, and {} are reserved for draining the backlog",
            mib(self.limit.bytes),
            mib(self.fixed() + self.sizes.of_kind(Kind::Transient)),
            self.sizes.largest().name(),
            mib(self.reserved(priority)),
        )
    }

    /// Whether a request was rejected for its own size, and not because the state is nearly full.
    pub(crate) fn is_oversized(&self, priority: Priority, growth: u64) -> bool {
        growth > self.level(1) && priority == Priority::Produce && !self.is_under_pressure()
    }

    /// Why `growth` bytes were not admitted, and what to do.
    pub(crate) fn explain(&self, priority: Priority, growth: u64) -> String {
        let remedy = match self.is_oversized(priority, growth) {
            true => "send smaller requests",
            false => self.sizes.largest().remedy(),
        };
        format!(
            "not enough memory: this request needs {} KiB; {}. Nothing was changed: {remedy}, or raise {}",
            growth.div_ceil(1 << 10),
            self.usage(priority),
            self.limit.origin(),
        )
    }
}

impl Limit {
    /// Whether a daemon that needs so many bytes may start.
    pub(crate) fn starts_with(self, bytes: u64) -> bool {
        bytes <= self.bytes / 16 * STARTABLE
    }

    /// The limit under which a state of this size, with its reserve, can be drained.
    pub(crate) fn needed_for(bytes: u64) -> u64 {
        ((bytes + BASE_BYTES) / 12 * 16).next_multiple_of(16 << 20)
    }
}
