//! Keeps archived evidence beyond its horizon while a message that was pushed within the horizon still waits.
//!
//! The key of a message is unknown until it is delivered, so the broker tracks one time per queue: no message that a contracted
//! group has yet to pass is older. A sliced scan refreshes these times. They are not stored, and no evidence expires after a
//! start until the first scan has finished.

use std::collections::BTreeMap;

use comb_storage::index::Lookup;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};

use crate::staging::{Staging, View};
use crate::state::consumers::Consumer;
use crate::state::store::counts::{Detail, Position};
use crate::state::store::loads::PartitionWalk;
use crate::state::{Group, Partition, Queue, State};

/// Partitions examined in one step.
const PARTITIONS_PER_STEP: usize = 512;

/// Minimum pause between scans for each partition examined, in microseconds. It keeps scans of large queues infrequent.
const PAUSE_PER_PARTITION_US: u64 = 20;

/// Lower bounds on the push times of waiting messages.
#[derive(Debug, Default)]
struct Oldest {
    /// When the scan began: the bound for queues without a backlog.
    scanned: WallTime,
    by_queue: BTreeMap<QueueId, WallTime>,
    /// By the horizon in seconds, which identifies an archive.
    by_horizon: BTreeMap<u32, WallTime>,
}

/// A scan in progress.
#[derive(Debug, Default)]
struct Scan {
    found: Oldest,
    /// Remaining groups; the last is being examined.
    groups: Vec<GroupId>,
    partitions: Option<PartitionWalk>,
    awaits_load: bool,
    oldest_of_group: Option<WallTime>,
    examined: u64,
}

/// The age of the contracted groups' backlogs.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    oldest: Oldest,
    scan: Option<Scan>,
    next_scan: LogTime,
}

fn lower<K: Ord>(bounds: &mut BTreeMap<K, WallTime>, key: K, time: WallTime) {
    bounds.entry(key).and_modify(|bound| *bound = time.min(*bound)).or_insert(time);
}

fn horizon_before(time: WallTime, horizon_seconds: u32) -> WallTime {
    WallTime(time.0.saturating_sub(u64::from(horizon_seconds) * 1_000_000))
}

impl Backlogs {
    /// Whether a waiting message may need evidence of this queue that was archived at this time.
    pub(super) fn need(
        &self,
        state: &State,
        queue: QueueId,
        archived: WallTime,
        horizon_seconds: u32,
    ) -> bool {
        let oldest = &self.oldest;
        // A new queue of the same name inherits the evidence of a deleted one.
        let since = match state.queues().contains_key(&queue) {
            true => oldest.by_queue.get(&queue),
            false => oldest.by_horizon.get(&horizon_seconds),
        };
        archived >= horizon_before(since.copied().unwrap_or(oldest.scanned), horizon_seconds)
    }

    /// The first offset of an archive that a waiting message may need.
    pub(super) fn archive_needed_from(&self, state: &State, archive: &Partition, queue: &Queue) -> Offset {
        let (oldest, horizon) = (&self.oldest, queue.options.retention_seconds);
        let time =
            horizon_before(oldest.by_horizon.get(&horizon).copied().unwrap_or(oldest.scanned), horizon);
        if time > archive.last_created {
            return archive.next;
        }
        match state.index().first_created_from(archive.id, &archive.spans, time, archive.next) {
            Ok(offset) | Err(Lookup::Created { base: offset, .. }) => offset,
            Err(_) => archive.start,
        }
    }

    pub(super) fn scan_due(&self, cx: View<'_>) -> Option<LogTime> {
        let awaits_load =
            cx.state.store.is_loading() && self.scan.as_ref().is_some_and(|scan| scan.awaits_load);
        shortest_horizon(cx.state).filter(|_| !awaits_load).map(|_| self.next_scan.max(cx.now))
    }

