//! The engine, which turns staged messages and records into durable group commits.
//!
//! The storage thread repeats three steps. It *stages* the effects of requests into the open commit (`requests.rs`).
//! [`Engine::submit`] turns that commit into frames and hands them to the I/O back end together.
//! [`Engine::poll`] collects the finished writes and raises the watermark. Up to `pipeline_depth` commits can be in
//! flight, each in one *pipeline slot*. While all slots are taken, requests accumulate in the open commit.
//!
//! # When a push is durable
//!
//! A commit has a *cursor frame* with its records in the cursor file. If it has messages, it also has a *message frame*
//! in the active segment, and the cursor frame contains the position and hash of that frame. Each write is followed by
//! a data sync. A push is durable when the watermark has reached its commit, which means that the writes and syncs of
//! this commit and of all earlier ones have succeeded. Only then does the broker send the response. A small message
//! frame is copied into the cursor frame, so that one write is enough, and reaches its segment later
//! (`write_behind.rs`). In a cluster, a push is durable when a majority has its commit in the Raft log
//! (`replicate.rs`).
//!
//! # How a segment is sealed
//!
//! When the next runs do not fit the active segment, the engine *rolls*: a file that was prepared in advance becomes
//! the active segment. Runs get their positions when they are staged, so a roll waits until the open commit has no
//! runs. Once all commits of the old segment are durable in its file, the engine appends a *seal*. This last frame
//! records the number of frames, the last seq and the next file, and tells recovery that the file is complete. When the
//! seal is durable, the maintenance thread writes the segment's index file, and the index rows can then leave memory
//! (`indexing.rs`). Cursor files are rolled and sealed in the same way, but have no index.
//!
//! # No-op frames
//!
//! Every frame records up to which commit the files were durable when it was built, which lets recovery tell a corrupt
//! commit from a torn write. When no further commit follows, a frame without a body records this and the log time
//! (`markers.rs`). If the last commit has a record that no later one would state again, such as a rename, a commit with a
//! copy of it comes first (`format::attribute::previous_commit`).
//!
//! # Positions
//!
//! | method | the highest seq such that all commits up to it are |
//! |---|---|
//! | `staged` | staged; it includes the open commit |
//! | `watermark` | durable on this node |
//! | `written` | durable in both of their files, with no frame waiting in a batch |
//! | `recoverable` | found by recovery in this node's segments and cursor files, if necessary through copies |
//! | `confirmed_seq` | safe to confirm to clients: durable on a single node, or on a majority of a cluster |
//!
//! # Parts
//!
//! | part | knows |
//! |---|---|
//! | `CommitPipeline` | the open commit, the commits in flight and the watermark |
//! | `WriteBehind` | the frames that are written after their commits are durable |
//! | `DurabilityMarkers` | when a no-op frame is due, the log time, and the progress of a shutdown |
//! | `SegmentReads` | where stored messages can be read, and which reads are running |
//! | `DiskSpace` | whether messages fit, when to roll, and when to use the reserve |
//! | `IndexBacklog` | which sealed segments still need an index file |
//! | `Checkpointer` | when a checkpoint is due, and the progress of the current one |
//! | `Reasons` | where the long reasons of dead letters are stored |
//! | `TableBacklog`, `SegmentRequests` | the jobs on partition tables and for compaction, and their results |
//! | `Purge` | the progress of an erasure on this node |
//!
//! [`Engine`] calls the parts in the right order. Slow file operations run on other threads (`background.rs`).

