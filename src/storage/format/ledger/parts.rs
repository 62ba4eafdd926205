//! The parts of an [`Operation`] that most operations never use.
//!
//! Each part is allocated when one of its fields is first set, and takes at most 64 bytes. A field that would make its
//! part larger has a box of its own. The rules that change these fields are in `broker::operation`.

use std::ops::Deref;

use smol_str::SmolStr;

use super::event::{Event, PackedEvents};
use super::{Delivery, Evidence, Operation, Place, Settlement};
use crate::types::{LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime};

/// A value that takes only a pointer while it equals its default.
#[derive(Clone, Debug, Default)]
pub struct Sparse<T>(Option<Box<T>>);

/// A type that can be held in a [`Sparse`].
pub trait Part: Default + PartialEq + 'static {
    /// The default value.
    const EMPTY: &'static Self;
}

impl<T: Part> Sparse<T> {
    /// Returns the value for changing it, and allocates it if necessary.
    pub fn edit(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }

    /// Resets one field, and frees the value if no other field is set. It never allocates.
    #[inline]
    pub fn clear<F: Default>(&mut self, field: impl FnOnce(&mut T) -> &mut F) {
        self.0.take_if(|part| {
            *field(part) = F::default();
            **part == *T::EMPTY
        });
    }

    /// Returns the value if it is allocated.
    #[inline]
    pub fn allocated(&self) -> Option<&T> {
        self.0.as_deref()
    }
}

impl<T: Part> Deref for Sparse<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.allocated().unwrap_or(T::EMPTY)
    }
}

impl<T: Part> PartialEq for Sparse<T> {
    #[inline]
    fn eq(&self, other: &Sparse<T>) -> bool {
        (self.0.is_none() && other.0.is_none()) || **self == **other
    }
}

impl<T: Part + Eq> Eq for Sparse<T> {}

/// What happened to an operation, and who caused it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trail {
    /// The events, as far as the other fields do not imply them.
    pub history: History,
    /// The name of the person or system that reconciled, terminated or reopened the operation.
    pub decided_by: SmolStr,
    pub decisions: Option<Box<Decisions>>,
}

impl Part for Trail {
    const EMPTY: &Trail = &Trail {
        history: History::Derived { worker: None },
        decided_by: SmolStr::new_static(""),
        decisions: None,
    };
}

/// How the history of an operation is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum History {
    /// The operation's fields imply all events.
    Derived {
        /// The authenticated subject that took the steps.
        worker: Option<SmolStr>,
    },
    /// The events are stored, each with its own subject.
    Stored(PackedEvents),
}

impl Default for History {
    fn default() -> History {
        History::Derived { worker: None }
    }
}

impl History {
    pub fn is_stored(&self) -> bool {
        matches!(self, History::Stored(_))
    }

    /// The authenticated subject of all steps in a derived history.
    pub fn worker(&self) -> Option<&SmolStr> {
        match self {
            History::Derived { worker } => worker.as_ref(),
            History::Stored(_) => None,
        }
    }
}

/// The decisions that allowed another attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decisions {
    /// The digests of their requests, newest first. They identify a repeated request.
    pub digests: Vec<u64>,
    /// The time of the newest one.
    pub at: WallTime,
}

/// Facts about the messages and the contract from which an operation originates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The payload schema version of the first of the operation's messages that stated one.
    pub schema_version: Option<SmolStr>,
    /// Set when another consumer group has taken the operation over, so that its version number is ambiguous.
    pub cited_version: Option<CitedVersion>,
    pub conflict: Option<Box<Conflict>>,
}

impl Part for Origin {
    const EMPTY: &Origin = &Origin { schema_version: None, cited_version: None, conflict: None };
}

impl Origin {
    /// The id of the operation that used this conflicting operation's key first.
    #[inline]
    pub fn conflicts_with(&self) -> Option<OperationId> {
        self.conflict.as_ref().map(|conflict| conflict.with)
    }
}

/// Identifies a contract version by its queue and creation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CitedVersion {
    pub queue: QueueId,
    pub changed: WallTime,
}

/// A message reused the key of another operation with a different fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub with: OperationId,
    pub at: WallTime,
}

