//! The storage-thread tasks for consumer requests, such as acks, lease extensions and fetches. The pop task is in
//! `runtime::handle::polls`, because its result holds a `Handle`.

use comb_storage::types::{LeaseId, PartitionId};

use super::Dispatcher;
use super::ack::AckWork;
use super::groups::GroupWork;
use super::lease::{extend, return_lease};
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::PopTicket;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{AckVerdict, ExtendReply, GroupReply, Reference};
use crate::query::reads::fetch::{FetchWork, Fetched, Waiting};
use crate::reclaim::retention::Retention;
use crate::staging::task::{LIGHT_ITEMS, Wakeup, tasks};

/// Extends a lease.
pub struct ExtendLease {
    /// The lease.
    pub lease: Reference<LeaseId>,
    /// Its new duration, counted from now.
    pub seconds: u32,
    /// Whether it counts as live where it has expired and its cursor is unchanged.
    pub accepts_expired: bool,
}

impl ExtendLease {
    /// Extends a live lease to this many seconds from now.
    #[must_use]
    pub fn new(lease: Reference<LeaseId>, seconds: u32) -> ExtendLease {
        ExtendLease { lease, seconds, accepts_expired: false }
    }
}

/// Returns the claims of a lease that did not reach their worker, without counting an attempt. It applies to the listed
/// partitions, or to all if there is no list.
pub struct ReturnLease(pub LeaseId, pub Option<Vec<PartitionId>>);

/// Ends the parked pop or fetch of a client that has disconnected.
pub struct CancelPoll(pub PopTicket);

/// Ends all long polls before a planned change of leader.
pub struct EndPolls;

tasks! {
    impl Task for AckWork => Vec<AckVerdict> {
        |work, cx, dispatcher: Dispatcher, keeper: EvidenceKeeper| dispatcher.ack(cx, keeper, work);

        fn weight(&self) -> usize {
            self.call.items.len()
        }

        fn is_light(&self) -> bool {
            self.weight() <= LIGHT_ITEMS
        }
    }
    impl Task for GroupWork => GroupReply {
        |work, cx, dispatcher: Dispatcher, keeper: EvidenceKeeper| dispatcher.change_groups(cx, keeper, work);
    }
    impl Task for ExtendLease => ExtendReply {
        |task, cx| extend(cx, task);
    }
    impl Task for ReturnLease => () {
        |ReturnLease(lease, only), cx| return_lease(cx, *lease, only.as_deref());
    }
    impl Task for CancelPoll => () {
        |CancelPoll(ticket), cx, dispatcher: Dispatcher, fetches: Waiting| {
            dispatcher.cancel_poll(cx, fetches, *ticket);
            Ok(())
        };
    }
    impl Task for EndPolls => () {
        |_, cx, dispatcher: Dispatcher, fetches: Waiting| {
            dispatcher.release_all_parked(cx, fetches);
            Ok(())
        };
    }
    impl Task for FetchWork => Vec<Fetched> {
        |work, cx, dispatcher: Dispatcher, fetches: Waiting, keeper: EvidenceKeeper, retention: Retention|
            fetches.fetch_messages(cx, keeper, retention, work, dispatcher.parked_pops());

        fn wake(&mut self, wakeup: Wakeup) -> Result<Vec<Fetched>, Interrupt> {
            let Ok(work) = wakeup.downcast() else { return Ok(Vec::new()) };
            *self = *work;
            Err(Wait::Yield.into())
        }
    }
}
