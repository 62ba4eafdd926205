//! Decides whether messages fit on the disk, when the next segment begins, and when the reserve is used.
//!
//! Segments are prepared at their full size before they are needed, so a full disk shows up as a file that cannot be
//! prepared, and not as a failed commit. An ordinary segment is prepared only if the *reserve* (`reserve_bytes`) stays
//! free. When there is no next segment, pushes fill the active one and are then rejected. Its end is kept for copies of
//! dead letters and for compaction. Pops, acks and deletes continue, because they need only the cursor file.
//!
//! Compaction must copy the live messages of a segment before that segment can be deleted. If they do not fit, it
//! requests a *reserve segment*, which may use part of the reserve and accepts no pushes.
//!
//! In a cluster, the leader also obeys an *allowance*: the highest segment numbers that a majority of the members can
//! store (`docs/adr/0062`). A follower begins a segment only when its leader has.
//!
//! Invariant, asserted in release builds: a node that begins a segment on its own stays within the allowance.

use std::cell::Cell;
use std::io;

use super::lane::Lane;
use super::replicated::{Allowance, Space};
use super::staging::Room;
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::io::BLOCK_BYTES;
use crate::types::FileNumber;

/// How long a reserve segment waits for compaction to fill the active segment, in microseconds. No ordinary segment is
/// prepared during that time, so the wait must end even if compaction moves nothing.
const FILL_US: u64 = 5_000_000;

/// The state of a request for a reserve segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReserveRequest {
    #[default]
    None,
    /// The next request for a segment may use the reserve.
    Wanted,
    /// The maintenance thread has such a request.
    Sent,
}

/// What the engine knows about free disk space, and about the segments that it is freeing.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    segment_bytes: u64,
    /// The free bytes when a segment could not be prepared. It is cleared when an ordinary segment is ready.
    no_segment_bytes: Option<u64>,
    /// The free bytes when a cursor file could not be prepared for lack of space.
    no_cursor_file_bytes: Option<u64>,
    reserve_request: ReserveRequest,
    /// Whether the last prepared segment is a reserve segment. Pushes are rejected until an ordinary one follows it.
    has_reserve_segment: bool,
    /// Until this boot time, a reserve segment begins only when the active segment is full.
    fills_until_us: u64,
    /// Unlimited, except on a cluster leader.
    allowance: Allowance,
    /// Whether the next segment should begin even though the active one has space left.
    is_roll_requested: bool,
    /// The size of the largest set of runs that did not fit the active segment since the last attempt to roll.
    wanted_run_bytes: Cell<u64>,
    /// The number of dropped segments whose files wait for checkpoints before they can be deleted.
    pending_removals: u64,
    /// Segments that were dropped before the last restart and whose files still exist.
    dropped: Vec<FileNumber>,
}

impl DiskSpace {
    pub(super) fn new(segment_bytes: u64, dropped: Vec<FileNumber>) -> DiskSpace {
        DiskSpace { segment_bytes, allowance: Allowance::UNLIMITED, dropped, ..DiskSpace::default() }
    }

    pub(super) fn set_allowance(&mut self, allowance: Allowance) {
        self.allowance = allowance;
    }

    /// Whether the last attempt to prepare an ordinary segment on this node failed.
    pub(super) fn is_short(&self) -> bool {
        self.no_segment_bytes.is_some()
    }

    /// Whether a segment that may take pushes is ready after the active one.
    fn has_next_segment<F>(&self, segments: &Lane<F>) -> bool {
        segments.has_next() && segments.active.number() < self.allowance.pushes
    }

    /// Whether a segment that may take the runs that compaction moves is ready after the active one.
    pub(super) fn has_segment_for_moves<F>(&self, segments: &Lane<F>) -> bool {
        segments.has_next() && segments.active.number() < self.allowance.moves
    }

