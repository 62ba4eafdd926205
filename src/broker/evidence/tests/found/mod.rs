//! What went wrong once, as short as it could be made.

mod audit;
mod batches;
mod cursors;
mod repeats;
mod restored;
mod retention;
mod wide;
mod workers;

use std::collections::BTreeSet;

use comb_storage::format::contract::{Attempts, Contract, Order, Route};
use comb_storage::format::id_hash;
use comb_storage::types::{Epoch, Offset, OperationId, WallTime};

use super::operators::RECONCILER;
use super::world::{Held, LOG, QUEUE, SOURCE, World, identify};
use crate::delivery::groups::GroupWork;
use crate::evidence::tasks::{DeleteContract, ListOperations, ReadOperation};
use crate::operation::rejection::Rejection;
use crate::operation::step::Step as Taking;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{Admit, OperationQuery, PageEnd, StepRequest};
use crate::protocol::pop::Pop;
use crate::protocol::step::Wait;
use crate::protocol::{
    AckItem, AckStatus, AckVerdict, BrokerError, GroupChange, Reference, SeekTo, Transaction, TransactionAck,
    TransactionReply,
};
use crate::queue::transaction::TransactionWork;
use crate::tests::bench::{named, pop};
use crate::tests::harness::{put_contract, wait_of};

const GROUP: &str = "g";

/// Seconds that evidence is kept.
const HORIZON: u32 = 100;

fn contract(change: impl FnOnce(&mut Contract)) -> Contract {
    let mut contract = Contract {
        evidence_source: SOURCE.to_owned(),
        attempts: Attempts::Optional,
        attempt_max_seconds: 5,
        terminal_after: 1,
        reconciler: RECONCILER.to_owned(),
        horizon_seconds: HORIZON,
        value_bytes_max: 100,
        ..Contract::default()
    };
    change(&mut contract);
    contract
}

/// A group with a contract, and nobody else.
fn world(change: impl FnOnce(&mut Contract)) -> World {
    let mut world = World::calm();
    world.give_contract(GROUP, contract(change));
    world
}

impl World {
    fn push_one(&mut self, partition: &str, name: &str) {
        self.push_all(partition, &[name.to_owned()], &[1]);
    }

    /// Pops so many messages with reservation.
    fn take_messages(&mut self, batch: u32) -> Vec<Held> {
        self.held.clear();
        let wanted = Pop { batch, partitions: 9, lease_seconds: Some(30), ..named(GROUP, pop(QUEUE)) };
        self.pop_as(GROUP, wanted, true);
        self.run_resumed();
        self.held.clone()
    }

    fn item_about(held: &Held, status: AckStatus) -> AckItem {
        AckItem {
            hash: Some(id_hash(LOG, &held.transaction)),
            partition: Reference::Id(held.partition),
            status,
            lease: Reference::Id(held.lease),
            error: None,
            evidence: None,
            delivered: None,
        }
    }

    fn say(&mut self, held: &Held, status: AckStatus) -> AckVerdict {
        self.acknowledge(World::item_about(held, status))
    }

    fn acknowledge(&mut self, item: AckItem) -> AckVerdict {
        self.bench.try_acks(GROUP, vec![item])[0]
    }

    /// Acknowledgements that stand or fall together.
    fn transact_acks(&mut self, items: Vec<AckItem>) -> TransactionReply {
        let acks = items.into_iter().map(|item| TransactionAck { group: GROUP.to_owned(), item }).collect();
        let transaction = Transaction { acks, pushes: Vec::new(), required: Vec::new(), steps: Vec::new() };
        self.bench.run_task(TransactionWork::new(transaction, &[]))
    }

    fn commit(&mut self, items: Vec<AckItem>) {
        let reply = self.transact_acks(items);
        assert!(matches!(reply, TransactionReply::Committed { .. }), "{reply:?}");
    }

    fn decide_on(&mut self, operation: OperationId, step: Taking) {
        assert_eq!(self.take(StepRequest::new(operation, step, None)).rejection, None);
    }

    fn reopen(&mut self, operation: OperationId) {
        let (reason, by) = ("fixed".to_owned(), RECONCILER.to_owned());
        self.decide_on(operation, Taking::Reopen { reason, by });
    }

