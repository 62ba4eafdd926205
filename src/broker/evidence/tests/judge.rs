//! What must be true after each action, whatever it was.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::format::contract::Boundary;
use comb_storage::format::ledger::{Effect, Event, EventKind, Operation, Place, Settlement};
use comb_storage::types::{GroupId, Offset, OperationId, PartitionId};

use super::world::{GROUPS, Held, QUEUE, World};
use crate::delivery::ready::{Visibility, evaluate};
use crate::evidence::acks::contract_over;
use crate::evidence::tasks::ReadOperation;
use crate::operation::history;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{Admission, StepRequest, StepVerdict};
use crate::protocol::{AckItem, AckStatus, AckVerdict};
use crate::staging::stamps::minted_at;
use crate::state::cursors::live_lease;

/// Whether a record has this result.
fn has(operation: &Operation, result: &str) -> bool {
    operation.evidence.iter().chain(operation.contrary_results()).any(|known| known.result == result)
}

/// When an operation may be forgotten, in microseconds.
fn kept_until(operation: &Operation) -> u64 {
    match Standing::of(operation).is_settled() {
        true => operation.times.settled.0 + u64::from(operation.horizon_seconds) * 1_000_000,
        false => u64::MAX,
    }
}

impl World {
    pub(super) fn judge(&mut self) {
        self.judge_effects();
        self.judge_waiting();
        self.judge_histories();
        self.judge_doubt();
        self.judge_cursors();
        self.judge_progress();
        self.judge_evidence();
        let state = &self.bench.core.state;
        assert!(
            state.ledger().uses.keys().all(|lease| state.leases.contains_key(lease)),
            "a use without a lease"
        );
    }

    /// What happened, or may happen at any moment, can be attempted by nobody else.
    fn judge_effects(&self) {
        for id in self.provider.taken(self.bench.core.now) {
            let Some(known) = self.bench.core.state.ledger().operations.get(&id) else { continue };
            assert!(
                matches!(known.effect, Effect::Attempted | Effect::Unknown | Effect::Confirmed),
                "the effect happened or may happen, and the ledger has {known:?}"
            );
        }
    }

    /// An ack without evidence does not outlive its lease, and a parked operation is never shown as finished.
    fn judge_doubt(&self) {
        let (state, now) = (&self.bench.core.state, self.bench.core.now);
        for known in state.ledger().operations.values().filter(|known| !Standing::of(known).is_settled()) {
            let cursor = |partition| state.cursors().get(&(partition, known.group)).unwrap_or_default();
            if known.acks.unproven.is_some() && known.effect != Effect::Unknown {
                let is_leased =
                    known.deliveries.iter().any(|own| live_lease(&cursor(own.partition), now).is_some());
                assert!(is_leased, "the handler could run again: {known:?}");
            }
            for own in known.deliveries.iter().filter(|_| known.lane.is_some()) {
                let next = cursor(own.partition).next;
                let mut shown = state.unresolved(own.partition, known.group, next);
                assert!(
                    own.offset >= next || shown.any(|shown| shown.offset == own.offset),
                    "hidden: {known:?}"
                );
            }
        }
    }

    /// The history accounts for every attempt and for the current state.
    fn judge_histories(&self) {
        for known in self.bench.core.state.ledger().operations.values() {
            let events = history::of(known);
            let count = |kind| events.list.iter().filter(|event: &&Event| event.kind == kind).count();
            let confirmations = count(EventKind::Confirmed) + count(EventKind::ReconciledHappened);
            let is_explained = count(EventKind::Attempted) == known.attempts as usize
                && confirmations == usize::from(known.effect == Effect::Confirmed)
                && count(EventKind::HandedOff) == usize::from(known.handoff.is_some())
                && count(EventKind::Terminated)
                    == count(EventKind::Reopened) + usize::from(known.settlement == Settlement::Terminal);
            assert!(is_explained || events.omitted > 0, "{events:?} does not explain {known:?}");
        }
    }

