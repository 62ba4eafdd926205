//! Keeps deduplication and repeated acks working after a partition is removed (`docs/adr/0053`).
//!
//! The index finds a transaction id by partition id, and outlives the partition. Tombstones lead from a partition's name
//! to its former ids, and replace its cursors. They are index entries themselves, so they need no table in memory.

use comb_storage::engine::Machine;
use comb_storage::format::attribute::{Key, Owner, Predecessors, Tombstone, TombstonesUntil};
use comb_storage::format::run::{BARE_BYTES, Packing, RUN_HEADER_BYTES, RunForm, RunHeader, put_bare};
use comb_storage::index::{IdHit, IdQuery, Lookup};
use comb_storage::types::{IdHash, LogTime, Offset, PartitionId, QueueId};

use super::Staging;
use crate::state::journal::DELTA_BYTES;
use crate::state::{Partition, Queue, State};

/// Maximum predecessors of a partition within the deduplication window. A push searches each of them, so a name that
/// is reused more often keeps its partition.
pub(crate) const PREDECESSORS_MAX: usize = 8;

/// Maximum tombstones per run. A run's offsets start at its unique wall time multiplied by this.
const TOMBSTONES_PER_RUN: usize = 256;

/// `TombstonesUntil` is extended by this much more than needed, so that it is seldom written.
const SLACK_SECONDS: u64 = 60;

/// Tombstones that are staged together with the removal of their partitions.
#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    entries: Vec<Tombstone>,
    /// The longest id horizon of their queues.
    horizon_seconds: u64,
}

impl Tombstones {
    /// Adds those of a partition whose ids are still needed.
    pub(crate) fn add(&mut self, state: &State, queue: &Queue, partition: &Partition, now: LogTime) {
        let window = u64::from(queue.options.dedup_window_seconds);
        if window > 0 && partition.last_logged >= now.minus_seconds(window) {
            let key = Tombstone::name_key(state.log(), queue.id, &partition.name);
            self.entries.push(Tombstone { key, value: (partition.id.0, partition.last_logged.0) });
        }
        let cursors = queue.groups.iter().filter_map(|(name, group)| {
            let settled = state.cursor((partition.id, *group))?.settled;
            let key = Tombstone::cursor_key(state.log(), partition.id, name);
            Some(Tombstone { key, value: (queue.id.0, Tombstone::lease_digest(settled)) })
        });
        self.entries.extend(cursors);
        self.horizon_seconds = self.horizon_seconds.max(queue.options.id_horizon_seconds());
    }

    /// The bytes of runs and of records that staging them takes.
    pub(crate) fn cost(&self) -> (u64, u64) {
        let runs = self.entries.len().div_ceil(TOMBSTONES_PER_RUN);
        let run_bytes = runs * RUN_HEADER_BYTES + self.entries.len() * BARE_BYTES;
        (run_bytes as u64, if runs == 0 { 0 } else { DELTA_BYTES })
    }
}

