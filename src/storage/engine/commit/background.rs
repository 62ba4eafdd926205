//! The work that the engine hands to other threads, and the processing of their results.
//!
//! The storage thread must not wait for the file system. The maintenance thread therefore prepares files, writes index
//! files, reads segments for compaction and deletes dropped segments. The engine sends it a `Job`, and `poll` passes
//! each `Outcome` to the part that waits for it. If the maintenance thread has stopped, a job is silently not done.
//! This is safe, because files are only used or considered durable after their outcome has arrived.

use std::sync::Arc;

use super::{Engine, RETRY_US};
use crate::engine::compression::Outlooks;
use crate::engine::extraction::{Extraction, SegmentNews};
use crate::engine::id_maps::{FilterJob, FilterStatus, Needs};
use crate::engine::machine::Machine;
use crate::engine::maintenance::{Job, Outcome};
use crate::engine::reasons::ReasonTotals;
use crate::engine::removal::Dropped;
use crate::engine::tables::work::{TableJob, TableNews};
use crate::engine::tier::Tier;
use crate::engine::tier::offload::SegmentSurvey;
use crate::format::file_header::FileKind;
use crate::index::rows::SegmentRows;
use crate::index::tiers::Tiers;
use crate::io::{BLOCK_BYTES, Ring};
use crate::types::FileNumber;

impl<R: Ring> Engine<R> {
    /// Requests the next segment and the next cursor file, if too few are prepared.
    pub(super) fn request_files(&mut self) {
        if self.markers.is_closing() {
            return;
        }
        let (follows, after) = (self.follows(), self.pipeline.submitted());
        for lane in [&mut self.segments, &mut self.cursors] {
            if (lane.again_at_us == 0 || self.clock.boot_us() >= lane.again_at_us)
                && let Some(number) = lane.request(self.settings.prepared_files.max(1))
            {
                let relief = lane.kind == FileKind::Segment && self.space.note_segment_requested();
                let keep_free = match lane.kind {
                    // A follower needs every segment that its leader has begun, so it may use more of the reserve.
                    FileKind::Segment if relief && follows => self.settings.reserve_bytes / 4,
                    FileKind::Segment if relief => self.settings.reserve_bytes / 2,
                    FileKind::Segment => self.settings.reserve_bytes + self.checkpoints.file_bytes(),
                    // The Raft log must stay writable.
                    FileKind::Cursor if self.replication.is_some() => self.settings.reserve_bytes / 32,
                    FileKind::Cursor | FileKind::Checkpoint => 0,
                };
                if self.jobs.send(Job::Prepare { kind: lane.kind, number, after, keep_free, relief }).is_err()
                {
                    lane.refuse();
                }
            }
        }
    }

    /// Processes all results that the maintenance thread has sent.
    pub(super) fn take_outcomes(&mut self) {
        let now_us = self.clock.boot_us();
        while let Ok(outcome) = self.outcomes.try_recv() {
            match outcome {
                Outcome::Prepared(FileKind::Segment, prepared) => {
                    self.segments.supply(*prepared);
                    self.space.note_segment_prepared(|| self.clock.boot_us());
                }
                Outcome::Prepared(_, prepared) => {
                    self.cursors.supply(*prepared);
                    self.space.note_cursor_file_prepared();
                }
                Outcome::NotPrepared { kind: FileKind::Segment, error, free_bytes } => {
                    self.segments.refuse();
                    self.segments.again_at_us = now_us + RETRY_US;
                    self.space.note_segment_failed(&error, free_bytes);
                }
                Outcome::NotPrepared { error, free_bytes, .. } => {
                    self.cursors.refuse();
                    self.cursors.again_at_us = now_us + RETRY_US;
                    self.space.note_cursor_file_failed(&error, free_bytes);
                    // A checkpoint allows older cursor files to be deleted.
                    self.request_checkpoint();
                }
                Outcome::Indexed(segment, Ok(filters)) => self.indexing.note_indexed(segment, filters),
                Outcome::Filtered { filters, status, more } => {
                    self.indexing.note_filter_step(filters, status, more)
                }
                Outcome::Tables { news, is_writing } => self.tables.finish(news, is_writing),
                Outcome::Indexed(segment, Err(error)) => {
                    self.indexing.note_failed(segment);
                    tracing::warn!(
                        "cannot write the index of segment {segment}, so it stays in memory: {error}; check \
                         the disk and its free space"
                    );
                }
                Outcome::CheckpointBegun(result) => self.checkpoints.begun(result, now_us),
                Outcome::ChunkTaken(result) => self.checkpoints.chunk_taken(result, now_us),
                Outcome::Segment(news) => self.segment_requests.finish(news),
                Outcome::Purged(result) => self.purge.note_result(result),
                Outcome::Waiting(segments) => self.space.set_pending_removals(segments as u64),
                Outcome::Checkpointed(seq, Ok(waiting)) => {
                    tracing::info!(seq = seq.0, "checkpoint written");
                    self.checkpoints.ended(seq, &mut self.reasons);
                    self.space.set_pending_removals(waiting as u64);
                    if self.space.is_short() {
                        // The checkpoint may have freed space, so the next segment is requested without delay.
                        self.segments.again_at_us = 0;
                    }
                }
                Outcome::Checkpointed(_, Err(error)) => self.checkpoints.failed(&error, now_us),
                Outcome::Closed(Err(error)) => self.pipeline.fail(format!("superblock: {error}")),
                Outcome::Closed(Ok(())) => self.markers.note_closed(),
            }
        }
    }