    /// Whether the reserve is in use, here or on the followers, so that the active segment accepts no pushes.
    fn is_in_reserve<F>(&self, segments: &Lane<F>) -> bool {
        self.has_reserve_segment || segments.active.number() > self.allowance.pushes
    }

    /// The free bytes of a disk that has no space for another segment: this node's, or that of a member that the
    /// majority needs.
    pub(super) fn shortage<F>(&self, segments: &Lane<F>) -> Option<u64> {
        let is_at_limit = segments.active.number() >= self.allowance.pushes;
        self.no_segment_bytes.or(self.allowance.full_free_bytes.filter(|_| is_at_limit))
    }

    /// Whether a shortage leaves no segment for pushes after the active one.
    pub(super) fn lacks_segment<F>(&self, segments: &Lane<F>) -> bool {
        self.shortage(segments).is_some()
            && (self.is_in_reserve(segments) || !self.has_next_segment(segments))
    }

    /// The free bytes, if there is no space for a cursor file after the active one.
    pub(super) fn cursor_file_shortage<F>(&self, cursors: &Lane<F>) -> Option<u64> {
        self.no_cursor_file_bytes.filter(|_| !cursors.has_next())
    }

    /// The bytes at the end of the active segment that are kept for copies of dead letters and for compaction.
    pub(super) fn kept_bytes<F>(&self, segments: &Lane<F>) -> u64 {
        if self.is_in_reserve(segments) {
            return segments.active.room();
        }
        if self.has_next_segment(segments) { 0 } else { (self.segment_bytes / 8).min(4 << 20) }
    }

    /// Whether a frame of pushes fits the active segment without using the bytes that are kept at its end.
    fn fits<F>(&self, segments: &Lane<F>, frame_bytes: u64) -> bool {
        segments.active.takes(frame_bytes)
            && frame_bytes + self.kept_bytes(segments) <= segments.active.room()
    }

    /// Decides whether there is space for `run_bytes` more, which grow the open message frame to `frame_bytes`. After
    /// `Room::Later`, `roll_if_needed` begins the next segment for them.
    pub(super) fn room<F>(
        &self,
        segments: &Lane<F>,
        (run_bytes, frame_bytes): (u64, u64),
        cursor_file_shortage: Option<u64>,
        now_us: impl FnOnce() -> u64,
    ) -> Room {
        if cursor_file_shortage.is_none() && self.fits(segments, frame_bytes) {
            return Room::Now;
        }
        let (takes, has_next) = (segments.active.takes(frame_bytes), self.has_next_segment(segments));
        // Rolling now would waste the end of the active segment, which is the space that compaction gains on a full
        // disk.
        let is_filling = takes && self.has_reserve_segment && now_us() < self.fills_until_us;
        match cursor_file_shortage.or(self.shortage(segments).filter(|_| !has_next || is_filling)) {
            Some(free_bytes) if takes || !has_next => Room::Full { free_bytes, copies: takes },
            _ => {
                self.wanted_run_bytes.set(self.wanted_run_bytes.get().max(run_bytes));
                Room::Later
            }
        }
    }

    pub(super) fn request_roll(&mut self) {
        self.is_roll_requested = true;
    }

    pub(super) fn is_roll_requested(&self) -> bool {
        self.is_roll_requested
    }

    /// Begins the next segment if runs are waiting for it or a roll was requested. Returns whether it did.
    pub(super) fn roll_if_needed<F>(&mut self, segments: &mut Lane<F>, is_follower: bool) -> bool {
        let run_bytes = self.wanted_run_bytes.take();
        let frame_bytes = (run_bytes + FRAME_HEADER_BYTES as u64).next_multiple_of(BLOCK_BYTES as u64);
        let limit = if self.is_roll_requested { self.allowance.moves } else { self.allowance.pushes };
        let is_needed = self.is_roll_requested || (run_bytes > 0 && !self.fits(segments, frame_bytes));
        if !is_needed || is_follower || segments.active.number() >= limit {
            return false;
        }
        let Some(number) = segments.roll() else { return false };
        assert!(number <= limit, "invariant violated: segment {number} exceeds the allowance of {limit}");
        self.is_roll_requested = false;
        true
    }