    fn refused(&mut self, change: GroupChange) -> BrokerError {
        let before = self.bench.records();
        let error = self.bench.rejection(GroupWork::new(change));
        assert_eq!(self.bench.records(), before, "what is refused does nothing");
        error
    }

    fn seek_to(to: SeekTo, skip: bool) -> GroupChange {
        let (group, queue) = (GROUP.to_owned(), QUEUE.to_owned());
        GroupChange::Seek { group, queue, partition: None, to, skip }
    }

    fn confirmation(held: &Held) -> StepRequest {
        let step = Taking::Confirm { evidence: World::evidence(&held.transaction) };
        StepRequest::new(held.operation, step, held.proof)
    }

    /// What somebody says who has the token of an owner; why not.
    fn step_of(&mut self, held: &Held, step: Taking) -> Option<Rejection> {
        self.take(StepRequest::new(held.operation, step, held.proof)).rejection
    }

    fn confirms(result: &str) -> Taking {
        Taking::Confirm { evidence: World::evidence(result) }
    }

    fn confirm(&mut self, held: &Held) {
        assert_eq!(self.take(World::confirmation(held)).rejection, None);
    }

    fn standing(&mut self, operation: OperationId) -> Standing {
        Standing::of(&self.bench.run_task(ReadOperation(operation)).unwrap().operation)
    }

    fn move_back(&mut self) {
        let change = World::seek_to(SeekTo::Time(WallTime(0)), false);
        self.bench.run_task(GroupWork::new(change));
    }

    fn delete_group_with(&mut self, forget: bool) {
        let change = GroupChange::Delete { group: GROUP.to_owned(), queue: None, forget, force: true };
        self.bench.run_task(GroupWork::new(change));
    }

    fn pass(&mut self, seconds: u64) {
        self.bench.pass_us(seconds * 1_000_000);
        self.run_resumed();
    }
}

#[test]
fn pages_have_every_operation_once_and_begin_anew_after_a_restart() {
    let mut world = world(|_| {});
    for name in ["t1", "t2", "t3", "t4", "t5"] {
        world.push_one("a", name);
    }
    let all: BTreeSet<OperationId> = world.take_messages(5).iter().map(|held| held.operation).collect();
    let mut page = |after| {
        let query = OperationQuery { limit: 2, after, ..OperationQuery::default() };
        let page = world.bench.run_task(ListOperations(query, Default::default(), Default::default()));
        let ids: Vec<OperationId> = page.operations.iter().map(|view| view.operation.id).collect();
        (ids, page.next)
    };
    let (mut found, mut next) = page(None);
    let first = found.clone();
    let older = next.map(|end| PageEnd { epoch: Epoch(end.epoch.0 + 1), ..end });
    assert_eq!(page(older).0, first);
    while next.is_some() {
        let (ids, end) = page(next);
        found.extend(ids);
        next = end;
    }
    assert_eq!((found.len(), found.into_iter().collect::<BTreeSet<_>>()), (5, all));
}

/// A record each, with all messages so far, took seconds for a pop of ten thousand.
#[test]
fn messages_of_one_pop_that_ask_for_one_operation_are_entered_together() {
    let mut world = world(|_| {});
    for (partition, size) in [("a", 1), ("b", 1), ("c", 2), ("d", 1)] {
        world.push_all(partition, &["t".to_owned()], &[size]);
    }
    let before = world.bench.core.journal.records.len();
    let held = world.take_messages(4);
    let entered = world.bench.core.journal.records.iter().skip(before);
    assert_eq!(entered.filter(|record| record.contains("Operation(")).count(), 2);
    let of = |operation: OperationId| held.iter().filter(|held| held.operation == operation).count();
    let intents: BTreeSet<usize> = held.iter().map(|held| of(held.operation)).collect();
    assert_eq!(
        (held.len(), intents),
        (4, BTreeSet::from([1, 3])),
        "another intent has an operation of its own"
    );
}

