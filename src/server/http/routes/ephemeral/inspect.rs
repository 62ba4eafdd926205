//! Listing ephemeral queues, and the depth of one.

use std::ops::Bound;

use comb_broker::ephemeral::{Counters, Depth, Queue};
use serde::Serialize;

use super::admin::EphemeralOptions;
use super::invalid;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::targets;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;

const MAX_PAGE: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/ephemeral/queues", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listEphemeralQueues")
            .summary("List ephemeral queues")
            .query::<EphemeralListQuery>()
            .query::<EphemeralPage>()
            .returns::<EphemeralQueueList>()
            .example_query("prefix=ord&after=a&limit=100"),
        Route::get("/api/v1/ephemeral/queues/{queue}/depth", depth)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .revises(targets::ephemeral_queue)
            .id("getEphemeralDepth")
            .summary("Count the messages of an ephemeral queue")
            .query::<EphemeralDepthQuery>()
            .query::<EphemeralPage>()
            .returns::<EphemeralDepth>()
            .example_query("group=billing&after=a&limit=100"),
    ]
}

parameters!(EphemeralPage<'a> {
    /// The `nextAfter` of the previous page.
    "after" after: Option<&'a str>,
    /// Maximum number of rows, clamped to 1 to 10,000. The default is 10,000.
    "limit" limit: Option<usize>,
});

impl EphemeralPage<'_> {
    /// One page of the rows, and its last name if more follow.
    fn take<T>(&self, mut rows: impl Iterator<Item = T>, name: fn(&T) -> &str) -> (Vec<T>, Option<String>) {
        let page: Vec<T> = rows.by_ref().take(self.limit.unwrap_or(MAX_PAGE).clamp(1, MAX_PAGE)).collect();
        let next_after = rows.next().and(page.last()).map(|last| name(last).to_owned());
        (page, next_after)
    }
}

/// A declared queue has durable options. An implicit one is removed when it is idle.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
enum EphemeralTier {
    Declared,
    Implicit,
}

fn tier(queue: &Queue) -> EphemeralTier {
    if queue.is_declared() { EphemeralTier::Declared } else { EphemeralTier::Implicit }
}

parameters!(EphemeralListQuery<'a> {
    /// Lists only the names that start with this text.
    "prefix" prefix: Option<&'a str>,
});

/// A page of ephemeral queues in name order.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct EphemeralQueueList {
    /// The number of queues in this page.
    count: usize,
    queues: Vec<EphemeralQueue>,
    /// Estimated memory of all queues. With a scoped token, that of the queues in this page.
    cell_bytes: u64,
    cell_max_bytes: u64,
    next_after: Option<String>,
}

/// An ephemeral queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralQueue {
    queue: String,
    tier: EphemeralTier,
    /// Stored messages.
    depth: u64,
    /// Their payload bytes.
    bytes: u64,
    /// Partitions that have messages.
    partitions: u64,
    groups: u64,
    drops: EphemeralDrops,
    options: EphemeralOptions,
}

/// Dropped messages by cause.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralDrops {
    bounds: u64,
    ttl: u64,
    retry: u64,
}

fn describe((name, queue): (&str, &Queue)) -> EphemeralQueue {
    let Counters { dropped_bounds: bounds, dropped_ttl: ttl, dropped_retry: retry, .. } = queue.counters();
    EphemeralQueue {
        queue: name.to_owned(),
        tier: tier(queue),
        depth: queue.contents().length(),
        bytes: queue.contents().payload_bytes(),
        partitions: queue.contents().partitions(),
        groups: queue.groups(),
        drops: EphemeralDrops { bounds, ttl, retry },
        options: queue.options().into(),
    }
}

async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, request.query()?);
    let page = EphemeralPage::read(&query).map_err(invalid)?;
    let prefix = EphemeralListQuery::read(&query)?.prefix.unwrap_or_default();
    let from = page.after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
    let store = app.ephemeral.get(app)?.lock();
    let matching = store.list(from).take_while(|(name, _)| name.starts_with(prefix));
    let visible = matching.filter(|(name, _)| app.scope().is_none_or(|scope| scope.contains(name)));
    let (rows, next_after) = page.take(visible, |(name, _)| name);
    let cell_bytes = match app.scope() {
        None => store.memory(),
        Some(_) => rows.iter().map(|(name, queue)| queue.memory(name)).sum(),
    };
    let queues: Vec<_> = rows.into_iter().map(describe).collect();
    drop(store);
    let cell_max_bytes = app.ephemeral.limits.memory_bytes;
    Ok(json_value(&EphemeralQueueList {
        count: queues.len(),
        queues,
        cell_bytes,
        cell_max_bytes,
        next_after,
    }))
}

parameters!(EphemeralDepthQuery<'a> {
    /// Counts only the messages that this consumer group has not completed.
    "group" group: Option<&'a str>,
});

/// The messages of an ephemeral queue. Only `partitions` is paged.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct EphemeralDepth<'a> {
    queue: &'a str,
    group: Option<&'a str>,
    tier: EphemeralTier,
    /// Includes leased messages.
    pending: u64,
    partitions_pending: usize,
    bytes: u64,
    partitions: Vec<EphemeralPartition<'a>>,
    groups: Vec<EphemeralGroup<'a>>,
    next_after: Option<String>,
}

/// A partition that has messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralPartition<'a> {
    partition: &'a str,
    pending: u64,
    bytes: u64,
}

/// A consumer group of an ephemeral queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralGroup<'a> {
    group: &'a str,
    /// Includes leased messages.
    pending: u64,
    leased: u64,
    /// Messages that `dropOldest` or the TTL removed before the group completed them.
    skipped: u64,
}

async fn depth(request: &mut Request) -> Reply {
    let (app, query, name) = (&*request.app, request.query()?, request.param("queue")?);
    let page = EphemeralPage::read(&query).map_err(invalid)?;
    let group = EphemeralDepthQuery::read(&query)?.group;
    let ephemeral = app.ephemeral.get(app)?;
    let found = ephemeral
        .with(&name, |store, _| store.get(&name).map(|queue| (tier(queue), queue.depth(group))))
        .await;
    let Some((tier, Depth { partitions, groups })) = found else {
        let text = "no ephemeral queue has this name; an undeclared queue is removed when it is idle";
        return Err(Error::missing("ephemeral_queue_not_found", text).into());
    };
    let rows = partitions.iter().map(|row| EphemeralPartition {
        partition: &row.name,
        pending: row.pending,
        bytes: row.bytes,
    });
    let (rows, next_after) =
        page.take(rows.filter(|row| Some(row.partition) > page.after), |row| row.partition);
    let groups = groups.iter().map(|(group, row)| EphemeralGroup {
        group,
        pending: row.pending,
        leased: row.leased,
        skipped: row.skipped,
    });
    Ok(json_value(&EphemeralDepth {
        queue: &name,
        group,
        tier,
        pending: partitions.iter().map(|row| row.pending).sum(),
        partitions_pending: partitions.iter().filter(|row| row.pending > 0).count(),
        bytes: partitions.iter().map(|row| row.bytes).sum(),
        partitions: rows,
        groups: groups.collect(),
        next_after,
    }))
}
