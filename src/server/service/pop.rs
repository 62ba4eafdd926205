//! Claims messages, reads them, admits them to the ledger and passes them to the caller's renderer.
//!
//! It also extends the leases of pops, and returns those of abandoned polls.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Limits;
use comb_broker::config::parse::duration;
pub(crate) use comb_broker::delivery::Delivered;
use comb_broker::delivery::{ExtendLease, LeaseHolder, ReturnLease};
use comb_broker::encryption::Keyring;
pub(crate) use comb_broker::protocol::{
    Autopilot, CLOCK_SKEW_US, Hints, Piece, PopReply, PopTarget, StartRequest, Suspicion,
};
use comb_broker::protocol::{BrokerError, Claim, ExtendReply, Open, Pop, Reference};
use comb_broker::runtime::{Delivery, DeliveryGuard, Handle};
use comb_storage::types::{LeaseId, QUEUE_MODE_GROUP};
use serde_json::Value;
use tokio::time::Instant;

use super::batch::name_bytes;
use super::corruption::{Depth, leave_out, messages};
use super::error::clip;
use super::evidence::admission::{Operations, admit};
pub(crate) use super::headers::Replayed;
use super::headers::add_aliases;
use super::inflight::{Charge, Pool, Priority};
use super::names::check_names;
use super::workers::Registration;
use super::{Error, Service, read};

/// The parameters of a pop before validation. `None` selects the default.
pub(crate) struct PopParams<'a> {
    pub(crate) group: &'a str,
    pub(crate) batch: Option<i64>,
    pub(crate) partitions: Option<i64>,
    pub(crate) autopilot: bool,
    pub(crate) conflation: bool,
    pub(crate) auto_ack: bool,
    pub(crate) wait: bool,
    pub(crate) timeout_ms: Option<i64>,
    pub(crate) lease_seconds: Option<i64>,
    /// Where a new group starts, or why the requested start is invalid.
    pub(crate) start: Result<StartRequest, String>,
    pub(crate) reserve: bool,
}

/// A validated pop.
#[derive(Debug)]
pub(crate) struct PopRequest {
    pub(crate) target: PopTarget,
    pub(crate) group: String,
    pub(crate) batch: u32,
    pub(crate) partitions: u32,
    pub(crate) open: Open,
    pub(crate) conflation: bool,
    pub(crate) auto_ack: bool,
    pub(crate) wait_us: u64,
    pub(crate) lease_seconds: Option<u32>,
    pub(crate) start: StartRequest,
    /// Why the requested start is invalid. That matters only if this pop could register the group.
    pub(crate) start_error: Option<Arc<str>>,
    pub(crate) registration: Option<Arc<Registration>>,
    /// Take ownership of the messages' operations.
    pub(crate) reserve: bool,
    /// The worker can neither look an effect up nor repeat it safely.
    pub(crate) lacks_lookup: bool,
    /// The worker's address, which is shown as the holder of its lease.
    pub(crate) peer: Option<SocketAddr>,
    /// Lets the worker return the messages if it abandons this request.
    pub(crate) poll: Option<u128>,
    pub(crate) hints: Option<Hints>,
}