#[test]
fn a_group_that_is_moved_back_twice_still_knows_how_far_it_had_come() {
    let mut world = world(|_| {});
    for name in ["t1", "t2", "t3"] {
        world.push_one("a", name);
    }
    for held in world.take_messages(3) {
        world.confirm(&held);
        assert!(world.say(&held, AckStatus::Completed).success());
    }
    world.move_back();
    let again = world.take_messages(1);
    assert!(world.say(&again[0], AckStatus::Completed).success());
    world.move_back();
    world.pass(70); // to the archive
    world.pass(u64::from(HORIZON) + 1);
    let held = world.take_messages(3);
    assert_eq!(held.len(), 3);
    for held in held {
        assert_eq!(world.standing(held.operation), Standing::Indeterminate, "{held:?} was passed once");
    }
}

#[test]
fn a_message_that_fails_again_and_again_asks_for_one_operation() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let first = world.take_messages(1).remove(0);
    assert!(world.say(&first, AckStatus::Failed).dead_lettered);
    for _ in 0..3 {
        world.replay_letter();
        let held = world.take_messages(1).remove(0);
        assert_ne!(held.transaction, "t1");
        assert_eq!((held.operation, world.standing(held.operation)), (first.operation, Standing::Terminal));
        assert!(world.say(&held, AckStatus::Failed).dead_lettered);
        world.pass(70); // it is in the archive by now
    }
}

#[test]
fn a_lane_that_went_with_its_group_is_not_spoken_of_again() {
    let mut world = world(|contract| contract.unknown_order = Order::Park);
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    world.pass(31); // the lease ends, and the message goes to the lane
    assert!(world.bench.core.state.ledger().operations.get(&held.operation).unwrap().lane.is_some());
    world.delete_group_with(true);
    world.pass(u64::from(HORIZON) * 2);
    world.restart();
}

#[test]
fn steps_of_a_transaction_leave_what_they_acknowledged_acknowledged() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    world.push_one("a", "t2");
    let held = world.take_messages(2);
    world.confirm(&held[1]);
    assert!(world.say(&held[1], AckStatus::Completed).pending);
    let steps = held.iter().map(World::confirmation).collect();
    let transaction = Transaction { acks: Vec::new(), pushes: Vec::new(), required: Vec::new(), steps };
    let reply = world.bench.run_task(TransactionWork::new(transaction, &[]));
    assert!(matches!(reply, TransactionReply::Committed { .. }), "{reply:?}");
    for held in held {
        assert_eq!(world.standing(held.operation), Standing::Acknowledged);
    }
}

/// A group commit that takes more than it has room for ends storage. The journal of these tests looks at that.
#[test]
fn what_waits_in_many_partitions_has_room_in_the_group_of_a_step() {
    for is_transaction in [true, false] {
        let mut world = world(|_| {});
        for partition in 0..60 {
            world.push_one(&partition.to_string(), "t");
            world.push_one(&partition.to_string(), &format!("above{partition}"));
        }
        let mut held = Vec::new();
        while held.len() < 120 {
            world.held.clear();
            let wanted =
                Pop { batch: 40, partitions: 20, lease_seconds: Some(30), ..named(GROUP, pop(QUEUE)) };
            assert_eq!(world.pop_as(GROUP, wanted, true), 40);
            held.append(&mut world.held);
        }
        for above in held.iter().filter(|held| held.transaction != "t") {
            world.confirm(above);
            assert!(world.say(above, AckStatus::Completed).pending);
        }
        let step = World::confirmation(held.iter().find(|held| held.transaction == "t").unwrap());
        if is_transaction {
            let steps = vec![step];
            let transaction =
                Transaction { acks: Vec::new(), pushes: Vec::new(), required: Vec::new(), steps };
            let reply = world.bench.run_task(TransactionWork::new(transaction, &[]));
            assert!(matches!(reply, TransactionReply::Committed { .. }), "{reply:?}");
        } else {
            assert_eq!(world.take(step).rejection, None);
        }
        for held in held {
            assert_eq!(world.standing(held.operation), Standing::Acknowledged);
        }
    }
}

