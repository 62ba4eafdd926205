//! Builds the frames of a segment or cursor file.
//!
//! An [`Appender`] tracks the write position and the hash chain of one file. It fills in frame headers and assigns
//! positions, but does no I/O: the caller writes the returned [`Frame`].

use std::sync::Arc;

use crate::format::file_header::FileHeader;
use crate::format::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, SealBody, body_hash, chain_after, frame_bytes, mark,
};
use crate::io::{AlignedBuf, BLOCK_BYTES};
use crate::types::{Epoch, FileNumber, LogId, LogTime, Seq};

/// The values from the engine that go into the header of a new frame.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// The id of the log, which is mixed into the frame's hashes.
    pub log: LogId,
    /// The number of the current run of the daemon. It increases at every start.
    pub epoch: Epoch,
    /// The seq up to which all commits are durable when the frame is built.
    pub watermark: Seq,
    /// The log time at which the frame is built.
    pub log_time: LogTime,
}

/// The write position and hash chain of a file that frames are appended to.
#[derive(Debug)]
pub struct Appender<File> {
    number: FileNumber,
    /// The file, opened once for each commit that can be in flight. Linux reports a write-back error only once per open
    /// file description, so two concurrent syncs must not share one.
    slots: Vec<Arc<File>>,
    /// A separate open file description for frames whose write is deferred to a later batch.
    pub(crate) batch_slot: Option<Arc<File>>,
    position: u64,
    chain: u64,
    frames: u64,
    last_seq: Seq,
    /// The seq of the last commit that this appender has built, or 0.
    last_commit: Seq,
    file_bytes: u64,
    max_frame_bytes: u64,
}

/// A frame that is ready to be written.
#[derive(Debug)]
pub struct Frame {
    /// The byte position in the file at which the frame must be written.
    pub position: u64,
    /// The header and body, padded to whole blocks.
    pub data: Arc<AlignedBuf>,
    /// The hash of the body, as stored in the header.
    pub body_hash: u64,
    /// The length of the body in bytes, without padding.
    pub body_bytes: u32,
}

/// A position between two frames, with the state that is needed to continue appending or reading there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The byte position at which the next frame begins.
    pub position: u64,
    /// The chain value that the next frame must have: the hash of the previous header.
    pub chain: u64,
    /// The number of frames before this position.
    pub frames: u64,
    /// The highest seq of the frames before this position.
    pub last_seq: Seq,
}

impl<File> Appender<File> {
    /// Creates an appender that continues at `resume`. The file size and maximum frame size come from the file's
    /// header, not from the settings, because recovery checks the file against its header.
    #[must_use]
    pub fn new(header: &FileHeader, slots: Vec<Arc<File>>, resume: Resume) -> Appender<File> {
        Appender {
            number: header.number,
            slots,
            batch_slot: None,
            position: resume.position,
            chain: resume.chain,
            frames: resume.frames,
            last_seq: resume.last_seq,
            last_commit: Seq(0),
            file_bytes: header.file_bytes,
            max_frame_bytes: header.max_frame_bytes,
        }
    }

    /// Returns the number in the file's name.
    #[must_use]
    pub fn number(&self) -> FileNumber {
        self.number
    }

