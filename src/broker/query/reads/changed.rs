//! Partitions that were written to, page by page.
//!
//! Invariants:
//! - Partitions come in the order of their creation. A page goes on behind the last one of the page before, so a
//!   partition is listed once, and those that are created meanwhile come at the end.
//! - `until` is read before anything else: every message with a stamp up to it is counted in what follows.

use comb_storage::types::{PartitionId, WallTime};
use smol_str::SmolStr;

use super::{Bounds, ReadFault};
use crate::protocol::Reference;
use crate::protocol::step::{Interrupt, Wait};
use crate::state::State;

/// Partitions and queues that are looked at in one step: 100 ns each.
const UNITS_PER_STEP: usize = 4096;

/// A question for partitions.
#[derive(Clone, Debug, Default)]
pub struct ChangedQuery {
    /// Of these queues.
    pub queues: Vec<ChangedEntry>,
    /// Most partitions over all queues.
    pub partitions: usize,
}

/// What is asked of one queue.
#[derive(Clone, Debug)]
pub struct ChangedEntry {
    /// Its name.
    pub queue: String,
    /// Only partitions that were written to at or after this time.
    pub since: Option<WallTime>,
    /// Only partitions that were created behind this one.
    pub behind: Reference<PartitionId>,
    /// Most partitions, at least 1.
    pub partitions: usize,
}

/// The answer to a `ChangedQuery`.
#[derive(Clone, Debug, Default)]
pub struct Changed {
    /// Nothing with a stamp up to this one can appear any more.
    pub until: WallTime,
    /// One element per queue.
    pub queues: Vec<ChangedQueue>,
}

/// Partitions of one queue.
#[derive(Clone, Debug, Default)]
pub struct ChangedQueue {
    /// Why there is nothing.
    pub fault: Option<ReadFault>,
    /// The partitions.
    pub partitions: Vec<ChangedPartition>,
    /// There may be more behind this partition.
    pub next: Option<PartitionId>,
}

/// A partition that was written to.
#[derive(Clone, Debug)]
pub struct ChangedPartition {
    /// Identity.
    pub id: PartitionId,
    /// Name.
    pub name: SmolStr,
    /// Where it begins and ends.
    pub bounds: Bounds,
    /// When it was written to last.
    pub last_created: WallTime,
}

/// A page being made.
#[derive(Debug)]
pub struct ChangedWork {
    pub query: ChangedQuery,
    answer: Changed,
    begun: bool,
    /// The partitions of the queue that is next, and the last one that was looked at.
    open: Option<(Vec<ChangedPartition>, PartitionId)>,
}

impl ChangedWork {
    /// Work for this question.
    #[must_use]
    pub fn new(query: ChangedQuery) -> ChangedWork {
        ChangedWork { query, answer: Changed::default(), begun: false, open: None }
    }
}

pub(crate) fn changed(state: &State, work: &mut ChangedWork) -> Result<Changed, Interrupt> {
    if !std::mem::replace(&mut work.begun, true) {
        work.answer.until = state.last_stamp();
    }
    let mut left = UNITS_PER_STEP;
    while let Some(entry) = work.query.queues.get(work.answer.queues.len()) {
        let fault = |fault| ChangedQueue { fault: Some(fault), ..ChangedQueue::default() };
        let Some(queue) = state.queue_named(&entry.queue) else {
            work.open = None;
            work.answer.queues.push(fault(ReadFault::UnknownQueue));
            continue;
        };
        let (mut found, mut behind) = match (work.open.take(), entry.behind) {
            (Some(open), _) => open,
            (None, Reference::Absent) => (Vec::new(), PartitionId(0)),
            (None, Reference::Id(id)) if id < state.next_partition() => (Vec::new(), id),
            (None, _) => {
                work.answer.queues.push(fault(ReadFault::BadCursor));
                continue;
            }
        };
        let most = entry.partitions.min(work.query.partitions);
        let mut partitions = queue.partitions.behind(behind);
        let ended = loop {
            if found.len() >= most {
                break false;
            }
            if left == 0 {
                work.open = Some((found, behind));
                return Err(Wait::Yield.into());
            }
            left -= 1;
            let Some(id) = partitions.next() else { break true };
            if state.is_cold(id)
                && state.cold_since(queue.id, id).is_none_or(|newest| Some(newest) >= entry.since)
            {
                work.open = Some((found, behind));
                return Err(state
                    .need_next(queue.partitions.behind(behind))
                    .err()
                    .unwrap_or(Wait::Yield)
                    .into());
            }
            behind = id;
            let Some(known) = state.resident(id) else { continue };
            if entry.since.is_none_or(|since| known.last_created >= since) {
                found.push(ChangedPartition {
                    id,
                    name: known.name.clone(),
                    bounds: Bounds::of(Some(known)),
                    last_created: known.last_created,
                });
            }
        };
        work.query.partitions -= found.len();
        let next = (!ended).then_some(behind);
        work.answer.queues.push(ChangedQueue { fault: None, partitions: found, next });
    }
    Ok(std::mem::take(&mut work.answer))
}
