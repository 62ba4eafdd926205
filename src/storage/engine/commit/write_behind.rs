//! Writes small frames in batches, after their commits are durable elsewhere (`docs/adr/0096`).
//!
//! Two synced writes cost two device flushes, which is most of the cost of a small commit. A single node therefore
//! copies a small message frame into the cursor frame, and a cluster member has the whole commit in its Raft log
//! anyway. Such a frame joins a *batch* of adjacent frames, and its commit does not wait for it. The watermark can thus
//! be ahead of *written*, the seq up to which every frame is durable in its own file.
//!
//! This is safe because everything that discards the other copy, or declares a file complete, waits for *written*:
//! checkpoints, seals, no-op frames and the trimming of the Raft log. Until then the batch serves reads. After a crash,
//! recovery restores the frame from its copy, or Raft applies the commit again.
//!
//! Invariant: the batches of a file are in the order of their commits, so the oldest batch determines *written*.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::pipeline::{CommitPipeline, WRITE};
use crate::engine::EngineSettings;
use crate::engine::pins::{Pins, Unwritten};
use crate::engine::preparation::FrameSizes;
use crate::format::file_header::FileKind;
use crate::io::{AlignedBuf, Ring};
use crate::log::appender::Frame;
use crate::log::tail::UNWRITTEN_COMMITS_MAX;
use crate::types::{FileNumber, Seq};

/// The largest frame that a cluster member adds to a batch.
pub(super) const MEMBER_FRAME_BYTES_MAX: usize = 256 << 10;

/// The largest size at which a batch becomes due.
const BATCH_BYTES: u64 = 1 << 20;

/// A smaller batch is written half of `noop_idle_us` after its first frame, but waits at most this many microseconds.
const DELAY_US_MAX: u64 = 200_000;

/// A frame of a commit, with the file to which it must be written.
#[derive(Debug)]
pub(crate) struct FrameWrite<File> {
    pub(crate) seq: Seq,
    pub(super) ticket: u64,
    pub(super) kind: FileKind,
    pub(super) number: FileNumber,
    pub(super) file: Arc<File>,
    pub(super) frame: Frame,
    /// Whether the frame joins a batch instead of being written at once.
    pub(super) is_deferred: bool,
}

/// Adjacent frames of one file that are written together.
struct WriteBatch<File> {
    number: FileNumber,
    file: Arc<File>,
    position: u64,
    data: Arc<AlignedBuf>,
    /// The commit of the first frame.
    first: Seq,
    /// The boot time at which the first frame was added or, once the batch has a ticket, at which its write began.
    since_us: u64,
    ticket: Option<u64>,
}

/// The batches of one kind of file, oldest first. Only the oldest is ever being written, so one file description is
/// enough.
struct BatchQueue<File> {
    queue: VecDeque<WriteBatch<File>>,
    bytes: usize,
    batch_bytes: usize,
}

impl<File> BatchQueue<File> {
    /// Small files get small batches, which limits the number of open files that wait for a seal. A low memory limit
    /// shrinks batches through `group_bytes`.
    fn new(file_bytes: u64, group_bytes: u64) -> BatchQueue<File> {
        let batch_bytes = (group_bytes / 8).clamp(BATCH_BYTES / 4, BATCH_BYTES).min(file_bytes / 4);
        BatchQueue { queue: VecDeque::new(), bytes: 0, batch_bytes: batch_bytes as usize }
    }

