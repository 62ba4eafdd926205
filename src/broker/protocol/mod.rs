//! The typed commands that the broker executes, and their answers.
//!
//! Commands arrive validated in form (lengths, JSON, encodings) and with everything expensive done: ids hashed,
//! entries encoded, repeats inside one request found. What is left is what needs the state.
//!
//! Must not: know HTTP or JSON.

pub(crate) mod error;
pub(crate) mod evidence;
pub(crate) mod pop;
pub(crate) mod registration;
pub(crate) mod settings;
pub(crate) mod step;

pub use self::error::{BrokerError, WrongShard};
pub use self::evidence::{
    AckEvidence, Admission, Admit, Admitted, ContractQuery, ContractRefusal, ContractView, DifferingPush,
    Intent, MessageDetails, OperationPage, OperationQuery, OperationView, OwnerProof, PageEnd, PushedAgain,
    StepRequest, StepVerdict,
};
pub use self::pop::{
    Autopilot, CLOCK_SKEW_US, Claim, Conflation, Hints, InflatedPlace, Open, Piece, Pop, PopReply, PopTarget,
    PopTicket, Presence, ResponseMemory, Source, StartRequest, Suspicion,
};
pub use self::registration::Registration;
pub use self::settings::{CoreSettings, OptionsPatch, PageLimits, Patch};

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use comb_storage::format::packed;
use comb_storage::format::run::Packing;
use comb_storage::types::{IdHash, LeaseId, MessageId, Offset, PartitionId, WallTime};
use smol_str::SmolStr;
use thiserror::Error;

use self::evidence::{ExtendRefusal, LeaseLeft};
use crate::operation::rejection::Rejection;

/// Messages for one partition, to be stored together or not at all.
#[derive(Debug, Default)]
pub struct PushGroup {
    /// Queue name, not empty.
    pub queue: String,
    /// Partition name, not empty.
    pub partition: String,
    /// Messages in request order.
    pub items: Vec<PushItem>,
    /// The encoded entries (`format::entry`) of all items that are not repeats, one after the other.
    pub entries: Vec<u8>,
    /// The same messages as their client packed them, if they are worth storing so. Stored in place of the entries when
    /// all of them are new.
    pub packed: Option<PackedMessages>,
}

impl PushGroup {
    /// The items with their entries. The entry of a repeat is empty.
    pub(crate) fn messages(&self) -> impl Iterator<Item = (&PushItem, &[u8])> + Clone {
        self.items.iter().scan(0, |start, item| {
            let bytes = std::mem::replace(start, item.end as usize)..item.end as usize;
            Some((item, self.entries.get(bytes).expect("ends lie within the entries")))
        })
    }
}

/// Messages as a packed run holds them.
#[derive(Clone, Debug)]
pub struct PackedMessages {
    packing: Packing,
    head: Vec<u8>,
    frame: Bytes,
}

impl PackedMessages {
    /// The messages of a client's zstd frame that inflates to so many bytes, with the items made from them. `None`: they
    /// are too many bytes for one packed run.
    #[must_use]
    pub fn new(items: &[PushItem], frame: Bytes, inflated_bytes: u64) -> Option<PackedMessages> {
        let packing = Packing::of(inflated_bytes)?;
        let head = packed::head(items.iter().map(|item| (item.hash, item.id)), &frame);
        Some(PackedMessages { packing, head, frame })
    }

    /// How a run of them is packed.
    #[must_use]
    pub fn packing(&self) -> Packing {
        self.packing
    }

    /// What stands behind the run's header, in parts.
    #[must_use]
    pub fn parts(&self) -> [&[u8]; 2] {
        [&self.head, &self.frame]
    }

    /// Bytes of it.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        (self.head.len() + self.frame.len()) as u64
    }
}

/// One message of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PushItem {
    /// Its id.
    pub id: MessageId,
    /// Hash of its transaction id.
    pub hash: IdHash,
    /// The broker minted the transaction id, so no stored message can have it and no probe is needed.
    pub minted: bool,
    /// Index in `items` of the first item with the same transaction id, if this one repeats it.
    pub repeat_of: Option<u32>,
    /// End of its entry in `entries`; it begins where the previous item's ends. A repeat has no bytes.
    pub end: u32,
}

