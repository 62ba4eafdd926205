//! After a restore, work that may have run in the lost interval does not run again without a decision.

use std::sync::Arc;

use comb_storage::format::attribute::{LookupPeriod, LostInterval, Owner};
use comb_storage::format::ledger::{CommitReport, Delivery, Operation};
use comb_storage::types::{PartitionId, WallTime};

use super::{GROUP, world};
use crate::evidence::lost_interval::count::UndeliveredCount;
use crate::evidence::lost_interval::period::seconds_since_restore;
use crate::evidence::lost_interval::power_cut::{ReportPowerCut, seconds_in_doubt};
use crate::evidence::release::{Release, Released};
use crate::evidence::restore::mark_lost_interval;
use crate::evidence::tests::operators::RECONCILER;
use crate::evidence::tests::world::{QUEUE, World};
use crate::operation::local_commit;
use crate::operation::steps::Standing;
use crate::protocol::AckStatus;
use crate::tests::bench::{named, pop};

fn backup() -> World {
    let mut world = world(|_| {});
    ["t1", "t2", "t3"].iter().for_each(|name| world.push_one("a", name));
    world
}

/// Marks the lost interval. Returns the reported numbers of messages, indeterminate and confirmed operations.
fn restore(world: &mut World, later: Vec<Arc<Operation>>) -> (u64, u64, u64) {
    let core = &mut world.bench.core;
    let group = mark_lost_interval(&mut core.state, core.now, later).remove(0);
    (group.messages, group.operations, group.confirmed)
}

fn release(world: &mut World) -> u64 {
    released(world).operations
}

fn released(world: &mut World) -> Released {
    let group = world.bench.registered(QUEUE, GROUP).unwrap();
    world
        .bench
        .core
        .run_step(&mut Release::new(group, RECONCILER.to_owned(), "checked".to_owned()))
        .unwrap()
        .unwrap()
}

fn delivered_states(world: &mut World, batch: u32) -> Vec<Standing> {
    world.take_messages(batch).iter().map(|held| world.standing(held.operation)).collect()
}

#[test]
fn waiting_messages_are_in_doubt_and_later_pushes_are_not() {
    let mut world = backup();
    assert_eq!(restore(&mut world, Vec::new()), (3, 0, 0));
    world.push_one("a", "new");
    world.delete_group_with(false);
    let states = delivered_states(&mut world, 4);
    assert_eq!((&states[..3], states[3]), (&[Standing::Indeterminate; 3][..], Standing::Reserved));
    let first = world.held[0].operation;
    world.reconcile_one(first);
    assert_eq!(world.standing(first), Standing::PendingEffect, "doubt does not use up the budget");
}

#[test]
fn a_release_covers_delivered_and_undelivered_messages() {
    let mut world = backup();
    restore(&mut world, Vec::new());
    world.take_messages(1);
    assert_eq!([release(&mut world), release(&mut world)], [1, 0]);
    world.pass(31);
    let held = world.take_messages(3);
    assert!(held.len() == 3 && held.iter().all(|held| held.proof.is_some()));
}

#[test]
fn evidence_in_the_source_is_used_and_its_open_attempts_stay_indeterminate() {
    let mut source = backup();
    source.push_one("a", "lost");
    let held = source.take_messages(4);
    source.confirm(&held[0]);
    source.attempt(held[1].operation, held[1].proof);
    source.confirm(&held[3]);
    for was_delivered in [false, true] {
        let mut world = backup();
        if was_delivered {
            world.take_messages(3);
        }
        let later = source.bench.core.state.ledger().operations.values().cloned().collect();
        assert_eq!(restore(&mut world, later), (2, 2, 2));
        assert_eq!(release(&mut world), 2);
        assert_eq!(world.standing(held[1].operation), Standing::Indeterminate);
        world.pass(31);
        let first = world.take_messages(1).remove(0);
        assert!(first.proof.is_none() && world.say(&first, AckStatus::Completed).success());
        world.push_one("b", "lost");
        let again = world.take_messages(9).into_iter().find(|held| held.transaction == "lost").unwrap();
        assert_eq!(world.standing(again.operation), Standing::Acknowledged);
    }
}

#[test]
fn a_dead_letter_may_have_been_reopened_in_the_lost_interval() {
    let mut world = backup();
    let held = world.take_messages(1).remove(0);
    assert!(world.say(&held, AckStatus::Failed).dead_lettered);
    restore(&mut world, Vec::new());
    world.reopen(held.operation);
    assert_eq!(world.standing(held.operation), Standing::Indeterminate);
}

#[test]
fn a_replay_of_another_groups_dead_letter_is_in_doubt_like_its_original() {
    let mut world = world(|_| {});
    world.push_one("original", "t1");
    let reply = world.bench.pop(named("plain", pop(QUEUE)));
    world.bench.ack_as("plain", reply.claims[0].partition, "t1", AckStatus::DeadLetter, reply.lease);
    restore(&mut world, Vec::new());
    world.replay_letter();
    assert_eq!(world.bench.core.state.ledger().count(Standing::Indeterminate), 1);
}

