//! Deltas: the records for queues, partitions, consumer groups, cursors, dead letters, traces and the ledger.
//!
//! Despite its name, a delta holds the complete new value of its object, so applying it is idempotent. Cursor frames
//! and checkpoints use the same records: applying those of a checkpoint to an empty state rebuilds the state. A push
//! stores its messages as runs; a pop or an ack stores a [`CursorDelta`].
//!
//! In this module, *group* means consumer group.

use super::ledger::{self, LedgerDelta};
use super::options::RecordedOptions;
use super::subscription::Subscription;
use super::trace::TraceDef;
use super::wire::{FieldReader, VARINT_MAX_BYTES, put_varint, put_varint_text, unzigzag, zigzag};
use super::{DecodeError, options};
use crate::enum_table;
use crate::types::{
    DeadLetterId, FileNumber, GroupId, LeaseId, LogTime, Offset, PartitionId, QueueId, WallTime,
};

/// The complete definition of a queue. It replaces any earlier definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueDef<'a> {
    /// The id of the queue.
    pub queue: QueueId,
    /// The name by which clients address the queue.
    pub name: &'a str,
    /// A label by which one pop can select several queues.
    pub namespace: &'a str,
    /// A second label by which one pop can select several queues.
    pub task: &'a str,
    /// When the queue was created.
    pub created: WallTime,
    /// The options that are not stored in attributes, including those that have their default.
    pub options: RecordedOptions,
}

/// The definition of a partition. In a checkpoint, it also holds the partition's current range of offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionDef<'a> {
    /// The id of the partition.
    pub partition: PartitionId,
    /// The queue that the partition belongs to.
    pub queue: QueueId,
    /// The name of the partition, which is empty for an internal partition.
    pub name: &'a str,
    /// Set if this is the internal partition that holds the copies of that group's dead letters.
    pub dead_letters_of: Option<GroupId>,
    /// Set if this partition holds an operation's message in a review queue. Only that group receives the message.
    pub lane_of: Option<GroupId>,
    /// The offset that the next appended message gets.
    pub next: Offset,
    /// The first offset that is still retained.
    pub start: Offset,
    /// The wall time of the latest append.
    pub last_created: WallTime,
    /// The log time of the latest append.
    pub last_logged: LogTime,
    /// When the partition was created.
    pub created: WallTime,
}

impl<'a> PartitionDef<'a> {
    /// Defines an ordinary partition that has never had a message.
    pub fn empty(partition: PartitionId, queue: QueueId, name: &'a str, created: WallTime) -> Self {
        PartitionDef {
            partition,
            queue,
            name,
            dead_letters_of: None,
            lane_of: None,
            next: Offset(0),
            start: Offset(0),
            last_created: WallTime(0),
            last_logged: LogTime(0),
            created,
        }
    }
}

/// Where a consumer group starts in a partition for which it has no cursor yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPolicy {
    /// The group starts at the first retained message.
    All,
    /// The group starts at the first message that was created at or after this time.
    From(WallTime),
}

/// The definition of a consumer group of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDef<'a> {
    /// The id of the group.
    pub group: GroupId,
    /// The queue that the group consumes.
    pub queue: QueueId,
    /// The name that workers give in their pops.
    pub name: &'a str,
    /// Where the group starts in a partition for which it has no cursor.
    pub start: StartPolicy,
    /// Whether the group receives only the newest message of each partition.
    pub conflating: bool,
    /// Whether the group was deleted. A deleted group is kept as long as it has dead letters.
    pub retired: bool,
    /// When the group was registered.
    pub created: WallTime,
}

impl<'a> GroupDef<'a> {
    /// Defines a group that is not deleted and does not use conflation.
    pub fn new(group: GroupId, queue: QueueId, name: &'a str, start: StartPolicy, created: WallTime) -> Self {
        GroupDef { group, queue, name, start, conflating: false, retired: false, created }
    }
}

