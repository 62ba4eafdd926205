//! Reads and verifies the frames of a segment or cursor file, in order.
//!
//! A [`Walk`] starts after the file header. It accepts a frame if the header is valid and has this file's mark, the
//! chain value matches the previous header, and the body matches its hash. It stops at the first frame that fails a
//! check. The caller decides whether that is the end of the data, a torn write or corruption; see
//! `tail.rs`.

use std::io;

use bytes::Bytes;

use crate::format::DecodeError;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::{
    FRAME_HEADER_BYTES, FrameHeader, FrameKind, body_hash, chain_after, frame_bytes, mark,
};
use crate::io::{BLOCK_BYTES, FsFile, ReadAt};
use crate::log::appender::Resume;
use crate::log::content::Content;
use crate::log::files::is_blank;
use crate::types::{FileNumber, LogId, Seq};

/// The default size of one read from the file.
const WINDOW_BYTES: usize = 2 << 20;

/// The `after_seq` of a header that `combctl salvage` shows in place of a lost one. The first frame is chained to the
/// original, so a walk trusts its chain value. No file on disk has it.
pub const REPLACED_HEADER: Seq = Seq(u64::MAX);

/// A file with a read-ahead buffer, for sequential reads.
#[derive(Debug)]
pub struct Window<File> {
    file: Content<File>,
    ahead_bytes: usize,
    file_bytes: u64,
    start: u64,
    data: Bytes,
}

impl<File: FsFile> Window<File> {
    /// Wraps an open file, which may be compressed.
    ///
    /// # Errors
    /// The file's size or first block cannot be read.
    pub fn new(file: File) -> io::Result<Window<File>> {
        Window::with_header(file).map(|(window, _)| window)
    }

    fn with_header(file: File) -> io::Result<(Window<File>, Bytes)> {
        let (file, file_bytes, header) = Content::with_header(file)?;
        Ok((Window { file, ahead_bytes: WINDOW_BYTES, file_bytes, start: 0, data: Bytes::new() }, header))
    }

    /// The file as it is stored, which may be compressed.
    pub fn file(&self) -> &File {
        self.file.stored()
    }

    /// Returns the uncompressed size of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns exactly `bytes` bytes at `position`, or `None` if the range extends past the end of the file.
    ///
    /// # Errors
    /// An I/O operation failed.
    pub fn get(&mut self, position: u64, bytes: usize) -> io::Result<Option<Bytes>> {
        let Some(end) = position.checked_add(bytes as u64).filter(|end| *end <= self.file_bytes) else {
            return Ok(None);
        };
        if position < self.start || end > self.start + self.data.len() as u64 {
            let ahead = (self.file_bytes - position).min(self.ahead_bytes.max(bytes) as u64);
            self.data = self.file.read_at(position, usize::try_from(ahead).unwrap_or(bytes))?;
            self.start = position;
        }
        let from = usize::try_from(position - self.start).unwrap_or(usize::MAX);
        Ok(Some(self.data.slice(from..from + bytes)))
    }
}

/// A frame whose header, chain value and body hash have been verified.
#[derive(Clone, Debug)]
pub struct Found {
    /// The decoded frame header.
    pub header: FrameHeader,
    /// The byte position of the frame in its file.
    pub position: u64,
    /// The body, without padding.
    pub body: Bytes,
}

/// A sequential reader of the valid frames of one file.
#[derive(Debug)]
pub struct Walk<File> {
    window: Window<File>,
    log: LogId,
    header: FileHeader,
    first_chain: u64,
    resume: Resume,
}

/// Why a file cannot be opened for a [`Walk`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file header is invalid, or has the wrong kind or number.
    #[error("file header at byte 0: {0}")]
    Header(#[from] crate::format::DecodeError),
    /// The file ends inside its header.
    #[error("the file has {got} bytes, fewer than its header of {BLOCK_BYTES}")]
    Short {
        /// The actual size of the file.
        got: u64,
    },
    /// The file belongs to another log.
    #[error("the file belongs to log {got}, this data directory is log {want}")]
    Foreign {
        /// The log id in the file header.
        got: LogId,
        /// The log id in the superblock.
        want: LogId,
    },
    /// The file is shorter or longer than its header says.
    #[error("the file has {got} bytes, its header says {want}")]
    Size {
        /// The actual size of the file.
        got: u64,
        /// The size that the header states.
        want: u64,
    },
}

