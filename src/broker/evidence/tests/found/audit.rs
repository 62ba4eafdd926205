//! Audits and lookups while operations move to the archive.

use comb_storage::io::sim::Chance;
use comb_storage::types::OperationId;

use super::{GROUP, World, contract, world};
use crate::evidence::audit::{Audit, AuditCursor, Filter};
use crate::evidence::catalog::{FORMER_VERSIONS_MAX, Versions};
use crate::evidence::tests::world::QUEUE;
use crate::protocol::AckStatus;
use crate::protocol::evidence::ContractQuery;
use crate::staging::metering::Metering;
use crate::tests::harness::put_contract;

/// Settles an operation under one of two horizons, which have separate archives.
fn settle(world: &mut World, chance: &mut Chance, name: usize) -> OperationId {
    let horizon = [100_000, 200_000][usize::from(chance.below(2) == 0)];
    world.give_contract(GROUP, contract(|contract| contract.horizon_seconds = horizon));
    world.push_one("a", &format!("t{name}"));
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    world.pass(chance.below(8));
    if chance.below(10) == 0 {
        // A late result brings it back from the archive, which then has two entries for it.
        world.pass(70);
        assert!(world.step_of(&held, World::confirms("second")).is_some());
    }
    held.operation
}

#[test]
fn an_audit_lists_each_operation_once_during_archiving_and_restarts() {
    for seed in 0..30 {
        let (mut world, mut chance) = (world(|_| {}), Chance(seed));
        let mut settled: Vec<_> = (0..30).map(|name| settle(&mut world, &mut chance, name)).collect();
        let (mut listed, mut next) = (Vec::new(), Some(AuditCursor::default()));
        while let Some(cursor) = next {
            let limit = 1 + chance.below(8) as usize;
            let page =
                world.bench.run_task(Audit::new(ContractQuery::default(), Filter::default(), limit, cursor));
            assert!(page.operations.len() <= limit && page.unreadable == 0);
            listed.extend(page.operations.iter().map(|view| view.operation.id));
            next = page.next;
            if next.is_some() {
                settle(&mut world, &mut chance, 100 + listed.len());
            }
            if chance.below(4) == 0 {
                world.restart();
            }
        }
        settled.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, settled, "seed {seed}");
    }
}

#[test]
fn a_double_effect_is_counted_once_although_its_operation_returns_from_the_archive() {
    let mut world = world(|contract| contract.horizon_seconds = 100_000);
    let meters = std::sync::Arc::default();
    world.bench.core.shared.meters = Metering::new(std::sync::Arc::clone(&meters));
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    world.confirm(&held);
    world.say(&held, AckStatus::Completed);
    world.pass(70);
    world.step_of(&held, World::confirms("second"));
    world.pass(70);
    assert!(world.bench.core.state.ledger().operations.is_empty());
    world.push_one("b", "t1");
    world.take_messages(1);
    assert!(meters.evidence.counts().any(|count| count == ("double_effect", 1.0)));
}

#[test]
fn a_contract_version_with_open_operations_is_not_displaced() {
    let mut world = world(|_| {});
    let version = |number: u32| contract(|contract| contract.terminal_after = number);
    world.push_one("a", "t1");
    let held = world.take_messages(1).remove(0);
    (2..=64).for_each(|number| world.give_contract(GROUP, version(number)));
    let error = world.bench.try_task(put_contract(QUEUE, GROUP, version(65))).unwrap_err();
    assert!(error.to_string().contains("would displace version"), "{error}");
    world.confirm(&held);
    assert!(world.say(&held, AckStatus::Completed).success());
    world.give_contract(GROUP, version(65));
}

#[test]
fn only_the_oldest_former_contract_versions_are_dropped() {
    let mut world = world(|_| {});
    for number in 0..FORMER_VERSIONS_MAX + 3 {
        world.give_contract("h", contract(|contract| contract.required_effect = number.to_string()));
    }
    let versions = world.bench.run_task(Versions(ContractQuery::default()));
    assert_eq!(versions.len(), FORMER_VERSIONS_MAX + 2);
    assert_eq!((&*versions[0].group, versions[1].def.version), (GROUP, 3));
}
