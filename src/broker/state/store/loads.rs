//! Asks for cold partitions, and takes them in when they have been read.
//!
//! A task returns the [`Wait`] that a `need` method gives it, and the scheduler pins and loads what that names.
//! Background work has no task to suspend: it passes the wait to `Store::prefetch`, and asks again after the load.
//!
//! Invariant: a partition is not evicted while its id or the hash of its name is pinned. So a task gets further with
//! every load, and a name that was found absent cannot be created and evicted unnoticed.
//!
//! [`PartitionWalk`] visits a set of partitions over several steps, and loads the cold ones in batches.

use std::sync::Arc;

use comb_storage::engine::{Impossible, TableHits, TableQuery};
use comb_storage::format::table::{IdSet, is_letter};
use comb_storage::types::{LogTime, PartitionId};
use hashbrown::{HashMap, HashSet};

use super::{BATCH, RETRY_US, Store};
use crate::protocol::step::{Wait, Wanted};
use crate::state::names::NAMES_TOGETHER;
use crate::state::{Partition, Queue, State};

/// What a batch could not read.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    ids: HashMap<PartitionId, String>,
    names: HashMap<u64, String>,
}

impl Failures {
    /// Why a part of the batch failed, if it did.
    pub(crate) fn of(&self, wanted: &Wanted) -> Option<&String> {
        let mut needed = wanted.ids.iter().chain(wanted.walked.first()).filter(|_| !wanted.is_optional);
        needed
            .find_map(|id| self.ids.get(id))
            .or_else(|| wanted.names.iter().find_map(|hash| self.names.get(hash)))
    }
}

#[derive(Debug, Default)]
pub(super) struct Loads {
    /// Partitions to load without waiting for them.
    prefetched: Wanted,
    pinned_ids: HashMap<PartitionId, u32>,
    /// With whether every partition that has the hash is in memory.
    pinned_names: HashMap<u64, (u32, bool)>,
    pub(super) unreadable: IdSet,
    pub(super) retry: Option<LogTime>,
    /// A batch is being read or waits for its turn.
    is_busy: bool,
    /// No partition may be added to memory until some have been stored.
    is_congested: bool,
    pub(super) loaded: u64,
    pub(super) blocking: u64,
}

impl Store {
    /// Has the rows of a wait loaded without pinning them. It is ignored while many are queued.
    pub(crate) fn prefetch(&mut self, wait: Wait) {
        if let Wait::Tables(wanted) = wait
            && self.loads.prefetched.len() < 8 * super::BATCH
        {
            // A name is known to be absent only if it was pinned during the whole read.
            self.loads.prefetched.add(&Wanted { names: Vec::new(), ..*wanted });
        }
    }

    pub(crate) fn prefetched(&mut self) -> &mut Wanted {
        &mut self.loads.prefetched
    }

    pub(crate) fn set_loading(&mut self, is_busy: bool, is_congested: bool) {
        (self.loads.is_busy, self.loads.is_congested) = (is_busy, is_congested);
    }

    /// Makes every request that would create a partition wait, as if too many partitions were in memory.
    #[cfg(test)]
    pub(crate) fn congest(&mut self) {
        self.queues.entry(comb_storage::types::QueueId(0)).or_default();
        self.set_loading(false, true);
    }

    /// Whether the end of a load will cause another step. Background work that waits for a partition is not due until then.
    pub(crate) fn is_loading(&self) -> bool {
        self.loads.is_busy
    }

    /// Whether a load of the partition has just failed.
    pub(crate) fn is_unreadable(&self, id: PartitionId) -> bool {
        self.loads.unreadable.contains(id)
    }

    pub(crate) fn pin(&mut self, wanted: &Wanted) {
        wanted.all_ids().for_each(|id| *self.loads.pinned_ids.entry(id).or_default() += 1);
        wanted.names.iter().for_each(|hash| self.loads.pinned_names.entry(*hash).or_default().0 += 1);
    }

