//! Attributes: typed values attached to the log, a queue, a consumer group, a partition or a cursor.
//!
//! A record sets or removes one attribute. Recovery, checkpoints and the offline tools treat all kinds alike, so a
//! feature only implements [`Attribute`] and adds it to `KINDS`.

pub(crate) mod catalog;
pub(crate) mod contract_options;
pub(crate) mod controls;
pub(crate) mod copy;
pub(crate) mod delivery;
pub(crate) mod dispatch;
pub(crate) mod encryption;
pub(crate) mod ephemeral;
pub(crate) mod erasure;
pub(crate) mod excuse;
pub(crate) mod former_name;
pub mod id_times;
#[cfg(any(test, feature = "sim"))]
mod label;
pub(crate) mod lost_interval;
pub(crate) mod parity;
pub(crate) mod partitions;
pub(crate) mod policy_definition;
pub(crate) mod position;
pub(crate) mod previous_commit;
pub(crate) mod shards;
pub(crate) mod steady_clock;
pub(crate) mod timeline;
pub(crate) mod timer_clock;

pub(crate) mod policy;

pub use self::catalog::{ContractVersion, HistorySince};
pub use self::contract_options::{ContractOptions, IdOrigin};
pub use self::controls::{FailureHistory, GroupControls, Limits, Pause, RateUsed};
pub use self::copy::CopyProgress;
pub use self::delivery::{Downtime, Subscriber, SuspendedExpiry};
pub use self::dispatch::{AUTO_PARTITIONS_MAX, EACH, FormerCounts};
pub use self::encryption::{DeletedEncrypted, KeyChange};
pub use self::ephemeral::{Declaration, Options, SubscriptionIdle};
pub use self::erasure::{DeletedAt, Erasure};
pub use self::excuse::{Excused, Gate, StreamGate};
pub use self::former_name::FormerName;
#[cfg(any(test, feature = "sim"))]
pub use self::label::Label;
pub use self::lost_interval::{
    LookupPeriod, LossCause, LostInterval, PeriodPhase, Position, PowerCut, RUNS_BYTES, RestoredTimers, Run,
    Runs, Undelivered, records_loss,
};
pub use self::parity::Parity;
pub use self::partitions::{FirstOffset, Predecessors, Tombstone, TombstonesUntil};
pub use self::policy::{Audience, COUNTED_MESSAGES, DroppedUntil, Isolation, Postponed, Retries, Suspects};
pub use self::policy_definition::{ByQuota, FIELDS, Field, Forced, OwnOptions, PolicyDefinition, Quota};
pub use self::position::PositionMetadata;
pub use self::previous_commit::PreviousCommit;
pub use self::shards::{
    Activity, PeerAuthorities, PeerPosition, ShardHistory, StoredAssignment, UnroutedIds,
};
pub use self::steady_clock::{RECORD_BYTES, STRETCHES_MAX, SteadyAnchor, Stretch};
pub use self::timeline::Timeline;
pub use self::timer_clock::ClockAnchor;

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use super::delta::encode_record;
use super::table::manifest;
use super::wire::{FieldReader, put_varint};
use super::{DecodeError, options};
use crate::types::{GroupId, PartitionId, QueueId};