enum_table! {
    /// The reason why a cursor record was written. The stored state is the same for every cause, but the broker treats
    /// some causes specially: only a seek may move a cursor backwards, for example.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        /// A checkpoint saved the cursor.
        Checkpoint => 0,
        /// A pop took a lease.
        Claim => 1,
        /// A pop with `autoAck` advanced the cursor on delivery.
        AutoAck => 2,
        /// An ack advanced the cursor or released its lease.
        Ack => 3,
        /// A worker reported a failure.
        Nack => 4,
        /// A lease was extended.
        Extend => 5,
        /// A lease was released without an ack, for example because its messages never reached the client.
        Return => 6,
        /// A seek moved the cursor.
        Seek => 7,
        /// `CursorState::settled` was cleared, because the ack of that batch can no longer be repeated.
        Forget => 8,
    }

    fn code(self) -> u8;
    fn from_code(u8) -> Option<Self>;
}

/// A worker's exclusive, time-limited hold on consecutive messages of one partition, on behalf of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease id, which all partitions of one pop share.
    pub id: LeaseId,
    /// The last leased offset. The first is the cursor's `next`.
    pub end: Offset,
    /// The log time at which the lease expires.
    pub expires: LogTime,
}

/// The state of a cursor: the progress of one consumer group in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CursorState {
    /// The first offset that the group has not acknowledged.
    pub next: Offset,
    /// The number of retries that count towards the queue's `retryLimit`.
    pub retries_used: u32,
    /// The first offset of the latest delivery. It is only meaningful if `attempts` is above 0.
    pub attempt_first: Offset,
    /// The number of deliveries that started at `attempt_first`. Completing a batch resets it to 0.
    pub attempts: u32,
    /// The current lease, which may have expired.
    pub lease: Option<Lease>,
    /// The id of the lease whose batch was completed last. It lets a repeated ack of that batch succeed.
    pub settled: Option<LeaseId>,
}

/// The record of a changed cursor, with its complete new state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorDelta {
    /// The partition that the cursor is in.
    pub partition: PartitionId,
    /// The consumer group that the cursor belongs to.
    pub group: GroupId,
    /// The event that changed the cursor.
    pub cause: Cause,
    /// The new state, which replaces the previous one.
    pub state: CursorState,
}

/// The definition of a dead letter. The message itself is stored as a copy in an internal partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterDef<'a> {
    /// The id of the dead letter.
    pub id: DeadLetterId,
    /// The partition of the original message.
    pub partition: PartitionId,
    /// The consumer group that failed to process the message.
    pub group: GroupId,
    /// The offset of the original message.
    pub offset: Offset,
    /// The internal partition that holds the copy of the message.
    pub copy_partition: PartitionId,
    /// The offset of the copy in `copy_partition`.
    pub copy_offset: Offset,
    /// The number of retries that had been used when the message was dead-lettered.
    pub retries_used: u32,
    /// The reason for the failure, at most 8 KiB.
    pub error: &'a str,
    /// When the original message was created.
    pub created: WallTime,
    /// When the message was dead-lettered.
    pub failed: WallTime,
}

