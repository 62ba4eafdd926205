//! Runs transactions, which commit acks, pushes and steps of operations together or not at all.
//!
//! A transaction has two phases within one step of the storage thread. The first plans every part against the current
//! state, checks that all of them fit the open commit, and admits the pushes. The second stages the parts and cannot
//! fail. They all land in one group commit, so a crash keeps all of them or none. A transaction that has to wait drops
//! its plans, and makes them again in its next step.
//!
//! A rejected transaction has two effects. The ledger records its `completed` acks if none had evidence, because their
//! handlers ran regardless. And the deliveries that it would have acknowledged are excused, so that the rejection does
//! not count as their failure.
//!
//! If a client resends a transaction that has committed, its acks are rejected instead of being accepted as repeats.
//! The resend therefore rolls back, and its pushes are not stored twice.

pub(crate) mod rider;

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::ledger::{Effect, Operation};
use comb_storage::meters::Event;
use comb_storage::types::{LeaseId, PartitionId};
use hashbrown::HashMap;

use self::rider::{Decided, Rider, RiderFootprint};
use super::append::admission::{AppendAdmission, AppendOrigin, list_messages};
use super::append::need_partitions;
use super::append::plan::{AdmittedAppend, AppendPlan, plan_push};
use super::append::stage::stage_append;
use super::metering::count_batch;
use super::push::routing::PushRoutes;
use crate::delivery::Dispatcher;
use crate::delivery::ack::{
    self, AckOutcome, AckOverlay, AckPlan, AckSet, follow_ack, load_ahead, merge_leaseless, plan_ack,
};
use crate::delivery::metering::count_acked;
use crate::evidence::EvidenceKeeper;
use crate::evidence::acks::follow_unit;
use crate::evidence::holes::{close_holes, step_bytes};
use crate::evidence::lost_interval::holding::is_holding;
use crate::evidence::perform::step_verdict;
use crate::evidence::stage::{Ahead, ledger_room, stage_operation, stage_operations};
use crate::evidence::view::record_bytes;
use crate::operation::unproven::lease;
use crate::protocol::evidence::{StepRequest, StepVerdict};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{
    AckItem, AckRefusal, AckStatus, AckVerdict, BrokerError, PushGroup, Reference, RetryAfter,
    RollbackReason, Transaction, TransactionAck, TransactionReply,
};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::state::cursors;
use crate::state::journal::Fit;

/// A transaction request, with its acks grouped for planning.
#[derive(Debug)]
pub struct TransactionWork {
    pub transaction: Transaction,
    /// The acks, grouped by partition, consumer group and lease, in order of first appearance.
    pub(crate) ack_groups: Vec<AckSet>,
    /// The index of the first ack that does not identify a message, and the reason.
    malformed: Option<(usize, AckRefusal)>,
    /// Reports a message that is already stored as a duplicate, as a push does, instead of rolling back.
    pub(crate) skips_duplicates: bool,
    routes: PushRoutes,
}

impl TransactionWork {
    /// Groups the acks. An ack without a lease gets the lease that the rest of the transaction names, if there is just
    /// one. `delays` holds the redelivery delay of each ack, or is empty.
    #[must_use]
    pub fn new(transaction: Transaction, delays: &[Option<RetryAfter>]) -> TransactionWork {
        let common = common_lease(&transaction);
        let mut groups: Vec<AckSet> = Vec::new();
        let mut malformed = None;
        let mut known: HashMap<(PartitionId, &str, Reference<LeaseId>), usize> = HashMap::new();
        for (index, ack) in transaction.acks.iter().enumerate() {
            let lease = match ack.item.lease {
                Reference::Absent => common,
                own => own,
            };
            match ack::address(&ack.item) {
                Err(refusal) => malformed = malformed.or(Some((index, refusal))),
                Ok((partition, _)) => {
                    let at = *known.entry((partition, &ack.group, lease)).or_insert(groups.len());
                    match groups.get_mut(at) {
                        Some(group) => group.items.push(index),
                        None => groups.push(AckSet::new(partition, lease, index)),
                    }
                }
            }
        }
        drop(known);
        AckSet::share_failures(&mut groups, |index| transaction.acks.get(index).map(|ack| ack.item.status));
        AckSet::share_delays(&mut groups, delays);
        TransactionWork {
            transaction,
            ack_groups: groups,
            malformed,
            skips_duplicates: false,
            routes: PushRoutes::default(),
        }
    }

