//! Neither messages nor evidence expire while a contracted group still needs them.

use super::world;
use crate::evidence::tests::world::{Held, QUEUE, World};
use crate::operation::steps::Standing;
use crate::protocol::{AckStatus, Patch};

fn finish_next(world: &mut World) -> Held {
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    held
}

fn expire_after_a_second(world: &mut World, by_wait: bool) {
    world.bench.options(QUEUE, |change| {
        change.options.retention_enabled = Patch::Set(true);
        change.options.retention_seconds = Patch::Set(u32::from(!by_wait));
        change.options.max_wait_seconds = Patch::Set(u32::from(by_wait));
    });
}

fn stored_messages(world: &World) -> u64 {
    world.bench.core.state.partitions().values().map(|known| known.next.0 - known.start.0).sum()
}

#[test]
fn evidence_outlives_its_partition_and_applies_to_the_successor() {
    let mut world = world(|contract| contract.horizon_seconds = 86_400);
    expire_after_a_second(&mut world, true);
    world.bench.core.shared.memory.pressure = true;
    world.push_one("a", "t1");
    let first = finish_next(&mut world);
    (0..3).for_each(|_| world.pass(1000));
    assert_eq!(world.bench.records_of("PartitionDeleted"), 0, "a late ack is still recorded");
    (0..3).for_each(|_| world.pass(1000));
    assert_eq!(world.bench.records_of("PartitionDeleted"), 1, "the archive stays");
    world.restart();
    world.push_one("a", "t1");
    let second = world.take_messages(1).remove(0);
    assert_ne!(second.partition, first.partition);
    assert_eq!((second.operation, second.proof), (first.operation, None));
    assert_eq!(world.standing(first.operation), Standing::Acknowledged);
}

#[test]
fn evidence_outlives_a_duplicate_that_was_pushed_within_the_horizon() {
    for pushed_after in [None, Some(90)] {
        let mut world = world(|_| {});
        world.push_one("a", "t1");
        if pushed_after.is_none() {
            world.push_one("b", "t1");
        }
        let first = finish_next(&mut world);
        if let Some(seconds) = pushed_after {
            world.pass(seconds);
            world.push_one("b", "t1");
        }
        (0..3).for_each(|_| world.pass(5000));
        world.restart();
        (0..3).for_each(|_| world.pass(5000));
        let second = world.take_messages(1).remove(0);
        assert_eq!((second.proof, world.standing(first.operation)), (None, Standing::Acknowledged));
        assert!(world.say(&second, AckStatus::Completed).success());
        (0..3).for_each(|_| world.pass(200));
        assert_eq!(stored_messages(&world), 2, "without a backlog the archive empties");
    }
}

#[test]
fn an_undelivered_message_is_kept_until_its_operation_is_settled() {
    for by_wait in [false, true] {
        let mut world = world(|_| {});
        expire_after_a_second(&mut world, by_wait);
        world.push_one("a", "t1");
        world.pass(200);
        finish_next(&mut world);
        (0..3).for_each(|_| world.pass(200));
        assert_eq!(stored_messages(&world), 0);
    }
}

#[test]
fn undelivered_messages_that_retention_may_remove_are_recorded_as_given_up() {
    let mut world = world(|contract| contract.retention_overrides = true);
    expire_after_a_second(&mut world, false);
    world.push_one("a", "t1");
    world.push_one("a", "t2");
    world.pass(61);
    world.restart();
    assert!(world.take_messages(9).is_empty());
    let recorded: Vec<_> = world.bench.core.state.ledger().operations.values().collect();
    assert!(recorded.len() == 1 && Standing::of(recorded[0]) == Standing::Terminal);
    assert!(recorded[0].reason.starts_with("expired_undelivered: offsets 0 to 1"));
}
