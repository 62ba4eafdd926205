//! The options of a queue. `docs/QUEUE-OPTIONS.md` describes their effects, and `format::options` how they are stored.

/// Maximum delay of a redelivery: seven days.
pub const MAX_DELAY_MS: u32 = 604_800_000;

/// The value of `retry_limit` or `max_deliveries` that means no limit.
pub const UNLIMITED: u32 = u32::MAX;

/// Unless `max_deliveries` is set, a message is dead-lettered after this many expired leases.
const EXPIRIES_MAX: u32 = 20;

/// Unless a queue sets a delay, every retry but the first waits this long.
pub const LATER_RETRY_MS: u64 = 1000;

/// The default of `partitionIdleSeconds`.
pub const DEFAULT_IDLE_SECONDS: u64 = 30 * 86_400;

/// All options of a queue, except its namespace and task labels.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueOptions {
    /// Duration of a lease.
    pub lease_seconds: u32,
    /// Redeliveries after a `failed` ack, before the message is dead-lettered. `u32::MAX` means no limit.
    pub retry_limit: u32,
    /// Messages without retries left are dead-lettered if this or `dlq_after_max_retries` is set.
    pub dead_letter_queue: bool,
    /// See `dead_letter_queue`.
    pub dlq_after_max_retries: bool,
    /// How long a message stays invisible after its push.
    pub delayed_processing_seconds: u32,
    /// How long a partition must have had no push before its messages are visible.
    pub window_buffer_seconds: u32,
    /// The deduplication window, or 0 for no deduplication.
    pub dedup_window_seconds: u32,
    /// Enables `retention_seconds` and `completed_retention_seconds`.
    pub retention_enabled: bool,
    /// Maximum age of any message, or 0 for no limit.
    pub retention_seconds: u32,
    /// Maximum age of a message that every group has passed, or 0 for no limit.
    pub completed_retention_seconds: u32,
    /// The stored size of the queue above which the oldest messages that every group has passed are removed, or 0 for
    /// no limit. It applies regardless of `retention_enabled`.
    pub completed_retention_bytes: u64,
    /// Maximum age of any message, regardless of `retention_enabled`, or 0 for no limit.
    pub max_wait_seconds: u32,
    /// Encrypts payloads at rest. Without a key, they are rejected.
    pub encryption_enabled: bool,
    /// From 0 to 60000. It has no effect.
    pub min_pop_wait_ms: u32,
    /// It has no effect.
    pub priority: i64,
    /// The constant delay before a failed message is delivered again, if `enforces_retry_delay` is set.
    pub retry_delay_ms: i64,
    /// It has no effect.
    pub ttl_seconds: i64,
    /// It has no effect.
    pub max_size: i64,
    /// The name of an archive hold, which matches `[A-Za-z0-9._-]{0,64}`.
    pub retention_sink_hold: String,
    /// With a hold, the minimum retention time, from 60 to 31536000.
    pub retention_sink_hold_max_seconds: u32,
    /// The growing delay before a failed message is delivered again.
    pub backoff: Option<Backoff>,
    /// It has no effect.
    pub retry_scope: RetryScope,
    /// The number of expired leases and undelayed `retry` acks after which a message is dead-lettered. 0 selects the
    /// default, which counts only expired leases, and `u32::MAX` means no limit.
    pub max_deliveries: u32,
    /// The limits on unacknowledged messages.
    pub max_backlog: BacklogLimit,
    /// How long an empty partition is kept. 0 means forever, and `None` selects the default.
    pub partition_idle_seconds: Option<u32>,
    /// The number of partitions over which messages without a partition are spread. 0 keeps them in `Default`, and
    /// `u32::MAX` gives each its own.
    pub auto_partitions: u32,
    /// The age of the oldest waiting message at which `window_buffer_seconds` ends, or 0 for twice that window.
    pub window_max_seconds: u32,
    /// Whether `retry_delay_ms` applies.
    pub enforces_retry_delay: bool,
}

impl QueueOptions {
    /// The built-in options of a queue that a configure request creates.
    #[must_use]
    pub fn configured() -> QueueOptions {
        QueueOptions {
            lease_seconds: 300,
            retry_limit: 3,
            dead_letter_queue: true,
            dlq_after_max_retries: true,
            delayed_processing_seconds: 0,
            window_buffer_seconds: 0,
            dedup_window_seconds: 3600,
            retention_enabled: false,
            retention_seconds: 0,
            completed_retention_seconds: 0,
            completed_retention_bytes: 0,
            max_wait_seconds: 0,
            encryption_enabled: false,
            min_pop_wait_ms: 0,
            priority: 0,
            retry_delay_ms: 1000,
            ttl_seconds: 3600,
            max_size: 0,
            retention_sink_hold: String::new(),
            retention_sink_hold_max_seconds: 604_800,
            backoff: None,
            retry_scope: RetryScope::Batch,
            max_deliveries: 0,
            max_backlog: BacklogLimit::default(),
            partition_idle_seconds: None,
            auto_partitions: 0,
            window_max_seconds: 0,
            enforces_retry_delay: false,
        }
    }