    /// Replaces the acks, for a caller that derives them from the state in each step.
    pub(crate) fn set_acks(&mut self, acks: Vec<TransactionAck>) {
        let transaction = Transaction { acks, ..std::mem::take(&mut self.transaction) };
        let routes = std::mem::take(&mut self.routes);
        *self = Self { routes, skips_duplicates: self.skips_duplicates, ..Self::new(transaction, &[]) };
    }
}

/// The lease that the acks and the required leases name, or `Absent` if they name none or several.
fn common_lease(transaction: &Transaction) -> Reference<LeaseId> {
    let own = transaction.acks.iter().map(|ack| ack.item.lease);
    let mut named =
        transaction.required.iter().copied().chain(own).filter(|lease| *lease != Reference::Absent);
    match named.next() {
        Some(first) if named.all(|other| other == first) => first,
        _ => Reference::Absent,
    }
}

fn rolled_back(reason: RollbackReason, why: &str) -> Abort {
    // The resend of a committed transaction fails on its own effects: stored ids, a released lease, a step already
    // taken.
    let caveat = match reason {
        RollbackReason::TooLarge => "",
        _ => " (if this request was sent before, an earlier attempt may have committed)",
    };
    let error = format!("{why}{caveat}; the transaction rolled back");
    Abort::RolledBack { reason, error, ack: None }
}

fn rejected(index: usize, refusal: AckRefusal) -> Abort {
    let mut abort = rolled_back(RollbackReason::RejectedAck, &format!("ack {index} was refused: {refusal}"));
    if let Abort::RolledBack { ack, .. } = &mut abort {
        *ack = Some(index);
    }
    abort
}

/// The plans for the parts of a transaction. They are valid only in the step that made them.
struct TransactionPlan<'a> {
    /// The operations after the transaction's steps.
    steps: Ahead,
    acks: Vec<AckPlan<'a>>,
    pushes: Vec<AppendPlan>,
}

