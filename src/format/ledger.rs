//! The ledger's records: contracts, operations as they are from now on, and what happens to many of them at once.
//!
//! Invariants: absolute, like every record; a text that is too long was refused before it came here. Must not: judge
//! whether a step was allowed.

use std::sync::Arc;

use smallvec::SmallVec;
use smol_str::SmolStr;

use super::DecodeError;
use super::alike;
use super::contract::Contract;
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{
    GroupId, LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime, enum_table,
};

enum_table! {
    /// What is known of the effect.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Effect {
        /// Nothing was begun.
        #[default]
        None => 0,
        /// Somebody owns it and has begun nothing that lasts.
        Owned => 1,
        /// A handoff is durable, or an attempt is known to have had no effect: it can be resumed.
        Pending => 2,
        /// The provider may have been called.
        Attempted => 3,
        /// Nobody knows whether it happened.
        Unknown => 4,
        /// It happened, and there is evidence.
        Confirmed => 5,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

enum_table! {
    /// What became of the acknowledgement.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Settlement {
        /// Nothing yet.
        #[default]
        Open => 0,
        /// Asked for, and held up by a message below it. Holds while the lease lives.
        Intended => 1,
        /// The cursor passed it as completed.
        Acknowledged => 2,
        /// Confirmed after the cursor had passed it as not completed.
        ByLane => 3,
        /// Given up: the effect will not be attempted again.
        Terminal => 4,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

/// Who may act on an operation, and until when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The message lease that it lives and dies with; none for relays and reconcilers.
    pub lease: Option<LeaseId>,
    /// When it ends without a message lease.
    pub expires: LogTime,
}

/// What an authoritative system said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The result's identity there.
    pub result: SmolStr,
    /// The system that the client named; empty if it named none.
    pub source: SmolStr,
    /// When it was seen, as the client says; 0 if it does not.
    pub observed: WallTime,
    /// When it was recorded.
    pub recorded: WallTime,
}

/// An attempt to cause the effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The client's name for it; a repeated step with the same name is the same step.
    pub id: SmolStr,
    /// The fence it was opened under.
    pub fence: u64,
    /// When it was opened.
    pub opened: WallTime,
    /// The provider must not be called for it after this.
    pub call_before: LogTime,
}

/// What became of a message that asks for an operation, as far as its group's cursor is concerned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Place {
    /// The cursor has to pass it.
    #[default]
    Waiting,
    /// It went elsewhere, to the dead letters or the lane: the cursor passes it as not completed.
    Aside,
    /// The cursor passed it.
    Passed,
}

/// A message that asks for the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The partition.
    pub partition: PartitionId,
    /// The message.
    pub offset: Offset,
    /// How often it was delivered.
    pub count: u32,
    /// The lease of the last time.
    pub lease: LeaseId,
    /// What became of it.
    pub place: Place,
}

/// When things happened last; 0 for never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The row was made.
    pub received: WallTime,
    /// Somebody became its owner.
    pub reserved: WallTime,
    /// The last change of `effect`.
    pub effect: WallTime,
    /// The last change of `settlement`.
    pub settled: WallTime,
}

