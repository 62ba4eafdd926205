//! Chooses the partition with which a worker tests whether its handler fails on everything (ADR 89).

use super::{Ready, Visibility};
use crate::broker::state::State;
use crate::broker::state::policies::attempts;
use crate::types::{GroupId, PartitionId};

/// Positions refer to at most this many partitions at the end of the list.
const RANGE: usize = 8192;

/// Maximum number of partitions whose history is checked.
const CANDIDATES: usize = 256;

impl Ready {
    /// Moves the partition that is `percent` of the way through the list to its front.
    ///
    /// Bad messages come in runs, so the front of the list says little about the rest. Those that have failed rejoin at
    /// the end, so the search continues towards the front for a message that was never delivered, or else never failed.
    pub(in crate::broker::delivery) fn promote_probe(&mut self, state: &State, group: GroupId, percent: u8) {
        let Some(order) = self.lists.get(&group).map(|list| list.order()) else { return };
        let skipped = order.len().min(RANGE) * usize::from(100_u8.saturating_sub(percent)) / 100;
        let is_parked = |id: &PartitionId| state.resident(*id).is_none_or(|it| it.lane_of().is_some());
        let is_new = |id: &PartitionId| state.cursor((*id, group)).is_none_or(|it| attempts(&it) == 0);
        let mut candidates = (order.iter().rev().skip(skipped).take(CANDIDATES).map(|(_, id)| *id))
            .filter(|id| !(is_parked(id) || state.is_failing((*id, group))));
        let chosen = candidates.clone().find(is_new).or_else(|| candidates.next());
        if let (Some(chosen), Some(&(front, _))) = (chosen, order.first()) {
            self.change(group, |list, _| {
                list.set(chosen, Visibility::Never, 0);
                list.set(chosen, Visibility::Now, front.saturating_sub(1).max(1))
            });
        }
    }
}
