//! The attributes for policies. A policy forces options on the queues that match its patterns, and gives them shared
//! quotas (ADR 73).

use xxhash_rust::xxh3::xxh3_128;

use super::{Attribute, Key, Owner};
use crate::enum_table;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::format::{DecodeError, options};
use crate::types::QueueOptions;

enum_table! {
    /// The resource that a quota limits. Quotas are stored in the order of these variants.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Quota {
        StoredBytes => "storedBytes",
        Partitions => "partitions",
        Queues => "queues",
        KvBytes => "kvBytes",
        TimerBytes => "timerBytes",
        Contracts => "contracts",
    }

    pub const ALL;
    pub fn name(self) -> &'static str;
}

impl Quota {
    pub fn is_size(self) -> bool {
        matches!(self, Quota::StoredBytes | Quota::KvBytes | Quota::TimerBytes)
    }

    /// Returns advice on how to reduce the usage of this resource.
    pub fn remedy(self) -> &'static str {
        match self {
            Quota::StoredBytes => {
                "let consumed messages expire (completedRetentionSeconds), purge dead letters, delete queues"
            }
            Quota::Partitions => {
                "use existing partitions, let empty ones expire (partitionIdleSeconds), delete queues"
            }
            Quota::Queues => "delete unused queues",
            Quota::KvBytes => "delete keys",
            Quota::TimerBytes => "cancel timers",
            Quota::Contracts => "end unused contracts",
        }
    }
}

/// One value for each quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByQuota<T>([T; Quota::ALL.len()]);

impl<T> std::ops::Index<Quota> for ByQuota<T> {
    type Output = T;

    fn index(&self, quota: Quota) -> &T {
        self.0.get(quota as usize).expect("`Quota::ALL` is complete")
    }
}

impl<T> std::ops::IndexMut<Quota> for ByQuota<T> {
    fn index_mut(&mut self, quota: Quota) -> &mut T {
        self.0.get_mut(quota as usize).expect("`Quota::ALL` is complete")
    }
}

/// A queue option that a policy can force: its API name, and functions that copy and compare its value.
pub struct Field {
    pub name: &'static str,
    pub copy: fn(&QueueOptions, &mut QueueOptions),
    pub differs: fn(&QueueOptions, &QueueOptions) -> bool,
}

macro_rules! fields {
    ($($name:literal $field:ident,)*) => {
        &[$(Field {
            name: $name,
            copy: |from, to| to.$field.clone_from(&from.$field),
            differs: |one, other| one.$field != other.$field,
        }),*]
    };
}

/// Every option that a policy can force. The order is that of the stored bits of [`Forced`], so add new ones at the
/// end.
pub const FIELDS: &[Field] = fields! {
    "leaseTime" lease_seconds,
    "retryLimit" retry_limit,
    "deadLetterQueue" dead_letter_queue,
    "dlqAfterMaxRetries" dlq_after_max_retries,
    "delayedProcessing" delayed_processing_seconds,
    "windowBuffer" window_buffer_seconds,
    "dedupWindowSeconds" dedup_window_seconds,
    "retentionEnabled" retention_enabled,
    "retentionSeconds" retention_seconds,
    "completedRetentionSeconds" completed_retention_seconds,
    "maxWaitTimeSeconds" max_wait_seconds,
    "encryptionEnabled" encryption_enabled,
    "minPopWaitTime" min_pop_wait_ms,
    "priority" priority,
    "retryDelay" retry_delay_ms,
    "ttl" ttl_seconds,
    "maxSize" max_size,
    "retentionSinkHold" retention_sink_hold,
    "retentionSinkHoldMaxSeconds" retention_sink_hold_max_seconds,
    "retryBackoff" backoff,
    "retryScope" retry_scope,
    "maxDeliveries" max_deliveries,
    "maxBacklog" max_backlog,
    "partitionIdleSeconds" partition_idle_seconds,
    "autoPartitions" auto_partitions,
    "windowBufferMax" window_max_seconds,
    "retryDelayEnforced" enforces_retry_delay,
    "completedRetentionBytes" completed_retention_bytes,
};

/// This bit of a stored mask says that `completedRetentionBytes` follows it.
const HAS_COMPLETED_BYTES: u32 = 1 << 31;

/// A subset of the queue options, with their values. Bit n of `mask` selects `FIELDS[n]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forced {
    mask: u32,
    /// The values of the selected options. The other options have their built-in defaults.
    pub values: QueueOptions,
}

impl Forced {
    pub fn new(values: QueueOptions, is_forced: impl Fn(&str) -> bool) -> Forced {
        Forced::matching(values, |field| is_forced(field.name))
    }

