//! The ledger after a restore or a lossy salvage: work that may have run in the lost interval is indeterminate.
//!
//! Open operations are marked offline. A waiting message has no operation yet, so its group gets a `LostInterval` attribute, and
//! admission marks every message that is older. Each is reconciled individually, or all are released together (`release`).
//! A pending timer may have fired in the lost interval too. When it fires, `RestoredTimers` extends the doubt up to its message.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::gate::Passage;
use crate::broker::operation::steps::{self, Standing};
use crate::broker::operation::unproven;
use crate::broker::operation::verdict::Verdict;
use crate::broker::operation::{history, local_commit};
use crate::broker::protocol::evidence::Admission;
use crate::broker::protocol::step::Wait;
use crate::broker::staging::Staging;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::journal::Journal;
use crate::broker::state::store::counts::Position;
use crate::broker::state::{Group, State};
use crate::engine::machine::Machine;
use crate::format::attribute::lost_interval::{LostInterval, RestoredTimers};
use crate::format::attribute::{AttributeRecord, Owner};
use crate::format::delta::Delta;
use crate::format::ledger::{Effect, LedgerDelta, Operation, Place, Settlement};
use crate::format::row::Space;
use crate::format::{note, timer};
use crate::types::{GroupId, LogTime, OperationId, PartitionId, WallTime};

const IN_DOUBT: &str =
    "restored: the effect may have happened in the interval that a restore or salvage lost";

/// The reason of an operation whose evidence was recovered without its acknowledgement.
pub(crate) const RECOVERED: &str = "evidence recovered from the source of a restore or salvage";

/// What is in doubt after a restore.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LostWork {
    /// One entry per contracted group, ordered by queue and name.
    pub groups: Vec<LostGroup>,
}

/// What is in doubt for one consumer group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LostGroup {
    /// The queue's name.
    pub queue: Arc<str>,
    /// The group's name.
    pub group: Arc<str>,
    /// Pending timers, and waiting messages without evidence. This is an upper bound: keys are not known before delivery.
    pub messages: u64,
    /// Operations that are indeterminate now. Their waiting messages are included in `messages`.
    pub operations: u64,
    /// Operations that are confirmed by evidence from the source.
    pub confirmed: u64,
}

/// Marks the work that may have run after `state`, whose log time is `now`. Call it before writing the restored checkpoint.
///
/// `later` holds the versions of operations that the source still has, oldest first. Their evidence is kept.
pub fn mark_lost_interval(
    state: &mut State,
    now: LogTime,
    later: impl IntoIterator<Item = Arc<Operation>>,
) -> LostWork {
    let mut newest: BTreeMap<OperationId, Arc<Operation>> = BTreeMap::new();
    for version in later {
        if version.effect == Effect::Confirmed
            || newest.get(&version.id).is_none_or(|known| known.effect != Effect::Confirmed)
        {
            newest.insert(version.id, version);
        }
    }
    let mut confirmed: BTreeMap<GroupId, u64> = BTreeMap::new();
    for version in newest.into_values() {
        let Some(merged) = merge(state, now, &version) else { continue };
        *confirmed.entry(merged.group).or_default() += u64::from(merged.effect == Effect::Confirmed);
        store(state, merged);
    }
    let mut proven: BTreeMap<GroupId, u64> = BTreeMap::new();
    for (_, known) in state.ledger.operations.from(0).filter(|(_, known)| known.effect == Effect::Confirmed) {
        *proven.entry(known.group).or_default() += waiting_messages_of(state, known);
    }
    let contracted: Vec<Group> =
        state.ledger.contracts.keys().filter_map(|id| state.groups.get(id).cloned()).collect();
    let mut groups = Vec::new();
    for group in contracted {
        mark_group(state, &group);
        let backlog = backlog(state, &group);
        let count = |counts: &BTreeMap<GroupId, u64>| counts.get(&group.id).copied().unwrap_or(0);
        groups.extend(
            state.queues.get(&group.queue).map(|queue| LostGroup {
                queue: Arc::clone(&queue.name),
                group: Arc::clone(&group.name),
                messages: backlog.saturating_sub(count(&proven)) + pending_timers(state, &queue.name),
                operations: state
                    .ledger
                    .all_open(group.id)
                    .filter(|known| known.effect == Effect::Unknown)
                    .count() as u64,
                confirmed: count(&confirmed),
            }),
        );
    }
    state.forget_notes();
    groups.sort_unstable_by(|one, other| (&one.queue, &one.group).cmp(&(&other.queue, &other.group)));
    LostWork { groups }
}