/// An operation, as it is from now on. By default nothing happened to it yet.
///
/// Texts are `SmolStr`, which hold short ones themselves: they are empty nearly always, are compared for each record, and `memcmp`
/// takes 100 ns for two empty `String`s, whose pointers lead nowhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operation {
    /// Identity.
    pub id: OperationId,
    /// The queue whose messages ask for it.
    pub queue: QueueId,
    /// The group that carries it out.
    pub group: GroupId,
    /// Version of the contract that it runs under.
    pub version: u32,
    /// SHA-256 of the fields that make two intents equal.
    pub fingerprint: [u8; 32],
    /// Its key was used before, for another intent.
    pub conflicting: bool,
    /// Raised with every owner; a step under an older one changes nothing.
    pub fence: u64,
    /// The effect.
    pub effect: Effect,
    /// The acknowledgement.
    pub settlement: Settlement,
    /// Who may act.
    pub owner: Option<Owner>,
    /// The last attempt.
    pub attempt: Option<Attempt>,
    /// Attempts in all.
    pub attempts: u32,
    /// Explicit failures in all.
    pub failures: u32,
    /// Reference of the durable handoff.
    pub handoff: Option<SmolStr>,
    /// The evidence that confirmed it.
    pub evidence: Option<Evidence>,
    /// Evidence that contradicts what was settled, oldest first. An entry whose source begins with NUL is not evidence but a
    /// note by the broker.
    pub anomalies: Vec<Evidence>,
    /// Its messages; nearly always one.
    pub deliveries: SmallVec<[Delivery; 1]>,
    /// The partition of its own in which a copy of its message waits, since the cursor passed it as not completed.
    pub lane: Option<PartitionId>,
    /// Seconds that it is kept once it is settled.
    pub horizon_seconds: u32,
    /// Why it failed, was given up or is unknown.
    pub reason: SmolStr,
    /// Who reconciled, gave up or reopened it, and on whose word.
    pub decided_by: SmolStr,
    /// When.
    pub times: Times,
}

/// A group's contract, in one of its versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractDef {
    /// The group.
    pub group: GroupId,
    /// Number of the version, from 1.
    pub version: u32,
    /// When it was made.
    pub changed: WallTime,
    /// Leases that are older than this one were taken before there was a contract, and are not bound by it.
    pub since: LeaseId,
    /// What it says.
    pub contract: Arc<Contract>,
}

/// How a lease under a contract was extended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseUse {
    /// The lease.
    pub lease: LeaseId,
    /// How often it was extended.
    pub extensions: u32,
    /// When it was extended last, as wall time, to be compared with steps; 0 for never.
    pub extended: WallTime,
}

/// One record of the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LedgerDelta {
    /// An operation changed.
    Operation(Arc<Operation>),
    /// Operations changed alike, two at least; `alike::records` finds them.
    Alike(Vec<Arc<Operation>>),
    /// An operation is beyond its horizon and forgotten.
    Forgotten(OperationId),
    /// A group has a contract, or another version of it.
    Contract(ContractDef),
    /// A group has no contract any more.
    ContractDeleted(GroupId),
    /// A contracted group's cursor passed messages: their operations are acknowledged.
    Passed {
        /// The partition.
        partition: PartitionId,
        /// The group.
        group: GroupId,
        /// The first message that it did not pass.
        next: Offset,
        /// When.
        time: WallTime,
    },
    /// A lease over messages of a contracted group ended: attempts that were open under it are unknown.
    LeaseEnded {
        /// The partition.
        partition: PartitionId,
        /// The group.
        group: GroupId,
        /// The lease.
        lease: LeaseId,
        /// When.
        time: WallTime,
    },
    /// A lease under a contract was extended.
    LeaseUse(LeaseUse),
    /// How far a contracted group had come in a partition before it was moved back.
    Floor {
        /// The partition.
        partition: PartitionId,
        /// The group.
        group: GroupId,
        /// The offset that it had come to.
        offset: Offset,
    },
}

/// Kinds of records, in the numbers of `format::delta`.
pub(super) mod kind {
    pub(super) const OPERATION: u8 = 32;
    pub(super) const FORGOTTEN: u8 = 48;
    pub(super) const CONTRACT: u8 = 49;
    pub(super) const CONTRACT_DELETED: u8 = 50;
    pub(super) const PASSED: u8 = 51;
    pub(super) const LEASE_ENDED: u8 = 52;
    pub(super) const LEASE_USE: u8 = 53;
    pub(super) const FLOOR: u8 = 54;
    pub(in crate::format) const ALIKE: u8 = 55;
}

