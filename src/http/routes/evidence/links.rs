//! Links from messages and dead letters to their operations.

use crate::http::App;
use crate::http::codec::page;
use crate::http::routing::ApiError;
use crate::service::dead_letters::DeadLetterRow;
use crate::service::evidence::contracts::{ContractQuery, RetainedVersion};
use crate::service::evidence::lookup::{OperationView, Standing, distinct, message_probes};
use crate::service::evidence::model::{OperationLink, OperationState};
use crate::service::read::Loaded;
use crate::types::{Offset, PartitionId};

/// The address of a message, and the only consumer group of interest, if any.
struct Source<'a> {
    queue: &'a str,
    group: Option<&'a str>,
    place: (PartitionId, Offset),
}

/// The operations of each message.
async fn operations(
    app: &App,
    sources: &[Source<'_>],
    loaded: &[Loaded],
) -> Result<Vec<Vec<OperationView>>, ApiError> {
    if sources.is_empty() || !app.status.has_contract_versions() {
        return Ok(Vec::new());
    }
    let versions = app.identities(ContractQuery::default()).await?;
    let mut probes = Vec::new();
    for (source, loaded) in sources.iter().zip(loaded) {
        let applies = |version: &&RetainedVersion| {
            *version.queue == *source.queue && source.group.is_none_or(|group| *version.group == *group)
        };
        page::rows(app.keys(), loaded, |_, entry, stored| {
            let entry = entry.filter(|_| stored.error.is_none());
            probes.push(entry.map_or_else(Vec::new, |entry| {
                message_probes(versions.iter().filter(applies), source.place, entry)
            }));
        });
    }
    let mut found = app.probe(&probes.concat()).await?.into_iter();
    let each = sources.iter().zip(&probes).map(|(source, probes)| {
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
            is_current || deliveries.iter().any(|known| (known.partition, known.offset) == source.place)
        });
        views
    });
    Ok(each.collect())
}

/// The operations of a message.
pub(crate) async fn message_operations(
    app: &App,
    queue: &str,
    place: (PartitionId, Offset),
    loaded: &[Loaded],
) -> Result<Vec<OperationLink>, ApiError> {
    let views =
        operations(app, &[Source { queue, group: None, place }], loaded).await?.pop().unwrap_or_default();
    let links = views.iter().map(|view| OperationLink {
        group: view.group.to_string(),
        operation_id: view.operation.id.text(),
        state: OperationState(Standing::of(&view.operation).name()),
    });
    Ok(links.collect())
}

/// The operations of a page of dead letters.
pub(crate) struct LetterLinks(Vec<Vec<OperationView>>);

impl LetterLinks {
    pub(crate) async fn find(
        app: &App,
        rows: &[DeadLetterRow],
        loaded: &[Loaded],
    ) -> Result<LetterLinks, ApiError> {
        let sources: Vec<Source<'_>> = rows
            .iter()
            .map(|row| Source {
                queue: &row.queue,
                group: Some(&row.group),
                place: (row.partition, row.offset),
            })
            .collect();
        operations(app, &sources, loaded).await.map(LetterLinks)
    }

    /// The operation of the row at this index, if it has one.
    pub(crate) fn operation_id(&self, index: usize) -> Option<String> {
        Some(self.0.get(index)?.first()?.operation.id.text())
    }
}