mod background;
mod checkpoints;
mod markers;
pub(super) mod pipeline;
mod replicate;
mod requests;
pub(super) mod write_behind;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use self::markers::DurabilityMarkers;
use self::pipeline::{CommitPipeline, READ, WRITE};
use self::write_behind::{FrameWrite, MEMBER_FRAME_BYTES_MAX, WriteBehind};
use crate::cursor;
use crate::engine::buffers::FrameBuffers;
use crate::engine::checkpoint::Checkpointer;
use crate::engine::extraction::SegmentRequests;
use crate::engine::indexing::IndexBacklog;
use crate::engine::lane::Lane;
use crate::engine::lookup::LookupChannels;
use crate::engine::maintenance::{Job, Maintenance, Outcome};
use crate::engine::preparation::FrameSizes;
use crate::engine::purge::Purge;
use crate::engine::readers::Readers;
use crate::engine::reads::SegmentReads;
use crate::engine::reasons::Reasons;
use crate::engine::recovery::confirmed::durable_end;
use crate::engine::replicated::Replication;
use crate::engine::space::DiskSpace;
use crate::engine::start::{Contents, Shared};
use crate::engine::tables::work::TableBacklog;
use crate::engine::tier::OwnedTier;
use crate::engine::{EngineSettings, compression};
use crate::format::attribute::previous_commit::Repetition;
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, MessageRef, frame_bytes};
use crate::io::durable_end::DurableEndWriter;
use crate::io::{Clock, Fs, Ring, Waker, shared_bytes};
use crate::log::appender::{Frame, Stamp};
use crate::meters::Meters;
use crate::types::{Epoch, FileNumber, LogId, LogTime, Seq};

/// The delay before the engine retries a file that could not be prepared or a failed checkpoint, in microseconds.
pub(super) const RETRY_US: u64 = 1_000_000;

/// The number of messages that may queue up without waking the storage thread while all pipeline slots are taken. One
/// wake-up then serves them all. With a larger number, staging them would delay the next commit.
const WAKE_THRESHOLD: u32 = 32;

/// The first failure of a write or sync. The engine confirms no commit after it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Poison(pub String);

/// The open files and the positions that recovery passes to a new engine.
#[derive(Debug)]
pub struct Parts<File> {
    /// The identity of the log.
    pub log: LogId,
    /// The number of this run of the process. It is already durable.
    pub epoch: Epoch,
    /// The seq of the last durable commit.
    pub last_seq: Seq,
    /// The log time of the last frame.
    pub log_time: LogTime,
    /// The segments that are open for writing.
    pub segments: Lane<File>,
    /// The cursor files that are open for writing.
    pub cursors: Lane<File>,
    /// A reader for every segment.
    pub readers: Readers<File>,
    /// The seq of the newest checkpoint, or 0 if there is none.
    pub checkpoint: Seq,
    /// The size of the checkpoint from which recovery started.
    pub checkpoint_bytes: u64,
    /// The bytes of cursor frames since the newest checkpoint.
    pub cursor_bytes: u64,
    /// The bytes of message frames since the newest checkpoint.
    pub message_bytes: u64,
    /// The segments before the active one that have no index file.
    pub unindexed: Vec<FileNumber>,
    /// The segments that a record has dropped and whose files still exist.
    pub dropped: Vec<FileNumber>,
    /// What the next commit repeats of the last one.
    pub(super) repetition: Repetition,
}

/// The engine's connections to the threads that do its slow work.
pub(super) struct Channels<File> {
    pub(super) jobs: mpsc::Sender<Job<File>>,
    pub(super) outcomes: mpsc::Receiver<Outcome<File>>,
    pub(super) lookups: LookupChannels,
    pub(super) tier: OwnedTier,
}

