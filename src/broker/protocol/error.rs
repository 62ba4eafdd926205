//! Why a request failed.

#![allow(missing_docs, reason = "the message of each error describes it and its fields")]

use std::fmt;
use std::sync::Arc;

use comb_storage::format::attribute::Quota;
use comb_storage::shards::Assignment;

use super::registration::StaleRegistration;
use crate::encryption::EncryptionError;

/// Why a request was not executed, or why its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    #[error("the broker is starting: {0}")]
    Starting(String),
    #[error("the broker is shutting down")]
    Stopping,
    #[error(
        "the outcome is unknown: storage failed ({0}); the broker stops, and repeating the request is safe when it carries transaction ids"
    )]
    OutcomeUnknown(String),
    #[error("too many requests are waiting for storage")]
    Overloaded { retry_seconds: u32 },
    #[error("{limit} long polls are waiting, which is the limit (limits.parked_polls)")]
    TooManyPolls { limit: u32 },
    #[error(
        "conflation cannot be combined with autoAck: group {group:?} of queue {queue:?} was registered with \
         conflation; pop without autoAck, or use another group"
    )]
    ConflatingCommit { queue: String, group: String },
    #[error(
        "group {group:?} of queue {queue:?} has a contract: its messages are acknowledged with evidence, under a lease; pop without autoAck and without conflation"
    )]
    ContractedCommit { queue: String, group: String },
    #[error("{open} operations are open: settle them, or terminate them with force=true")]
    OperationsOpen { open: u64 },
    #[error(
        "the group has a contract, and this would pass {messages} messages without evidence; set \"skip\": \
         true to skip them and terminate their operations"
    )]
    SkipsMessages { messages: u64 },
    #[error(
        "the group has a contract in queue {queue:?}, and would never get messages from before this time; \
         to skip them, seek to that time with \"skip\": true"
    )]
    BeginsLater { queue: String },
    #[error(
        "no space for messages in {dir}: {free_bytes} bytes are free; acks, pops and deletes still work. \
         Add disk space, shorten retention or delete queues"
    )]
    StorageFull { dir: String, free_bytes: u64 },
    #[error(
        "one partition's messages take {bytes} bytes, more than the {limit} of one atomic group \
         (limits.atomic_group_bytes); split the request, or raise the limit"
    )]
    GroupTooLarge { bytes: u64, limit: u64 },
    #[error(
        "{messages} messages share one operation, whose record would take up to {bytes} bytes, more than \
         the {limit} of one group commit; nothing was delivered: pop and acknowledge smaller batches, or \
         raise log.cursor_file_bytes"
    )]
    OperationTooLarge { messages: u64, bytes: u64, limit: u64 },
    #[error(
        "the names are too long: tenant, queue and the longer of partition and group take {bytes} bytes \
         together, the limit is {limit}"
    )]
    NameTooLong { bytes: u64, limit: u64 },
    #[error(
        "this page needs more than {limit} look-ups into sealed segments (limits.page_lookups): name a queue or a partition, or use a smaller offset or a later end time"
    )]
    PageTooCostly { limit: u64 },
    #[error(
        "an index cannot be read: {0}; the rest of this request was not applied, and other data is still available; see the daemon's log"
    )]
    IndexUnreadable(String),
    #[error("timeout: no answer from storage within {seconds} s; the outcome is unknown")]
    Timeout { seconds: u32 },
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    #[error(transparent)]
    BacklogFull(Box<BacklogFull>),
    #[error(transparent)]
    QuotaExceeded(Box<QuotaExceeded>),
    /// The request would grow the state beyond `memory.limit`.
    #[error("{text}")]
    MemoryFull { text: String, is_oversized: bool },
    /// A table has its maximum number of entries.
    #[error("{0}")]
    LimitReached(String),
    /// The request needs a record that some member of the cluster cannot read yet.
    #[error("{0}")]
    UpgradePending(String),
    /// The request uses the old name of a renamed consumer group.
    #[error("{0}")]
    GroupRenamed(String),
    #[error("group {group:?} of queue {queue:?} {cause}")]
    StaleRegistration { queue: Box<str>, group: Box<str>, cause: StaleRegistration },
    #[error("{0}")]
    InvalidStart(String),
    /// The options of a queue or a replay would lose messages, or have no effect.
    #[error("{0}")]
    InvalidOptions(String),
    /// The request must name one thing, and matches several.
    #[error("{0}")]
    Ambiguous(&'static str),
    /// A delayed push repeats this transaction id with other data, under a contract or within its own transaction.
    #[error(
        "another message has the transaction id {0:?} and different data; nothing was stored: use another id, or cancel \
         the pending message first"
    )]
    PayloadDiffers(String),
    /// A timer operation has the transaction id or the key of another message.
    #[error("{0}")]
    TimerConflict(String),
    /// A request of a copy does not fit the progress or the cursors of its queue.
    #[error("{0}")]
    CopyConflict(String),
    /// The object of a request with a precondition is no longer the one that its sender has seen.
    #[error("the {0} has changed since it was read; nothing was changed, so review it again")]
    Changed(&'static str),
    /// The request needs offloaded messages, and the archive does not deliver them.
    #[error(
        "old messages are in the archive and cannot be read now: {0}; nothing was skipped, so repeat the request"
    )]
    RemoteUnavailable(comb_storage::io::Unavailable),
    #[error(transparent)]
    WrongShard(Box<WrongShard>),
    /// The request breaks the naming rules of spread queues.
    #[error("{0}")]
    CrossShard(String),
    /// A shard does not create a spread queue implicitly.
    #[error(
        "the queue {0:?} is spread over several shards, and this one does not have it; nothing was stored: create it on all \
         of them with `combctl queues configure`"
    )]
    NotConfigured(String),
    /// The shard cannot take this map.
    #[error("{0}")]
    MapRejected(String),
    /// The caller's token may not change or end a contract.
    #[error("the token may not decide for the contract's owner, {owner:?}")]
    NotContractOwner { owner: String, has_reconcile_claim: bool },
    #[error(transparent)]
    MissedLoad(MissedLoad),
}