    /// Makes space for compaction on a full disk, by requesting a reserve segment if that can help.
    pub(super) fn want_reserve_segment<F>(&mut self, segments: &Lane<F>) {
        if segments.has_next() && !self.has_next_segment(segments) {
            // This leader has a segment. Its followers will take theirs from their reserves.
            self.is_roll_requested |= self.has_segment_for_moves(segments);
        } else if self.reserve_request == ReserveRequest::None
            && !segments.has_next()
            // Another reserve segment is needed only if deleting the dropped ones makes no space for an ordinary one.
            && !(self.has_reserve_segment && self.pending_removals > 0)
        {
            self.reserve_request = ReserveRequest::Wanted;
        }
    }

    /// Lets a follower use the reserve for a segment that its leader has already begun.
    pub(super) fn demand_reserve_segment(&mut self) {
        if self.reserve_request != ReserveRequest::Sent {
            self.reserve_request = ReserveRequest::Wanted;
        }
    }

    /// Records that a segment is being requested, and returns whether it may use the reserve.
    pub(super) fn note_segment_requested(&mut self) -> bool {
        let uses_reserve = self.reserve_request == ReserveRequest::Wanted;
        if uses_reserve {
            self.reserve_request = ReserveRequest::Sent;
        }
        uses_reserve
    }

    /// Records that the requested segment is ready. Only an ordinary segment ends a shortage.
    pub(super) fn note_segment_prepared(&mut self, now_us: impl FnOnce() -> u64) {
        self.has_reserve_segment = std::mem::take(&mut self.reserve_request) == ReserveRequest::Sent;
        if self.has_reserve_segment {
            self.fills_until_us = now_us() + FILL_US;
        } else {
            self.no_segment_bytes = None;
        }
    }

    pub(super) fn note_segment_failed(&mut self, error: &io::Error, free_bytes: u64) {
        if self.no_segment_bytes.replace(free_bytes).is_none() {
            tracing::warn!("cannot prepare a segment: {error}; free disk space, or pushes will be rejected");
        }
        if self.reserve_request == ReserveRequest::Sent {
            self.reserve_request = ReserveRequest::None;
        }
    }

    pub(super) fn note_cursor_file_prepared(&mut self) {
        self.no_cursor_file_bytes = None;
    }

