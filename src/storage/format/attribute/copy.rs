//! The attribute that records how far a copy into a queue has come (ADR 113).

use super::attribute;
use crate::types::WallTime;

/// The progress of one copy. The id of its key is the identity of the copy.
#[derive(Clone, Debug)]
pub struct CopyProgress {
    pub updated: WallTime,
    /// Only the copying client interprets it.
    pub text: String,
}

attribute!(CopyProgress = 71, "copyProgress" { updated, text: varint_text("progress") });