    pub(crate) fn unpin(&mut self, wanted: &Wanted) {
        for id in wanted.all_ids() {
            self.loads.pinned_ids.entry(id).and_replace_entry_with(|_, pins| (pins > 1).then(|| pins - 1));
        }
        for hash in &wanted.names {
            self.loads
                .pinned_names
                .entry(*hash)
                .and_replace_entry_with(|_, (pins, is_known)| (pins > 1).then(|| (pins - 1, is_known)));
        }
    }

    pub(super) fn is_pinned(&self, partition: &Partition) -> bool {
        self.has_pin(partition.id, || self.name_hash(partition.queue, &partition.name))
    }

    pub(super) fn has_pin(&self, id: PartitionId, hash: impl FnOnce() -> u64) -> bool {
        let names = &self.loads.pinned_names;
        self.loads.pinned_ids.contains_key(&id) || (!names.is_empty() && names.contains_key(&hash()))
    }

    /// Recovery is over, and its loads do not count.
    pub(crate) fn reset_counters(&mut self) {
        (self.loads.loaded, self.loads.blocking, self.letters.loaded) = (0, 0, 0);
    }
}

impl State {
    /// Whether the partition or dead letter of a row is in memory.
    #[inline]
    fn is_resident(&self, id: PartitionId) -> bool {
        if is_letter(id) { self.store.letters.is_cached(id) } else { self.resident(id).is_some() }
    }

    /// Whether a partition exists but is not in memory.
    #[inline]
    pub(crate) fn is_cold(&self, id: PartitionId) -> bool {
        self.store.is_used() && !self.is_resident(id) && self.store.table_of(id).is_some()
    }

    /// Suspends the task until these partitions are in memory. Call it in every step, before anything is staged.
    #[inline]
    pub(crate) fn need(&self, ids: impl IntoIterator<Item = PartitionId>) -> Result<(), Wait> {
        if !self.store.is_used() {
            return Ok(());
        }
        let ids: Vec<_> = ids.into_iter().filter(|id| self.is_cold(*id)).collect();
        if ids.is_empty() { Ok(()) } else { Err(Wait::Tables(Box::new(Wanted { ids, ..Wanted::default() }))) }
    }

    /// Has those of the partitions that are cold loaded, without waiting for them.
    pub(crate) fn prefetch(&mut self, ids: impl IntoIterator<Item = PartitionId>) {
        self.need(ids).unwrap_or_else(|wait| self.store.prefetch(wait));
    }

    /// Like `need`, for a follower, which also waits while changed partitions pile up.
    pub(crate) fn need_all(&self, ids: impl IntoIterator<Item = PartitionId>) -> Result<(), Wait> {
        self.need(ids)?;
        if self.store.loads.is_congested { Err(Wait::Tables(Box::default())) } else { Ok(()) }
    }

    /// Like `need` for the first partition of a walk. Some of the following ones are loaded with it.
    pub(crate) fn need_next(&self, mut ids: impl Iterator<Item = PartitionId>) -> Result<(), Wait> {
        let Some(first) = ids.next().filter(|id| self.is_cold(*id)) else { return Ok(()) };
        let following = ids.take(self.store.batch() - 1).filter(|id| !self.is_resident(*id));
        Err(Wait::Tables(Box::new(Wanted {
            walked: [first].into_iter().chain(following).collect(),
            ..Wanted::default()
        })))
    }

    /// The hash of a name that is not in memory, if a cold partition may have it.
    fn undecided(&self, queue: &Queue, name: &str) -> Option<u64> {
        let hash = queue.partitions.has_cold().then(|| self.store.name_hash(queue.id, name))?;
        self.undecided_hash(hash)
    }

    pub(super) fn undecided_hash(&self, hash: u64) -> Option<u64> {
        let is_known = self.store.loads.pinned_names.get(&hash).is_some_and(|(_, is_known)| *is_known);
        let filters = self.store.tables.iter().map(|open| open.filter.as_ref());
        // Without an early exit, the cache misses overlap.
        (!is_known && filters.fold(false, |may, filter| may | filter.is_none_or(|it| it.may_hold(hash))))
            .then_some(hash)
    }

