//! What relays, reconcilers and operators do, and time.

use comb_storage::format::contract::{Attempts, Boundary, Contract, Order, Route};
use comb_storage::format::ledger::Operation;
use comb_storage::types::{LeaseId, OperationId, WallTime};

use super::world::{GROUPS, Held, PARTITIONS, QUEUE, World, identify};
use crate::delivery::groups::GroupWork;
use crate::delivery::tasks::ExtendLease;
use crate::evidence::replay::AskedAgain;
use crate::evidence::tasks::{DeleteContract, NoteDiffering};
use crate::operation::decisions::Subject;
use crate::operation::step::Step;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{ContractQuery, DifferingPush, OwnerProof, StepRequest};
use crate::protocol::{GroupChange, Patch, Reference, SeekTo};
use crate::query::dead_letters::LetterFilter;
use crate::query::dead_letters::list::ListWork;
use crate::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::queue::dead_letters::removal::{Replay, Replayed};
use crate::queue::tasks::DeleteQueue;
use crate::tests::harness::put_contract;

/// Who may decide about what is unknown.
pub(super) const RECONCILER: &str = "on-call";

impl World {
    /// Operations in memory that are in one of these states.
    pub(super) fn standing_in(&self, states: &[Standing]) -> Vec<OperationId> {
        let all = self.bench.core.state.ledger().operations.values();
        all.filter(|known| states.contains(&Standing::of(known))).map(|known| known.id).collect()
    }

    /// Somebody without a message takes an operation over.
    pub(super) fn relay(&mut self) {
        let states = [Standing::PendingEffect, Standing::Reserved, Standing::AttemptOpen, Standing::Received];
        let Some(operation) = self.pick(&self.standing_in(&states)) else { return };
        let seconds = 1 + u32::try_from(self.chance.below(15)).unwrap();
        let request = StepRequest::new(operation, Step::Claim { seconds }, None);
        let verdict = self.take(request);
        let (Some(token), Some(view)) = (verdict.token, verdict.view) else { return };
        let proof = Some(OwnerProof { fence: view.operation.fence, token });
        let Some(place) =
            view.operation.deliveries.first().map(|delivery| (delivery.partition, delivery.offset))
        else {
            return;
        };
        let Some((transaction, _)) = self.texts.get(&place).cloned() else { return };
        let group = GROUPS.into_iter().find(|group| **group == *view.group).unwrap_or(GROUPS[0]);
        let (lease, partition) = (LeaseId(1), place.0);
        self.held.push(Held { group, lease, partition, transaction, operation, proof });
    }

    /// Somebody asks the provider about an operation, mostly one whose effect is unknown, and says what is true.
    pub(super) fn reconcile(&mut self) {
        let states = if self.chance.one_in(4) { &Standing::ALL[..] } else { &[Standing::Indeterminate] };
        if let Some(operation) = self.pick(&self.standing_in(states)) {
            self.reconcile_one(operation);
        }
    }

    pub(super) fn reconcile_one(&mut self, operation: OperationId) {
        let happened = self.provider.find(operation).map(|result| World::evidence(result));
        let reason = format!("the provider has nothing at record {}", self.bench.records());
        let step = Step::Reconcile { happened, by: RECONCILER.to_owned(), reason };
        let known = self.bench.core.state.ledger().operations.get(&operation);
        let subject = known.map(|known| Subject::of(known)).unwrap_or_default();
        self.take(StepRequest { subject, ..StepRequest::new(operation, step, None) });
    }

    /// Time passes: mostly a little, sometimes beyond every lease, sometimes beyond every horizon.
    pub(super) fn wait(&mut self) {
        let seconds = match self.chance.below(12) {
            0..8 => self.chance.below(6),
            8..11 => self.chance.below(40),
            _ => 100 + self.chance.below(1200),
        };
        self.tell(|| format!("{seconds} s pass"));
        self.bench.pass_us(seconds * 1_000_000 + self.chance.below(1000));
        if self.chance.one_in(20) {
            self.tell(|| "the wall clock is set ahead".to_owned());
            let wall = self.bench.core.state.last_stamp().0 + 400 * 86_400_000_000;
            self.bench.hands.set_wall_us(wall);
        }
    }

