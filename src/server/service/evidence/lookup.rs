//! Finds operations by key, transaction id or message, and reads the messages that an operation links to.
//!
//! A key is hashed here exactly as at admission. It never reaches the broker or the ledger.

use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) use comb_broker::evidence::{Audit, AuditCursor, Awaiting, Filter};
use comb_broker::evidence::{AuditPage, Find, ListOperations, Probe, Versions};
pub(crate) use comb_broker::operation::Verdict;
pub(crate) use comb_broker::operation::steps::Standing;
use comb_broker::protocol::{Admission, ContractQuery, Intent, OperationPage};
pub(crate) use comb_broker::protocol::{OperationQuery, OperationView, PageEnd};
use comb_broker::query::{Describe, Located, WithTransactionId};
use comb_broker::state::{OperationReport, RetainedVersion};
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::types::{Offset, PartitionId, QueueId};

use super::identity::{Asker, Asking, Fields, scalar_at};
use super::model::{MessageLink, OperationDetail};
use super::record::detail;
use crate::service::error::clip;
use crate::service::{Error, Service, read};

/// The transaction id of a replayed dead letter starts with this.
pub(crate) const REPLAY_PREFIX: &str = "dlq:";

/// Longer keys are shown truncated.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup<'a> {
    Key(&'a str),
    TransactionId(&'a str),
}

pub(crate) struct Found {
    /// Oldest first.
    pub(crate) operations: Vec<OperationView>,
    /// Why the result may be incomplete.
    pub(crate) warning: Option<&'static str>,
}

/// How much of an operation's messages its record shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Links {
    None,
    Messages,
    /// Also a key that comes from the payload.
    MessagesAndKey,
}

fn identify(
    version: &RetainedVersion,
    (partition, offset): (PartitionId, Offset),
    entry: &Entry<'_>,
) -> (Intent, Fields) {
    Asker::new(version).examine(&Asking {
        partition,
        offset,
        transaction_id: &entry.transaction_id,
        payload: entry.payload,
    })
}

/// The probes for the operations of a message under these contract versions.
pub(crate) fn message_probes<'a>(
    versions: impl Iterator<Item = &'a RetainedVersion>,
    place @ (partition, offset): (PartitionId, Offset),
    entry: &Entry<'_>,
) -> Vec<Probe> {
    let mut probes = Vec::new();
    for version in versions {
        let (intent, _) = identify(version, place, entry);
        probes.push(Probe::Message(version.def.group, Admission::new(partition, offset, intent)));
        if !intent.is_keyed && entry.transaction_id.starts_with(REPLAY_PREFIX) {
            probes.push(Probe::Key(Asker::new(version).keyless_replay(&entry.transaction_id)));
        }
    }
    probes
}

/// Removes repeated operations and orders the rest by the time at which they were received.
pub(crate) fn distinct(found: Vec<Vec<OperationView>>) -> Vec<OperationView> {
    let mut seen = BTreeSet::new();
    let mut views: Vec<_> =
        found.into_iter().flatten().filter(|view| seen.insert(view.operation.id)).collect();
    views.sort_by_key(|view| (view.operation.times.received, view.operation.id));
    views
}

impl Service {
    /// One contract version for each way in which operations were identified, newest first.
    pub(crate) async fn identities(&self, names: ContractQuery) -> Result<Vec<RetainedVersion>, Error> {
        let versions = self.run(Versions(names)).await?;
        let mut seen = BTreeSet::new();
        let identities = versions.iter().rev().filter(|&version| {
            let contract = &*version.def.contract;
            let fingerprint = (contract.fingerprint_version, &contract.fingerprint_fields);
            seen.insert((
                version.queue_id,
                &version.group,
                &version.origin,
                &contract.scope,
                &contract.key,
                fingerprint,
            ))
        });
        Ok(identities.cloned().collect())
    }

    /// The operations of each probe.
    pub(crate) async fn probe(&self, probes: &[Probe]) -> Result<Vec<Vec<OperationView>>, Error> {
        let mut found = Vec::with_capacity(probes.len());
        for some in probes.chunks(Find::PROBES_MAX) {
            found.extend(self.run(Find::new(some.to_vec())).await?);
        }
        Ok(found)
    }

