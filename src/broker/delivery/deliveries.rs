//! Remembers the offsets of leased messages by transaction id, so that an ack normally needs no index lookup.
//!
//! The service layer records the messages of a pop when it renders the response. When an ack arrives,
//! [`Deliveries::locate`] attaches the remembered offsets before the ack goes to the storage thread.
//!
//! The offsets are only hints. The storage thread accepts one only within the range of the live lease that it was
//! recorded for, and searches the index if there is none. Losing entries is therefore safe: the table is not stored,
//! and it evicts its oldest leases when it holds too many messages. If an id occurs several times in a lease, the hint
//! lists all its offsets, because the cursor determines which one an ack refers to.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use comb_storage::sync::Mutex;
use comb_storage::types::{IdHash, LeaseId, Offset, PartitionId};
use hashbrown::HashMap;
use hashbrown::hash_table::{Entry, HashTable};
use smallvec::SmallVec;

use crate::auth::Identity;
use crate::protocol::{AckItem, DeliveredAt, Reference};

/// A message that was delivered: its partition, the hash of its transaction id, its offset.
pub type Delivered = (PartitionId, IdHash, Offset);

/// The offsets of the messages that this process has delivered, by lease. All threads share one instance.
#[derive(Debug)]
pub struct Deliveries {
    /// Maximum number of messages to remember.
    limit: usize,
    /// The mutex ignores poisoning, which is safe because the entries are only hints.
    leases: Mutex<LeaseTable>,
}

/// The worker that took a lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseHolder {
    pub identity: Option<Arc<Identity>>,
    pub address: Option<SocketAddr>,
    /// The `pollId` of the pop request.
    pub poll: Option<u128>,
}

/// The messages that were delivered under one lease.
#[derive(Debug)]
struct LeaseOffsets {
    /// The first delivered message for each combination of partition and transaction id.
    first: HashTable<Delivered>,
    /// All offsets, in ascending order, of the transaction ids that occur more than once in a partition.
    repeated: HashMap<(PartitionId, IdHash), Arc<[Offset]>>,
    messages: usize,
    holder: LeaseHolder,
}

impl LeaseOffsets {
    fn new(delivered: &[Delivered], holder: LeaseHolder) -> LeaseOffsets {
        let mut first: HashTable<Delivered> = HashTable::with_capacity(delivered.len());
        let mut repeated: HashMap<(PartitionId, IdHash), Vec<Offset>> = HashMap::new();
        for message @ &(partition, hash, offset) in delivered {
            let is_same = |other: &Delivered| (other.0, other.1) == (partition, hash);
            match first.entry(table_hash(message), is_same, table_hash) {
                Entry::Vacant(vacant) => _ = vacant.insert(*message),
                Entry::Occupied(first) => {
                    let all = repeated.entry((partition, hash)).or_insert_with(|| vec![first.get().2]);
                    all.push(offset);
                }
            }
        }
        let mut lease = LeaseOffsets { first, repeated: HashMap::new(), messages: delivered.len(), holder };
        if !repeated.is_empty() {
            lease.repeated = repeated.into_iter().map(|(id, offsets)| (id, offsets.into())).collect();
        }
        lease
    }

    fn at(&self, partition: PartitionId, hash: IdHash) -> Option<DeliveredAt> {
        let is_it = |other: &Delivered| (other.0, other.1) == (partition, hash);
        let (.., offset) = self.first.find(table_hash(&(partition, hash, Offset(0))), is_it)?;
        Some(match self.repeated.get(&(partition, hash)) {
            Some(offsets) => DeliveredAt::Several(Arc::clone(offsets)),
            None => DeliveredAt::One(*offset),
        })
    }
}

#[derive(Debug, Default)]
struct LeaseTable {
    known: HashMap<LeaseId, LeaseOffsets>,
    /// The leases in order of delivery, for eviction. Some may already have been removed from `known`.
    order: VecDeque<LeaseId>,
    messages: usize,
}

