//! The same, where a cursor passed what it must not, or did not pass what it could.

use comb_storage::format::contract::{Order, Route};
use comb_storage::types::{Offset, WallTime};

use super::{GROUP, contract, world};
use crate::delivery::groups::GroupWork;
use crate::evidence::tests::operators::RECONCILER;
use crate::evidence::tests::world::{QUEUE, World};
use crate::operation::step::Step as Taking;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{AckEvidence, StepRequest};
use crate::protocol::pop::{Pop, StartRequest};
use crate::protocol::step::Wait;
use crate::protocol::{AckItem, AckStatus, BrokerError, GroupChange, Patch, SeekTo};
use crate::query::dead_letters::LetterFilter;
use crate::query::dead_letters::list::ListWork;
use crate::tests::bench::{discovery, named};
use crate::tests::harness::{put_contract, wait_of};

#[test]
fn a_group_with_a_contract_cannot_begin_later() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let begin = |time| GroupChange::Subscribe { group: GROUP.to_owned(), start: WallTime(time) };
    assert_eq!(world.refused(begin(u64::MAX / 2)), BrokerError::BeginsLater { queue: QUEUE.to_owned() });
    world.bench.run_task(GroupWork::new(begin(0)));
    assert_eq!(world.take_messages(1).len(), 1);
}

#[test]
fn a_seek_that_is_refused_for_one_partition_moves_none() {
    for skipped in ["a", "b", "c"] {
        let mut world = world(|_| {});
        world.push_one(skipped, "t0");
        let time = WallTime(world.bench.core.state.last_stamp().0 + 1);
        for partition in ["a", "b", "c"] {
            world.push_one(partition, &format!("t1 of {partition}"));
        }
        let held = world.take_messages(4);
        held.iter().for_each(|held| world.attempt(held.operation, held.proof));
        let error = world.refused(World::seek_to(SeekTo::Time(time), false));
        assert_eq!(error, BrokerError::SkipsMessages { messages: 1 });
        for held in held {
            assert_eq!(world.standing(held.operation), Standing::AttemptOpen);
        }
    }
}

#[test]
fn a_long_seek_that_was_allowed_passes_nothing_that_comes_back_meanwhile() {
    const PARTITIONS: u64 = 100; // they are looked at in one step, and changed in two
    let mut world = world(|_| {});
    (0..PARTITIONS).for_each(|partition| world.push_one(&partition.to_string(), "t1"));
    let reply = world.bench.run_task(GroupWork::new(World::seek_to(SeekTo::End, true)));
    assert_eq!(u64::from(reply.changed), PARTITIONS);
    let mut work = GroupWork::new(World::seek_to(SeekTo::End, false));
    assert_eq!(wait_of(world.bench.core.run_step(&mut work)), Wait::Yield);
    world.move_back();
    world.bench.run_task(work);
    let passed = (0..PARTITIONS)
        .filter(|partition| world.bench.cursor(QUEUE, &partition.to_string(), GROUP).next > Offset(0));
    assert_eq!(passed.count(), 0);
}

#[test]
fn a_group_that_has_to_stay_in_one_queue_stays_in_all() {
    let mut world = world(|_| {});
    for queue in ["o", "r"] {
        world.bench.run_task(put_contract(queue, GROUP, contract(|_| {}))).unwrap();
    }
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    // What it asked for stays as well.
    world.bench.pop(Pop { start: StartRequest::New, ..named(GROUP, discovery(Some("later"), None)) });
    let delete = GroupChange::Delete { group: GROUP.to_owned(), queue: None, forget: true, force: false };
    assert_eq!(world.refused(delete.clone()), BrokerError::OperationsOpen { open: 1 });
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    world.bench.run_task(GroupWork::new(delete));
    assert!([QUEUE, "o", "r"].iter().all(|queue| world.bench.registered(queue, GROUP).is_none()));
}