/// Writes the log. It belongs to the storage thread, and waits only in [`Engine::poll`].
pub struct Engine<R: Ring> {
    ring: R,
    waker: Waker,
    clock: Clock,
    settings: EngineSettings,
    log: LogId,
    epoch: Epoch,
    segments: Lane<R::File>,
    cursors: Lane<R::File>,
    reads: SegmentReads<R::File>,
    pipeline: CommitPipeline,
    /// What the next commit repeats of the last one.
    repetition: Repetition,
    write_behind: WriteBehind<R::File>,
    markers: DurabilityMarkers,
    space: DiskSpace,
    indexing: IndexBacklog<R::File>,
    resident_bytes_max: u64,
    jobs: mpsc::Sender<Job<R::File>>,
    outcomes: mpsc::Receiver<Outcome<R::File>>,
    checkpoints: Checkpointer<R::File>,
    reasons: Reasons,
    meters: Arc<Meters>,
    compression: compression::Link,
    frame_sizes: FrameSizes,
    buffers: FrameBuffers,
    segment_requests: SegmentRequests<R::File>,
    tables: TableBacklog<R::File>,
    /// The state as a cluster member, or `None` on a single node.
    replication: Option<Box<Replication<R::File>>>,
    purge: Purge<R::File>,
    durable_end: DurableEndWriter,
}

impl<R: Ring> Engine<R> {
    /// Creates an engine that continues the log where recovery ended.
    pub(super) fn new<F: Fs>(
        ring: R,
        clock: Clock,
        parts: Parts<R::File>,
        channels: Channels<R::File>,
        maintenance: &Maintenance<F>,
        shared: &Shared,
        contents: &Contents<'_>,
    ) -> Engine<R> {
        let Channels { jobs, outcomes, lookups, tier } = channels;
        let Maintenance { fs, layout, .. } = maintenance;
        let (settings, gauges) = (maintenance.settings().clone(), maintenance.gauges());
        let checkpoints =
            Checkpointer::new(&parts, maintenance.depends_on_one_checkpoint(), &jobs, gauges.headroom);
        let reads = SegmentReads::new(parts.readers, lookups, tier, settings.tail_cache_bytes);
        Engine {
            markers: DurabilityMarkers::new(parts.log_time, clock.boot_us()),
            checkpoints,
            waker: ring.waker(),
            ring,
            clock,
            log: parts.log,
            epoch: parts.epoch,
            segments: parts.segments,
            cursors: parts.cursors,
            compression: compression::Link::new(&shared.compression, &shared.pins, reads.closer()),
            reads,
            pipeline: CommitPipeline::new(parts.last_seq),
            repetition: parts.repetition,
            write_behind: WriteBehind::new(&settings, &shared.pins, gauges.write_sizes),
            space: DiskSpace::new(settings.segment_bytes, parts.dropped),
            indexing: IndexBacklog::new(&jobs, parts.unindexed, maintenance.filter_status()),
            resident_bytes_max: settings.resident_index_bytes,
            segment_requests: SegmentRequests::new(&jobs),
            tables: TableBacklog::new(&jobs),
            purge: Purge::open(fs, layout, contents.compacted_round, &jobs, &shared.meters),
            settings,
            jobs,
            outcomes,
            reasons: Reasons::on_disk(fs, layout, parts.checkpoint_bytes, contents.reasons),
            meters: Arc::clone(&shared.meters),
            frame_sizes: FrameSizes::default(),
            buffers: FrameBuffers::default(),
            replication: None,
            durable_end: DurableEndWriter::default(),
        }
    }

    /// The metrics in which the engine counts its commits.
    pub fn meters(&self) -> &Meters {
        &self.meters
    }

    /// Records the watermark outside the log from now on, so that the next start knows what was confirmed.
    pub fn publish_watermark_to(&mut self, writer: DurableEndWriter) {
        self.durable_end = writer;
        self.publish_watermark();
    }

    fn publish_watermark(&self) {
        self.durable_end.write(durable_end(self.log, self.watermark()));
    }

    /// The current log time. It resumes from the last frame at startup, and then advances with the boot clock.
    #[must_use]
    pub fn log_time(&self) -> LogTime {
        self.markers.log_time(self.clock.boot_us())
    }

    /// The highest seq up to which every commit is durable.
    #[must_use]
    pub fn watermark(&self) -> Seq {
        self.pipeline.watermark()
    }

    /// The highest seq up to which every frame is durable in its own file. It lags behind the watermark while frames
    /// wait in a batch.
    fn written(&self) -> Seq {
        self.write_behind.written(self.watermark())
    }