/// Every kind of attribute, with the format version that introduced it. `docs/internals/FORMAT.md` describes their
/// values. The encoding of a kind never changes, because stored data keeps its bytes.
const KINDS: &[AttributeKind] = &[
    AttributeKind::of::<options::FailureOptions>(2),
    AttributeKind::of::<policy::Retries>(2),
    AttributeKind::of::<policy::Isolation>(2),
    AttributeKind::of::<policy::Audience>(2),
    AttributeKind::of::<policy::Postponed>(7),
    AttributeKind::of::<policy::Suspects>(7),
    AttributeKind::of::<policy::DroppedUntil>(7),
    AttributeKind::of::<lost_interval::LostInterval>(2),
    AttributeKind::of::<lost_interval::RestoredTimers>(3),
    AttributeKind::of::<lost_interval::LookupPeriod>(6),
    AttributeKind::of::<lost_interval::Undelivered>(6),
    AttributeKind::of::<lost_interval::Runs>(6),
    AttributeKind::of::<lost_interval::PowerCut>(6),
    AttributeKind::of::<catalog::ContractVersion>(3),
    AttributeKind::of::<catalog::HistorySince>(3),
    AttributeKind::of::<contract_options::ContractOptions>(4),
    AttributeKind::of::<contract_options::IdOrigin>(4),
    AttributeKind::of::<timeline::Timeline>(2),
    AttributeKind::of::<steady_clock::SteadyAnchor>(4),
    AttributeKind::of::<delivery::Subscriber>(2),
    AttributeKind::of::<delivery::Downtime>(2),
    AttributeKind::of::<delivery::SuspendedExpiry>(6),
    AttributeKind::of::<previous_commit::PreviousCommit>(6),
    AttributeKind::of::<encryption::KeyChange>(3),
    AttributeKind::of::<encryption::KeyRequired>(3),
    AttributeKind::of::<encryption::DeletedEncrypted>(4),
    AttributeKind::of::<policy_definition::PolicyDefinition>(4),
    AttributeKind::of::<policy_definition::OwnOptions>(5),
    AttributeKind::of::<former_name::FormerName>(5),
    AttributeKind::of::<options::DispatchOptions>(4),
    AttributeKind::of::<dispatch::FormerCounts>(4),
    AttributeKind::of::<timer_clock::ClockAnchor>(3),
    AttributeKind::of::<position::PositionMetadata>(3),
    AttributeKind::of::<excuse::Excused>(4),
    AttributeKind::of::<excuse::StreamGate>(4),
    AttributeKind::of::<controls::GroupControls>(4),
    AttributeKind::of::<controls::RateUsed>(4),
    AttributeKind::of::<controls::FailureHistory>(4),
    AttributeKind::of::<ephemeral::SubscriptionIdle>(4),
    AttributeKind::of::<ephemeral::Declaration>(3),
    AttributeKind::of::<options::PartitionIdle>(4),
    AttributeKind::of::<options::CompletedBytes>(options::COMPLETED_BYTES_VERSION),
    AttributeKind::of::<partitions::TombstonesUntil>(4),
    AttributeKind::of::<partitions::Predecessors>(4),
    AttributeKind::of::<partitions::FirstOffset>(5),
    AttributeKind::of::<id_times::IdTimes>(5),
    AttributeKind::of::<erasure::Erasure>(5),
    AttributeKind::of::<erasure::DeletedAt>(5),
    AttributeKind::of::<shards::StoredAssignment>(5),
    AttributeKind::of::<shards::UnroutedIds>(5),
    AttributeKind::of::<shards::ShardHistory>(6),
    AttributeKind::of::<shards::PeerAuthorities>(6),
    AttributeKind::of::<copy::CopyProgress>(7),
    AttributeKind::of::<manifest::TableFile>(4),
    AttributeKind::of::<manifest::ManifestPart>(4),
    AttributeKind::of::<manifest::SpanList>(4),
    #[cfg(any(test, feature = "sim"))]
    AttributeKind::of::<Label>(super::FORMAT_VERSION),
];

/// The names of all kinds of attributes.
#[cfg(any(test, feature = "sim"))]
pub fn kind_names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}

/// A type that can be stored as the value of an attribute.
pub trait Attribute: Debug + Send + Sync + Sized + 'static {
    /// The kind byte of this attribute's records, from 64 to 127.
    const KIND: u8;
    /// The name of this kind of attribute in errors and in `combctl dump`.
    const NAME: &'static str;

    /// Appends the encoded value.
    fn encode(&self, out: &mut Vec<u8>);

    /// Decodes exactly the bytes that `encode` wrote.
    ///
    /// # Errors
    /// The bytes are not a valid value.
    fn decode(bytes: &[u8]) -> Result<Self, DecodeError>;
}

