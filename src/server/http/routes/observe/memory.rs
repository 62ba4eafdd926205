//! `GET /api/v1/status/memory`: the memory budget of this node.

use comb_broker::memory::{Part, Priority};
use serde::Serialize;

use crate::http::App;
use crate::http::app::memory::publish;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Placement, Request, Route, Scope};

pub(super) fn routes() -> Vec<Route> {
    let route = Route::get("/api/v1/status/memory", memory)
        .rules(Level::ReadOnly, Scope::NoQueueData, Audit::Exempt, Limit::Normal)
        .placement(Placement::AnyNode);
    vec![
        route
            .id("getMemory")
            .summary("The memory limit of this node, and what uses it")
            .details(
                "The parts are estimates for the node that is asked.\n\n\
                 - `base`: 8 MiB.\n\n\
                 - `partitions`: 210 bytes for each in memory, plus a name of more than 23 bytes, plus \
                 45 for each further segment.\n\n\
                 - `cursors`: for each partition and group, 30 bytes when idle or about 140 with a \
                 lease or failure, plus 68 while it has messages.\n\n\
                 - `queues`: 1.4 KiB per queue and 0.9 KiB per group.\n\n\
                 - `index`: 48 bytes per message and 64 per push, until the segment has its index file.\n\n\
                 - `filters`: up to 3 bytes per transaction id and 6 per removed partition, and at most \
                 half of the limit.\n\n\
                 - `dead_letters`: 0.6 to 1 KiB each, until they move to disk from 65,536 on or when \
                 memory is short.\n\n\
                 - `evidence`: under 1 KiB per operation, until a minute after it is settled.\n\n\
                 - `attributes`: about 200 bytes for each option set, subscription or retry state.\n\n\
                 - `connections`: 28 KiB each.\n\n\
                 - `requests` and `commits`: what is in flight.\n\n\
                 `caches`, `kv`, `timers`, `streams`, `ephemeral`, `traces` and `metrics` are limited \
                 by their settings. Anonymous memory that no part explains is `otherBytes`, and counts \
                 against the limit too; it includes about 120 KiB per open compressed segment, and up \
                 to 350 KiB per connection that has sent a large body. `fullness` reaches 1 when \
                 producers are rejected. Caches shrink from about 30% of the limit, idle state moves to \
                 disk from 55%, and an eighth is left to the kernel and the allocator.",
            )
            .returns::<MemoryStatus>(),
    ]
}

/// The memory of one node.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MemoryStatus {
    /// The effective `memory.limit`; 0 if there is none.
    pub(super) limit_bytes: u64,
    /// `setting`, `cgroup`, `machine` or `none`.
    limit_source: &'static str,
    /// The sum of the parts.
    pub(super) accounted_bytes: u64,
    /// The anonymous memory of the process, as the kernel reports it.
    pub(super) anonymous_bytes: u64,
    /// Anonymous memory that no part explains. It counts against the limit too.
    pub(super) other_bytes: u64,
    /// Not in use yet, but kept for the cursors that draining creates and for building indexes.
    pub(super) reserved_bytes: u64,
    /// How much of the memory that producers may fill is used or reserved. At 1 they are rejected.
    pub(super) fullness: f64,
    /// Whether a request was rejected for memory in the last 10 seconds, or the next push would be.
    pub(super) rejecting: bool,
    /// What fills the memory and what to do, while `fullness` is at least 0.8.
    advice: Option<String>,
    pub(super) parts: Vec<MemoryPart>,
    /// Partitions that are in a table on disk, and need memory only while they are used.
    stored_partitions: u64,
    /// The size of those tables on disk.
    partition_table_bytes: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct MemoryPart {
    pub(super) name: &'static str,
    pub(super) bytes: u64,
}

impl MemoryStatus {
    pub(crate) fn of(app: &App) -> MemoryStatus {
        let (anonymous_bytes, budget) = (publish(app), &app.status.memory);
        let tables = app.status.tables();
        let base = MemoryStatus {
            anonymous_bytes,
            stored_partitions: tables.stored,
            partition_table_bytes: tables.bytes,
            ..MemoryStatus::default()
        };
        let Some(shares) = budget.shares() else {
            return MemoryStatus { limit_source: "none", ..base };
        };
        let part = |part: &Part| MemoryPart { name: part.name(), bytes: shares.sizes.get(*part) };
        let rejecting = budget.rejecting.get() > 0 || shares.fullness() >= 1.0;
        MemoryStatus {
            limit_bytes: shares.limit.bytes,
            limit_source: shares.limit.source,
            accounted_bytes: shares.sizes.total(),
            other_bytes: shares.other,
            reserved_bytes: shares.reserved(Priority::Produce),
            fullness: (shares.fullness() * 1000.0).round() / 1000.0,
            rejecting,
            advice: (rejecting || shares.is_under_pressure()).then(|| shares.summary()),
            parts: Part::ALL.iter().map(part).collect(),
            ..base
        }
    }
}

async fn memory(request: &mut Request) -> Reply {
    Ok(json_value(&MemoryStatus::of(&request.app)))
}
