//! Shows what one partition has, and deletes it.

use serde::Serialize;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::targets;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::queues::Mode;

pub(super) fn routes() -> Vec<Route> {
    const PATH: &str = "/api/v1/resources/queues/{queue}/partitions/{partition}";
    vec![
        Route::get(PATH, preview)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .revises(targets::partition)
            .id("getPartition")
            .summary("What deleting a partition would remove")
            .returns::<PartitionContents>(),
        Route::delete(PATH, delete)
            .rules(Level::Admin, Scope::Named, Audit::As("partition.delete"), Limit::Drain)
            .revises(targets::partition)
            .id("deletePartition")
            .summary("Delete a partition's messages, dead letters, timers and traces")
            .details(
                "A GET of the same path previews the deletion. Under a contract, unfinished or parked \
                 work gives 409 `operations_open` or `skips_messages`; `force=true` terminates it, like \
                 a seek with `skip`. An operation that is reopened afterwards stays open until its \
                 message is sent again. The empty partition stays listed while a stream uses it, and \
                 under a contract until its ids have expired, or for `partitionIdleSeconds` if it has \
                 moved to disk. A large deletion takes several commits, so repeat the request if it \
                 gets no response.",
            )
            .query::<DeletePartitionQuery>()
            .returns::<PartitionContents>()
            .example_query("force=false"),
    ]
}

/// What a partition has, or had before it was deleted.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct PartitionContents {
    queue: String,
    partition: String,
    /// False for a preview.
    deleted: bool,
    /// Whether there was such a partition, or a timer for it.
    existed: bool,
    messages: u64,
    dead_letters: u64,
    timers: u64,
    traces: u64,
    /// Unless this and `unprovenMessages` are 0, the deletion needs `force`.
    open_operations: u64,
    /// Messages that a group with a contract has not finished.
    unproven_messages: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<&'static str>,
}

parameters!(DeletePartitionQuery {
    /// Terminate open operations, and skip messages without evidence.
    "force" force: bool,
});

async fn preview(request: &mut Request) -> Reply {
    respond(request, Mode::Preview).await
}

async fn delete(request: &mut Request) -> Reply {
    let DeletePartitionQuery { force } = DeletePartitionQuery::read(&request.query()?)?;
    respond(request, if force { Mode::Force } else { Mode::Delete }).await
}

async fn respond(request: &mut Request, mode: Mode) -> Reply {
    const STREAM_STATE: &str = "a stream keeps its state for this partition; delete those keys in the stream, or run `combctl streams reset`";
    const SCHEDULES: &str =
        "the timers include recurring schedules that name this partition, and the deletion ends them";
    let (queue, partition) = (request.param("queue")?, request.param("partition")?);
    let found = request.app.delete_partition(&queue, &partition, mode).await?;
    Ok(json_value(&PartitionContents {
        queue,
        partition,
        deleted: mode != Mode::Preview,
        existed: found.exists || found.timers > 0,
        messages: found.messages,
        dead_letters: found.dead_letters,
        timers: found.timers,
        traces: found.traces,
        open_operations: found.open_operations,
        unproven_messages: found.unproven_messages,
        warnings: [found.has_stream_state.then_some(STREAM_STATE), found.has_schedules.then_some(SCHEDULES)]
            .into_iter()
            .flatten()
            .collect(),
    }))
}
