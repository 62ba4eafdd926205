//! Summaries of the partitions and dead letters that are stored in tables. Checkpoints include them, so that counts and
//! retention sweeps do not have to read the tables.
//!
//! The stored partitions of a queue are divided by id into *zones*, and each zone has totals for its partitions. A
//! partition is *uncounted* while it is left out of those totals, for example because its size is unknown.

use std::collections::BTreeMap;

use roaring::RoaringTreemap;

use super::ids::IdSet;
use crate::format::DecodeError;
use crate::format::delta::StartPolicy;
use crate::format::envelope::KeyId;
use crate::format::field::Field;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{FileNumber, GroupId, LogTime, PartitionId, QueueId, WallTime};

/// Declares structs that are encoded as their fields in order.
macro_rules! fields {
    ($($(#[$meta:meta])* struct $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        pub struct $name { $($(#[$doc])* pub $field: $type,)* }

        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn get(reader: &mut FieldReader<'_>) -> Result<$name, DecodeError> {
                Ok($name { $($field: Field::get(reader)?,)* })
            }
        }
    )*};
}

fields! {
    /// Totals of the messages after a position, such as a group's cursor, over the counted partitions of a zone.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Unread {
        messages: u64,
        bytes: u64,
        /// The number of partitions that have messages after the position.
        partitions: u64,
        /// The number of partitions in which the position is a stored cursor. `advanced` counts those whose cursor is
        /// above 0.
        cursors: u64,
        advanced: u64,
        /// An upper bound on the number of these messages in one partition. `at_most` counts the partitions that reach
        /// it.
        most: u64,
        at_most: u64,
        /// A lower bound on the creation time of these messages.
        oldest: Option<WallTime>,
        /// Whether `oldest` is the actual creation time of one of the messages.
        is_oldest_exact: bool,
    }

    /// Lower bounds on the log times from which retention periods are measured in a zone.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Ages {
        /// The bound for the append time of any retained message.
        message: Option<LogTime>,
        /// The bound for the append time of a message that every consumer group has passed.
        consumed: Option<LogTime>,
        /// The bound for the last push to a partition that is now empty.
        empty: Option<LogTime>,
    }

    /// The summary of a queue's stored partitions in one range of ids, which ends with `last`.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Zone {
        last: PartitionId,
        members: u64,
        /// An upper bound on the time of the last push to any partition of the zone.
        newest: WallTime,
        ages: Ages,
        /// The number of partitions that the totals below include. The others are in `Summary::uncounted`.
        counted: u64,
        spans: u64,
        /// The totals of all retained messages.
        retained: Unread,
        /// The totals of the messages after the slowest consumer group's position. Without groups, no messages are
        /// included.
        slowest: Unread,
        /// The totals for each consumer group, in the order of `Summary::readers`.
        readers: Vec<Unread>,
    }

    /// A consumer group for which the zones keep totals.
    #[derive(Clone, Debug, PartialEq)]
    struct GroupWork {
        /// The id of the group, or 0 for groups that have only subscribed and are not registered yet.
        group: GroupId,
        start: StartPolicy,
        /// A superset of the stored partitions in which the group has unread messages.
        partitions: IdSet,
    }

    /// The summary of all stored partitions of one queue.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Summary {
        stored: IdSet,
        nonempty: IdSet,
        uncounted: IdSet,
        readers: Vec<GroupWork>,
        /// The zones, keyed by their first partition id.
        zones: BTreeMap<PartitionId, Zone>,
        /// The number of retained messages in each segment. `keys` has the number for each encryption key.
        segments: BTreeMap<FileNumber, u64>,
        keys: BTreeMap<KeyId, u64>,
    }

    /// Maps message offsets to the row keys of their dead letters. Both sets ascend together, so the nth offset belongs
    /// to the nth row key.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Pairs {
        offsets: IdSet,
        rows: IdSet,
    }

    /// The summary of all dead letters that are stored in tables.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct LetterSummary {
        /// The number of row keys that have been assigned so far.
        numbered: u64,
        /// An upper bound on the failure time of the stored dead letters.
        newest: WallTime,
        live: IdSet,
        /// A sparse index from failure time to row key.
        marks: BTreeMap<WallTime, PartitionId>,
        /// For each queue and consumer group, the offsets of the dead letters' copies in the group's internal
        /// partition.
        copies: BTreeMap<QueueId, BTreeMap<GroupId, Pairs>>,
    }
}

pub(super) fn put_map<'a, K: Field + 'a, V: Field + 'a>(
    entries: impl Iterator<Item = (&'a K, &'a V)> + Clone,
    out: &mut Vec<u8>,
) {
    put_varint(out, entries.clone().count() as u64);
    for (key, value) in entries {
        key.put(out);
        value.put(out);
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_map(self.iter(), out);
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<BTreeMap<K, V>, DecodeError> {
        (0..reader.varint_len()?).map(|_| Ok((K::get(reader)?, V::get(reader)?))).collect()
    }
}

impl Field for IdSet {
    fn put(&self, out: &mut Vec<u8>) {
        let length = self.bits.serialized_size();
        put_varint(out, length as u64);
        let start = out.len();
        self.bits.serialize_into(&mut *out).expect("writing to memory cannot fail");
        assert_eq!(out.len() - start, length, "the bitmap differs from its `serialized_size`");
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<IdSet, DecodeError> {
        let length = reader.varint_len()?;
        let bits = RoaringTreemap::deserialize_from(reader.bytes(length)?);
        bits.map(IdSet::of).map_err(|_| reader.field("bitmap of this size", length as u64))
    }
}
