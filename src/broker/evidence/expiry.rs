//! What contracts require of retention: a message expires only after the ledger accounts for it.
//!
//! By default a message is kept until its operation is settled, whether it was delivered or not. With
//! `retentionOverridesEvidence`, a delivered message moves to the lane first, and undelivered ones are recorded as given up.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::Operation;
use comb_storage::format::sha256;
use comb_storage::meters::EvidenceEvent;
use comb_storage::types::{GroupId, Offset, OperationId, PartitionId};

use super::create::{Asked, new_operation};
use super::horizon::first_unpassed;
use super::keeper::EvidenceKeeper;
use super::stage::{ledger_room, stage_operation};
use super::view::record_bytes;
use crate::operation::steps;
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::journal::DELTA_BYTES;
use crate::state::{Group, Partition, Queue, State};

impl EvidenceKeeper {
    /// How far a partition may expire if the messages below `expired` are too old, and which messages to park first.
    pub(crate) fn expiry_limit(
        &self,
        cx: &Staging<'_>,
        partition: &Partition,
        queue: &Queue,
        expired: Offset,
    ) -> (Offset, Vec<(GroupId, Offset)>) {
        let (ledger, mut limit, mut parks) = (cx.state.ledger(), expired, Vec::new());
        if ledger.archives.contains(&queue.id) {
            limit = limit.min(self.backlogs.archive_needed_from(cx.state, partition, queue));
        }
        for (group, contract) in contracted_groups(cx.state, queue) {
            if let Some(open) = ledger.first_open(group.id, partition.id).filter(|open| *open < expired) {
                parks.extend(contract.retention_overrides.then_some((group.id, open)));
                limit = limit.min(open);
            }
            // Leased messages without an operation are about to be admitted.
            let undelivered = first_undelivered(cx.state, partition, group);
            let lease = cx.state.cursor((partition.id, group.id)).and_then(|cursor| cursor.lease);
            if !contract.retention_overrides
                || lease.is_some_and(|lease| lease.expires >= cx.now && lease.end >= undelivered)
            {
                limit = limit.min(undelivered);
            }
        }
        (limit.max(partition.start), parks)
    }
}

fn contracted_groups<'a>(state: &'a State, queue: &Queue) -> Vec<(&'a Group, &'a Contract)> {
    if state.ledger().contracts.is_empty() {
        return Vec::new();
    }
    let contracted = |id: &GroupId| Some((state.groups().get(id)?, &*state.ledger().current(*id)?.contract));
    let mut groups: Vec<_> = queue.groups.values().filter_map(contracted).collect();
    groups.sort_by_key(|(group, _)| group.id); // the log must not depend on hash order
    groups
}

/// The first offset that a group has neither passed nor bound to an operation.
fn first_undelivered(state: &State, partition: &Partition, group: &Group) -> Offset {
    let first = first_unpassed(state, partition, group);
    let bound = state.ledger().within(group.id, partition.id, first..partition.next);
    Offset(
        first.0
            + bound.zip(first.0..).take_while(|((offset, _), expected)| offset.0 == *expected).count() as u64,
    )
}

/// Records the undelivered messages below `start` as given up, and leaves room for the record that expires them.
pub(crate) fn record_expiry(cx: &mut Staging<'_>, partition: PartitionId, start: Offset) -> Result<(), Wait> {
    let Some(partition) = cx.state.loaded(partition) else { return Ok(()) };
    let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(()) };
    let groups = contracted_groups(cx.state, queue).into_iter();
    let given_up: Vec<_> =
        groups.filter_map(|(group, _)| expired_range(cx, partition, group, start)).collect();
    ledger_room(cx, DELTA_BYTES + given_up.iter().map(|(range, _)| record_bytes(range)).sum::<u64>())?;
    for (range, messages) in given_up {
        cx.alert(EvidenceEvent::ExpiredUndelivered, &range, messages);
        stage_operation(cx, range);
    }
    Ok(())
}

/// One terminal operation for a range of messages, whose keys are unknown, and the number of messages.
fn expired_range(
    cx: &Staging<'_>,
    partition: &Partition,
    group: &Group,
    end: Offset,
) -> Option<(Arc<Operation>, u64)> {
    let first = Some(first_undelivered(cx.state, partition, group)).filter(|first| *first < end)?;
    let fingerprint = sha256(&[format!("expired {} {} {first}", group.id, partition.id).as_bytes()]);
    let id = OperationId(u128::from_be_bytes(*fingerprint.first_chunk()?));
    let mut range = new_operation(
        cx,
        &Asked { id, queue: group.queue, group: group.id, fingerprint, conflicting: false },
    );
    let reason = format!(
        "expired_undelivered: offsets {first} to {} of partition {} expired before delivery",
        end.0 - 1,
        partition.id
    );
    steps::give_up(&mut range, &reason, "", cx.moment());
    Some((Arc::new(range), end.0 - first.0))
}