    /// Only a lack of space causes pushes to be rejected. Any other fault of the disk shows at the next write.
    pub(super) fn note_cursor_file_failed(&mut self, error: &io::Error, free_bytes: u64) {
        if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            tracing::error!("cannot prepare a cursor file: {error}");
        } else if self.no_cursor_file_bytes.replace(free_bytes).is_none() {
            tracing::error!(
                "cannot prepare a cursor file: {error}; pushes will be rejected, and all writes stop when the \
                 current file is full. Check the disk and its free space"
            );
        }
    }

    /// Describes this node's disk, so that the cluster can compute the allowance.
    pub(super) fn report<F>(
        &self,
        segments: &Lane<F>,
        lacks_cursor_file: bool,
        checkpoint_bytes: u64,
    ) -> Space {
        let uses_reserve = self.reserve_request != ReserveRequest::None || self.has_reserve_segment;
        Space {
            last_segment: segments.last(),
            uses_reserve,
            is_full: self.is_short() && (uses_reserve || !segments.has_next()),
            lacks_cursor_file,
            checkpoint_bytes,
            dropped_segments: self.pending_removals,
        }
    }

    pub(super) fn pending_removals(&self) -> u64 {
        self.pending_removals
    }

    pub(super) fn set_pending_removals(&mut self, segments: u64) {
        self.pending_removals = segments;
    }

    pub(super) fn take_dropped(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.dropped)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::format::file_header::{FileHeader, FileKind};
    use crate::log::appender::{Appender, Resume};
    use crate::types::{Epoch, LogId, Seq};

    const BLOCK: u64 = BLOCK_BYTES as u64;
    const SEGMENT: u64 = 64 * BLOCK;

    /// Returns a segment in which this number of blocks is left for frames.
    fn segment(number: u64, free_blocks: u64) -> Appender<()> {
        let number = FileNumber(number);
        let header = FileHeader {
            kind: FileKind::Segment,
            log: LogId(1),
            number,
            file_bytes: SEGMENT,
            max_frame_bytes: SEGMENT / 2,
            pipeline_depth: 1,
            epoch: Epoch(1),
            after_seq: Seq(0),
        };
        let resume =
            Resume { position: SEGMENT - (free_blocks + 2) * BLOCK, chain: 0, frames: 0, last_seq: Seq(0) };
        Appender::new(&header, vec![Arc::new(())], resume)
    }

    /// Ten blocks are left in the only segment. Eight of them are kept until there is a next segment.
    fn nearly_full() -> (DiskSpace, Lane<()>) {
        let segments = Lane::new(FileKind::Segment, segment(1, 10), [].into());
        (DiskSpace::new(SEGMENT, Vec::new()), segments)
    }

    fn room(space: &DiskSpace, segments: &Lane<()>, blocks: u64) -> Room {
        space.room(segments, (blocks * BLOCK - FRAME_HEADER_BYTES as u64, blocks * BLOCK), None, || 0)
    }

    #[test]
    fn runs_that_do_not_fit_cause_a_roll_except_on_a_follower() {
        let (mut space, mut segments) = nearly_full();
        segments.supply(segment(2, 60));
        assert_eq!(room(&space, &segments, 10), Room::Now);
        assert!(!space.roll_if_needed(&mut segments, false));
        for is_follower in [true, false] {
            assert_eq!(room(&space, &segments, 11), Room::Later);
            assert_eq!(space.roll_if_needed(&mut segments, is_follower), !is_follower);
        }
        assert_eq!(room(&space, &segments, 11), Room::Now);
    }

    #[test]
    fn a_full_disk_rejects_pushes_until_an_ordinary_segment_is_ready() {
        let (mut space, mut segments) = nearly_full();
        space.note_segment_failed(&io::ErrorKind::StorageFull.into(), 7);
        assert_eq!(room(&space, &segments, 2), Room::Now);
        assert_eq!(room(&space, &segments, 3), Room::Full { free_bytes: 7, copies: true });
        assert_eq!(room(&space, &segments, 11), Room::Full { free_bytes: 7, copies: false });

        space.want_reserve_segment(&segments);
        assert!(space.note_segment_requested());
        segments.supply(segment(2, 60));
        space.note_segment_prepared(|| 0);
        assert_eq!(room(&space, &segments, 1), Room::Full { free_bytes: 7, copies: true });
        assert!(space.lacks_segment(&segments));

        assert!(!space.note_segment_requested());
        space.note_segment_prepared(|| 0);
        assert_eq!(room(&space, &segments, 1), Room::Now);
        assert!(!space.lacks_segment(&segments));
    }

    #[test]
    fn a_leader_passes_the_allowance_for_pushes_only_for_compaction() {
        let (mut space, mut segments) = nearly_full();
        segments.supply(segment(2, 60));
        space.set_allowance(Allowance {
            pushes: FileNumber(1),
            moves: FileNumber(2),
            full_free_bytes: Some(7),
        });
        assert_eq!(room(&space, &segments, 11), Room::Full { free_bytes: 7, copies: false });
        space.want_reserve_segment(&segments);
        assert!(space.roll_if_needed(&mut segments, false));
        assert_eq!(room(&space, &segments, 1), Room::Full { free_bytes: 7, copies: true });
    }
}