/// Runs a transaction and a rider as one unit. Pass the reply to [`TransactionWork::finish`].
pub(crate) fn transaction<R: Rider>(
    cx: &mut Staging<'_>,
    dispatcher: &mut Dispatcher,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    work: &mut TransactionWork,
    rider: R,
) -> Result<Decided<R::Output, R::Rejection>, Interrupt> {
    let TransactionWork { transaction, ack_groups: groups, malformed, skips_duplicates, routes } = work;
    routes.apply(cx, &mut transaction.pushes);
    // The shard check reads the acked partitions. If they are on disk, one wait also loads those of the pushes.
    if let acked @ Err(_) = cx.state.need(groups.iter().map(|group| group.partition)) {
        Wait::both(acked, need_partitions(cx, &transaction.pushes))?;
    }
    let admission = AppendAdmission::new(AppendOrigin::Transaction);
    let prepared = admission.prepare(cx, &mut transaction.pushes, |parts, batches| {
        parts.transaction(transaction.acks.iter().map(|ack| &ack.item), rider.is_split());
        list_messages(parts, batches);
        rider.list(parts);
    });
    let prepared = match prepared {
        Err(Interrupt::Failed(error)) => {
            let is_temporary = !matches!(error, BrokerError::CrossShard(_)) && !error.is_too_large();
            excuse_deliveries(cx, dispatcher, transaction, groups, is_temporary)?;
            return Err(error.into());
        }
        other => other?,
    };
    if !transaction.acks.is_empty() {
        cx.serve_consumer();
    }
    let ack_of = |group: &AckSet| transaction.acks.get(*group.items.first()?);
    merge_leaseless(cx, groups, |group| ack_of(group).map_or("", |ack| &ack.group));
    let removed = if transaction.pushes.is_empty() { Vec::new() } else { rider.removed_timers(cx) };
    let planned = match *malformed {
        Some((index, refusal)) => Err(rejected(index, refusal)),
        None => plan_transaction(cx, keeper, transaction, groups, (*skips_duplicates, &removed)),
    };
    let planned = planned.and_then(|planned| {
        let cursors = planned.acks.iter().map(|plan| (plan.key(), plan.state().next)).collect();
        let mut footprint =
            RiderFootprint { cursors, pushes: &transaction.pushes, ..RiderFootprint::default() };
        let rider_plan = match rider.plan(cx, &mut footprint)? {
            Ok(rider_plan) => rider_plan,
            Err(rejection) => return Ok(Err(rejection)),
        };
        check_capacity(cx, transaction, &planned, &footprint)?;
        let (batches, finished) = (&transaction.pushes, planned.acks.iter().map(|plan| plan.key().1));
        let admitted = prepared.admit(cx, (keeper, retention), batches, finished, footprint.cursors)?;
        Ok(Ok((planned, rider_plan, admitted)))
    });
    let (TransactionPlan { steps, mut acks, pushes }, rider_plan, admitted) = match planned {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(rejection)) => {
            excuse_deliveries(cx, dispatcher, transaction, groups, R::is_temporary(&rejection))?;
            cx.meters.all.rolled_back.add(1);
            return Ok(Err(rejection));
        }
        Err(Abort::Interrupted(blocked @ Interrupt::Blocked(_))) => return Err(blocked),
        Err(abort) => {
            if transaction.steps.is_empty() {
                record_rolled_back_acks(cx, keeper, transaction, groups)?;
            }
            let is_temporary = match &abort {
                Abort::Interrupted(Interrupt::Failed(error)) => !error.is_too_large(),
                Abort::Interrupted(_) => true,
                Abort::RolledBack { .. } => false,
            };
            excuse_deliveries(cx, dispatcher, transaction, groups, is_temporary)?;
            cx.meters.all.rolled_back.add(1);
            return match abort {
                Abort::RolledBack { reason, error, ack } => {
                    if let Some(ack) = ack.and_then(|index| transaction.acks.get(index))
                        && let Reference::Id(partition) = ack.item.partition
                    {
                        cx.count_rejected_acks(partition, &ack.group, 1);
                    }
                    Ok(Ok((TransactionReply::RolledBack { reason, error }, None)))
                }
                Abort::Interrupted(interrupt) => Err(interrupt),
            };
        }
    };
    let append = AdmittedAppend::new(cx, (&prepared, &admitted), &transaction.pushes, &pushes, (0, 0))?;
    let (steps, changed) = stage_steps(cx, &transaction.steps, steps);
    let moved: Vec<bool> = acks.iter().map(|plan| plan.cost().1 > 0).collect();
    let mut ack_verdicts = vec![AckVerdict::default(); transaction.acks.len()];
    for (group, plan) in groups.iter().zip(&mut acks) {
        let partition = plan.key().0;
        follow_unit(cx.state, partition, plan.operations_mut());
        dispatcher.stage_ack(cx, plan);
        group.store_verdicts(plan.verdicts().iter().copied(), &mut ack_verdicts);
    }
    // These calls move cursors, so they must follow the acks, which were planned against the old positions.
    close_holes(cx, &changed);
    acks.iter().zip(moved).filter(|(_, moved)| *moved).for_each(|(plan, _)| follow_ack(cx, plan));
    stage_append(cx, append);
    cx.meters.begin(Event::Transactions);
    let status = |item: usize| transaction.acks.get(item).map(|ack| ack.item.status);
    count_acked(cx, groups, &ack_verdicts, status, Event::Transactions);
    for (batch, plan) in transaction.pushes.iter().zip(&pushes) {
        count_batch(cx, batch, &plan.verdicts, Some(Event::Transactions));
    }
    let output = rider.stage(cx, rider_plan);
    let pushes = routes.restore(pushes.into_iter().map(|plan| plan.verdicts).collect());
    Ok(Ok((TransactionReply::Committed { acks: ack_verdicts, pushes, steps }, Some(output))))
}