/// A record that changes one of the broker's core objects. Attributes and rows are the other kinds of records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delta<'a> {
    /// A queue was created or reconfigured.
    Queue(QueueDef<'a>),
    /// A queue was deleted, with all its partitions, groups, cursors and dead letters.
    QueueDeleted(QueueId),
    /// A partition was created.
    Partition(PartitionDef<'a>),
    /// A consumer group was registered, or its definition changed.
    Group(GroupDef<'a>),
    /// A cursor changed.
    Cursor(CursorDelta),
    /// A message was dead-lettered.
    DeadLetter(DeadLetterDef<'a>),
    /// A dead letter was removed.
    DeadLetterRemoved(DeadLetterId),
    /// The next unused ids. They are stored so that the ids of deleted objects are never reused.
    NextIds {
        /// The id that the next new queue gets.
        queue: QueueId,
        /// The id that the next new partition gets.
        partition: PartitionId,
        /// The id that the next new consumer group gets.
        group: GroupId,
    },
    /// A range of segments contains no live data any more, so their files may be deleted.
    SegmentsDropped {
        /// The first segment of the range.
        first: FileNumber,
        /// The last segment of the range, inclusive.
        last: FileNumber,
    },
    /// The messages of a partition below an offset were deleted.
    PartitionStart {
        /// The partition whose messages were deleted.
        partition: PartitionId,
        /// The first offset that is still retained.
        start: Offset,
    },
    /// A partition was deleted with its cursors. A later partition with the same name gets a new id.
    PartitionDeleted(PartitionId),
    /// A consumer group without dead letters was deleted with its cursors. A later group with the same name gets a new
    /// id.
    GroupDeleted(GroupId),
    /// A consumer recorded a trace event for a message.
    Trace(TraceDef<'a>),
    /// The traces that were created up to this time were deleted.
    TracesGone(WallTime),
    /// A consumer group subscribed to queues that may not exist yet.
    Subscribed {
        /// The group and the queues that it subscribed to.
        subscription: Subscription,
        /// The time from which the group reads a matching queue, once it is registered in that queue.
        since: WallTime,
    },
    /// Subscriptions were ended.
    Unsubscribed {
        /// The hash of the name of the group whose subscriptions end, or `None` for all groups.
        group: Option<u64>,
        /// Only the subscriptions that began up to this time end.
        until: WallTime,
    },
    /// A contract or an operation changed.
    Ledger(LedgerDelta),
}

pub use kind::is_known;

/// The kind bytes of deltas. `ledger::kind` has the others.
pub(super) mod kind {
    pub(in crate::format) const QUEUE: u8 = 1;
    pub(in crate::format) const QUEUE_DELETED: u8 = 2;
    pub(in crate::format) const PARTITION: u8 = 3;
    pub(in crate::format) const GROUP: u8 = 4;
    pub(in crate::format) const CURSOR: u8 = 5;
    pub(in crate::format) const DEAD_LETTER: u8 = 6;
    pub(in crate::format) const DEAD_LETTER_REMOVED: u8 = 7;
    pub(super) const NEXT_IDS: u8 = 8;
    pub(super) const PARTITION_START: u8 = 36;
    pub(super) const SEGMENTS_DROPPED: u8 = 37;
    pub(super) const PARTITION_DELETED: u8 = 39;
    pub(in crate::format) const GROUP_DELETED: u8 = 40;
    pub(super) const TRACE: u8 = 41;
    pub(super) const TRACES_GONE: u8 = 42;
    pub(in crate::format) const SUBSCRIBED: u8 = 43;
    pub(in crate::format) const UNSUBSCRIBED: u8 = 44;

    /// Returns whether this build can decode a delta of this kind.
    #[must_use]
    pub fn is_known(kind: u8) -> bool {
        matches!(
            kind,
            QUEUE..=NEXT_IDS | PARTITION_START | SEGMENTS_DROPPED | PARTITION_DELETED..=UNSUBSCRIBED
        ) || super::ledger::is_known(kind)
    }
}

const WHAT: &str = "delta";

/// Appends a record: its kind, the length of its fields, and the fields.
#[inline]
pub(super) fn encode_record(kind: u8, out: &mut Vec<u8>, fields: impl FnOnce(&mut Vec<u8>)) {
    out.push(kind);
    let length_at = out.len();
    // Reserve one byte for the length. That suffices below 128 bytes, which covers nearly every record.
    out.push(0);
    let start = out.len();
    fields(out);
    let length = out.len() - start;
    match (u8::try_from(length), out.get_mut(length_at)) {
        (Ok(short @ 0..=0x7f), Some(cell)) => *cell = short,
        _ => {
            let mut spelled = Vec::with_capacity(VARINT_MAX_BYTES);
            put_varint(&mut spelled, length as u64);
            out.splice(length_at..start, spelled);
        }
    }
}

impl<'a> Delta<'a> {
    /// Returns the kind byte with which the encoded record starts.
    #[must_use]
    pub fn kind(&self) -> u8 {
        match self {
            Delta::Queue(_) => kind::QUEUE,
            Delta::QueueDeleted(_) => kind::QUEUE_DELETED,
            Delta::Partition(_) => kind::PARTITION,
            Delta::Group(_) => kind::GROUP,
            Delta::Cursor(_) => kind::CURSOR,
            Delta::DeadLetter(_) => kind::DEAD_LETTER,
            Delta::DeadLetterRemoved(_) => kind::DEAD_LETTER_REMOVED,
            Delta::NextIds { .. } => kind::NEXT_IDS,
            Delta::SegmentsDropped { .. } => kind::SEGMENTS_DROPPED,
            Delta::PartitionStart { .. } => kind::PARTITION_START,
            Delta::PartitionDeleted(_) => kind::PARTITION_DELETED,
            Delta::GroupDeleted(_) => kind::GROUP_DELETED,
            Delta::Trace(_) => kind::TRACE,
            Delta::TracesGone(_) => kind::TRACES_GONE,
            Delta::Subscribed { .. } => kind::SUBSCRIBED,
            Delta::Unsubscribed { .. } => kind::UNSUBSCRIBED,
            Delta::Ledger(delta) => delta.kind(),
        }
    }

    /// Appends the record: its kind, the varint length of its fields, and the fields.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_record(self.kind(), out, |out| self.encode_fields(out));
    }

    fn encode_fields(&self, out: &mut Vec<u8>) {
        match self {
            Delta::Queue(def) => {
                put_varint(out, def.queue.0);
                put_varint(out, def.created.0);
                put_varint_text(out, def.name);
                put_varint_text(out, def.namespace);
                put_varint_text(out, def.task);
                options::encode(&def.options.0, out);
            }
            Delta::QueueDeleted(queue) => put_varint(out, queue.0),
            Delta::Partition(def) => {
                let (flags, group) = match (def.dead_letters_of, def.lane_of) {
                    (None, None) => (0, None),
                    (Some(group), _) => (PARTITION_LETTERS, Some(group)),
                    (None, Some(group)) => (PARTITION_LANE, Some(group)),
                };
                out.push(flags);
                put_varint(out, def.partition.0);
                put_varint(out, def.queue.0);
                if let Some(group) = group {
                    put_varint(out, group.0);
                }
                put_varint(out, def.next.0);
                put_varint(out, def.start.0);
                put_varint(out, def.last_created.0);
                put_varint(out, def.last_logged.0);
                put_varint(out, def.created.0);
                put_varint_text(out, def.name);
            }
            Delta::Group(def) => {
                let from = match def.start {
                    StartPolicy::All => None,
                    StartPolicy::From(time) => Some(time),
                };
                let flags = u8::from(from.is_some()) * GROUP_FROM
                    + u8::from(def.conflating) * GROUP_CONFLATING
                    + u8::from(def.retired) * GROUP_RETIRED;
                out.push(flags);
                put_varint(out, def.group.0);
                put_varint(out, def.queue.0);
                put_varint(out, def.created.0);
                if let Some(time) = from {
                    put_varint(out, time.0);
                }
                put_varint_text(out, def.name);
            }
            Delta::Cursor(delta) => encode_cursor(delta, out),
            Delta::DeadLetter(def) => {
                out.extend_from_slice(&def.id.0.to_le_bytes());
                put_varint(out, def.partition.0);
                put_varint(out, def.group.0);
                put_varint(out, def.offset.0);
                put_varint(out, def.copy_partition.0);
                put_varint(out, def.copy_offset.0);
                put_varint(out, u64::from(def.retries_used));
                put_varint(out, def.created.0);
                put_varint(out, def.failed.0);
                put_varint_text(out, def.error);
            }
            Delta::DeadLetterRemoved(id) => out.extend_from_slice(&id.0.to_le_bytes()),
            Delta::NextIds { queue, partition, group } => {
                put_varint(out, queue.0);
                put_varint(out, partition.0);
                put_varint(out, group.0);
            }
            Delta::SegmentsDropped { first, last } => {
                put_varint(out, first.0);
                put_varint(out, last.0);
            }
            Delta::PartitionStart { partition, start } => {
                put_varint(out, partition.0);
                put_varint(out, start.0);
            }
            Delta::PartitionDeleted(partition) => put_varint(out, partition.0),
            Delta::GroupDeleted(group) => put_varint(out, group.0),
            Delta::Trace(def) => def.encode(out),
            Delta::TracesGone(until) => put_varint(out, until.0),
            Delta::Subscribed { subscription, since } => subscription.encode(*since, out),
            Delta::Unsubscribed { group, until } => {
                put_varint(out, until.0);
                out.extend(group.iter().flat_map(|group| group.to_le_bytes()));
            }
            Delta::Ledger(delta) => delta.encode(out),
        }
    }

    /// Decodes one delta and advances `bytes` past it.
    ///
    /// # Errors
    /// The record has missing or surplus bytes, an unknown or reserved kind, or an invalid field. `bytes` is then
    /// unchanged.
    pub fn decode(bytes: &mut &'a [u8]) -> Result<Delta<'a>, DecodeError> {
        let mut reader = FieldReader::new(WHAT, bytes);
        let (kind, body) = take_record(&mut reader)?;
        let delta = match kind {
            kind::QUEUE => decode_queue(body)?,
            kind::PARTITION => decode_partition(body)?,
            kind::GROUP => decode_group(body)?,
            kind::CURSOR => Delta::Cursor(decode_cursor(body)?),
            kind::DEAD_LETTER => decode_dead_letter(body)?,
            kind::TRACE => Delta::Trace(TraceDef::decode(body)?),
            kind::SUBSCRIBED => {
                let (subscription, since) = Subscription::decode(body)?;
                Delta::Subscribed { subscription, since }
            }
            other if ledger::is_known(other) => Delta::Ledger(LedgerDelta::decode(other, body)?),
            other => decode_short(other, body)?,
        };
        *bytes = reader.rest();
        Ok(delta)
    }
}

/// Reads the kind and the encoded fields of the next delta.
fn take_record<'a>(reader: &mut FieldReader<'a>) -> Result<(u8, &'a [u8]), DecodeError> {
    let kind = reader.u8()?;
    if !kind::is_known(kind) {
        // Check the kind first, because the length of an unknown record cannot be trusted.
        return Err(unknown_kind(kind));
    }
    let length = reader.varint_len()?;
    Ok((kind, reader.bytes(length)?))
}

fn unknown_kind(kind: u8) -> DecodeError {
    DecodeError::Field { what: WHAT, field: "kind", got: kind.into() }
}

/// Flag of the internal partition that holds the copies of a group's dead letters.
const PARTITION_LETTERS: u8 = 1;
/// Flag of a review-queue partition, which only one group can read.
const PARTITION_LANE: u8 = 2;

/// Flag of a group with `StartPolicy::From`.
const GROUP_FROM: u8 = 1;
/// Flag of a group that receives only the newest message of each partition.
const GROUP_CONFLATING: u8 = 2;
/// Flag of a deleted group that is kept for its dead letters.
const GROUP_RETIRED: u8 = 4;

/// The bits of a cursor record's first byte that hold its `Cause`. Each other bit marks an optional field as present.
const CURSOR_CAUSE: u8 = 0b0000_1111;
const CURSOR_RETRIES: u8 = 0b0001_0000;
const CURSOR_ATTEMPTS: u8 = 0b0010_0000;
const CURSOR_LEASE: u8 = 0b0100_0000;
const CURSOR_SETTLED: u8 = 0b1000_0000;

/// Whether these fields of a cursor record are those of a seek.
pub(super) fn is_seek(fields: &[u8]) -> bool {
    fields.first().is_some_and(|flags| flags & CURSOR_CAUSE == Cause::Seek.code())
}

fn encode_cursor(delta: &CursorDelta, out: &mut Vec<u8>) {
    let CursorDelta { partition, group, cause, state } = delta;
    let attempted = state.attempts != 0 || state.attempt_first != Offset(0);
    let mut flags = cause.code();
    for (present, flag) in [
        (state.retries_used != 0, CURSOR_RETRIES),
        (attempted, CURSOR_ATTEMPTS),
        (state.lease.is_some(), CURSOR_LEASE),
        (state.settled.is_some(), CURSOR_SETTLED),
    ] {
        if present {
            flags |= flag;
        }
    }
    out.push(flags);
    put_varint(out, partition.0);
    put_varint(out, group.0);
    put_varint(out, state.next.0);
    if state.retries_used != 0 {
        put_varint(out, u64::from(state.retries_used));
    }
    if attempted {
        put_varint(out, u64::from(state.attempts));
        put_varint(out, zigzag(state.next.0, state.attempt_first.0));
    }
    if let Some(lease) = &state.lease {
        out.extend_from_slice(&lease.id.0.to_le_bytes());
        put_varint(out, zigzag(state.next.0, lease.end.0));
        put_varint(out, lease.expires.0);
    }
    if let Some(settled) = state.settled {
        out.extend_from_slice(&settled.0.to_le_bytes());
    }
}

fn decode_cursor(body: &[u8]) -> Result<CursorDelta, DecodeError> {
    let mut reader = FieldReader::new("cursor delta", body);
    let flags = reader.u8()?;
    let code = flags & CURSOR_CAUSE;
    let cause = Cause::from_code(code).ok_or_else(|| reader.field("cause", u64::from(code)))?;
    let partition = PartitionId(reader.varint()?);
    let group = GroupId(reader.varint()?);
    let mut state = CursorState { next: Offset(reader.varint()?), ..CursorState::default() };
    if flags & CURSOR_RETRIES != 0 {
        state.retries_used = reader.varint32("retries used")?;
        if state.retries_used == 0 {
            return Err(reader.field("retries used", 0));
        }
    }
    if flags & CURSOR_ATTEMPTS != 0 {
        state.attempts = reader.varint32("attempts")?;
        state.attempt_first = Offset(unzigzag(state.next.0, reader.varint()?));
        if state.attempts == 0 && state.attempt_first == Offset(0) {
            return Err(reader.field("attempts", 0));
        }
    }
    if flags & CURSOR_LEASE != 0 {
        state.lease = Some(Lease {
            id: LeaseId(reader.u128()?),
            end: Offset(unzigzag(state.next.0, reader.varint()?)),
            expires: LogTime(reader.varint()?),
        });
    }
    if flags & CURSOR_SETTLED != 0 {
        state.settled = Some(LeaseId(reader.u128()?));
    }
    reader.end()?;
    Ok(CursorDelta { partition, group, cause, state })
}

/// Decodes the kinds of deltas that consist of a few numbers.
fn decode_short(kind: u8, body: &[u8]) -> Result<Delta<'static>, DecodeError> {
    let what = match kind {
        kind::QUEUE_DELETED => "queue deletion",
        kind::DEAD_LETTER_REMOVED => "dead letter removal",
        kind::NEXT_IDS => "next ids",
        kind::SEGMENTS_DROPPED => "dropped segments",
        kind::PARTITION_START => "partition start",
        kind::PARTITION_DELETED => "partition deletion",
        kind::GROUP_DELETED => "group deletion",
        kind::TRACES_GONE => "end of traces",
        kind::UNSUBSCRIBED => "end of subscriptions",
        _ => WHAT,
    };
    let mut reader = FieldReader::new(what, body);
    let delta = match kind {
        kind::QUEUE_DELETED => Delta::QueueDeleted(QueueId(reader.varint()?)),
        kind::DEAD_LETTER_REMOVED => Delta::DeadLetterRemoved(DeadLetterId(reader.u128()?)),
        kind::NEXT_IDS => Delta::NextIds {
            queue: QueueId(reader.varint()?),
            partition: PartitionId(reader.varint()?),
            group: GroupId(reader.varint()?),
        },
        kind::SEGMENTS_DROPPED => {
            let (first, last) = (FileNumber(reader.varint()?), FileNumber(reader.varint()?));
            if first == FileNumber(0) || last < first {
                return Err(reader.field("last", last.0));
            }
            Delta::SegmentsDropped { first, last }
        }
        kind::PARTITION_START => {
            let partition = PartitionId(reader.varint()?);
            Delta::PartitionStart { partition, start: Offset(reader.varint()?) }
        }
        kind::PARTITION_DELETED => Delta::PartitionDeleted(PartitionId(reader.varint()?)),
        kind::GROUP_DELETED => Delta::GroupDeleted(GroupId(reader.varint()?)),
        kind::TRACES_GONE => Delta::TracesGone(WallTime(reader.varint()?)),
        kind::UNSUBSCRIBED => {
            let until = WallTime(reader.varint()?);
            let group = if reader.rest().is_empty() { None } else { Some(reader.u64()?) };
            Delta::Unsubscribed { group, until }
        }
        other => return Err(unknown_kind(other)),
    };
    reader.end().map(|()| delta)
}

fn decode_queue(body: &[u8]) -> Result<Delta<'_>, DecodeError> {
    let mut reader = FieldReader::new("queue definition", body);
    let def = QueueDef {
        queue: QueueId(reader.varint()?),
        created: WallTime(reader.varint()?),
        name: reader.varint_text("name")?,
        namespace: reader.varint_text("namespace")?,
        task: reader.varint_text("task")?,
        options: RecordedOptions(Box::new(options::decode(&mut reader)?)),
    };
    reader.end()?;
    Ok(Delta::Queue(def))
}

fn decode_partition(body: &[u8]) -> Result<Delta<'_>, DecodeError> {
    let mut reader = FieldReader::new("partition definition", body);
    let flags = reader.u8_in("flags", 0..=PARTITION_LANE)?;
    let (partition, queue) = (PartitionId(reader.varint()?), QueueId(reader.varint()?));
    let group = if flags == 0 { None } else { Some(GroupId(reader.varint()?)) };
    let def = PartitionDef {
        partition,
        queue,
        dead_letters_of: group.filter(|_| flags == PARTITION_LETTERS),
        lane_of: group.filter(|_| flags == PARTITION_LANE),
        next: Offset(reader.varint()?),
        start: Offset(reader.varint()?),
        last_created: WallTime(reader.varint()?),
        last_logged: LogTime(reader.varint()?),
        created: WallTime(reader.varint()?),
        name: reader.varint_text("name")?,
    };
    reader.end()?;
    Ok(Delta::Partition(def))
}