/// What an owner has reported about work that takes a long time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub attempt_window: Option<AttemptWindow>,
    pub heartbeat: Option<Heartbeat>,
}

impl Part for Progress {
    const EMPTY: &Progress = &Progress { attempt_window: None, heartbeat: None };
}

/// An attempt has more time to call the provider than the contract gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptWindow {
    /// The number of the attempt.
    pub attempt: u32,
    pub seconds: u32,
}

/// An owner's latest report that its work is advancing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The number of heartbeats from all owners of the operation so far.
    pub count: u64,
    pub progress: SmolStr,
    pub at: WallTime,
}

/// What is known about earlier runs that did not confirm the effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs {
    pub no_effect: Option<NoEffect>,
    pub postponed: Option<Box<Postponed>>,
    pub unresolved_call: Option<UnresolvedCall>,
}

impl Part for Runs {
    const EMPTY: &Runs = &Runs { no_effect: None, postponed: None, unresolved_call: None };
}

/// Identifies a run of the work. Each new owner and each attempt begins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub(crate) fence: u64,
    pub(crate) attempts: u32,
}

/// The latest report by an owner without an open attempt that its run had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoEffect {
    pub run: Run,
    pub at: WallTime,
}

/// The postponements since the operation was received or reopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Postponed {
    /// The time of the first one.
    pub since: LogTime,
    pub count: u64,
    /// The run and the time of the latest one.
    pub run: Run,
    pub at: WallTime,
}

/// The first call to the provider whose outcome was unknown and that another call may follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresolvedCall {
    pub began: WallTime,
    /// Whether a reconciler has found that the call had no effect.
    pub is_reconciled: bool,
    /// When another call was last allowed.
    pub at: WallTime,
}

/// The commit in the worker's own database that follows a confirmed effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalCommit {
    /// Whether the worker must report the commit before it can ack.
    pub is_required: bool,
    /// How often a required commit has failed.
    pub failures: u32,
    pub report: Option<CommitReport>,
    pub doubt: Option<CommitDoubt>,
}

impl Part for LocalCommit {
    const EMPTY: &LocalCommit = &LocalCommit { is_required: false, failures: 0, report: None, doubt: None };
}

impl LocalCommit {
    pub fn reported_at(&self) -> Option<WallTime> {
        self.report.as_ref().map(|report| report.at)
    }
}

/// A worker's or operator's report of the local commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitReport {
    pub at: WallTime,
    /// The report as one event, if it had a name, reason or subject.
    pub details: Option<PackedEvents>,
}

impl CommitReport {
    pub fn event(&self) -> Option<Event> {
        self.details.as_ref()?.unpack().list.pop()
    }
}

/// A worker may report a local commit whose pushes were lost in a restore. See `broker::operation::stale_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitDoubt {
    /// No message has been delivered since the restore, so a report is from the lost interval.
    Undelivered,
    /// A message was delivered again, so a report may be from either worker.
    Delivered,
    /// Such a report was withdrawn once.
    Withdrawn,
}

/// What is required before, and has followed, the termination of an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Termination {
    /// When the contract's rule for repeated failures terminated the operation. The broker then moves its messages to
    /// the dead letters or the review queue without waiting for a worker.
    pub exhausted: Option<WallTime>,
    /// Set if a worker must report a *failure step*, which concludes a failed operation.
    pub failure_step: Option<FailureStep>,
    /// When the failure step for the latest termination was reported.
    pub concluded: Option<WallTime>,
    pub compensations: Option<Compensations>,
}

impl Part for Termination {
    const EMPTY: &Termination =
        &Termination { exhausted: None, failure_step: None, concluded: None, compensations: None };
}

impl Termination {
    /// The evidence of actions that compensated for the effect, oldest first.
    pub fn compensation_events(&self) -> Vec<Event> {
        self.compensations.as_ref().map(|known| known.events.unpack().list).unwrap_or_default()
    }
}

/// The progress of a required failure step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureStep {
    pub failures: u32,
    /// Whether a message was delivered since the termination.
    pub was_delivered: bool,
}

/// Actions that compensated for the effect, such as a refund.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compensations {
    pub events: PackedEvents,
    /// The time of the newest one.
    pub at: WallTime,
}