/// Keeps the rejection of a transaction from counting against the messages that it acknowledges.
fn excuse_deliveries(
    cx: &mut Staging<'_>,
    dispatcher: &mut Dispatcher,
    transaction: &Transaction,
    groups: &[AckSet],
    is_temporary: bool,
) -> Result<(), Interrupt> {
    let held = groups.iter().map(|group| match group.lease {
        Reference::Absent => {
            let ack = transaction.acks.get(*group.items.first()?)?;
            ack::plain_lease(cx, group, &ack.group).map(Reference::Id)
        }
        named => Some(named),
    });
    let leases = held.flatten().chain(transaction.required.iter().copied());
    let leases: BTreeSet<LeaseId> =
        leases.filter_map(|lease| if let Reference::Id(id) = lease { Some(id) } else { None }).collect();
    Ok(leases.into_iter().try_for_each(|lease| dispatcher.excuse_rejected(cx, lease, is_temporary))?)
}

fn plan_transaction<'a>(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    transaction: &'a Transaction,
    groups: &[AckSet],
    (skips_duplicates, removed_timers): (bool, &[u64]),
) -> Result<TransactionPlan<'a>, Abort> {
    check_required(cx, &transaction.required)?;
    let steps = plan_steps(cx, keeper, &transaction.steps)?;
    let acks = plan_acks(cx, keeper, transaction, groups, &steps)?;
    let mut pushes = Vec::with_capacity(transaction.pushes.len());
    let mut lookups = Vec::new();
    for batch in &transaction.pushes {
        let mut plan = plan_push(cx, batch, removed_timers);
        if !plan.lookups.is_empty() {
            lookups.append(&mut plan.lookups);
            continue;
        }
        if let Some(original) =
            plan.first_stored.filter(|_| !skips_duplicates).and_then(|index| plan.verdicts.get(index))
        {
            let PushGroup { queue, partition, .. } = batch;
            let (place, id) = (format!("in queue {queue:?}, partition {partition:?}"), original.id);
            let why = match original.stored_at() {
                Some(offset) => {
                    format!("a transaction id is already stored {place}, as message {id} at offset {offset}")
                }
                None => format!("a transaction id is reserved {place}, by the pending timer of message {id}"),
            };
            return Err(rolled_back(RollbackReason::Duplicate, &why));
        }
        pushes.push(plan);
    }
    if !lookups.is_empty() {
        return Err(Wait::Index(lookups).into());
    }
    Ok(TransactionPlan { steps, acks, pushes })
}

/// Checks that the whole transaction fits the open commit.
fn check_capacity(
    cx: &Staging<'_>,
    transaction: &Transaction,
    TransactionPlan { steps, acks, pushes }: &TransactionPlan<'_>,
    rider: &RiderFootprint<'_>,
) -> Result<(), Abort> {
    if rider.adds_data {
        cx.reserve(0)?;
    }
    let stores = pushes.iter().any(|plan| !plan.stores_nothing());
    let (mut run_bytes, mut delta_bytes) = (0, rider.record_bytes);
    let pushes = pushes.iter().zip(&transaction.pushes);
    let costs = acks.iter().map(|plan| plan.cost()).chain(pushes.map(|(plan, batch)| plan.cost(batch)));
    for (run, delta) in costs {
        run_bytes += run;
        delta_bytes += delta;
    }
    acks.iter().map(|plan| plan.cost()).try_for_each(|(run, delta)| cx.admit_letters(run, delta))?;
    delta_bytes += steps.values().map(|operation| step_bytes(operation)).sum::<u64>();
    if delta_bytes > 0 {
        match cx.journal.fits(run_bytes, delta_bytes) {
            Fit::Now => {}
            Fit::Later => return Err(Wait::Room.into()),
            Fit::Full { free_bytes, copies } if stores || !copies => {
                return Err(cx.storage_full(free_bytes).into());
            }
            // The only runs are copies of dead letters, and they fit the space that is reserved for those.
            Fit::Full { .. } => {}
            Fit::TooLarge { limit } => {
                let why = format!(
                    "it takes {} bytes, more than the {limit} of one atomic group (limits.atomic_group_bytes)",
                    run_bytes + delta_bytes
                );
                return Err(rolled_back(RollbackReason::TooLarge, &why));
            }
        }
    }
    Ok(())
}

