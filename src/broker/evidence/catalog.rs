//! Keeps contract versions after they are replaced or ended, so that their operations can still be found and explained.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::format::attribute::{ContractOptions, ContractVersion, HistorySince, IdOrigin, Owner};
use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::ContractDef;
use comb_storage::types::{GroupId, QueueId, WallTime};

use super::details::same_fingerprint;
use super::stage::ledger_room;
use crate::protocol::evidence::ContractQuery;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;
use crate::state::ledger::report::RetainedVersion;

/// Versions that are kept in addition to the current ones.
pub(super) const FORMER_VERSIONS_MAX: usize = 4096;

/// Earlier definitions of a fingerprint that a message is also hashed under.
const FORMER_FINGERPRINTS_MAX: usize = 8;

/// Maximum length of a pointer to the schema version.
const POINTER_BYTES: u64 = 255;

/// Upper bound on the bytes that `store` stages, and on those of the version's `IdOrigin`.
pub(crate) fn stored_bytes(cx: &Staging<'_>, contract: &Contract) -> u64 {
    contract_bytes(contract) + 2 * cx.settings.name_bytes + POINTER_BYTES + 3 * DELTA_BYTES
}

/// Upper bound on the bytes of a contract's `ContractOptions`.
pub(crate) fn options_bytes(contract: &Contract) -> u64 {
    DELTA_BYTES + contract.supported_schema_versions.iter().map(|text| text.len() as u64 + 5).sum::<u64>()
}

/// Stores a version that applies to its group from this time on.
pub(crate) fn store(cx: &mut Staging<'_>, def: &ContractDef, from: WallTime) {
    begin_history(cx);
    let Some(group) = cx.state.groups().get(&def.group) else { return };
    let Some(queue) = cx.state.queues().get(&group.queue) else { return };
    let (queue_id, queue, group) = (queue.id, Arc::clone(&queue.name), Arc::clone(&group.name));
    let version = ContractVersion { queue_id, queue, group, def: def.clone() };
    cx.set_attribute(ContractVersion::key(queue_id, from), version);
    if cx.state.attributes().count::<ContractVersion>()
        > cx.state.ledger().contracts.len() + FORMER_VERSIONS_MAX
    {
        drop_oldest(cx);
    }
}

/// Removes the oldest version that no new or open operation can run under.
fn drop_oldest(cx: &mut Staging<'_>) {
    let (attributes, ledger, groups) = (cx.state.attributes(), cx.state.ledger(), cx.state.groups());
    let is_needed = |ContractVersion { def, group, .. }: &ContractVersion| {
        ledger.contract(def.group).is_some_and(|bound| {
            bound.versions.get(&def.version).is_some_and(|live| live.changed == def.changed)
                && match bound.current().is_some_and(|current| current.version == def.version) {
                    // A rename stores the current version again.
                    true => groups.get(&def.group).is_some_and(|live| live.name == *group),
                    false => ledger.open(def.group) > 0,
                }
        })
    };
    let former = attributes.of::<ContractVersion>(Owner::Log).filter(|(_, version)| !is_needed(version));
    let Some((oldest, version)) = former.min_by_key(|(_, version)| version.def.changed) else { return };
    let (queue, changed) = (version.queue_id, version.def.changed);
    cx.remove_attribute::<ContractVersion>(oldest);
    if cx.state.contract_version(queue, changed).is_none() {
        cx.remove_attribute::<ContractOptions>(ContractVersion::key(queue, changed));
        cx.remove_attribute::<IdOrigin>(ContractVersion::key(queue, changed));
    }
}

/// The origin of the ids under a group's next contract version. It is inherited from the group's latest version, even
/// if that has ended or its queue was deleted, so that the same key keeps leading to the same operation.
pub(crate) fn next_origin(state: &State, queue: &str, group: &str, id: Option<GroupId>) -> IdOrigin {
    let latest = || {
        let own = state.versions_in(queue).rfind(|version| Some(version.def.group) == id);
        own.or_else(|| state.versions_in(queue).rfind(|version| *version.group == *group))
    };
    match id.and_then(|id| state.current_version(id)).or_else(latest) {
        Some(version) => state.id_origin(version),
        None => IdOrigin { queue: None, group: group.into() },
    }
}

