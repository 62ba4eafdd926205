//! Finds operations, in memory or archived, by the hash of a key or by a message.

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::ledger::Operation;
use comb_storage::index::IdQuery;
use comb_storage::types::{GroupId, IdHash, OperationId};

use super::archive::{UNREADABLE, archive_partitions, conflict_alias};
use super::create::another;
use super::keeper::EvidenceKeeper;
use super::view::view_of;
use crate::protocol::evidence::{Admission, OperationView};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::ledger::places;

/// Maximum number of conflicting operations of one key that are taken from memory, and from each archive.
const CONFLICTS_MAX: usize = 16;

/// A step ends once it has found this many operations.
const FOUND_PER_STEP: usize = 32;

#[derive(Clone, Debug)]
pub enum Probe {
    /// The operation that a key hashes to, and those that conflict with it.
    Key(OperationId),
    /// The operation of a message in one consumer group.
    Message(GroupId, Admission),
}

/// Returns the operations of each probe. Probes are made from contract versions, which are already limited to the caller's queues.
pub struct Find {
    probes: Vec<Probe>,
    found: Vec<Vec<OperationView>>,
}

impl Find {
    /// Maximum probes per task. Each may load a run that is held until the task ends.
    pub const PROBES_MAX: usize = 128;

    pub fn new(probes: Vec<Probe>) -> Find {
        Find { probes, found: Vec::new() }
    }
}

impl Task for Find {
    type Output = Vec<Vec<OperationView>>;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let mut count = 0;
        while let Some(probe) = self.probes.get(self.found.len()) {
            if count >= FOUND_PER_STEP {
                return Err(Wait::Yield.into());
            }
            let operations = match probe {
                Probe::Key(id) => keeper.of_key(cx, *id)?,
                Probe::Message(group, message) => Vec::from_iter(keeper.of_message(cx, *group, message)?),
            };
            count += operations.len();
            self.found.push(operations.iter().map(|operation| view_of(cx, operation)).collect());
        }
        Ok(std::mem::take(&mut self.found))
    }
}

impl EvidenceKeeper {
    fn of_key(&self, cx: &Staging<'_>, id: OperationId) -> Result<Vec<Arc<Operation>>, Wait> {
        let archived = self.listed_under(cx, conflict_alias(id), CONFLICTS_MAX)?;
        let conflicts = cx.state.ledger().conflicts(id).take(CONFLICTS_MAX);
        let ids: BTreeSet<OperationId> =
            conflicts.chain(archived.iter().map(|known| known.id)).chain([id]).collect();
        ids.into_iter().filter_map(|id| self.recall(cx, id).transpose()).collect()
    }

    /// The newest entries under an id in each archive, as they were when they were written.
    pub(super) fn listed_under(
        &self,
        cx: &Staging<'_>,
        id: OperationId,
        limit: usize,
    ) -> Result<Vec<Arc<Operation>>, Wait> {
        let mut found = Vec::new();
        for archive in archive_partitions(cx.state).filter_map(|id| cx.state.loaded(id)) {
            let query = IdQuery { limit, ..IdQuery::newest(archive.id, IdHash(id.0)) };
            let mut asked = Vec::new();
            let hits = cx.query_ids(&query, |_| false, &mut asked);
            if !asked.is_empty() {
                return Err(Wait::Index(asked));
            }
            for hit in hits {
                if let Ok(Some((_, operation))) = self.read_archived(cx, archive, hit.offset)? {
                    found.push(operation);
                }
            }
        }
        Ok(found)
    }

    fn of_message(
        &self,
        cx: &Staging<'_>,
        group: GroupId,
        message: &Admission,
    ) -> Result<Option<Arc<Operation>>, Wait> {
        if let Some(bound) = cx.state.ledger().at(group, message.partition, message.offset) {
            return Ok(Some(Arc::clone(bound)));
        }
        match self.recall(cx, message.intent.operation)? {
            Some(known)
                if [message.intent.fingerprint, UNREADABLE].contains(&known.fingerprint)
                    || places::search(&known, message.partition, message.offset).is_some() =>
            {
                Ok(Some(known))
            }
            _ => self.recall(cx, another(&message.intent)),
        }
    }
}
