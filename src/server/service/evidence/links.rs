//! Finds the operations of stored messages.

use comb_storage::types::{Offset, PartitionId};

use super::contracts::{ContractQuery, RetainedVersion};
use super::lookup::{OperationView, distinct, message_probes};
use crate::service::read::{self, Loaded};
use crate::service::{Error, Service};

/// The address of the first message of a piece, and the only consumer group of interest, if any.
pub(crate) struct Source<'a> {
    pub(crate) queue: &'a str,
    pub(crate) group: Option<&'a str>,
    pub(crate) place: (PartitionId, Offset),
}

/// The operations of each message of some pieces, oldest first.
pub(crate) async fn operations(
    service: &Service,
    sources: &[Source<'_>],
    loaded: &[Loaded],
) -> Result<Vec<Vec<OperationView>>, Error> {
    if sources.is_empty() || !service.status.has_contract_versions() {
        return Ok(Vec::new());
    }
    let versions = service.identities(ContractQuery::default()).await?;
    let (mut messages, mut probes) = (Vec::new(), Vec::new());
    for (source, loaded) in sources.iter().zip(loaded) {
        let applies = |version: &&RetainedVersion| {
            *version.queue == *source.queue && source.group.is_none_or(|group| *version.group == *group)
        };
        let mut place = source.place;
        read::rows(service.keys(), loaded, |_, entry, stored| {
            let entry = entry.filter(|_| stored.error.is_none());
            probes.push(entry.map_or_else(Vec::new, |entry| {
                message_probes(versions.iter().filter(applies), place, entry)
            }));
            messages.push((source, place));
            place.1 = place.1.next();
        });
    }
    let mut found = service.probe(&probes.concat()).await?.into_iter();
    let each = messages.into_iter().zip(&probes).map(|((source, place), probes)| {
        let mut views = distinct(found.by_ref().take(probes.len()).collect());
        // The same key under another scope, or under ids from before a deletion, is another operation.
        views.retain(|view| {
            let deliveries = &view.operation.deliveries;
            let mut named = versions
                .iter()
                .filter(|version| *version.queue == *source.queue && version.group == view.group);
            let is_current = named.clone().next().is_some_and(|newest| {
                newest.def.contract.scope == view.contract.scope
                    && named.any(|own| own.queue_id == view.operation.queue && own.origin == newest.origin)
            });
            is_current || deliveries.iter().any(|known| (known.partition, known.offset) == place)
        });
        views
    });
    Ok(each.collect())
}