fn decode_group(body: &[u8]) -> Result<Delta<'_>, DecodeError> {
    let mut reader = FieldReader::new("group definition", body);
    let flags = reader.u8_in("flags", 0..=GROUP_FROM | GROUP_CONFLATING | GROUP_RETIRED)?;
    let def = GroupDef {
        group: GroupId(reader.varint()?),
        queue: QueueId(reader.varint()?),
        created: WallTime(reader.varint()?),
        start: if flags & GROUP_FROM == 0 {
            StartPolicy::All
        } else {
            StartPolicy::From(WallTime(reader.varint()?))
        },
        conflating: flags & GROUP_CONFLATING != 0,
        retired: flags & GROUP_RETIRED != 0,
        name: reader.varint_text("name")?,
    };
    reader.end()?;
    Ok(Delta::Group(def))
}

fn decode_dead_letter(body: &[u8]) -> Result<Delta<'_>, DecodeError> {
    let mut reader = FieldReader::new("dead letter", body);
    let def = DeadLetterDef {
        id: DeadLetterId(reader.u128()?),
        partition: PartitionId(reader.varint()?),
        group: GroupId(reader.varint()?),
        offset: Offset(reader.varint()?),
        copy_partition: PartitionId(reader.varint()?),
        copy_offset: Offset(reader.varint()?),
        retries_used: reader.varint32("retries used")?,
        created: WallTime(reader.varint()?),
        failed: WallTime(reader.varint()?),
        error: reader.varint_text("error")?,
    };
    reader.end()?;
    Ok(Delta::DeadLetter(def))
}