/// What became of one pushed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PushVerdict {
    /// Its id, or the original's for a duplicate.
    pub id: MessageId,
    /// Its offset, or the original's. It is `u64::MAX` if the original is a pending timer.
    pub offset: Offset,
    /// An equal transaction id was there before.
    pub duplicate: bool,
    /// Where the message is that a duplicate repeats.
    pub original: Original,
}

impl PushVerdict {
    /// The offset, unless the original is a pending timer.
    pub fn stored_at(&self) -> Option<Offset> {
        (!matches!(self.original, Original::Timer(_))).then_some(self.offset)
    }
}

/// Where to find the message that a duplicate repeats, in order to compare their payloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Original {
    /// The message is no duplicate, or its partition does not exist.
    #[default]
    Unknown,
    /// In this partition, at the verdict's offset.
    Stored(PartitionId),
    /// Like `Stored`, in a queue with a contract. The ledger records a payload that differs.
    Contracted(PartitionId),
    /// In a pending timer with this identity; see `TimerIds`.
    Timer(u64),
}

/// The index of a batch in a push, and of an item in that batch.
pub type ItemPosition = (usize, usize);

/// The result of a push.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pushed {
    /// The verdicts, arranged like the batches and items of the request.
    pub verdicts: Vec<Vec<PushVerdict>>,
    /// The partitions that `autoPartitions` chose for the messages.
    pub chosen: BTreeMap<ItemPosition, SmolStr>,
    /// The encoded messages that were not stored, for a caller that has freed their payloads.
    pub duplicates: BTreeMap<ItemPosition, Vec<u8>>,
}

/// Normalised status of an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckStatus {
    /// Done.
    Completed,
    /// An explicit failure; charges the retry budget.
    Failed,
    /// Give it back without a charge.
    Retry,
    /// Dead-letter it now.
    DeadLetter,
}

/// An identifier that a client sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reference<T> {
    /// None was sent.
    Absent,
    /// Something was sent that cannot be one of ours.
    Malformed,
    /// This one.
    Id(T),
}

/// One acknowledgement.
#[derive(Clone, Debug)]
pub struct AckItem {
    /// Hash of the transaction id; `None` when the client sent none.
    pub hash: Option<IdHash>,
    /// The partition.
    pub partition: Reference<PartitionId>,
    /// What the client says.
    pub status: AckStatus,
    /// The lease it claims to hold. A malformed one is a foreign lease, never an absent one.
    pub lease: Reference<LeaseId>,
    /// Reason for a dead letter, at most 8 KiB, not empty.
    pub error: Option<String>,
    /// What proves its effect, under a contract.
    pub evidence: Option<Box<AckEvidence>>,
    /// Where the messages with its id were when its lease was given out, if the handle remembers that.
    pub delivered: Option<DeliveredAt>,
}

/// Where a delivery had the messages of one id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveredAt {
    /// There was one.
    One(Offset),
    /// There were several: an id can come again where deduplication is off or its window is over.
    Several(Arc<[Offset]>),
}

/// A call with any number of acknowledgements of one group.
#[derive(Clone, Debug)]
pub struct AckCall {
    /// Consumer group; the queue-mode group when the client named none.
    pub group: String,
    /// The acknowledgements in request order.
    pub items: Vec<AckItem>,
}

/// The delay before redelivery that an ack asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryAfter {
    /// The delay in milliseconds.
    pub ms: u32,
    /// Whether a `failed` ack asks to use no retry.
    pub postpones: bool,
}

/// How a worker wants all acks of a request to be treated.
#[derive(Clone, Copy, Debug, Default)]
pub struct AckOptions {
    /// Each failed message has failed by itself, and not with its batch.
    pub counts_per_message: bool,
    /// An expired lease counts as live if its cursor is unchanged.
    pub accepts_expired: bool,
    /// If neither the ack nor the queue sets a delay, `rules::long_retries` does.
    pub long_retries: bool,
}

