//! Acks without evidence, repeated decisions and unreported failures never lead to an unnoticed or endless repeat.

use comb_storage::format::contract::{Order, Route};

use super::{GROUP, world};
use crate::evidence::tests::operators::RECONCILER;
use crate::evidence::tests::world::{Held, QUEUE, World};
use crate::operation::decisions::Subject;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step as Taking;
use crate::operation::steps::Standing;
use crate::protocol::evidence::StepRequest;
use crate::protocol::pop::Pop;
use crate::protocol::{AckStatus, TransactionReply};
use crate::tests::bench::pop;

/// One partition with these messages, under a contract that allows this many failures.
fn waiting(names: &[&str], terminal_after: u32) -> World {
    let mut world = world(|contract| contract.terminal_after = terminal_after);
    names.iter().for_each(|name| world.push_one("a", name));
    world
}

fn pop_plainly(world: &mut World) -> Vec<Held> {
    world.held.clear();
    world.pop_as(GROUP, Pop { lease_seconds: Some(30), ..pop(QUEUE) }, false);
    world.held.clone()
}

fn decide(world: &mut World, held: &Held, step: &Taking, subject: Subject) -> Option<Rejection> {
    world.take(StepRequest { subject, ..StepRequest::new(held.operation, step.clone(), None) }).rejection
}

fn did_not_happen() -> Taking {
    Taking::Reconcile { happened: None, by: RECONCILER.to_owned(), reason: String::new() }
}

#[test]
fn an_ack_without_evidence_makes_what_it_covers_indeterminate_when_the_lease_ends() {
    for seconds_before_ack in [0, 31] {
        let mut world = waiting(&["t1", "t2", "t3"], 9);
        let held = pop_plainly(&mut world);
        world.pass(seconds_before_ack);
        assert!(!world.say(&held[1], AckStatus::Completed).success());
        world.restart();
        world.pass(31);
        let states: Vec<Standing> = held.iter().map(|held| world.standing(held.operation)).collect();
        assert_eq!(states, [Standing::Indeterminate, Standing::Indeterminate, Standing::Received]);
        assert!(world.take_messages(9).is_empty());
    }
}

#[test]
fn a_failure_reported_after_a_rejected_ack_does_not_run_the_handler_again() {
    for terminal_after in [1, 9] {
        let mut world = waiting(&["t1"], terminal_after);
        let held = pop_plainly(&mut world).remove(0);
        world.say(&held, AckStatus::Completed);
        if world.say(&held, AckStatus::Failed).dead_lettered {
            world.reopen(held.operation);
        }
        assert_eq!(world.standing(held.operation), Standing::Indeterminate);
    }
}

#[test]
fn every_run_of_an_ordinary_consumer_can_be_named_by_its_fence() {
    let mut world = waiting(&["t1"], 3);
    let mut previous = None;
    for expected in [Standing::PendingEffect, Standing::PendingEffect, Standing::Terminal] {
        let held = pop_plainly(&mut world).remove(0);
        world.say(&held, AckStatus::Completed);
        world.pass(31);
        let current = Subject::of(world.bench.core.state.ledger().operations.get(&held.operation).unwrap());
        if let Some(previous) = previous.replace(current) {
            assert_eq!(
                decide(&mut world, &held, &did_not_happen(), previous),
                Some(Rejection::StaleDecision)
            );
        }
        assert_eq!(decide(&mut world, &held, &did_not_happen(), current), None);
        assert_eq!(world.standing(held.operation), expected);
    }
}

#[test]
fn a_resent_reconcile_does_not_overrule_a_late_result() {
    let mut world = waiting(&["t1"], 9);
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    world.pass(31);
    let subject = Subject::new(Some("attempt-1"), None);
    assert_eq!(decide(&mut world, &held, &did_not_happen(), subject), None);
    world.step_of(&held, World::confirms("late"));
    assert!(decide(&mut world, &held, &did_not_happen(), subject).is_some());
    // A stale request keeps its evidence; `World::take` checks that.
    let (by, reason) = (RECONCILER.to_owned(), String::new());
    let found = Taking::Reconcile { happened: Some(World::evidence("other")), by, reason };
    assert!(decide(&mut world, &held, &found, Subject::new(Some("attempt-0"), None)).is_some());
    assert_eq!(world.standing(held.operation), Standing::Indeterminate);
}