    /// An acknowledgement waits for as long as its lease lives.
    fn judge_waiting(&self) {
        let core = &self.bench.core;
        for known in
            core.state.ledger().operations.values().filter(|known| known.settlement == Settlement::Intended)
        {
            let places = known.deliveries.iter().filter(|known| known.place == Place::Waiting);
            let waits = places.clone().any(|place| {
                let cursor = core.state.cursors().get(&(place.partition, known.group)).unwrap_or_default();
                live_lease(&cursor, core.now).is_some() && cursor.next <= place.offset
            });
            assert!(waits, "nothing holds this up: {known:?}");
        }
    }

    /// No cursor passes an operation without evidence.
    fn judge_cursors(&mut self) {
        let state = &self.bench.core.state;
        let mut cursors = BTreeMap::new();
        let mut passes = Vec::new();
        for partition in state.partitions().values().filter(|known| known.dead_letters_of().is_none()) {
            let Some(queue) = state.queues().get(&partition.queue) else { continue };
            for group in queue.groups.values() {
                let key = (partition.id, *group);
                let Some(cursor) = state.cursors().get(&key) else { continue };
                cursors.insert(key, cursor);
                let Some(contract) = state.ledger().current(*group) else {
                    continue;
                };
                let before = self.cursors.get(&key).copied().unwrap_or_default();
                let older = |lease: &comb_storage::format::delta::Lease| {
                    minted_at(lease.id) < minted_at(contract.since)
                };
                if self.skips || before.lease.as_ref().is_some_and(older) {
                    continue;
                }
                for offset in (before.next.max(partition.start).0..cursor.next.0).map(Offset) {
                    passes.push((partition.id, *group, offset));
                    let passed = self.row_at(key, offset);
                    let passed = passed.unwrap_or_else(|| panic!("{key:?} passed {offset} without a row"));
                    let proven = match passed.settlement {
                        Settlement::Acknowledged | Settlement::ByLane => {
                            passed.effect == Effect::Confirmed || passed.handoff.is_some()
                        }
                        Settlement::Terminal => true,
                        // In the lane, or opened again after it went to the dead letters.
                        Settlement::Open | Settlement::Intended => {
                            passed.lane.is_some() || self.aside.contains(&(partition.id, *group, offset))
                        }
                    };
                    assert!(proven, "{key:?} passed {offset}: {passed:?}");
                }
            }
        }
        self.cursors = cursors;
        self.passed.extend(passes);
        for known in self.bench.core.state.ledger().operations.values() {
            let aside = known.deliveries.iter().filter(|delivery| delivery.place == Place::Aside);
            self.aside.extend(aside.map(|delivery| (delivery.partition, known.group, delivery.offset)));
        }
    }

    /// Operations that messages ask for and the ledger does not know.
    pub(super) fn unknown_of(&mut self, messages: &[Admission]) -> BTreeSet<OperationId> {
        let asked: BTreeSet<OperationId> =
            messages.iter().filter_map(|message| message.intent.keyed()).collect();
        asked.into_iter().filter(|id| self.bench.run_task(ReadOperation(*id)).is_none()).collect()
    }

    /// What was passed once and is forgotten by now is no new work.
    pub(super) fn judge_admission(
        &mut self,
        (partition, offset): (PartitionId, Offset),
        operation: &Operation,
        unknown: &mut BTreeSet<OperationId>,
    ) {
        if !unknown.remove(&operation.id) {
            return; // or another message asked for it first
        }
        if self.passed.contains(&(partition, operation.group, offset)) {
            assert_eq!(
                operation.effect,
                Effect::Unknown,
                "{offset} of {partition} was passed: {operation:?}"
            );
        } else if operation.effect != Effect::Unknown {
            self.provider.forget(operation.id);
            self.taken_in.remove(&operation.id);
        }
    }

    /// The operation that a message of a group asks for.
    pub(super) fn row_at(
        &self,
        (partition, group): (PartitionId, GroupId),
        offset: Offset,
    ) -> Option<&Operation> {
        let all = self.bench.core.state.ledger().operations.values().filter(|known| known.group == group);
        let mut found = all.filter(|known| {
            known.deliveries.iter().any(|known| (known.partition, known.offset) == (partition, offset))
        });
        found.next().map(|known| &**known)
    }