/// Facts about acknowledgements that the settlement and its time do not show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acks {
    /// When the first `completed` ack arrived.
    pub attempted: Option<WallTime>,
    pub unproven: Option<Box<UnprovenAck>>,
    pub after_handoff: Option<HandoffAck>,
    /// The delivery that the operation's evidence statement reports as the acknowledged one.
    pub credited: Option<Box<CountedDelivery>>,
    /// The latest delivery of a message that had already been acknowledged.
    pub redelivered: Option<Box<CountedDelivery>>,
}

impl Part for Acks {
    const EMPTY: &Acks =
        &Acks { attempted: None, unproven: None, after_handoff: None, credited: None, redelivered: None };
}

/// A `completed` ack arrived without evidence. When its lease ends, the outcome becomes unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnprovenAck {
    pub lease: LeaseId,
    pub at: WallTime,
}

/// The message was acknowledged after a handoff, and a relay's attempt has since reopened the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandoffAck {
    /// Whether the message was in the review queue.
    pub by_lane: bool,
    pub at: WallTime,
}

/// A message, and how often it had been delivered at a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedDelivery {
    pub partition: PartitionId,
    pub offset: Offset,
    pub count: u32,
    pub at: WallTime,
}

impl CountedDelivery {
    pub fn of(&Delivery { partition, offset, count, .. }: &Delivery, at: WallTime) -> CountedDelivery {
        CountedDelivery { partition, offset, count, at }
    }
}

/// Reasons to doubt the recorded outcome, and the lookups that resolve them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Doubt {
    /// Reported results that contradict the recorded outcome, oldest first.
    pub contrary_results: Sparse<Vec<Evidence>>,
    /// When the effect became indeterminate, if the only cause is that a restore lost part of the log.
    pub restored: Option<WallTime>,
    pub held: Option<Held>,
    pub lookup: Option<Box<LookupClaim>>,
    pub recheck: Option<Box<Recheck>>,
}

impl Part for Doubt {
    const EMPTY: &Doubt =
        &Doubt { contrary_results: Sparse(None), restored: None, held: None, lookup: None, recheck: None };
}

impl Part for Vec<Evidence> {
    const EMPTY: &Vec<Evidence> = &Vec::new();
}

/// A restore holds an operation that could not be attempted anyway. See `broker::operation::held`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// Whether the operation was waiting for its failure step. Otherwise its outcome was unknown.
    pub was_terminated: bool,
    pub at: WallTime,
}

/// A worker's exclusive right to look up the outcome at the provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupClaim {
    /// The digest of the lookup's id.
    pub holder: u64,
    pub taken: LogTime,
    pub ends: LogTime,
    /// The wall times of `taken` and `ends`.
    pub at: WallTime,
    pub until: WallTime,
}

/// A lookup at the provider found no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recheck {
    /// The operation's number of attempts at that time.
    pub attempts: u32,
    pub at: WallTime,
}

impl Operation {
    /// The reported results that contradict the recorded outcome, oldest first.
    #[inline]
    pub fn contrary_results(&self) -> std::slice::Iter<'_, Evidence> {
        self.doubt.contrary_results.iter()
    }

    /// The current run of the work.
    pub fn run(&self) -> Run {
        Run { fence: self.fence, attempts: self.attempts }
    }

    /// When the message of an acknowledged operation was acknowledged. After a handoff this differs from
    /// `times.settled`, because the relay settles the operation again later.
    pub fn acknowledged_at(&self) -> WallTime {
        self.acks.after_handoff.map_or(self.times.settled, |ack| ack.at)
    }

    /// The settlement that the operation had before a relay's attempt reopened it, if that has happened.
    pub fn handoff_settlement(&self) -> Option<Settlement> {
        self.acks
            .after_handoff
            .map(|ack| if ack.by_lane { Settlement::ByLane } else { Settlement::Acknowledged })
    }

    /// The delivery whose acknowledgement settled the operation.
    pub fn acknowledged_delivery(&self) -> Option<CountedDelivery> {
        self.acks.credited.as_deref().copied().or_else(|| {
            let passed = self.deliveries.iter().rfind(|known| known.place == Place::Passed);
            passed.or(self.deliveries.last()).map(|known| CountedDelivery::of(known, self.times.settled))
        })
    }
}
