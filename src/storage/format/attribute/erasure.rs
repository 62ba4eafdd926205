//! The attributes that make every member of a cluster delete a partition or erase deleted data (`docs/adr/0099`).
//!
//! A *round* of erasure compacts the segments that contain deleted messages, and then removes the obsolete files.

use super::attribute;
use crate::types::WallTime;

/// The progress of the rounds of erasure, which are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Erasure {
    /// The number of the latest round that was requested.
    pub requested: u64,
    pub requested_at: WallTime,
    /// The last round whose segments are compacted. Each member then removes its obsolete files.
    pub compacted: u64,
    /// The number of segments that the round `compacted` had to skip.
    pub skipped: u64,
    /// All messages that were deleted before this time are gone from the segments in use.
    pub covers: WallTime,
    /// The last round whose obsolete files a leader has removed. When it changes, the archive takes another snapshot.
    pub purged: u64,
    /// The time since which the setting `log.erase_within_seconds` has been in effect, or `None` if it is not set.
    pub enabled: Option<WallTime>,
}

attribute!(Erasure = 90, "erasure" {
    requested, requested_at, compacted, skipped, covers, purged, enabled: or_zero(WallTime),
});

/// A partition was deleted at this time. Applying the record removes the partition's traces up to then.
///
/// If the partition no longer exists, the attribute belongs to the log, and the id in its key is the partition's id.
#[derive(Clone, Copy, Debug)]
pub struct DeletedAt(pub WallTime);

attribute!(DeletedAt = 91, "deletedAt" { 0 });
