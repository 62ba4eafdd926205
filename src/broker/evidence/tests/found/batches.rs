//! A batch in which one message differs must not treat it like the others.

use comb_storage::io::sim::Chance;

use super::{GROUP, Held, SOURCE, Taking, World, world};
use crate::evidence::tasks::ReadOperation;
use crate::operation::steps::Standing;
use crate::protocol::evidence::AckEvidence;
use crate::protocol::{AckItem, AckStatus};

/// Acks with evidence, which `spoil` changes for the second message. Returns which acks succeeded.
fn complete(world: &mut World, batch: &[Held], spoil: fn(&mut AckEvidence)) -> Vec<bool> {
    let item = |(index, held): (usize, &Held)| {
        let mut sent = AckEvidence {
            operation: None,
            evidence: World::evidence(&held.transaction),
            owner: held.proof,
            local_commit: false,
        };
        if index == 1 {
            spoil(&mut sent);
        }
        AckItem { evidence: Some(Box::new(sent)), ..World::item_about(held, AckStatus::Completed) }
    };
    let verdicts = world.bench.try_acks(GROUP, batch.iter().enumerate().map(item).collect());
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
    assert_eq!(world.bench.core.state.ledger().operations.len(), 1);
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
        let whole = deliver(&mut world, "b", &["6", "7", "8"]);
        assert_eq!(members(&world), [3]);
        assert_eq!(complete(&mut world, &whole, fault), [true, false, false]);
        world.restart();
        assert_eq!(world.bench.core.state.ledger().count(Standing::Acknowledged), 4);
    }
}

fn members(world: &World) -> Vec<usize> {
    world.bench.core.state.ledger().operations.members_by_batch()
}

fn evidence_of(world: &mut World, held: &Held) -> (String, String, u64) {
    let view = world.bench.run_task(ReadOperation(held.operation)).unwrap();
    assert_eq!((view.operation.id, Standing::of(&view.operation)), (held.operation, Standing::Acknowledged));
    let evidence = view.operation.evidence.as_ref().unwrap();
    (evidence.result.to_string(), evidence.source.to_string(), evidence.observed.0)
}

#[test]
fn a_batch_stays_one_entry_until_it_is_archived() {
    let mut world = world(|_| {});
    world.push_one("other", "open");
    world.take_messages(1);
    let batch = deliver(&mut world, "a", &["1", "2", "a result that is too long to be inline"]);
    assert_eq!(members(&world), [3]);
    world.compare();
    assert_eq!(complete(&mut world, &batch, |_| {}), [true; 3]);
    assert_eq!(members(&world), [3]);
    for (seconds, in_memory) in [(0, 4), (70, 1)] {
        world.pass(seconds);
        world.compare();
        assert_eq!(world.bench.core.state.ledger().operations.len(), in_memory);
        for held in &batch {
            assert_eq!(evidence_of(&mut world, held), (held.transaction.clone(), SOURCE.to_owned(), 5));
        }
    }
    assert_eq!(members(&world), [0; 0]);
}

#[test]
fn valid_evidence_that_differs_in_more_than_its_result_is_kept() {
    let changes: [(fn(&mut AckEvidence), _); 2] = [
        (|sent| sent.evidence.observed.0 = 6, (SOURCE, 6)),
        (|sent| sent.evidence.source = "".into(), ("", 5)),
    ];
    for (change, (source, observed)) in changes {
        let mut world = world(|_| {});
        let batch = deliver(&mut world, "a", &["1", "2", "3"]);
        assert_eq!(complete(&mut world, &batch, change), [true; 3]);
        assert_eq!(evidence_of(&mut world, &batch[1]), ("2".to_owned(), source.to_owned(), observed));
        assert_eq!(evidence_of(&mut world, &batch[2]), ("3".to_owned(), SOURCE.to_owned(), 5));
    }
}

#[test]
fn a_member_that_takes_a_step_leaves_its_batch() {
    let mut world = world(|_| {});
    let batch = deliver(&mut world, "a", &["1", "2", "3"]);
    assert_eq!(world.step_of(&batch[1], Taking::Attempt { id: "call".into() }), None);
    assert_eq!(members(&world), [2]);
    let standings = [0, 1, 2].map(|index| world.standing(batch[index].operation));
    assert_eq!(standings, [Standing::Reserved, Standing::AttemptOpen, Standing::Reserved]);
    assert_eq!(complete(&mut world, &batch, |_| {}), [true; 3]);
    assert_eq!(members(&world), [0; 0]);
    world.compare();
}

/// Replay never builds a batch, so each comparison checks the batches against ordinary operations.
#[test]
fn batches_leave_the_state_that_their_records_replay_to() {
    let mut confirmed_together = 0;
    for seed in 0..40 {
        let (mut world, random) = (world(|_| {}), &mut Chance(seed));
        let mut names = (0..).map(|number| format!("t{number}"));
        for _ in 0..20 {
            for partition in ["a", "b"].into_iter().take(1 + random.index(2)) {
                for _ in 0..1 + random.index(5) {
                    // Earlier keys return in the same batch, in another partition and from the archive.
                    let known = random.one_in(8).then(|| format!("t{}", random.index(30)));
                    world.push_one(partition, &known.or_else(|| names.next()).unwrap());
                }
            }
            let batch = world.take_messages(100);
            let sent = match random.below(8) {
                0 => &batch[..batch.len() / 2],
                1 => &[],
                _ => &batch[..],
            };
            if let Some(held) = batch.last().filter(|_| random.one_in(8)) {
                world.step_of(held, World::confirms(&held.transaction));
            }
            let before = members(&world);
            if !sent.is_empty() && complete(&mut world, sent, |_| {}).iter().all(|success| *success) {
                confirmed_together += usize::from(!before.is_empty() && members(&world) == before);
            }
            world.slice();
            world.compare();
            match random.below(12) {
                0..4 => world.pass(35),
                4 => world.move_back(),
                _ => {}
            }
            world.slice();
            world.compare();
        }
    }
    assert!(confirmed_together > 100, "{confirmed_together}");
}