impl<File: FsFile> Walk<File> {
    /// Verifies the file header, and positions the walk at the first frame.
    ///
    /// # Errors
    /// The header cannot be read, or does not match the log, kind, number or size of the file.
    pub fn open(file: File, log: LogId, kind: FileKind, number: FileNumber) -> Result<Walk<File>, OpenError> {
        let (window, block) = Window::with_header(file)?;
        if window.file_bytes() < BLOCK_BYTES as u64 {
            return Err(OpenError::Short { got: window.file_bytes() });
        }
        let header = FileHeader::decode(&block, kind, number)?;
        let log = super::offloaded::writer_of(&window.file, log);
        if header.log != log {
            return Err(OpenError::Foreign { got: header.log, want: log });
        }
        if header.file_bytes != window.file_bytes() {
            return Err(OpenError::Size { got: window.file_bytes(), want: header.file_bytes });
        }
        let resume = Resume { position: BLOCK_BYTES as u64, chain: 0, frames: 0, last_seq: Seq(0) };
        let mut walk = Walk { window, log, header, first_chain: chain_after(&header.encode()), resume };
        if header.after_seq == REPLACED_HEADER {
            let first = walk.window.get(BLOCK_BYTES as u64, FRAME_HEADER_BYTES)?;
            walk.first_chain =
                first.and_then(|bytes| walk.header_in(&bytes)).map_or(walk.first_chain, |it| it.chain);
        }
        walk.resume = walk.beginning();
        Ok(walk)
    }

    /// The file's header.
    pub fn header(&self) -> &FileHeader {
        &self.header
    }

    /// Returns the current position, from which a walk or an appender can continue.
    pub fn resume(&self) -> Resume {
        self.resume
    }

    /// Returns the position of the first frame.
    pub fn beginning(&self) -> Resume {
        Resume { position: BLOCK_BYTES as u64, chain: self.first_chain, frames: 0, last_seq: Seq(0) }
    }

    /// Moves the walk to a position that `resume` or `beginning` returned.
    pub fn rewind(&mut self, resume: Resume) {
        self.resume = resume;
    }

    /// The first valid frame header after the current position's block, with its position.
    pub(crate) fn next_header(&mut self) -> io::Result<Option<(u64, FrameHeader)>> {
        let mut position = self.resume.position + BLOCK_BYTES as u64;
        while let Some(bytes) = self.window.get(position, FRAME_HEADER_BYTES)? {
            if let Some(header) = self.header_in(&bytes) {
                return Ok(Some((position, header)));
            }
            position += BLOCK_BYTES as u64;
        }
        Ok(None)
    }

    /// Moves the walk past corrupt frames, and trusts the chain value of the frame at the new position.
    pub(crate) fn skip_to(&mut self, position: u64) -> io::Result<()> {
        let header = self.window.get(position, FRAME_HEADER_BYTES)?.and_then(|bytes| self.header_in(&bytes));
        self.resume = Resume { position, chain: header.map_or(0, |header| header.chain), ..self.resume };
        Ok(())
    }

    /// The file's uncompressed content.
    pub fn content(&self) -> &Content<File> {
        &self.window.file
    }

    pub(crate) fn limit_read_ahead(&mut self, bytes: usize) {
        self.window.ahead_bytes = bytes;
    }

    /// The file as it is stored, which may be compressed.
    pub fn file(&self) -> &File {
        self.window.file()
    }

    /// Decodes the frame header at the start of `bytes`, if it is valid and has the mark of this log and file.
    fn header_in(&self, bytes: &[u8]) -> Option<FrameHeader> {
        let header = FrameHeader::decode(bytes, self.header.number).ok()?;
        (header.mark == mark(self.log, self.header.number)).then_some(header)
    }

