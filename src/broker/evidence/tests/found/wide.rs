//! The work for an operation with messages in thousands of partitions is linear, and each step of it is bounded.

use comb_storage::format::contract::Order;

use super::{GROUP, world};
use crate::evidence::perform::TakeSteps;
use crate::evidence::tests::world::{Held, QUEUE, World};
use crate::operation::steps::Standing;
use crate::protocol::AckStatus;
use crate::protocol::pop::Pop;
use crate::protocol::step::Wait;
use crate::state::ledger::places::VISITED;
use crate::tests::bench::pop;
use crate::tests::harness::wait_of;

const PARTITIONS: usize = 2000;

/// Delivers the message `shared` in every partition, optionally followed by a message with its own operation.
fn deliver_everywhere(world: &mut World, with_follower: bool) -> Vec<Held> {
    let mut held = Vec::new();
    for partition in 0..PARTITIONS {
        let mut names = vec!["shared".to_owned()];
        names.extend(with_follower.then(|| format!("own{partition}")));
        world.push_all(&partition.to_string(), &names, &[1, 1]);
        if partition % 20 == 19 {
            let wanted = Pop { batch: 40, partitions: 20, lease_seconds: Some(30), ..pop(QUEUE) };
            world.pop_as(GROUP, wanted, true);
            held.append(&mut world.held);
        }
    }
    held
}

/// In every partition an acknowledgement waits for the shared operation. Returns the work that confirms it.
fn acks_waiting_everywhere() -> (World, TakeSteps) {
    let mut world = world(|_| {});
    let held = deliver_everywhere(&mut world, true);
    for follower in held.iter().filter(|held| held.transaction != "shared") {
        world.confirm(follower);
        assert!(world.say(follower, AckStatus::Completed).pending);
    }
    (world, TakeSteps::new(vec![World::confirmation(&held[0])]))
}

fn acknowledged(world: &World) -> usize {
    usize::try_from(world.bench.core.state.ledger().count(Standing::Acknowledged)).unwrap()
}

fn finish_fanout(world: &mut World) {
    while world.bench.core.claims_due() == Some(world.bench.core.now) {
        world.pass(0);
    }
}

#[test]
fn confirming_an_operation_in_thousands_of_partitions_takes_bounded_steps() {
    let (mut world, mut work) = acks_waiting_everywhere();
    assert!(VISITED.take() < 50 * PARTITIONS, "admission is linear");
    let outcomes = loop {
        let before = world.bench.records();
        let step = world.bench.core.run_step(&mut work);
        let touched = world.bench.core.state.touched.len();
        world.bench.core.settle();
        let cost = [world.bench.records() - before, touched, VISITED.take()];
        assert!(cost.iter().all(|count| *count <= 600), "records, cursors and entries of one step: {cost:?}");
        match step {
            Ok(outcomes) => break outcomes,
            blocked => assert_eq!(wait_of(blocked), Wait::Yield),
        }
    };
    assert_eq!(Standing::of(&outcomes[0].view.as_ref().unwrap().operation), Standing::Acknowledged);
    assert_eq!(acknowledged(&world), PARTITIONS + 1);
    world.compare();
}

#[test]
fn a_restart_between_two_slices_commits_the_remaining_acks() {
    let (mut world, mut work) = acks_waiting_everywhere();
    assert_eq!(wait_of(world.bench.core.run_step(&mut work)), Wait::Yield);
    world.restart();
    assert!(acknowledged(&world) < PARTITIONS);
    finish_fanout(&mut world);
    assert_eq!(acknowledged(&world), PARTITIONS + 1);
}

#[test]
fn acknowledging_and_redelivering_a_shared_operation_is_linear() {
    let mut world = world(|_| {});
    let held = deliver_everywhere(&mut world, false);
    world.confirm(&held[0]);
    assert!(held.iter().all(|held| world.say(held, AckStatus::Completed).success()));
    world.move_back();
    let wanted = || Pop { batch: 50, partitions: 50, ..pop(QUEUE) };
    let again: usize = (0..PARTITIONS / 50).map(|_| world.pop_as(GROUP, wanted(), true)).sum();
    assert_eq!(again, PARTITIONS);
    assert!(VISITED.take() < 10 * PARTITIONS);
    let known = world.bench.core.state.ledger().operations.get(&held[0].operation).unwrap();
    assert!(known.deliveries.len() == PARTITIONS && known.deliveries.iter().all(|known| known.count == 2));
}

#[test]
fn parking_a_shared_operation_does_not_write_its_record_once_per_partition() {
    let mut world = world(|contract| contract.unknown_order = Order::Park);
    let held = deliver_everywhere(&mut world, false);
    world.attempt(held[0].operation, held[0].proof);
    let before = world.bench.records();
    world.pass(31);
    finish_fanout(&mut world);
    let records = world.bench.core.journal.records.iter().skip(before);
    assert!(records.filter(|record| record.contains("Operation(")).count() <= 3);
    world.push_one("1999", "next");
    assert_eq!(world.take_messages(9)[0].transaction, "next");
}