/// Why an acknowledgement cannot act. The texts hold the words that the published clients' tests look for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum AckRefusal {
    /// No transaction id was sent.
    #[error("transactionId is required")]
    NoTransactionId,
    /// No partition id was sent.
    #[error("partitionId is required: transaction ids are unique only inside a partition")]
    NoPartitionId,
    /// The partition id is not a decimal number.
    #[error("partitionId is not a partition id; send the value that the pop returned")]
    MalformedPartitionId,
    /// No such partition.
    #[error("no partition {0}: it was deleted or never existed")]
    NoPartition(PartitionId),
    /// This group has no cursor there.
    #[error(
        "unresolvable: this consumer group never popped this partition, or another group holds this message; check that the ack names the group of the pop"
    )]
    NoCursor,
    /// The lease id is not the live holder.
    #[error(
        "invalid or expired lease: it ended, was released or belongs to another consumer; nothing was acknowledged"
    )]
    Lease,
    /// An ack without a lease would pass a message that has failed.
    #[error(
        "no lease: this ack would also complete an earlier message that has failed; pop again and send the leaseId"
    )]
    PassesFailure,
    /// The cursor is past it, so a failure can no longer be honoured.
    #[error("already committed: the cursor moved past this message before this signal arrived")]
    AlreadyCommitted,
    /// Not in the span that can be acknowledged.
    #[error(
        "unresolvable: no such transaction id in the span that can be acknowledged (never pushed, its hash expired, or outside the lease)"
    )]
    Unresolvable,
    /// A dead letter without a lease would not be filed.
    #[error("no lease: a dead letter needs the live lease of its message; pop it again and send its leaseId")]
    DeadLetterWithoutLease,
    /// The payload could not be read, so no dead letter can be filed.
    #[error(
        "dlq rejected: the message's payload could not be read; see the daemon's log for file and position"
    )]
    PayloadUnreadable,
    /// The message expired while it was leased, so nothing is left to file.
    #[error(
        "dlq rejected: the message expired under its queue's retention, so it cannot be copied to a dead letter"
    )]
    PayloadExpired,
    /// The reserve for copies is used up.
    #[error(
        "dlq rejected: no disk space is left for the message's copy, or no memory for the dead letter (memory.limit); free some and send this again"
    )]
    CopyWithoutSpace,
    /// Under a contract: no lease was sent.
    #[error(
        "no lease: under a contract an acknowledgement needs the live lease of its message; send its leaseId"
    )]
    LeaseRequired,
    /// Under a contract: the evidence that came with it was refused.
    #[error("the evidence was rejected: {0}")]
    Evidence(Rejection),
    /// Under a contract: the effect is confirmed, but a required local commit is not recorded.
    #[error(
        "local_commit_missing: the effect is confirmed, but its local commit is not recorded; store the result, \
         then send the step commit, or localCommit in the ack's evidence"
    )]
    LocalCommitMissing,
    /// Under a contract: nothing proves the effect.
    #[error(
        "no durable effect evidence for this message: record it, or send it with the acknowledgement; fail \
         the message if its operation is terminated or conflicting"
    )]
    NoEvidence,
    /// Under a contract: the provider may be at work.
    #[error("effect_unknown: an attempt is open for this message; send confirm, deny or unknown first")]
    AttemptOpen,
    /// Under a contract: nobody knows.
    #[error("effect_unknown: it is unknown whether the effect of this message happened; reconcile it first")]
    EffectUnknown,
    /// Under a contract: a failure of what happened.
    #[error("effect_exists: the effect of this message is proven; acknowledge it")]
    EffectExists,
    /// Under a contract: a message below it holds the cursor.
    #[error(
        "not committed: an earlier message of this partition failed or has no durable effect evidence; \
         settle that message first"
    )]
    HeldUp,
    /// The copy is larger than one group commit may be.
    #[error("dlq rejected: the message's copy does not fit a group commit; raise limits.atomic_group_bytes")]
    CopyTooLarge,
}

/// What became of one acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AckVerdict {
    /// Why not, if it could not act.
    pub refusal: Option<AckRefusal>,
    /// After this call the lease is gone.
    pub lease_released: bool,
    /// A dead letter was filed for this item.
    pub dead_lettered: bool,
    /// Completed, and the cursor was past it before.
    pub noop: bool,
    /// Its effect is proven, and it waits for a message below it: it is committed by itself if that is settled while the
    /// lease lives. It is refused until then.
    pub pending: bool,
    /// It closed a lease under which only the newest message was delivered: how many older ones it retired.
    pub conflated: Option<u64>,
}

