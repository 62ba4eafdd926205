//! Admission: what a contracted group was handed is entered into the ledger before its worker sees it.
//!
//! Purpose: bind each message of a claim to its operation, and make the worker its owner if it asks for that.
//!
//! Method: the claim is staged already. HTTP read the payloads and found out what each message asks for; here that is compared
//! with what the ledger knows, in memory or in the archive. The worker gets its answer when claim and admission are durable. A
//! daemon that dies between the two leaves a lease that nobody holds, and nothing was attempted.
//!
//! Invariants:
//! - A message that is bound stays bound, whatever its contract says by now.
//! - The same key with another fingerprint is another operation, which inherits nothing and can only be given up.
//!   Fingerprints are compared under the contract version that the known operation cites.
//! - A message that had an operation once, which is beyond its horizon by now, comes back as "unknown", never as new. Also
//!   where a newer message has begun that operation anew.
//! - What messages ask for was found out under the contract that the group still has.
//!
//! Must not: read payloads.

use std::sync::Arc;

use comb_storage::format::alike::Batch;
use comb_storage::format::ledger::{
    Cause, CitedVersion, Conflict, CountedDelivery, Delivery, Effect, Operation, Place, Settlement,
};
use comb_storage::types::{GroupId, LeaseId, Offset, OperationId, OwnerToken, PartitionId, QueueId};
use hashbrown::{HashMap, HashSet};
use indexmap::map::Entry;
use smallvec::SmallVec;

use super::archive::{UNREADABLE, may_be_archived};
use super::create::{Asked, another, new_operation};
use super::details::{admits_alike, repeats};
use super::judge::window;
use super::keeper::EvidenceKeeper;
use super::lost_interval::waiting::{self, doubt_if_restored};
use super::lost_interval::{period, power_cut};
use super::overflow::{DELIVERY_BYTES, can_list, end_batch_before};
use super::owners::{holds, owner_lives};
use super::stage::{Ahead, ledger_room, stage_operation, stage_operations};
use super::tokens::owner_token;
use super::view::{record_bytes, view_of};
use crate::operation::step::Step;
use crate::operation::steps::{Standing, give_up, may_be_attempted};
use crate::operation::{failure_step, history, stale_commit, unresolved};
use crate::protocol::evidence::{
    Admission, Admit, Admitted, DifferingPush, Intent, MessageDetails, PushedAgain,
};
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::staging::task::{LIGHT_ITEMS, tasks};
use crate::state::State;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::ledger::places::PassedMessages;

/// Messages admitted in one step.
const ADMITTED_PER_STEP: usize = 2048;

/// Batches up to this size are selected without growing a table.
const USUAL_BATCH: usize = 128;

/// List entries of known operations that one step of an admission copies before it yields.
const COPIED_PER_STEP: usize = 16_384;

const UNSUPPORTED: &str =
    "unsupported_schema_version: the message has none of the contract's supportedSchemaVersions";

/// What one step of an admission computes once per operation instead of once per message.
#[derive(Default)]
struct Seen {
    passed: PassedMessages,
    is_owner: Option<bool>,
}

/// Why one step of an admission ended.
enum Entered {
    All,
    /// The lease ended or a contract changed.
    Lost,
    /// The operation of the next message cannot list it.
    Full(Arc<Operation>, PartitionId, Offset),
}

impl EvidenceKeeper {
    /// Carries an admission on; whether lease and contracts were the same all the time.
    fn admit(&self, cx: &mut Staging<'_>, admit: &Admit, done: &mut Vec<Admitted>) -> Result<bool, Wait> {
        self.finish_holding(cx)?;
        done.reserve(admit.messages.len() - done.len());
        let mut entering = Ahead::default();
        let first = done.len();
        let mut counted = Vec::new();
        let outcome = self.enter(cx, admit, done, (&mut entering, &mut counted));
        for messages in counted.chunk_by(PartialEq::eq) {
            messages.first().inspect(|group| waiting::note_delivered(cx, **group, messages.len() as u64));
        }
        // A view shares the operation, so taking it earlier would copy the list for every further message.
        for admitted in done.iter_mut().skip(first).filter(|admitted| !admitted.aside) {
            let known = entering.get(&admitted.operation).filter(|known| has_past(known));
            admitted.past = known.map(|known| Box::new(view_of(cx, known)));
        }
        // Staged together, they share what they have in common.
        stage_operations(cx, entering.into_values().collect());
        match outcome? {
            Entered::All => Ok(true),
            Entered::Lost => Ok(false),
            Entered::Full(operation, partition, offset) => {
                end_batch_before(cx, (partition, operation.group), offset)?;
                let rest =
                    admit.messages.iter().skip(done.len()).take_while(|next| next.partition == partition);
                done.extend(rest.map(|_| admitted(&operation, None, true)));
                Err(Wait::Yield)
            }
        }
    }

