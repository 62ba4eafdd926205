//! How a command loads the partitions that are stored in tables.

use std::cell::Cell;
use std::io;

use comb_broker::config::Config;
use comb_broker::runtime::{Scope, broker_settings, recover_scoped};
use comb_broker::state::{
    State, TableFiles, is_on_disk, load_named, load_partitions, recover_salvaging, release_partitions,
};
use comb_storage::engine::recovery::{Progress, Recovered, RecoveryError, recover};
use comb_storage::engine::{Layout, View, ViewFile};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::lock_holder;
use comb_storage::types::{LogId, PartitionId, QueueId, Seq};

#[derive(Clone, Copy)]
pub(crate) enum Loading {
    /// The state has every partition.
    All,
    /// Stored partitions stay on disk, as in a daemon, and changed ones move to temporary tables if there are many.
    Paged,
    /// Like `Paged` without temporary tables, for a state that is saved in its own directory.
    InPlace,
    /// The default: `Paged` if the tables are complete. Otherwise `All`, with replacements for the rows that are lost.
    Checked,
    /// Like `Checked`, for reading the messages of this queue and partition and nothing else.
    Only(&'static str, &'static str),
}

thread_local! {
    static CURRENT: Cell<Loading> = const { Cell::new(Loading::Checked) };
}

impl Loading {
    /// Applies to every directory that `work` opens.
    pub(crate) fn during<T>(self, work: impl FnOnce() -> T) -> T {
        let (outer, result) = (CURRENT.replace(self), work());
        CURRENT.set(outer);
        result
    }
}

/// A table that has lost current rows in both of its copies.
pub(crate) struct LostRows {
    pub(crate) table: TableFiles,
    partitions: u64,
    letters: u64,
}

impl LostRows {
    fn of(view: &View, layout: &Layout, block: &Superblock, checkpoint: Seq) -> Vec<LostRows> {
        let tables = TableFiles::listed(view, layout, block.log, checkpoint).into_iter();
        let with_counts = |table: TableFiles| {
            let (partitions, letters) = table.lost_rows();
            (partitions + letters > 0).then_some(LostRows { table, partitions, letters })
        };
        tables.filter_map(with_counts).collect()
    }

    /// What is lost, and what that means for a copy.
    pub(crate) fn cost(&self) -> String {
        let LostRows { partitions, letters, .. } = self;
        format!(
            "{letters} dead letters, and the names and cursors of {partitions} partitions; such partitions are now named salvaged-ID, and their messages are delivered again, or skipped by a group that started after them, even if it was moved back"
        )
    }
}

/// Whether a queue has a partition that replaces a lost row. Such a state has all partitions in memory.
pub(crate) fn has_replacement(state: &State, queue: &str) -> bool {
    let queue = state.queue_named(queue).map(|queue| queue.id);
    state.partitions().values().any(|it| Some(it.queue) == queue && it.name == format!("salvaged-{}", it.id))
}

/// Recovers the state, and says which rows it had to replace.
pub(crate) fn recover_state(
    view: &View,
    layout: &Layout,
    block: &Superblock,
    progress: Progress<'_>,
) -> Result<(Recovered<State, ViewFile>, Vec<LostRows>), RecoveryError> {
    let error = match recover_complete(view, layout, block, progress) {
        Ok(recovered) => return Ok((recovered, Vec::new())),
        Err(error) => error,
    };
    // A running daemon removes tables that it has merged, and the caller then tries again.
    let is_gone = |lost: &LostRows| {
        lost.table.paths.iter().all(|path| !path.exists())
            && lock_holder(layout.root()).is_ok_and(|it| it.is_some())
    };
    let lost = |seq| LostRows::of(view, layout, block, seq);
    if !matches!(CURRENT.get(), Loading::Checked | Loading::Only(..))
        || [block.checkpoint, block.previous_checkpoint].into_iter().flat_map(lost).all(|it| is_gone(&it))
    {
        return Err(error);
    }
    let settings = broker_settings(&Config::defaults()).engine;
    let recovered = recover_salvaging(view, layout, &settings, block.log, progress)?;
    let lost = lost(recovered.report.checkpoint);
    Ok((recovered, lost))
}

