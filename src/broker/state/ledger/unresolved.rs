//! Messages that a cursor has passed although their operation is parked and unresolved. Status, lag and queue counts report
//! them as outstanding.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::format::ledger::{Operation, Place, Settlement};
use comb_storage::types::{GroupId, Offset, OperationId, PartitionId, WallTime};

use super::places::{MessageKey, differing};
use super::rows::Row;
use crate::operation::failure_step;
use crate::operation::steps::Standing;
use crate::state::State;

/// Whether an operation is in the lane and neither completed nor terminated by an operator, or awaits its failure step there.
pub(crate) fn is_parked(operation: &Operation) -> bool {
    let Some(lane) = operation.lane else { return false };
    match operation.settlement {
        Settlement::Open | Settlement::Intended => true,
        Settlement::Acknowledged | Settlement::ByLane => false,
        Settlement::Terminal => {
            (operation.trail.decided_by.is_empty() || failure_step::is_missing(operation))
                && operation
                    .deliveries
                    .iter()
                    .rev()
                    .any(|known| (known.partition, known.place) == (lane, Place::Waiting))
        }
    }
}

/// The original messages of operations that have a lane.
#[derive(Debug, Default)]
pub(crate) struct Originals(BTreeMap<MessageKey, Row>);

impl Originals {
    /// Reindexes the entries that differ between two versions of an operation.
    #[inline(always)]
    pub(crate) fn update(&mut self, row: Row, before: Option<&Operation>, after: Option<&Operation>) {
        let [before, after] = [before, after].map(|version| version.filter(|known| known.lane.is_some()));
        if let Some(before) = before {
            for (_, known) in differing(before, after) {
                self.0.remove(&(before.group, known.partition, known.offset));
            }
        }
        if let Some(after) = after {
            self.0.extend(
                differing(after, before)
                    .map(|(_, known)| ((after.group, known.partition, known.offset), row)),
            );
        }
    }
}

/// A passed message whose operation is unresolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unresolved {
    pub(crate) offset: Offset,
    pub group: Arc<str>,
    pub operation: OperationId,
    pub state: Standing,
    /// When the operation was first delivered.
    pub(crate) since: WallTime,
}

impl State {
    /// The unresolved messages below a group's cursor, by offset.
    pub(crate) fn unresolved(
        &self,
        partition: PartitionId,
        group: GroupId,
        next: Offset,
    ) -> impl Iterator<Item = Unresolved> {
        let originals =
            self.ledger.originals.0.range((group, partition, Offset(0))..(group, partition, next));
        originals.filter_map(move |((.., offset), row)| {
            let known = self.ledger.operations.at(*row).filter(|known| is_parked(known))?;
            let group = Arc::clone(&self.groups.get(&group)?.name);
            Some(Unresolved {
                offset: *offset,
                group,
                operation: known.id,
                state: Standing::of(known),
                since: known.times.received,
            })
        })
    }
}

impl super::Ledger {
    /// Whether a group has a contract, or has passed an unresolved message.
    pub(crate) fn concerns(&self, group: GroupId) -> bool {
        let keys = (group, PartitionId(0), Offset(0))..=(group, PartitionId(u64::MAX), Offset(u64::MAX));
        self.contract(group).is_some() || self.originals.0.range(keys).next().is_some()
    }

    /// Whether an operation in memory, or a floor, refers to this cursor.
    pub(in crate::state) fn refers_to(&self, partition: PartitionId, group: GroupId) -> bool {
        let keys = (group, partition, Offset(0))..=(group, partition, Offset(u64::MAX));
        self.floors.contains_key(&(partition, group))
            || self.originals.0.range(keys.clone()).next().is_some()
            || self.places().range(keys).next().is_some()
    }
}
