//! What the state knows about an operation besides its row, and the operation as clients see it.
//!
//! That includes its dead letters and the contract version that it cites, with the origin of its operation ids.

use std::sync::Arc;

use comb_storage::format::attribute::{ContractVersion, HistorySince, IdOrigin, Owner};
use comb_storage::format::ledger::{ContractDef, Delivery, Effect, Operation};
use comb_storage::types::{GroupId, QueueId, WallTime};

use crate::operation::steps::Standing;
use crate::protocol::evidence::OperationView;
use crate::state::{DeadLetter, State};

/// Maximum number of messages, and of dead letters, that an operation links to.
const LINKS_MAX: usize = 16;

/// An operation with everything that its full record shows.
#[derive(Clone, Debug)]
pub struct OperationReport {
    /// The operation.
    pub view: OperationView,
    /// `None` if that version is not retained.
    pub cited: Option<RetainedVersion>,
    /// Earlier events were handled by a version of Comb that recorded less.
    pub history_since: WallTime,
    pub letters: Vec<DeadLetter>,
}

/// The first message of an operation and its last ones.
pub(crate) fn linked_deliveries(operation: &Operation) -> impl Iterator<Item = &Delivery> {
    let all = &operation.deliveries;
    all.iter().take(1).chain(all.iter().skip(1 + all.len().saturating_sub(LINKS_MAX)))
}

/// Everything that is stored about one version of a contract.
#[derive(Clone, Debug)]
pub struct RetainedVersion {
    pub queue_id: QueueId,
    pub queue: Arc<str>,
    pub group: Arc<str>,
    pub def: ContractDef,
    pub origin: IdOrigin,
}

impl State {
    /// Adds the cited contract version and the dead letters to a view.
    #[must_use]
    pub fn operation_report(&self, view: OperationView) -> OperationReport {
        let operation = &*view.operation;
        let may_have_failed = operation.effect != Effect::Confirmed
            || !operation.reason.is_empty()
            || operation.trail.history.is_stored();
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
            Some(ContractVersion { queue_id: operation.queue, queue, group, def })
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
    pub(crate) fn versions(
        &self,
        queue: QueueId,
        from: WallTime,
        to: WallTime,
    ) -> impl DoubleEndedIterator<Item = &ContractVersion> {
        let keys = ContractVersion::key(queue, from)..=ContractVersion::key(queue, to);
        self.attributes.range(keys).map(|(_, version)| version)
    }

    /// The version that was created at this time.
    pub(crate) fn contract_version(&self, queue: QueueId, changed: WallTime) -> Option<&ContractVersion> {
        self.versions(queue, changed, WallTime(u64::MAX)).find(|version| version.def.changed == changed)
    }

    /// The cited version, if the group's present contract still has it.
    fn live_version(&self, operation: &Operation) -> Option<&ContractDef> {
        let def = self.ledger.contract(operation.group)?.versions.get(&operation.version)?;
        (def.changed <= operation.times.received).then_some(def)
    }

    /// The version under which an operation was received. Its number alone is ambiguous, because a new contract starts at 1.
    pub(crate) fn cited_version(&self, operation: &Operation) -> Option<&ContractVersion> {
        if let Some(cited) = operation.origin.cited_version {
            return self.contract_version(cited.queue, cited.changed);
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

    /// An operation with the names, the contract and the dates around it. What depends on the present moment is left
    /// open: files do not know it.
    #[must_use]
    pub fn operation_view(&self, operation: &Arc<Operation>) -> OperationView {
        let queue = self.queues.get(&operation.queue).map(|queue| Arc::clone(&queue.name));
        let group = self.group_of_letters(operation.group).map(|group| Arc::clone(&group.name));
        let cited = self.cited_version(operation);
        let queue = queue.or_else(|| cited.map(|version| Arc::clone(&version.queue)));
        let group = group.or_else(|| cited.map(|version| Arc::clone(&version.group)));
        let contract =
            cited.map(|version| &version.def.contract).or_else(|| self.ledger.contract_of(operation));
        let lease = operation.owner.and_then(|owner| owner.lease());
        let is_settled = Standing::of(operation).is_settled();
        let horizon_us = u64::from(operation.horizon_seconds) * 1_000_000;
        OperationView {
            queue: queue.unwrap_or_else(|| "".into()),
            group: group.unwrap_or_else(|| "".into()),
            contract: contract.cloned().unwrap_or_default(),
            call_before: None,
            owned_until: None,
            extensions: lease.and_then(|id| self.ledger.uses.get(&id)).map_or(0, |used| used.extensions),
            kept_until: is_settled.then(|| WallTime(operation.times.settled.0 + horizon_us)),
            operation: Arc::clone(operation),
        }
    }

    pub(crate) fn id_origin(&self, version: &ContractVersion) -> IdOrigin {
        let stored = self.attributes.get(version.first_key());
        stored
            .cloned()
            .unwrap_or_else(|| IdOrigin { queue: Some(version.queue_id), group: Arc::clone(&version.group) })
    }

    /// The name of the group in its provider keys.
    pub fn provider_group(&self, group: GroupId) -> Option<Arc<str>> {
        Some(self.id_origin(self.current_version(group)?).group)
    }

    /// Adds what is stored beside a version.
    pub(crate) fn retained(&self, version: &ContractVersion) -> RetainedVersion {
        RetainedVersion {
            queue_id: version.queue_id,
            queue: Arc::clone(&version.queue),
            group: Arc::clone(&version.group),
            def: version.def.clone(),
            origin: self.id_origin(version),
        }
    }

    /// The retained versions of all queues that have had this name, oldest first.
    pub(crate) fn versions_in(&self, queue: &str) -> impl DoubleEndedIterator<Item = &ContractVersion> {
        let all = self.attributes.of::<ContractVersion>(Owner::Log).map(|(_, version)| version);
        all.filter(move |version| *version.queue == *queue)
    }

    /// The current version of a group's contract.
    pub(crate) fn current_version(&self, group: GroupId) -> Option<&ContractVersion> {
        let changed = self.ledger.current(group)?.changed;
        self.contract_version(self.groups.get(&group)?.queue, changed)
    }
}