/// The hash-table key of a message. The id hash is already uniform; the partition is mixed in only to separate equal
/// ids in different partitions.
fn table_hash((partition, hash, _): &Delivered) -> u64 {
    (hash.0 as u64) ^ partition.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

impl LeaseTable {
    fn forget(&mut self, lease: LeaseId) {
        self.messages -= self.known.remove(&lease).map_or(0, |delivery| delivery.messages);
    }
}

impl Deliveries {
    /// Creates an empty table that remembers at most `limit` messages.
    #[must_use]
    pub fn new(limit: u32) -> Deliveries {
        Deliveries { limit: limit as usize, leases: Mutex::default() }
    }

    pub fn holder(&self, lease: LeaseId) -> LeaseHolder {
        self.leases.lock().known.get(&lease).map(|delivery| delivery.holder.clone()).unwrap_or_default()
    }

    /// Returns the leases of the pops with this `pollId`. A linear search is acceptable, because a worker asks only
    /// when it abandons its polls.
    pub fn leases_of_poll(&self, poll: u128) -> Vec<LeaseId> {
        let leases = self.leases.lock();
        let own = leases.known.iter().filter(|(_, delivery)| delivery.holder.poll == Some(poll));
        own.map(|(lease, _)| *lease).collect()
    }

    /// Records the messages that were delivered under a lease, and its holder. Call it before the response is sent.
    pub fn remember(&self, holder: LeaseHolder, lease: LeaseId, delivered: &[Delivered]) {
        if delivered.is_empty() || delivered.len() > self.limit {
            return;
        }
        let delivery = LeaseOffsets::new(delivered, holder);
        let mut leases = self.leases.lock();
        leases.forget(lease);
        leases.messages += delivery.messages;
        leases.known.insert(lease, delivery);
        leases.order.push_back(lease);
        while let Some(oldest) = leases.order.front().copied()
            && (leases.messages > self.limit || !leases.known.contains_key(&oldest))
        {
            leases.order.pop_front();
            leases.forget(oldest);
        }
        // A long-held lease at the front of `order` would keep the ids of all later leases there, so they are purged.
        if leases.order.len() > 2 * leases.known.len() + 1024 {
            let LeaseTable { known, order, .. } = &mut *leases;
            order.retain(|lease| known.contains_key(lease));
        }
    }

    /// Sets `AckItem::delivered` to the remembered offsets of each ack, if there are any. Returns the leases that the
    /// acks name, possibly more than once.
    pub fn locate<'a>(&self, items: impl Iterator<Item = &'a mut AckItem>) -> SmallVec<[LeaseId; 1]> {
        let leases = self.leases.lock();
        let mut named = SmallVec::new();
        let mut last = None;
        for item in items {
            let (Reference::Id(lease), Reference::Id(partition), Some(hash)) =
                (item.lease, item.partition, item.hash)
            else {
                continue;
            };
            if last.is_none_or(|(before, _)| before != lease) {
                last = Some((lease, leases.known.get(&lease)));
                named.push(lease);
            }
            item.delivered = last.and_then(|(_, delivery)| delivery?.at(partition, hash));
        }
        named
    }

    /// Removes the entries of leases that have ended.
    pub(crate) fn forget(&self, leases: &[LeaseId]) {
        let mut known = self.leases.lock();
        leases.iter().for_each(|lease| known.forget(*lease));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::AckStatus;

    fn located(deliveries: &Deliveries, lease: u128, partition: u64, hash: u128) -> Option<DeliveredAt> {
        let mut item = AckItem {
            hash: Some(IdHash(hash)),
            partition: Reference::Id(PartitionId(partition)),
            status: AckStatus::Completed,
            lease: Reference::Id(LeaseId(lease)),
            error: None,
            evidence: None,
            delivered: None,
        };
        deliveries.locate(std::iter::once(&mut item));
        item.delivered
    }

    #[test]
    fn a_message_is_found_under_its_own_lease_and_partition_only() {
        let deliveries = Deliveries::new(10);
        deliveries.remember(LeaseHolder::default(), LeaseId(1), &[(PartitionId(1), IdHash(5), Offset(7))]);
        assert_eq!(located(&deliveries, 1, 1, 5), Some(DeliveredAt::One(Offset(7))));
        for (lease, partition, hash) in [(2, 1, 5), (1, 2, 5), (1, 1, 6)] {
            assert_eq!(located(&deliveries, lease, partition, hash), None);
        }
        deliveries.forget(&[LeaseId(1)]);
        assert_eq!(located(&deliveries, 1, 1, 5), None);
    }

    #[test]
    fn of_an_id_that_was_delivered_several_times_all_offsets_are_told() {
        let deliveries = Deliveries::new(5);
        let message = |partition, hash, offset| (PartitionId(partition), IdHash(hash), Offset(offset));
        let delivered = [message(1, 5, 7), message(1, 6, 8), message(1, 5, 9), message(2, 5, 4)];
        deliveries.remember(LeaseHolder::default(), LeaseId(1), &delivered);
        let several = DeliveredAt::Several([Offset(7), Offset(9)].into());
        assert_eq!(located(&deliveries, 1, 1, 5), Some(several));
        assert_eq!(located(&deliveries, 1, 1, 6), Some(DeliveredAt::One(Offset(8))));
        assert_eq!(located(&deliveries, 1, 2, 5), Some(DeliveredAt::One(Offset(4))));
        deliveries.remember(LeaseHolder::default(), LeaseId(2), &delivered[..2]);
        assert_eq!(located(&deliveries, 1, 1, 5), None, "each counts, also one that has the id of another");
    }

    #[test]
    fn the_oldest_go_when_there_are_too_many() {
        let deliveries = Deliveries::new(3);
        for lease in 0..5000_u128 {
            deliveries.remember(
                LeaseHolder::default(),
                LeaseId(lease),
                &[(PartitionId(1), IdHash(lease), Offset(0))],
            );
            if lease == 4997 {
                deliveries.forget(&[LeaseId(4997)]);
            }
        }
        let held: Vec<u128> =
            (0..5000).filter(|lease| located(&deliveries, *lease, 1, *lease).is_some()).collect();
        assert_eq!(held, [4996, 4998, 4999]);
        let leases = deliveries.leases.lock();
        assert!(leases.messages == 3 && leases.order.len() < 10);
    }
}