    /// No partition stands still without a row that says why.
    fn judge_progress(&self) {
        let core = &self.bench.core;
        let state = &core.state;
        for partition in state.partitions().values().filter(|known| known.dead_letters_of().is_none()) {
            let Some(queue) = state.queues().get(&partition.queue) else { continue };
            for group in queue.groups.values() {
                let key = (partition.id, *group);
                if partition.lane_of().is_some_and(|owner| owner != *group) || queue.name.is_empty() {
                    continue;
                }
                let next = state.cursors().get(&key).unwrap_or_default().next.max(partition.start);
                match evaluate(state, core.now, partition.id, *group) {
                    Visibility::Now => {
                        assert!(
                            core.features.dispatcher.ready().is_listed(partition.id, *group),
                            "{key:?} could be popped: {partition:?}"
                        );
                    }
                    Visibility::Never if next < partition.next => {
                        let row = state.ledger().at(*group, partition.id, next);
                        let row = row.unwrap_or_else(|| panic!("{key:?} stands still at {next}"));
                        let standing = Standing::of(row);
                        let waits = matches!(standing, Standing::AttemptOpen | Standing::Indeterminate);
                        assert!(waits || partition.lane_of().is_some(), "{key:?} stands still for {row:?}");
                        if standing == Standing::AttemptOpen {
                            let owner = row.owner.unwrap_or_else(|| panic!("nobody attempts {row:?}"));
                            let lives = match owner.lease() {
                                Some(lease) => state.leases.get(&lease).is_some_and(|keys| {
                                    let mut held = keys.iter().filter_map(|key| state.cursors().get(key));
                                    held.any(|held| live_lease(&held, core.now).is_some())
                                }),
                                None => owner.expires() >= Some(core.now),
                            };
                            assert!(lives, "an attempt outlived its owner: {row:?}");
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// What the ledger took in is there, until its horizon is over.
    fn judge_evidence(&mut self) {
        let ids: Vec<OperationId> = self.taken_in.keys().copied().collect();
        for id in ids {
            let known = self.bench.core.state.ledger().operations.get(&id).cloned();
            if known.is_none() && !self.chance.one_in(20) {
                continue;
            }
            let known = known.or_else(|| self.bench.run_task(ReadOperation(id)).map(|view| view.operation));
            let (results, over) = &self.taken_in[&id];
            match known {
                Some(known) => {
                    if let Some(result) = results.iter().find(|result| !has(&known, result)) {
                        assert!(*over <= self.moment(), "{result} is not in {known:?}");
                        self.taken_in.remove(&id); // another operation of that name
                        continue;
                    }
                    self.taken_in.get_mut(&id).unwrap().1 = kept_until(&known);
                }
                None => {
                    assert!(
                        *over <= self.moment(),
                        "the evidence {results:?} of {id} is gone before its horizon"
                    );
                    self.taken_in.remove(&id);
                }
            }
        }
    }

    fn moment(&self) -> u64 {
        self.bench.core.view().moment().0
    }

    /// A step that was refused changes nothing but what is known, and what was taken is recorded.
    pub(super) fn judge_step(
        &mut self,
        before: Option<&Operation>,
        request: &StepRequest,
        verdict: &StepVerdict,
    ) {
        let Some(view) = &verdict.view else { return };
        let after = &view.operation;
        let is_genuine =
            self.held.iter().any(|held| held.operation == request.operation && held.proof == request.owner)
                && request.owner.is_some();
        let is_ignored = matches!(verdict.rejection, Some(Rejection::NotReserved | Rejection::Conflicting));
        let said = match &request.step {
            Step::Confirm { evidence } if is_genuine && !is_ignored => Some(evidence),
            Step::Reconcile { happened, .. } => happened.as_ref(),
            _ => None,
        };
        if let Some(evidence) = said {
            assert!(has(after, &evidence.result), "{request:?} left {after:?}");
            let taken = self.taken_in.entry(after.id).or_default();
            taken.0.push(evidence.result.to_string());
            taken.1 = kept_until(after);
        }
        if let Step::Reconcile { happened: None, .. } = request.step
            && verdict.rejection.is_none()
        {
            let now = self.bench.core.now;
            let mut permits = self.provider.permits.iter();
            let callable =
                permits.any(|permit| permit.operation == after.id && !permit.called && permit.until >= now);
            assert!(!callable, "somebody may still call the provider: {after:?}");
        }
        let was_proven = before.is_some_and(|before| before.effect == Effect::Confirmed);
        if verdict.rejection.is_none() && after.effect == Effect::Confirmed && !was_proven {
            self.judge_hole(after);
        }
        let (Some(before), Some(refusal)) = (before, verdict.rejection) else { return };
        let same = (before.fence, before.settlement, &before.evidence, before.attempts);
        let is_contested = before.handoff.is_some() && after.effect == Effect::Unknown;
        let ended = (before.settlement == Settlement::Intended || is_contested)
            && after.settlement == Settlement::Open;
        assert!(
            same == (after.fence, after.settlement, &after.evidence, after.attempts) || ended,
            "{refusal:?} to {request:?} changed {before:?} to {after:?}"
        );
        assert!(
            before.effect == after.effect || after.effect == Effect::Unknown,
            "{before:?} became {after:?}"
        );
    }

    /// An effect was proven: what waited for this is acknowledged with it.
    fn judge_hole(&self, operation: &Operation) {
        let core = &self.bench.core;
        for place in operation.deliveries.iter().filter(|known| known.place == Place::Waiting) {
            let Some(cursor) = core.state.cursors().get(&(place.partition, operation.group)) else {
                continue;
            };
            let waiting = core.state.ledger().last_intended(operation.group, place.partition);
            let is_hole =
                cursor.next == place.offset && waiting.is_some_and(|waiting| waiting > place.offset);
            assert!(!is_hole || live_lease(&cursor, core.now).is_none(), "the hole is closed: {operation:?}");
        }
    }

    /// Whether a message is acknowledged under a contract.
    pub(super) fn is_bound(&self, held: &Held) -> bool {
        let core = &self.bench.core;
        let group = core.state.queue_named(QUEUE).and_then(|queue| queue.groups.get(held.group));
        let key = group.map(|group| (held.partition, *group));
        let cursor = key.and_then(|key| Some((key, core.state.cursors().get(&key)?)));
        cursor.is_some_and(|(key, cursor)| contract_over(core.view(), key, &cursor).is_some())
    }

    /// What is answered with success is true.
    pub(super) fn judge_acks(
        &self,
        all: &[Held],
        items: &[AckItem],
        verdicts: &[AckVerdict],
        bound: &[bool],
    ) {
        for (((held, item), verdict), is_bound) in all.iter().zip(items).zip(verdicts).zip(bound) {
            if !is_bound || !verdict.success() || verdict.noop {
                continue;
            }
            let Some(known) = self.bench.core.state.ledger().operations.get(&held.operation) else {
                continue;
            };
            let ledger = self.bench.core.state.ledger();
            let by_handoff =
                ledger.contract_of(known).is_some_and(|contract| contract.boundary == Boundary::Handoff);
            if item.status == AckStatus::Completed && ledger.contract(known.group).is_some() {
                let by_handoff = by_handoff || known.settlement == Settlement::Acknowledged;
                let proven = known.effect == Effect::Confirmed || (by_handoff && known.handoff.is_some());
                let aside = known.deliveries.iter().any(|delivery| delivery.place == Place::Aside);
                assert!(proven || aside || known.lane.is_some(), "{item:?} was completed: {known:?}");
            }
        }
    }

    /// Whether every contracted group has come to the end of everything that can be delivered to it.
    pub(super) fn is_drained(&self) -> bool {
        let state = &self.bench.core.state;
        let Some(queue) = state.queue_named(QUEUE) else { return true };
        GROUPS.iter().filter_map(|name| queue.groups.get(*name)).all(|group| {
            state.ledger().open(*group) == 0
                && queue.partitions.values().all(|id| {
                    let partition = &state.partitions()[&id];
                    let cursor = state.cursors().get(&(id, *group)).unwrap_or_default();
                    cursor.next.max(partition.start) >= partition.next
                })
        })
    }
}