#[test]
fn the_lookup_period_ends_after_a_week_and_a_late_release_extends_it() {
    const DAY: u64 = 86_400;
    let age = |world: &World| seconds_since_restore(world.bench.core.view()).map(|seconds| seconds / DAY);
    let mut world = backup();
    assert_eq!(age(&world), None);
    restore(&mut world, Vec::new());
    world.bench.sweep();
    world.pass(6 * DAY);
    assert_eq!(age(&world), Some(6));
    world.pass(2 * DAY);
    assert_eq!(age(&world), None);
    release(&mut world);
    world.pass(6 * DAY);
    assert_eq!(age(&world), Some(14));
    world.pass(2 * DAY);
    release(&mut world);
    assert_eq!(age(&world), None);
}

#[test]
fn released_work_that_waits_beyond_the_period_begins_it_again() {
    let mut world = backup();
    restore(&mut world, Vec::new());
    release(&mut world);
    world.pass(8 * 86_400);
    assert_eq!(seconds_since_restore(world.bench.core.view()), None);
    assert_eq!(delivered_states(&mut world, 1), [Standing::Reserved]);
    assert!(seconds_since_restore(world.bench.core.view()).is_some());
}

#[test]
fn a_power_cut_restarts_the_doubt_about_open_operations_only() {
    for is_restored in [false, true] {
        let mut world = backup();
        if is_restored {
            restore(&mut world, Vec::new());
            release(&mut world);
            world.pass(100);
        }
        let open = world.take_messages(3).remove(0).operation;
        world.bench.core.run_step(&mut ReportPowerCut).unwrap();
        world.pass(2);
        world.push_one("b", "later");
        let later = world.take_messages(1).remove(0).operation;
        let core = &world.bench.core;
        let seconds = [open, later]
            .map(|id| seconds_in_doubt(core.view(), core.state.ledger().operations.get(&id).unwrap()));
        assert_eq!(seconds, [Some(2), is_restored.then_some(102)]);
    }
}

#[test]
fn work_that_an_older_release_has_held_begins_a_period_when_it_continues() {
    let mut world = backup();
    restore(&mut world, Vec::new());
    world.bench.core.with(|cx, _| cx.remove_attribute::<LookupPeriod>(Owner::Log));
    assert_eq!(seconds_since_restore(world.bench.core.view()), None);
    release(&mut world);
    assert_eq!(seconds_since_restore(world.bench.core.view()), Some(0));
}

#[test]
fn an_operation_from_the_source_forgets_its_lost_copy_in_the_review_queue() {
    let mut source = backup();
    let held = source.take_messages(1).remove(0);
    let mut later =
        Operation::clone(source.bench.core.state.ledger().operations.get(&held.operation).unwrap());
    let lane = PartitionId(99);
    later.lane = Some(lane);
    later.deliveries.push(Delivery { partition: lane, ..later.deliveries[0] });
    let mut world = backup();
    restore(&mut world, vec![Arc::new(later)]);
    assert_eq!(world.bench.core.state.ledger().operations.get(&held.operation).unwrap().deliveries.len(), 1);
}

#[test]
fn a_local_commit_in_the_lost_interval_is_repeated_because_its_pushes_are_lost() {
    let mut source = backup();
    let held = source.take_messages(1).remove(0);
    source.confirm(&held);
    let mut later =
        Operation::clone(source.bench.core.state.ledger().operations.get(&held.operation).unwrap());
    later.commit.edit().is_required = true;
    later.commit.edit().report = Some(CommitReport { at: WallTime(1), details: None });
    let mut world = backup();
    restore(&mut world, vec![Arc::new(later)]);
    assert!(local_commit::is_awaited(
        world.bench.core.state.ledger().operations.get(&held.operation).unwrap()
    ));
}

#[test]
fn a_release_counts_the_operations_whose_push_is_lost() {
    let mut source = backup();
    source.push_one("a", "lost");
    source.take_messages(4);
    let mut world = backup();
    world.take_messages(3);
    restore(&mut world, source.bench.core.state.ledger().operations.values().cloned().collect());
    assert_eq!(released(&mut world), Released { operations: 4, without_message: 1 });
}

#[test]
fn the_messages_that_an_older_release_has_put_in_doubt_are_counted_once() {
    let mut world = backup();
    let group = world.bench.registered(QUEUE, GROUP).unwrap();
    world.bench.core.with(|cx, _| {
        let queue = cx.state.queue_named(QUEUE).unwrap().id;
        cx.set_attribute(LostInterval::key(queue, GROUP), LostInterval(cx.state.last_stamp()));
    });
    for later in ["new-1", "new-2"] {
        world.bench = world.bench.recover();
        world.bench.sweep();
        world.push_one("b", later);
        let state = &mut world.bench.core.state;
        assert_eq!(UndeliveredCount::of(state, group).at_most(state), 3);
        assert_eq!(seconds_since_restore(world.bench.core.view()), None);
    }
    release(&mut world);
    assert_eq!(seconds_since_restore(world.bench.core.view()), Some(0));
}
