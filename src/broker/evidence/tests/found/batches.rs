//! A batch in which one message differs must not treat it like the others.

use super::{GROUP, Held, World, world};
use crate::broker::operation::steps::Standing;
use crate::broker::protocol::evidence::AckEvidence;
use crate::broker::protocol::{AckCall, AckItem, AckStatus};
use crate::broker::runtime::command::{Command, Reply};

/// Acks with evidence, which `spoil` changes for the second message. Returns which acks succeeded.
fn complete(world: &mut World, batch: &[Held], spoil: fn(&mut AckEvidence)) -> Vec<bool> {
    let item = |(index, held): (usize, &Held)| {
        let mut sent =
            AckEvidence { operation: None, evidence: World::evidence(&held.transaction), owner: held.proof };
        if index == 1 {
            spoil(&mut sent);
        }
        AckItem { evidence: Some(Box::new(sent)), ..World::item_about(held, AckStatus::Completed) }
    };
    let call = AckCall { group: GROUP.to_owned(), items: batch.iter().enumerate().map(item).collect() };
    let Reply::Ack(verdicts) = world.bench.done(Command::Ack(call)) else { panic!() };
    verdicts.iter().map(|verdict| verdict.success()).collect()
}

fn deliver(world: &mut World, partition: &str, names: &[&str]) -> Vec<Held> {
    names.iter().for_each(|name| world.push_one(partition, name));
    world.take_messages(100)
}

#[test]
fn known_operations_among_new_ones_are_not_reserved_again() {
    let mut world = world(|_| {});
    for (name, seconds) in [("archived", 70), ("resident", 0)] {
        let batch = deliver(&mut world, "a", &[name]);
        assert_eq!(complete(&mut world, &batch, |_| {}), [true]);
        world.pass(seconds);
    }
    assert_eq!(world.bench.core.state.ledger.operations.len(), 1);
    let batch = deliver(&mut world, "b", &["1", "2", "archived", "3", "resident", "4", "5"]);
    let reserved: Vec<bool> = batch.iter().map(|held| held.proof.is_some()).collect();
    assert_eq!(reserved, [true, true, false, true, false, true, true]);
}

#[test]
fn every_ack_of_a_batch_needs_valid_evidence() {
    let faults: [fn(&mut AckEvidence); 5] = [
        |sent| sent.owner.as_mut().unwrap().token.0 ^= 1,
        |sent| sent.owner.as_mut().unwrap().fence += 1,
        |sent| sent.operation = Some(Default::default()),
        |sent| sent.evidence.source = "another system".into(),
        |sent| sent.evidence.result = "x".repeat(101).into(),
    ];
    for fault in faults {
        let mut world = world(|_| {});
        let batch = deliver(&mut world, "a", &["1", "2", "3", "4", "5"]);
        assert_eq!(complete(&mut world, &batch[..2], |_| {}), [true, true]);
        assert_eq!(complete(&mut world, &batch[2..], fault), [true, false, false]);
        world.restart();
        assert_eq!(world.bench.core.state.ledger.count(Standing::Acknowledged), 3);
    }
}