    /// The highest seq up to which recovery finds every commit without the Raft log.
    fn recoverable(&self) -> Seq {
        if self.replication.is_some() { self.written() } else { self.watermark() }
    }

    /// The seq of the last commit that has anything staged. A response that is based on the current state must wait
    /// until this commit is durable.
    #[must_use]
    pub fn staged(&self) -> Seq {
        if self.has_open() { self.pipeline.submitted().next() } else { self.pipeline.submitted() }
    }

    /// Whether anything is staged that has not been submitted.
    #[must_use]
    pub fn has_open(&self) -> bool {
        !self.pipeline.open().is_empty()
    }

    /// The number of this run of the process, which every frame records.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The first storage failure, if there was one.
    #[must_use]
    pub fn poison(&self) -> Option<&Poison> {
        self.pipeline.poison()
    }

    /// The boot time at which the oldest unfinished commit or batch was submitted, in microseconds.
    #[must_use]
    pub fn oldest_commit_us(&self) -> Option<u64> {
        self.pipeline.oldest_commit_us().into_iter().chain(self.write_behind.writing_since_us()).min()
    }

    /// Hands all writes that are due to the I/O back end: the open commit, a no-op frame, seals and batches. Returns
    /// whether it submitted the open commit or began a segment, so that requests that did not fit should be retried.
    pub fn submit(&mut self) -> bool {
        if self.poison().is_some() {
            return false;
        }
        self.request_files();
        let now_us = self.clock.boot_us();
        self.reads.expire_tail(now_us);
        let mut made_room = false;
        if self.has_open() && self.slot_is_free() && self.make_cursor_file_room() {
            self.submit_commit();
            made_room = true;
        }
        made_room |= self.roll_segment_if_needed();
        if self.noop_due_us().is_some_and(|due_us| due_us <= now_us)
            && self.slot_is_free()
            && self.make_cursor_file_room()
        {
            if self.owes_repetition() { self.submit_commit() } else { self.submit_noop() }
        }
        if self.segments.awaits_seal() || self.cursors.awaits_seal() {
            self.write_behind.hurry(self.pipeline.submitted());
            self.submit_seals();
        }
        self.write_behind.submit_due(now_us, &mut self.pipeline, &mut self.ring);
        if let Err(error) = self.ring.submit() {
            self.pipeline.fail(format!("cannot submit writes to the kernel: {error}"));
        }
        made_room
    }

    /// Whether another commit or no-op frame may be submitted now.
    fn slot_is_free(&self) -> bool {
        // Recovery judges the end of a file by the depth in its header, which can be lower than the current setting.
        let depth = (self.settings.pipeline_depth as usize)
            .min(self.segments.active.depth())
            .min(self.cursors.active.depth());
        self.pipeline.slots_in_use() < depth && !self.write_behind.is_full(&self.pipeline)
    }

    /// Whether the log's files have blocks of their own, so that a full disk cannot fail a write to them.
    fn is_reserved(&self) -> bool {
        self.meters.reservation.shortage().is_none()
    }

    /// Returns whether the cursor file can take the open commit's records, after rolling to the next file if necessary.
    fn make_cursor_file_room(&mut self) -> bool {
        if !self.is_reserved() {
            return false;
        }
        let bytes =
            frame_bytes(self.pipeline.open().deltas.len() + self.repetition_bytes() + FRAME_HEADER_BYTES);
        if !self.checkpoints.renewal_rolls_now(&self.cursors, self.pipeline.submitted())
            && self.cursors.active.takes(bytes)
        {
            return true;
        }
        let Some(number) = self.cursors.roll() else { return false };
        tracing::debug!(cursor_file = number.0, "rolled to the next cursor file");
        self.request_files();
        let takes = self.cursors.active.takes(bytes);
        if !takes {
            // Recovery would reject a frame of this size, so it must not be written.
            self.pipeline.fail(format!(
                "a commit of {bytes} bytes does not fit in a cursor file; raise log.cursor_file_bytes"
            ));
        }
        takes
    }