/// Applies the steps in order to copies of their operations, so that each sees the previous ones. Returns the copies.
fn plan_steps(cx: &Staging<'_>, keeper: &EvidenceKeeper, requests: &[StepRequest]) -> Result<Ahead, Abort> {
    let mut ahead = Ahead::default();
    if !requests.is_empty() && is_holding(cx.state) {
        return Err(Wait::Yield.into());
    }
    for (index, request) in requests.iter().enumerate() {
        let refused = |why: String| {
            rolled_back(RollbackReason::RejectedStep, &format!("step {index} was refused: {why}"))
        };
        let known = match ahead.get(&request.operation) {
            Some(known) => Some(Arc::clone(known)),
            None => keeper.recall_visible(cx, request.operation)?,
        };
        let known = known.ok_or_else(|| refused("no such operation".to_owned()))?;
        let taken = keeper.take_step(cx, &known, request);
        taken.verdict.map_err(|rejection| refused(rejection.to_string()))?;
        ahead.insert(known.id, taken.operation.unwrap_or(known));
    }
    Ok(ahead)
}

/// Stages the operations that `plan_steps` returned. Returns one verdict for each step, and those operations.
fn stage_steps(
    cx: &mut Staging<'_>,
    requests: &[StepRequest],
    steps: Ahead,
) -> (Vec<StepVerdict>, Vec<Arc<Operation>>) {
    let verdicts = requests.iter().filter_map(|request| {
        let operation = steps.get(&request.operation)?;
        Some(step_verdict(cx, operation, request))
    });
    let verdicts = verdicts.collect();
    let changed: Vec<Arc<Operation>> = steps.into_values().collect();
    stage_operations(cx, changed.clone());
    (verdicts, changed)
}

fn check_required(cx: &Staging<'_>, required: &[Reference<LeaseId>]) -> Result<(), Abort> {
    for lease in required {
        let live = match lease {
            Reference::Absent => true,
            Reference::Malformed => false,
            Reference::Id(id) => lease_is_live(cx, *id),
        };
        if !live {
            let name = match lease {
                Reference::Id(id) => id.text(),
                _ => "(not a lease id)".to_owned(),
            };
            let why = format!("required lease {name} is not live: it ended, was released or never existed");
            return Err(rolled_back(RollbackReason::RejectedAck, &why));
        }
    }
    Ok(())
}

/// Whether a lease holds any partition now.
fn lease_is_live(cx: &Staging<'_>, lease: LeaseId) -> bool {
    cx.state.leased_cursors(lease).is_some_and(|holders| {
        holders.iter().any(|holder| {
            if !cx.state.groups().contains_key(&holder.1) {
                // The group was deleted with its queue, although its cursor may not have been removed yet.
                return false;
            }
            let cursor = cx.state.cursor(*holder);
            cursor.and_then(|cursor| cursors::live_lease(&cursor, cx.now)).is_some()
                && cx.sees_partition(holder.0)
        })
    })
}