    pub(super) fn restart(&mut self) {
        self.tell(|| "restart".to_owned());
        self.compare();
        let bench = std::mem::replace(&mut self.bench, crate::tests::bench::Bench::new());
        self.bench = bench.recover();
        self.parked.clear();
        self.bench.core.tick();
        self.checkpoint = crate::evidence::tests::rebuilt::Checkpoint::default();
    }

    pub(super) fn operate(&mut self) {
        let group = GROUPS[self.chance.index(GROUPS.len())];
        match self.chance.below(20) {
            0..4 => self.seek(group),
            4..8 => self.put_contract(),
            8 => {
                let known = self.bench.registered_if(QUEUE, group).map(|(_, group)| group);
                let (queue, group) = (QUEUE.to_owned(), group.to_owned());
                let reply = self.bench.run_task(DeleteContract { queue, group });
                if matches!(reply, Ok(true)) {
                    // Nobody notes how far a group without a contract had come before it was moved back.
                    self.passed.retain(|(_, group, _)| Some(*group) != known);
                }
                self.tell(|| format!("delete contract: {reply:?}"));
            }
            9 => self.delete_group(group),
            10 if self.chance.one_in(4) => self.delete_queue(),
            10..13 => self.replay_letter(),
            13..15 => self.differ(group),
            15 | 16 => self.extend(),
            17 => self.configure(),
            _ => self.decide(),
        }
    }

    fn seek(&mut self, group: &'static str) {
        let back = self.chance.below(60) * 1_000_000;
        let to = match self.chance.below(4) {
            0 => SeekTo::End,
            1 => SeekTo::Time(WallTime(0)),
            _ => SeekTo::Time(WallTime(self.bench.core.state.last_stamp().0.saturating_sub(back))),
        };
        let skip = self.chance.one_in(2);
        self.skips = skip;
        let partition = self.chance.one_in(2).then(|| PARTITIONS[self.chance.index(2)].to_owned());
        let (group, queue) = (group.to_owned(), QUEUE.to_owned());
        let change = GroupChange::Seek { group, queue, partition, to, skip };
        self.tell(|| format!("{change:?}"));
        let reply = self.bench.try_task(GroupWork::new(change));
        self.tell(|| format!("  {reply:?}"));
    }

    fn delete_group(&mut self, group: &str) {
        let (forget, force) = (self.chance.one_in(2), self.chance.one_in(2));
        let change = GroupChange::Delete { group: group.to_owned(), queue: None, forget, force };
        self.tell(|| format!("{change:?}"));
        let reply = self.bench.try_task(GroupWork::new(change));
        self.tell(|| format!("  {reply:?}"));
    }

    fn delete_queue(&mut self) {
        let force = self.chance.one_in(2);
        let reply = self.bench.try_task(DeleteQueue { queue: QUEUE.to_owned(), force });
        self.tell(|| format!("delete queue, force {force}: {reply:?}"));
    }

    /// Messages are kept for so long from now on.
    fn configure(&mut self) {
        let seconds = [0, 30, 90][self.chance.index(3)];
        self.tell(|| format!("messages are kept for {seconds} s"));
        self.bench.options(QUEUE, |change| {
            change.options.retention_enabled = Patch::Set(true);
            change.options.retention_seconds = Patch::Set(seconds);
        });
    }

    /// Gives a group a contract, or another version of it.
    pub(super) fn put_contract(&mut self) {
        let chance = &mut self.chance;
        let small = |chance: &mut comb_storage::io::sim::Chance| 1 + u32::try_from(chance.below(12)).unwrap();
        let contract = Contract {
            evidence_source: crate::evidence::tests::world::SOURCE.to_owned(),
            require_result: true,
            attempts: if chance.one_in(4) { Attempts::Optional } else { Attempts::Required },
            attempt_max_seconds: small(chance),
            boundary: if chance.one_in(4) { Boundary::Handoff } else { Boundary::Confirmed },
            lease_extensions_max: chance.one_in(2).then_some(2),
            lease_total_seconds_max: chance.one_in(2).then_some(30),
            require_progress: chance.one_in(2),
            retryable_reasons: chance.one_in(3).then(|| vec!["again".to_owned()]),
            terminal_after: 1 + u32::try_from(chance.below(3)).unwrap(),
            terminal_route: if chance.one_in(2) { Route::Park } else { Route::DeadLetter },
            reconciler: RECONCILER.to_owned(),
            unknown_order: if chance.one_in(2) { Order::Park } else { Order::Block },
            retention_overrides: chance.one_in(2),
            horizon_seconds: if chance.one_in(2) { 100 } else { 1000 },
            value_bytes_max: 100,
            ..Contract::default()
        };
        let group = GROUPS[usize::from(chance.one_in(3))];
        self.give_contract(group, contract);
    }