impl Staging<'_> {
    /// Tombstones and the ids of removed partitions are needed if they were logged at or after this time.
    pub(crate) fn tombstones_since(&self) -> Option<LogTime> {
        let mut horizons = self.state.attributes().of::<TombstonesUntil>(Owner::Log);
        let (longest, _) = horizons.rfind(|(_, until)| until.0 >= self.now)?;
        Some(self.now.minus_seconds(longest.id as u64))
    }

    /// The caller has checked that their `cost` fits.
    pub(crate) fn stage_tombstones(&mut self, mut tombstones: Tombstones) {
        if tombstones.entries.is_empty() {
            return;
        }
        self.extend_horizon(tombstones.horizon_seconds);
        tombstones.entries.sort_by_key(|tombstone| tombstone.key.0); // independent of hash order
        for entries in tombstones.entries.chunks(TOMBSTONES_PER_RUN) {
            let ids: Vec<_> = entries.iter().map(|tombstone| tombstone.entry()).collect();
            let mut body = Vec::with_capacity(ids.len() * BARE_BYTES);
            ids.iter().for_each(|(key, value)| put_bare(*key, *value, &mut body));
            let created = self.stamp();
            let run = RunHeader {
                form: RunForm::Bare,
                packing: Packing::NONE,
                partition: Tombstone::PARTITION,
                base: Offset(created.0.wrapping_mul(TOMBSTONES_PER_RUN as u64)),
                count: ids.len() as u32,
                bytes: body.len() as u32,
                created,
                logged: self.now,
            };
            let place = self.writer().stage_run(&run, &[&body]);
            if let Err(error) = self.state.apply_run(&run, &ids, place) {
                unreachable!("invariant violated: {error}: {run:?}");
            }
        }
    }

    fn extend_horizon(&mut self, seconds: u64) {
        let (key, needed) = (Key::new(Owner::Log, seconds.into()), self.now.plus_seconds(seconds));
        if self.state.attributes().get::<TombstonesUntil>(key).is_some_and(|until| until.0 >= needed) {
            return;
        }
        self.set_attribute(key, TombstonesUntil(needed.plus_seconds(SLACK_SECONDS)));
        let ended =
            self.state.attributes().of::<TombstonesUntil>(Owner::Log).find(|(_, until)| until.0 < self.now);
        if let Some(key) = ended.map(|(key, _)| key) {
            self.remove_attribute::<TombstonesUntil>(key);
        }
    }

    /// The removed partitions with this name whose ids are in the queue's deduplication window. `partition` has the name
    /// now. If this adds lookups to `asked`, the result is incomplete.
    pub(crate) fn predecessors(
        &self,
        queue: &Queue,
        name: &str,
        partition: Option<PartitionId>,
        asked: &mut Vec<Lookup>,
    ) -> Predecessors {
        let window = u64::from(queue.options.dedup_window_seconds);
        let since = self.now.minus_seconds(window);
        let mut found = match partition {
            _ if window == 0 => return Predecessors::default(),
            Some(id) => match self.state.attributes().get::<Predecessors>(Owner::Partition(id)) {
                Some(stored) => stored.clone(),
                None => return Predecessors::default(),
            },
            None if self.tombstones_since().is_none() => return Predecessors::default(),
            None => {
                let newest = IdQuery::newest(
                    Tombstone::PARTITION,
                    Tombstone::name_key(self.state.log(), queue.id, name),
                );
                let hits =
                    self.query_ids(&IdQuery { since, limit: PREDECESSORS_MAX, ..newest }, |_| false, asked);
                let values = hits.iter().map(|hit| Tombstone::value_of(hit.id));
                Predecessors(values.map(|(id, pushed)| (PartitionId(id), LogTime(pushed))).collect())
            }
        };
        found.0.retain(|(_, pushed)| *pushed >= since);
        found
    }

    /// A message with this id that was appended at or after `since` to the partition with this name or to a predecessor.
    /// Call `State::need_named` first. If this adds lookups to `asked`, the result is incomplete.
    pub(crate) fn find_named(
        &self,
        (queue, name): (&Queue, &str),
        hash: IdHash,
        since: LogTime,
        asked: &mut Vec<Lookup>,
    ) -> Option<(PartitionId, IdHit)> {
        let current = self.state.loaded_named(queue, name);
        let removed = self.predecessors(queue, name, current, asked);
        let is_recent =
            |id: &PartitionId| self.state.loaded(*id).is_some_and(|known| known.last_logged >= since);
        let mut partitions = current.filter(is_recent).into_iter().chain(removed.since(since));
        partitions.find_map(|id| Some((id, self.find_in_any(std::iter::once(id), hash, since, asked)?)))
    }

    /// The queue of a removed partition, and the `lease_digest` of the last batch that a group completed in it.
    pub(crate) fn removed_cursor(
        &self,
        partition: PartitionId,
        group: &str,
        asked: &mut Vec<Lookup>,
    ) -> Option<(QueueId, u64)> {
        let (since, key) =
            (self.tombstones_since()?, Tombstone::cursor_key(self.state.log(), partition, group));
        let hit = self.find_in_any([Tombstone::PARTITION].into_iter(), key, since, asked)?;
        let (queue, lease) = Tombstone::value_of(hit.id);
        Some((QueueId(queue), lease))
    }
}