impl AckVerdict {
    /// Whether the broker took the item into account.
    #[must_use]
    pub fn success(&self) -> bool {
        self.refusal.is_none()
    }
}

/// Answer to a lease extension.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtendReply {
    /// Partitions renewed.
    pub renewed: u32,
    /// The earliest new end, as wall time for display; `None` when nothing was renewed.
    pub expires: Option<WallTime>,
    /// What is left of it, under a contract.
    pub left: Option<LeaseLeft>,
    /// Why a contract does not allow it; nothing was renewed then.
    pub refusal: Option<ExtendRefusal>,
}

/// An acknowledgement inside a transaction.
#[derive(Clone, Debug)]
pub struct TransactionAck {
    /// Consumer group.
    pub group: String,
    /// The acknowledgement.
    pub item: AckItem,
}

/// Acks and pushes that stand or fall together.
#[derive(Debug, Default)]
pub struct Transaction {
    /// Acknowledgements in operation order.
    pub acks: Vec<TransactionAck>,
    /// Pushes, one group per (queue, partition).
    pub pushes: Vec<PushGroup>,
    /// Leases that must be live.
    pub required: Vec<Reference<LeaseId>>,
    /// Steps of operations, taken before the acks are judged.
    pub steps: Vec<StepRequest>,
}

/// Why a transaction rolled back; the words of the wire contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RollbackReason {
    /// A push repeats a stored message.
    Duplicate,
    /// An ack was refused, or a required lease is not live.
    RejectedAck,
    /// A step was refused.
    RejectedStep,
    /// Larger than one group commit may be.
    TooLarge,
}

/// Answer to a transaction.
#[derive(Clone, Debug)]
pub enum TransactionReply {
    /// All of it is durable.
    Committed {
        /// Verdicts per ack, in operation order.
        acks: Vec<AckVerdict>,
        /// Verdicts per push group and item. `duplicate` marks a repeat inside the bundle.
        pushes: Vec<Vec<PushVerdict>>,
        /// Verdicts per step; none of them is a refusal.
        steps: Vec<StepVerdict>,
    },
    /// Nothing of it happened.
    RolledBack {
        /// The word.
        reason: RollbackReason,
        /// The sentence; holds `rolled back`, and `lease` where a lease is the reason.
        error: String,
    },
}

/// Creates or changes a queue.
#[derive(Clone, Debug, Default)]
pub struct Configure {
    /// Queue name; may be empty.
    pub queue: String,
    /// Namespace.
    pub namespace: Patch<String>,
    /// Task.
    pub task: Patch<String>,
    /// Options.
    pub options: OptionsPatch,
    /// Absent fields reset instead of keeping.
    pub replace: bool,
    /// Reject options that do nothing or lose every message. The simulator also needs those that old queues can have.
    pub is_checked: bool,
}

/// Where a group is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekTo {
    /// Behind the last message.
    End,
    /// Before the first message stored at or after this.
    Time(WallTime),
}

/// What an operator does to a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// It begins at this time in partitions that it has not met, in every queue.
    Subscribe {
        /// The group.
        group: String,
        /// The time.
        start: WallTime,
    },
    /// Its cursors go.
    Delete {
        /// The group.
        group: String,
        /// In this queue; in all of them if none is named.
        queue: Option<String>,
        /// Its registration goes, too.
        forget: bool,
        /// Operations of its contract that are open are given up. Otherwise they keep it from going.
        force: bool,
    },
    /// Its cursors are moved; it is registered where it is not yet.
    Seek {
        /// The group.
        group: String,
        /// The queue.
        queue: String,
        /// The partition; all of the queue if none is named.
        partition: Option<String>,
        /// Where to.
        to: SeekTo,
        /// Messages of a contract's open operations may be passed, as not completed.
        skip: bool,
    },
}

/// Answer to a change of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupReply {
    /// Whether the queue that was named is there; `false` when none was.
    pub queue_known: bool,
    /// Registrations changed, or cursors moved or removed.
    pub changed: u32,
}