    /// Whether memory alone tells which partition has a name.
    pub(crate) fn knows_name(&self, queue: &Queue, name: &str) -> bool {
        self.undecided(queue, name).is_none() || self.resident_named(queue, name).is_some()
    }

    /// Like `need`, by the names of queues and partitions. Afterwards, a name that is not in memory does not exist.
    #[inline]
    pub(crate) fn need_named<'a>(
        &self,
        names: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), Wait> {
        if !self.store.is_used() {
            return Ok(());
        }
        let (mut wanted, mut has_new) = (Wanted::default(), false);
        let names: Vec<_> = names.into_iter().collect();
        for names in
            names.chunk_by(|one, other| one.0 == other.0).flat_map(|names| names.chunks(NAMES_TOGETHER))
        {
            let Some(queue) = names.first().and_then(|(queue, _)| self.queue_named(queue)) else { continue };
            let candidates = queue.partitions.candidates(self, names.iter().map(|(_, name)| *name));
            for ((_, name), candidate) in names.iter().zip(candidates) {
                if candidate.is_none_or(|it| it.name != *name && self.resident_named(queue, name).is_none()) {
                    wanted.names.extend(self.undecided(queue, name));
                    has_new = true;
                }
            }
        }
        if wanted.len() > 0 || (has_new && self.store.loads.is_congested) {
            Err(Wait::Tables(Box::new(wanted)))
        } else {
            Ok(())
        }
    }

    /// The reads for a batch without duplicates, whose names are pinned.
    pub(crate) fn queries(&self, wanted: &Wanted) -> Vec<TableQuery> {
        let queries = self.store.tables.iter().map(|open| {
            let names = wanted
                .names
                .iter()
                .filter(|hash| open.filter.as_ref().is_none_or(|filter| filter.may_hold(**hash)));
            TableQuery {
                table: Arc::clone(&open.table),
                ids: Vec::new(),
                names: names.copied().collect(),
                is_filtered: open.filter.is_some(),
            }
        });
        let (mut queries, mut last): (Vec<_>, _) = (queries.collect(), None);
        for id in wanted.all_ids().filter(|id| !self.is_resident(*id)) {
            let is_same = last
                .and_then(|at: usize| self.store.tables.get(at))
                .is_some_and(|open| open.live.contains(id));
            last = if is_same { last } else { self.store.table_of(id) };
            last.and_then(|at| queries.get_mut(at)).into_iter().for_each(|query| query.ids.push(id));
        }
        queries.retain(|query| query.ids.len() + query.names.len() > 0);
        queries
    }

    /// Takes in the current rows of a batch. What was read from a table that has been merged since is asked for again.
    pub(crate) fn finish_load(&mut self, wanted: &Wanted, hits: Vec<TableHits>, now: LogTime) -> Failures {
        let (mut failures, mut undecided) = (Failures::default(), HashSet::new());
        for TableHits { table, names, rows } in hits {
            let Some(at) = self.store.tables.iter().position(|open| open.number() == table) else {
                undecided.extend(names.iter().map(|(hash, _)| *hash));
                continue;
            };
            for (id, row) in rows {
                let is_current = self.store.tables.get(at).is_some_and(|open| open.live.contains(id));
                let is_walked =
                    wanted.walked.binary_search(&id).is_ok() && wanted.ids.binary_search(&id).is_err();
                // A row that has become readable again lacks the deferred records.
                let row = match self.store.deferred.partitions.contains(id) {
                    true => row.and(Err(std::io::Error::other("its table was replaced; restart the daemon"))),
                    false => row,
                };
                if is_current
                    && !self.is_resident(id)
                    && let Err(error) = row.and_then(|row| self.install(id, &row, is_walked))
                {
                    self.store.loads.unreadable.insert(id);
                    self.store.loads.retry.get_or_insert(now.plus_us(RETRY_US));
                    failures.ids.insert(id, error.to_string());
                }
            }
            for (hash, id) in names {
                let error =
                    id.map_or_else(|error| Some(error.to_string()), |id| failures.ids.get(&id).cloned());
                failures.names.extend(error.map(|error| (hash, error)));
            }
        }
        for hash in wanted
            .names
            .iter()
            .filter(|hash| !undecided.contains(*hash) && !failures.names.contains_key(*hash))
        {
            self.store
                .loads
                .pinned_names
                .get_mut(hash)
                .into_iter()
                .for_each(|(_, is_known)| *is_known = true);
        }
        if let Some(error) = failures.ids.values().chain(failures.names.values()).min() {
            self.store.fail(format!("cannot load partitions: {error}"), now);
        }
        failures
    }

    /// Reads a cold partition on this thread, as recovery does.
    #[cold]
    pub(super) fn load_now(&mut self, id: PartitionId) -> Result<(), Impossible> {
        self.read_now(&Wanted { ids: vec![id], ..Wanted::default() })
            .map_err(|error| Impossible::NotLoaded(format!("partition {id} cannot be loaded: {error}")))
    }

    pub(super) fn read_now(&mut self, wanted: &Wanted) -> Result<(), String> {
        self.store.loads.blocking += 1;
        let hits = self.queries(wanted).iter().map(TableQuery::run).collect();
        self.finish_load(wanted, hits, LogTime(0)).of(wanted).cloned().map_or(Ok(()), Err)
    }
}

