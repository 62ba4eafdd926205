//! Health and process metrics.

use serde::Serialize;

use crate::http::model::archive::ArchiveHealth;
use crate::http::model::scrub::ScrubHealth;

/// Whether the node accepts writes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Health {
    #[cfg_attr(test, schemars(extend("enum" = ["healthy", "settling", "poisoned", "stopping", "full", "stalled"])))]
    pub(crate) status: &'static str,
    pub(crate) engine: &'static str,
    pub(crate) version: &'static str,
    /// The version of the node that executes requests. Null while a member knows no leader.
    #[serde(rename = "leaderVersion")]
    pub(crate) leader_version: Option<String>,
    /// The node's clock, in milliseconds since 1970. A request with the header `Comb-Start-By` is not executed if it
    /// arrives after that time on this clock.
    #[serde(rename = "nowMs")]
    pub(crate) now_ms: u64,
    #[cfg_attr(test, schemars(extend("enum" = ["ready", "recovering", "poisoned", "stopping", "full", "stalled"])))]
    pub(crate) phase: &'static str,
    /// The I/O backend in use.
    pub(crate) backend: &'static str,
    /// Why the node is not ready.
    pub(crate) cause: Option<String>,
    pub(crate) progress: RecoveryProgress,
    pub(crate) raft: LogStatus,
    pub(crate) scrub: ScrubHealth,
    /// Null if this node does not archive.
    pub(crate) archive: Option<ArchiveHealth>,
    /// The cause and remedy for each missing encryption key. Queues that need none of them are still served.
    #[serde(rename = "encryptionErrors")]
    pub(crate) encryption_errors: Vec<String>,
    /// The worst problem of each code. With authentication on, names and numbers are left out.
    pub(crate) problems: Vec<comb_storage::problems::Problem>,
}

/// Whether the node serves clients. `GET /health` has the reason.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Readiness {
    pub(crate) ready: bool,
}

/// How much of the log has been replayed at startup.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct RecoveryProgress {
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
}

/// The role and log positions of the node. A single node leads while it serves requests.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct LogStatus {
    #[cfg_attr(test, schemars(extend("enum" = ["leader", "stopped", "follower", "learner", "candidate", "waiting", "removed"])))]
    pub(crate) role: &'static str,
    pub(crate) leader: bool,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) commit: u64,
    pub(crate) lag: u64,
    pub(crate) storage_ready: bool,
    pub(crate) cluster_version: u32,
    pub(crate) kinds: u32,
}

/// The process is running.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Liveness {
    #[cfg_attr(test, schemars(extend("enum" = ["alive"])))]
    pub(crate) status: &'static str,
}

/// Whether the node serves requests.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeStatus {
    #[cfg_attr(test, schemars(extend("enum" = ["ok", "stopped"])))]
    pub(crate) status: &'static str,
    pub(crate) engine: &'static str,
    pub(crate) version: &'static str,
}

/// Statistics are always current.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct StatsRefreshed {
    pub(crate) refreshed: bool,
}

/// A summary of the process.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ProcessMetrics {
    /// In seconds.
    pub(crate) uptime: u64,
    pub(crate) requests: CountAndRate,
    pub(crate) messages: CountAndRate,
    pub(crate) memory: MemoryUse,
    pub(crate) cpu: CpuTime,
    pub(crate) raft: LogStatus,
}

/// A count since startup, and its rate per second over the last five minutes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CountAndRate {
    pub(crate) total: u64,
    pub(crate) rate: Option<f64>,
}

/// Resident memory in bytes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MemoryUse {
    pub(crate) rss: u64,
    pub(crate) anonymous: u64,
}

/// CPU time in microseconds.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CpuTime {
    pub(crate) user: u64,
    pub(crate) system: u64,
}