#[test]
fn messages_of_one_operation_that_fail_in_one_transaction_are_all_there_when_it_is_opened_again() {
    for route in [Route::DeadLetter, Route::Park] {
        let mut world = world(|contract| contract.terminal_route = route);
        for partition in ["a", "b", "c"] {
            world.push_one(partition, "t1");
        }
        let held = world.take_messages(3);
        world.commit(held.iter().map(|held| World::item_about(held, AckStatus::Failed)).collect());
        world.compare();
        assert!(world.take_messages(9).is_empty(), "{route:?}: nobody opened it again");
        world.reopen(held[0].operation);
        let in_lane = world.take_messages(9);
        assert_eq!(in_lane.len(), usize::from(route == Route::Park), "an operation has one lane");
        for held in in_lane {
            world.confirm(&held);
            assert!(world.say(&held, AckStatus::Completed).success());
        }
        world.move_back();
        assert_eq!(world.take_messages(9).len(), 3, "{route:?}");
    }
}

#[test]
fn a_dead_letter_out_of_the_lane_is_filed_where_its_message_was_pushed_to() {
    let mut world = world(|contract| (contract.unknown_order, contract.terminal_after) = (Order::Park, 2));
    for (partition, name) in [("a", "t0"), ("a", "t1"), ("b", "t1")] {
        world.push_one(partition, name);
    }
    let held = world.take_messages(3);
    let first = held.iter().find(|held| held.transaction == "t1" && held.proof.is_some()).unwrap();
    assert_eq!(first.partition, world.bench.partition(QUEUE, "a"));
    world.attempt(first.operation, first.proof);
    let (id, reason) = (format!("attempt-{}", world.attempts), "timeout".to_owned());
    let step = Taking::Unknown { id, reason };
    let request = StepRequest::new(first.operation, step, first.proof);
    assert_eq!(world.take(request).rejection, None);
    world.pass(6); // the one of b went to the lane, the one of a stands behind another
    world.reconcile_one(first.operation);
    let copy = world.take_messages(9).remove(0);
    assert!(world.say(&copy, AckStatus::Failed).dead_lettered);
    let page = world.bench.run_task(ListWork::new(LetterFilter::default(), 50, 0));
    assert_eq!(page.rows[0].partition, world.bench.partition(QUEUE, "b"));
}

#[test]
fn evidence_with_an_acknowledgement_commits_what_waited_for_it_elsewhere() {
    for is_transaction in [false, true] {
        let mut world = world(|_| {});
        world.push_one("a", "t1");
        world.push_one("b", "t1");
        world.push_one("b", "t2");
        let held = world.take_messages(3);
        let last = held.iter().find(|held| held.transaction == "t2").unwrap();
        world.confirm(last);
        assert!(world.say(last, AckStatus::Completed).pending);
        let first = held.iter().find(|held| held.partition != last.partition).unwrap();
        let proof = held.iter().find_map(|held| held.proof.filter(|_| held.operation == first.operation));
        let (operation, evidence) = (None, World::evidence("t1"));
        let evidence = Some(Box::new(AckEvidence { operation, evidence, owner: proof, local_commit: false }));
        let item = AckItem { evidence, ..World::item_about(first, AckStatus::Completed) };
        match is_transaction {
            true => world.commit(vec![item]),
            false => assert!(world.acknowledge(item).success()),
        }
        assert_eq!(world.standing(last.operation), Standing::Acknowledged);
    }
}

#[test]
fn a_partition_that_waits_is_free_as_soon_as_its_contract_lets_others_go_on() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    world.push_one("a", "t2");
    let held = world.take_messages(1).remove(0);
    world.attempt(held.operation, held.proof);
    world.pass(31);
    assert!(world.take_messages(9).is_empty());
    world.give_contract(GROUP, contract(|contract| contract.unknown_order = Order::Park));
    world.run_resumed();
    assert_eq!(world.take_messages(9)[0].transaction, "t2");
}

#[test]
fn a_message_that_expired_completes_no_operation_that_was_opened_again() {
    let mut world = world(|_| {});
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    let (reason, by) = ("not worth it".to_owned(), RECONCILER.to_owned());
    world.decide_on(held.operation, Taking::Terminate { reason, by });
    world.bench.core.settings.retention_sweep_us = 1_000_000;
    world.bench.options(QUEUE, |change| {
        change.options.retention_enabled = Patch::Set(true);
        change.options.retention_seconds = Patch::Set(30);
    });
    world.pass(50);
    let partition = world.bench.core.state.partitions().get(&held.partition).unwrap();
    assert_eq!(partition.start, Offset(1));
    world.reopen(held.operation);
    world.push_one("a", "t2");
    assert_eq!(world.take_messages(1)[0].transaction, "t2");
    assert_eq!(world.standing(held.operation), Standing::PendingEffect);
}
