//! `GET /api/v1/status/memory`: the memory budget of this node.

use serde::Serialize;

use crate::http::App;
use crate::http::app::memory::publish;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Placement, Request, Route, Scope};
use crate::memory::{Part, Priority};

pub(super) fn routes() -> Vec<Route> {
    let route = Route::get("/api/v1/status/memory", memory)
        .rules(Level::ReadOnly, Scope::NoQueueData, Audit::Exempt, Limit::Normal)
        .placement(Placement::AnyNode);
    vec![
        route
            .id("getMemory")
            .summary("The memory limit of this node, and what uses it")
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
