//! Attributes for the removal of empty partitions, and the *tombstones* that a removal leaves in the index.
//!
//! Tombstones remember a removed partition's name and cursors, so that a repeated push or ack is still recognized.

use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::{IdHash, LeaseId, LogId, LogTime, MessageId, Offset, PartitionId, QueueId};

/// The log time until which tombstones, and the transaction ids of removed partitions, must be kept. The id in the
/// attribute's key is the maximum age in seconds to which this applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TombstonesUntil(pub LogTime);

attribute!(TombstonesUntil = 122, "tombstonesUntil" { 0 });

/// The removed partitions that had the same name as the owning partition, newest first, each with the time of its last
/// push.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Predecessors(pub SmallVec<[(PartitionId, LogTime); 1]>);

impl Predecessors {
    /// Returns the removed partitions that received a push at or after `since`.
    pub fn since(&self, since: LogTime) -> impl Iterator<Item = PartitionId> {
        self.0.iter().filter(move |(_, pushed)| *pushed >= since).map(|(id, _)| *id)
    }
}

impl Attribute for Predecessors {
    const KIND: u8 = 123;
    const NAME: &'static str = "predecessors";

    fn encode(&self, out: &mut Vec<u8>) {
        self.0.iter().flat_map(|(id, pushed)| [id.0, pushed.0]).for_each(|number| put_varint(out, number));
    }

    fn decode(bytes: &[u8]) -> Result<Predecessors, DecodeError> {
        let (mut reader, mut predecessors) = (FieldReader::new(Self::NAME, bytes), Predecessors::default());
        while predecessors.0.is_empty() || !reader.rest().is_empty() {
            predecessors.0.push((PartitionId(reader.varint()?), LogTime(reader.varint()?)));
        }
        Ok(predecessors)
    }
}

/// The offset at which a queue's new partitions start, for the names in one hash bucket (`docs/adr/0088`).
///
/// The attribute whose key has the id 0 belongs to no bucket. It records that a client reads the queue by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstOffset(pub Offset);

impl FirstOffset {
    const BUCKETS: u64 = 4096;

    pub fn key(queue: QueueId, partition: &str) -> Key {
        Key::new(Owner::Queue(queue), (1 + xxh3_64(partition.as_bytes()) % Self::BUCKETS).into())
    }
}

attribute!(FirstOffset = 93, "firstOffset" { 0 });

/// A fact about a removed partition, stored like a message in a bare run of [`Tombstone::PARTITION`] so that the index
/// can find it. `key` replaces the transaction id hash, and `value` replaces the message id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    pub key: IdHash,
    pub value: (u64, u64),
}

impl Tombstone {
    /// The partition id under which tombstones are stored. No real partition has it.
    pub const PARTITION: PartitionId = PartitionId(0);

    /// Returns the key of the tombstone for a partition's name. Its value is the partition's id and the time of its
    /// last push.
    pub fn name_key(log: LogId, queue: QueueId, partition: &str) -> IdHash {
        key(log, queue.0 << 1, partition)
    }

    /// Returns the key of the tombstone for a cursor. Its value is the queue's id and the `lease_digest` of the last
    /// completed batch.
    pub fn cursor_key(log: LogId, partition: PartitionId, group: &str) -> IdHash {
        key(log, partition.0 << 1 | 1, group)
    }

    pub fn lease_digest(lease: Option<LeaseId>) -> u64 {
        lease.map_or(0, |lease| xxh3_64(&lease.0.to_le_bytes()) | 1)
    }

    pub fn entry(self) -> (IdHash, MessageId) {
        (self.key, MessageId(u128::from(self.value.0) << 64 | u128::from(self.value.1)))
    }

    pub fn value_of(id: MessageId) -> (u64, u64) {
        ((id.0 >> 64) as u64, id.0 as u64)
    }
}

fn key(log: LogId, owner: u64, name: &str) -> IdHash {
    let mut bytes: SmallVec<[u8; 128]> = SmallVec::from_slice(&owner.to_le_bytes());
    bytes.extend_from_slice(name.as_bytes());
    IdHash(xxh3_128_with_seed(&bytes, log.0 as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;
    use crate::format::id_hash;

    #[test]
    fn attributes_and_tombstones_have_a_stable_encoding() {
        check(FirstOffset(Offset(7)), &[7]);
        check(TombstonesUntil(LogTime(6)), &[6]);
        check(Predecessors([(PartitionId(3), LogTime(4))].into()), &[3, 4]);
        let log = LogId(9);
        assert_eq!(Tombstone::name_key(log, QueueId(2), "p"), id_hash(log, "\x04\0\0\0\0\0\0\0p"));
        assert_eq!(Tombstone::cursor_key(log, PartitionId(2), "g"), id_hash(log, "\x05\0\0\0\0\0\0\0g"));
        let (_, id) = Tombstone { key: IdHash(0), value: (1, 2) }.entry();
        assert_eq!((id, Tombstone::value_of(id)), (MessageId(1 << 64 | 2), (1, 2)));
    }
}
