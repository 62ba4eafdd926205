//! Consuming messages, and extending their leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::protocol::{PopTarget, Reference, StartRequest};
use comb_storage::types::{LeaseId, Offset, PartitionId, QUEUE_MODE_GROUP};
use serde::Deserialize;

use super::{Comb, Operation, milliseconds, seconds};
use crate::service::json::wire_time;
use crate::service::pop::{Claimed, PopParams, PopRequest, Popped, extension_seconds};
use crate::service::time::{bad_time, instant};
use crate::service::{Error, read};

/// Which messages [`Comb::pop`] delivers. Counts and waits above their `limits.*` settings are clamped.
#[derive(Clone, Debug)]
#[must_use]
pub struct Pop {
    queue: String,
    partition: Option<String>,
    group: String,
    start: Option<Start>,
    batch: Option<u32>,
    partitions: Option<u32>,
    wait: Duration,
    lease: Option<Duration>,
    reserve: bool,
}

/// Where a new consumer group starts. It has no effect on an existing group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At the oldest retained message.
    All,
    /// With the messages that are pushed after its first pop.
    New,
    /// At a time such as `2026-11-30T12:00:00Z`.
    At(String),
}

impl Pop {
    /// Pops from any one partition of a queue, without a consumer group and without waiting.
    pub fn new(queue: impl Into<String>) -> Pop {
        Pop {
            queue: queue.into(),
            partition: None,
            group: String::new(),
            start: None,
            batch: None,
            partitions: None,
            wait: Duration::ZERO,
            lease: None,
            reserve: false,
        }
    }

    /// Pops only from this partition.
    pub fn partition(self, partition: impl Into<String>) -> Pop {
        Pop { partition: Some(partition.into()), ..self }
    }

    /// Pops for a consumer group. By default a new group skips only what every other group has finished; see [`Pop::start`].
    pub fn group(self, group: impl Into<String>) -> Pop {
        Pop { group: group.into(), ..self }
    }

    /// Overrides the setting `groups.default_subscription`.
    pub fn start(self, start: Start) -> Pop {
        Pop { start: Some(start), ..self }
    }

    /// Maximum number of messages. The default is `limits.pop_batch_default`.
    pub fn batch(self, messages: u32) -> Pop {
        Pop { batch: Some(messages), ..self }
    }

    /// Maximum number of partitions to lease.
    pub fn partitions(self, partitions: u32) -> Pop {
        Pop { partitions: Some(partitions), ..self }
    }

    /// Waits up to this long if no message is available.
    pub fn wait(self, wait: Duration) -> Pop {
        Pop { wait, ..self }
    }

    /// Overrides the queue's `leaseTime`. It is rounded up to whole seconds.
    pub fn lease(self, lease: Duration) -> Pop {
        Pop { lease: Some(lease), ..self }
    }

    /// Takes ownership of each message's [`Operation`]. The group must have a contract.
    pub fn reserve(self) -> Pop {
        Pop { reserve: true, ..self }
    }

    fn request(self, config: &Config) -> Result<PopRequest, Error> {
        if self.queue.is_empty() || self.partition.as_deref() == Some("") {
            return Err(Error::bad_request("the name of the queue or partition is empty"));
        }
        let group = if self.group.is_empty() { QUEUE_MODE_GROUP } else { &self.group };
        let start = match (&self.start, config.groups.default_subscription) {
            _ if group == QUEUE_MODE_GROUP => Ok(StartRequest::All),
            (None, default) => Ok(default.into()),
            (Some(Start::All), _) => Ok(StartRequest::All),
            (Some(Start::New), _) => Ok(StartRequest::New),
            (Some(Start::At(time)), _) => {
                instant(time).map(StartRequest::From).ok_or_else(|| bad_time("start", time).into_text())
            }
        };
        let params = PopParams {
            group,
            batch: self.batch.map(i64::from),
            partitions: self.partitions.map(i64::from),
            autopilot: false,
            conflation: false,
            auto_ack: false,
            wait: !self.wait.is_zero(),
            timeout_ms: Some(milliseconds(self.wait)),
            lease_seconds: self.lease.map(seconds),
            start,
            reserve: self.reserve,
        };
        let target = match self.partition {
            Some(partition) => PopTarget::Partition { queue: self.queue, partition },
            None => PopTarget::Queue(self.queue),
        };
        PopRequest::new(target, params, &config.limits)
    }
}

/// A leased message. It is delivered again unless it is acknowledged before the lease expires.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Message {
    /// The message's UUID.
    pub id: String,
    /// The deduplication key.
    pub transaction_id: String,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    pub original_transaction_id: Option<String>,
    /// The partition's name.
    pub partition: String,
    /// The position in the partition.
    pub offset: u64,
    /// The JSON text that was pushed.
    pub payload: String,
    /// The headers that were pushed with it.
    pub headers: BTreeMap<String, String>,
    /// The authenticated producer, if a daemon recorded one.
    pub producer: Option<String>,
    /// The time of the push, in RFC 3339 format.
    pub created_at: String,
    /// The delivery count of the first message that this pop took from the partition, from 1.
    pub delivery_attempt: u32,
    /// The message's operation, if the group has a contract.
    pub operation: Option<Operation>,
    pub(super) receipt: Receipt,
}