fn begin_history(cx: &mut Staging<'_>) {
    if cx.state.attributes().count::<HistorySince>() == 0 {
        cx.set_attribute(Owner::Log, HistorySince(WallTime(cx.state.last_stamp().0 + 1)));
    }
}

fn is_stored(state: &State, def: &ContractDef) -> bool {
    state
        .groups()
        .get(&def.group)
        .is_none_or(|group| state.contract_version(group.queue, def.changed).is_some())
}

/// At startup, stores the contracts of a ledger from before format version 3.
pub(crate) fn upgrade(cx: &mut Staging<'_>) {
    let ledger = cx.state.ledger();
    let current = ledger.contracts.values().filter_map(|bound| bound.current());
    let groups: Vec<GroupId> = current.filter(|def| !is_stored(cx.state, def)).map(|def| def.group).collect();
    let has_operations = !ledger.operations.is_empty() || !ledger.archives.is_empty();
    if !groups.is_empty() || (has_operations && cx.state.attributes().count::<HistorySince>() == 0) {
        cx.spawn(Upgrade { groups, next_version: 0 });
    }
}

/// It never yields, so no request runs before it is done. A step stages at most one commit.
struct Upgrade {
    groups: Vec<GroupId>,
    /// The next version of the last group. The current one is stored last, so a start after a crash repeats the group.
    next_version: u32,
}

impl Task for Upgrade {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        ledger_room(cx, DELTA_BYTES)?;
        begin_history(cx);
        while let Some(group) = self.groups.last() {
            let next = cx
                .state
                .ledger()
                .contract(*group)
                .and_then(|bound| bound.versions.range(self.next_version..).next());
            if let Some(def) = next.map(|(_, def)| def.clone()) {
                ledger_room(cx, stored_bytes(cx, &def.contract))?;
                store(cx, &def, def.changed);
                self.next_version = def.version + 1;
            } else {
                self.groups.pop();
                self.next_version = 0;
            }
        }
        Ok(())
    }
}

/// Checks that a group's contract can be handed to its successor together with records of so many bytes.
pub(crate) fn room_to_hand_on(cx: &Staging<'_>, group: GroupId, bytes: u64) -> Result<(), Wait> {
    let Some(def) = cx.state.ledger().current(group) else {
        return Ok(());
    };
    ledger_room(cx, bytes + contract_bytes(&def.contract) + stored_bytes(cx, &def.contract))
}

/// Lists the retained versions by queue, oldest first. Each has the latest name of its group.
pub struct Versions(pub ContractQuery);

impl Task for Versions {
    type Output = Vec<RetainedVersion>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let all = cx.state.attributes().of::<ContractVersion>(Owner::Log).map(|(_, version)| version);
        let is_wanted =
            |queue: &str| self.0.queue.as_deref().is_none_or(|name| name == queue) && cx.sees(queue);
        let (mut names, mut found) = (BTreeMap::new(), Vec::new());
        for version in all.rev().filter(|version| is_wanted(&version.queue)) {
            let group = *names.entry(version.def.group).or_insert(&version.group);
            if self.0.matches(&version.queue, group) {
                found.push(RetainedVersion { group: Arc::clone(group), ..cx.state.retained(version) });
            }
        }
        found.reverse();
        Ok(found)
    }
}

/// Reads a version, and the latest earlier ones that have the same operation ids but other fingerprints.
pub struct Lineage(pub QueueId, pub WallTime);

