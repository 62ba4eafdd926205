//! What contracted groups and their workers ask of the ledger, and what they are told.
//!
//! Texts arrive bounded, and without what the contract forbids. Keys and fingerprints arrive as hashes: nothing here holds
//! anything of a payload. Owners prove themselves with a fence and its token, which the broker alone can make and check.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{Evidence, Operation};
use comb_storage::types::{
    Epoch, GroupId, LeaseId, Offset, OperationId, OwnerToken, PartitionId, QueueId, WallTime,
};
use smol_str::SmolStr;
use thiserror::Error;

use crate::operation::decisions::Subject;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::steps::Standing;

/// Which contracts are meant: all that match whatever is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContractQuery {
    /// Of this queue.
    pub queue: Option<String>,
    /// Of groups of this name.
    pub group: Option<String>,
}

impl ContractQuery {
    pub(crate) fn matches(&self, queue: &str, group: &str) -> bool {
        self.queue.as_deref().is_none_or(|name| name == queue)
            && self.group.as_deref().is_none_or(|name| name == group)
    }
}

/// A contract as it is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractView {
    /// Name of the queue.
    pub queue: Arc<str>,
    /// Name of the group.
    pub group: Arc<str>,
    /// Their ids, which are part of the identity of operations.
    pub ids: (QueueId, GroupId),
    /// The version that new operations run under, from 1.
    pub version: u32,
    /// What it says.
    pub contract: Arc<Contract>,
    /// When it was changed last.
    pub changed: WallTime,
    /// What it cannot promise as things stand.
    pub gaps: Vec<Gap>,
    /// Operations that are not settled.
    pub open: u64,
}

/// Something that a contract cannot promise. The text says why, with the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Gap {
    /// A message can come back at any time, by a rewind.
    #[error(
        "the queue keeps messages for ever, so a seek can redeliver one after its evidence has expired \
         ({horizon_seconds} s after it was settled), which makes it effect_indeterminate; set a shorter \
         retention on the queue"
    )]
    UnboundedRedelivery {
        /// How long settled operations are kept.
        horizon_seconds: u64,
    },
    /// The queue was changed, and keeps messages for longer than the ledger keeps evidence.
    #[error(
        "a message can be delivered again {redelivery_seconds} s after it was settled, and its evidence is \
         kept for {horizon_seconds} s; raise retentionHorizonSeconds, or shorten the queue's retention"
    )]
    HorizonTooShort {
        /// How long settled operations are kept.
        horizon_seconds: u64,
        /// The longest time after which a message can come back.
        redelivery_seconds: u64,
    },
    /// The provider forgets a call before the message can come back for the last time.
    #[error(
        "the provider suppresses duplicates for {window_seconds} s only, so a later attempt can repeat the \
         effect; check with the provider before you allow one"
    )]
    ProviderWindow {
        /// What the contract says of the provider.
        window_seconds: u64,
    },
}

impl Gap {
    /// What clients compare.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Gap::UnboundedRedelivery { .. } => "unbounded_redelivery",
            Gap::HorizonTooShort { .. } => "horizon_too_short",
            Gap::ProviderWindow { .. } => "provider_window_too_short",
        }
    }
}

/// Why a contract is not taken, changed or ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ContractRefusal {
    /// Operations run under what would change.
    #[error(
        "{open} operations of this contract are open; settle them before its scope, key or fingerprint changes, or before it is deleted"
    )]
    OperationsOpen {
        /// How many.
        open: u64,
    },
    /// Evidence would be gone before the last delivery.
    #[error(
        "retentionHorizonSeconds is {horizon_seconds}, and a message of this queue can be delivered again {redelivery_seconds} s after it was settled; keep evidence for at least that long"
    )]
    HorizonTooShort {
        /// What the contract says.
        horizon_seconds: u64,
        /// What the queue and the lease come to.
        redelivery_seconds: u64,
    },
    /// The group gets newest messages only: most of its messages are passed unseen.
    #[error(
        "this group uses conflation, which skips older messages, but a contract requires evidence for every \
         message; use a group without conflation"
    )]
    Conflating,
    /// There are too many.
    #[error(
        "{limit} groups have contracts, which is the limit (limits.contracts); delete unused contracts, or raise the limit"
    )]
    TooMany {
        /// The limit.
        limit: u32,
    },
}

impl ContractRefusal {
    /// What clients compare.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            ContractRefusal::OperationsOpen { .. } => "operations_open",
            ContractRefusal::HorizonTooShort { .. } => "horizon_too_short",
            ContractRefusal::Conflating => "conflating_group",
            ContractRefusal::TooMany { .. } => "too_many_contracts",
        }
    }
}