fn plan_acks<'a>(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    transaction: &'a Transaction,
    groups: &[AckSet],
    steps: &Ahead,
) -> Result<Vec<AckPlan<'a>>, Abort> {
    let mut unit = AckOverlay { operations: steps.clone(), ..AckOverlay::default() };
    let (mut plans, mut ledger_bytes) = (Vec::with_capacity(groups.len()), 0);
    for (at, group) in groups.iter().enumerate() {
        let acks: Vec<_> = group.items.iter().filter_map(|index| transaction.acks.get(*index)).collect();
        let items: Vec<&AckItem> = acks.iter().map(|ack| &ack.item).collect();
        let first = group.items.first().copied().unwrap_or_default();
        let consumer = acks.first().map_or("", |ack| ack.group.as_str());
        let plan = match plan_ack(cx, keeper, consumer, group, &items, &unit) {
            AckOutcome::Plan(plan) => *plan,
            AckOutcome::Refused(refusal) => return Err(rejected(first, refusal)),
            AckOutcome::Load(wait) => {
                let acks =
                    |index: usize| transaction.acks.get(index).map(|ack| (ack.group.as_str(), &ack.item));
                return Err(load_ahead(cx, keeper, wait, groups.iter().skip(at + 1), acks).into());
            }
        };
        let refused = group
            .items
            .iter()
            .zip(plan.verdicts())
            .find_map(|(index, verdict)| verdict.refusal.map(|refusal| (*index, refusal)));
        if let Some((index, refusal)) = refused {
            return Err(rejected(index, refusal));
        }
        // Under a contract, a repeat of the ack that ended a lease normally succeeds. A transaction rejects it, because
        // its other parts would be repeated too.
        if let Reference::Id(named) = group.lease
            && plan.verdicts().iter().any(|verdict| verdict.noop)
            && cx.state.cursor(plan.key()).and_then(|cursor| cursor.lease).is_none_or(|held| held.id != named)
        {
            return Err(rejected(first, AckRefusal::Lease));
        }
        unit.cursors.insert(plan.key(), plan.state());
        let operations = plan.operations().iter();
        unit.operations.extend(operations.map(|(id, operation)| (*id, Arc::clone(operation))));
        // Each plan may hold its own copy of an operation with thousands of messages. To limit that memory, stop as
        // soon as `check_capacity` is certain to reject the transaction.
        ledger_bytes += if plan.operations().is_empty() { 0 } else { plan.cost().1 };
        plans.push(plan);
        if ledger_bytes > 0 && matches!(cx.journal.fits(0, ledger_bytes), Fit::TooLarge { .. }) {
            break;
        }
    }
    Ok(plans)
}

/// Why a transaction is not staged.
enum Abort {
    RolledBack {
        reason: RollbackReason,
        error: String,
        /// The index of the ack that was rejected.
        ack: Option<usize>,
    },
    Interrupted(Interrupt),
}

impl<T: Into<Interrupt>> From<T> for Abort {
    fn from(cause: T) -> Abort {
        Abort::Interrupted(cause.into())
    }
}

/// Records the `completed` acks of a rolled-back transaction that carried no evidence at all: its handler ran
/// regardless. If it returns a wait, call it again afterwards.
fn record_rolled_back_acks(
    cx: &mut Staging<'_>,
    keeper: &EvidenceKeeper,
    transaction: &Transaction,
    groups: &[AckSet],
) -> Result<(), Wait> {
    let has_evidence = || transaction.acks.iter().any(|ack| ack.item.evidence.is_some());
    if cx.state.ledger().contracts.is_empty() || has_evidence() {
        return Ok(());
    }
    for group in groups {
        let acks = || group.items.iter().filter_map(|index| transaction.acks.get(*index));
        let items = acks().map(|ack| &ack.item).filter(|item| item.status == AckStatus::Completed);
        let items: Vec<&AckItem> = items.collect();
        let consumer = acks().next().map_or("", |ack| ack.group.as_str());
        let plan = match plan_ack(cx, keeper, consumer, group, &items, &AckOverlay::default()) {
            AckOutcome::Plan(plan) => plan,
            AckOutcome::Load(block) => return Err(block),
            AckOutcome::Refused(_) => continue,
        };
        let doubt = |known: &Arc<Operation>| (lease(known), known.effect == Effect::Unknown);
        for operation in plan.operations().values() {
            if cx.state.ledger().operations.get(&operation.id).map(doubt) == Some(doubt(operation)) {
                continue;
            }
            ledger_room(cx, record_bytes(operation))?;
            stage_operation(cx, Arc::clone(operation));
        }
    }
    Ok(())
}
