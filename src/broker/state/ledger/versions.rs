//! Contract versions with their further fields, and with the origin of their operation ids.

use std::sync::Arc;

use crate::broker::state::State;
use crate::format::attribute::Owner;
use crate::format::attribute::catalog::ContractVersion;
use crate::format::attribute::contract_options::{ContractOptions, IdOrigin};
use crate::format::ledger::ContractDef;
use crate::types::{GroupId, QueueId, WallTime};

/// The fields of a contract that are stored outside its `Contract` record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Additions {
    /// JSON pointer to the schema version in a payload.
    pub(crate) schema_pointer: Option<Arc<str>>,
    pub(crate) options: ContractOptions,
}

/// Everything that is stored about one version of a contract.
#[derive(Clone, Debug)]
pub(crate) struct RetainedVersion {
    pub(crate) queue_id: QueueId,
    pub(crate) queue: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) def: ContractDef,
    pub(crate) additions: Additions,
    pub(crate) origin: IdOrigin,
}

static DEFAULT_OPTIONS: ContractOptions = ContractOptions {
    local_commit: false,
    postponement_max_seconds: None,
    retry_within_provider_window: false,
    supported_schema_versions: Vec::new(),
    failure_step: false,
};

impl State {
    /// The options of a version of a live contract, such as `Bound::current` or `Ledger::version_of`.
    pub(in crate::broker) fn contract_options(&self, def: &ContractDef) -> &ContractOptions {
        match self.attributes.count::<ContractOptions>() {
            0 => &DEFAULT_OPTIONS,
            _ => self
                .options_at(self.groups.get(&def.group).map_or(QueueId(0), |group| group.queue), def.changed),
        }
    }

    fn options_at(&self, queue: QueueId, changed: WallTime) -> &ContractOptions {
        self.attributes.get(ContractVersion::key(queue, changed)).unwrap_or(&DEFAULT_OPTIONS)
    }

    pub(in crate::broker) fn id_origin(&self, version: &ContractVersion) -> IdOrigin {
        let stored = self.attributes.get(ContractVersion::key(version.queue_id, version.def.changed));
        stored
            .cloned()
            .unwrap_or_else(|| IdOrigin { queue: Some(version.queue_id), group: Arc::clone(&version.group) })
    }

    /// The name of the group in its provider keys.
    #[cfg(feature = "unstable")]
    pub(crate) fn provider_group(&self, group: GroupId) -> Option<Arc<str>> {
        Some(self.id_origin(self.current_version(group)?).group)
    }

    /// Adds what is stored beside a version.
    pub(in crate::broker) fn retained(&self, version: &ContractVersion) -> RetainedVersion {
        let options = self.options_at(version.queue_id, version.def.changed).clone();
        RetainedVersion {
            queue_id: version.queue_id,
            queue: Arc::clone(&version.queue),
            group: Arc::clone(&version.group),
            def: version.def.clone(),
            additions: Additions { schema_pointer: version.schema_pointer.clone(), options },
            origin: self.id_origin(version),
        }
    }

    /// The retained versions of all queues that have had this name, oldest first.
    pub(in crate::broker) fn versions_in(
        &self,
        queue: &str,
    ) -> impl DoubleEndedIterator<Item = &ContractVersion> {
        let all = self.attributes.of::<ContractVersion>(Owner::Log).map(|(_, version)| version);
        all.filter(move |version| *version.queue == *queue)
    }

    /// The current version of a group's contract.
    pub(in crate::broker) fn current_version(&self, group: GroupId) -> Option<&ContractVersion> {
        let changed = self.ledger.contract(group)?.current()?.changed;
        self.contract_version(self.groups.get(&group)?.queue, changed)
    }
}