fn recover_complete(
    view: &View,
    layout: &Layout,
    block: &Superblock,
    progress: Progress<'_>,
) -> Result<Recovered<State, ViewFile>, RecoveryError> {
    let settings = broker_settings(&Config::defaults()).engine;
    let is_complete =
        |seq| TableFiles::listed(view, layout, block.log, seq).iter().all(TableFiles::is_complete);
    let all = || recover(view, layout, &settings, block.log, progress);
    let salt = || LogId(uuid::Uuid::new_v4().as_u128());
    let scoped = |scope| recover_scoped(view, layout, &settings, salt(), progress, scope);
    let partitions = std::env::var("COMB_MEMORY_PARTITIONS").ok().and_then(|text| text.parse().ok());
    let limit = Scope::Within {
        bytes: crate::sorter::partition_bytes(),
        partitions: partitions.filter(|most| *most > 0),
    };
    if let Loading::Only(queue, name) = CURRENT.get()
        && let Ok(mut recovered) = scoped(Scope::Partition(queue, name))
        && load_named(&mut recovered.machine, queue, name).is_ok()
    {
        return Ok(recovered);
    }
    match CURRENT.get() {
        Loading::Paged => scoped(limit),
        Loading::InPlace => scoped(Scope::Unlimited),
        Loading::Checked | Loading::Only(..) => {
            let kept = [block.checkpoint, block.previous_checkpoint];
            let Some(complete) = kept.into_iter().find(|seq| is_complete(*seq)) else { return all() };
            // Recovery chooses the checkpoint itself.
            match scoped(limit) {
                Ok(it) if it.report.checkpoint == complete || is_complete(it.report.checkpoint) => {
                    return Ok(it);
                }
                Err(error) if kept.into_iter().all(is_complete) => return Err(error),
                unusable => drop(unusable),
            }
            all()
        }
        Loading::All => all(),
    }
}

/// How many partitions are loaded together.
pub(crate) const BATCH: usize = 256;

/// Visits the partitions of a queue in the order of their creation, with one batch in memory at a time.
#[derive(Clone)]
pub(crate) struct PartitionWalk {
    queue: QueueId,
    previous: PartitionId,
    last: PartitionId,
}

impl PartitionWalk {
    pub(crate) fn new(queue: QueueId) -> PartitionWalk {
        PartitionWalk::between(queue, PartitionId(0), PartitionId(u64::MAX))
    }

    pub(crate) fn between(queue: QueueId, first: PartitionId, last: PartitionId) -> PartitionWalk {
        PartitionWalk { queue, previous: PartitionId(first.0.saturating_sub(1)), last }
    }

    /// A walk over other partitions of the same queue.
    pub(crate) fn with_range(&self, first: PartitionId, last: PartitionId) -> PartitionWalk {
        PartitionWalk::between(self.queue, first, last)
    }

    pub(crate) fn remaining(&self, state: &State) -> impl Iterator<Item = PartitionId> {
        let queue = state.queues().get(&self.queue).into_iter();
        queue.flat_map(|queue| queue.partitions.behind(self.previous)).take_while(|id| *id <= self.last)
    }

    /// The next partition. It is in memory until a walk continues.
    pub(crate) fn next(&mut self, state: &mut State) -> io::Result<Option<PartitionId>> {
        let Some(id) = self.remaining(state).next() else { return Ok(None) };
        if is_on_disk(state, id) {
            let batch: Vec<_> = self.remaining(state).take(BATCH).collect();
            load_only(state, &batch)?;
        }
        self.previous = id;
        Ok(Some(id))
    }
}

/// Loads these partitions in place of those that were loaded before.
pub(crate) fn load_only(state: &mut State, ids: &[PartitionId]) -> io::Result<()> {
    release_partitions(state);
    load_partitions(state, ids)
}