/// The partitions that remain. Some may have been deleted since the walk began.
#[derive(Debug, Default)]
pub(crate) struct PartitionWalk {
    rest: IdSet,
    /// The next one is last.
    upcoming: Vec<PartitionId>,
    is_ascending: bool,
}

impl PartitionWalk {
    pub(crate) fn ascending(rest: IdSet) -> PartitionWalk {
        PartitionWalk { rest, upcoming: Vec::new(), is_ascending: true }
    }

    pub(crate) fn descending(rest: IdSet) -> PartitionWalk {
        PartitionWalk { rest, upcoming: Vec::new(), is_ascending: false }
    }

    pub(crate) fn len(&self) -> u64 {
        self.rest.len() + self.upcoming.len() as u64
    }

    /// Some of the next partitions; the very next is last.
    pub(crate) fn upcoming(&self) -> &[PartitionId] {
        &self.upcoming
    }

    /// The next partition, which may be cold.
    pub(crate) fn peek(&mut self) -> Option<PartitionId> {
        if self.upcoming.is_empty() {
            match self.is_ascending {
                true => self.upcoming.extend(self.rest.iter().take(BATCH)),
                false => self.upcoming.extend(self.rest.iter().rev().take(BATCH)),
            }
            let (one, other) = (*self.upcoming.first()?, *self.upcoming.last()?);
            self.rest.remove_range(one.min(other)..=one.max(other));
            self.upcoming.reverse();
        }
        self.upcoming.last().copied()
    }

    /// The next partition, once it is in memory or deleted.
    pub(crate) fn load(&mut self, state: &State) -> Result<Option<PartitionId>, Wait> {
        let next = self.peek();
        state.need_next(self.upcoming.iter().rev().copied()).map(|()| next)
    }

    /// Like `load`, for background work: a partition that cannot be read is returned although it is cold, so
    /// read it with `State::resident`.
    pub(crate) fn try_load(&mut self, state: &State) -> Result<Option<PartitionId>, Wait> {
        match self.peek() {
            Some(id) if state.store.is_unreadable(id) => Ok(Some(id)),
            _ => self.load(state),
        }
    }

    /// Moves past the next partition and returns it.
    pub(crate) fn advance(&mut self) -> Option<PartitionId> {
        self.peek().and_then(|_| self.upcoming.pop())
    }
}
