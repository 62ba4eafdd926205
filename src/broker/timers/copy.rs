//! Creates timers that were exported from another queue, in one commit with the progress of their copy (ADR 113).
//!
//! Their source has checked their transaction ids, so `collisions` does not apply: a timer may share its id with a
//! message that was copied before it.

use comb_storage::format::row::Space;
use comb_storage::format::timer::row_key;
use comb_storage::types::Offset;

use super::collisions::{hash_of, id_of};
use super::schedule::{Schedule, TimerOp, TimerRider};
use super::{Timers, timer_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::queue::append::{need_partitions, reserved};
use crate::queue::copy::Copied;
use crate::queue::copy::progress::Advance;
use crate::queue::copy::search::{Effort, Search};
use crate::queue::push::routing::auto_partitions;
use crate::queue::transaction::rider::{Rider as _, RiderFootprint};
use crate::rules::auto_partitions::destination;
use crate::rules::repeated_ids::window_seconds;
use crate::staging::Staging;
use crate::staging::rows::TableFull;
use crate::staging::task::tasks;

/// A timer that a client has set again with the same delay is due this much later at most.
const SAME_TIME_US: u64 = 60_000_000;

/// Copies timers into one queue.
pub struct CopyTimers {
    queue: String,
    /// The timers that the queue is not known to have, and for each its position in the request and its search.
    ops: Vec<TimerOp>,
    searches: Vec<(usize, Search)>,
    results: Vec<Copied>,
    advance: Option<Advance>,
    is_dry_run: bool,
}

/// It has no results if an earlier attempt has stored the request.
type CopiedTimers = Result<Option<Vec<Copied>>, TableFull>;

impl CopyTimers {
    pub fn new(queue: String, ops: Vec<TimerOp>, advance: Option<Advance>, is_dry_run: bool) -> CopyTimers {
        let searches = (0..ops.len()).map(|index| (index, Search::new(false))).collect();
        CopyTimers {
            queue,
            results: vec![Copied::Stored(Offset(0)); ops.len()],
            ops,
            searches,
            advance,
            is_dry_run,
        }
    }

    /// Removes the timers that are pending or have fired.
    fn drop_known(&mut self, cx: &Staging<'_>) -> Result<(), Wait> {
        need_partitions(cx, self.ops.iter().filter_map(|op| Some(&op.schedule.as_ref()?.message)))?;
        let mut effort = Effort::default();
        let found =
            self.ops.iter().zip(&mut self.searches).map(|(op, it)| find(cx, op, &mut it.1, &mut effort));
        let found = found.collect::<Result<Vec<_>, _>>()?;
        effort.finish()?;
        for (index, copied) in found.into_iter().enumerate().rev() {
            let Some(copied) = copied else { continue };
            self.ops.remove(index);
            let position = self.searches.remove(index).0;
            *self.results.get_mut(position).expect("every timer has a result") = copied;
        }
        Ok(())
    }

    fn store(&mut self, cx: &mut Staging<'_>, timers: &mut Timers) -> Result<CopiedTimers, Interrupt> {
        cx.check_owner(|parts| parts.queue(&self.queue))?;
        if self.advance.as_ref().map(|it| it.is_stored(cx, &self.queue)).transpose()? == Some(true) {
            return Ok(Ok(None));
        }
        self.drop_known(cx)?;
        let (rider, mut footprint) =
            (TimerRider::new(cx, timers, &mut self.ops)?.unchecked(), RiderFootprint::default());
        cx.admit_owned(|parts| rider.list(parts))?;
        let plan = rider.plan(cx, &mut footprint)?;
        let bytes =
            footprint.record_bytes + self.advance.as_ref().map_or(0, |it| it.record_bytes(&self.queue));
        cx.room_in_one_commit(bytes)?;
        if self.is_dry_run {
            return Ok(plan.map(|_| Some(std::mem::take(&mut self.results))));
        }
        cx.reserve(bytes)?;
        Ok(plan.map(|plan| {
            rider.stage(cx, plan);
            self.advance.iter().for_each(|advance| advance.stage(cx, &self.queue));
            Some(std::mem::take(&mut self.results))
        }))
    }
}

/// What the queue has in place of a timer.
fn find(
    cx: &Staging<'_>,
    op: &TimerOp,
    search: &mut Search,
    effort: &mut Effort,
) -> Result<Option<Copied>, Wait> {
    let Some(Schedule { message, at, .. }) = &op.schedule else { return Ok(None) };
    let hash = hash_of(&message.entries);
    if let Some(row) = cx.state.rows(Space::Timers).get(&row_key(&op.queue, &op.key)) {
        let is_same = timer_of(row).is_some_and(|it| {
            let is_on_time = at.is_none_or(|at| at.0.abs_diff(it.deliver_at.0) <= SAME_TIME_US);
            id_of(&it) == hash && it.partition == message.partition && is_on_time
        });
        let verdict = reserved::verdict(row).filter(|_| is_same);
        return Ok(Some(verdict.map_or(Copied::Differs(Offset(0)), Copied::Duplicate)));
    }
    let partition = destination(&message.partition, &message.entries, auto_partitions(cx, &op.queue));
    let same = search.find(cx, (message, &partition), effort)?;
    // If the queue does not deduplicate, these are other messages.
    let resent = || reserved::holders(cx, message, hash).find_map(reserved::verdict).or(search.later());
    Ok(same.or_else(|| resent().filter(|_| window_seconds(cx, &op.queue) > 0)).map(Copied::Duplicate))
}

tasks! {
    impl Task for CopyTimers => CopiedTimers {
        |task, cx, timers: Timers| task.store(cx, timers);
    }
}
