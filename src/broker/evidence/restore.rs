//! Records a lost interval offline, in the state that a restore or a lossy salvage is about to write.
//!
//! It holds the open operations at once, so that offline commands show them, and keeps the evidence in the source's later commits.
//! The first broker on the result begins the lookup period; see `lost_interval`.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::engine::Machine;
use comb_storage::format::attribute::{AttributeRecord, LostInterval, Owner};
use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::{
    Cause, CitedVersion, Delivery, Effect, LedgerDelta, Operation, Place, Settlement,
};
use comb_storage::types::{GroupId, LogTime, OperationId};

use super::lost_interval::period::{self, Loss, LossCause};
use super::lost_interval::waiting::{backlog, pending_timers, unread};
use crate::operation::steps::{self, Standing};
use crate::operation::verdict::Verdict;
use crate::operation::{failure_step, held, local_commit};
use crate::state::{Group, State};

/// What is in doubt for one consumer group.
#[derive(Clone, Debug)]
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
/// `later` holds the versions of operations that the source still has, oldest first. Their evidence is kept. The result has
/// one entry per contracted group, ordered by queue and name.
pub fn mark_lost_interval(
    state: &mut State,
    now: LogTime,
    later: impl IntoIterator<Item = Arc<Operation>>,
) -> Vec<LostGroup> {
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
    for (_, known) in state.ledger().operations.from(0).filter(|(_, known)| known.effect == Effect::Confirmed)
    {
        *proven.entry(known.group).or_default() += waiting_messages_of(state, known);
    }
    let contracted: Vec<Group> =
        state.ledger().contracts.keys().filter_map(|id| state.groups().get(id).cloned()).collect();
    let mut groups = Vec::new();
    for group in contracted {
        mark_group(state, &group);
        let backlog = backlog(state, &group);
        let count = |counts: &BTreeMap<GroupId, u64>| counts.get(&group.id).copied().unwrap_or(0);
        groups.extend(state.queues().get(&group.queue).map(|queue| LostGroup {
            queue: Arc::clone(&queue.name),
            group: Arc::clone(&group.name),
            messages: backlog.saturating_sub(count(&proven))
                + pending_timers(state, &queue.name, state.last_stamp()),
            operations:
                state.ledger().all_open(group.id).filter(|known| known.effect == Effect::Unknown).count()
                    as u64,
            confirmed: count(&confirmed),
        }));
    }
    let period = period::recorded(state, Loss::certain(LossCause::Restore));
    state.apply_attribute(&AttributeRecord::set(Owner::Log, period)).expect("the log always exists");
    state.forget_notes();
    groups.sort_by(|one, other| (&one.queue, &one.group).cmp(&(&other.queue, &other.group)));
    groups
}

fn store(state: &mut State, operation: Operation) {
    state
        .apply(&Delta::Ledger(LedgerDelta::Operation(Arc::new(operation))))
        .expect("an operation applies to any state");
}

/// A later version of an operation, adapted to the restored cursors. `None` if it adds nothing or its group has no contract.
fn merge(state: &State, now: LogTime, later: &Operation) -> Option<Operation> {
    let contract = state.ledger().contract_of(later)?;
    let stored = state.ledger().operations.get(&later.id);
    if let Some(stored) = stored
        && (stored.effect, &stored.evidence) == (Effect::Confirmed, &later.evidence)
        && Verdict::of(later) == Verdict::DoubleEffect
    {
        let Operation { mut trail, origin, progress, runs, commit, termination, acks, doubt, .. } =
            later.clone();
        trail.edit().decided_by.clone_from(&stored.trail.decided_by);
        return Some(Operation {
            trail,
            origin,
            progress,
            runs,
            commit,
            termination,
            acks,
            doubt,
            ..Operation::clone(stored)
        });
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
        None => {
            // Its next copy in the review queue can get the same place, and would then be listed twice.
            merged.deliveries.retain(|delivery| Some(delivery.partition) != later.lane);
            merged.deliveries.iter_mut().for_each(|delivery| delivery.place = Place::Passed);
        }
    }
    if let Some(attempt) = &mut merged.attempt {
        attempt.call_before =
            attempt.call_before.min(now.plus_seconds(u64::from(contract.attempt_max_seconds)));
    }
    // Its contract version may be lost too. Without one, its record could not show its key and messages.
    if merged.effect != Effect::Confirmed
        && state.cited_version(&merged).is_none()
        && let Some(current) = state.current_version(merged.group)
    {
        merged.version = current.def.version;
        merged.origin.edit().cited_version =
            Some(CitedVersion { queue: current.queue_id, changed: current.def.changed });
    }
    if merged.settlement == Settlement::Intended {
        merged.settlement = Settlement::Open;
    }
    // Whatever the application's steps pushed is lost with those commits, so they run again. They are idempotent.
    merged.commit.clear(|commit| &mut commit.report);
    if merged.termination.concluded != stored.and_then(|stored| stored.termination.concluded) {
        failure_step::reset(&mut merged);
    }
    // The review queue delivers no message of a settled operation, so the step would never run.
    let is_parked = |known: &Delivery| known.place == Place::Waiting && Some(known.partition) == merged.lane;
    if local_commit::is_missing(&merged) && merged.deliveries.iter().any(is_parked) {
        merged.settlement = Settlement::Open;
    }
    let is_awaited = merged
        .deliveries
        .iter()
        .any(|known| known.place == Place::Waiting && Some(known.partition) != merged.lane);
    if Standing::of(&merged) == Standing::Confirmed && !is_awaited && !local_commit::is_missing(&merged) {
        let time = merged.times.effect;
        steps::give_up(&mut merged, Cause::Recovered.reason(), &later.trail.decided_by, time); // settles a confirmed effect without an ack
    }
    Some(merged)
}

fn mark_group(state: &mut State, group: &Group) {
    let (time, ledger) = (state.last_stamp(), state.ledger());
    let awaiting_steps = ledger.uncommitted_after(Default::default()).map(|(_, known)| known);
    let unfinished = ledger.all_open(group.id).chain(awaiting_steps.filter(|known| known.group == group.id));
    for mut operation in unfinished.map(|known| Operation::clone(known)).collect::<Vec<_>>() {
        held::hold(&mut operation, time);
        store(state, operation);
    }
    let mark = AttributeRecord::set(LostInterval::key(group.queue, &group.name), LostInterval(time));
    state.apply_attribute(&mark).expect("the queue of a group exists");
}

fn waiting_messages_of(state: &State, operation: &Operation) -> u64 {
    let Some(group) = state.groups().get(&operation.group) else { return 0 };
    operation
        .deliveries
        .iter()
        .filter(|known| unread(state, group, known.partition).contains(&known.offset.0))
        .count() as u64
}