impl PopRequest {
    pub(crate) fn new(
        target: PopTarget,
        params: PopParams<'_>,
        limits: &Limits,
    ) -> Result<PopRequest, Error> {
        let PopParams { group, batch, partitions, autopilot, conflation, auto_ack, reserve, .. } = params;
        let (queue, partition) = match &target {
            PopTarget::Queue(queue) => (queue.as_str(), ""),
            PopTarget::Partition { queue, partition } => (queue.as_str(), partition.as_str()),
            PopTarget::Discovery { namespace: None, task: None } => {
                return Err(Error::bad_request("namespace or task is required"));
            }
            PopTarget::Discovery { .. } => ("", ""),
        };
        check_names(queue, partition, group, limits.name_bytes)?;
        if conflation && group == QUEUE_MODE_GROUP {
            let text = "conflation requires consumerGroup: the policy belongs to a group";
            return Err(Error::bad_request(text));
        }
        if conflation && auto_ack {
            let text = "conflation cannot be combined with autoAck: the newest message would be lost with its client";
            return Err(Error::bad_request(text));
        }
        let (start, start_error) = match params.start {
            Ok(start) => (start, None),
            Err(error) if matches!(target, PopTarget::Discovery { .. }) => {
                return Err(Error::bad_request(error));
            }
            // If the group is deleted during a long poll, it starts again without skipping a message.
            Err(error) => (StartRequest::All, Some(error.into())),
        };
        let max_partitions =
            if matches!(target, PopTarget::Partition { .. }) { 1 } else { limits.pop_partitions_max };
        let timeout_ms = clamp(params.timeout_ms, limits.poll_ms_default, limits.poll_ms_max);
        Ok(PopRequest {
            target,
            group: group.to_owned(),
            batch: clamp(batch, limits.pop_batch_default, limits.pop_batch_max),
            partitions: clamp(partitions, 1, max_partitions),
            open: Open { batch: batch.is_none(), partitions: partitions.is_none(), autopilot },
            conflation,
            auto_ack,
            wait_us: if params.wait { u64::from(timeout_ms) * 1000 } else { 0 },
            lease_seconds: lease_seconds(params.lease_seconds, limits.lease_seconds_max)
                .map_err(Error::bad_request)?,
            start,
            start_error,
            registration: None,
            reserve,
            lacks_lookup: false,
            peer: None,
            poll: None,
            hints: None,
        })
    }

    /// The queue's name; empty for a pop by namespace or task.
    pub(crate) fn queue(&self) -> &str {
        match &self.target {
            PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => queue,
            PopTarget::Discovery { .. } => "",
        }
    }

    pub(super) fn command(&self, handle: &Handle, pool: &Arc<Pool>) -> Pop {
        let PopRequest {
            batch, partitions, open, conflation, auto_ack, wait_us, lease_seconds, start, ..
        } = *self;
        Pop {
            ticket: handle.next_ticket(),
            target: self.target.clone(),
            group: self.group.clone(),
            batch,
            partitions,
            open,
            conflation,
            auto_ack,
            wait_us,
            lease_seconds,
            start,
            start_error: self.start_error.clone(),
            registration: self.registration.clone(),
            scope: handle.scope().cloned(),
            memory: Some(Arc::<Pool>::clone(pool)),
            hints: self.hints,
            presence: Arc::default(),
            looks: 0,
        }
    }
}

/// Clamps a requested number to the range from 1 to `limit`.
pub(crate) fn clamp(requested: Option<i64>, default: u32, limit: u32) -> u32 {
    requested.map_or(default, |number| u32::try_from(number.max(1)).unwrap_or(u32::MAX)).min(limit)
}

fn lease_seconds(wish: Option<i64>, limit: u32) -> Result<Option<u32>, String> {
    match wish {
        None | Some(0) => Ok(None),
        Some(seconds) => u32::try_from(seconds).ok().filter(|seconds| *seconds <= limit).map(Some).ok_or_else(|| {
            format!("leaseSeconds is {seconds}, it must be from 1 to {limit} (limits.lease_seconds_max), or 0 for the queue's own")
        }),
    }
}

/// The fields of a delivered message in JSON, without its names, and those of its operation under a contract.
const FIELD_BYTES: u64 = 400;
const OPERATION_BYTES: u64 = 400;
/// What a message needs outside the response: its remembered offset, and under a contract its admission.
const DELIVERY_BYTES: u64 = 192;
const ADMISSION_BYTES: u64 = 1024;
/// The copies of a piece while it is read.
const PIECE_BYTES: u64 = 512;

/// The expected size of the response with these claims. Only escapes in ids and short names, and long evidence, make it larger.
pub(crate) fn response_bytes(group: &str, reply: &PopReply) -> u64 {
    let fields = FIELD_BYTES + name_bytes(group) as u64;
    let claim_bytes = |claim: &Claim| {
        let operation = if claim.contract.is_some() { OPERATION_BYTES } else { 0 };
        let fields = fields + operation + name_bytes(&claim.partition_name) as u64;
        read::bytes(claim.pieces.iter()) + (read::messages(claim.pieces.iter()) + 1) * fields
    };
    fields + reply.claims.iter().map(claim_bytes).sum::<u64>()
}

