//! The records of the ledger, which tracks the external effects of messages for consumer groups with a contract.
//!
//! An *operation* is one intended effect, such as a payment, however often its message is delivered. Its *owner* is the
//! worker that may currently act on it, and the *provider* is the external system that carries the effect out. The
//! owner reports *steps*: an attempt before it calls the provider, and evidence afterwards. It can instead record a
//! *handoff*, a durable reference to work that a *relay* completes later. A *reconciler* resolves outcomes that are
//! unknown. The *lane* is the review queue, in which messages await a decision. See `docs/features/EVIDENCE.md`.
//!
//! Like all records, these hold absolute values. The broker decides whether a step is allowed and limits the length of
//! texts; this module only encodes the result.

pub(crate) mod event;
mod notes;
pub(crate) mod parts;
#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests;

pub use self::event::{Event, EventKind, Events};
pub use self::parts::{
    AttemptWindow, CitedVersion, CommitDoubt, CommitReport, Compensations, Conflict, CountedDelivery,
    Decisions, FailureStep, HandoffAck, Heartbeat, Held, History, LookupClaim, NoEffect, Postponed, Recheck,
    UnprovenAck, UnresolvedCall,
};

use std::sync::Arc;

use smallvec::SmallVec;
use smol_str::SmolStr;

use self::parts::{Acks, Doubt, LocalCommit, Origin, Progress, Runs, Sparse, Termination, Trail};
use super::contract::Contract;
use super::wire::{FieldReader, put_varint, put_varint_text};
use super::{DecodeError, alike};
use crate::enum_table;
use crate::types::{GroupId, LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime};

enum_table! {
    /// What is known about the external effect of an operation.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Effect {
        /// No worker has started on the operation.
        #[default]
        None => 0,
        /// A worker owns the operation, but has not started anything that has a lasting effect.
        Owned => 1,
        /// The operation can be resumed: a handoff is durable, or an attempt is known to have had no effect.
        Pending => 2,
        /// The provider may have been called.
        Attempted => 3,
        /// It is unknown whether the effect happened.
        Unknown => 4,
        /// The effect happened, and its evidence is recorded.
        Confirmed => 5,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

enum_table! {
    /// The state of the acknowledgement of an operation's message.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Settlement {
        /// The message has not been acknowledged.
        #[default]
        Open => 0,
        /// A worker has acknowledged the message, but an earlier message keeps the cursor from advancing. The ack is
        /// dropped if the lease ends first.
        Intended => 1,
        /// The cursor has passed the message as completed.
        Acknowledged => 2,
        /// The effect is confirmed, but the cursor did not pass the message as completed, for example because the
        /// message had moved to the review queue.
        ByLane => 3,
        /// The operation was terminated, and its effect will not be attempted again.
        Terminal => 4,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

/// The claim of the worker that may currently act on an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A worker, whose claim ends with this lease of the operation's message.
    Lease(LeaseId),
    /// A relay or reconciler, which holds no message. Its claim ends at this time.
    Until(LogTime),
}

impl Owner {
    /// The message lease with which the claim ends.
    #[must_use]
    pub fn lease(self) -> Option<LeaseId> {
        if let Owner::Lease(lease) = self { Some(lease) } else { None }
    }

    /// When the claim ends, if it has no message lease.
    #[must_use]
    pub fn expires(self) -> Option<LogTime> {
        if let Owner::Until(end) = self { Some(end) } else { None }
    }
}

/// A result that the authoritative external system reported for an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The id of the result in that system.
    pub result: SmolStr,
    /// The name of that system as the client gave it, or empty if the client gave none.
    pub source: SmolStr,
    /// When the client observed the result, or 0 if the client did not say.
    pub observed: WallTime,
    /// When the broker recorded the evidence.
    pub recorded: WallTime,
}

impl Evidence {
    /// An upper bound on the encoded size of evidence without its texts.
    const FIXED_BYTES: usize = 32;

    /// An upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        Evidence::FIXED_BYTES + self.result.len() + self.source.len()
    }

    /// Whether the record of an operation can hold this evidence. It reserves the sources that begin with NUL.
    pub fn is_storable(&self) -> bool {
        !self.source.starts_with(notes::MARK)
    }
}

