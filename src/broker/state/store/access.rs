//! Reads partitions and cursors, which may be on disk.
//!
//! A miss in the maps of `State` can mean "deleted" or "on disk", so code outside `state` says what it expects:
//!
//! - `partition` and `partition_named` return the partition, its absence, or the wait that loads it.
//! - `loaded`, `loaded_named` and `cursor` are for code that cannot wait. Its task has already waited in this step, or
//!   something keeps the partition in memory (`State::can_store`). If it is on disk all the same, the simulator fails
//!   and names the caller.
//! - `resident`, `resident_named` and `resident_cursor` are for code that is right to skip what is on disk, such as a
//!   hint, or a search for a live lease.

use std::panic::Location;

use crate::broker::protocol::step::Wait;
use crate::broker::state::cursors::CursorKey;
use crate::broker::state::{Partition, Queue, State};
use crate::format::delta::CursorState;
use crate::types::PartitionId;

impl State {
    pub(in crate::broker) fn partition(&self, id: PartitionId) -> Result<Option<&Partition>, Wait> {
        self.need([id]).map(|()| self.resident(id))
    }

    pub(in crate::broker) fn partition_named(
        &self,
        queue: &Queue,
        name: &str,
    ) -> Result<Option<&Partition>, Wait> {
        self.need_named([(&*queue.name, name)])?;
        Ok(self.resident_named(queue, name).and_then(|id| self.resident(id)))
    }

    #[inline]
    #[cfg_attr(feature = "sim", track_caller)]
    pub(in crate::broker) fn loaded(&self, id: PartitionId) -> Option<&Partition> {
        self.checked(self.resident(id), || self.is_cold(id))
    }

    #[inline]
    #[cfg_attr(feature = "sim", track_caller)]
    pub(in crate::broker) fn loaded_named(&self, queue: &Queue, name: &str) -> Option<PartitionId> {
        self.checked(self.resident_named(queue, name), || !self.knows_name(queue, name))
    }

    #[inline]
    #[cfg_attr(feature = "sim", track_caller)]
    pub(in crate::broker) fn cursor(&self, key: CursorKey) -> Option<CursorState> {
        self.checked(self.resident_cursor(key), || self.is_cold(key.0))
    }

    #[inline]
    pub(in crate::broker) fn resident(&self, id: PartitionId) -> Option<&Partition> {
        self.sharded.get(&self.partitions, id)
    }

    #[inline]
    pub(in crate::broker) fn resident_named(&self, queue: &Queue, name: &str) -> Option<PartitionId> {
        queue.partitions.find(name, |id| self.resident(id))
    }

    #[inline]
    pub(in crate::broker) fn resident_cursor(&self, key: CursorKey) -> Option<CursorState> {
        self.cursors.get(&key)
    }

    #[inline]
    #[cfg_attr(feature = "sim", track_caller)]
    fn checked<T>(&self, found: Option<T>, may_be_on_disk: impl FnOnce() -> bool) -> Option<T> {
        if cfg!(feature = "sim") && found.is_none() && may_be_on_disk() {
            let _ = self.store.missed_load.set(Location::caller());
        }
        found
    }
}