    /// Returns the sealed segments that need an index file. The caller should pass each of them to `index`.
    pub fn take_sealed(&mut self) -> Vec<FileNumber> {
        self.indexing.take_sealed()
    }

    /// Has the maintenance thread write the index file of a sealed segment.
    pub fn index(&mut self, segment: FileNumber, rows: Arc<SegmentRows>) {
        self.indexing.write_index(segment, rows);
    }

    /// Returns the segments whose index file has become durable since the last call.
    pub fn take_indexed(&mut self) -> Vec<FileNumber> {
        self.indexing.take_indexed()
    }

    /// The number of index files that are queued or being written.
    pub fn unwritten_indexes(&self) -> u64 {
        self.indexing.writing()
    }

    /// Tells the maintenance thread which transaction id filters are needed now.
    pub fn set_filter_needs(&mut self, needs: Needs) {
        self.indexing.send_filter_job(FilterJob::Needs(needs));
    }

    /// What the maintenance thread has last reported about the filters.
    pub fn filter_status(&self) -> &FilterStatus {
        self.indexing.filter_status()
    }

    /// Returns the transaction id filters if they have changed since the last call.
    pub fn take_filters(&mut self) -> Option<Arc<Tiers>> {
        self.indexing.take_filters()
    }

    /// Frees replaced filters on the maintenance thread, because freeing them can take long.
    pub fn drop_filters(&mut self, replaced: Arc<Tiers>) {
        self.indexing.send_filter_job(FilterJob::Free(replaced));
    }

    /// The segment to which new messages are written.
    #[must_use]
    pub fn active_segment(&self) -> FileNumber {
        self.segments.active.number()
    }

    /// The size of a segment's file, which depends on the settings at the time when the file was created.
    #[must_use]
    pub fn file_bytes(&self, segment: FileNumber) -> u64 {
        self.reads.file_bytes(segment).unwrap_or(self.settings.segment_bytes)
    }

    /// The size of new segments.
    pub fn segment_bytes(&self) -> u64 {
        self.settings.segment_bytes
    }

    /// The bytes that are left in the active segment.
    pub fn segment_room(&self) -> u64 {
        self.segments.active.room()
    }

    /// The free disk space beyond the reserve and the space that is kept for checkpoints.
    pub fn spare_bytes(&self) -> u64 {
        let headroom = self.checkpoints.headroom();
        headroom.free_bytes().saturating_sub(self.settings.reserve_bytes + headroom.checkpoint_bytes())
    }

    /// Has the maintenance thread list the stretches of messages in a sealed segment.
    pub fn list(&mut self, segment: FileNumber) {
        self.segment_requests.send(Job::ListStretches(segment));
    }

    /// Has the maintenance thread list the runs of a sealed segment.
    pub fn list_runs(&mut self, segment: FileNumber) {
        self.segment_requests.send(Job::ListRuns(segment));
    }