    /// Decides as many messages as can be staged together. `entering`: what becomes of their operations. Batches of new
    /// operations are staged at once instead. `counted` receives the group of each message that was counted as undelivered.
    fn enter(
        &self,
        cx: &mut Staging<'_>,
        admit: &Admit,
        done: &mut Vec<Admitted>,
        (entering, counted): (&mut Ahead, &mut Vec<GroupId>),
    ) -> Result<Entered, Wait> {
        let first = done.len();
        let step = admit.messages.iter().skip(first).take(ADMITTED_PER_STEP);
        let ids = step.map(|message| message.intent.operation);
        cx.state.ledger().operations.prefetch_ids(ids.clone());
        let archived = may_be_archived(cx.state, ids);
        let (mut held, mut bytes, mut copied) = (None, 0, 0);
        let mut seen: HashMap<OperationId, Seen> = HashMap::new();
        let usual = MessageDetails::default();
        while let Some(message) = admit.messages.get(done.len()) {
            let details = message.details.as_deref().unwrap_or(&usual);
            let partition = message.partition;
            if held.is_none_or(|(known, _)| known != partition) {
                let group = holder(cx, admit.lease, partition);
                let group = group.filter(|group| {
                    let contract = cx.state.ledger().current(*group);
                    contract.is_some_and(|def| def.changed <= admit.contracted)
                });
                held = group.map(|group| (partition, group));
            }
            let Some((_, group)) = held else { return Ok(Entered::Lost) };
            let Some(is_archived) = archived.get(done.len() - first).copied() else {
                return Err(Wait::Yield);
            };
            let mut operation = self.operation_for(cx, group, message, is_archived, entering)?;
            let is_new =
                !is_archived && is_unknown(cx.state, message, entering) && operation.deliveries.is_empty();
            let mut new = Seen::default();
            let seen = match operation.deliveries.len() {
                0 => &mut new,
                _ if copied > COPIED_PER_STEP && !seen.contains_key(&operation.id) => {
                    return Err(Wait::Yield);
                }
                entries => seen.entry(operation.id).or_insert_with(|| {
                    copied += entries;
                    Seen { passed: PassedMessages::of(&operation), is_owner: None }
                }),
            };
            let at =
                seen.passed.position(cx.state.ledger().places(), &operation, (partition, message.offset));
            let place = at.and_then(|at| operation.deliveries.get(at)).map(|known| known.place);
            if place == Some(Place::Aside) {
                done.push(admitted(&operation, None, true));
                continue;
            }
            // An operation from the source of a restore lists its messages as passed.
            let is_counted = place.is_none_or(|place| place == Place::Passed)
                && waiting::is_counted(cx.state, group, message)?;
            // A listed message can be in doubt too, if a new version of the contract has put its group in doubt.
            let may_be_renamed = || self.possible_predecessor(cx.state, group).map(|_| PushedAgain::ByStep);
            let repeat = if at.is_none() { details.pushed_again.or_else(may_be_renamed) } else { None };
            let may_be_resent = admit.lacks_lookup && waiting::holds_new_work(cx.view(), group);
            let repeat = repeat.or(may_be_resent.then_some(PushedAgain::ByStep));
            if (at.is_none() && check_unlisted(cx, &mut operation, message))
                || doubt_if_restored(cx, &mut operation, message, repeat)?
            {
                seen.is_owner = None;
            }
            if waiting::outlives_period(cx.view(), &operation, message, details.pushed_again.is_some())? {
                if cx.journal.fits(0, bytes + DELTA_BYTES) != Fit::Now {
                    return Err(Wait::Room);
                }
                period::extend(cx);
            }
            if !details.schema_version.is_empty() && operation.origin.schema_version.is_none() {
                Arc::make_mut(&mut operation).origin.edit().schema_version =
                    Some(details.schema_version.clone());
            }
            if details.is_unsupported && is_untouched(&operation) {
                give_up(Arc::make_mut(&mut operation), UNSUPPORTED, "", cx.moment());
            }
            if operation.runs.unresolved_call.is_some() && !owner_lives(cx, &operation) {
                let window = window(cx, &operation);
                if unresolved::stop_after_window(&mut operation, window, cx.moment()) {
                    seen.is_owner = None;
                }
            }
            if failure_step::is_missing(&operation) && !failure_step::was_delivered(&operation) {
                failure_step::note_delivery(Arc::make_mut(&mut operation));
            }
            if operation.commit.doubt.is_some() {
                stale_commit::note_delivery(Arc::make_mut(&mut operation));
            }
            let is_acknowledged = Standing::of(&operation) == Standing::Acknowledged;
            bytes += u64::from(is_counted && counted.last() != Some(&group)) * DELTA_BYTES;
            let bytes_before = bytes;
            bytes += u64::from(is_acknowledged) * DELTA_BYTES; // for `acks`
            bytes += match entering.contains_key(&operation.id) {
                true => DELIVERY_BYTES,
                false if operation.effect == Effect::None => record_bytes(&operation) + DELIVERY_BYTES,
                false => record_bytes(&operation) + DELIVERY_BYTES + history::growth(&operation),
            };
            if at.is_none()
                && !seen.passed.has_spare()
                && !can_list(cx, &operation, (partition, group), message.offset)
            {
                return Ok(Entered::Full(operation, partition, message.offset));
            }
            // Together they may be more than any group commit holds: those that were decided go first.
            if matches!(cx.journal.fits(0, bytes), Fit::Later | Fit::TooLarge { .. }) {
                return Err(Wait::Room);
            }
            let operation = match entering.entry(operation.id) {
                // Another message asked for it just now. With the one from then gone nothing is copied.
                Entry::Occupied(mut known) => {
                    known.insert(operation);
                    known.into_mut()
                }
                Entry::Vacant(new) => new.insert(operation),
            };
            if is_acknowledged {
                note_delivery_after_ack(cx, Arc::make_mut(operation), at, message);
            }
            seen.passed.deliver(Arc::make_mut(operation), at, (partition, message.offset), admit.lease);
            let is_owner = admit.reserve
                && *seen.is_owner.get_or_insert_with(|| {
                    self.judge_step(cx, operation, &Step::Reserve { lease: admit.lease }, None).is_ok()
                });
            let token = is_owner.then(|| owner_token(cx.state, operation.id, operation.fence));
            done.push(admitted(operation, token, false));
            counted.extend(is_counted.then_some(group));
            if is_new && !is_counted && !has_past(operation) {
                let (model, at) = (Arc::clone(operation), done.len());
                let rest = admit.messages.iter().skip(at).zip(archived.iter().skip(at - first));
                let similar = rest.map_while(|(next, is_archived)| {
                    (!is_archived && admits_alike(next, message)).then_some(next)
                });
                if let Some(batch) = admit_copies(cx, &model, similar, bytes, done, entering) {
                    entering.pop(); // the model
                    bytes = bytes_before;
                    cx.stage_batch(batch);
                }
            }
        }
        Ok(Entered::All)
    }