#[test]
fn a_resent_reopen_is_rejected_even_after_archiving() {
    let mut world = waiting(&["t1"], 1);
    let reopen = Taking::Reopen { reason: "fixed".to_owned(), by: RECONCILER.to_owned() };
    for is_resent in [false, true] {
        let held = world.take_messages(1).remove(0);
        assert!(world.say(&held, AckStatus::Failed).dead_lettered);
        world.pass(70);
        assert_eq!(decide(&mut world, &held, &reopen, Subject::default()).is_some(), is_resent);
        world.replay_letter();
    }
}

#[test]
fn dying_workers_and_denied_attempts_end_on_the_terminal_route() {
    let causes = [(false, Order::Block), (true, Order::Block), (true, Order::Park)];
    for ((attempts, order), route) in
        causes.into_iter().flat_map(|cause| [(cause, Route::DeadLetter), (cause, Route::Park)])
    {
        let mut world = world(|contract| {
            (contract.terminal_after, contract.terminal_route, contract.unknown_order) = (2, route, order)
        });
        world.push_one("a", "t1");
        for _ in 0..2 {
            let held = world.take_messages(1).remove(0);
            assert!(held.proof.is_some());
            if attempts {
                world.attempt(held.operation, held.proof);
            }
            world.pass(31);
            world.reconcile_one(held.operation);
            world.restart();
            world.run_resumed();
        }
        let operation = world.held[0].operation;
        assert_eq!(world.standing(operation), Standing::Terminal, "{attempts} {order:?} {route:?}");
        assert_eq!(world.bench.core.state.dead_letters().len(), usize::from(route == Route::DeadLetter));
        assert!(world.take_messages(9).is_empty());
        world.reopen(operation);
        world.replay_letter();
        assert!(world.take_messages(1)[0].proof.is_some());
    }
}

#[test]
fn an_expired_lease_counts_against_the_first_unfinished_message_only() {
    let mut world = waiting(&["done", "poison", "innocent"], 1);
    let held = world.take_messages(3);
    world.confirm(&held[0]);
    world.pass(31);
    let done = world.take_messages(3);
    assert!(done.len() == 1 && world.say(&done[0], AckStatus::Completed).success());
    world.run_resumed();
    let rest = world.take_messages(3);
    assert!(rest.len() == 1 && rest[0].transaction == "innocent" && rest[0].proof.is_some());
    assert_eq!(world.bench.core.state.dead_letters().len(), 1);
}

#[test]
fn an_attempt_that_is_reconciled_and_then_nacked_counts_once() {
    let mut world = waiting(&["t1"], 2);
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    world.step_of(&held, Taking::Unknown { id: "attempt-1".to_owned(), reason: String::new() });
    world.pass(6);
    world.reconcile_one(held.operation);
    assert!(!world.say(&held, AckStatus::Failed).dead_lettered);
    let held = world.take_messages(1).remove(0);
    assert!(world.say(&held, AckStatus::Failed).dead_lettered);
}

#[test]
fn dying_relays_use_up_the_budget() {
    let mut world = waiting(&["t1"], 2);
    let held = world.take_messages(1).remove(0);
    world.step_of(&held, Taking::Handoff { reference: "outbox/1".to_owned() });
    for refusal in [None, None, Some(Rejection::Terminal)] {
        assert_eq!(world.step_of(&held, Taking::Claim { seconds: 1 }), refusal);
        world.pass(2);
    }
}

#[test]
fn a_message_that_can_never_be_completed_is_not_delivered_forever() {
    let mut world = waiting(&["keyless"], 2);
    for _ in 0..2 {
        let held = pop_plainly(&mut world).remove(0);
        world.say(&held, AckStatus::Completed);
        world.pass(31);
    }
    assert!(pop_plainly(&mut world).is_empty());
    assert_eq!(world.bench.core.state.dead_letters().len(), 1);
}

#[test]
fn an_ack_without_evidence_counts_although_its_transaction_rolls_back() {
    let mut world = waiting(&["t1"], 9);
    let held = pop_plainly(&mut world).remove(0);
    let reply = world.transact_acks(vec![World::item_about(&held, AckStatus::Completed)]);
    assert!(matches!(reply, TransactionReply::RolledBack { .. }));
    world.pass(31);
    assert_eq!(world.standing(held.operation), Standing::Indeterminate);
}
