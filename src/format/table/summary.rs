//! What a checkpoint keeps about the stored partitions of a queue, so that counts and sweeps need not read them.

use roaring::RoaringTreemap;

use super::ids::IdSet;
use crate::format::DecodeError;
use crate::format::delta::StartPolicy;
use crate::format::envelope::KeyId;
use crate::format::field::Field;
use crate::format::wire::{FieldReader, put_varint};
use crate::sorted::SortedMap;
use crate::types::{FileNumber, GroupId, LogTime, PartitionId, QueueId, WallTime};

/// Declares structs that are encoded as their fields in order.
macro_rules! fields {
    ($($(#[$meta:meta])* struct $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        pub(crate) struct $name { $($(#[$doc])* pub(crate) $field: $type,)* }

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
    /// The messages after some position in each counted partition of a zone.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Unread {
        messages: u64,
        bytes: u64,
        /// Partitions that have such messages.
        partitions: u64,
        /// Partitions in which the position is a stored cursor, and those in which that cursor is above 0.
        cursors: u64,
        advanced: u64,
        /// No partition has more of these messages, and `at_most` partitions have that many.
        most: u64,
        at_most: u64,
        /// None of the messages is older.
        oldest: Option<WallTime>,
        /// One of them has exactly that time.
        is_oldest_exact: bool,
    }

    /// Lower bounds of the times from which retention counts.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct Ages {
        message: Option<LogTime>,
        /// Of a message that every group has passed.
        consumed: Option<LogTime>,
        /// Of the last push to a partition that is now empty.
        empty: Option<LogTime>,
    }

    /// The stored partitions of a queue in a range of ids.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Zone {
        last: PartitionId,
        members: u64,
        /// No member was pushed to later.
        newest: WallTime,
        ages: Ages,
        /// The following sums include only so many members; the others are in `Summary::uncounted`.
        counted: u64,
        spans: u64,
        /// From the first retained message.
        retained: Unread,
        /// From the lowest position of any reader, or from the end without readers.
        slowest: Unread,
        /// In the order of `Summary::readers`.
        readers: Vec<Unread>,
    }

    /// A consumer group for which the zones have sums.
    #[derive(Clone, Debug, PartialEq)]
    struct GroupWork {
        /// 0 for groups that are only subscribed.
        group: GroupId,
        start: StartPolicy,
        /// Includes every stored partition in which it has unread messages.
        partitions: IdSet,
    }

    /// The stored partitions of a queue.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Summary {
        stored: IdSet,
        nonempty: IdSet,
        uncounted: IdSet,
        readers: Vec<GroupWork>,
        /// By their first id.
        zones: SortedMap<PartitionId, Zone>,
        /// Retained messages by segment and by encryption key.
        segments: SortedMap<FileNumber, u64>,
        keys: SortedMap<KeyId, u64>,
    }

    /// Offsets and the rows of their dead letters. Both ascend together, so the nth offset belongs to the nth row.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct Pairs {
        offsets: IdSet,
        rows: IdSet,
    }

    /// The stored dead letters.
    #[derive(Clone, Debug, Default, PartialEq)]
    struct LetterSummary {
        /// How many keys of rows have been used.
        numbered: u64,
        /// None of them failed later.
        newest: WallTime,
        live: IdSet,
        /// Some of the rows, by their time of failure.
        marks: SortedMap<WallTime, PartitionId>,
        /// The offsets of their copies.
        copies: SortedMap<QueueId, SortedMap<GroupId, Pairs>>,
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

impl<K: Field + Ord, V: Field> Field for SortedMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_map(self.iter(), out);
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<SortedMap<K, V>, DecodeError> {
        (0..reader.varint_len()?).map(|_| Ok((K::get(reader)?, V::get(reader)?))).collect()
    }
}

impl Field for IdSet {
    fn put(&self, out: &mut Vec<u8>) {
        let length = self.bits.serialized_size();
        put_varint(out, length as u64);
        let start = out.len();
        self.bits.serialize_into(&mut *out).expect("writing to memory cannot fail");
        assert_eq!(out.len() - start, length, "a bitmap has the size that it announced");
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<IdSet, DecodeError> {
        let length = reader.varint_len()?;
        let bits = RoaringTreemap::deserialize_from(reader.bytes(length)?);
        bits.map(IdSet::of).map_err(|_| reader.field("bitmap of this size", length as u64))
    }
}