    pub(super) fn give_contract(&mut self, group: &str, contract: Contract) {
        self.tell(|| format!("contract of {group}: {contract:?}"));
        self.bench.run_task(put_contract(QUEUE, group, contract)).unwrap();
    }

    /// Moves a dead letter back, as HTTP does.
    pub(super) fn replay_letter(&mut self) {
        let page = self.bench.run_task(ListWork::new(LetterFilter::default(), 50, 0));
        let places: Vec<_> = page.rows.iter().map(|row| (row.id, row.partition, row.offset)).collect();
        let Some((letter, partition, offset)) = self.pick(&places) else { return };
        let Some((transaction, size)) = self.texts.get(&(partition, offset)).cloned() else { return };
        let contracts = ContractQuery { queue: Some(QUEUE.to_owned()), group: None };
        let contracts = self.bench.run_task(contracts);
        let (to, name) = (PARTITIONS[self.chance.index(2)], format!("dlq:{}", letter.text()));
        let asked = contracts.iter().map(|view| {
            let identify =
                |name: &str| identify((view.ids.0, &view.group), (partition, offset), (name, size));
            AskedAgain {
                group: view.ids.1,
                before: identify(&transaction),
                seems: identify(&name).intent.keyed(),
            }
        });
        let asked = asked.collect();
        let group = self.bench.group_named(QUEUE, to, &[size], &[&name]);
        let replay = ReplayLetters::new(vec![Replay { letter, group, asked }], ReplayScope::Queue);
        let reply = self.bench.try_task(replay).and_then(|mut results| results.remove(0));
        self.tell(|| format!("replay of {transaction} to {to}: {reply:?}"));
        if let Ok(Replayed::Moved(verdict)) = reply {
            self.texts.insert((self.bench.partition(QUEUE, to), verdict.offset), (name, size));
        }
    }

    /// A push repeated a transaction id with another payload.
    fn differ(&mut self, group: &str) {
        let Some(known) = self.bench.registered_if(QUEUE, group) else { return };
        let (queue, id) = known;
        let name = format!("t{}", self.chance.below(25));
        let place = (comb_storage::types::PartitionId(0), comb_storage::types::Offset(0));
        let asked = identify((queue, group), place, (&name, 9));
        let push = DifferingPush { group: id, intent: asked.intent };
        self.bench.run_task(NoteDiffering(vec![push]));
    }

    fn extend(&mut self) {
        let Some(held) = self.pick(&self.held.clone()) else { return };
        let seconds = 1 + u32::try_from(self.chance.below(20)).unwrap();
        let reply = self.bench.try_task(ExtendLease::new(Reference::Id(held.lease), seconds));
        self.tell(|| format!("extend {:?} by {seconds}: {reply:?}", held.lease));
    }

    /// Somebody gives an operation up, or opens one again.
    fn decide(&mut self) {
        let all: Vec<Operation> =
            self.bench.core.state.ledger().operations.values().map(|known| Operation::clone(known)).collect();
        let Some(known) = self.pick(&all) else { return };
        let by = if self.chance.one_in(4) { String::new() } else { RECONCILER.to_owned() };
        let reason = format!("by hand {}", self.bench.records() % 4);
        let step = match Standing::of(&known) {
            Standing::Terminal => Step::Reopen { reason, by },
            _ => Step::Terminate { reason, by },
        };
        self.take(StepRequest::new(known.id, step, None));
    }
}