    /// The size of the record with which the open commit will repeat the previous one. It is 0 if the record does not fit the
    /// commit, or if it would enlarge the frame on a full disk. A follower's commits already have it.
    fn repetition_bytes(&self) -> usize {
        let (bytes, own) = (self.repetition.record.len(), self.pipeline.open().deltas.len());
        let frame = |records| frame_bytes(MessageRef::BYTES + records);
        let is_added = bytes > 0
            && !self.follows()
            && (own + bytes) as u64 <= self.record_bytes_max()
            && (frame(own + bytes) == frame(own) || self.cursor_file_shortage().is_none());
        if is_added { bytes } else { 0 }
    }

    /// Whether a commit that only repeats the last one must precede the no-op frame. In a cluster, other members have copies.
    fn owes_repetition(&self) -> bool {
        self.repetition.is_lasting && self.replication.is_none() && self.repetition_bytes() > 0
    }

    /// Begins the next segment if one is needed and the open commit has no runs in the active one.
    fn roll_segment_if_needed(&mut self) -> bool {
        let is_follower = self.follows();
        if self.pipeline.open().runs > 0 || !self.space.roll_if_needed(&mut self.segments, is_follower) {
            return false;
        }
        self.commit_roll();
        self.reads.add_segment(&self.segments.active);
        tracing::debug!(segment = self.active_segment().0, "rolled to the next segment");
        true
    }

    /// Publishes which files are active, so that the daemon notices their deletion.
    fn publish_files(&self) {
        let [segment, cursors] = &self.meters.written_files;
        segment.set(self.segments.active.number().0);
        cursors.set(self.cursors.active.number().0);
    }

    /// The header fields of a frame that is written now. A commit's cursor frame may record a higher watermark.
    fn stamp(&self) -> Stamp {
        Stamp { log: self.log, epoch: self.epoch, watermark: self.written(), log_time: self.frame_time() }
    }

    /// Occupies a pipeline slot for a commit, no-op or seal with this number of writes, and returns their ticket.
    fn begin_in_flight(&mut self, writes: u32, seals: Option<FileNumber>) -> u64 {
        self.markers.note_write(self.clock.boot_us());
        self.pipeline.begin(writes, seals)
    }