/// Implements [`Attribute`] for a struct that is stored as the listed fields, in the order of the list.
///
/// By default a field is encoded through the `Field` trait, so numbers are varints. A field can name another encoding:
///
/// - `varint32`, `varint_text` and `flag` use those methods of `FieldReader`, and take the field's name for errors.
/// - `or_zero` stores an optional number as a varint, with 0 for `None`. It takes the type that wraps the number.
/// - `u128` stores an id in 16 bytes. It also takes the wrapping type.
macro_rules! attribute {
    ($type:ident = $kind:literal, $name:literal { $($field:tt $(: $encoding:ident($with:expr))?),* $(,)? }) => {
        impl $crate::format::attribute::Attribute for $type {
            const KIND: u8 = $kind;
            const NAME: &'static str = $name;

            fn encode(&self, out: &mut Vec<u8>) {
                $(attribute!(@put out, self.$field $(, $encoding)?);)*
            }

            fn decode(bytes: &[u8]) -> Result<$type, $crate::format::DecodeError> {
                let mut reader = $crate::format::wire::FieldReader::new($name, bytes);
                let value = $type { $($field: attribute!(@get reader $(, $encoding, $with)?)),* };
                reader.end().map(|()| value)
            }
        }
    };
    (@put $out:ident, $value:expr) => { $crate::format::field::Field::put(&$value, $out) };
    (@put $out:ident, $value:expr, varint32) => { attribute!(@put $out, u64::from($value)) };
    (@put $out:ident, $value:expr, varint_text) => { $crate::format::wire::put_varint_text($out, &$value) };
    (@put $out:ident, $value:expr, flag) => { $out.push($value.into()) };
    (@put $out:ident, $value:expr, or_zero) => { attribute!(@put $out, $value.map_or(0, |number| number.0)) };
    (@put $out:ident, $value:expr, u128) => { $out.extend_from_slice(&$value.0.to_le_bytes()) };
    (@get $reader:ident) => { $crate::format::field::Field::get(&mut $reader)? };
    (@get $reader:ident, or_zero, $wrap:expr) => { Some($wrap($reader.varint()?)).filter(|number| number.0 > 0) };
    (@get $reader:ident, u128, $wrap:expr) => { $wrap($reader.u128()?) };
    (@get $reader:ident, $method:ident, $label:expr) => { $reader.$method($label)?.into() };
}

pub(super) use attribute;

/// The value of an attribute of any kind, usable as a trait object.
pub trait Value: Any + Debug + Send + Sync {
    fn append_to(&self, out: &mut Vec<u8>);
}

impl<A: Attribute> Value for A {
    fn append_to(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }
}

type Decode = fn(&[u8]) -> Result<Arc<dyn Value>, DecodeError>;

/// An element of `KINDS`: the number, name, first format version and decoder of one kind of attribute.
struct AttributeKind {
    number: u8,
    name: &'static str,
    format_version: u16,
    decode: Decode,
}

impl AttributeKind {
    const fn of<A: Attribute>(format_version: u16) -> AttributeKind {
        AttributeKind {
            number: A::KIND,
            name: A::NAME,
            format_version,
            decode: |bytes| Ok(Arc::new(A::decode(bytes)?)),
        }
    }

    fn find(number: u8) -> Option<&'static AttributeKind> {
        KINDS.iter().find(|kind| kind.number == number)
    }

    /// Returns the kind byte of `A`. It panics if `A` is not in `KINDS`, because recovery could not read such a record.
    fn registered<A: Attribute>() -> u8 {
        assert!(
            AttributeKind::find(A::KIND).is_some_and(|kind| kind.name == A::NAME),
            "{} is not in KINDS",
            A::NAME
        );
        A::KIND
    }
}

/// The object that an attribute is attached to. Deleting the owner deletes its attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    /// The log as a whole, for attributes that belong to no other object.
    Log,
    /// The queue with this id.
    Queue(QueueId),
    /// The consumer group with this id.
    Group(GroupId),
    /// The partition with this id.
    Partition(PartitionId),
    /// The cursor of a consumer group in one partition.
    Cursor(PartitionId, GroupId),
}

impl Owner {
    pub fn partition(self) -> Option<PartitionId> {
        if let Owner::Partition(id) | Owner::Cursor(id, _) = self { Some(id) } else { None }
    }
}

/// Identifies an attribute among those of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The object that the attribute is attached to.
    pub owner: Owner,
    /// Distinguishes several attributes of the same kind and owner. It is 0 if the owner has only one.
    pub id: u128,
}

impl From<Owner> for Key {
    fn from(owner: Owner) -> Key {
        Key::new(owner, 0)
    }
}

impl Key {
    /// The key of one of several attributes of an owner.
    #[must_use]
    pub const fn new(owner: Owner, id: u128) -> Key {
        Key { owner, id }
    }