    /// The operation that a message asks for: as it is known, or a new one. `may_be_archived`: not if that is `false`.
    /// `ahead`: operations as they will be in a moment.
    pub(super) fn operation_for(
        &self,
        cx: &Staging<'_>,
        group: GroupId,
        message: &Admission,
        may_be_archived: bool,
        ahead: &Ahead,
    ) -> Result<Arc<Operation>, Wait> {
        if let Some(bound) = cx.state.ledger().at(group, message.partition, message.offset) {
            return Ok(Arc::clone(ahead.get(&bound.id).unwrap_or(bound)));
        }
        let known = |id: OperationId, may_be_archived: bool| match ahead.get(&id) {
            Some(known) => Ok(Some(Arc::clone(known))),
            None if may_be_archived => self.recall(cx, id),
            None => Ok(cx.state.ledger().operations.get(&id).cloned()),
        };
        let Intent { operation: asked, is_keyed, fingerprint } = message.intent;
        let queue = || cx.state.groups().get(&group).map_or(QueueId(0), |known| known.queue);
        let (id, conflicting) = match is_keyed {
            false => (asked, true),
            true => match known(asked, may_be_archived)? {
                Some(known) if known.fingerprint == UNREADABLE => {
                    let asked = Asked { id: asked, queue: queue(), group, fingerprint, conflicting: false };
                    let (effect, times) = (known.effect, known.times);
                    let reason = known.reason.clone();
                    return Ok(Arc::new(Operation { effect, times, reason, ..new_operation(cx, &asked) }));
                }
                Some(known) if repeats(message, &known, || cx.state.operation_view(&known).contract) => {
                    return Ok(taken_over(cx, known, group));
                }
                Some(_) => (another(&message.intent), true),
                None => (asked, false),
            },
        };
        if conflicting && let Some(known) = known(id, true)? {
            return Ok(taken_over(cx, known, group));
        }
        let mut operation = new_operation(cx, &Asked { id, queue: queue(), group, fingerprint, conflicting });
        if !is_keyed {
            operation.reason = "the message has no operation key, or says one of its fields twice".into();
        } else if conflicting {
            operation.origin.edit().conflict = Some(Box::new(Conflict { with: asked, at: cx.moment() }));
        }
        Ok(Arc::new(operation))
    }