#[test]
fn what_was_given_up_waits_in_the_lane_until_somebody_has_spoken() {
    let mut world = world(|contract| contract.terminal_route = Route::Park);
    world.push_one("a", "t1");
    world.push_one("a", "t2");
    let held = world.take_messages(1).remove(0);
    assert!(world.say(&held, AckStatus::Failed).success());
    let other = world.take_messages(1).remove(0);
    assert!(world.say(&other, AckStatus::Failed).success());
    world.reopen(other.operation);
    let (reason, by) = ("not worth it".to_owned(), RECONCILER.to_owned());
    world.decide_on(other.operation, Taking::Terminate { reason, by });
    world.pass(2 * u64::from(HORIZON));
    assert!(world.take_messages(1).is_empty(), "nothing is replayed by itself");
    assert!(world.bench.core.state.ledger().operations.get(&other.operation).is_none(), "somebody let it go");
    world.reopen(held.operation);
    assert_eq!(world.take_messages(1)[0].operation, held.operation);
}

#[test]
fn an_owner_lives_by_the_lease_of_its_own_message() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    world.push_one("b", "t2");
    let both = world.take_messages(2);
    assert!(both.len() == 2 && both[0].lease == both[1].lease);
    assert!(world.say(&both[0], AckStatus::Retry).lease_released);
    let again = world.take_messages(1).remove(0);
    assert_eq!(again.operation, both[0].operation);
    assert!(again.proof.is_some(), "the lease goes on over the other message, and this one is free");
}

#[test]
fn what_happened_is_not_attempted_again_by_a_group_that_was_made_anew() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    world.delete_group_with(false);
    let again = world.take_messages(1).remove(0);
    assert_eq!((again.operation, world.standing(held.operation)), (held.operation, Standing::Acknowledged));
    assert!(world.say(&again, AckStatus::Completed).success());
}

#[test]
fn a_message_on_its_way_to_the_lane_when_its_group_is_moved_back_is_passed_later() {
    let mut world = world(|contract| (contract.unknown_order, contract.terminal_after) = (Order::Park, 9));
    for name in ["t1", "t2", "t3"] {
        world.push_one("a", name);
    }
    let held = world.take_messages(2).remove(1);
    world.attempt(held.operation, held.proof);
    world.pass(31); // its effect is unknown, and it stands behind the first one
    let group = world.bench.registered(QUEUE, GROUP).unwrap();
    world.bench.core.park_soon((held.partition, group), Offset(1));
    world.run_resumed();
    world.pass(5);
    world.reconcile_one(held.operation);
    let claimed = world.take_messages(9).into_iter().find(|lane| lane.operation == held.operation).unwrap();
    world.attempt(claimed.operation, claimed.proof);
    world.confirm(&claimed);
    assert!(world.say(&claimed, AckStatus::Completed).success());
    world.pass(70); // it rests, and is settled
    for name in ["t1", "t3"] {
        let held = world.take_messages(9).into_iter().find(|held| held.transaction == name).unwrap();
        world.confirm(&held);
        assert!(world.say(&held, AckStatus::Completed).success());
        world.pass(31);
    }
}

#[test]
fn an_attempt_whose_lease_has_just_run_out_is_unknown_when_its_message_goes_to_the_lane() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    let group = world.bench.registered(QUEUE, GROUP).unwrap();
    // Retention comes first, before anybody has seen that the lease is over.
    let core = &mut world.bench.core;
    core.now = core.now.plus_seconds(31);
    core.park_soon((held.partition, group), Offset(0));
    world.run_resumed();
    assert_eq!(world.standing(held.operation), Standing::Indeterminate);
}

#[test]
fn evidence_that_cannot_be_read_is_unknown_and_not_new_work() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    world.pass(62); // to the archive
    assert!(world.bench.core.state.ledger().operations.get(&held.operation).is_none());

    let core = &mut world.bench.core;
    core.journal.cold = true;
    let mut work = ReadOperation(held.operation);
    let Wait::Load(messages) = wait_of(core.run_step(&mut work)) else { panic!("no load") };
    core.shared.loaded.insert(messages[0], Err("a bad block".to_owned()));
    let view = core.run_step(&mut work).unwrap().unwrap();
    assert_eq!(Standing::of(&view.operation), Standing::Indeterminate);
    assert!(view.operation.reason.contains("cannot be read"));
}