    fn matching(values: QueueOptions, is_included: impl Fn(&Field) -> bool) -> Forced {
        let mask = FIELDS.iter().rev().fold(0, |mask, field| mask << 1 | u32::from(is_included(field)));
        Forced { mask, values }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.values.partition_idle_seconds.map_or(0, |seconds| u64::from(seconds) + 1));
        match self.values.completed_retention_bytes {
            0 => put_varint(out, self.mask.into()),
            bytes => [(self.mask | HAS_COMPLETED_BYTES).into(), bytes]
                .into_iter()
                .for_each(|it| put_varint(out, it)),
        }
        options::encode_with_attributes(&self.values, out);
    }

    fn decode(mut reader: FieldReader<'_>) -> Result<Forced, DecodeError> {
        let partition_idle_seconds = reader.varint32("idle time")?.checked_sub(1);
        let mask = reader.varint32("forced options")?;
        let completed_retention_bytes = if mask & HAS_COMPLETED_BYTES == 0 { 0 } else { reader.varint()? };
        let mask = mask & !HAS_COMPLETED_BYTES;
        if mask >> FIELDS.len() != 0 {
            return Err(reader.field("forced options", mask.into()));
        }
        let values = QueueOptions {
            partition_idle_seconds,
            completed_retention_bytes,
            ..options::decode_with_attributes(reader)?
        };
        Ok(Forced { mask, values })
    }

    pub fn fields(&self) -> impl Iterator<Item = &'static Field> {
        FIELDS.iter().enumerate().filter(|(bit, _)| self.mask >> bit & 1 == 1).map(|(_, field)| field)
    }

    pub fn contains(&self, name: &str) -> bool {
        self.fields().any(|field| field.name == name)
    }

    /// Also forces the options that a client could otherwise change to disable a forced retention period or retry
    /// delay.
    pub fn with_implied(&self) -> Forced {
        let mut values = self.values.clone();
        let expires = values.retention_seconds > 0 || values.completed_retention_seconds > 0;
        values.retention_enabled |= expires && !self.contains("retentionEnabled");
        Forced::new(values, |name| {
            self.contains(name)
                || (name == "retryDelayEnforced" && self.contains("retryDelay"))
                || (expires && matches!(name, "retentionEnabled" | "retentionSinkHold"))
        })
    }
}

/// A policy, as the API defines it. It applies to the queues and key-value namespaces that match its patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyDefinition {
    pub name: String,
    pub patterns: Vec<String>,
    /// If several policies force an option, the one with the highest priority wins. A tie goes to the name that sorts
    /// first.
    pub priority: i64,
    pub forced: Forced,
    pub quotas: ByQuota<Option<u64>>,
}

impl PolicyDefinition {
    pub fn key(name: &str) -> Key {
        Key::new(Owner::Log, xxh3_128(name.as_bytes()))
    }
}

impl Attribute for PolicyDefinition {
    const KIND: u8 = 100;
    const NAME: &'static str = "teamPolicy";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint_text(out, &self.name);
        put_varint(out, self.patterns.len() as u64);
        self.patterns.iter().for_each(|pattern| put_varint_text(out, pattern));
        out.extend_from_slice(&self.priority.to_le_bytes());
        for quota in self.quotas.0 {
            put_varint(out, quota.map_or(0, |number| number.saturating_add(1)));
        }
        self.forced.encode(out);
    }

    fn decode(bytes: &[u8]) -> Result<PolicyDefinition, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let name = reader.varint_text("name")?.to_owned();
        let patterns = (0..reader.varint()?).map(|_| reader.varint_text("pattern").map(str::to_owned));
        let patterns = patterns.collect::<Result<_, _>>()?;
        let (priority, mut quotas) = (reader.i64()?, ByQuota::default());
        for quota in &mut quotas.0 {
            *quota = reader.varint()?.checked_sub(1);
        }
        Ok(PolicyDefinition { name, patterns, priority, forced: Forced::decode(reader)?, quotas })
    }
}

/// The options that a queue would have without its policies (ADR 87). Here the mask of `Forced` marks the options whose
/// own value is unknown, because a policy overwrote it before format version 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnOptions(pub Forced);

impl OwnOptions {
    pub fn new(values: QueueOptions, is_unknown: impl Fn(&Field) -> bool) -> OwnOptions {
        OwnOptions(Forced::matching(values, is_unknown))
    }
}

impl Attribute for OwnOptions {
    const KIND: u8 = 103;
    const NAME: &'static str = "ownOptions";

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
    }

    fn decode(bytes: &[u8]) -> Result<OwnOptions, DecodeError> {
        Forced::decode(FieldReader::new(Self::NAME, bytes)).map(OwnOptions)
    }
}
