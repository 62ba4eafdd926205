//! Keeps contract versions after they are replaced or ended, so that their operations can still be found and explained.

use std::sync::Arc;

use super::contracts::contract_bytes;
use super::perform::ledger_room;
use crate::broker::protocol::evidence::ContractQuery;
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::State;
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::format::attribute::Owner;
use crate::format::attribute::catalog::{ContractVersion, HistorySince};
use crate::format::contract::Contract;
use crate::format::ledger::ContractDef;
use crate::types::{GroupId, QueueId, WallTime};

/// Versions that are kept in addition to the current ones.
pub(super) const FORMER_VERSIONS_MAX: usize = 4096;

/// Maximum length of a pointer to the schema version.
const POINTER_BYTES: u64 = 255;

/// Upper bound on the bytes that `store` stages.
pub(in crate::broker) fn stored_bytes(cx: &Staging<'_, impl Journal>, contract: &Contract) -> u64 {
    contract_bytes(contract) + cx.settings.name_bytes + POINTER_BYTES + DELTA_BYTES
}

/// Stores a version that applies to its group from this time on.
pub(in crate::broker) fn store(
    cx: &mut Staging<'_, impl Journal>,
    def: &ContractDef,
    schema_pointer: Option<Arc<str>>,
    from: WallTime,
) {
    begin_history(cx);
    let Some(group) = cx.state.groups.get(&def.group) else { return };
    let Some(queue) = cx.state.queues.get(&group.queue) else { return };
    let (queue_id, queue, group) = (queue.id, Arc::clone(&queue.name), Arc::clone(&group.name));
    let version = ContractVersion { queue_id, queue, group, schema_pointer, def: def.clone() };
    cx.set_attribute(ContractVersion::key(queue_id, from), version);
    publish_count(cx);
    let State { attributes, ledger, .. } = &*cx.state;
    if attributes.count::<ContractVersion>() > ledger.contracts.len() + FORMER_VERSIONS_MAX {
        let is_former = |def: &ContractDef| {
            ledger
                .contract(def.group)
                .and_then(|bound| bound.current())
                .is_none_or(|current| current.changed != def.changed)
        };
        let former =
            attributes.of::<ContractVersion>(Owner::Log).filter(|(_, version)| is_former(&version.def));
        if let Some((oldest, _)) = former.min_by_key(|(_, version)| version.def.changed) {
            cx.remove_attribute::<ContractVersion>(oldest);
        }
    }
}

/// The pointer to the schema version in the contract version that was created at this time.
pub(in crate::broker) fn schema_pointer(
    state: &State,
    queue: QueueId,
    changed: WallTime,
) -> Option<Arc<str>> {
    state.contract_version(queue, changed)?.schema_pointer.clone()
}

/// Lets requests skip the search for operations if no group ever had a contract.
pub(in crate::broker) fn publish_count(cx: &Staging<'_, impl Journal>) {
    cx.meters.all.contract_versions.set(cx.state.attributes.count::<ContractVersion>() as u64);
}

fn begin_history(cx: &mut Staging<'_, impl Journal>) {
    if cx.state.attributes.count::<HistorySince>() == 0 {
        cx.set_attribute(Owner::Log, HistorySince(WallTime(cx.state.last_stamp.0 + 1)));
    }
}

fn is_stored(state: &State, def: &ContractDef) -> bool {
    state
        .groups
        .get(&def.group)
        .is_none_or(|group| state.contract_version(group.queue, def.changed).is_some())
}

/// At startup, stores the contracts of a ledger from before format version 3.
pub(in crate::broker) fn upgrade(cx: &mut Staging<'_, impl Journal>) {
    let ledger = &cx.state.ledger;
    let current = ledger.contracts.values().filter_map(|bound| bound.current());
    let groups: Vec<GroupId> = current.filter(|def| !is_stored(cx.state, def)).map(|def| def.group).collect();
    let has_operations = !ledger.operations.is_empty() || !ledger.archives.is_empty();
    if !groups.is_empty() || (has_operations && cx.state.attributes.count::<HistorySince>() == 0) {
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

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<(), Interrupt> {
        ledger_room(cx, DELTA_BYTES)?;
        begin_history(cx);
        while let Some(group) = self.groups.last() {
            let next = cx
                .state
                .ledger
                .contract(*group)
                .and_then(|bound| bound.versions.range(self.next_version..).next());
            if let Some(def) = next.map(|(_, def)| def.clone()) {
                ledger_room(cx, stored_bytes(cx, &def.contract))?;
                store(cx, &def, None, def.changed);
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
pub(in crate::broker) fn room_to_hand_on(
    cx: &Staging<'_, impl Journal>,
    group: GroupId,
    bytes: u64,
) -> Result<(), Block> {
    let Some(def) = cx.state.ledger.contract(group).and_then(|bound| bound.current()) else { return Ok(()) };
    ledger_room(cx, bytes + contract_bytes(&def.contract) + stored_bytes(cx, &def.contract))
}

/// Lists the retained versions by queue, oldest first.
pub(crate) struct Versions(pub(crate) ContractQuery);

impl Task for Versions {
    type Output = Vec<ContractVersion>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<Self::Output, Interrupt> {
        let all = cx.state.attributes.of::<ContractVersion>(Owner::Log).map(|(_, version)| version);
        Ok(all
            .filter(|version| self.0.matches(&version.queue, &version.group) && cx.sees(&version.queue))
            .cloned()
            .collect())
    }
}

/// Runs `schema_pointer` for each pair.
pub(crate) struct SchemaPointers(pub(crate) Vec<(QueueId, WallTime)>);

impl Task for SchemaPointers {
    type Output = Vec<Option<Arc<str>>>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<Self::Output, Interrupt> {
        Ok(self.0.iter().map(|(queue, changed)| schema_pointer(cx.state, *queue, *changed)).collect())
    }
}