fn store(state: &mut State, operation: Operation) {
    state
        .apply(&Delta::Ledger(LedgerDelta::Operation(Arc::new(operation))))
        .expect("an operation applies to any state");
}

/// A later version of an operation, adapted to the restored cursors. `None` if it adds nothing or its group has no contract.
fn merge(state: &State, now: LogTime, later: &Operation) -> Option<Operation> {
    let contract = state.ledger.contract_of(later)?;
    let stored = state.ledger.operations.get(&later.id);
    if let Some(stored) = stored
        && (stored.effect, &stored.evidence) == (Effect::Confirmed, &later.evidence)
        && Verdict::of(later) == Verdict::DoubleEffect
    {
        return Some(Operation { anomalies: later.anomalies.clone(), ..Operation::clone(stored) });
    }
    if stored.is_some_and(|stored| {
        stored.effect == Effect::Confirmed || stored.fingerprint != later.fingerprint || **stored == *later
    }) {
        return None;
    }
    let mut merged = Operation { owner: None, lane: stored.and_then(|stored| stored.lane), ..later.clone() };
    match stored {
        Some(stored) => merged.deliveries.clone_from(&stored.deliveries),
        // Its offsets may belong to other messages now. Admission binds them again by key.
        None => merged.deliveries.iter_mut().for_each(|delivery| delivery.place = Place::Passed),
    }
    if let Some(attempt) = &mut merged.attempt {
        attempt.call_before =
            attempt.call_before.min(now.plus_seconds(u64::from(contract.attempt_max_seconds)));
    }
    if merged.settlement == Settlement::Intended {
        merged.settlement = Settlement::Open;
    }
    let is_awaited = merged
        .deliveries
        .iter()
        .any(|known| known.place == Place::Waiting && Some(known.partition) != merged.lane);
    if Standing::of(&merged) == Standing::Confirmed && !is_awaited && !local_commit::is_missing(&merged) {
        let time = merged.times.effect;
        steps::give_up(&mut merged, RECOVERED, &later.decided_by, time); // settles a confirmed effect without an ack
    }
    Some(merged)
}

fn mark_group(state: &mut State, group: &Group) {
    let time = state.last_stamp;
    let open: Vec<Operation> = state.ledger.all_open(group.id).map(|known| Operation::clone(known)).collect();
    for mut operation in open {
        match Passage::of(&operation, Place::Waiting, state.ledger.contract_of(&operation)) {
            // These are known to have started, so a bulk release does not cover them.
            Passage::Attempted => steps::lease_end(&mut operation, time),
            Passage::Unproven if unproven::lease(&operation).is_some() => {
                steps::lease_end(&mut operation, time)
            }
            Passage::Unproven if !operation.conflicting => put_in_doubt(&mut operation, time),
            _ => continue,
        }
        store(state, operation);
    }
    let mark = AttributeRecord::set(LostInterval::key(group.queue, &group.name), LostInterval(time));
    state.apply_attribute(&mark).expect("the queue of a group exists");
}

fn put_in_doubt(operation: &mut Operation, time: WallTime) {
    note::RESTORED.set(operation, &(), time);
    history::doubt(operation, IN_DOUBT, time);
    operation.owner = None;
}

/// The offsets of a partition that a group has yet to pass.
fn unread(state: &State, group: &Group, partition: PartitionId) -> std::ops::Range<u64> {
    let Some(known) = state.loaded(partition) else { return 0..0 };
    state.cursor_or_seed(known, group).map_or(known.start, |cursor| cursor.next).0..known.next.0
}

