//! Deletions and erasures that every member of a cluster carries out (`docs/adr/0099`).

use super::attribute;
use crate::types::WallTime;

pub(crate) const SINCE_FORMAT: u16 = 5;

/// The rounds of erasure, which are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Erasure {
    /// The last round that was requested, and when.
    pub(crate) requested: u64,
    pub(crate) requested_at: WallTime,
    /// The last round whose segments are compacted. Each member then removes its obsolete files.
    pub(crate) compacted: u64,
    /// The number of segments that this round could not compact.
    pub(crate) skipped: u64,
    /// No segment in use has a message that was deleted before this time.
    pub(crate) covers: WallTime,
    /// The last round whose files a leader has removed. This record makes the archive take another snapshot.
    pub(crate) purged: u64,
    /// Since when `log.erase_within_seconds` has been set.
    pub(crate) enabled: Option<WallTime>,
}

attribute!(Erasure = 90, "erasure" {
    requested, requested_at, compacted, skipped, covers, purged, enabled: or_zero(WallTime),
});

/// A partition was deleted at this time. Applying the record removes the partition's traces up to then.
///
/// If the partition no longer exists, the log owns the attribute, and the id of the key is the partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeletedAt(pub(crate) WallTime);

attribute!(DeletedAt = 91, "deletedAt" { 0 });
