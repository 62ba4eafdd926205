//! Takes in the results of the maintenance thread, and schedules its work on index files and filters.

use std::io;
use std::sync::Arc;

use super::{AGAIN_US, Engine};
use crate::engine::maintenance::{Job, Outcome};
use crate::engine::space::{Relief, SegmentNews};
use crate::format::file_header::FileKind;
use crate::index::rows::SegmentRows;
use crate::index::tiers::Tiers;
use crate::io::Ring;
use crate::types::FileNumber;

/// How long a segment from the reserve waits for compaction to fill the active one. No ordinary segment is prepared
/// meanwhile, so the wait must end even if nothing is moved.
const FILL_US: u64 = 5_000_000;

impl<R: Ring> Engine<R> {
    pub(super) fn take_outcomes(&mut self) {
        let now_us = self.clock.boot_us();
        while let Ok(outcome) = self.outcomes.try_recv() {
            if matches!(outcome, Outcome::Indexed { .. } | Outcome::NotIndexed { .. }) {
                self.indexing = self.indexing.saturating_sub(1);
            }
            match outcome {
                Outcome::Prepared(kind, prepared) => match kind {
                    FileKind::Segment => {
                        self.segments.supply(*prepared);
                        self.has_reserve_segment = std::mem::take(&mut self.relief) == Relief::Asked;
                        if self.has_reserve_segment {
                            self.fills_until_us = self.clock.boot_us() + FILL_US;
                        } else {
                            self.full_free_bytes = None;
                        }
                    }
                    FileKind::Cursor | FileKind::Checkpoint => {
                        self.cursors.supply(*prepared);
                        self.no_cursor_file_bytes = None;
                    }
                },
                Outcome::NotPrepared { kind, error, free_bytes } => {
                    let lane = match kind {
                        FileKind::Segment => &mut self.segments,
                        FileKind::Cursor | FileKind::Checkpoint => &mut self.cursors,
                    };
                    lane.refuse();
                    lane.again_at_us = now_us + AGAIN_US;
                    if kind == FileKind::Segment {
                        if self.full_free_bytes.is_none() {
                            tracing::warn!(
                                "cannot prepare a segment: {error}; free disk space, or pushes will be rejected"
                            );
                        }
                        self.full_free_bytes = Some(free_bytes);
                        if self.relief == Relief::Asked {
                            self.relief = Relief::None;
                        }
                    } else {
                        // A disk that fails in another way says so at the next write, whose outcome is unknown then.
                        let is_full =
                            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
                        if !is_full {
                            tracing::error!("cannot prepare a cursor file: {error}");
                        } else if self.no_cursor_file_bytes.replace(free_bytes).is_none() {
                            tracing::error!(
                                "cannot prepare a cursor file: {error}; pushes will be rejected, and all \
                                 writes stop when the current file is full. Check the disk and its free \
                                 space"
                            );
                        }
                        // It lets older ones go.
                        self.request_checkpoint();
                    }
                }
                Outcome::Indexed { segment, filters } => {
                    self.indexed.push(segment);
                    self.sealed.extend(self.unindexed.pop());
                    self.new_filters(Some(filters));
                }
                Outcome::Filtered { filters, more } => {
                    self.filter_steps = self.filter_steps.saturating_sub(1);
                    if more {
                        self.step_filters(None);
                    }
                    self.new_filters(filters);
                }
                Outcome::NotIndexed { segment, error } => {
                    self.unindexed.push(segment);
                    tracing::warn!(
                        "cannot write the index of segment {segment}, so it stays in memory: {error}; check \
                         the disk and its free space"
                    )
                }
                Outcome::CheckpointBegun(result) => self.checkpointing.begun(result, now_us),
                Outcome::ChunkTaken(result) => self.checkpointing.chunk_taken(result, now_us),
                Outcome::Collected { segment, frames, more } => {
                    let frames = frames.map_err(|error| error.to_string());
                    self.segment_news.push(SegmentNews::Collected { segment, frames, more });
                }
                Outcome::Listed { segment, stretches } => {
                    let stretches = stretches.map_err(|error| error.to_string());
                    self.segment_news.push(SegmentNews::Listed { segment, stretches });
                }
                Outcome::Waiting(segments) => self.waiting = segments as u64,
                Outcome::Checkpointed { seq, waiting } => {
                    tracing::info!(seq = seq.0, "checkpoint written");
                    self.checkpointing.ended(seq, &mut self.reasons);
                    self.waiting = waiting as u64;
                    if self.full_free_bytes.is_some() {
                        self.segments.again_at_us = 0; // there may be space now
                    }
                }
                Outcome::NotCheckpointed(error) => self.checkpointing.failed(&error, now_us),
                Outcome::SuperblockFailed(error) => self.poisoned(format!("superblock: {error}")),
                Outcome::Closed => self.closed = true,
            }
        }
    }

    /// Segments that were sealed since, and want an index file.
    pub fn take_sealed(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.sealed)
    }

    /// Has the index file of a segment written.
    pub fn index(&mut self, segment: FileNumber, rows: Arc<SegmentRows>) {
        // Without maintenance the rows stay in memory.
        self.indexing += u64::from(self.jobs.send(Job::Index { segment, rows }).is_ok());
    }

    /// Segments whose index file is durable now.
    pub fn take_indexed(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.indexed)
    }

    /// Has the filters of sealed segments loaded, little by little.
    pub fn load_filters(&mut self, segments: Vec<FileNumber>) {
        if self.jobs.send(Job::LoadFilters(segments)).is_ok() {
            self.filter_steps += 1;
        }
    }

    pub(crate) fn set_filter_needs(&mut self, needs: crate::engine::id_maps::Needs) {
        *self.id_maps.needs.lock() = Some(needs);
        self.wake_background_work();
    }

    /// Has the maintenance thread take a step of its work on filters and partition tables.
    pub(in crate::engine) fn wake_background_work(&mut self) {
        if self.jobs.send(Job::Filters(None)).is_ok() {
            self.filter_steps += 1;
        }
    }

    /// Filters that are new.
    pub fn take_filters(&mut self) -> Option<Arc<Tiers>> {
        self.filters.take()
    }

    /// Has filters that were replaced dropped where that disturbs nobody.
    pub fn drop_filters(&mut self, replaced: Arc<Tiers>) {
        self.step_filters(Some(replaced));
    }

    fn new_filters(&mut self, filters: Option<Arc<Tiers>>) {
        if let Some(filters) = filters
            && let Some(unused) = self.filters.replace(filters)
        {
            self.step_filters(Some(unused));
        }
    }

    /// One step at a time is under way, so that other jobs wait for one at most.
    fn step_filters(&mut self, replaced: Option<Arc<Tiers>>) {
        if (replaced.is_some() || self.filter_steps == 0) && self.jobs.send(Job::Filters(replaced)).is_ok() {
            self.filter_steps += 1;
        }
    }
}
