//! Coverage counters for the branches of recovery, which show whether tests and simulations reach each one.
//!
//! The counters are per thread, and exist only in tests and with the feature `sim`. They never influence recovery.

use crate::enum_table;

enum_table! {
    /// A branch that recovery has taken.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Mark {
        /// The directory was empty, so a superblock was created.
        FreshDirectory,
        /// The first segment or cursor file was created.
        FirstFiles,
        /// There is no checkpoint yet.
        NoCheckpoint,
        /// The newest checkpoint was restored.
        CheckpointNewest,
        /// The older checkpoint was loaded because the newest was unusable.
        CheckpointOlder,
        /// A checkpoint could not be used.
        CheckpointDamaged,
        /// A commit was skipped because the checkpoint already includes it.
        GroupCovered,
        /// A segment that the checkpoint covers was read up to its seal frame.
        SegmentSealed,
        /// A segment that the checkpoint covers ended without a seal frame, although writing had moved on.
        SegmentUnsealed,
        /// Replay moved on to the next segment to find the messages of a commit.
        SegmentLeft,
        /// Replay ended in a segment that was dropped, so appends continue in a later one.
        DroppedEnd,
        /// Replay read a no-op frame.
        Noop,
        /// A cursor file ended in a seal frame.
        CursorSealed,
        /// A cursor file ended without a seal frame, and the log continued in the next one.
        CursorUnsealed,
        /// A commit's cursor frame was valid, but its message frame was not.
        MessagesTorn,
        /// The tail of the log was classified as `Verdict::Corruption`.
        Corruption,
        /// The tail of the log was classified as `Verdict::Impossible`.
        Impossible,
        /// The tail of the log was classified as `Verdict::NotATornWrite`.
        NotATornWrite,
        /// The tail of the log was classified as `Verdict::CutInFlight`.
        CutInFlight,
        /// The tail of the log was classified as `Verdict::TornTail`.
        TornTail,
        /// The tail of the log was classified as `Verdict::CleanEnd`.
        CleanEnd,
        /// Discarded bytes were copied to the quarantine directory.
        Quarantined,
        /// An interrupted start had already made the quarantine copy, which was kept.
        QuarantinedBefore,
        /// There was no disk space for the quarantine copy.
        QuarantineFull,
        /// An empty file that was preallocated with other settings was removed.
        SpareOutdated,
        /// A temporary file from an earlier run was removed.
        LeftoverFile,
        /// A checkpoint that the superblock does not name was removed.
        LeftoverCheckpoint,
    }

    /// All marks, in the order of their declaration.
    pub const ALL;
}

#[cfg(any(test, feature = "sim"))]
mod counted {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use super::Mark;

    thread_local! {
        static HITS: RefCell<BTreeMap<Mark, u64>> = const { RefCell::new(BTreeMap::new()) };
    }

    /// Counts that this thread has taken a branch.
    pub(in crate::engine::recovery) fn hit(mark: Mark) {
        HITS.with_borrow_mut(|hits| *hits.entry(mark).or_default() += 1);
    }

    /// Returns this thread's counters and resets them.
    #[must_use]
    pub fn take() -> BTreeMap<Mark, u64> {
        HITS.take()
    }
}

#[cfg(any(test, feature = "sim"))]
pub(super) use counted::hit;
#[cfg(any(test, feature = "sim"))]
pub use counted::take;

/// Does nothing, because the counters exist only in tests and simulations.
#[cfg(not(any(test, feature = "sim")))]
#[inline(always)]
pub(super) fn hit(_: Mark) {}
