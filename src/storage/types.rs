//! The vocabulary: ids, positions and times as distinct types.
//!
//! Every number that crosses a module has a type of its own, so that an offset (a message's number in its
//! partition) can never be mistaken for a position (a byte of a file) or a sequence number (a group commit).
//! This module holds no behaviour beyond conversions and depends on nothing else in the crate.

mod queue_options;

pub use self::queue_options::{
    BacklogLimit, Backoff, DEFAULT_IDLE_SECONDS, LATER_RETRY_MS, MAX_DELAY_MS, QueueOptions, RetryScope,
    UNLIMITED,
};

use std::fmt;

/// Alignment of every frame, write position and write length on disk, in bytes.
pub const BLOCK_BYTES: usize = 4096;

macro_rules! number {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// Declares an enum whose variants are listed once, each with an optional name or code: `Variant => value`.
///
/// The declarations that follow the enum select what is derived from the list: `const ALL;` for the variants in order,
/// `fn name(self) -> Type;` for the value of a variant, and `fn name(Type) -> Option<Self>;` for the variant of a value.
#[macro_export]
macro_rules! enum_table {
    (@items $table:tt $copy:tt) => {};
    (@items $table:tt [$($variant:ident $($value:literal)?),*] $(#[$meta:meta])* $vis:vis const ALL; $($rest:tt)*) => {
        $(#[$meta])*
        $vis const ALL: [Self; [$(stringify!($variant)),*].len()] = [$(Self::$variant),*];
        $crate::enum_table!(@items $table $table $($rest)*);
    };
    (@items $table:tt [$($variant:ident $value:literal),*]
        $(#[$meta:meta])* $vis:vis fn $name:ident(self) -> $type:ty; $($rest:tt)*
    ) => {
        $(#[$meta])*
        $vis fn $name(self) -> $type {
            match self { $(Self::$variant => $value,)* }
        }
        $crate::enum_table!(@items $table $table $($rest)*);
    };
    (@items $table:tt [$($variant:ident $value:literal),*] fn $name:ident($type:ty) -> Option<Self>; $($rest:tt)*) => {
        fn $name(value: $type) -> Option<Self> {
            match value { $($value => Some(Self::$variant),)* _ => None }
        }
        $crate::enum_table!(@items $table $table $($rest)*);
    };
    ($(#[$meta:meta])* $vis:vis enum $name:ident {
        $($(#[$doc:meta])* $variant:ident $(=> $value:literal)?,)*
    } $($items:tt)*) => {
        $(#[$meta])*
        $vis enum $name { $($(#[$doc])* $variant,)* }

        impl $name {
            $crate::enum_table!(@items [$($variant $($value)?),*] [$($variant $($value)?),*] $($items)*);
        }
    };
}

macro_rules! wide {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl $name {
            /// The canonical lower-case hyphenated UUID text.
            #[must_use]
            pub fn text(self) -> String {
                uuid::Uuid::from_u128(self.0).hyphenated().to_string()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                uuid::Uuid::from_u128(self.0).hyphenated().fmt(f)
            }
        }
    };
}

number!(
    /// Number of one group commit. Starts at 1, contiguous, never reused in a log.
    Seq
);
number!(
    /// Number of one process start on a data directory. Starts at 1, strictly increasing.
    Epoch
);
number!(
    /// Number of a segment or cursor file. Starts at 1, contiguous while the files are kept.
    FileNumber
);
number!(
    /// Identity of one incarnation of a queue; never reused.
    QueueId
);
number!(
    /// Identity of one incarnation of a partition; never reused. On the wire: a decimal string.
    PartitionId
);
number!(
    /// Identity of one consumer group of one queue incarnation; never reused.
    GroupId
);
number!(
    /// Number of a message in its partition: from 0, contiguous, one per message.
    Offset
);
number!(
    /// Log time in microseconds: advances by elapsed boot time only and resumes from the last frame at start,
    /// so a restart never ends a lease early and a clock jump never does anything.
    LogTime
);
number!(
    /// Wall time in microseconds since the Unix epoch. Strictly increasing across everything one daemon stamps.
    WallTime
);

wide!(
    /// Identity of a log, minted when a data directory is created. Seeds every hash in its files.
    LogId
);
wide!(
    /// A message's id, a UUIDv7.
    MessageId
);
wide!(
    /// A lease's id, a UUIDv7 that contains the epoch and a counter, so that no two leases of a log share one.
    LeaseId
);
wide!(
    /// A dead letter's id, a UUIDv7.
    DeadLetterId
);

/// The id of a dead letter is a message id that ends with the id of its group (ADR 88). Its time and 30 random bits keep it unique.
impl DeadLetterId {
    const GROUP_BITS: u128 = 0xffff_ffff;

    pub fn of_failure(minted: MessageId, group: GroupId) -> DeadLetterId {
        DeadLetterId((minted.0 & !Self::GROUP_BITS) | (u128::from(group.0) & Self::GROUP_BITS))
    }

    /// These bits are random in an id from before version 0.4.0.
    pub fn group(self) -> GroupId {
        GroupId((self.0 & Self::GROUP_BITS) as u64)
    }

    pub fn failure_time(self) -> WallTime {
        let id = (self.0 >> 64) as u64;
        // The id starts with milliseconds, the UUID version and twelve bits of a millisecond.
        WallTime((id >> 16) * 1000 + (id & 0xfff) * 1000 / 4096)
    }
}
wide!(
    /// A trace's id, a UUIDv7.
    TraceId
);
wide!(
    /// An operation's id: a hash of the queue, its group, the contract's scope and the operation's key.
    OperationId
);
wide!(
    /// What proves that somebody owns an operation: a hash of the operation and its fence under the log's id.
    OwnerToken
);
wide!(
    /// xxh3-128 of a transaction id's bytes, seeded with the log id.
    IdHash
);

impl Seq {
    /// The following group commit.
    #[must_use]
    pub fn next(self) -> Seq {
        Seq(self.0 + 1)
    }
}

impl Offset {
    /// The following message.
    #[must_use]
    pub fn next(self) -> Offset {
        Offset(self.0 + 1)
    }
}

impl FileNumber {
    /// The following file.
    #[must_use]
    pub fn next(self) -> FileNumber {
        FileNumber(self.0 + 1)
    }
}

impl LogTime {
    /// This time plus a number of microseconds, saturating.
    #[must_use]
    pub fn plus_us(self, us: u64) -> LogTime {
        LogTime(self.0.saturating_add(us))
    }

    /// This time plus a number of seconds, saturating.
    #[must_use]
    pub fn plus_seconds(self, seconds: u64) -> LogTime {
        self.plus_us(seconds.saturating_mul(1_000_000))
    }

    /// This time minus a number of seconds, not below zero.
    #[must_use]
    pub fn minus_seconds(self, seconds: u64) -> LogTime {
        LogTime(self.0.saturating_sub(seconds.saturating_mul(1_000_000)))
    }
}

/// The partition used when a push names none.
pub const DEFAULT_PARTITION: &str = "Default";

/// Whether a partition has a name that `autoPartitions` gives.
pub fn is_automatic(partition: &str) -> bool {
    partition.strip_prefix(DEFAULT_PARTITION).is_some_and(|rest| rest.starts_with('-'))
}

/// The internal consumer group of callers that name none.
pub const QUEUE_MODE_GROUP: &str = "__QUEUE_MODE__";

/// The start of the names that a salvage gives to what has lost its own.
pub const SALVAGED_PREFIX: &str = "salvaged-";

/// Bytes that the wire contract counts for the tenant, which here is always the default one.
const TENANT_BYTES: u64 = 36;

/// What the name limit counts: tenant, queue and the longer of partition and group, in bytes. The internal group is no
/// name that anybody chose, so it does not count: every queue that can be pushed to can be popped from.
#[must_use]
pub fn name_bytes(queue: &str, partition: &str, group: &str) -> u64 {
    let group = if group == QUEUE_MODE_GROUP { 0 } else { group.len() };
    TENANT_BYTES + queue.len() as u64 + partition.len().max(group) as u64
}