enum_table! {
    /// A reason that the broker itself gives to an operation, and on which later decisions depend.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        Contested => "a result arrived where no effect was to be expected",
        UnprovenAck => "ack_without_evidence: a worker acknowledged the message as completed without evidence",
        WindowExpired => "provider_window_expired: the provider no longer deduplicates an earlier call whose outcome was unknown",
        EvidenceExpired => "evidence_expired: the message was passed once, and what was known of it is beyond its horizon",
        Recovered => "evidence recovered from the source of a restore or salvage",
    }

    /// Returns the reason as it is stored and shown. It must never change.
    pub fn reason(self) -> &'static str;
    fn from_reason(&str) -> Option<Self>;
}

/// A worker's announcement that it is about to call the provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The id that the client chose. A request that repeats this id refers to the same attempt.
    pub id: SmolStr,
    /// The operation's fence when the attempt was opened.
    pub fence: u64,
    /// When the attempt was opened.
    pub opened: WallTime,
    /// The deadline for calling the provider in this attempt.
    pub call_before: LogTime,
}

/// The state of an operation's message relative to the cursor of its consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Place {
    /// The cursor has not passed the message yet.
    #[default]
    Waiting,
    /// The message was moved to the dead letters or the review queue, so the cursor passes it as not completed.
    Aside,
    /// The cursor has passed the message.
    Passed,
}

/// A message that requests an operation, and its deliveries so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The partition of the message.
    pub partition: PartitionId,
    /// The offset of the message.
    pub offset: Offset,
    /// The number of times that the message was delivered.
    pub count: u32,
    /// The lease of the latest delivery.
    pub lease: LeaseId,
    /// Whether the cursor has passed the message.
    pub place: Place,
}

/// The times of an operation's latest changes. A time is 0 if that change has not happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// When the operation was created.
    pub received: WallTime,
    /// When a worker last became the operation's owner.
    pub reserved: WallTime,
    /// When `Operation::effect` last changed.
    pub effect: WallTime,
    /// When `Operation::settlement` last changed.
    pub settled: WallTime,
}

/// The complete state of an operation. The default value is an operation on which no step has been taken.
///
/// Texts are `SmolStr`, which stores short strings inline. They are nearly always empty and are compared for every
/// record, and `memcmp` takes 100 ns on the dangling pointers of two empty `String`s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operation {
    /// The id of the operation.
    pub id: OperationId,
    /// The queue whose messages request the operation.
    pub queue: QueueId,
    /// The consumer group that carries out the operation.
    pub group: GroupId,
    /// The version of the contract that applies to the operation.
    pub version: u32,
    /// The SHA-256 of the payload fields that must be equal when a message repeats the operation's key.
    pub fingerprint: [u8; 32],
    /// Whether an earlier operation has the same key but another fingerprint.
    pub conflicting: bool,
    /// A number that increases with each new owner. A step that presents an older fence changes nothing.
    pub fence: u64,
    /// What is known about the external effect.
    pub effect: Effect,
    /// The state of the message's acknowledgement.
    pub settlement: Settlement,
    /// The claim of the worker that may act on the operation, if there is one.
    pub owner: Option<Owner>,
    /// The latest attempt to call the provider.
    pub attempt: Option<Attempt>,
    /// The total number of attempts.
    pub attempts: u32,
    /// The total number of failures that workers have reported.
    pub failures: u32,
    /// The client's reference to the durable handoff, if one was recorded.
    pub handoff: Option<SmolStr>,
    /// The evidence that confirmed the effect.
    pub evidence: Option<Evidence>,
    /// The messages that request the operation. There is nearly always exactly one.
    pub deliveries: SmallVec<[Delivery; 1]>,
    /// The review-queue partition that holds a copy of the message, after the cursor has passed the original as not
    /// completed.
    pub lane: Option<PartitionId>,
    /// How long the operation is kept after it is settled.
    pub horizon_seconds: u32,
    /// Why the operation failed, was terminated or has an unknown outcome.
    pub reason: SmolStr,
    /// When the operation was created and last changed.
    pub times: Times,
    /// The history, and who made decisions.
    pub trail: Sparse<Trail>,
    /// The schema version, contract version and conflict of its messages.
    pub origin: Sparse<Origin>,
    /// Heartbeats and extended attempts.
    pub progress: Sparse<Progress>,
    /// Earlier runs that were denied, postponed or left unresolved.
    pub runs: Sparse<Runs>,
    /// The commit in the worker's own database.
    pub commit: Sparse<LocalCommit>,
    /// The failure step and compensations.
    pub termination: Sparse<Termination>,
    /// Acknowledgements that were rejected, delayed or repeated.
    pub acks: Sparse<Acks>,
    /// Contrary results, holds after a restore, and lookups.
    pub doubt: Sparse<Doubt>,
}

