//! Holds the messages that were waiting during a lost interval.
//!
//! Such a message has no operation yet, so its group gets a `LostInterval` attribute, and admission holds the operation of every
//! message that is older. A pending timer may have fired in the lost interval too. When it fires, `RestoredTimers` extends the
//! doubt up to its message. `Undelivered` counts these messages until each has been delivered.

use std::ops::Range;
use std::sync::Arc;

use comb_storage::format::attribute::{LookupPeriod, LostInterval, Owner, RestoredTimers, Undelivered};
use comb_storage::format::contract::Boundary;
use comb_storage::format::delta::StartPolicy;
use comb_storage::format::ledger::Operation;
use comb_storage::format::row::Space;
use comb_storage::format::timer;
use comb_storage::types::{GroupId, PartitionId, WallTime};

use super::count::UndeliveredCount;
use super::holding::{has_failure_step, holds_group};
use super::period::{self, DAY_US};
use crate::evidence::keeper::EvidenceKeeper;
use crate::operation::{held, unproven};
use crate::protocol::evidence::{Admission, PushedAgain};
use crate::protocol::step::Wait;
use crate::staging::{Staging, View};
use crate::state::consumers::Consumer;
use crate::state::journal::DELTA_BYTES;
use crate::state::store::counts::Position;
use crate::state::{Group, State};

/// The room that `mark_group` and `mark_new_contract` need.
pub(crate) const MARK_BYTES: u64 = 2 * DELTA_BYTES;

/// Puts the messages of a group that were created up to `since` in doubt, and counts them.
pub(super) fn mark_group(cx: &mut Staging<'_>, id: GroupId, since: WallTime) {
    let Some(group) = cx.state.groups().get(&id).cloned() else { return };
    // If some partitions on disk cannot be counted now, only the backlog limits later counts.
    let messages = UndeliveredCount::new(cx.state, &group, since, u64::MAX).at_most(cx.state);
    if lost_since(cx.state, id) != Some(since) {
        cx.set_attribute(LostInterval::key(group.queue, &group.name), LostInterval(since));
    }
    set_undelivered(cx, id, Undelivered { messages, counted_at: cx.state.last_stamp() });
}

fn set_undelivered(cx: &mut Staging<'_>, group: GroupId, count: Undelivered) {
    match count.messages {
        0 if cx.state.attributes().get::<Undelivered>(Owner::Group(group)).is_none() => {}
        0 => cx.remove_attribute::<Undelivered>(Owner::Group(group)),
        _ => cx.set_attribute(Owner::Group(group), count),
    }
}

/// Whether the period holds the earlier work of a group under its present contract.
pub(crate) fn is_covered(cx: &Staging<'_>, group: GroupId) -> bool {
    period::unexpired(cx.view()).is_some_and(|period| holds_group(cx.state, &period, group))
}

/// Where a new group with `"start": "new"` begins just after a loss, instead of now.
///
/// The same group may have existed in the lost interval. It must not skip what was pushed between the restore and the start of its workers.
pub(crate) fn start_after_loss(cx: View<'_>, keeper: &EvidenceKeeper) -> Option<WallTime> {
    let period = period::fresh(cx)?;
    // A loss can be noticed or declared some time after the start on the old data.
    let restart = keeper.run.map(|run| run.started).filter(|start| start.0 + DAY_US > period.first_since.0);
    Some(WallTime(period.first_since.0 + 1).min(restart.unwrap_or(WallTime(u64::MAX))))
}

/// Marks a group that was not covered before its contract changed. The same contract may have run in the lost interval.
///
/// `held_until` is given for a group that began at `start_after_loss`. If it is really new, the messages until then are not its work.
pub(crate) fn mark_new_contract(cx: &mut Staging<'_>, id: GroupId, held_until: Option<WallTime>) {
    if let Some(time) = held_until {
        return mark_group(cx, id, time);
    }
    let Some((period, group)) = period::unexpired(cx.view()).zip(cx.state.groups().get(&id)) else { return };
    let Some(queue) = cx.state.queues().get(&group.queue) else { return };
    let starts_later = matches!(group.start, StartPolicy::From(start) if start > period.since);
    // An old timer can store its message at any time, and can create the queue by that.
    let has_timers = || {
        cx.state.attributes().count::<RestoredTimers>() > 0
            || pending_timers(cx.state, &queue.name, period.since) > 0
    };
    if !is_covered(cx, id) {
        return;
    }
    // The mark also shows a lost rename; see `provider_keys`.
    let has_marked_group = || queue.groups.values().any(|other| lost_since(cx.state, *other).is_some());
    let has_earlier_work = queue.created <= period.since && (!starts_later || has_marked_group());
    // Without earlier work, the mark matters only to `holds_new_work`.
    if has_earlier_work || period::fresh(cx.view()).is_some() || has_timers() {
        mark_group(cx, id, period.since);
    }
}

