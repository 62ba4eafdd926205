//! Writes small frames in batches, after their commits are durable elsewhere (`docs/adr/0096`).
//!
//! A single node copies a small message frame into the cursor frame, and a cluster member has the whole commit in its
//! Raft log. Such a frame joins a batch of adjacent frames, and its commit no longer waits for it. The watermark can
//! therefore be ahead of [`Engine::written`], up to which both files have every frame.
//!
//! This is safe because whatever lets the other copy go, or declares a file complete, waits for `written`: checkpoints,
//! seals, no-ops and the trimming of the Raft log. Until then the batch serves reads, and after a crash recovery redoes
//! the frame or Raft applies the commit again.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::{Engine, WRITE};
use crate::engine::pins::{Pins, Unwritten};
use crate::engine::preparation::FrameSizes;
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, MessageRef, WRITE_BEHIND_VERSION, frame_bytes};
use crate::io::{AlignedBuf, Ring};
use crate::log::appender::Frame;
use crate::log::tail::UNWRITTEN_COMMITS_MAX;
use crate::types::{FileNumber, Seq};

/// The largest message frame that a cursor frame carries. For larger ones, the bytes cost more than the second sync.
const COPY_BYTES_MAX: usize = 16 << 10;

/// The largest frame that a member writes behind.
const MEMBER_FRAME_BYTES_MAX: usize = 256 << 10;

/// A batch is written when it has this size, or half of `noop_idle_us` after its first frame, but no later than this.
const BATCH_BYTES: u64 = 1 << 20;
const DELAY_US_MAX: u64 = 200_000;

/// A frame of a commit, and how it reaches its file.
#[derive(Debug)]
pub(in crate::engine) struct Write<File> {
    pub(in crate::engine) seq: Seq,
    ticket: u64,
    kind: FileKind,
    number: FileNumber,
    file: Arc<File>,
    frame: Frame,
    is_deferred: bool,
}

/// Adjacent frames of one file.
struct Batch<File> {
    number: FileNumber,
    file: Arc<File>,
    position: u64,
    data: Arc<AlignedBuf>,
    first: Seq,
    /// When it got its first frame or, once it has a ticket, when its write began.
    since_us: u64,
    ticket: Option<u64>,
}

/// The batches of one kind of file, oldest first. Only the oldest is ever being written, so one file description is enough.
struct Batches<File> {
    queue: VecDeque<Batch<File>>,
    bytes: usize,
    batch_bytes: usize,
}

impl<File> Batches<File> {
    /// Small files get small batches, which limits the number of open files that wait for a seal. A low memory limit
    /// shrinks batches through `group_bytes`.
    fn new(file_bytes: u64, group_bytes: u64) -> Batches<File> {
        let batch_bytes = (group_bytes / 8).clamp(BATCH_BYTES / 4, BATCH_BYTES).min(file_bytes / 4);
        Batches { queue: VecDeque::new(), bytes: 0, batch_bytes: batch_bytes as usize }
    }

    /// Returns whether a batch is full.
    fn add(&mut self, Write { seq, number, file, frame, .. }: Write<File>, now_us: u64) -> bool {
        self.bytes += frame.data.len();
        let open = self.queue.back_mut().filter(|last| {
            let end = (last.number, last.position + last.data.len() as u64);
            last.ticket.is_none() && end == (number, frame.position) && last.data.len() < self.batch_bytes
        });
        match open.and_then(|last| Arc::get_mut(&mut last.data)) {
            Some(data) => {
                // Growing in steps would copy every frame a second time.
                data.reserve(self.batch_bytes + COPY_BYTES_MAX - data.len());
                data.extend_from_slice(frame.data.as_slice());
            }
            None => {
                let (position, data) = (frame.position, Arc::new(AlignedBuf::from(frame.data.as_slice())));
                self.queue.push_back(Batch {
                    number,
                    file,
                    position,
                    data,
                    first: seq,
                    since_us: now_us,
                    ticket: None,
                });
            }
        }
        self.queue.back().is_some_and(|last| last.data.len() >= self.batch_bytes)
    }

    fn is_full(&self) -> bool {
        self.bytes >= 2 * self.batch_bytes
    }
}