impl Operation {
    /// The cause behind the operation's reason, if it is one of the broker's own.
    pub fn cause(&self) -> Option<Cause> {
        Cause::from_reason(&self.reason)
    }

    /// Copies the operation with one other message and other evidence. This is faster than `clone`, which is slow for a
    /// `SmallVec`.
    #[inline]
    pub fn copy_with(&self, delivery: Delivery, evidence: Option<Evidence>) -> Operation {
        Operation {
            deliveries: [delivery].into(),
            evidence,
            attempt: self.attempt.clone(),
            handoff: self.handoff.clone(),
            reason: self.reason.clone(),
            trail: self.trail.clone(),
            origin: self.origin.clone(),
            progress: self.progress.clone(),
            runs: self.runs.clone(),
            commit: self.commit.clone(),
            termination: self.termination.clone(),
            acks: self.acks.clone(),
            doubt: self.doubt.clone(),
            ..*self
        }
    }
}

/// One version of the contract of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractDef {
    /// The consumer group that the contract applies to.
    pub group: GroupId,
    /// The version number, counted from 1.
    pub version: u32,
    /// When this version was created.
    pub changed: WallTime,
    /// The contract does not apply to leases older than this one, because they were taken before the group had a
    /// contract.
    pub since: LeaseId,
    /// The terms of the contract.
    pub contract: Arc<Contract>,
}

/// The extensions of a lease so far, which a contract can limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseUse {
    /// The lease that was extended.
    pub lease: LeaseId,
    /// The number of extensions.
    pub extensions: u32,
    /// When the lease was last extended, or 0 if never. It is a wall time so that it can be compared with the times of
    /// steps.
    pub extended: WallTime,
}

/// One record of the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LedgerDelta {
    /// An operation was created or changed.
    Operation(Arc<Operation>),
    /// Two or more operations changed in the same way and share one record. `alike::records` groups them.
    Alike(Vec<Arc<Operation>>),
    /// An operation is removed from memory, because it has moved to the cold ledger or its retention period has ended.
    Forgotten(OperationId),
    /// A consumer group got a contract, or a new version of it.
    Contract(ContractDef),
    /// The contract of a consumer group was ended.
    ContractDeleted(GroupId),
    /// The cursor of a group with a contract advanced, which acknowledges the operations of the messages that it
    /// passed.
    Passed {
        /// The partition that the cursor is in.
        partition: PartitionId,
        /// The consumer group that the cursor belongs to.
        group: GroupId,
        /// The first offset that the cursor has not passed.
        next: Offset,
        /// When the cursor advanced.
        time: WallTime,
    },
    /// A lease of a group with a contract ended. The attempts that were open under it now have an unknown outcome.
    LeaseEnded {
        /// The partition that was leased.
        partition: PartitionId,
        /// The consumer group that held the lease.
        group: GroupId,
        /// The lease that ended.
        lease: LeaseId,
        /// When the lease ended.
        time: WallTime,
    },
    /// A lease under a contract was extended.
    LeaseUse(LeaseUse),
    /// Records the highest position that the cursor of a group with a contract had reached before a backward seek.
    Floor {
        /// The partition that the cursor is in.
        partition: PartitionId,
        /// The consumer group that the cursor belongs to.
        group: GroupId,
        /// The cursor's highest position before the seek.
        offset: Offset,
    },
}

/// The kind bytes of ledger records. They share one number space with `delta::kind`.
pub(super) mod kind {
    pub(super) const OPERATION: u8 = 32;
    pub(super) const FORGOTTEN: u8 = 48;
    pub(in crate::format) const CONTRACT: u8 = 49;
    pub(in crate::format) const CONTRACT_DELETED: u8 = 50;
    pub(super) const PASSED: u8 = 51;
    pub(super) const LEASE_ENDED: u8 = 52;
    pub(super) const LEASE_USE: u8 = 53;
    pub(super) const FLOOR: u8 = 54;
    pub(in crate::format) const ALIKE: u8 = 55;
}

/// Returns whether a kind byte is that of a ledger record.
pub(super) fn is_known(kind: u8) -> bool {
    matches!(kind, kind::OPERATION | kind::FORGOTTEN..=kind::ALIKE)
}