/// The offsets of a partition in memory that a group has yet to pass.
pub(in crate::evidence) fn unread(state: &State, group: &Group, partition: PartitionId) -> Range<u64> {
    let Some(known) = state.resident(partition) else { return 0..0 };
    state.cursor_or_seed(known, group).map_or(known.start, |cursor| cursor.next).0..known.next.0
}

/// The messages that a group has yet to pass, including its review queue. It omits partitions on disk that are uncounted.
pub(in crate::evidence) fn backlog(state: &mut State, group: &Group) -> u64 {
    let stored = state.stored_sum(group.queue, Position::Of(Consumer::Registered(group.id))).messages;
    let partitions = state.uncounted(group.queue);
    let unread =
        partitions.iter().chain(state.ledger().lanes_of(group.id)).map(|id| unread(state, group, id));
    stored + unread.map(|offsets| offsets.end.saturating_sub(offsets.start)).sum::<u64>()
}

/// The timers of a queue that were set up to `since`.
pub(in crate::evidence) fn pending_timers(state: &State, queue: &str, since: WallTime) -> u64 {
    let prefix = timer::row_key(queue, "");
    state.rows(Space::Timers).scan(&prefix, None).filter(|row| row.version() <= since.0).count() as u64
}

/// When the unreleased lost interval of a group began.
pub(in crate::evidence) fn lost_since(state: &State, group: GroupId) -> Option<WallTime> {
    if state.attributes().count::<LostInterval>() == 0 {
        return None;
    }
    let group = state.groups().get(&group)?;
    state.attributes().get::<LostInterval>(LostInterval::key(group.queue, &group.name)).map(|lost| lost.0)
}

/// Whether a worker without a lookup must treat every message of a group as one that was pushed again.
///
/// The period limits this, because a group that had no work at a restore may never be released.
pub(in crate::evidence) fn holds_new_work(cx: View<'_>, group: GroupId) -> bool {
    lost_since(cx.state, group).is_some() && period::unexpired(cx).is_some()
}

/// Whether an unreleased group may have handed work to a relay before the loss.
pub(crate) fn has_handoffs_in_doubt(state: &State, group: GroupId) -> bool {
    let had_queue = |since: &WallTime| {
        let queue = state.groups().get(&group).and_then(|group| state.queues().get(&group.queue));
        queue.is_some_and(|queue| queue.created <= *since)
    };
    let contract = lost_since(state, group).filter(had_queue).and_then(|_| state.ledger().current(group));
    contract.is_some_and(|def| def.contract.boundary == Boundary::Handoff)
}

/// Whether a group got its first contract after this time.
pub(super) fn is_contracted_after(state: &State, group: GroupId, time: WallTime) -> bool {
    state
        .ledger()
        .contract(group)
        .and_then(|bound| bound.versions.get(&1))
        .is_some_and(|first| first.changed > time)
}

/// The time up to which the timers of a queue are in doubt. During the period, the queue or its contract may be yet to come.
pub(crate) fn queue_lost_since(cx: View<'_>, queue: &str) -> Option<WallTime> {
    let owner = cx.state.queue_named(queue).map(|queue| Owner::Queue(queue.id));
    let marks = owner.into_iter().flat_map(|owner| cx.state.attributes().of::<LostInterval>(owner));
    marks.map(|(_, lost)| lost.0).chain(period::unexpired(cx).map(|period| period.since)).max()
}

/// Extends the doubt to the current end of a partition. Takes `DELTA_BYTES`.
///
/// This includes newer pushes before a timer's message, because admission relies on the doubt covering a prefix.
pub(crate) fn doubt_fired_timers(cx: &mut Staging<'_>, queue: &str, partition: &str) {
    let id = cx.state.queue_named(queue).and_then(|queue| cx.state.loaded_named(queue, partition));
    if let Some(id) = id
        && let Some(end) = cx.state.loaded(id).map(|partition| partition.next)
    {
        cx.set_attribute(Owner::Partition(id), RestoredTimers(end));
    }
}

/// Whether a message, or the timer that produced it, existed at this time.
fn was_waiting(state: &State, message: &Admission, time: WallTime) -> Result<bool, Wait> {
    let timers = state.attributes().get::<RestoredTimers>(Owner::Partition(message.partition));
    let is_loaded = state.loaded(message.partition).is_some();
    Ok((is_loaded && timers.is_some_and(|end| message.offset < end.0)) || was_stored(state, message, time)?)
}