#[test]
fn a_full_disk_keeps_settled_operations_in_memory_and_holds_up_no_sweep() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    world.bench.core.journal.full_above = Some(0);
    world.pass(62);
    assert!(world.bench.core.state.ledger().operations.get(&held.operation).is_some());
    assert!(!world.bench.core.sweep_wants_room(), "what expires makes the space");
    world.bench.core.journal.full_above = None;
    world.pass(2);
    assert!(world.bench.core.state.ledger().operations.get(&held.operation).is_none());
}

#[test]
fn what_a_reconciler_found_is_kept_in_every_state_and_allows_no_other_attempt() {
    let because = || ("as told".to_owned(), RECONCILER.to_owned());
    for state in [Standing::Received, Standing::Reserved, Standing::AttemptOpen, Standing::Terminal] {
        let mut world = world(|_| {});
        world.push_one("a", "t1");
        world.pop_as(GROUP, named(GROUP, pop(QUEUE)), state != Standing::Received);
        let held = world.held[0].clone();
        // What would let it be attempted again.
        let (refusal, next) = match state {
            Standing::AttemptOpen => {
                world.attempt(held.operation, held.proof);
                let (reason, _) = because();
                (Some(Rejection::AttemptOpen), Some(Taking::Deny { id: "attempt-1".to_owned(), reason }))
            }
            Standing::Terminal => {
                assert!(world.say(&held, AckStatus::Failed).dead_lettered);
                let (reason, by) = because();
                (Some(Rejection::Terminal), Some(Taking::Reopen { reason, by }))
            }
            _ => (Some(Rejection::ResultContested), None),
        };
        assert_eq!(world.standing(held.operation), state);
        let (reason, by) = because();
        let happened = Some(World::evidence("charge-1"));
        assert_eq!(world.step_of(&held, Taking::Reconcile { happened, by, reason }), refusal);
        next.into_iter().for_each(|step| assert_eq!(world.step_of(&held, step), None));
        assert_eq!(world.standing(held.operation), Standing::Indeterminate, "{state:?}");
    }
}

#[test]
fn a_result_that_was_said_to_be_wrong_counts_again_when_it_comes_again() {
    let mut world = world(|contract| contract.attempts = Attempts::Required);
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    assert_eq!(world.step_of(&held, World::confirms("charge-1")), Some(Rejection::AttemptRequired));
    world.reconcile_one(held.operation);
    assert!(world.say(&held, AckStatus::Retry).lease_released);
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    let (by, reason) = (RECONCILER.to_owned(), String::new());
    let found = Taking::Reconcile { happened: Some(World::evidence("charge-1")), by, reason };
    assert_eq!(world.step_of(&held, found), Some(Rejection::AttemptOpen));
    let deny = Taking::Deny { id: "attempt-1".to_owned(), reason: String::new() };
    assert_eq!(world.step_of(&held, deny), None);
    assert_eq!(world.standing(held.operation), Standing::Indeterminate);
}

#[test]
fn no_number_of_contradicting_results_makes_the_next_one_count_for_nothing() {
    let mut world = world(|contract| contract.attempts = Attempts::Required);
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    for number in 0..40 {
        world.step_of(&held, World::confirms(&format!("charge-{number}")));
        assert_eq!(world.standing(held.operation), Standing::Indeterminate, "after {number} others");
        let known = world.bench.core.state.ledger().operations.get(&held.operation).unwrap();
        assert_eq!(known.contrary_results().next_back().unwrap().result, format!("charge-{number}"));
        world.reconcile_one(held.operation);
        assert_eq!(world.standing(held.operation), Standing::PendingEffect);
    }
}

#[test]
fn local_work_needs_no_attempt_where_an_earlier_owner_made_one() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let first = world.take_messages(1).remove(0);
    world.attempt(first.operation, first.proof);
    let deny = Taking::Deny { id: "attempt-1".to_owned(), reason: String::new() };
    assert_eq!(world.step_of(&first, deny), None);
    assert!(world.say(&first, AckStatus::Retry).lease_released);
    let second = world.take_messages(1).remove(0);
    world.confirm(&second);
    assert!(world.say(&second, AckStatus::Completed).success());
}