    /// Returns the byte position at which the next frame begins.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the highest seq of the frames in the file.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        self.last_seq
    }

    /// Returns the preallocated size of the file.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the bytes that are left for commits. Two blocks are reserved, for one no-op frame and the seal.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.file_bytes.saturating_sub(self.position + 2 * BLOCK_BYTES as u64)
    }

    /// Returns whether a frame of this size, including its header and padding, may be appended.
    #[must_use]
    pub fn takes(&self, frame_bytes: u64) -> bool {
        frame_bytes <= self.room() && frame_bytes <= self.max_frame_bytes
    }

    /// Returns the maximum number of commits that may be in flight to this file. Recovery relies on this limit to tell
    /// a torn write from corruption.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.slots.len()
    }

    /// Returns the open file to use for the commit in this pipeline slot.
    #[must_use]
    pub fn slot(&self, slot: usize) -> &Arc<File> {
        self.slots
            .get(slot % self.slots.len())
            .unwrap_or_else(|| unreachable!("an appender has at least one slot"))
    }

    /// Completes the next frame and advances the position past it. `data` holds `FRAME_HEADER_BYTES` bytes reserved for
    /// the header, followed by the body.
    pub fn frame(
        &mut self,
        kind: FrameKind,
        seq: Seq,
        records: u32,
        stamp: Stamp,
        mut data: AlignedBuf,
    ) -> Frame {
        let body = data.as_slice().get(FRAME_HEADER_BYTES..).unwrap_or_default();
        let body_bytes = u32::try_from(body.len()).expect("a frame is far below 4 GiB");
        let hash = body_hash(stamp.log, self.number, seq, body);
        let header = FrameHeader {
            kind,
            file: self.number,
            epoch: stamp.epoch,
            seq,
            watermark: stamp.watermark,
            chain: self.chain,
            body_bytes,
            records,
            mark: mark(stamp.log, self.number),
            body_hash: hash,
            log_time: stamp.log_time,
        };
        let room = data
            .as_mut_slice()
            .first_chunk_mut::<FRAME_HEADER_BYTES>()
            .expect("the caller reserves space for the header");
        header.encode(room);
        self.chain = chain_after(room);
        data.pad_to_block();
        debug_assert_eq!(data.len() as u64, frame_bytes(body_bytes as usize));
        let position = self.position;
        self.position += data.len() as u64;
        self.frames += 1;
        self.last_seq = self.last_seq.max(seq);
        Frame { position, data: Arc::new(data), body_hash: hash, body_bytes }
    }

    /// Builds the frame of a commit. Panics if the seq does not increase or the frame overruns the file, because
    /// recovery would reject such a frame.
    pub(crate) fn commit(&mut self, seq: Seq, records: u32, stamp: Stamp, data: AlignedBuf) -> Frame {
        let previous = std::mem::replace(&mut self.last_commit, seq).max(stamp.watermark);
        assert!(seq > previous, "invariant violated: commit {seq} follows commit {previous}");
        let frame = self.frame(FrameKind::Commit, seq, records, stamp, data);
        assert!(
            self.position <= self.file_bytes,
            "invariant violated: commit {seq} overruns file {}",
            self.number
        );
        frame
    }

    /// Builds a no-op frame. It has no body and only records the watermark, which marks earlier commits as durable.
    pub fn noop(&mut self, stamp: Stamp, seq: Seq) -> Frame {
        self.frame(FrameKind::Noop, seq, 0, stamp, empty_body())
    }

    /// Builds the seal frame that ends this file. Call it only when the file's last commit and the next file are both
    /// durable.
    pub fn seal(&mut self, stamp: Stamp) -> Frame {
        let seal = SealBody { frames: self.frames, last_seq: self.last_seq, successor: self.number.next() };
        let mut data = empty_body();
        let mut body = Vec::new();
        seal.encode(&mut body);
        data.extend_from_slice(&body);
        let seq = self.last_seq;
        // Later commits may be durable already, but a header whose watermark exceeds its seq is invalid.
        self.frame(FrameKind::Seal, seq, 0, Stamp { watermark: stamp.watermark.min(seq), ..stamp }, data)
    }
}

/// Returns a frame buffer that holds only the zeroed space for the header.
#[must_use]
pub fn empty_body() -> AlignedBuf {
    let mut data = AlignedBuf::with_capacity(BLOCK_BYTES);
    data.resize_zeroed(FRAME_HEADER_BYTES);
    data
}

#[cfg(test)]
mod tests {
    use super::*;

    fn appender() -> Appender<()> {
        Appender {
            number: FileNumber(1),
            last_commit: Seq(0),
            slots: Vec::new(),
            batch_slot: None,
            position: BLOCK_BYTES as u64,
            chain: 0,
            frames: 1,
            last_seq: Seq(5),
            file_bytes: 1 << 20,
            max_frame_bytes: 1 << 19,
        }
    }

    const STAMP: Stamp = Stamp { log: LogId(1), epoch: Epoch(1), watermark: Seq(9), log_time: LogTime(0) };

    #[test]
    #[should_panic(expected = "commit 11 follows commit 11")]
    fn a_seq_cannot_repeat() {
        let mut appender = appender();
        for seq in [10, 11, 11] {
            appender.commit(Seq(seq), 0, STAMP, empty_body());
        }
    }

    #[test]
    fn a_seal_is_valid_after_commits_that_are_not_in_its_file() {
        let seal = appender().seal(STAMP);
        let header = FrameHeader::decode(seal.data.as_slice(), FileNumber(1)).expect("a valid header");
        assert_eq!((header.kind, header.seq, header.watermark), (FrameKind::Seal, Seq(5), Seq(5)));
    }
}