/// The place in the source that expected a partition in memory while it was on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} read a partition that is on disk without loading it; this is a bug in Comb, so please report it"
)]
pub struct MissedLoad(pub(crate) &'static std::panic::Location<'static>);

impl BrokerError {
    pub fn is_storage_full(&self) -> bool {
        matches!(self, BrokerError::StorageFull { .. })
    }

    /// Whether the request exceeds a limit by itself, so that repeating it cannot succeed.
    pub(crate) fn is_too_large(&self) -> bool {
        match self {
            BrokerError::NameTooLong { .. } | BrokerError::GroupTooLarge { .. } => true,
            BrokerError::BacklogFull(full) => full.is_too_large(),
            _ => false,
        }
    }
}

/// A request is meant for another daemon, or was routed with an older map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct WrongShard {
    pub text: String,
    /// `None` on a daemon that is not a shard.
    pub own: Option<Arc<Assignment>>,
    pub owner: Option<u8>,
}

/// A request would take a team beyond a quota of its policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "policy {policy:?} limits {name} to {limit}, {used} are in use, and this request needs {incoming} more; nothing was \
     stored: {remedy}, or ask an admin to raise quotas.{name}",
    name = .quota.name(),
    remedy = .quota.remedy()
)]
pub struct QuotaExceeded {
    pub policy: String,
    pub quota: Quota,
    pub used: u64,
    pub incoming: u64,
    pub limit: u64,
}

/// A push would exceed the `maxBacklog` of its queue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct BacklogFull {
    pub queue: String,
    /// `messages` or `bytes`.
    pub(crate) unit: &'static str,
    pub(crate) backlog: u64,
    pub(crate) incoming: u64,
    pub(crate) limit: u64,
    /// The consumer group that holds most of the backlog; none if the backlog is empty or the queue has no group.
    pub group: Option<Arc<str>>,
    /// The request would fit if due timers did not wait for the capacity.
    pub(crate) yields_to_timers: bool,
}

impl BacklogFull {
    pub fn is_too_large(&self) -> bool {
        self.incoming > self.limit
    }
}

impl fmt::Display for BacklogFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BacklogFull { queue, unit, backlog, incoming, limit, group, yields_to_timers } = self;
        let remedy = match group {
            _ if self.is_too_large() => "send smaller requests".to_owned(),
            Some(group) => {
                format!(
                    "wait for its slowest consumer group, {group:?}, delete that group if it is abandoned"
                )
            }
            None => "wait until a consumer group has processed the backlog".to_owned(),
        };
        let taken = match yields_to_timers {
            true => "due timers that get its free capacity first".to_owned(),
            false => format!("a backlog of {backlog} {unit}"),
        };
        write!(
            f,
            "queue {queue:?} has {taken}, and {incoming} more would exceed its limit of {limit}; \
             they were not stored: {remedy}, or raise maxBacklog.{unit}"
        )
    }
}
