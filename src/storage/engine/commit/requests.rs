//! What the broker calls while it executes a request: checks for space, staging, and reads of messages.
//!
//! Staging appends to the open commit and writes nothing. It cannot fail and cannot be undone, so the broker first asks
//! [`Engine::room`] whether all effects of a request fit. They then become durable together or not at all.
//!
//! A run gets its final position in the segment when it is staged, and can be read from that moment on. Until its file
//! has it, [`Engine::source`] finds it in the open commit, in a commit in flight, or in a batch.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::Engine;
use crate::engine::lookup::{Answer, Unpack};
use crate::engine::reasons::read::ReasonRead;
use crate::engine::staging::{Room, Source};
use crate::engine::tables::fetch::{self, Fetched, TableQuery};
use crate::format::alike::Batch;
use crate::format::attribute::AttributeRecord;
use crate::format::delta::Delta;
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::row::RowRecord;
use crate::format::run::{RUN_HEADER_BYTES, RunHeader};
use crate::index::Lookup;
use crate::index::runs::{Place, Run};
use crate::io::{AlignedBuf, BLOCK_BYTES, ReadAt, Ring};
use crate::types::{Offset, PartitionId, Seq};

/// The open commit accepts no further requests once its records have this size.
const RECORD_BYTES_PER_COMMIT: u64 = 1 << 20;

impl<R: Ring> Engine<R> {
    /// Whether the open commit accepts more requests. If not, it should be submitted first.
    #[must_use]
    pub fn takes_more(&self) -> bool {
        let open = self.pipeline.open();
        open.message_bytes() < self.settings.group_bytes
            && (open.deltas.len() as u64) < RECORD_BYTES_PER_COMMIT
    }

