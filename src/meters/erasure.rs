//! How far requested compactions and erasures have come (`docs/adr/0099`).

use super::Number;
use crate::sync::Mutex;

/// The last round of erasure that a node has finished. Times are wall times in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Erased {
    pub(crate) round: u64,
    /// Data that was deleted before this time is in none of the node's files, except those of the recovery window.
    pub(crate) covers_us: u64,
    pub(crate) finished_us: u64,
    /// When the recovery window ends for those files; 0 if it has none.
    pub(crate) history_until_us: u64,
}

/// The leader's compactions on request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    /// The ids of the last requested and the last finished compaction without erasure.
    pub(crate) requested: u64,
    pub(crate) finished: u64,
    /// The segments of the current or last pass, and those that it has not compacted.
    pub(crate) segments: u64,
    pub(crate) remaining: u64,
    /// Those that the last compaction without erasure had to skip.
    pub(crate) skipped: u64,
    /// The last segment in which compression has met corruption.
    pub(crate) uncompressible: Option<crate::types::FileNumber>,
}

#[derive(Debug, Default)]
pub(crate) struct ErasureMeters {
    pub(crate) requests: Mutex<Requests>,
    /// Copies of the fields of the attribute `Erasure`.
    pub(crate) requested: Number,
    pub(crate) purged: Number,
    pub(crate) skipped: Number,
    pub(crate) enabled_us: Number,
    pub(crate) erased: Mutex<Erased>,
    /// What this node's current round waits for.
    pub(crate) obstacle: Mutex<Option<String>>,
    /// The round for which the storage thread needs new Raft files, and the last one for which it has them.
    pub(crate) raft_wanted: Number,
    pub(crate) raft_erased: Number,
    /// A round, and the copies that held segments of the archive when it was requested.
    pub(crate) holds: Mutex<(u64, Vec<String>)>,
    /// 1 if the archive's bucket keeps deleted objects as versions.
    pub(crate) is_versioned: Number,
}
