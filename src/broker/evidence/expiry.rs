//! What contracts require of retention: a message expires only after the ledger accounts for it.
//!
//! By default a message is kept until its operation is settled, whether it was delivered or not. With
//! `retentionOverridesEvidence`, a delivered message moves to the lane first, and undelivered ones are recorded as given up.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::admit::Asked;
use super::steps;
use super::view::record_bytes;
use crate::broker::core::{Block, Core};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::broker::state::{Group, Partition, Queue};
use crate::format::contract::Contract;
use crate::format::ledger::Operation;
use crate::meters::evidence::EvidenceEvent;
use crate::types::{GroupId, Offset, OperationId, PartitionId};

impl<J: Journal> Core<J> {
    fn contracted_groups(&self, queue: &Queue) -> Vec<(&Group, &Contract)> {
        if self.state.ledger.contracts.is_empty() {
            return Vec::new();
        }
        let contracted = |id: &GroupId| {
            Some((self.state.groups.get(id)?, &*self.state.ledger.contract(*id)?.current()?.contract))
        };
        let mut groups: Vec<_> = queue.groups.values().filter_map(contracted).collect();
        groups.sort_unstable_by_key(|(group, _)| group.id); // the log must not depend on hash order
        groups
    }

    /// The first offset that a group has never passed, or a lower bound if that needs an index lookup.
    pub(super) fn first_unpassed(&self, partition: &Partition, group: &Group) -> Offset {
        let next = self.state.cursor_or_seed(partition, group).map_or(partition.start, |cursor| cursor.next);
        self.state.ledger.floors.get(&(partition.id, group.id)).map_or(next, |floor| next.max(*floor))
    }

    /// The first offset that a group has neither passed nor bound to an operation.
    fn first_undelivered(&self, partition: &Partition, group: &Group) -> Offset {
        let first = self.first_unpassed(partition, group);
        let bound = self.state.ledger.within(group.id, partition.id, first..partition.next);
        Offset(
            first.0
                + bound.zip(first.0..).take_while(|((offset, _), expected)| offset.0 == *expected).count()
                    as u64,
        )
    }

    /// How far a partition may expire if the messages below `expired` are too old, and which messages to park first.
    pub(in crate::broker) fn expiry_limit(
        &self,
        partition: &Partition,
        queue: &Queue,
        expired: Offset,
    ) -> (Offset, Vec<(GroupId, Offset)>) {
        let (ledger, mut limit, mut parks) = (&self.state.ledger, expired, Vec::new());
        if ledger.archives.contains(&queue.id) {
            limit = limit.min(self.archive_needed_from(partition, queue));
        }
        for (group, contract) in self.contracted_groups(queue) {
            if let Some(open) = ledger.first_open(group.id, partition.id).filter(|open| *open < expired) {
                parks.extend(contract.retention_overrides.then_some((group.id, open)));
                limit = limit.min(open);
            }
            // Leased messages without an operation are about to be admitted.
            let undelivered = self.first_undelivered(partition, group);
            let lease = self.state.cursors.get(&(partition.id, group.id)).and_then(|cursor| cursor.lease);
            if !contract.retention_overrides
                || lease.is_some_and(|lease| lease.expires >= self.now && lease.end >= undelivered)
            {
                limit = limit.min(undelivered);
            }
        }
        (limit.max(partition.start), parks)
    }

    /// Records the undelivered messages below `start` as given up, and leaves room for the record that expires them.
    pub(in crate::broker) fn record_expiry(
        &mut self,
        partition: PartitionId,
        start: Offset,
    ) -> Result<(), Block> {
        let Some(partition) = self.state.partitions.get(&partition) else { return Ok(()) };
        let Some(queue) = self.state.queues.get(&partition.queue) else { return Ok(()) };
        let groups = self.contracted_groups(queue).into_iter();
        let given_up: Vec<_> =
            groups.filter_map(|(group, _)| self.expired_range(partition, group, start)).collect();
        self.ledger_room(DELTA_BYTES + given_up.iter().map(|(range, _)| record_bytes(range)).sum::<u64>())?;
        for (range, messages) in given_up {
            self.alert(EvidenceEvent::ExpiredUndelivered, &range, messages);
            self.stage_operation(range);
        }
        Ok(())
    }

    /// One terminal operation for a range of messages, whose keys are unknown, and the number of messages.
    fn expired_range(
        &self,
        partition: &Partition,
        group: &Group,
        end: Offset,
    ) -> Option<(Arc<Operation>, u64)> {
        let first = Some(self.first_undelivered(partition, group)).filter(|first| *first < end)?;
        let fingerprint: [u8; 32] =
            Sha256::digest(format!("expired {} {} {first}", group.id, partition.id)).into();
        let id = OperationId(u128::from_be_bytes(*fingerprint.first_chunk()?));
        let mut range = self.new_operation(&Asked {
            id,
            queue: group.queue,
            group: group.id,
            fingerprint,
            conflicting: false,
        });
        let reason = format!(
            "expired_undelivered: offsets {first} to {} of partition {} expired before delivery",
            end.0 - 1,
            partition.id
        );
        steps::give_up(&mut range, &reason, "", self.moment());
        Some((Arc::new(range), end.0 - first.0))
    }
}
