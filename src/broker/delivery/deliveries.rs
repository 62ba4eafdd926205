//! Where the messages of leases stand, by transaction id.
//!
//! Purpose: an acknowledgement names transaction ids. Where their messages stand is known from the delivery, so that neither the
//! storage thread nor an index file has to be asked. What is not remembered is looked up.
//!
//! Invariants:
//! - It only hints: storage believes an offset within the span of the very lease that it was remembered for.
//! - Of an id that a delivery has several times all offsets are told: which of them is meant depends on the cursor.
//! - No more messages than the limit; the oldest deliveries go first.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use hashbrown::hash_table::{Entry, HashTable};
use hashbrown::{HashMap, HashSet};

use crate::auth::Identity;
use crate::broker::protocol::{AckItem, DeliveredAt, Reference};
use crate::sync::Mutex;
use crate::types::{IdHash, LeaseId, Offset, PartitionId};

/// A message that was delivered: its partition, the hash of its transaction id, its offset.
pub type Delivered = (PartitionId, IdHash, Offset);

/// The memory of a process.
#[derive(Debug)]
pub struct Deliveries {
    /// Most messages.
    limit: usize,
    /// A panic elsewhere leaves the tables valid: they only hint.
    leases: Mutex<LeaseTable>,
}

/// The worker that took a lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseHolder {
    pub(crate) identity: Option<Arc<Identity>>,
    pub(crate) address: Option<SocketAddr>,
    /// The `pollId` of its request.
    pub(crate) poll: Option<u128>,
}

/// What was delivered under one lease.
#[derive(Debug)]
struct LeaseOffsets {
    /// The first message of each partition and id.
    first: HashTable<Delivered>,
    /// All offsets of those that are there several times, ascending.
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
        let repeated = repeated.into_iter().map(|(id, offsets)| (id, offsets.into())).collect();
        LeaseOffsets { first, repeated, messages: delivered.len(), holder }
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
    /// Leases in the order in which they came; some may be gone.
    order: VecDeque<LeaseId>,
    messages: usize,
}

/// Hashes are well mixed; a partition only tells equal ids apart.
fn table_hash((partition, hash, _): &Delivered) -> u64 {
    (hash.0 as u64) ^ partition.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

impl LeaseTable {
    fn forget(&mut self, lease: LeaseId) {
        self.messages -= self.known.remove(&lease).map_or(0, |delivery| delivery.messages);
    }
}

impl Deliveries {
    /// Nothing yet, and never more than so many messages.
    #[must_use]
    pub fn new(limit: u32) -> Deliveries {
        Deliveries { limit: limit as usize, leases: Mutex::default() }
    }

    /// Remembers what was delivered under a lease, before its answer leaves.
    pub fn remember(&self, lease: LeaseId, delivered: &[Delivered]) {
        self.remember_for(LeaseHolder::default(), lease, delivered);
    }

    pub(crate) fn holder(&self, lease: LeaseId) -> LeaseHolder {
        self.leases.lock().known.get(&lease).map(|delivery| delivery.holder.clone()).unwrap_or_default()
    }

    /// It visits every lease, because a worker asks only when it abandons its polls.
    pub(crate) fn leases_of_poll(&self, poll: u128) -> Vec<LeaseId> {
        let leases = self.leases.lock();
        let own = leases.known.iter().filter(|(_, delivery)| delivery.holder.poll == Some(poll));
        own.map(|(lease, _)| *lease).collect()
    }

    /// Like `remember`, with the worker.
    pub(crate) fn remember_for(&self, holder: LeaseHolder, lease: LeaseId, delivered: &[Delivered]) {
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
        // One lease that is held for long must not keep the names of all that came after it.
        if leases.order.len() > 2 * leases.known.len() + 1024 {
            let LeaseTable { known, order, .. } = &mut *leases;
            order.retain(|lease| known.contains_key(lease));
        }
    }

    /// Says of each acknowledgement where the messages with its id stand, if that is remembered. The leases that they name.
    pub fn locate<'a>(&self, items: impl Iterator<Item = &'a mut AckItem>) -> HashSet<LeaseId> {
        let leases = self.leases.lock();
        let mut named = HashSet::new();
        let mut last = None;
        for item in items {
            let (Reference::Id(lease), Reference::Id(partition), Some(hash)) =
                (item.lease, item.partition, item.hash)
            else {
                continue;
            };
            if last.is_none_or(|(before, _)| before != lease) {
                last = Some((lease, leases.known.get(&lease)));
                named.insert(lease);
            }
            item.delivered = last.and_then(|(_, delivery)| delivery?.at(partition, hash));
        }
        named
    }

    /// Forgets leases that are over.
    pub fn forget(&self, leases: HashSet<LeaseId>) {
        let mut known = self.leases.lock();
        leases.into_iter().for_each(|lease| known.forget(lease));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::protocol::AckStatus;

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
        deliveries.remember(LeaseId(1), &[(PartitionId(1), IdHash(5), Offset(7))]);
        assert_eq!(located(&deliveries, 1, 1, 5), Some(DeliveredAt::One(Offset(7))));
        for (lease, partition, hash) in [(2, 1, 5), (1, 2, 5), (1, 1, 6)] {
            assert_eq!(located(&deliveries, lease, partition, hash), None);
        }
        deliveries.forget(HashSet::from([LeaseId(1)]));
        assert_eq!(located(&deliveries, 1, 1, 5), None);
    }

    #[test]
    fn of_an_id_that_was_delivered_several_times_all_offsets_are_told() {
        let deliveries = Deliveries::new(5);
        let message = |partition, hash, offset| (PartitionId(partition), IdHash(hash), Offset(offset));
        let delivered = [message(1, 5, 7), message(1, 6, 8), message(1, 5, 9), message(2, 5, 4)];
        deliveries.remember(LeaseId(1), &delivered);
        let several = DeliveredAt::Several([Offset(7), Offset(9)].into());
        assert_eq!(located(&deliveries, 1, 1, 5), Some(several));
        assert_eq!(located(&deliveries, 1, 1, 6), Some(DeliveredAt::One(Offset(8))));
        assert_eq!(located(&deliveries, 1, 2, 5), Some(DeliveredAt::One(Offset(4))));
        deliveries.remember(LeaseId(2), &delivered[..2]);
        assert_eq!(located(&deliveries, 1, 1, 5), None, "each counts, also one that has the id of another");
    }

    #[test]
    fn the_oldest_go_when_there_are_too_many() {
        let deliveries = Deliveries::new(3);
        for lease in 0..5000_u128 {
            deliveries.remember(LeaseId(lease), &[(PartitionId(1), IdHash(lease), Offset(0))]);
            if lease == 4997 {
                deliveries.forget(HashSet::from([LeaseId(4997)]));
            }
        }
        let held: Vec<u128> =
            (0..5000).filter(|lease| located(&deliveries, *lease, 1, *lease).is_some()).collect();
        assert_eq!(held, [4996, 4998, 4999]);
        let leases = deliveries.leases.lock();
        assert!(leases.messages == 3 && leases.order.len() < 10);
    }
}
