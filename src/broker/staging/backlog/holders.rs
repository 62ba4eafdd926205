//! Which consumer groups hold a queue's backlog.
//!
//! A partition's backlog is charged to all groups at its lowest position. Partitions with the same slowest groups share one
//! entry, so a rejection names the group without visiting partitions.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use smallvec::SmallVec;

use super::Size;
use super::window::Window;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::{Queue, State};
use crate::types::{Offset, PartitionId};

/// Maximum sets of groups that a rejection adds up.
const SETS_MAX: usize = 1024;

/// The groups at the lowest position of a partition, in ascending order.
pub(super) type Slowest = Arc<[Consumer]>;

#[derive(Debug, Default)]
pub(super) struct Holders(BTreeMap<Slowest, Size>);

impl Holders {
    /// Charges a partition's window to its slowest groups.
    pub(super) fn add(&mut self, state: &State, queue: &Queue, id: PartitionId, window: &mut Window) {
        let Some(partition) = state.loaded(id) else { return };
        let start = Offset(window.end().0 - window.size().messages);
        let is_slowest = |consumer: &Consumer| {
            state.position(partition, *consumer).is_ok_and(|cursor| cursor.next <= start)
        };
        let mut groups: SmallVec<[Consumer; 4]> = state.consumers(queue).filter(is_slowest).collect();
        groups.sort_unstable();
        let known = self.0.get_key_value(groups.as_slice()).map(|(known, _)| Arc::clone(known));
        let slowest = known.unwrap_or_else(|| groups.as_slice().into());
        let size = self.0.entry(Arc::clone(&slowest)).or_default();
        *size = *size + window.size();
        window.slowest = Some(slowest);
    }

    /// Undoes `add`, before the window changes.
    pub(super) fn remove(&mut self, window: &mut Window) {
        let Some(slowest) = window.slowest.take() else { return };
        if let Some(size) = self.0.get_mut(&slowest) {
            *size = *size - window.size();
            if size.messages == 0 {
                self.0.remove(&slowest);
            }
        }
    }

    /// The name of the group with the largest charge, in addition to `held`; the first name among equals.
    pub(super) fn largest(
        &self,
        state: &State,
        mut held: BTreeMap<Consumer, u64>,
        amount: impl Fn(Size) -> u64,
    ) -> Option<Arc<str>> {
        for (groups, size) in self.0.iter().take(SETS_MAX) {
            groups.iter().for_each(|group| *held.entry(*group).or_default() += amount(*size));
        }
        let named =
            held.into_iter().filter_map(|(group, held)| Some((Reverse(held), state.describe(group)?.0)));
        named.min().map(|(_, name)| name)
    }
}
