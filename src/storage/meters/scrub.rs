//! What the background scrub has done and found.

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};

use super::Number;

#[derive(Debug, Default)]
pub struct ScrubMeters {
    /// 1 if the scrub runs in this process.
    pub enabled: Number,
    pub bytes: Number,
    pub passes: Number,
    /// Checks that failed for a reason other than corruption.
    pub errors: Number,
    /// Wall time of the last complete pass, also of an earlier process; 0 if there was none.
    pub completed_us: Number,
    pub findings: ArcSwap<Vec<Finding>>,
}

/// A corrupt or missing file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// Relative to the data directory.
    pub file: String,
    pub problem: String,
    pub remedy: String,
    pub found_us: u64,
}