    /// Returns the next frame and moves past it, or returns `None` if no valid frame begins at the current position.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn next_frame(&mut self) -> io::Result<Option<Found>> {
        let position = self.resume.position;
        self.next_from(|window, from, bytes| window.get(position + from as u64, bytes))
    }

    /// Like `next_frame`, but takes the frame's bytes from `copy` instead of the file.
    pub(crate) fn next_copy(&mut self, copy: &[u8]) -> io::Result<Option<Found>> {
        self.next_from(|_, from, bytes| Ok(copy.get(from..from + bytes).map(Bytes::copy_from_slice)))
    }

    /// Verifies the next frame and moves past it. `read` supplies its bytes, given an offset in the frame and a length.
    fn next_from(
        &mut self,
        read: impl Fn(&mut Window<File>, usize, usize) -> io::Result<Option<Bytes>>,
    ) -> io::Result<Option<Found>> {
        let position = self.resume.position;
        let Some(bytes) = read(&mut self.window, 0, FRAME_HEADER_BYTES)? else { return Ok(None) };
        let Some(header) = self.header_in(&bytes) else { return Ok(None) };
        let frame = frame_bytes(header.body_bytes as usize);
        if header.chain != self.resume.chain || frame > self.header.max_frame_bytes {
            return Ok(None);
        }
        let chain = chain_after(&bytes);
        let Some(body) = read(&mut self.window, FRAME_HEADER_BYTES, header.body_bytes as usize)? else {
            return Ok(None);
        };
        if body_hash(self.log, self.header.number, header.seq, &body) != header.body_hash {
            return Ok(None);
        }
        self.resume = Resume {
            position: position + frame,
            chain,
            frames: self.resume.frames + 1,
            last_seq: self.resume.last_seq.max(header.seq),
        };
        Ok(Some(Found { header, position, body }))
    }

    /// Walks past all valid frames, and returns the version error if the next header has a newer format. No other
    /// position is examined, because other blocks can hold payloads that resemble a header.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn newer_frame(&mut self) -> io::Result<Option<DecodeError>> {
        while self.next_frame()?.is_some() {}
        let Some(bytes) = self.window.get(self.resume.position, FRAME_HEADER_BYTES)? else { return Ok(None) };
        let read = FrameHeader::decode(&bytes, self.header.number);
        Ok(read.err().filter(|error| matches!(error, DecodeError::Version { .. })))
    }

    /// Walks past all valid frames, and returns whether the next one is invalid although all of it has reached the disk.
    ///
    /// Files are zeroed before use, so an interrupted write leaves whole sectors of zeros. Without such a sector, the
    /// disk has most likely changed the frame after it was written.
    pub(crate) fn ends_corrupt(&mut self) -> io::Result<bool> {
        const SECTOR_BYTES: usize = 512;
        while self.next_frame()?.is_some() {}
        let position = self.resume.position;
        let Some(bytes) = self.window.get(position, FRAME_HEADER_BYTES)? else { return Ok(false) };
        // The second half of a header has the hash of its body.
        let has_hash = || bytes.iter().skip(FRAME_HEADER_BYTES / 2).any(|byte| *byte != 0);
        let Some(header) = self.header_in(&bytes) else { return Ok(has_hash()) };
        if frame_bytes(header.body_bytes as usize) > self.header.max_frame_bytes {
            return Ok(false);
        }
        let frame = self.window.get(position, FRAME_HEADER_BYTES + header.body_bytes as usize)?;
        Ok(frame.is_some_and(|frame| !frame.chunks(SECTOR_BYTES).any(|it| it.iter().all(|byte| *byte == 0))))
    }

    /// Returns whether the current position is a valid end for a file that is no longer written but has no seal. Only
    /// zeros may follow, apart from one block for a seal frame that a crash has torn.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn ends_here(&mut self) -> io::Result<bool> {
        let end = self.resume.position;
        let later = self.later_frames(end)?;
        let seal = end + BLOCK_BYTES as u64;
        Ok(later.highest_seq.is_none() && later.last_position <= end && later.dirty_end <= seal)
    }

    /// Scans every block from `from` to the end of the file for valid frame headers and non-zero data. It checks
    /// neither the chain nor the bodies, so it also finds the frames after an invalid one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn later_frames(&mut self, from: u64) -> io::Result<Later> {
        let mut later = Later { dirty_end: from, ..Later::default() };
        let mut position = from;
        while let Some(block) = self.window.get(position, BLOCK_BYTES)? {
            let next = position + BLOCK_BYTES as u64;
            if !is_blank(&block) {
                later.dirty_end = next;
                if let Some(header) = self.header_in(&block) {
                    later.count += 1;
                    later.watermark = later.watermark.max(header.watermark);
                    if header.kind == FrameKind::Commit {
                        later.highest_seq = later.highest_seq.max(Some(header.seq));
                    }
                    later.last_position = position;
                }
            }
            position = next;
        }
        Ok(later)
    }
}

/// The result of [`Walk::later_frames`]: what a file contains after a given position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Later {
    /// The number of valid frame headers.
    pub count: u64,
    /// The highest watermark in those headers.
    pub watermark: Seq,
    /// The highest seq in the headers of commit frames.
    pub highest_seq: Option<Seq>,
    /// The byte position of the last valid header, or 0 if there is none.
    pub last_position: u64,
    /// The end of the last block that is not all zeros, or the start of the scan if there is none.
    pub dirty_end: u64,
}
