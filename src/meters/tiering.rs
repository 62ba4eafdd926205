//! The segments that exist only in the archive, and the reads from them.

use arc_swap::ArcSwap;

use super::Number;
use crate::problems::Problem;

#[derive(Debug, Default)]
pub(crate) struct TieringMeters {
    /// 1 if this node offloads segments or has offloaded ones.
    pub(crate) enabled: Number,
    pub(crate) remote_segments: Number,
    /// The stored size of those segments and their index files.
    pub(crate) remote_bytes: Number,
    /// Offloaded segments that are still in another archive than the configured one.
    pub(crate) foreign_segments: Number,
    /// What the last check of the archives found. Until there is a result, it has a problem with the code `NotReady`.
    pub(crate) findings: ArcSwap<Vec<Problem>>,
    /// The wall time of that check.
    pub(crate) checked_us: Number,
    pub(crate) cache_bytes: Number,
    pub(crate) fetches: Number,
    pub(crate) fetched_bytes: Number,
    pub(crate) fetch_errors: Number,
}