impl LedgerDelta {
    /// Returns the operations whose new state this record contains. It is empty for the other kinds of records.
    #[must_use]
    pub fn operations(&self) -> &[Arc<Operation>] {
        match self {
            LedgerDelta::Operation(operation) => std::slice::from_ref(operation),
            LedgerDelta::Alike(operations) => operations,
            _ => &[],
        }
    }

    pub(super) fn kind(&self) -> u8 {
        match self {
            LedgerDelta::Operation(_) => kind::OPERATION,
            LedgerDelta::Alike(_) => kind::ALIKE,
            LedgerDelta::Forgotten(_) => kind::FORGOTTEN,
            LedgerDelta::Contract(_) => kind::CONTRACT,
            LedgerDelta::ContractDeleted(_) => kind::CONTRACT_DELETED,
            LedgerDelta::Passed { .. } => kind::PASSED,
            LedgerDelta::LeaseEnded { .. } => kind::LEASE_ENDED,
            LedgerDelta::LeaseUse(_) => kind::LEASE_USE,
            LedgerDelta::Floor { .. } => kind::FLOOR,
        }
    }

    /// Appends the record's fields, without its kind and length.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let mut place = |partition: &PartitionId, group: &GroupId, number: u64| {
            put_varint(out, partition.0);
            put_varint(out, group.0);
            put_varint(out, number);
        };
        match self {
            LedgerDelta::Operation(operation) => operation.encode(out),
            LedgerDelta::Alike(operations) => alike::encode(operations, out),
            LedgerDelta::Forgotten(id) => out.extend_from_slice(&id.0.to_le_bytes()),
            LedgerDelta::Contract(def) => def.encode(out),
            LedgerDelta::ContractDeleted(group) => put_varint(out, group.0),
            LedgerDelta::Passed { partition, group, next, time } => {
                place(partition, group, next.0);
                put_varint(out, time.0);
            }
            LedgerDelta::LeaseEnded { partition, group, lease, time } => {
                place(partition, group, time.0);
                out.extend_from_slice(&lease.0.to_le_bytes());
            }
            LedgerDelta::LeaseUse(lease_use) => lease_use.encode(out),
            LedgerDelta::Floor { partition, group, offset } => place(partition, group, offset.0),
        }
    }

    /// Decodes the fields of a ledger record of this kind. They must fill `body` exactly.
    pub(super) fn decode(kind: u8, body: &[u8]) -> Result<LedgerDelta, DecodeError> {
        let mut reader = FieldReader::new("ledger record", body);
        let delta = match kind {
            kind::OPERATION => return Ok(LedgerDelta::Operation(Arc::new(Operation::decode(body)?))),
            kind::ALIKE => return Ok(LedgerDelta::Alike(alike::decode(body)?)),
            kind::CONTRACT => return Ok(LedgerDelta::Contract(ContractDef::decode(body)?)),
            kind::LEASE_USE => return Ok(LedgerDelta::LeaseUse(LeaseUse::decode(body)?)),
            kind::FORGOTTEN => LedgerDelta::Forgotten(OperationId(reader.u128()?)),
            kind::CONTRACT_DELETED => LedgerDelta::ContractDeleted(GroupId(reader.varint()?)),
            kind => {
                let (partition, group) = (PartitionId(reader.varint()?), GroupId(reader.varint()?));
                let number = reader.varint()?;
                match kind {
                    kind::PASSED => LedgerDelta::Passed {
                        partition,
                        group,
                        next: Offset(number),
                        time: WallTime(reader.varint()?),
                    },
                    kind::LEASE_ENDED => LedgerDelta::LeaseEnded {
                        partition,
                        group,
                        lease: LeaseId(reader.u128()?),
                        time: WallTime(number),
                    },
                    kind::FLOOR => LedgerDelta::Floor { partition, group, offset: Offset(number) },
                    other => return Err(reader.field("kind", u64::from(other))),
                }
            }
        };
        reader.end()?;
        Ok(delta)
    }
}

const WHAT: &str = "operation";

const CONFLICTING: u8 = 0b0000_0001;
const OWNER: u8 = 0b0000_0010;
const OWNER_LEASE: u8 = 0b0000_0100;
const ATTEMPT: u8 = 0b0000_1000;
const HANDOFF: u8 = 0b0001_0000;
const EVIDENCE: u8 = 0b0010_0000;
const LANE: u8 = 0b0100_0000;

