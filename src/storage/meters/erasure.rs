//! How far requested compactions and erasures have come (`docs/adr/0099`).

use super::Number;
use crate::sync::Mutex;

/// The last round of erasure that a node has finished. Times are wall times in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Erased {
    pub round: u64,
    /// Data that was deleted before this time is in none of the node's files, except those of the recovery window.
    pub covers_us: u64,
    pub finished_us: u64,
    /// When the recovery window ends for those files; 0 if it has none.
    pub history_until_us: u64,
}

/// The leader's compactions on request.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    /// The ids of the last requested and the last finished compaction without erasure.
    pub requested: u64,
    pub finished: u64,
    /// The segments of the current or last pass, and those that it has not compacted.
    pub segments: u64,
    pub remaining: u64,
    /// Those that the last compaction without erasure had to skip.
    pub skipped: u64,
    /// The last segment in which compression has met corruption.
    pub uncompressible: Option<crate::types::FileNumber>,
}

#[derive(Debug, Default)]
pub struct ErasureMeters {
    pub requests: Mutex<Requests>,
    /// Copies of the fields of the attribute `Erasure`.
    pub requested: Number,
    pub purged: Number,
    pub skipped: Number,
    pub enabled_us: Number,
    pub erased: Mutex<Erased>,
    /// What this node's current round waits for.
    pub obstacle: Mutex<Option<String>>,
    /// The round for which the storage thread needs new Raft files, and the last one for which it has them.
    pub raft_wanted: Number,
    pub raft_erased: Number,
    /// A round, and the copies that held segments of the archive when it was requested.
    pub holds: Mutex<(u64, Vec<String>)>,
    /// 1 if the archive's bucket keeps deleted objects as versions.
    pub is_versioned: Number,
}