fn backlog(state: &mut State, group: &Group) -> u64 {
    let stored = state.stored_sum(group.queue, Position::Of(Consumer::Registered(group.id))).messages;
    let partitions = state.uncounted(group.queue);
    let unread = partitions.iter().chain(state.ledger.lanes_of(group.id)).map(|id| unread(state, group, id));
    stored + unread.map(|offsets| offsets.end.saturating_sub(offsets.start)).sum::<u64>()
}

fn pending_timers(state: &State, queue: &str) -> u64 {
    state.rows(Space::Timers).scan(&timer::row_key(queue, ""), None).count() as u64
}

fn waiting_messages_of(state: &State, operation: &Operation) -> u64 {
    let Some(group) = state.groups.get(&operation.group) else { return 0 };
    operation
        .deliveries
        .iter()
        .filter(|known| unread(state, group, known.partition).contains(&known.offset.0))
        .count() as u64
}

/// When the unreleased lost interval of a group began.
pub(super) fn lost_since(state: &State, group: GroupId) -> Option<WallTime> {
    if state.attributes.count::<LostInterval>() == 0 {
        return None;
    }
    let group = state.groups.get(&group)?;
    state.attributes.get::<LostInterval>(LostInterval::key(group.queue, &group.name)).map(|lost| lost.0)
}

/// When the latest unreleased lost interval of any group of a queue began.
pub(in crate::broker) fn queue_lost_since(state: &State, queue: &str) -> Option<WallTime> {
    let owner = Owner::Queue(state.queue_named(queue)?.id);
    state.attributes.of::<LostInterval>(owner).map(|(_, lost)| lost.0).max()
}

/// Extends the doubt to the current end of a partition. Takes `DELTA_BYTES`.
///
/// This includes newer pushes before a timer's message, because admission relies on the doubt covering a prefix.
pub(in crate::broker) fn doubt_fired_timers(
    cx: &mut Staging<'_, impl Journal>,
    queue: &str,
    partition: &str,
) {
    let id = cx.state.queue_named(queue).and_then(|queue| cx.state.loaded_named(queue, partition));
    if let Some(id) = id
        && let Some(end) = cx.state.loaded(id).map(|partition| partition.next)
    {
        cx.set_attribute(Owner::Partition(id), RestoredTimers(end));
    }
}

/// Makes an operation indeterminate if this message was waiting during a lost interval. Returns whether it did.
pub(super) fn doubt_if_restored(
    cx: &Staging<'_, impl Journal>,
    operation: &mut Arc<Operation>,
    message: &Admission,
) -> Result<bool, Wait> {
    let Some(since) = lost_since(cx.state, operation.group) else { return Ok(false) };
    let is_reconciled = note::DECISIONS.time(operation).is_some_and(|decided| decided > since);
    let is_open =
        unproven::contradicts_completion(operation) && unproven::lease(operation).is_none() && !is_reconciled;
    let Some(partition) = cx.state.loaded(message.partition).filter(|_| is_open) else {
        return Ok(false);
    };
    let is_new = partition.spans.holding(message.offset).is_some_and(|span| span.first_created > since);
    let timers = cx.state.attributes.get::<RestoredTimers>(Owner::Partition(message.partition));
    let was_waiting = partition.last_created <= since
        || timers.is_some_and(|end| message.offset < end.0)
        || message.offset < partition.start
        || !is_new && {
            let run = cx.state.runs(partition, message.offset).next().transpose();
            run.map_err(|lookup| Wait::Index(vec![lookup]))?.is_none_or(|run| run.created <= since)
        };
    if was_waiting {
        put_in_doubt(Arc::make_mut(operation), cx.moment());
    }
    Ok(was_waiting)
}

/// An operation that was given up before a lost interval may have been reopened and run during it.
pub(super) fn doubt_reopened(cx: &Staging<'_, impl Journal>, operation: &mut Operation, given_up: WallTime) {
    if operation.effect == Effect::Pending
        && lost_since(cx.state, operation.group).is_some_and(|since| given_up <= since)
    {
        put_in_doubt(operation, cx.moment());
    }
}