    /// Turns the open commit into a message frame, if it has runs, and a cursor frame, and queues their writes.
    fn submit_commit(&mut self) {
        if self.repetition_bytes() > 0 {
            self.pipeline.open_mut().add_record().extend_from_slice(&self.repetition.record);
        }
        let (seq, mut commit) = self.pipeline.take_open();
        self.repetition.set(&commit.deltas, commit.runs > 0);
        let bytes_before = self.checkpoints.bytes();
        self.advance_frame_time();
        let stamp = self.stamp();
        let mut proposal = self.begin_proposal(&commit);
        let ticket = self.begin_in_flight(1 + u32::from(commit.runs > 0), None);
        let now_us = self.markers.last_write_us();
        let mut body = self.buffers.take(FRAME_HEADER_BYTES + MessageRef::BYTES + commit.deltas.len());
        if let Some(data) = commit.messages.take() {
            let frame = self.segments.active.commit(seq, commit.runs, stamp, data);
            self.checkpoints.note_message_frame(frame.data.len());
            self.frame_sizes.note(frame.data.len() as u64);
            let segment = self.segments.active.number();
            let used = FRAME_HEADER_BYTES + frame.body_bytes as usize;
            if !self.follows() && commit.cold_runs < commit.runs {
                self.reads.tail_mut().insert((segment, frame.position), &frame.data, used, now_us);
            }
            if let Some(proposal) = &mut proposal {
                proposal.messages = shared_bytes(&frame.data).slice(FRAME_HEADER_BYTES..used);
            }
            self.pipeline.keep_messages(segment, frame.position, &frame.data);
            let Frame { position, body_bytes, body_hash, .. } = frame;
            let copy = frame.data.as_slice().get(..used).filter(|_| self.copies(&frame, commit.deltas.len()));
            let (reference, is_copied) =
                (MessageRef { segment, position, body_bytes, body_hash }, copy.is_some());
            cursor::write_body(&mut body, Some(&reference), copy.unwrap_or_default(), &commit.deltas);
            self.write_frame(FileKind::Segment, frame, ticket, is_copied);
        } else {
            cursor::write_body(&mut body, None, &[], &commit.deltas);
        }
        // On a single node, message frames that wait in a batch have copies in the cursor file, so their commits count.
        let stamp = Stamp { watermark: self.recoverable(), ..stamp };
        self.publish_files();
        let frame = self.cursors.active.commit(seq, commit.records, stamp, body);
        self.checkpoints.note_cursor_frame(frame.data.len());
        self.reasons.note_frame(seq, self.cursors.active.number(), &frame, &commit.deltas);
        self.write_frame(FileKind::Cursor, frame, ticket, false);
        if let Some((replication, proposal)) = self.replication.as_mut().zip(proposal) {
            replication.propose(proposal);
        }
        self.markers.note_commit();
        if !self.pipeline.start_timing(now_us) {
            // All frames went into batches, so no completion will arrive for this commit.
            self.raise_watermark();
        }
        self.meters.commits.entries.note(u64::from(commit.runs + commit.records));
        self.meters.commits.bytes.note(self.checkpoints.bytes() - bytes_before);
        // The next commit reuses the buffer for records.
        commit.deltas.clear();
        self.pipeline.open_mut().deltas = commit.deltas;
    }

    /// Whether the next cursor frame should contain a copy of this message frame. On a full disk it does not, because
    /// the remaining space in the cursor file is needed for acks.
    fn copies(&self, frame: &Frame, record_bytes: usize) -> bool {
        let body_bytes = MessageRef::BYTES + FRAME_HEADER_BYTES + frame.body_bytes as usize + record_bytes;
        self.replication.is_none()
            && frame.data.len() <= self.settings.copied_frame_bytes
            && self.cursors.active.takes(frame_bytes(body_bytes))
            && self.space.shortage(&self.segments).or(self.cursor_file_shortage()).is_none()
    }

    /// Writes a frame of the commit that is being submitted. A leader holds it until the cluster has committed it.
    fn write_frame(&mut self, kind: FileKind, frame: Frame, ticket: u64, is_copied: bool) {
        self.buffers.offer(&frame.data);
        let seq = self.pipeline.submitted();
        let lane = if kind == FileKind::Segment { &self.segments } else { &self.cursors };
        let is_in_raft_log = self.replication.is_some();
        let may_wait = is_copied || (is_in_raft_log && frame.data.len() <= MEMBER_FRAME_BYTES_MAX);
        let batch_slot = lane.active.batch_slot.as_ref().filter(|_| may_wait);
        // Linux reports a write error once per open file description, so concurrent commits must not share one. They
        // have consecutive seqs, and the file's own depth limits their number, whatever the settings are now.
        let slot = (seq.0 % lane.active.depth() as u64) as usize;
        let file = Arc::clone(batch_slot.unwrap_or_else(|| lane.active.slot(slot)));
        let (number, is_deferred) = (lane.active.number(), batch_slot.is_some());
        let write = FrameWrite { seq, ticket, kind, number, file, frame, is_deferred };
        match self.replication.as_mut().filter(|replication| replication.leads()) {
            Some(replication) => replication.hold(write),
            None => self.begin_write(write),
        }
    }