fn bookkeeping_bytes(reply: &PopReply) -> u64 {
    let claim_bytes = |claim: &Claim| {
        let message = DELIVERY_BYTES + if claim.contract.is_some() { ADMISSION_BYTES } else { 0 };
        read::messages(claim.pieces.iter()) * message + claim.pieces.len() as u64 * PIECE_BYTES
    };
    reply.claims.iter().map(claim_bytes).sum()
}

/// What a renderer gets.
pub(crate) struct Claimed<'a> {
    pub(crate) keys: &'a Keyring,
    pub(crate) reply: &'a PopReply,
    /// The pieces of all claims, in order. Decode them with `read::entries`.
    pub(crate) loaded: &'a [(Piece, Bytes)],
    /// One element per message of a contracted claim.
    pub(crate) operations: Operations,
    /// The renderer adds each message that it decodes, so that acks need no index lookup.
    pub(crate) delivered: &'a mut Vec<Delivered>,
    /// It also adds each replayed message whose original id it shows.
    pub(crate) replays: &'a mut Vec<Replayed>,
}

/// The result of a pop.
pub(crate) enum Popped<T> {
    /// Nothing is delivered. The reply may still report the group's conflation policy.
    Empty(PopReply),
    Messages {
        rendered: T,
        /// Returns the claims unless the caller confirms the delivery.
        guard: DeliveryGuard,
        /// The messages' share of `limits.inflight_bytes`.
        permit: Charge,
    },
}