/// The frames that no commit waits for.
pub(in crate::engine) struct Behind<File> {
    is_enabled: bool,
    segments: Batches<File>,
    cursors: Batches<File>,
    /// Frames of commits up to this one are written without delay.
    hurried: Seq,
    shared: Arc<Unwritten>,
    /// The sizes of the writes to segments, which decide how the next one is prepared.
    write_sizes: FrameSizes,
}

impl<File> Behind<File> {
    pub(super) fn new(settings: &crate::engine::EngineSettings) -> Behind<File> {
        Behind {
            is_enabled: false,
            segments: Batches::new(settings.segment_bytes, settings.group_bytes),
            cursors: Batches::new(settings.cursor_file_bytes, settings.group_bytes),
            hurried: Seq(0),
            shared: Arc::default(),
            write_sizes: FrameSizes::default(),
        }
    }

    fn oldest(&self) -> impl Iterator<Item = &Batch<File>> {
        self.segments.queue.front().into_iter().chain(self.cursors.queue.front())
    }

    fn first(&self) -> Option<Seq> {
        self.oldest().map(|batch| batch.first).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.segments.bytes + self.cursors.bytes == 0
    }

    /// Has the frames of the commits up to `seq` written as soon as possible.
    pub(in crate::engine) fn hurry(&mut self, seq: Seq) {
        self.hurried = self.hurried.max(seq);
    }

    /// When the oldest write began that has not completed.
    pub(super) fn writing_since_us(&self) -> Option<u64> {
        self.oldest().filter(|batch| batch.ticket.is_some()).map(|batch| batch.since_us).min()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.segments.queue.iter().chain(&self.cursors.queue).map(|batch| batch.data.capacity() as u64).sum()
    }

    /// Bytes of a segment that its file may not have yet. They are copied, because their batch may still grow.
    pub(in crate::engine) fn read(&self, segment: FileNumber, position: u64, bytes: usize) -> Option<Bytes> {
        self.segments.queue.iter().filter(|batch| batch.number == segment).find_map(|batch| {
            let from = usize::try_from(position.checked_sub(batch.position)?).ok()?;
            batch.data.as_slice().get(from..)?.get(..bytes).map(Bytes::copy_from_slice)
        })
    }
}

impl<R: Ring> Engine<R> {
    /// Tells the threads that read or prepare files about the writes.
    pub(crate) fn share_writes(&mut self, pins: &Pins, sizes: FrameSizes) {
        (self.behind.shared, self.behind.write_sizes) = (Arc::clone(pins.unwritten()), sizes);
    }

    /// The directory has this format version. Older builds cannot recover from a crash during a batch.
    pub(crate) fn allow_format(&mut self, version: u16) {
        self.behind.is_enabled = version >= WRITE_BEHIND_VERSION;
    }

    /// The highest seq up to which both files have every frame durably.
    pub(in crate::engine) fn written(&self) -> Seq {
        self.behind.first().map_or(self.watermark, |first| self.watermark.min(Seq(first.0 - 1)))
    }

    /// The highest seq up to which recovery finds every commit without the Raft log.
    pub(in crate::engine) fn recoverable(&self) -> Seq {
        if self.replication.is_some() { self.written() } else { self.watermark }
    }

    /// Whether commits must wait for a batch.
    pub(super) fn is_far_behind(&self) -> bool {
        self.behind.segments.is_full()
            || self.behind.cursors.is_full()
            || self.submitted.0 - self.written().0 >= u64::from(UNWRITTEN_COMMITS_MAX)
    }

    /// Whether the next cursor frame should carry this message frame. On a full disk, the cursor file is kept for acks.
    pub(super) fn copies(&self, frame: &Frame, record_bytes: usize) -> bool {
        let body_bytes = MessageRef::BYTES + FRAME_HEADER_BYTES + frame.body_bytes as usize + record_bytes;
        self.behind.is_enabled
            && self.replication.is_none()
            && frame.data.len() <= COPY_BYTES_MAX
            && self.cursors.active.takes(frame_bytes(body_bytes))
            && self.shortage().or(self.no_cursor_file()).is_none()
    }

