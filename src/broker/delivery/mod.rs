//! Delivers messages to consumer groups: pops, long polls, leases and acks.
//!
//! A consumer group has one *cursor* in each partition. The cursor holds the offset of the next message to deliver, the
//! retry counters and at most one lease. Nothing is stored per delivered message, so a pop or an ack normally writes
//! one cursor record per partition. Cursors are part of the durable state. The [`Dispatcher`] holds only in-memory
//! data, such as indexes over that state and the waiting long polls.
//!
//! # The path of a message
//!
//! 1. A push appends the message and adds its partition to `State::touched`. After each task, `Dispatcher::settle`
//!    evaluates the touched partitions, and adds those that a group can claim to that group's *ready list* (`ready`).
//! 2. A pop takes partitions from the front of the ready list (`pop`). For each one it makes a *claim*: it selects
//!    consecutive messages from the cursor on, and stages a cursor record with a lease on them (`claim`). The partition
//!    is not claimable again until that lease ends, which keeps its messages in order.
//! 3. A long poll that finds nothing is *parked*. When a partition enters the ready list, `settle` claims it for the
//!    oldest matching poll and wakes that poll (`parked`).
//! 4. An ack names messages by transaction id. The ids are resolved to offsets, and the cursor moves past the completed
//!    messages, but not past a message that the same request reports as failed, unless that message is dead-lettered or
//!    dropped (`ack`). If the lease expires instead, a timer returns the partition to the ready list.
//!
//! All of this runs on the storage thread, one task at a time, so two pops cannot claim the same partition. Changes are
//! *staged*: they are added to the open group commit and applied to the state at once, and the response is sent when
//! that commit is durable. A task never blocks. If the commit is full, or the task needs data from disk, it returns a
//! `Wait` and is run again later.
//!
//! # Terms
//!
//! - A *group* is a consumer group, and a *pair* is one partition together with one group.
//! - A *pinned* pop names one partition. A *discovery* pop selects its queues by namespace or task.
//! - *Index rows* give the locations of messages. For sealed segments they may have to be read by a *lookup*.
//! - A *step* is one call of a task. Long work is divided into *slices*, one per step, and the task *yields* between
//!   them so that other requests can run.
//! - A *lane* is an internal partition that holds a message of a group's review queue.

pub(crate) mod ack;
pub(crate) mod audience;
mod autopilot;
mod claim;
pub(crate) mod contracts;
pub mod controls;
pub(crate) mod deliveries;
pub(crate) mod former_names;
pub(crate) mod group_health;
pub(crate) mod groups;
pub(super) mod lease;
mod lost;
mod matching;
pub(super) mod metering;
pub(crate) mod misdirected;
mod parked;
pub(crate) mod poison;
mod pop;
pub(crate) mod positions;
mod read_ahead;
pub(super) mod ready;
pub(crate) mod registration;
mod remote;
pub(crate) mod rename;
pub(crate) mod seek_preview;
mod starts;
pub(crate) mod subscriptions;
pub(crate) mod tasks;
pub(crate) mod unreadable;
mod worker_checks;
pub(crate) mod workers;

pub use self::ack::AckWork;
pub use self::audience::{ReadRecipients, Recipients};
pub use self::contracts::{Consequences, PutContract};
pub use self::controls::change::{
    ActionOutcome, ActionRejection, ChangeControls, ControlChange, ControlPartition, PartitionAction,
    TEXT_BYTES,
};
pub use self::controls::{ControlledSteps, TakePermit};
pub use self::deliveries::{Delivered, LeaseHolder};
pub use self::former_names::{FreeName, ListFormerNames};
pub use self::group_health::{GroupHealth, ListGroupHealth};
pub use self::groups::GroupWork;
pub use self::positions::{CursorPosition, PositionError};
pub use self::registration::RegisterGroup;
pub use self::rename::{RenameGroup, RenameRejection, Renamed};
pub use self::seek_preview::{InvalidSeek, PreviewSeek, Seek, SeekEffect, SeekPosition};
pub use self::subscriptions::admin::{CountSubscriptions, DeleteSubscriptions, Selection};
pub use self::subscriptions::{DELETED_QUEUE_GROUPS_MAX, SUBSCRIPTIONS_MAX, TableUsage};
pub use self::tasks::{CancelPoll, EndPolls, ExtendLease, ReturnLease};
pub use self::unreadable::{SeekOffset, ShortenLease};
pub use self::workers::{Predecessor, RegisterWorker, WorkerAction, WorkerGroup, WorkerOutcome};

use comb_storage::types::GroupId;
use hashbrown::{HashMap, HashSet};

use self::autopilot::GroupRates;
use self::controls::Controls;
use self::parked::ParkedPolls;
use self::poison::PoisonWatch;
use self::read_ahead::ReadAhead;
use self::ready::ReadyLists;
use crate::protocol::BrokerError;
use crate::protocol::pop::PopReply;
use crate::staging::View;
use crate::staging::feature::Feature;
use crate::state::cursors::CursorKey;
use crate::state::slack::Slack;
use crate::state::store::loads::PartitionWalk;

/// The result with which a parked long poll is woken.
pub(super) type PollResult = Result<PopReply, BrokerError>;

/// The in-memory state of delivery. It is rebuilt from the durable state at startup.
#[derive(Default)]
pub struct Dispatcher {
    ready: ReadyLists,
    read_ahead: ReadAhead,
    parked: ParkedPolls,
    rates: GroupRates,
    poison: PoisonWatch,
    controls: Controls,
    /// The partitions that remain to be examined for each group that is starting.
    starting: HashMap<GroupId, PartitionWalk>,
    /// The cursors for which a `SkipForeign` task has been started and has not finished.
    skipping: HashSet<CursorKey>,
}

impl Feature for Dispatcher {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> Dispatcher {
        Dispatcher::default()
    }

    fn give_back(&mut self) -> bool {
        self.ready.give_back() || self.parked.give_back()
    }
}

impl Dispatcher {
    /// The number of pops that are long-polling.
    pub(super) fn parked_pops(&self) -> usize {
        self.parked.len()
    }

    #[cfg(test)]
    pub(super) fn ready(&self) -> &ReadyLists {
        &self.ready
    }
}

#[cfg(test)]
pub(super) mod tests;