    /// Records pushes that were taken for repeats of a message and say something else: intents that nobody will see.
    pub(crate) fn note_differing(&self, cx: &mut Staging<'_>, pushes: &[DifferingPush]) -> Result<(), Wait> {
        for push in pushes {
            let Intent { operation, is_keyed, fingerprint } = push.intent;
            let id = if is_keyed { another(&push.intent) } else { operation };
            let Some(group) = cx.state.groups().get(&push.group).map(|group| (group.queue, group.id)) else {
                continue;
            };
            if self.recall(cx, id)?.is_some() {
                continue;
            }
            let (queue, group) = group;
            let mut operation =
                new_operation(cx, &Asked { id, queue, group, fingerprint, conflicting: true });
            if is_keyed {
                operation.origin.edit().conflict =
                    Some(Box::new(Conflict { with: push.intent.operation, at: cx.moment() }));
            }
            let reason = "a push repeated a transaction id with another payload; nothing of it was stored";
            give_up(&mut operation, reason, "", cx.moment());
            ledger_room(cx, record_bytes(&operation))?;
            stage_operation(cx, Arc::new(operation));
        }
        Ok(())
    }
}

/// Whether no worker has received an operation yet. One that has started continues under its own contract version.
fn is_untouched(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Indeterminate)
        && operation.deliveries.iter().all(|delivery| delivery.count == 0)
}

/// Whether a message has a key that no operation in memory has.
fn is_unknown(state: &State, message: &Admission, entering: &Ahead) -> bool {
    message
        .intent
        .keyed()
        .is_some_and(|id| state.ledger().operations.row(id).is_none() && !entering.contains_key(&id))
}

/// Admits messages as copies of `model`, the new operation of the message before them, until one is not new or does not fit.
/// Returns the batch of the model and its copies, if there are any. `bytes` is the room that the model and `entering` need.
///
/// The model is not in doubt after a seek or a restore, so no later message of its partition is.
fn admit_copies<'a>(
    cx: &Staging<'_>,
    model: &Operation,
    messages: impl Iterator<Item = &'a Admission>,
    mut bytes: u64,
    done: &mut Vec<Admitted>,
    entering: &Ahead,
) -> Option<Batch> {
    let [Delivery { partition, offset: mut last, .. }] = *model.deliveries else { return None };
    let bound = cx.state.ledger().within(model.group, partition, last..Offset(u64::MAX)).next();
    let (end, cost) = (bound.map_or(Offset(u64::MAX), |(offset, _)| offset), record_bytes(model));
    let mut ids = HashSet::with_capacity(USUAL_BATCH);
    let mut copies = SmallVec::<[&Admission; USUAL_BATCH]>::new();
    copies.extend(messages.take_while(|message| {
        let follows = message.partition == partition && (last.next()..end).contains(&message.offset);
        (last, bytes) = (message.offset, bytes + cost);
        follows
            && is_unknown(cx.state, message, entering)
            && cx.journal.fits(0, bytes) == Fit::Now
            && ids.insert(message.intent.operation)
    }));
    if copies.is_empty() {
        return None;
    }
    let mut batch = Batch::new(model.clone(), 1 + copies.len());
    for &Admission { offset, intent: Intent { operation: id, fingerprint, .. }, .. } in copies {
        batch.push(id, fingerprint, offset, "");
        let token = model.owner.map(|_| owner_token(cx.state, id, model.fence));
        done.push(Admitted { operation: id, ..admitted(model, token, false) });
    }
    Some(batch)
}

