//! Space: which segments exist, how they are looked into, and how they go.
//!
//! Must not: decide what counts in a segment.

use bytes::Bytes;

use super::commit::Engine;
use super::maintenance::Job;
use super::removal::Dropped;
use crate::io::{BLOCK_BYTES, Ring};
use crate::types::{FileNumber, Offset, PartitionId, Seq};

/// Consecutive messages of one partition in a segment: a run, or small ones that follow each other.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    /// The partition.
    pub partition: PartitionId,
    /// First offset.
    pub base: Offset,
    /// Offset behind the last.
    pub end: Offset,
    /// Bytes of the runs, headers included.
    pub bytes: u64,
}

/// What was asked about a segment, answered.
#[derive(Debug)]
pub enum SegmentNews {
    /// Frames: where each one's body begins, and the body.
    Collected {
        /// The segment.
        segment: FileNumber,
        /// The frames, or why they cannot be read.
        frames: Result<Vec<(u64, Bytes)>, String>,
        /// There are more.
        more: bool,
    },
    /// Stretches of messages.
    Listed {
        /// The segment.
        segment: FileNumber,
        /// The stretches, or why they cannot be read.
        stretches: Result<Vec<Stretch>, String>,
    },
}

/// A request for a segment from the reserve. On a full disk, live messages move into it so that other segments can go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Relief {
    /// There is none.
    #[default]
    None,
    /// It would help.
    Wanted,
    /// Maintenance was asked for it.
    Asked,
}

impl<R: Ring> Engine<R> {
    /// The segment that is written.
    #[must_use]
    pub fn active_segment(&self) -> FileNumber {
        self.segments.active.number()
    }

    /// Size of a segment's file, which the settings of its time gave it.
    #[must_use]
    pub fn file_bytes(&self, segment: FileNumber) -> u64 {
        self.readers.get(segment).map_or(self.settings.segment_bytes, |reader| reader.file_bytes)
    }

    /// The size of new segments.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.settings.segment_bytes
    }

    /// The bytes that are left in the active segment.
    pub(crate) fn segment_room(&self) -> u64 {
        self.segments.active.room()
    }

    /// The free disk space beyond what is reserved.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let headroom = &self.checkpointing.headroom;
        headroom.free_bytes().saturating_sub(self.settings.reserve_bytes + headroom.checkpoint_bytes())
    }

    /// The seq of the commit that takes the next run, and the bytes of its runs so far.
    pub(crate) fn open_runs(&self) -> (Seq, u64) {
        (if self.has_open() { self.staged() } else { self.staged().next() }, self.open.message_bytes())
    }

    /// Has frames of a sealed segment read, from its beginning or from where the last such call ended.
    pub fn collect(&mut self, segment: FileNumber, begin: bool) {
        // Without maintenance there is no answer, and nothing is freed.
        let _ = self.jobs.send(Job::Collect { segment, begin });
    }

    /// Has the stretches of messages of a segment listed.
    pub fn list(&mut self, segment: FileNumber) {
        let _ = self.jobs.send(Job::List(segment));
    }

    /// Answers to `collect` and `list`.
    pub fn take_segment_news(&mut self) -> Vec<SegmentNews> {
        std::mem::take(&mut self.segment_news)
    }

    /// Whether so many bytes of runs can be moved: on a full disk, only into what is left of the last segment. If they cannot,
    /// one is asked for that may take more.
    pub fn can_move(&mut self, bytes: u64) -> bool {
        // What does not fit continues in the next segment, so no part of the active one is wasted.
        let can = self.has_room_to_move(bytes) || self.has_segment_for_moves();
        if !can {
            self.want_relief();
        }
        can
    }

    /// Like `can_move`, without asking for a segment.
    pub(crate) fn has_room_to_move(&self, bytes: u64) -> bool {
        // Groups of a quarter of a megabyte, each padded to blocks.
        let frames = bytes + bytes / 32 + 2 * BLOCK_BYTES as u64;
        !self.lacks_segment() || frames < self.segments.active.room()
    }

    /// Whether compaction should leave the last segment of a full disk to producers: they still have a good part of it,
    /// and there is too little garbage to give them another. A segment from the reserve would stop pushes at once.
    pub(crate) fn keeps_last_segment(&self) -> bool {
        self.lacks_segment()
            && self.segment_room() > self.copies_reserve() + self.segment_bytes() / 16
            && self.meters.rewrites.reclaimable_bytes.get() < 2 * self.segment_bytes()
    }

    /// Something has to be moved and finds no room: asks for a segment out of the space that is kept free.
    pub fn want_relief(&mut self) {
        if self.segments.has_next() && !self.has_next_segment() {
            // The followers use their reserves.
            self.roll_asked |= self.has_segment_for_moves();
        } else if self.relief == Relief::None
            && !self.segments.has_next()
            // A further one is needed only if the dropped segments have not made space for an ordinary one.
            && !(self.has_reserve_segment && self.waiting > 0)
        {
            self.relief = Relief::Wanted;
        }
    }

    /// Moves on to the next segment as soon as nothing open is in the present one.
    pub fn roll_soon(&mut self) {
        self.roll_asked = true;
    }

    /// Lets go of a segment that a staged record dropped. Its file goes once both kept checkpoints are past that.
    pub fn drop_segment(&mut self, segment: FileNumber) {
        let seq = self.staged();
        self.lookups.forget(segment);
        self.tier().forget(segment);
        let Some(reader) = self.readers.remove(segment) else { return };
        self.waiting += 1;
        let _ = self.jobs.send(Job::Remove(Dropped { segment, seq, reader }));
    }

    /// Asks for checkpoints while they pay: when dropped segments that wait take twice as many bytes as a checkpoint,
    /// or the reasons of removed dead letters do, or when there is no space. Whether that takes a group more, because nothing was written since the last one.
    pub fn hurry_removal(&mut self) -> bool {
        let is_wasteful =
            self.reasons.is_wasteful(self.settings.cursor_file_bytes) || self.tier().wants_checkpoint();
        let is_soon = self.clock.boot_us() < self.checkpointing.hurries_at_us;
        if (self.waiting == 0 && !is_wasteful) || self.is_checkpointing() || self.has_open() || is_soon {
            return false;
        }
        let pays = is_wasteful || self.waiting * self.settings.segment_bytes >= 2 * self.checkpoint_bytes();
        if !pays && !self.is_full() {
            return false;
        }
        self.tier().note_checkpoint();
        self.request_checkpoint();
        self.staged() == self.newest_checkpoint()
    }

    /// Segments that were dropped before this start, and whose files are still there.
    pub fn take_dropped(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.dropped)
    }
}