    /// Appends a frame to the last batch if possible, or else starts a new one. Returns whether that batch is full.
    fn add(&mut self, FrameWrite { seq, number, file, frame, .. }: FrameWrite<File>, now_us: u64) -> bool {
        assert!(
            self.queue.back().is_none_or(|last| last.first <= seq),
            "invariant violated: the frame of commit {seq} joins the batches after a later one"
        );
        self.bytes += frame.data.len();
        let open = self.queue.back_mut().filter(|last| {
            let end = (last.number, last.position + last.data.len() as u64);
            last.ticket.is_none() && end == (number, frame.position) && last.data.len() < self.batch_bytes
        });
        match open.and_then(|last| Arc::get_mut(&mut last.data)) {
            Some(data) => {
                // Growing in steps would copy every frame a second time.
                data.reserve(self.batch_bytes + EngineSettings::COPIED_FRAME_BYTES - data.len());
                data.extend_from_slice(frame.data.as_slice());
            }
            None => {
                let (position, data) = (frame.position, Arc::new(AlignedBuf::from(frame.data.as_slice())));
                self.queue.push_back(WriteBatch {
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

/// The frames that are not yet in their files although their commits no longer wait for them.
pub(super) struct WriteBehind<File> {
    /// How long a batch may wait for further frames, in microseconds.
    delay_us: u64,
    segments: BatchQueue<File>,
    cursors: BatchQueue<File>,
    /// Frames of commits up to this one are written without delay.
    hurried: Seq,
    shared: Arc<Unwritten>,
    /// The sizes of the writes to segments, which decide how the next segment is prepared.
    write_sizes: FrameSizes,
}

impl<File> WriteBehind<File> {
    /// The threads that read or prepare files learn the progress through `pins`, and the sizes through `write_sizes`.
    pub(super) fn new(settings: &EngineSettings, pins: &Pins, write_sizes: FrameSizes) -> WriteBehind<File> {
        WriteBehind {
            delay_us: DELAY_US_MAX.min(settings.noop_idle_us / 2),
            segments: BatchQueue::new(settings.segment_bytes, settings.group_bytes),
            cursors: BatchQueue::new(settings.cursor_file_bytes, settings.group_bytes),
            hurried: Seq(0),
            shared: Arc::clone(pins.unwritten()),
            write_sizes,
        }
    }

    fn oldest(&self) -> impl Iterator<Item = &WriteBatch<File>> {
        self.segments.queue.front().into_iter().chain(self.cursors.queue.front())
    }

    fn first(&self) -> Option<Seq> {
        self.oldest().map(|batch| batch.first).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.segments.bytes + self.cursors.bytes == 0
    }

    /// Has the frames of the commits up to `seq` written as soon as possible.
    pub(super) fn hurry(&mut self, seq: Seq) {
        self.hurried = self.hurried.max(seq);
    }

    /// The boot time at which the oldest unfinished write of a batch began.
    pub(super) fn writing_since_us(&self) -> Option<u64> {
        self.oldest().filter(|batch| batch.ticket.is_some()).map(|batch| batch.since_us).min()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.segments.queue.iter().chain(&self.cursors.queue).map(|batch| batch.data.capacity() as u64).sum()
    }

    /// Returns a range of a segment if it lies in a batch. The bytes are copied, because the batch may still grow.
    pub(super) fn read(&self, segment: FileNumber, position: u64, bytes: usize) -> Option<Bytes> {
        self.segments.queue.iter().filter(|batch| batch.number == segment).find_map(|batch| {
            let from = usize::try_from(position.checked_sub(batch.position)?).ok()?;
            batch.data.as_slice().get(from..)?.get(..bytes).map(Bytes::copy_from_slice)
        })
    }

    /// The highest seq up to which every frame is durable in its own file.
    pub(super) fn written(&self, watermark: Seq) -> Seq {
        self.first().map_or(watermark, |first| watermark.min(Seq(first.0 - 1)))
    }

    /// Whether so much is unwritten that new commits must wait for a batch.
    pub(super) fn is_full(&self, pipeline: &CommitPipeline) -> bool {
        let unwritten = pipeline.submitted().0 - self.written(pipeline.watermark()).0;
        self.segments.is_full() || self.cursors.is_full() || unwritten >= u64::from(UNWRITTEN_COMMITS_MAX)
    }

    /// Adds a frame to a batch.
    pub(super) fn defer(&mut self, write: FrameWrite<File>, now_us: u64) {
        let seq = write.seq;
        let batches = if write.kind == FileKind::Segment { &mut self.segments } else { &mut self.cursors };
        if batches.add(write, now_us) {
            self.hurry(seq);
        }
        self.shared.add(seq);
    }

    /// Records a frame that is written at once. The batch before it in the file cannot grow any more, and becomes due.
    pub(super) fn note_direct_write(&mut self, write: &FrameWrite<File>, is_member: bool) {
        if write.kind == FileKind::Segment {
            self.write_sizes.note(write.frame.data.len() as u64);
        }
        // A single node has no batches in its cursor file.
        if write.kind == FileKind::Segment || is_member {
            self.hurry(write.seq);
        }
    }

    /// The boot time at which the next batch should be written, if one can be.
    pub(super) fn due_us(&self, submitted: Seq) -> Option<u64> {
        let due_us = |batch: &WriteBatch<_>| {
            let is_awaited = batch.first <= self.hurried
                || submitted.0 - batch.first.0 >= u64::from(UNWRITTEN_COMMITS_MAX / 2);
            if is_awaited { 0 } else { batch.since_us + self.delay_us }
        };
        self.oldest().filter(|batch| batch.ticket.is_none()).map(due_us).min()
    }

    /// If a batch is due, starts the oldest batches of both files together, so that the device can merge their flushes.
    pub(super) fn submit_due(
        &mut self,
        now_us: u64,
        pipeline: &mut CommitPipeline,
        ring: &mut impl Ring<File = File>,
    ) {
        if self.due_us(pipeline.submitted()).is_none_or(|due_us| due_us > now_us) {
            return;
        }
        for (batches, sizes) in [(&mut self.segments, Some(&self.write_sizes)), (&mut self.cursors, None)] {
            let Some(batch) = batches.queue.front_mut().filter(|batch| batch.ticket.is_none()) else {
                continue;
            };
            let ticket = pipeline.new_ticket();
            (batch.ticket, batch.since_us) = (Some(ticket), now_us);
            sizes.inspect(|sizes| sizes.note(batch.data.len() as u64));
            ring.write_sync(&batch.file, batch.position, Arc::clone(&batch.data), ticket << 1 | WRITE);
        }
    }

    /// Removes the batch with this ticket, which is now durable. Returns the boot time at which its write began.
    pub(super) fn finish(&mut self, ticket: u64) -> Option<u64> {
        let mut began_us = None;
        for batches in [&mut self.segments, &mut self.cursors] {
            if let Some(batch) = batches.queue.front().filter(|batch| batch.ticket == Some(ticket)) {
                began_us = Some(batch.since_us);
                batches.bytes -= batch.data.len();
                batches.queue.pop_front();
            }
        }
        self.shared.set_first(self.first());
        began_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::BLOCK_BYTES;

    fn batches() -> WriteBehind<()> {
        WriteBehind {
            delay_us: 100,
            segments: BatchQueue::new(1 << 30, 1 << 20),
            cursors: BatchQueue::new(1 << 30, 1 << 20),
            hurried: Seq(0),
            shared: Arc::default(),
            write_sizes: FrameSizes::default(),
        }
    }

    /// Defers a frame of one block, which is filled with the commit's number.
    fn defer(batches: &mut WriteBehind<()>, seq: u8, block: usize) {
        let data = Arc::new(AlignedBuf::from([seq; BLOCK_BYTES].as_slice()));
        let frame = Frame { position: (block * BLOCK_BYTES) as u64, data, body_hash: 0, body_bytes: 0 };
        let (seq, kind, number) = (Seq(seq.into()), FileKind::Segment, FileNumber(1));
        batches.defer(
            FrameWrite { seq, ticket: 0, kind, number, file: Arc::new(()), frame, is_deferred: true },
            0,
        );
    }

    fn write_oldest(batches: &mut WriteBehind<()>) {
        batches.segments.queue.iter_mut().take(1).for_each(|batch| batch.ticket = Some(7));
        assert!(batches.finish(7).is_some());
    }

    #[test]
    fn a_commit_counts_as_written_only_after_its_batch_and_is_readable_until_then() {
        let mut batches = batches();
        // The third frame is not adjacent, so it starts another batch.
        for (seq, block) in [(5, 0), (6, 1), (8, 3)] {
            defer(&mut batches, seq, block);
        }
        let read = |batches: &WriteBehind<()>| batches.read(FileNumber(1), BLOCK_BYTES as u64, 1);
        assert_eq!((batches.written(Seq(9)), read(&batches)), (Seq(4), Some(Bytes::from_static(&[6]))));
        write_oldest(&mut batches);
        assert_eq!((batches.written(Seq(9)), read(&batches)), (Seq(7), None));
        write_oldest(&mut batches);
        assert!(batches.written(Seq(9)) == Seq(9) && batches.is_empty());
    }

    #[test]
    fn a_batch_is_due_after_the_delay_or_when_its_commit_is_awaited() {
        let mut batches = batches();
        defer(&mut batches, 5, 0);
        batches.hurry(Seq(4));
        assert_eq!(batches.due_us(Seq(5)), Some(100));
        batches.hurry(Seq(5));
        assert_eq!(batches.due_us(Seq(5)), Some(0));
    }

    #[test]
    #[should_panic(expected = "after a later one")]
    fn frames_must_arrive_in_the_order_of_their_commits() {
        let mut batches = batches();
        defer(&mut batches, 6, 0);
        defer(&mut batches, 5, 1);
    }
}