/// What a claim says about the contract of its group, for whoever finds out what its messages ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contracted {
    /// The queue: part of the identity of every operation.
    pub queue: QueueId,
    /// The contract.
    pub contract: Arc<Contract>,
    /// When it was given. No other contract or version of one was given at that time.
    pub changed: WallTime,
}

/// Enters claimed messages into the ledger. The answer of their pop waits for this one's.
#[derive(Clone, Debug)]
pub struct Admit {
    /// The lease of the pop.
    pub lease: LeaseId,
    /// When the newest of the contracts was given by which its messages were read.
    pub contracted: WallTime,
    /// The worker wants to own what can be owned.
    pub reserve: bool,
    /// The worker cannot look an effect up, so it must not receive work that a lost interval may have done.
    pub lacks_lookup: bool,
    /// All messages of contracted groups, in the order of the claims.
    pub messages: Vec<Admission>,
    /// The results so far. A large admission takes several steps.
    pub(crate) done: Vec<Admitted>,
}

impl Admit {
    /// Creates the task.
    #[must_use]
    pub fn new(lease: LeaseId, contracted: WallTime, reserve: bool, messages: Vec<Admission>) -> Self {
        Self { lease, contracted, reserve, lacks_lookup: false, messages, done: Vec::new() }
    }
}

/// What a message asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The operation: its key's, or one of its own where it has no key or says it twice.
    pub operation: OperationId,
    /// The operation is its key's. Another one is never carried out.
    pub is_keyed: bool,
    /// What is meant by it.
    pub fingerprint: [u8; 32],
}

impl Intent {
    /// The operation of its key, if it has one.
    #[must_use]
    pub fn keyed(&self) -> Option<OperationId> {
        self.is_keyed.then_some(self.operation)
    }
}

/// A claimed message, and what it asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admission {
    /// Its partition.
    pub partition: PartitionId,
    /// Its offset.
    pub offset: Offset,
    /// What it asks for.
    pub intent: Intent,
    /// `None` for the usual message, which has none. Adjacent messages with equal details share them.
    pub details: Option<Arc<MessageDetails>>,
}

impl Admission {
    /// Creates the admission of a message without details.
    #[must_use]
    pub fn new(partition: PartitionId, offset: Offset, intent: Intent) -> Self {
        Self { partition, offset, intent, details: None }
    }
}

/// Facts about a claimed message that only some contracts and messages have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageDetails {
    /// Empty if it is not recorded.
    pub schema_version: SmolStr,
    /// The contract lists the supported schema versions, and the message has none of them.
    pub is_unsupported: bool,
    /// The payload has none of the fingerprint's fields, so its fingerprint is a substitute.
    pub lacks_fields: bool,
    /// Its fingerprints under earlier versions of the contract that define the fingerprint differently.
    pub former: Vec<(Arc<Contract>, [u8; 32])>,
    /// A header marks it as a possible repeat of a message from a lost interval.
    pub pushed_again: Option<PushedAgain>,
}

/// How a message from a lost interval was pushed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushedAgain {
    /// By a repeated `confirmed` step.
    ByStep,
    /// By `combctl import` or `replay`.
    ByImport,
}

/// What became of a claimed message. Nearly all are new, so the operation itself stays with the thread that changes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admitted {
    /// Its operation.
    pub operation: OperationId,
    /// The state that it is in.
    pub standing: Standing,
    /// Its fence.
    pub fence: u64,
    /// The worker owns it under that fence, and this proves it.
    pub token: Option<OwnerToken>,
    /// The message waits elsewhere for somebody who knows: it is not to be delivered.
    pub aside: bool,
    /// All of the operation, if something happened to it already.
    pub past: Option<Box<OperationView>>,
    /// If the worker must look the operation up first, the seconds since the restore or power cut.
    pub seconds_since_restore: Option<u32>,
}

/// What an owner shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerProof {
    /// The fence that it was given.
    pub fence: u64,
    /// The token that came with it.
    pub token: OwnerToken,
}

/// A request to take a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepRequest {
    /// The operation.
    pub operation: OperationId,
    /// The step.
    pub step: Step,
    /// The proof of ownership, for a step that only the owner may take.
    pub owner: Option<OwnerProof>,
    /// The attempt that a decision or a failure step is about.
    pub subject: Subject,
    /// The revision of the operation on which an operator has based this step.
    pub revision: Option<u64>,
    /// The minimum time from the attempt to its `callBefore`.
    pub attempt_seconds: Option<u32>,
    /// The lookup on which a `did_not_happen` rests. An operator's decision has none.
    pub lookup: Option<SmolStr>,
    /// Requires a local commit, even if the contract does not.
    pub requires_local_commit: bool,
    /// Requires a failure step if the operation fails, even if the contract does not.
    pub requires_failure_step: bool,
}