    /// The built-in options of a queue that a push or a pop creates.
    #[must_use]
    pub fn created_on_use() -> QueueOptions {
        QueueOptions { lease_seconds: 60, ..QueueOptions::configured() }
    }

    /// Whether an exhausted message is dead-lettered rather than dropped.
    #[must_use]
    pub fn dead_letters(&self) -> bool {
        self.dead_letter_queue || self.dlq_after_max_retries
    }

    /// Seconds that a message's id hash is kept once no cursor and no lease needs it (`max` of the dedup window,
    /// the completed retention and 900 s).
    #[must_use]
    pub fn id_horizon_seconds(&self) -> u64 {
        u64::from(self.dedup_window_seconds.max(self.completed_retention_seconds).max(900))
    }

    /// The backoff that applies: `retryBackoff` if it is set, or else an enforced `retryDelay` as a constant delay.
    pub fn effective_backoff(&self) -> Option<Backoff> {
        let ms = self.retry_delay_ms.clamp(0, MAX_DELAY_MS.into()) as u32;
        let constant = Backoff { initial_ms: ms, max_ms: ms, multiplier_permille: 1000, jitter_permille: 0 };
        self.backoff.or((self.enforces_retry_delay && ms > 0).then_some(constant))
    }

    /// Whether a retry delay was set, even one of 0.
    pub fn sets_retry_delay(&self) -> bool {
        self.effective_backoff().is_some() || self.retry_delay_ms <= 0
    }

    /// The delay in microseconds after a message's n-th failure, for a uniformly distributed `random`.
    pub fn retry_delay_us(&self, failures: u32, random: impl FnOnce() -> u32) -> u64 {
        match self.effective_backoff() {
            Some(backoff) => backoff.delay_us(failures, random()),
            None if failures > 1 && self.retry_delay_ms > 0 => LATER_RETRY_MS * 1000,
            None => 0,
        }
    }

    /// Whether `max_deliveries` was set to a limit, which then also counts undelayed `retry` acks.
    pub fn sets_delivery_limit(&self) -> bool {
        !matches!(self.max_deliveries, 0 | UNLIMITED)
    }

    /// The number of counted deliveries after which a message is given up. The default neither drops a message nor
    /// breaks the order of a queue that retries without limit.
    pub fn delivery_limit(&self) -> Option<u32> {
        match self.max_deliveries {
            0 => (self.dead_letters() && self.retry_limit != UNLIMITED).then_some(EXPIRIES_MAX),
            UNLIMITED => None,
            limit => Some(limit),
        }
    }

    /// The age of the oldest waiting message at which `windowBuffer` ends, although pushes continue.
    pub fn longest_window_seconds(&self) -> u32 {
        match self.window_max_seconds {
            0 => self.window_buffer_seconds.saturating_mul(2),
            max => max,
        }
    }

    /// How long `windowBuffer` withholds a message if no other message follows it.
    pub fn capped_window_seconds(&self) -> u32 {
        self.window_buffer_seconds.min(self.longest_window_seconds())
    }
}

/// Exponential backoff between the redeliveries of a failed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Backoff {
    /// Delay after the first failure.
    pub initial_ms: u32,
    /// Maximum delay.
    pub max_ms: u32,
    /// Factor between consecutive delays, in thousandths.
    pub multiplier_permille: u32,
    /// Maximum random reduction of a delay, in thousandths.
    pub jitter_permille: u32,
}

impl Backoff {
    /// The delay in microseconds after a message's n-th failure, for a uniformly distributed `random`.
    pub fn delay_us(&self, failures: u32, random: u32) -> u64 {
        let exponent = i32::try_from(failures.saturating_sub(1)).unwrap_or(i32::MAX);
        let growth = (f64::from(self.multiplier_permille) / 1000.0).powi(exponent);
        let delay_ms = (f64::from(self.initial_ms) * growth).min(f64::from(self.max_ms));
        let reduction = f64::from(self.jitter_permille) / 1000.0 * f64::from(random) / f64::from(u32::MAX);
        (delay_ms * 1000.0 * (1.0 - reduction)) as u64
    }
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff { initial_ms: 1000, max_ms: 60_000, multiplier_permille: 2000, jitter_permille: 0 }
    }
}

/// The stored value of `retryScope`. With either value, each message has its own retry budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RetryScope {
    /// `batch`.
    #[default]
    Batch,
    /// `message`.
    Message,
}

/// Limits on a queue's unacknowledged messages; 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BacklogLimit {
    /// The maximum number of unacknowledged messages.
    pub messages: u64,
    /// The maximum uncompressed size of the unacknowledged messages in the log.
    pub bytes: u64,
}