/// Keeps the statement of an acknowledged operation as it is, and records an anomaly if the group had passed this message.
fn note_delivery_after_ack(
    cx: &Staging<'_>,
    operation: &mut Operation,
    at: Option<usize>,
    message: &Admission,
) {
    let time = cx.moment();
    if operation.acks.credited.is_none()
        && let Some(credited) = operation.acknowledged_delivery()
    {
        operation.acks.edit().credited = Some(Box::new(CountedDelivery { at: time, ..credited }));
    }
    let known = at.and_then(|at| operation.deliveries.get(at));
    if known.is_some_and(|known| known.place == Place::Passed)
        || was_passed(cx.state, operation.group, message)
    {
        let Admission { partition, offset, .. } = *message;
        let count = known.map_or(1, |known| known.count).saturating_add(1);
        operation.acks.edit().redelivered =
            Some(Box::new(CountedDelivery { partition, offset, count, at: time }));
    }
}

/// Handles a message that its operation does not list. If the group passed it before, its evidence has expired and the
/// effect is unknown. Returns whether the operation changed.
pub(super) fn check_unlisted(cx: &Staging<'_>, operation: &mut Arc<Operation>, message: &Admission) -> bool {
    let is_lost = may_be_attempted(operation) && was_passed(cx.state, operation.group, message);
    if is_lost {
        lose_evidence(cx, Arc::make_mut(operation));
    }
    is_lost
}

/// The group that holds a partition under a live lease.
fn holder(cx: &Staging<'_>, lease: LeaseId, partition: PartitionId) -> Option<GroupId> {
    let holders = cx.state.leased_cursors(lease)?;
    let (_, group) = *holders.iter().find(|(held, _)| *held == partition)?;
    holds(cx, lease, (partition, group)).then_some(group)
}

/// Whether a group had passed a message before it was moved back.
fn was_passed(state: &State, group: GroupId, message: &Admission) -> bool {
    let key = (message.partition, group);
    let floor = state.ledger().floors.get(&key).copied();
    let floor = floor.max(state.cursor(key).map(|cursor| cursor.next));
    floor.is_some_and(|floor| message.offset < floor)
}

/// One of its messages was passed once, and nobody knows any more what was done for it.
pub(super) fn lose_evidence(cx: &Staging<'_>, operation: &mut Operation) {
    history::doubt(operation, Cause::EvidenceExpired.reason(), cx.moment());
}

fn admitted(operation: &Operation, token: Option<OwnerToken>, aside: bool) -> Admitted {
    let standing = Standing::of(operation);
    Admitted {
        operation: operation.id,
        standing,
        fence: operation.fence,
        token,
        aside,
        past: None,
        seconds_since_restore: None,
    }
}

/// Whether the worker needs more of the record than its state.
fn has_past(operation: &Operation) -> bool {
    operation.attempt.is_some()
        || operation.handoff.is_some()
        || operation.evidence.is_some()
        || !operation.reason.is_empty()
        || operation.settlement == Settlement::Terminal
}

/// A group that was deleted and created again, alone or with its queue, finds its operations by name. They belong to the new
/// group from then on, and it has passed none of their messages.
fn taken_over(cx: &Staging<'_>, mut operation: Arc<Operation>, group: GroupId) -> Arc<Operation> {
    if operation.group != group {
        let operation = Arc::make_mut(&mut operation);
        if let Some(cited) = cx.state.cited_version(operation) {
            operation.origin.edit().cited_version =
                Some(CitedVersion { queue: cited.queue_id, changed: cited.def.changed });
        }
        operation.queue = cx.state.groups().get(&group).map_or(operation.queue, |known| known.queue);
        (operation.group, operation.lane) = (group, None);
        operation.deliveries.iter_mut().for_each(|delivery| delivery.place = Place::Passed);
    }
    operation
}

tasks! {
    impl Task for Admit => Option<Vec<Admitted>> {
        |admit, cx, keeper: EvidenceKeeper| {
            let mut done = std::mem::take(&mut admit.done);
            match keeper.admit(cx, admit, &mut done) {
                Ok(is_admitted) => Ok(is_admitted.then(|| power_cut::with_doubts(cx.view(), done))),
                Err(wait) => {
                    admit.done = done;
                    Err(wait.into())
                }
            }
        };

        fn weight(&self) -> usize {
            usize::MAX
        }

        fn is_light(&self) -> bool {
            self.messages.len() <= LIGHT_ITEMS
        }
    }
}
