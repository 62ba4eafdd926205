//! The segments that exist only in the archive, and the reads from them.

use arc_swap::ArcSwap;

use super::Number;
use crate::problems::Problem;

#[derive(Debug, Default)]
pub struct TieringMeters {
    /// 1 if this node offloads segments or has offloaded ones.
    pub enabled: Number,
    pub remote_segments: Number,
    /// The stored size of those segments and their index files.
    pub remote_bytes: Number,
    /// Offloaded segments that are still in another archive than the configured one.
    pub foreign_segments: Number,
    /// What the last check of the archives found. Until there is a result, it has a problem with the code `NotReady`.
    pub findings: ArcSwap<Vec<Problem>>,
    /// The wall time of that check.
    pub checked_us: Number,
    pub cache_bytes: Number,
    pub fetches: Number,
    pub fetched_bytes: Number,
    pub fetch_errors: Number,
}
