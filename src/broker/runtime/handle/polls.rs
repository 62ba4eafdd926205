//! Pops and fetches, and the guards that undo them if their caller leaves.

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

/// Runs without an identity, because its step also serves other clients' polls. Its scope is in its `Presence`.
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

/// Claims under a contract reach the client only after their admission, whose result waits for both.
pub(in crate::broker::runtime) fn release_of(reply: &PopReply) -> Release {
    match (reply.is_to_be_admitted(), reply.waited) {
        (false, _) => Release::Durable,
        (true, false) => Release::NowAndHold,
        // A long poll does not delay the push that ended it.
        (true, true) => Release::Now,
    }
}

impl Handle {
    /// A ticket and presence for a new pop or fetch.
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

/// Cancels a pop or a fetch whose caller went away.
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

/// What a pop claimed. Dropped without `delivered`, the claims are handed back.
pub struct Delivery {
    /// The answer.
    pub reply: PopReply,
    guard: DeliveryGuard,
}

impl Delivery {
    /// Splits the answer from the guard that hands the claims back when it is dropped armed.
    #[must_use]
    pub fn split(self) -> (PopReply, DeliveryGuard) {
        (self.reply, self.guard)
    }
}

/// Hands claims back unless it is disarmed.
pub struct DeliveryGuard {
    handle: Handle,
    lease: Option<LeaseId>,
}

impl DeliveryGuard {
    /// The answer was handed to the connection.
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