impl Service {
    /// Delivers messages. If `render` meets a corrupt message, it is called again with the readable ones.
    ///
    /// Rare branches are boxed, because thousands of long polls wait in this future.
    pub(crate) async fn pop<T>(
        &self,
        request: &PopRequest,
        render: impl Fn(Claimed<'_>) -> Result<T, Error>,
    ) -> Result<Popped<T>, Error> {
        let handle = self.handle()?;
        let claiming = handle.claim(request.command(handle, &self.inflight));
        self.finish_pop(request, pin!(claiming), render).await
    }

    /// Waits for the claims of a pop, then reads, admits and renders their messages.
    pub(super) async fn finish_pop<T>(
        &self,
        request: &PopRequest,
        claiming: impl Future<Output = Result<Delivery, impl Into<Error>>> + Unpin,
        render: impl Fn(Claimed<'_>) -> Result<T, Error>,
    ) -> Result<Popped<T>, Error> {
        let (began, wait) = (Instant::now(), Duration::from_micros(request.wait_us));
        // From here on, every early exit drops the guard and so returns the claims.
        let (mut reply, guard) = self.within(wait, claiming).await?.split();
        if !reply.waited {
            self.took(&self.meters().requests.pop_us, began);
        }
        if reply.conflation.applied && reply.conflation.conflict {
            super::ignored::hint(
                "conflation",
                "is not set, but the group was registered with it, so it gets only the newest message of each partition; \
                 to get every message, use a new group; otherwise set it",
            );
        }
        if reply.claims.is_empty() {
            return Ok(Popped::Empty(reply));
        }
        let bytes = read::memory_bytes(self.keys(), reply.claims.iter().flat_map(|claim| &claim.pieces))
            + response_bytes(&request.group, &reply)
            + bookkeeping_bytes(&reply);
        let permit = if request.auto_ack {
            self.room_for_done(bytes).await
        } else {
            self.room_as(bytes, Priority::Drain).await?
        };
        let pieces = reply.claims.iter().flat_map(|claim| claim.pieces.iter().cloned()).collect();
        let mut loaded =
            leave_out(self, &request.target, &mut reply, read::load(pieces).await?, Depth::Runs).await?;
        let rendered = match self.deliver(request, &reply, &loaded, &permit, &render).await {
            Ok(rendered) => rendered,
            Err(error) => {
                // Some corruption shows only when each message is decoded.
                let before = messages(&loaded);
                let again = loaded.into_iter().map(|(piece, bytes)| (piece, Ok(bytes))).collect();
                loaded = leave_out(self, &request.target, &mut reply, again, Depth::Messages).await?;
                if messages(&loaded) == before {
                    return Err(error);
                }
                self.deliver(request, &reply, &loaded, &permit, &render).await?
            }
        };
        Ok(match rendered {
            Some(rendered) => Popped::Messages { rendered, guard, permit },
            None => Popped::Empty(PopReply::default()),
        })
    }

    /// Admits and renders the messages. Returns `None` if admission leaves nothing to deliver.
    async fn deliver<T>(
        &self,
        request: &PopRequest,
        reply: &PopReply,
        loaded: &[(Piece, Bytes)],
        permit: &Charge,
        render: &impl Fn(Claimed<'_>) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let Some(operations) = admit(self, request, reply, loaded, permit).await? else {
            return Ok(None);
        };
        let (mut delivered, mut replays) = (Vec::new(), Vec::new());
        let rendered = render(Claimed {
            keys: self.keys(),
            reply,
            loaded,
            operations,
            delivered: &mut delivered,
            replays: &mut replays,
        })?;
        if let Some(lease) = reply.lease {
            add_aliases(self.handle()?.log(), &replays, &mut delivered);
            let holder =
                LeaseHolder { identity: self.caller.clone(), address: request.peer, poll: request.poll };
            self.handle()?.deliveries().remember(holder, lease, &delivered);
        }
        Ok(Some(rendered))
    }

    pub(crate) async fn extend(
        &self,
        lease: Reference<LeaseId>,
        seconds: u32,
        accepts_expired: bool,
    ) -> Result<ExtendReply, Error> {
        self.run(ExtendLease { lease, seconds, accepts_expired }).await
    }

    /// The leases that were sent in response to the polls with this id, as far as this node remembers.
    pub(crate) fn leases_of_poll(&self, poll: u128) -> Result<Vec<LeaseId>, Error> {
        Ok(self.handle()?.deliveries().leases_of_poll(poll))
    }

    /// Returns messages that their worker has not seen, without counting the delivery.
    pub(crate) async fn return_lease(&self, lease: LeaseId) -> Result<(), Error> {
        self.run(ReturnLease(lease, None)).await
    }
}

/// The published clients abandon a poll 5 s after its timeout, and the Python consumer then stops. They retry after a 503.
const POLL_GRACE: Duration = Duration::from_secs(4);

/// Fails a poll with 503 before a client that asked for this timeout abandons it.
///
/// The poll's own timer ends its first wait within `first_wait`. If that is early enough, only later waits need a second timer.
pub(crate) async fn before_client_gives_up<T>(
    timeout: Duration,
    first_wait: Duration,
    mut poll: Pin<&mut impl Future<Output = Result<T, Error>>>,
) -> Result<T, Error> {
    let limit = timeout + POLL_GRACE;
    let (deadline, mut has_own_timer) = (Instant::now() + limit, first_wait <= limit);
    let first = std::future::poll_fn(|cx| match poll.as_mut().poll(cx) {
        Poll::Pending if std::mem::take(&mut has_own_timer) => Poll::Pending,
        polled => Poll::Ready(polled),
    });
    if let Poll::Ready(result) = first.await {
        return result;
    }
    tokio::time::timeout_at(deadline, poll).await.unwrap_or_else(|_| {
        Err(BrokerError::Timeout { seconds: u32::try_from(limit.as_secs()).unwrap_or(u32::MAX) }.into())
    })
}

/// Validates the length of an extension: a number of seconds or a duration with a unit. The minimum is one second.
pub(crate) fn extension_seconds(value: &Value, limit: u32) -> Result<u32, Error> {
    if value.as_i64().is_some_and(|seconds| seconds < 1) {
        return Ok(1);
    }
    value
        .as_u64()
        .or_else(|| Some(duration(value.as_str()?).ok().filter(|time| time.subsec_nanos() == 0)?.as_secs()))
        .and_then(|seconds| u32::try_from(seconds).ok())
        .filter(|seconds| (1..=limit).contains(seconds))
        .ok_or_else(|| {
            let value = value.to_string();
            let value = clip(&value, 100);
            Error::bad_request(format!(
                "seconds is {value}, it must be a whole number up to {limit} (limits.lease_seconds_max)"
            ))
        })
}