/// The lease under which a message was delivered.
#[derive(Clone, Debug)]
pub(super) struct Receipt {
    pub(super) group: Arc<str>,
    pub(super) partition: PartitionId,
    pub(super) lease: LeaseId,
}

impl Message {
    /// Deserializes the payload.
    ///
    /// # Errors
    /// The payload does not match `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_str(&self.payload)
    }
}

/// A lease after [`Comb::extend`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Extended {
    /// The new expiry, in RFC 3339 format.
    pub expires_at: String,
    /// The remaining extensions, if a contract limits them.
    pub extensions_left: Option<u32>,
    /// The remaining lease time, if a contract limits it.
    pub time_left: Option<Duration>,
}

impl Comb {
    /// Leases messages. The list is empty if none are available.
    ///
    /// # Errors
    /// A parameter is invalid, or the next message is corrupt. Nothing is leased then.
    pub fn pop(&self, pop: Pop) -> Result<Vec<Message>, Error> {
        let request = pop.request(&self.service.config)?;
        match self.executor.run(self.service.pop(&request, |claimed| decode(&request.group, claimed)))? {
            Popped::Empty(_) => Ok(Vec::new()),
            Popped::Messages { rendered, guard, .. } => {
                guard.delivered();
                Ok(rendered)
            }
        }
    }

    /// Extends the lease of the pop that delivered `message` to at least `duration` from now.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::service::ErrorKind::Conflict) if the lease is over (`lease_ended`) or the contract forbids an extension.
    pub fn extend(&self, message: &Message, duration: Duration) -> Result<Extended, Error> {
        let seconds =
            extension_seconds(&seconds(duration).into(), self.service.config.limits.lease_seconds_max)?;
        let reply =
            self.executor.run(self.service.extend(Reference::Id(message.receipt.lease), seconds, false))?;
        match (reply.refusal, reply.expires) {
            (Some(refusal), _) => Err(Error::conflict(refusal.code(), refusal.to_string())),
            (None, Some(expires)) if reply.renewed > 0 => Ok(Extended {
                expires_at: wire_time(expires),
                extensions_left: reply.left.and_then(|left| left.extensions),
                time_left: reply.left.and_then(|left| left.seconds).map(Duration::from_secs),
            }),
            (None, _) => {
                Err(Error::conflict("lease_ended", "the lease has expired or was released; pop again"))
            }
        }
    }
}

fn decode(group: &str, claimed: Claimed<'_>) -> Result<Vec<Message>, Error> {
    let Claimed { keys, reply, loaded, mut operations, delivered, .. } = claimed;
    let lease = reply.lease.ok_or_else(|| Error::internal("the broker did not return a lease"))?;
    let (mut messages, mut loaded) = (Vec::new(), loaded.iter());
    for claim in &reply.claims {
        let receipt = Receipt { group: group.into(), partition: claim.partition, lease };
        for (piece, bytes) in loaded.by_ref().take(claim.pieces.len()) {
            let created_at = wire_time(piece.run.created);
            read::entries(keys, piece, bytes, |offset, entry| {
                delivered.push((claim.partition, entry.hash, Offset(offset)));
                let operation = claim.contract.as_ref().and_then(|_| operations.next());
                if claim.contract.is_some() && operation.is_none() {
                    return; // the ledger has parked it
                }
                let payload = if entry.payload.is_empty() { b"null" } else { entry.payload };
                messages.push(Message {
                    id: entry.id.text(),
                    transaction_id: entry.transaction_id.to_string(),
                    original_transaction_id: match entry.original_id {
                        [] => None,
                        json => serde_json::from_slice(json).ok(),
                    },
                    partition: claim.partition_name.to_string(),
                    offset,
                    payload: String::from_utf8_lossy(payload).into_owned(),
                    headers: match entry.headers {
                        [] => BTreeMap::new(),
                        json => serde_json::from_slice(json).unwrap_or_default(),
                    },
                    producer: entry.producer.map(str::to_owned),
                    created_at: created_at.clone(),
                    delivery_attempt: claim.attempt,
                    operation: operation.as_ref().map(Operation::delivered),
                    receipt: receipt.clone(),
                });
            })?;
        }
    }
    Ok(messages)
}

/// Registers a group with a start time, or else at the first message, unless it is registered.
///
/// # Errors
/// The name is invalid or reserved, or the directory is closed.
pub fn register_group(
    comb: &Comb,
    queue: &str,
    group: &str,
    since: Option<comb_storage::types::WallTime>,
) -> Result<(), Error> {
    use crate::service::shards::RegisterGroup;

    let start = Some(since.map_or(StartRequest::All, StartRequest::From));
    let task = RegisterGroup { queue: queue.to_owned(), group: group.to_owned(), start };
    comb.executor.run(comb.service.register_group(task)).map(drop)
}