impl Operation {
    /// Appends the operation, without a record's kind and length. The first byte flags the optional fields that are
    /// present.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(None, out);
    }

    /// Like `encode`, but takes the id, fingerprint, offset and result id from `member` if it is given. Returns where
    /// these four fields start in `out`; the result id starts with its length, and the offset is that of the last message.
    pub(super) fn encode_as(
        &self,
        member: Option<(&alike::AlikeMember, &str)>,
        out: &mut Vec<u8>,
    ) -> alike::FieldStarts {
        let (member, result) = member.unzip();
        let mut starts = alike::FieldStarts::default();
        let owner_lease = self.owner.and_then(Owner::lease);
        let flags = [
            (self.conflicting, CONFLICTING),
            (self.owner.is_some(), OWNER),
            (owner_lease.is_some(), OWNER_LEASE),
            (self.attempt.is_some(), ATTEMPT),
            (self.handoff.is_some(), HANDOFF),
            (self.evidence.is_some(), EVIDENCE),
            (self.lane.is_some(), LANE),
        ];
        out.push(flags.iter().fold(0, |flags, (is_set, flag)| if *is_set { flags | flag } else { flags }));
        out.push(self.effect.code() << 4 | self.settlement.code());
        starts.id = out.len();
        out.extend_from_slice(&member.map_or(self.id, |member| member.id).0.to_le_bytes());
        starts.fingerprint = out.len();
        out.extend_from_slice(member.map_or(&self.fingerprint, |member| &member.fingerprint));
        for number in [
            self.queue.0,
            self.group.0,
            u64::from(self.version),
            self.fence,
            u64::from(self.attempts),
            u64::from(self.failures),
        ] {
            put_varint(out, number);
        }
        let Times { received, reserved, effect, settled } = self.times;
        for time in [received, reserved, effect, settled] {
            put_varint(out, time.0);
        }
        match self.owner {
            Some(Owner::Lease(lease)) => out.extend_from_slice(&lease.0.to_le_bytes()),
            Some(Owner::Until(end)) => put_varint(out, end.0),
            None => {}
        }
        if let Some(attempt) = &self.attempt {
            put_varint_text(out, &attempt.id);
            put_varint(out, attempt.fence);
            put_varint(out, attempt.opened.0);
            put_varint(out, attempt.call_before.0);
        }
        if let Some(handoff) = &self.handoff {
            put_varint_text(out, handoff);
        }
        if let Some(evidence) = &self.evidence {
            starts.result = Some(out.len());
            encode_evidence(result.unwrap_or(&evidence.result), evidence, out);
        }
        if let Some(lane) = self.lane {
            put_varint(out, lane.0);
        }
        put_varint(out, u64::from(self.horizon_seconds));
        notes::encode(self, out);
        put_varint(out, self.deliveries.len() as u64);
        for delivery in &self.deliveries {
            put_varint(out, delivery.partition.0);
            starts.offset = out.len();
            put_varint(out, member.map_or(delivery.offset, |member| member.offset).0);
            put_varint(out, u64::from(delivery.count));
            out.extend_from_slice(&delivery.lease.0.to_le_bytes());
            out.push(match delivery.place {
                Place::Waiting => 0,
                Place::Aside => 1,
                Place::Passed => 2,
            });
        }
        starts
    }

    /// Decodes an operation that fills `body` exactly.
    ///
    /// # Errors
    /// Bytes are missing or left over, or a field is invalid.
    pub fn decode(body: &[u8]) -> Result<Operation, DecodeError> {
        let mut reader = FieldReader::new(WHAT, body);
        let operation = Operation::read(&mut reader)?;
        reader.end()?;
        Ok(operation)
    }

    /// Decodes an operation, and leaves `reader` at the bytes after it.
    pub(super) fn read(reader: &mut FieldReader<'_>) -> Result<Operation, DecodeError> {
        let flags = reader.u8()?;
        let has = |flag: u8| flags & flag != 0;
        if flags > 0b0111_1111 || (has(OWNER_LEASE) && !has(OWNER)) {
            return Err(reader.field("flags", u64::from(flags)));
        }
        let states = reader.u8()?;
        let (Some(effect), Some(settlement)) =
            (Effect::from_code(states >> 4), Settlement::from_code(states & 0xf))
        else {
            return Err(reader.field("states", u64::from(states)));
        };
        let id = OperationId(reader.u128()?);
        let fingerprint = reader.take()?;
        let (queue, group) = (QueueId(reader.varint()?), GroupId(reader.varint()?));
        let version = reader.varint32("contract version")?;
        let fence = reader.varint()?;
        let (attempts, failures) = (reader.varint32("attempts")?, reader.varint32("failures")?);
        let mut time = || reader.varint().map(WallTime);
        let times = Times { received: time()?, reserved: time()?, effect: time()?, settled: time()? };
        let owner = match (has(OWNER), has(OWNER_LEASE)) {
            (false, _) => None,
            (true, true) => Some(Owner::Lease(LeaseId(reader.u128()?))),
            (true, false) => Some(Owner::Until(LogTime(reader.varint()?))),
        };
        let attempt = if has(ATTEMPT) {
            Some(Attempt {
                id: reader.varint_text("attempt id")?.into(),
                fence: reader.varint()?,
                opened: WallTime(reader.varint()?),
                call_before: LogTime(reader.varint()?),
            })
        } else {
            None
        };
        let handoff = if has(HANDOFF) { Some(reader.varint_text("handoff")?.into()) } else { None };
        let evidence = if has(EVIDENCE) { Some(decode_evidence(reader)?) } else { None };
        let lane = if has(LANE) { Some(PartitionId(reader.varint()?)) } else { None };
        let horizon_seconds = reader.varint32("horizon")?;
        let mut operation = Operation {
            id,
            queue,
            group,
            version,
            fingerprint,
            conflicting: has(CONFLICTING),
            fence,
            effect,
            settlement,
            owner,
            attempt,
            attempts,
            failures,
            handoff,
            evidence,
            lane,
            horizon_seconds,
            times,
            ..Operation::default()
        };
        notes::decode(reader, &mut operation)?;
        // `varint_len` rejects a count above the number of remaining bytes, which bounds the allocation.
        let deliveries = reader.varint_len()?;
        operation.deliveries = (0..deliveries)
            .map(|_| {
                Ok(Delivery {
                    partition: PartitionId(reader.varint()?),
                    offset: Offset(reader.varint()?),
                    count: reader.varint32("deliveries")?,
                    lease: LeaseId(reader.u128()?),
                    place: match reader.u8()? {
                        0 => Place::Waiting,
                        1 => Place::Aside,
                        2 => Place::Passed,
                        other => return Err(reader.field("place", u64::from(other))),
                    },
                })
            })
            .collect::<Result<_, DecodeError>>()?;
        Ok(operation)
    }
}