    /// Queues the write of a frame, or adds the frame to a batch, in which case its commit no longer waits for it.
    fn begin_write(&mut self, write: FrameWrite<R::File>) {
        let ticket = write.ticket;
        if write.is_deferred {
            self.write_behind.defer(write, self.markers.last_write_us());
            self.finish_write(ticket);
        } else {
            self.write_behind.note_direct_write(&write, self.replication.is_some());
            write_and_sync(&mut self.ring, &write.file, &write.frame, ticket);
        }
    }

    /// Reports that the passing of time has had a visible effect, such as the expiry of a lease. A no-op frame then
    /// stores the log time after `noop_idle_us`, so that a later restart does not undo the effect.
    pub fn time_passed(&mut self) {
        // A leader instead commits the time before it sends a response that depends on it.
        self.markers.set_time_passed(self.replication.is_none());
    }

    /// Whether everything that was staged is durable in its own file.
    fn is_written(&self) -> bool {
        self.pipeline.is_idle() && self.write_behind.is_empty()
    }

    /// The boot time at which a no-op frame is due, unless a commit comes first.
    fn noop_due_us(&self) -> Option<u64> {
        let submitted = self.is_written().then(|| self.pipeline.submitted())?;
        self.markers.noop_due_us(submitted, self.settings.noop_idle_us, self.replication.is_some())
    }

    /// Whether a cursor file can take a no-op frame. If not, the engine sets no timer for one, because the maintenance
    /// thread wakes it when the next file is ready.
    fn noop_has_room(&self) -> bool {
        self.cursors.active.takes(frame_bytes(FRAME_HEADER_BYTES)) || self.cursors.has_next()
    }

    /// Writes a no-op frame to the cursor file, and to the segment of a single node if that has space and new commits.
    /// The no-op takes a pipeline slot, so that no later commit is confirmed while a crash could still tear it.
    fn submit_noop(&mut self) {
        let (stamp, seq) = (self.stamp(), self.pipeline.submitted());
        // In a cluster, segments get no no-op frames, because their frames must have the same positions on every node.
        let marks_segment = self.markers.note_noop(seq) && self.replication.is_none();
        let in_segment = marks_segment && self.segments.active.room() > 0;
        if marks_segment && !in_segment {
            // The segment is full, so its seal must mark its last commits instead.
            self.space.request_roll();
        }
        let ticket = self.begin_in_flight(1 + u32::from(in_segment), None);
        if in_segment {
            let frame = self.segments.active.noop(stamp, seq);
            write_and_sync(&mut self.ring, self.segments.active.slot(0), &frame, ticket);
        }
        self.publish_files();
        let frame = self.cursors.active.noop(stamp, seq);
        self.checkpoints.note_cursor_frame(frame.data.len());
        write_and_sync(&mut self.ring, self.cursors.active.slot(0), &frame, ticket);
    }

    /// Seals the oldest unsealed segment and cursor file, each only if all of its commits are durable in it.
    fn submit_seals(&mut self) {
        let stamp = self.stamp();
        for is_segment in [true, false] {
            if is_segment && !self.is_roll_durable() {
                continue;
            }
            let lane = if is_segment { &mut self.segments } else { &mut self.cursors };
            if let Some((number, file, frame)) = lane.seal(stamp) {
                let ticket = self.begin_in_flight(1, is_segment.then_some(number));
                write_and_sync(&mut self.ring, &file, &frame, ticket);
            }
        }
    }

    /// Waits until an I/O operation finishes, another thread calls the waker, or `timeout` passes. Then processes the
    /// finished operations and the results of the maintenance thread. This can raise the watermark.
    pub fn poll(&mut self, timeout: Option<Duration>) {
        // If every slot is taken, a completion will end the wait, and no request could be confirmed before it anyway.
        self.waker.set_patience(if self.slot_is_free() { 0 } else { WAKE_THRESHOLD });
        self.pipeline.wait(&mut self.ring, timeout);
        while let Some(completion) = self.pipeline.next_completion() {
            let ticket = completion.token >> 1;
            match completion.result {
                result if completion.token & 1 == READ => self.reads.finish_load(ticket, result),
                Ok(_) => self.finish_write(ticket),
                Err(error) => self.pipeline.fail(error.to_string()),
            }
        }
        self.raise_watermark();
        self.take_outcomes();
    }

