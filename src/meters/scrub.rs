//! What the background scrub has done and found.

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct ScrubMeters {
    /// 1 if the scrub runs in this process.
    pub(crate) enabled: Number,
    pub(crate) bytes: Number,
    pub(crate) passes: Number,
    /// Checks that failed for a reason other than corruption.
    pub(crate) errors: Number,
    /// Wall time of the last complete pass, also of an earlier process; 0 if there was none.
    pub(crate) completed_us: Number,
    pub(crate) findings: ArcSwap<Vec<Finding>>,
}

/// A corrupt or missing file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// Relative to the data directory.
    pub(crate) file: String,
    pub(crate) problem: String,
    pub(crate) remedy: String,
    pub(crate) found_us: u64,
}
