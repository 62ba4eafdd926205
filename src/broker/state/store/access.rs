//! Reads partitions and cursors, which may be on disk.
//!
//! A miss in the maps of `State` can mean "deleted" or "on disk", so code outside `state` says what it expects:
//!
//! - `partition` and `partition_named` return the partition, its absence, or the wait that loads it.
//! - `loaded`, `loaded_named` and `cursor` are for code that cannot wait. Its task has already waited in this step, or
//!   something keeps the partition in memory (`State::can_store`). If it is on disk all the same, that is a bug, which
//!   must not pass for a deletion: the state remembers a [`MissedLoad`], `Core::step_task` fails a request that
//!   finishes in that step, and a step that tries to stage anything afterwards stops the daemon before the wrong
//!   decision is durable.
//! - `resident`, `resident_named` and `resident_cursor` are for code that is right to skip what is on disk, such as a
//!   hint, or a search for a live lease.

use std::panic::Location;

use comb_storage::format::delta::CursorState;
use comb_storage::types::{LeaseId, Offset, PartitionId};

use crate::protocol::error::MissedLoad;
use crate::protocol::step::Wait;
use crate::state::cursors::{CursorKey, LastRow};
use crate::state::{Partition, Queue, State};

impl State {
    pub(crate) fn partition(&self, id: PartitionId) -> Result<Option<&Partition>, Wait> {
        self.need([id]).map(|()| self.resident(id))
    }

    pub(crate) fn partition_named(&self, queue: &Queue, name: &str) -> Result<Option<&Partition>, Wait> {
        self.need_named([(&*queue.name, name)])?;
        Ok(self.resident_named(queue, name).and_then(|id| self.resident(id)))
    }

    #[inline]
    #[track_caller]
    pub(crate) fn loaded(&self, id: PartitionId) -> Option<&Partition> {
        self.checked(self.resident(id), || self.is_cold(id))
    }

    #[inline]
    #[track_caller]
    pub(crate) fn loaded_named(&self, queue: &Queue, name: &str) -> Option<PartitionId> {
        self.checked(self.resident_named(queue, name), || !self.knows_name(queue, name))
    }

    #[inline]
    #[track_caller]
    pub(crate) fn cursor(&self, key: CursorKey) -> Option<CursorState> {
        self.checked(self.resident_cursor(key), || self.is_cold(key.0))
    }

    /// Whether a cursor of a partition in memory has a lease, live or expired.
    #[inline]
    pub(crate) fn has_lease(&self, key: CursorKey) -> bool {
        self.cursors.has_lease(key)
    }

    /// The offset of a cursor of a partition in memory, if it has no lease or other state.
    #[inline]
    pub(crate) fn idle_offset(&self, key: CursorKey, last: &LastRow) -> Option<Offset> {
        self.cursors.idle_offset(key, last)
    }

    #[inline]
    pub(crate) fn resident(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.get(&id)
    }

    pub(crate) fn residents(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values()
    }

    pub(crate) fn resident_count(&self) -> usize {
        self.partitions.len()
    }

    #[inline]
    pub(crate) fn resident_named(&self, queue: &Queue, name: &str) -> Option<PartitionId> {
        queue.partitions.find(name, |id| self.resident(id))
    }

    #[inline]
    pub(crate) fn resident_cursor(&self, key: CursorKey) -> Option<CursorState> {
        self.cursors.get(&key)
    }

    /// The cursors of a lease, which can have expired. `None` if no cursor has it.
    #[inline]
    pub(crate) fn leased_cursors(&self, lease: LeaseId) -> Option<&[CursorKey]> {
        self.leases.get(&lease)
    }

    pub(crate) fn all_leased_cursors(&self) -> impl Iterator<Item = &CursorKey> {
        self.leases.iter().flat_map(|(_, cursors)| cursors)
    }

    #[inline]
    #[track_caller]
    fn checked<T>(&self, found: Option<T>, may_be_on_disk: impl FnOnce() -> bool) -> Option<T> {
        if found.is_none() && may_be_on_disk() {
            let _ = self.store.missed_load.set(MissedLoad(Location::caller()));
        }
        found
    }

    /// Panics if this step has missed a load. `Staging::writer` calls it before anything is staged.
    #[inline]
    pub(crate) fn assert_loads(&self) {
        if let Some(missed) = self.store.missed_load.get() {
            unreachable!("invariant violated: {missed}");
        }
    }
}

#[cfg(test)]
impl State {
    /// Lists a partition as stored in a table, whose files do not exist.
    pub(crate) fn pretend_stored(&mut self, id: PartitionId) {
        use comb_storage::engine::Table;
        use comb_storage::engine::tables::Directory;

        let directory = Directory::new(
            &comb_storage::io::OsFs::buffered(),
            &comb_storage::engine::Layout::new("".as_ref()),
        );
        let table =
            Table::new(&directory, comb_storage::format::table::TableFile { number: 1, bytes: 0, rows: 1 });
        let mut open = super::OpenTable { table, live: Default::default(), filter: None };
        open.live.insert(id);
        self.store.tables.push(open);
        self.store.queues.insert(comb_storage::types::QueueId(u64::MAX), Default::default());
    }
}
