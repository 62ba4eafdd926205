//! Pops and fetches, and the guards that undo them if the client disconnects.
//!
//! While a request waits, a `PollGuard` cancels its long poll if the future is dropped. The result of a pop carries a
//! `DeliveryGuard`, which returns the claimed messages to their consumer group unless the response was written to the
//! socket. Messages that the client never received thus need not wait for their lease to expire.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Handle, TaskFuture};
use crate::broker::delivery::tasks::{CancelPoll, ReturnLease};
use crate::broker::delivery::{Dispatcher, PollResult};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::RequestError;
use crate::broker::protocol::pop::{Hints, Pop, PopReply, PopTicket, Presence, ResponseMemory};
use crate::broker::protocol::step::Interrupt;
use crate::broker::query::reads::fetch::{Fetch, FetchWork, Fetched};
use crate::broker::query::reads::waiting::Waiting;
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::task::{Release, Wakeup, tasks};
use crate::types::{LeaseId, PartitionId};

/// The task of a pop. It runs without an identity, because its step also serves other clients' long polls. The queues
/// that the client may access are in the pop's `Presence` instead.
pub(in crate::broker::runtime) struct PopTask(
    pub(in crate::broker::runtime) Pop,
    pub(in crate::broker::runtime) Handle,
);

tasks! {
    impl Task for PopTask => Delivery {
        |PopTask(pop, handle), cx, dispatcher: Dispatcher, keeper: EvidenceKeeper, retention: Retention, fetches: Waiting|
            Ok(handle.delivery(dispatcher.pop(cx, keeper, retention, fetches, pop)?));

        fn wake(&mut self, wakeup: Wakeup) -> Result<Delivery, Interrupt> {
            let result: PollResult = *wakeup.downcast().expect("only the dispatcher wakes a pop");
            Ok(self.1.delivery(result?))
        }

        fn release(delivery: &Delivery) -> Release {
            release_of(&delivery.reply)
        }

        fn is_light(&self) -> bool {
            true
        }
    }
}

/// Decides when the result of a pop is released. Claims under a contract are released before they are durable, because
/// they reach the client only after a second task has admitted them to the ledger. That task's result waits for both
/// changes.
pub(in crate::broker::runtime) fn release_of(reply: &PopReply) -> Release {
    match (reply.is_to_be_admitted(), reply.waited) {
        (false, _) => Release::Durable,
        (true, false) => Release::NowAndHold,
        // Do not hold the commit for a long poll: that would delay the push that woke it.
        (true, true) => Release::Now,
    }
}

impl Handle {
    /// Creates the ticket that identifies a new pop or fetch, and the `Presence` that shows whether its client is still
    /// connected.
    #[must_use]
    pub fn pop_identity(&self) -> (PopTicket, Arc<Presence>) {
        self.pop_identity_within(None, None)
    }

    /// Like `pop_identity`, for a pop that claims only what fits in `memory`.
    pub(crate) fn pop_identity_within(
        &self,
        memory: Option<Arc<dyn ResponseMemory>>,
        hints: Option<Arc<Hints>>,
    ) -> (PopTicket, Arc<Presence>) {
        (
            PopTicket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed)),
            Arc::new(Presence::new(self.scope().cloned(), memory, hints)),
        )
    }

    /// Runs a pop. Dropping the future cancels it and returns its claims.
    pub(crate) fn claim(&self, pop: Pop) -> impl TaskFuture<Delivery> {
        let (task, guard) = self.pop_task(pop);
        guard.during(self.run_as(None, task))
    }

    pub(super) fn pop_task(&self, pop: Pop) -> (PopTask, PollGuard<'_>) {
        let guard = PollGuard { handle: self, ticket: pop.ticket, presence: Some(Arc::clone(&pop.presence)) };
        (PopTask(pop, self.clone()), guard)
    }

    /// Runs a fetch. Dropping the future cancels it.
    pub(crate) fn read_by_offset(&self, fetch: Fetch, is_inspection: bool) -> impl TaskFuture<Vec<Fetched>> {
        let guard = PollGuard { handle: self, ticket: fetch.ticket, presence: Some(Arc::default()) };
        let mut work = FetchWork::new(fetch);
        work.is_inspection = is_inspection;
        guard.during(self.run(work))
    }

    /// Returns the undelivered claims of a lease in these partitions.
    pub fn return_some(&self, lease: LeaseId, partitions: Vec<PartitionId>) {
        self.undo(ReturnLease(lease, Some(partitions)));
    }

    pub(in crate::broker::runtime) fn delivery(&self, reply: PopReply) -> Delivery {
        Delivery { guard: self.guard(reply.lease), reply }
    }

    pub(in crate::broker::runtime) fn guard(&self, lease: Option<LeaseId>) -> DeliveryGuard {
        DeliveryGuard { handle: self.clone(), lease }
    }
}

/// Cancels a pop or a fetch if its future is dropped before the result arrives.
pub(super) struct PollGuard<'a> {
    handle: &'a Handle,
    ticket: PopTicket,
    /// `None` once the result has arrived.
    presence: Option<Arc<Presence>>,
}

impl PollGuard<'_> {
    pub(super) async fn during<T>(mut self, result: impl TaskFuture<T>) -> Result<T, RequestError> {
        let result = result.await;
        self.presence.take();
        result
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        if let Some(presence) = &self.presence {
            presence.leave();
            self.handle.undo(CancelPoll(self.ticket));
        }
    }
}

/// The result of a pop. Its claims are returned to the consumer group unless [`DeliveryGuard::delivered`] is called.
pub struct Delivery {
    /// The lease and the claimed messages.
    pub reply: PopReply,
    guard: DeliveryGuard,
}

impl Delivery {
    /// Separates the reply from the guard, which the caller must keep until the response has been sent.
    #[must_use]
    pub fn split(self) -> (PopReply, DeliveryGuard) {
        (self.reply, self.guard)
    }
}

/// Returns the claims of a lease to the consumer group when it is dropped, unless `delivered` was called.
pub struct DeliveryGuard {
    handle: Handle,
    lease: Option<LeaseId>,
}

impl DeliveryGuard {
    /// Records that the response was sent, so that the client keeps its lease.
    pub fn delivered(mut self) {
        self.lease = None;
    }
}

impl Drop for DeliveryGuard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.handle.undo(ReturnLease(lease, None));
        }
    }
}
