//! Links from messages and dead letters to their operations.

use comb_storage::types::{Offset, PartitionId};

use crate::http::App;
use crate::http::routing::ApiError;
use crate::service::dead_letters::DeadLetterRow;
use crate::service::evidence::links::{Source, operations};
use crate::service::evidence::lookup::{OperationView, Standing};
use crate::service::evidence::model::{OperationLink, OperationState};
use crate::service::read::Loaded;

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
        Ok(LetterLinks(operations(app, &sources, loaded).await?))
    }

    /// The operation of the row at this index, if it has one.
    pub(crate) fn operation_id(&self, index: usize) -> Option<String> {
        Some(self.0.get(index)?.first()?.operation.id.text())
    }
}
