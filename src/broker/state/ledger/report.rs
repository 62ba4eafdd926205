//! What the state knows about an operation besides its row: the contract version that it cites, and its dead letters.

use std::sync::Arc;

use super::versions::RetainedVersion;
use crate::broker::protocol::evidence::OperationView;
use crate::broker::state::{DeadLetter, State};
use crate::format::attribute::Owner;
use crate::format::attribute::catalog::{ContractVersion, HistorySince};
use crate::format::ledger::{ContractDef, Delivery, Effect, Operation};
use crate::format::note;
use crate::types::{QueueId, WallTime};

/// Maximum number of messages, and of dead letters, that an operation links to.
const LINKS_MAX: usize = 16;

/// An operation with everything that its full record shows.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OperationReport {
    /// The operation.
    pub view: OperationView,
    /// `None` if that version is not retained.
    pub(crate) cited: Option<RetainedVersion>,
    /// Earlier events were handled by a version of Comb that recorded less.
    pub(crate) history_since: WallTime,
    pub(crate) letters: Vec<DeadLetter>,
}

/// The first message of an operation and its last ones.
pub(in crate::broker) fn linked_deliveries(operation: &Operation) -> impl Iterator<Item = &Delivery> {
    let all = &operation.deliveries;
    all.iter().take(1).chain(all.iter().skip(1 + all.len().saturating_sub(LINKS_MAX)))
}

impl State {
    /// Adds the cited contract version and the dead letters to a view.
    #[must_use]
    pub fn operation_report(&self, view: OperationView) -> OperationReport {
        let operation = &*view.operation;
        let may_have_failed = operation.effect != Effect::Confirmed
            || !operation.reason.is_empty()
            || note::HISTORY.is_on(operation);
        let letters = linked_deliveries(operation)
            .filter(|_| may_have_failed)
            .flat_map(|delivery| self.letters_of(delivery.partition, delivery.offset))
            .filter(|letter| {
                self.group_of_letters(letter.group).is_some_and(|group| group.name == view.group)
            });
        // A directory that was not upgraded yet has only the versions of live contracts.
        let live = || {
            let def = self.live_version(operation)?.clone();
            let (queue, group) = (Arc::clone(&view.queue), Arc::clone(&view.group));
            Some(ContractVersion { queue_id: operation.queue, queue, group, schema_pointer: None, def })
        };
        OperationReport {
            cited: self.cited_version(operation).cloned().or_else(live).map(|cited| self.retained(&cited)),
            history_since: self
                .attributes
                .get::<HistorySince>(Owner::Log)
                .map_or(WallTime(u64::MAX), |since| since.0),
            letters: letters.take(LINKS_MAX).cloned().collect(),
            view,
        }
    }

    /// The contract versions of a queue that took effect between two times, oldest first.
    pub(in crate::broker) fn versions(
        &self,
        queue: QueueId,
        from: WallTime,
        to: WallTime,
    ) -> impl DoubleEndedIterator<Item = &ContractVersion> {
        let keys = ContractVersion::key(queue, from)..=ContractVersion::key(queue, to);
        self.attributes.range(keys).map(|(_, version)| version)
    }

    /// The version that was created at this time.
    pub(in crate::broker) fn contract_version(
        &self,
        queue: QueueId,
        changed: WallTime,
    ) -> Option<&ContractVersion> {
        self.versions(queue, changed, WallTime(u64::MAX)).find(|version| version.def.changed == changed)
    }

    /// The cited version, if the group's present contract still has it.
    fn live_version(&self, operation: &Operation) -> Option<&ContractDef> {
        let def = self.ledger.contract(operation.group)?.versions.get(&operation.version)?;
        (def.changed <= operation.times.received).then_some(def)
    }

    /// The version under which an operation was received. Its number alone is ambiguous, because a new contract starts at 1.
    pub(in crate::broker) fn cited_version(&self, operation: &Operation) -> Option<&ContractVersion> {
        if let Some(&[queue, changed]) = note::CITED_VERSION.get(operation).as_deref() {
            return self.contract_version(QueueId(queue), WallTime(changed));
        }
        if let Some(def) = self.live_version(operation) {
            return self.contract_version(operation.queue, def.changed);
        }
        let until = |time| self.versions(operation.queue, WallTime(0), time);
        // A group takes over the operations of a deleted group of the same name.
        let name = match self.groups.get(&operation.group) {
            Some(group) => &group.name,
            None => &until(WallTime(u64::MAX)).find(|version| version.def.group == operation.group)?.group,
        };
        let latest = until(operation.times.received)
            .rfind(|version| version.def.group == operation.group || version.group == *name);
        latest.filter(|version| version.def.version == operation.version)
    }
}