/// Whether a record of this kind is one of the ledger's.
pub(super) fn is_known(kind: u8) -> bool {
    matches!(kind, kind::OPERATION | kind::FORGOTTEN..=kind::ALIKE)
}

impl LedgerDelta {
    /// The operations that are as it says from now on.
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

    /// Appends the fields.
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

    /// Reads the fields of a record of a known kind, all of `body`.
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
    /// Appends the fields: flags, the two states, identity, and then whatever the flags say is there.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_as(None, out);
    }

    /// Like `encode`, with the fields and the result of a member of its batch instead of its own.
    pub(super) fn encode_as(&self, member: Option<(&alike::AlikeMember, &str)>, out: &mut Vec<u8>) {
        let (member, result) = member.unzip();
        let owner_lease = self.owner.and_then(|owner| owner.lease);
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
        out.extend_from_slice(&member.map_or(self.id, |member| member.id).0.to_le_bytes());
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
        if let Some(owner) = &self.owner {
            match owner.lease {
                Some(lease) => out.extend_from_slice(&lease.0.to_le_bytes()),
                None => put_varint(out, owner.expires.0),
            }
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
            encode_evidence(result.unwrap_or(&evidence.result), evidence, out);
        }
        if let Some(lane) = self.lane {
            put_varint(out, lane.0);
        }
        put_varint(out, u64::from(self.horizon_seconds));
        put_varint_text(out, &self.reason);
        put_varint_text(out, &self.decided_by);
        put_varint(out, self.anomalies.len() as u64);
        self.anomalies.iter().for_each(|evidence| encode_evidence(&evidence.result, evidence, out));
        put_varint(out, self.deliveries.len() as u64);
        for delivery in &self.deliveries {
            put_varint(out, delivery.partition.0);
            put_varint(out, member.map_or(delivery.offset, |member| member.offset).0);
            put_varint(out, u64::from(delivery.count));
            out.extend_from_slice(&delivery.lease.0.to_le_bytes());
            out.push(match delivery.place {
                Place::Waiting => 0,
                Place::Aside => 1,
                Place::Passed => 2,
            });
        }
    }

    /// Reads the fields, all of `body`.
    ///
    /// # Errors
    /// Bytes are missing or left over, or a field holds what no writer writes.
    pub fn decode(body: &[u8]) -> Result<Operation, DecodeError> {
        let mut reader = FieldReader::new(WHAT, body);
        let operation = Operation::read(&mut reader)?;
        reader.end()?;
        Ok(operation)
    }

    /// Reads the fields and leaves what is behind them.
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
        let owner = if has(OWNER) {
            let lease = if has(OWNER_LEASE) { Some(LeaseId(reader.u128()?)) } else { None };
            let expires = if lease.is_none() { LogTime(reader.varint()?) } else { LogTime(0) };
            Some(Owner { lease, expires })
        } else {
            None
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
        let reason = reader.varint_text("reason")?.into();
        let decided_by = reader.varint_text("decided by")?.into();
        // Each takes several bytes, so a count beyond the bytes that are left allocates nothing.
        let anomalies = reader.varint_len()?;
        let anomalies = (0..anomalies).map(|_| decode_evidence(reader)).collect::<Result<_, _>>()?;
        let deliveries = reader.varint_len()?;
        let deliveries = (0..deliveries)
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
        Ok(Operation {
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
            anomalies,
            deliveries,
            lane,
            horizon_seconds,
            reason,
            decided_by,
            times,
        })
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
    /// Appends the fields.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.group.0);
        put_varint(out, u64::from(self.version));
        put_varint(out, self.changed.0);
        out.extend_from_slice(&self.since.0.to_le_bytes());
        self.contract.encode(out);
    }

    /// Reads the fields, all of `body`.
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
    /// Appends the fields.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.lease.0.to_le_bytes());
        put_varint(out, u64::from(self.extensions));
        put_varint(out, self.extended.0);
    }

    /// Reads the fields, all of `body`.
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