    fn encode(self, out: &mut Vec<u8>) {
        let owner: &[u64] = match self.owner {
            Owner::Log => &[0],
            Owner::Queue(queue) => &[1, queue.0],
            Owner::Group(group) => &[2, group.0],
            Owner::Partition(partition) => &[3, partition.0],
            Owner::Cursor(partition, group) => &[4, partition.0, group.0],
        };
        for number in owner.iter().chain(&[self.id as u64, (self.id >> 64) as u64]) {
            put_varint(out, *number);
        }
    }

    fn decode(reader: &mut FieldReader<'_>) -> Result<Key, DecodeError> {
        let owner = match reader.varint()? {
            0 => Owner::Log,
            1 => Owner::Queue(QueueId(reader.varint()?)),
            2 => Owner::Group(GroupId(reader.varint()?)),
            3 => Owner::Partition(PartitionId(reader.varint()?)),
            4 => Owner::Cursor(PartitionId(reader.varint()?), GroupId(reader.varint()?)),
            other => return Err(reader.field("owner type", other)),
        };
        Ok(Key::new(owner, u128::from(reader.varint()?) | u128::from(reader.varint()?) << 64))
    }
}

/// A record that sets or removes one attribute. Applying it is idempotent.
#[derive(Clone, Debug)]
pub struct AttributeRecord {
    pub kind: u8,
    pub key: Key,
    pub value: Option<Arc<dyn Value>>,
}

impl AttributeRecord {
    /// A record that sets an attribute.
    #[must_use]
    pub fn set<A: Attribute>(key: impl Into<Key>, value: A) -> AttributeRecord {
        AttributeRecord {
            kind: AttributeKind::registered::<A>(),
            key: key.into(),
            value: Some(Arc::new(value)),
        }
    }

    /// A record that removes an attribute.
    #[must_use]
    pub fn remove<A: Attribute>(key: impl Into<Key>) -> AttributeRecord {
        AttributeRecord { kind: AttributeKind::registered::<A>(), key: key.into(), value: None }
    }

    /// Returns the name of the attribute's kind.
    #[must_use]
    pub fn name(&self) -> &'static str {
        AttributeKind::find(self.kind).map_or("attribute", |kind| kind.name)
    }

    /// Returns the format version that introduced the attribute's kind.
    pub fn format_version(&self) -> u16 {
        AttributeKind::find(self.kind).map_or(super::FORMAT_VERSION, |kind| kind.format_version)
    }

    /// Returns the key of the attribute that the record sets or removes.
    #[must_use]
    pub fn key(&self) -> Key {
        self.key
    }

    /// The value, if the record sets an attribute of type `A`.
    #[must_use]
    pub fn value<A: Attribute>(&self) -> Option<&A> {
        (self.value.as_deref()? as &dyn Any).downcast_ref()
    }

    /// The value as diagnostic text; `None` for a removal.
    #[must_use]
    pub fn describe(&self) -> Option<String> {
        self.value.as_ref().map(|value| format!("{value:?}"))
    }

    /// Appends the record: kind, varint length, key, presence byte, value.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_record(self.kind, out, |out| {
            self.key.encode(out);
            out.push(u8::from(self.value.is_some()));
            if let Some(value) = &self.value {
                value.append_to(out);
            }
        });
    }

    /// Decodes the next record and advances `bytes`, if that record is an attribute of a known kind.
    pub(super) fn decode(bytes: &mut &[u8]) -> Result<Option<AttributeRecord>, DecodeError> {
        let Some(kind) = bytes.first().and_then(|number| AttributeKind::find(*number)) else {
            return Ok(None);
        };
        let mut record = FieldReader::new(kind.name, bytes);
        let (number, length) = (record.u8()?, record.varint_len()?);
        let mut body = FieldReader::new(kind.name, record.bytes(length)?);
        let key = Key::decode(&mut body)?;
        let value = match body.u8()? {
            0 => body.end().map(|()| None)?,
            1 => Some((kind.decode)(body.rest())?),
            other => return Err(body.field("presence", u64::from(other))),
        };
        *bytes = record.rest();
        Ok(Some(AttributeRecord { kind: number, key, value }))
    }
}

#[cfg(test)]
pub(crate) mod tests;