    /// Finds operations under the current and former contracts that match `names`.
    pub(crate) async fn find_operations(
        &self,
        lookup: Lookup<'_>,
        names: ContractQuery,
    ) -> Result<Found, Error> {
        let (handle, versions) = (self.handle()?, self.identities(names).await?);
        let (Lookup::Key(text) | Lookup::TransactionId(text)) = lookup;
        let (mut probes, mut searched) = (Vec::new(), BTreeSet::<QueueId>::new());
        for version in &versions {
            if matches!(lookup, Lookup::Key(_)) || version.def.contract.key.is_none() {
                probes.extend(Asker::new(version).ids_of_key(text).map(Probe::Key));
            } else {
                searched.insert(version.queue_id);
            }
        }
        let mut warning = None;
        if !searched.is_empty() {
            let search = WithTransactionId::new(id_hash(handle.log(), text), searched.into_iter().collect());
            let messages = self.within(Duration::ZERO, handle.run(search)).await?;
            warning = match messages.len() {
                0 => Some(
                    "no retained message has this transaction id; if the operationKey is a payload field and the message has expired, search by key",
                ),
                WithTransactionId::FOUND_MAX.. => {
                    Some("too many messages have this transaction id to search them all; search by key")
                }
                _ => None,
            };
            for Located { queue, partition, offset, piece, .. } in messages {
                let read = read::one(self, piece, |entry| {
                    message_probes(
                        versions.iter().filter(|version| version.queue_id == queue),
                        (partition, offset),
                        entry,
                    )
                });
                probes.extend(read.await?);
            }
        }
        let operations = distinct(self.probe(&probes).await?);
        let has_searched = probes.iter().any(|probe| matches!(probe, Probe::Message(..)));
        Ok(Found { warning: warning.filter(|_| has_searched || operations.is_empty()), operations })
    }

    pub(crate) async fn operation_report(&self, id: &str) -> Result<OperationReport, Error> {
        let task = Describe::new(vec![self.operation(id).await?], false);
        let report = self.run(task).await?.pop();
        report.map(|(report, _)| report).ok_or_else(|| Error::internal("the broker did not return a result"))
    }

    /// The full record of each operation.
    pub(crate) async fn records(
        &self,
        views: Vec<OperationView>,
        links: Links,
    ) -> Result<Vec<OperationDetail>, Error> {
        let mut records = Vec::with_capacity(views.len());
        if views.is_empty() {
            return Ok(records);
        }
        let task = Describe::new(views, links != Links::None);
        for (report, messages) in self.run(task).await? {
            let (mut record, mut shown) = (detail(&report), Vec::new());
            for message in messages {
                match read::one(self, message.piece.clone(), |entry| link(&report, &message, entry, links))
                    .await
                {
                    Ok(Some((link, key))) => {
                        shown.push(link);
                        if let Some(key) = key {
                            record.key.get_or_insert_with(|| clip(&key, KEY_BYTES_MAX).into());
                        }
                    }
                    // An unreadable message is logged, and must not hide the record.
                    Err(error) if error.is_timeout() => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            record.messages = (links != Links::None).then(|| shown.into());
            records.push(record);
        }
        Ok(records)
    }

    /// A page of settled operations, in memory or on disk.
    pub(crate) async fn settled_operations(&self, audit: Audit) -> Result<AuditPage, Error> {
        self.run(audit).await
    }

    pub(crate) async fn operations_in_memory(
        &self,
        query: OperationQuery,
        filter: Filter,
    ) -> Result<OperationPage, Error> {
        self.run(ListOperations(query, filter, OperationPage::default())).await
    }
}

/// The link to a message, and its key. `None` if another message has taken its offset after a restore.
fn link(
    report: &OperationReport,
    message: &Located,
    entry: &Entry<'_>,
    links: Links,
) -> Option<(MessageLink, Option<String>)> {
    let (operation, version) = (&report.view.operation, report.cited.as_ref()?);
    let (intent, fields) = identify(version, (message.partition, message.offset), entry);
    let is_replay = intent.operation != operation.id && entry.transaction_id.starts_with(REPLAY_PREFIX);
    let is_bound = intent.operation == operation.id || operation.conflicting || is_replay;
    if !is_bound || (intent.fingerprint != operation.fingerprint && !fields.are_lacking) {
        return None;
    }
    let key = match &version.def.contract.key {
        None => (!is_replay).then(|| entry.transaction_id.to_string()),
        Some(pointer) if links == Links::MessagesAndKey => {
            scalar_at(entry.payload, pointer).map(String::from)
        }
        Some(_) => None,
    };
    let link = MessageLink {
        partition_id: message.partition.to_string(),
        partition: message.partition_name.to_string(),
        offset: message.offset.0,
        transaction_id: entry.transaction_id.to_string(),
        message_id: entry.id.text(),
    };
    Some((link, key))
}
