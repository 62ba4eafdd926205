//! Offsets by time.

use comb_storage::index::Lookup;
use comb_storage::types::{Offset, WallTime};

use super::{Bounds, ReadFault, find_partition};
use crate::protocol::step::{Interrupt, Wait};
use crate::state::{Partition, State};

/// Queries that are answered in one step.
const QUERIES_PER_STEP: usize = 256;

/// A question for the first message of a partition that was stored at or after a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeQuery {
    /// Queue name.
    pub queue: String,
    /// Partition name.
    pub partition: String,
    /// The time.
    pub time: WallTime,
}

/// The answer to a `TimeQuery`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeFound {
    /// Where the partition begins and ends.
    pub bounds: Bounds,
    /// Why there is nothing.
    pub fault: Option<ReadFault>,
    /// The message and when it was stored, if there is one.
    pub first: Option<(Offset, WallTime)>,
}

/// Queries being answered.
#[derive(Debug)]
pub struct TimesWork {
    pub queries: Vec<TimeQuery>,
    found: Vec<TimeFound>,
    /// Where the search goes on in the partition that is next.
    walked: Offset,
}

impl TimesWork {
    /// Work for these queries.
    #[must_use]
    pub fn new(queries: Vec<TimeQuery>) -> TimesWork {
        TimesWork { queries, found: Vec::new(), walked: Offset(0) }
    }
}

pub(crate) fn times(state: &State, work: &mut TimesWork) -> Result<Vec<TimeFound>, Interrupt> {
    let next = work.queries.iter().skip(work.found.len()).take(QUERIES_PER_STEP);
    state.need_named(next.map(|query| (&*query.queue, &*query.partition)))?;
    for _ in 0..QUERIES_PER_STEP {
        let Some(query) = work.queries.get(work.found.len()) else {
            return Ok(std::mem::take(&mut work.found));
        };
        work.found.push(first_at(state, query, &mut work.walked)?);
        work.walked = Offset(0);
    }
    Err(Wait::Yield.into())
}

fn first_at(state: &State, query: &TimeQuery, walked: &mut Offset) -> Result<TimeFound, Lookup> {
    let Some((_, partition)) = find_partition(state, &query.queue, &query.partition) else {
        return Ok(TimeFound { fault: Some(ReadFault::UnknownQueue), ..TimeFound::default() });
    };
    let bounds = Bounds::of(partition);
    let Some(partition) = partition else { return Ok(TimeFound::default()) };
    let offset = first_from(state, partition, query.time, walked)?.max(partition.start);
    let run = state.runs(partition, offset).next().transpose()?;
    Ok(TimeFound { bounds, fault: None, first: run.map(|run| (offset, run.created)) })
}

/// The first message created at or after a time; the end if there is none. `walked`: how far an earlier call got.
pub(crate) fn first_from(
    state: &State,
    partition: &Partition,
    time: WallTime,
    walked: &mut Offset,
) -> Result<Offset, Lookup> {
    if time > partition.last_created {
        return Ok(partition.next);
    }
    let index = state.index();
    let base = match index.first_created_from(partition.id, &partition.spans, time, partition.next) {
        Ok(offset) => return Ok(offset),
        Err(Lookup::Created { base, .. }) => base,
        Err(lookup) => return Err(lookup),
    };
    *walked = base.max(*walked);
    for run in state.runs(partition, *walked) {
        let run = run?;
        if run.created >= time {
            return Ok(run.base);
        }
        *walked = run.end();
    }
    Ok(partition.next)
}
