//! Which consumer groups hold a queue's backlog.
//!
//! Each group is charged its lag, as in the summary of the stored partitions, so the sum does not depend on where a partition
//! is. Partitions with the same slowest groups share one entry, and only a group in the middle of a window needs its own.
//! A rejection therefore names the group without visiting partitions.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::index::Lookup;
use comb_storage::types::PartitionId;
use smallvec::SmallVec;

use super::Size;
use super::window::Window;
use crate::state::consumers::Consumer;
use crate::state::{Queue, State};

/// Maximum sets of groups that a rejection adds up.
const SETS_MAX: usize = 1024;

/// The groups at the lowest position of a partition, in ascending order.
pub(super) type Slowest = Arc<[Consumer]>;

#[derive(Debug, Default)]
pub(super) struct Holders {
    slowest: BTreeMap<Slowest, Size>,
    /// The lag of each group in the partitions where another one is slower.
    ahead: BTreeMap<Consumer, Size>,
}

fn release<K: Ord>(charges: &mut BTreeMap<K, Size>, key: &K, amount: Size) {
    if let Some(size) = charges.get_mut(key) {
        *size = *size - amount;
        if size.messages == 0 {
            charges.remove(key);
        }
    }
}

impl Holders {
    /// Charges each group the part of a partition's window that it still needs.
    pub(super) fn add(&mut self, state: &State, queue: &Queue, id: PartitionId, window: &mut Window) {
        let Some(partition) = state.loaded(id) else { return };
        let (mut groups, mut ahead) = (SmallVec::<[Consumer; 4]>::new(), Vec::new());
        for consumer in state.consumers(queue) {
            let next = match state.position(partition, consumer) {
                Ok(cursor) => cursor.next.0,
                // A push does not wait for an index file only to name a group, so this position is estimated.
                Err(Lookup::Created { end, .. }) => end.0.min(partition.next.0 - 1),
                Err(Lookup::Runs { from, .. }) => from.0,
                Err(_) => continue,
            };
            let lag = window.end().0.saturating_sub(next);
            if lag >= window.size().messages {
                groups.push(consumer);
            } else if lag > 0 {
                let size = self.ahead.entry(consumer).or_default();
                *size = *size + window.size().part(lag);
                ahead.push((consumer, lag));
            }
        }
        window.ahead = ahead.into();
        groups.sort();
        let known = self.slowest.get_key_value(groups.as_slice()).map(|(known, _)| Arc::clone(known));
        let slowest = known.unwrap_or_else(|| groups.as_slice().into());
        let size = self.slowest.entry(Arc::clone(&slowest)).or_default();
        *size = *size + window.size();
        window.slowest = Some(slowest);
    }

    /// Undoes `add`, before the window changes.
    pub(super) fn remove(&mut self, window: &mut Window) {
        let Some(slowest) = window.slowest.take() else { return };
        release(&mut self.slowest, &slowest, window.size());
        for (consumer, lag) in std::mem::take(&mut window.ahead) {
            release(&mut self.ahead, &consumer, window.size().part(lag));
        }
    }

    /// The name of the group with the largest charge, in addition to `held`; the first name among equals.
    pub(super) fn largest(
        &self,
        state: &State,
        mut held: BTreeMap<Consumer, u64>,
        amount: impl Fn(Size) -> u64,
    ) -> Option<Arc<str>> {
        for (groups, size) in self.slowest.iter().take(SETS_MAX) {
            groups.iter().for_each(|group| *held.entry(*group).or_default() += amount(*size));
        }
        self.ahead.iter().for_each(|(group, size)| *held.entry(*group).or_default() += amount(*size));
        let named =
            held.into_iter().filter_map(|(group, held)| Some((Reverse(held), state.describe(group)?.0)));
        named.min().map(|(_, name)| name)
    }
}