    /// Runs one slice of the scan if it is due.
    pub(super) fn scan_some(&mut self, cx: &mut Staging<'_>) {
        if self.next_scan > cx.now || self.scan_due(cx.view()).is_none() {
            return;
        }
        let Some(horizon) = shortest_horizon(cx.state) else { return };
        let mut scan = self.scan.take().unwrap_or_else(|| Scan {
            found: Oldest { scanned: cx.stamp(), ..Oldest::default() },
            groups: cx.state.ledger().contracts.keys().copied().collect(),
            ..Scan::default()
        });
        scan_slice(cx.state, &mut scan);
        if !scan.groups.is_empty() {
            self.scan = Some(scan);
            return;
        }
        let period_us = cx.settings.retention_sweep_us.min(u64::from(horizon.max(1)) * 500_000);
        self.next_scan = cx.now.plus_us(period_us.max(scan.examined * PAUSE_PER_PARTITION_US));
        self.oldest = scan.found;
    }
}

/// The shortest horizon among the archives that are not empty.
fn shortest_horizon(state: &State) -> Option<u32> {
    let archives = state.ledger().archives.iter().filter_map(|queue| state.queues().get(queue));
    let has_entries = |id| state.loaded(id).is_some_and(|archive| archive.start < archive.next);
    archives
        .filter(|queue| queue.partitions.values().any(has_entries))
        .map(|queue| queue.options.retention_seconds)
        .min()
}

fn scan_slice(state: &mut State, scan: &mut Scan) {
    let until = scan.examined + PARTITIONS_PER_STEP as u64;
    while scan.examined < until
        && let Some(id) = scan.groups.last()
    {
        scan.examined += 1;
        let walk = scan.partitions.get_or_insert_with(|| {
            let Some(queue) = state.groups().get(id).map(|group| group.queue) else {
                return PartitionWalk::default();
            };
            let consumer = Consumer::Registered(*id);
            let uncounted = state.begin_count(queue, &Detail { oldest: vec![consumer], ..Detail::default() });
            scan.oldest_of_group = state.stored_sum(queue, Position::Of(consumer)).oldest;
            PartitionWalk::descending(uncounted)
        });
        scan.awaits_load = walk.try_load(state).map_err(|wait| state.store.prefetch(wait)).is_err();
        if scan.awaits_load {
            return;
        }
        let group = state.groups().get(id);
        if let Some(partition) = walk.advance() {
            let since = group.and_then(|group| waiting_since(state, partition, group));
            scan.oldest_of_group = scan.oldest_of_group.into_iter().chain(since).min();
            continue;
        }
        if let Some((group, since)) = group.zip(scan.oldest_of_group.take()) {
            let since = since.min(scan.found.scanned);
            lower(&mut scan.found.by_queue, group.queue, since);
            for def in state.ledger().contract(*id).into_iter().flat_map(|bound| bound.versions.values()) {
                lower(&mut scan.found.by_horizon, def.contract.horizon_seconds, since);
            }
        }
        scan.groups.pop();
        scan.partitions = None;
    }
}

/// A lower bound on the push time of the first message that the group has never passed. It needs no index lookup.
fn waiting_since(state: &State, partition: PartitionId, group: &Group) -> Option<WallTime> {
    // Nothing is known of a partition that cannot be read.
    let Some(partition) = state.resident(partition) else {
        return state.is_cold(partition).then_some(WallTime(0));
    };
    let next = Some(first_unpassed(state, partition, group)).filter(|next| *next < partition.next)?;
    match state.runs(partition, next).next()? {
        Ok(run) => Some(run.created),
        Err(_) => Some(partition.spans.holding(next).map_or(partition.created, |span| span.first_created)),
    }
}

/// The first offset that a group has never passed, or a lower bound if that needs an index lookup.
pub(super) fn first_unpassed(state: &State, partition: &Partition, group: &Group) -> Offset {
    let next = state.cursor_or_seed(partition, group).map_or(partition.start, |cursor| cursor.next);
    state.ledger().floors.get(&(partition.id, group.id)).map_or(next, |floor| next.max(*floor))
}