/// Whether a message was in its partition at this time.
fn was_stored(state: &State, message: &Admission, time: WallTime) -> Result<bool, Wait> {
    let Some(partition) = state.loaded(message.partition) else { return Ok(false) };
    let is_new = partition.spans.holding(message.offset).is_some_and(|span| span.first_created > time);
    Ok(partition.last_created <= time
        || message.offset < partition.start
        || !is_new && {
            let run = state.runs(partition, message.offset).next().transpose();
            run.map_err(|lookup| Wait::Index(vec![lookup]))?.is_none_or(|run| run.created <= time)
        })
}

/// Whether `Undelivered` includes a message that has no operation yet.
pub(in crate::evidence) fn is_counted(
    state: &State,
    group: GroupId,
    message: &Admission,
) -> Result<bool, Wait> {
    let count =
        lost_since(state, group).and_then(|_| state.attributes().get::<Undelivered>(Owner::Group(group)));
    count.map_or(Ok(false), |count| was_waiting(state, message, count.counted_at))
}

/// Subtracts counted messages that now have operations. Takes `DELTA_BYTES`.
pub(in crate::evidence) fn note_delivered(cx: &mut Staging<'_>, group: GroupId, messages: u64) {
    if let Some(count) = cx.state.attributes().get::<Undelivered>(Owner::Group(group)).copied() {
        set_undelivered(
            cx,
            group,
            Undelivered { messages: count.messages.saturating_sub(messages), ..count },
        );
    }
}

/// Whether a message was stored before the latest release of its group, and no loss has marked the group since.
fn is_released(state: &State, group: GroupId, message: &Admission) -> Result<bool, Wait> {
    let count = state.attributes().get::<Undelivered>(Owner::Group(group));
    let release = count.filter(|count| count.messages == 0 && lost_since(state, group).is_none());
    release.map_or(Ok(false), |release| was_stored(state, message, release.counted_at))
}

/// Holds an operation if this message was waiting during a lost interval, or may repeat one from it. Returns whether it did.
pub(in crate::evidence) fn doubt_if_restored(
    cx: &Staging<'_>,
    operation: &mut Arc<Operation>,
    message: &Admission,
    pushed_again: Option<PushedAgain>,
) -> Result<bool, Wait> {
    // The operator has not seen work that is pushed again after a release, or under a contract that was never marked. Steps push
    // when no operator is present, so a released group that cancels nothing by itself relies on lookups for their work.
    let (group, is_pushed_again) = (operation.group, pushed_again.is_some());
    if pushed_again == Some(PushedAgain::ByImport) && is_released(cx.state, group, message)? {
        return Ok(false);
    }
    let may_be_cancelled = |period: &LookupPeriod| {
        holds_group(cx.state, period, group)
            && (pushed_again == Some(PushedAgain::ByImport)
                || has_failure_step(cx.state, group)
                || is_contracted_after(cx.state, group, period.since))
    };
    let released = || period::unexpired(cx.view()).filter(may_be_cancelled);
    let since =
        lost_since(cx.state, operation.group).or_else(|| Some(is_pushed_again.then(released)??.since));
    let Some(since) = since else { return Ok(false) };
    let is_reconciled = operation.trail.decisions.as_ref().is_some_and(|decided| decided.at > since);
    let is_open =
        unproven::contradicts_completion(operation) && unproven::lease(operation).is_none() && !is_reconciled;
    let is_in_doubt = is_open && (is_pushed_again || was_waiting(cx.state, message, since)?);
    if is_in_doubt {
        held::hold(Arc::make_mut(operation), cx.moment());
    }
    Ok(is_in_doubt)
}

/// Whether a message that may have run in the lost interval would now run without a lookup, because the period is over.
#[inline]
pub(in crate::evidence) fn outlives_period(
    cx: View<'_>,
    operation: &Operation,
    message: &Admission,
    is_pushed_again: bool,
) -> Result<bool, Wait> {
    let Some(period) = period::lapsed(cx, operation.group) else { return Ok(false) };
    Ok(period::may_run(operation)
        && (is_pushed_again
            || period::outlives(cx, operation)
            || was_waiting(cx.state, message, period.since)?))
}

/// An operation that was given up before a lost interval may have been reopened and run during it.
pub(in crate::evidence) fn doubt_reopened(cx: &Staging<'_>, operation: &mut Operation, given_up: WallTime) {
    if lost_since(cx.state, operation.group).is_some_and(|since| given_up <= since) {
        held::hold(operation, cx.moment());
    }
}