    /// Whether pushes are rejected for lack of disk space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.space.lacks_segment(&self.segments) || self.cursor_file_shortage().is_some()
    }

    /// The free bytes, if there is no space for the next cursor file or for checkpoints of the row tables. The rest of
    /// the active cursor file is then kept for pops, acks and deletes, because no commit is possible once it is full.
    /// Files that have lost their reserved space count as such a shortage, and take no commit at all.
    pub(super) fn cursor_file_shortage(&self) -> Option<u64> {
        let exhausted = self.checkpoints.headroom().exhausted(self.settings.reserve_bytes);
        self.space.cursor_file_shortage(&self.cursors).or(exhausted).or(self.meters.reservation.shortage())
    }

    /// The maximum size of a commit's records.
    pub(super) fn record_bytes_max(&self) -> u64 {
        self.settings.cursor_frame_bytes_max() - 2 * FRAME_HEADER_BYTES as u64
    }

    /// Whether runs of `run_bytes` bytes and records of `delta_bytes` bytes can be staged together now.
    #[must_use]
    pub fn room(&self, run_bytes: u64, delta_bytes: u64) -> Room {
        let (open, header) = (self.pipeline.open(), FRAME_HEADER_BYTES as u64);
        let cursor_max = self.record_bytes_max();
        let records = open.deltas.len() as u64 + delta_bytes;
        if delta_bytes > cursor_max {
            return Room::TooLarge { limit: cursor_max };
        }
        if records > cursor_max || (!open.is_empty() && records > RECORD_BYTES_PER_COMMIT) {
            return Room::Later;
        }
        if run_bytes == 0 {
            return Room::Now;
        }
        let limit = self.settings.message_frame_bytes_max() - header;
        if run_bytes > limit {
            return Room::TooLarge { limit };
        }
        let messages = open.message_bytes().max(header) + run_bytes;
        if open.runs > 0 && messages - header > self.settings.group_bytes.min(limit) {
            return Room::Later;
        }
        let sizes = (run_bytes, messages.next_multiple_of(BLOCK_BYTES as u64));
        self.space.room(&self.segments, sizes, self.cursor_file_shortage(), || self.clock.boot_us())
    }

    /// Adds one record to the open commit.
    pub fn stage(&mut self, delta: &Delta<'_>) {
        delta.encode(self.pipeline.open_mut().add_record());
    }

    pub fn stage_batch(&mut self, batch: &Batch) {
        batch.encode_record(self.pipeline.open_mut().add_record());
    }

    pub fn stage_attribute(&mut self, record: &AttributeRecord) {
        record.encode(self.pipeline.open_mut().add_record());
    }

    pub fn stage_row(&mut self, record: &RowRecord<'_>) {
        record.encode(self.pipeline.open_mut().add_record());
    }

    /// Adds one run to the open commit, and returns the place that it will have in the active segment.
    pub fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place {
        let new_frame = || self.buffers.take(self.frame_sizes.capacity());
        let in_frame = self.pipeline.open_mut().add_run(run, entries, new_frame);
        Place { segment: self.active_segment(), position: self.segments.active.position() + in_frame }
    }

    /// Notes that the last staged run is unlikely to be read soon. A frame with only such runs is not cached.
    pub fn note_cold_run(&mut self) {
        self.pipeline.open_mut().cold_runs += 1;
    }

    /// The seq of the commit that will take the next run, and the current size of that commit's message frame.
    pub fn open_runs(&self) -> (Seq, u64) {
        (self.pipeline.submitted().next(), self.pipeline.open().message_bytes())
    }

    /// Returns the entries of a run if they are in memory, and otherwise the file and position to read them from.
    #[must_use]
    pub fn source(&self, run: &Run) -> Source {
        let Place { segment, position } = run.place;
        let at = position + RUN_HEADER_BYTES as u64;
        let bytes = run.bytes as usize;
        if segment == self.segments.active.number() && position >= self.segments.active.position() {
            // The run is in the open commit. That buffer still grows, so the bytes are copied.
            let from = usize::try_from(at - self.segments.active.position()).unwrap_or(usize::MAX);
            let data = self.pipeline.open().messages.as_ref().map(AlignedBuf::as_slice).unwrap_or_default();
            let bytes = data.get(from..from.saturating_add(bytes)).unwrap_or_default();
            return Source::Memory(Bytes::copy_from_slice(bytes));
        }
        // A frame can be needed before its file has it, even if it is not cached. For example, compaction can move a
        // leased message that its worker then sends to the dead-letter queue.
        (self.reads.tail().get(segment, at, bytes))
            .or_else(|| self.pipeline.read(segment, at, bytes))
            .or_else(|| self.write_behind.read(segment, at, bytes))
            .map_or_else(
                || Source::File { file: self.reads.reader(segment), position: at, bytes: run.bytes },
                Source::Memory,
            )
    }

    /// Starts reading the entries of a run from its file. `take_loaded` returns them under `key`.
    pub fn load(&mut self, run: &Run, key: u64) {
        let at = run.place.position + RUN_HEADER_BYTES as u64;
        self.start_read(&self.reads.reader(run.place.segment), at, run.bytes as usize, Some(key));
    }

    /// Starts reading long dead-letter reasons. `take_loaded` reports the end under `key`, if there is one.
    pub fn read_reasons(&mut self, read: Arc<ReasonRead>, key: Option<u64>) {
        self.start_read(&self.reasons.read_job(read), 0, 0, key);
    }

    /// Starts reading partitions from their tables. The storage thread is woken when the result is ready.
    pub fn fetch_partitions(&mut self, queries: Vec<TableQuery>) -> Fetched {
        let (job, fetched) = fetch::job(queries);
        self.start_read(&job, 0, 0, None);
        fetched
    }

    /// Has an I/O thread call `source.read_at(position, bytes)`.
    fn start_read(&mut self, source: &Arc<dyn ReadAt>, position: u64, bytes: usize, key: Option<u64>) {
        let token = self.reads.begin_load(self.pipeline.new_ticket(), key);
        self.ring.read(source, position, bytes, token);
    }

    /// Has the lookup thread decompress one message of a compressed run. `take_loaded` returns its entry under `key`.
    pub fn unpack(&mut self, partition: PartitionId, run: &Run, offset: Offset, key: u64) {
        let source = self.source(run);
        self.reads.unpack(key, Unpack { run: run.header(partition), source, offset });
    }

    /// Returns the key and the result of each `load` and `unpack` that has finished since the last call.
    pub fn take_loaded(&mut self) -> Vec<(u64, io::Result<Bytes>)> {
        self.reads.take_loaded()
    }

    /// Has the lookup thread search index files. `take_looked_up` returns the results under `key`.
    pub fn look_up(&mut self, key: u64, lookups: Vec<Lookup>) {
        self.reads.look_up(key, lookups);
    }

    /// Returns the key and the results of each `look_up` that has finished since the last call.
    pub fn take_looked_up(&mut self) -> Vec<(u64, Vec<Answer>)> {
        self.reads.take_looked_up()
    }

    /// The memory of the open commit, the commits in flight and the batches.
    pub fn commit_bytes(&self) -> u64 {
        self.pipeline.memory_bytes() + self.write_behind.memory_bytes()
    }

    /// The memory of the frames in the tail cache.
    pub fn tail_cache_bytes(&self) -> u64 {
        self.reads.tail().bytes()
    }

    /// The memory that the settings allow for the tail cache and for index rows together.
    pub fn cache_bytes_configured(&self) -> u64 {
        self.settings.tail_cache_bytes + self.settings.resident_index_bytes
    }

    /// Limits the tail cache and the index rows in memory, each to `share` of its configured size.
    pub fn limit_caches(&mut self, share: impl Fn(u64) -> u64) {
        self.reads.tail_mut().limit(share(self.settings.tail_cache_bytes));
        self.resident_bytes_max = share(self.settings.resident_index_bytes);
    }

    /// The maximum memory for index rows that are also in index files, and can therefore be evicted.
    #[must_use]
    pub fn resident_bytes_max(&self) -> u64 {
        self.resident_bytes_max
    }
}