impl StepRequest {
    /// Creates a request without further conditions.
    #[must_use]
    pub fn new(operation: OperationId, step: Step, owner: Option<OwnerProof>) -> Self {
        Self {
            operation,
            step,
            owner,
            subject: Subject::default(),
            revision: None,
            attempt_seconds: None,
            lookup: None,
            requires_local_commit: false,
            requires_failure_step: false,
        }
    }
}

/// The result of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepVerdict {
    /// The operation after the step, or `None` if it does not exist.
    pub view: Option<Box<OperationView>>,
    /// The token of a new owner.
    pub token: Option<OwnerToken>,
    /// Why the step was not taken.
    pub rejection: Option<Rejection>,
    /// The step named a revision, and the record already had what it reports.
    pub is_redundant: bool,
    /// If a new owner must look the operation up first, the seconds since the restore or power cut.
    pub seconds_since_restore: Option<u64>,
}

/// An operation, with what is known around it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationView {
    /// The operation.
    pub operation: Arc<Operation>,
    /// Name of its queue, which may be deleted.
    pub queue: Arc<str>,
    /// Name of its group, which may be deleted.
    pub group: Arc<str>,
    /// The contract that it runs under.
    pub contract: Arc<Contract>,
    /// Until when the provider may be called, while an attempt is open or was lost.
    pub call_before: Option<WallTime>,
    /// Until when its owner may act, while that is so.
    pub owned_until: Option<WallTime>,
    /// How often the lease of its owner was extended.
    pub extensions: u32,
    /// When it is forgotten, once it is settled.
    pub kept_until: Option<WallTime>,
}

/// Which operations are meant: all that match whatever is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationQuery {
    /// Of this queue.
    pub queue: Option<String>,
    /// Of groups of this name.
    pub group: Option<String>,
    /// In this state.
    pub standing: Option<Standing>,
    /// Behind the page that ended here.
    pub after: Option<PageEnd>,
    /// At most so many, at least 1.
    pub limit: u32,
}

/// Where a page of operations ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageEnd {
    /// Between which two starts of the daemon. In another one the first page follows.
    pub epoch: Epoch,
    /// The next row.
    pub row: u32,
}

/// Some operations, in the order in which they are in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationPage {
    /// The operations.
    pub operations: Vec<OperationView>,
    /// Where it ended, if there is another one.
    pub next: Option<PageEnd>,
}

/// A push that repeated a transaction id with another payload: nothing was stored, and the ledger says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DifferingPush {
    /// The contracted group that will never see it.
    pub group: GroupId,
    /// What the push would have asked for.
    pub intent: Intent,
}

/// Evidence that comes with an acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckEvidence {
    /// The operation that it is about; none is the one that the message asks for, as long as its cursor has not passed it.
    pub operation: Option<OperationId>,
    /// The evidence; `recorded` is set by the broker.
    pub evidence: Evidence,
    /// What the owner of the message's operation shows.
    pub owner: Option<OwnerProof>,
    /// Whether the ack also reports the local commit. Without `owner`, it then reports nothing else.
    pub local_commit: bool,
}

/// What is left of a lease under a contract.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseLeft {
    /// Extensions; none is no limit.
    pub extensions: Option<u32>,
    /// Seconds that it may last from now on; none is no limit.
    pub seconds: Option<u64>,
}

/// Why a lease under a contract is not extended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ExtendRefusal {
    /// Too often.
    #[error(
        "the lease was extended {limit} times, which is the contract's maximum; finish the work, or record a handoff"
    )]
    Extensions {
        /// The limit.
        limit: u32,
    },
    /// For too long.
    #[error(
        "the lease would last longer than the {limit} s that the contract allows; finish the work, or record a handoff"
    )]
    TotalSeconds {
        /// The limit.
        limit: u32,
    },
    /// Nothing was recorded since the last extension.
    #[error("the contract requires progress between lease extensions; record a step, then extend the lease")]
    NoProgress,
}

impl ExtendRefusal {
    /// What clients compare.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            ExtendRefusal::Extensions { .. } => "too_many_extensions",
            ExtendRefusal::TotalSeconds { .. } => "lease_too_long",
            ExtendRefusal::NoProgress => "no_progress",
        }
    }
}