    /// Has the maintenance thread read the next runs that a compaction keeps.
    pub fn extract(&mut self, extraction: Extraction) {
        self.segment_requests.send(Job::Extract(extraction));
    }

    /// Returns the result of the last call of `list`, `list_runs` or `extract`, once it has arrived.
    pub fn take_segment_news(&mut self) -> Option<SegmentNews> {
        self.segment_requests.take_news()
    }

    pub fn send_table_job(&mut self, job: TableJob) {
        self.tables.send(job);
    }

    pub fn take_table_news(&mut self) -> Vec<TableNews> {
        self.tables.take_news()
    }

    /// Whether there is space for compaction to copy this many bytes of runs. If not, this calls `want_relief`.
    pub fn can_move(&mut self, bytes: u64) -> bool {
        // Runs that do not fit continue in the next segment, so no part of the active one is wasted.
        let can = self.has_room_to_move(bytes) || self.space.has_segment_for_moves(&self.segments);
        if !can {
            self.want_relief();
        }
        can
    }

    /// Whether compaction can copy this many bytes of runs without a further segment from the reserve.
    pub fn has_room_to_move(&self, bytes: u64) -> bool {
        // Compaction writes commits of 256 KiB, and each is padded to whole blocks.
        let frames = bytes + bytes / 32 + 2 * BLOCK_BYTES as u64;
        !self.space.lacks_segment(&self.segments) || frames < self.segment_room()
    }

    /// Whether compaction should leave the last segment of a full disk to producers. It should if much of the segment
    /// is left and there is too little garbage to free another one, because a reserve segment would stop pushes at
    /// once.
    pub fn keeps_last_segment(&self) -> bool {
        self.space.lacks_segment(&self.segments)
            && self.segment_room() > self.space.kept_bytes(&self.segments) + self.segment_bytes() / 16
            && self.meters.rewrites.reclaimable_bytes.get() < 2 * self.segment_bytes()
    }

    /// Requests a segment from the reserved disk space, because compaction has no space for the messages that it moves.
    pub fn want_relief(&mut self) {
        self.space.want_reserve_segment(&self.segments);
    }

    /// Begins the next segment as soon as the open commit has no runs in the active one.
    pub fn roll_soon(&mut self) {
        self.space.request_roll();
    }

    /// Releases a segment that a staged record has dropped. Its file is deleted once both of the checkpoints that are
    /// kept include that record, because recovery from either of them then does not need the file.
    pub fn drop_segment(&mut self, segment: FileNumber) {
        let Some(reader) = self.reads.remove_segment(segment) else { return };
        self.space.set_pending_removals(self.space.pending_removals() + 1);
        let _ = self.jobs.send(Job::Remove(Dropped { segment, seq: self.staged(), reader }));
    }

    /// Returns the segments that were dropped before the last restart and whose files still exist.
    pub fn take_dropped(&mut self) -> Vec<FileNumber> {
        self.space.take_dropped()
    }

    /// Gives the offloader a survey of the segments if it has requested one. `survey` receives a function that tells
    /// whether a request is still reading a local segment.
    pub fn answer_offloader(&self, survey: impl FnOnce(&dyn Fn(FileNumber) -> bool) -> SegmentSurvey) {
        self.reads.answer_offloader(survey);
    }

    pub fn tier(&self) -> &Arc<Tier> {
        self.reads.tier()
    }

    /// Tells the compression thread which segments will stay, if it has asked.
    pub fn advise_compression(&self, outlooks: impl FnOnce(&[FileNumber]) -> Outlooks) {
        self.compression.advise(|| (self.staged(), self.written()), outlooks);
    }

    /// The size on disk of a segment and its index, if the segment is compressed.
    pub fn compressed_bytes(&self, segment: FileNumber) -> Option<u64> {
        self.compression.stored_bytes(segment)
    }

    /// Whether a checkpoint may have copies of reasons whose locations the state does not know yet.
    pub fn may_move_reasons(&self) -> bool {
        self.is_checkpointing() || self.reasons.is_moving()
    }

    /// Tells the state the locations of a bounded number of reasons that have become durable.
    pub fn place_reasons(&mut self, machine: &mut impl Machine, totals: ReasonTotals) {
        self.reasons.place(machine, totals, self.recoverable());
    }
}