fn encode_evidence(result: &str, evidence: &Evidence, out: &mut Vec<u8>) {
    put_varint_text(out, result);
    put_varint_text(out, &evidence.source);
    put_varint(out, evidence.observed.0);
    put_varint(out, evidence.recorded.0);
}

fn decode_evidence(reader: &mut FieldReader<'_>) -> Result<Evidence, DecodeError> {
    Ok(Evidence {
        result: reader.varint_text("result id")?.into(),
        source: reader.varint_text("source")?.into(),
        observed: WallTime(reader.varint()?),
        recorded: WallTime(reader.varint()?),
    })
}

impl ContractDef {
    /// Appends the record's fields, without its kind and length.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.group.0);
        put_varint(out, u64::from(self.version));
        put_varint(out, self.changed.0);
        out.extend_from_slice(&self.since.0.to_le_bytes());
        self.contract.encode(out);
    }

    /// Decodes the record's fields, which must fill `body` exactly.
    pub(super) fn decode(body: &[u8]) -> Result<ContractDef, DecodeError> {
        let mut reader = FieldReader::new("contract", body);
        let def = ContractDef {
            group: GroupId(reader.varint()?),
            version: reader.varint32("version")?,
            changed: WallTime(reader.varint()?),
            since: LeaseId(reader.u128()?),
            contract: Arc::new(Contract::decode(&mut reader)?),
        };
        if def.version == 0 {
            return Err(reader.field("version", 0));
        }
        reader.end()?;
        Ok(def)
    }
}

impl LeaseUse {
    /// Appends the record's fields, without its kind and length.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.lease.0.to_le_bytes());
        put_varint(out, u64::from(self.extensions));
        put_varint(out, self.extended.0);
    }

    /// Decodes the record's fields, which must fill `body` exactly.
    pub(super) fn decode(body: &[u8]) -> Result<LeaseUse, DecodeError> {
        let mut reader = FieldReader::new("use of a lease", body);
        let lease_use = LeaseUse {
            lease: LeaseId(reader.u128()?),
            extensions: reader.varint32("extensions")?,
            extended: WallTime(reader.varint()?),
        };
        reader.end()?;
        Ok(lease_use)
    }
}