    /// Writes a frame of the commit that is being submitted. A leader's frame waits until the cluster has committed it.
    pub(super) fn write_frame(&mut self, kind: FileKind, frame: Frame, ticket: u64, is_copied: bool) {
        self.buffers.offer(&frame.data);
        let (seq, lane) =
            (self.submitted, if kind == FileKind::Segment { &self.segments } else { &self.cursors });
        let is_logged = self.behind.is_enabled && self.replication.is_some();
        let may_wait = is_copied || (is_logged && frame.data.len() <= MEMBER_FRAME_BYTES_MAX);
        let batch_slot = lane.active.batch_slot.as_ref().filter(|_| may_wait);
        // One slot per flight keeps two syncs in flight off one open file description.
        let slot = (seq.0 % u64::from(self.settings.pipeline_depth.max(1))) as usize;
        let file = Arc::clone(batch_slot.unwrap_or_else(|| lane.active.slot(slot)));
        let (number, is_deferred) = (lane.active.number(), batch_slot.is_some());
        let write = Write { seq, ticket, kind, number, file, frame, is_deferred };
        match self.replication.as_mut().filter(|replication| replication.leads()) {
            Some(replication) => replication.hold(write),
            None => self.begin_write(write),
        }
    }

    pub(super) fn begin_write(&mut self, write: Write<R::File>) {
        let Write { seq, ticket, kind, .. } = write;
        let (behind, is_segment) = (&mut self.behind, kind == FileKind::Segment);
        if !write.is_deferred {
            if is_segment {
                behind.write_sizes.note(write.frame.data.len() as u64);
            }
            if is_segment || self.replication.is_some() {
                // The batch before this frame cannot grow any more.
                behind.hurry(seq);
            }
            return self.write(&write.file, &write.frame, ticket);
        }
        let batches = if is_segment { &mut behind.segments } else { &mut behind.cursors };
        if batches.add(write, self.active_at_us) {
            behind.hurry(seq);
        }
        behind.shared.add(seq);
        self.finish_write(ticket);
    }

    /// When the next batch should be written, if one can be.
    pub(super) fn batch_due_us(&self) -> Option<u64> {
        let due_us = |batch: &Batch<_>| {
            let is_awaited = batch.first <= self.behind.hurried
                || self.submitted.0 - batch.first.0 >= u64::from(UNWRITTEN_COMMITS_MAX / 2);
            if is_awaited { 0 } else { batch.since_us + DELAY_US_MAX.min(self.settings.noop_idle_us / 2) }
        };
        self.behind.oldest().filter(|batch| batch.ticket.is_none()).map(due_us).min()
    }

    /// Starts the batches of both files together, so that the device can merge their flushes.
    pub(super) fn submit_batches(&mut self, now_us: u64) {
        if self.batch_due_us().is_none_or(|due_us| due_us > now_us) {
            return;
        }
        let Behind { segments, cursors, write_sizes, .. } = &mut self.behind;
        for (batches, sizes) in [(segments, Some(&*write_sizes)), (cursors, None)] {
            let Some(batch) = batches.queue.front_mut().filter(|batch| batch.ticket.is_none()) else {
                continue;
            };
            self.next_ticket += 1;
            (batch.ticket, batch.since_us) = (Some(self.next_ticket), now_us);
            sizes.inspect(|sizes| sizes.note(batch.data.len() as u64));
            let token = self.next_ticket << 1 | WRITE;
            self.ring.write_sync(&batch.file, batch.position, Arc::clone(&batch.data), token);
        }
    }

    /// Drops the batch with this ticket, which is durable now.
    pub(super) fn finish_batch(&mut self, ticket: u64) {
        let follows = self.follows();
        for batches in [&mut self.behind.segments, &mut self.behind.cursors] {
            if let Some(batch) = batches.queue.front().filter(|batch| batch.ticket == Some(ticket)) {
                if follows {
                    self.meters.commits.sync_us.note(self.clock.boot_us().saturating_sub(batch.since_us));
                }
                batches.bytes -= batch.data.len();
                batches.queue.pop_front();
            }
        }
        self.behind.shared.set_first(self.behind.first());
    }
}
