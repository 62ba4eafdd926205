//! Why a request failed, and how released callers see that.

use std::fmt;
use std::sync::Arc;

use super::BrokerError;
use crate::encryption::EncryptionError;
use crate::format::attribute::policy_definition::Quota;
use crate::shards::Assignment;

/// Why a request failed. Add new causes here: `BrokerError` is released and cannot get another variant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(transparent)]
    Broker(#[from] BrokerError),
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
    /// The request must name one thing, and matches several.
    #[error("{0}")]
    InvalidStart(String),
    #[error("{0}")]
    Ambiguous(&'static str),
    /// Under a contract, a delayed push repeats this transaction id with other data.
    #[error(
        "the queue has a contract, and already has the transaction id {0:?} with different data; nothing was stored: use \
         another id, or cancel the pending message first"
    )]
    PayloadDiffers(String),
    /// The request needs offloaded messages, and the archive does not deliver them.
    #[error(
        "old messages are in the archive and cannot be read now: {0}; nothing was skipped, so repeat the request"
    )]
    RemoteUnavailable(String),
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
pub(crate) struct MissedLoad(pub(in crate::broker) &'static std::panic::Location<'static>);

impl RequestError {
    /// Rejects `what` if it needs a newer format `version` than the cluster has `committed`.
    pub(crate) fn check_format(committed: u16, version: u16, what: &str) -> Result<(), RequestError> {
        if version <= committed {
            return Ok(());
        }
        Err(RequestError::UpgradePending(format!(
            "{what} needs format version {version}, and the cluster stays at version {committed} until every member has been \
             upgraded; upgrade or remove the older members that `combctl cluster status` lists, then repeat the request"
        )))
    }

    pub(crate) fn is_storage_full(&self) -> bool {
        matches!(self, RequestError::Broker(BrokerError::StorageFull { .. }))
    }

    /// Whether the request exceeds a limit by itself, so that repeating it cannot succeed.
    pub(crate) fn is_too_large(&self) -> bool {
        match self {
            RequestError::Broker(BrokerError::NameTooLong { .. } | BrokerError::GroupTooLarge { .. }) => true,
            RequestError::BacklogFull(full) => full.is_too_large(),
            _ => false,
        }
    }

    /// The nearest released error, for callers of released functions only. `Overloaded` and `Starting` mean that nothing was done.
    pub(crate) fn released(self) -> BrokerError {
        let awaited = match self {
            RequestError::Broker(error) => return error,
            RequestError::MissedLoad(missed) => return BrokerError::IndexUnreadable(missed.to_string()),
            RequestError::BacklogFull(_)
            | RequestError::QuotaExceeded(_)
            | RequestError::NotContractOwner { .. } => {
                return BrokerError::Overloaded { retry_seconds: 1 };
            }
            RequestError::Encryption(_) => "an encryption key",
            RequestError::RemoteUnavailable(_) => "the archive",
            RequestError::MemoryFull { .. } => "memory",
            RequestError::LimitReached(_) => "capacity",
            RequestError::UpgradePending(_) => "the cluster upgrade",
            RequestError::InvalidStart(_) => "a valid start position",
            RequestError::Ambiguous(_) | RequestError::PayloadDiffers(_) => "a request that is not ambiguous",
            RequestError::WrongShard(_)
            | RequestError::CrossShard(_)
            | RequestError::NotConfigured(_)
            | RequestError::MapRejected(_) => "a request that this shard can execute",
            RequestError::GroupRenamed(_) => "the old name of a renamed group to be freed",
        };
        BrokerError::Starting(format!("waiting for {awaited}: {self}"))
    }
}

/// A request is meant for another daemon, or was routed with an older map.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct WrongShard {
    pub(crate) text: String,
    /// `None` on a daemon that is not a shard.
    pub(crate) own: Option<Arc<Assignment>>,
    pub(crate) owner: Option<u8>,
}

/// A request would take a team beyond a quota of its policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "policy {policy:?} limits {name} to {limit}, {used} are in use, and this request needs {incoming} more; nothing was \
     stored: {remedy}, or ask an admin to raise quotas.{name}",
    name = .quota.name(),
    remedy = .quota.remedy()
)]
pub(crate) struct QuotaExceeded {
    pub(crate) policy: String,
    pub(crate) quota: Quota,
    pub(crate) used: u64,
    pub(crate) incoming: u64,
    pub(crate) limit: u64,
}

/// A push would exceed the `maxBacklog` of its queue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct BacklogFull {
    pub(crate) queue: String,
    /// `messages` or `bytes`.
    pub(crate) unit: &'static str,
    pub(crate) backlog: u64,
    pub(crate) incoming: u64,
    pub(crate) limit: u64,
    /// The consumer group that holds most of the backlog; none if the backlog is empty or the queue has no group.
    pub(crate) group: Option<Arc<str>>,
    /// The request would fit if due timers did not wait for the capacity.
    pub(crate) yields_to_timers: bool,
}

impl BacklogFull {
    pub(crate) fn is_too_large(&self) -> bool {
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