    /// Counts a write as finished for the commit or the batch that has this ticket.
    fn finish_write(&mut self, ticket: u64) {
        // A follower's small commits wait for no write of their own, so it reports the sync time of its batches.
        if !self.pipeline.finish_write(ticket)
            && let Some(began_us) = self.write_behind.finish(ticket)
            && self.follows()
        {
            self.meters.commits.sync_us.note(self.clock.boot_us().saturating_sub(began_us));
        }
    }

    /// Removes the durable commits from the front of the pipeline, and passes sealed segments on to be indexed.
    fn raise_watermark(&mut self) {
        let before = self.watermark();
        while let Some(commit) = self.pipeline.pop_durable() {
            if let Some(segment) = commit.seals {
                self.indexing.note_sealed(segment);
            }
            if let Some(began_us) = commit.began_us {
                self.meters.commits.sync_us.note(self.clock.boot_us().saturating_sub(began_us));
            }
        }
        if self.watermark() > before {
            self.publish_watermark();
        }
    }

    /// How long `poll` may wait before the engine has work of its own. `None` means that there is no limit.
    #[must_use]
    pub fn idle_timeout(&self) -> Option<Duration> {
        if self.checkpoints.can_take_slice() || self.reasons.is_due(self.recoverable()) {
            return Some(Duration::ZERO);
        }
        let now = self.clock.boot_us();
        let noop = self.noop_due_us().filter(|_| self.noop_has_room() && self.is_reserved());
        let batch = self.write_behind.due_us(self.pipeline.submitted());
        let retries = [self.segments.again_at_us, self.cursors.again_at_us, self.checkpoints.retry_at_us()];
        let retries = retries.into_iter().filter(|retry_us| *retry_us > now);
        let reservation = (!self.is_reserved()).then_some(now + RETRY_US);
        let timers = [noop, self.reads.tail_due_us(), batch, self.purge.due_us(), reservation];
        let due = timers.into_iter().flatten().chain(retries).min()?;
        Some(Duration::from_micros(due.saturating_sub(now)))
    }

    /// Whether nothing is staged, in flight or being read.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.pipeline.is_idle() && self.reads.is_idle()
    }

    /// Whether no work in progress needs `submit` or a checkpoint step after the last commit.
    pub fn is_at_rest(&self) -> bool {
        self.is_idle()
            && self.poison().is_none()
            && !self.is_checkpointing()
            && !(self.space.is_roll_requested() || self.segments.awaits_seal() || self.cursors.awaits_seal())
    }

    /// Takes one step of a clean shutdown, and returns whether the shutdown is complete. Call it between `submit` and
    /// `poll` until it returns `true` or storage fails. Everything that is staged becomes durable, no-op frames mark it
    /// as durable, and the superblock finally records the last seq.
    pub fn close(&mut self) -> bool {
        let seq = self.pipeline.submitted();
        let needs_noop = self.markers.needs_noop(seq);
        if needs_noop {
            self.markers.hurry_noop();
            self.write_behind.hurry(seq);
        }
        // If there is no space for the no-op frame, the superblock alone marks the last commits as durable.
        let are_files_complete = self.is_written() && !(needs_noop && self.noop_has_room());
        self.markers.close(are_files_complete, || self.jobs.send(Job::Close { seq }).is_ok())
    }
}

/// Queues the write of a frame and the data sync that follows it. One completion reports both.
fn write_and_sync<R: Ring>(ring: &mut R, file: &Arc<R::File>, frame: &Frame, ticket: u64) {
    ring.write_sync(file, frame.position, Arc::clone(&frame.data), ticket << 1 | WRITE);
}