impl Task for Lineage {
    type Output = Option<(RetainedVersion, Vec<Arc<Contract>>)>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let state = &*cx.state;
        let Some(version) = state.contract_version(self.0, self.1).map(|found| state.retained(found)) else {
            return Ok(None);
        };
        let (current, mut former) = (&version.def.contract, Vec::new());
        for other in state.versions_in(&version.queue).rev() {
            let contract = &other.def.contract;
            if former.len() < FORMER_FINGERPRINTS_MAX
                && (&contract.scope, &contract.key) == (&current.scope, &current.key)
                && !former
                    .iter()
                    .chain([current])
                    .any(|known: &Arc<Contract>| same_fingerprint(known, contract))
                && state.id_origin(other) == version.origin
            {
                former.push(Arc::clone(contract));
            }
        }
        Ok(Some((version, former)))
    }
}

/// Bytes that a contract's record takes at most, apart from its texts.
pub(crate) fn contract_bytes(contract: &Contract) -> u64 {
    let lists = contract.fingerprint_fields.iter().chain(&contract.forbidden);
    let lists = lists.chain(contract.retryable_reasons.iter().flatten());
    let texts = [
        &contract.scope,
        &contract.required_effect,
        &contract.evidence_source,
        &contract.reconciler,
        &contract.lookup,
    ];
    let texts = texts.into_iter().chain(&contract.key).chain(lists);
    DELTA_BYTES + texts.map(|text| text.len() as u64 + 5).sum::<u64>()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_storage::engine::Machine as _;
    use comb_storage::format::attribute::AttributeRecord;
    use comb_storage::format::contract::Order;
    use comb_storage::format::delta::Delta;
    use comb_storage::format::ledger::LedgerDelta;

    use super::*;
    use crate::protocol::BrokerError;
    use crate::tests::bench::Bench;
    use crate::tests::harness::put_contract;

    #[test]
    fn the_order_block_named_waits_until_every_member_can_read_it() {
        let mut bench = Bench::new();
        bench.core.state.set_format_version(6);
        let contract = Contract { unknown_order: Order::BlockNamed, ..Contract::default() };
        let error = bench.rejection(put_contract("q", "g", contract));
        assert!(matches!(error, BrokerError::UpgradePending(_)), "{error}");
    }

    #[test]
    fn a_contract_is_whole_after_its_records_arrive_in_any_order() {
        let contract = Contract {
            schema_pointer: Some("/v".into()),
            supported_schema_versions: vec!["1".into()],
            local_commit: true,
            failure_step: true,
            postponement_max_seconds: Some(9),
            retry_within_provider_window: true,
            unknown_order: Order::BlockNamed,
            ..Contract::default()
        };
        let whole = |state: &State, group| {
            let live = state.ledger().current(group).unwrap();
            assert_eq!(
                [&*live.contract, &*state.current_version(group).unwrap().def.contract],
                [&contract; 2]
            );
        };
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut bench = Bench::new();
            let (_, group) = bench.run_task(put_contract("q", "g", contract.clone())).unwrap().0.ids;
            let mut bench = bench.recover();
            let state = &mut bench.core.state;
            whole(state, group);

            let current = state.current_version(group).unwrap().clone();
            let stored = |contract| ContractDef {
                version: 2,
                changed: WallTime(current.def.changed.0 + 1),
                contract: Arc::new(contract),
                ..current.def.clone()
            };
            let with_pointer =
                Contract { schema_pointer: contract.schema_pointer.clone(), ..Contract::default() };
            let next = ContractVersion { def: stored(with_pointer), ..current.clone() };
            for record in order {
                match record {
                    0 => state.apply(&Delta::Ledger(LedgerDelta::Contract(stored(Contract::default())))),
                    1 => state.apply_attribute(&AttributeRecord::set(next.first_key(), next.clone())),
                    _ => state.apply_attribute(&AttributeRecord::set(
                        next.first_key(),
                        ContractOptions::of(&contract).unwrap(),
                    )),
                }
                .unwrap();
            }
            whole(state, group);
        }
    }
}