#[test]
fn a_message_whose_evidence_expired_is_not_new_where_a_newer_one_asks_for_the_same() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let first = world.take_messages(1).remove(0);
    world.confirm(&first);
    assert!(world.say(&first, AckStatus::Completed).success());
    world.pass(70); // to the archive
    world.pass(u64::from(HORIZON) + 1);
    world.push_one("b", "t1");
    let second = world.take_messages(1).remove(0);
    assert_eq!(
        (second.operation, world.standing(second.operation)),
        (first.operation, Standing::Reserved),
        "nothing is known of the first one"
    );
    let fence = |held: &Held| held.proof.unwrap().fence;
    assert!(fence(&second) > fence(&first), "the first owner would pass for the second");
    world.move_back();
    let both = world.take_messages(2);
    assert_eq!(both.len(), 2);
    assert_eq!(world.standing(first.operation), Standing::Indeterminate);
}

#[test]
fn nothing_is_delivered_by_a_contract_that_changed_after_the_claim() {
    let put = |scope: &str| {
        let contract = Contract { scope: scope.to_owned(), horizon_seconds: HORIZON, ..Contract::default() };
        Some(put_contract(QUEUE, GROUP, contract))
    };
    let delete = || DeleteContract { queue: QUEUE.to_owned(), group: GROUP.to_owned() };
    // `None` deletes the contract.
    for (changes, is_delivered) in
        [(vec![], true), (vec![put("other")], false), (vec![None], false), (vec![None, put("")], false)]
    {
        let mut world = world(|_| {});
        world.push_one("a", "t1");
        let reply = world.bench.pop(named(GROUP, pop(QUEUE)));
        let claim = &reply.claims[0];
        let asker = (claim.contract.as_ref().unwrap().queue, GROUP);
        let messages = vec![identify(asker, (claim.partition, Offset(0)), ("t1", 1))];
        for change in changes {
            match change {
                Some(put) => assert!(world.bench.run_task(put).is_ok()),
                None => assert!(world.bench.run_task(delete()).unwrap()),
            }
        }
        let (lease, contracted) = (reply.lease.unwrap(), reply.contracted());
        let admit = Admit::new(lease, contracted, true, messages);
        assert_eq!(world.admit(admit).is_some(), is_delivered);
        assert_eq!(world.bench.core.state.ledger().operations.len(), usize::from(is_delivered));
    }
}

#[test]
fn what_nobody_could_carry_out_is_not_opened_again() {
    let reopen = || Taking::Reopen { reason: "fixed".to_owned(), by: RECONCILER.to_owned() };
    let mut world = world(|_| {});
    world.push_all("a", &["t1".to_owned()], &[1]);
    world.push_all("b", &["t1".to_owned()], &[2]);
    let held = world.take_messages(2);
    for held in &held {
        assert!(world.say(held, AckStatus::Failed).dead_lettered);
    }
    assert_eq!(world.step_of(&held[1], reopen()), Some(Rejection::Conflicting));
    world.delete_group_with(false);
    assert_eq!(world.step_of(&held[0], reopen()), Some(Rejection::GroupDeleted));
    // A new group of that name gets its message, and can carry it out.
    world.give_contract(GROUP, Contract { horizon_seconds: HORIZON, ..Contract::default() });
    assert_eq!(world.take_messages(2).len(), 2);
    assert_eq!(world.step_of(&held[0], reopen()), None);
}

/// Where evidence takes more than a group commit holds, what came with an acknowledgement is decided again after each.
#[test]
fn a_late_result_that_is_known_changes_nothing() {
    let mut world = world(|contract| (contract.attempts, contract.terminal_after) = (Attempts::Required, 9));
    world.push_one("a", "t1");
    let late = world.take_messages(1).remove(0);
    world.pass(31);
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    assert_eq!(world.step_of(&late, World::confirms("charge-1")), Some(Rejection::StaleFence));
    let records = world.bench.records();
    assert_eq!(world.step_of(&late, World::confirms("charge-1")), Some(Rejection::StaleFence));
    assert_eq!(world.bench.records(), records);
    let known = world.bench.core.state.ledger().operations.get(&held.operation).unwrap();
    assert_eq!(known.contrary_results().count(), 1);
}
