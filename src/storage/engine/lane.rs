//! A sequence of log files of one kind, called a *lane*. The engine has one of segments and one of cursor files.
//!
//! Each file passes through three states. The maintenance thread *prepares* it in advance, so that no commit waits for
//! the creation of a file. A *roll* makes it the *active* file, to which frames are appended. After the next roll it is
//! *unsealed* until all of its commits are durable, and then it receives its last frame, the seal.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::chain_after;
use crate::io::{BLOCK_BYTES, Fs, OpenMode};
use crate::log::appender::{Appender, Frame, Resume, Stamp};
use crate::log::files::Layout;
use crate::types::{FileNumber, Seq};

impl<File> Appender<File> {
    /// Opens an existing file once for each pipeline slot and once for batches. With `resume`, the appender continues
    /// after the frames that the file already has.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub(super) fn open<F: Fs<File = File>>(
        fs: &F,
        layout: &Layout,
        header: &FileHeader,
        resume: Option<Resume>,
    ) -> io::Result<Appender<File>> {
        let path = layout.path(header.kind, header.number);
        let mut slots = Vec::new();
        for _ in 0..header.pipeline_depth.max(1) {
            slots.push(Arc::new(fs.open(&path, OpenMode::Write)?));
        }
        let resume = resume.unwrap_or_else(|| Resume {
            position: BLOCK_BYTES as u64,
            chain: chain_after(&header.encode()[..]),
            frames: 0,
            last_seq: Seq(0),
        });
        let mut appender = Appender::new(header, slots, resume);
        appender.batch_slot = Some(Arc::new(fs.open(&path, OpenMode::Write)?));
        Ok(appender)
    }
}

/// The active file of one kind, its prepared successors, and its predecessors that wait for a seal.
#[derive(Debug)]
pub struct Lane<File> {
    /// Whether the files are segments or cursor files.
    pub kind: FileKind,
    /// The file to which frames are appended.
    pub active: Appender<File>,
    prepared: VecDeque<Appender<File>>,
    requested: Option<FileNumber>,
    /// After a file could not be prepared, the boot time before which it is not requested again, in microseconds.
    pub again_at_us: u64,
    unsealed: VecDeque<Appender<File>>,
}

impl<File> Lane<File> {
    /// Creates a lane from open files. `prepared` is in ascending order.
    pub fn new(kind: FileKind, active: Appender<File>, prepared: VecDeque<Appender<File>>) -> Lane<File> {
        Lane { kind, active, prepared, requested: None, again_at_us: 0, unsealed: VecDeque::new() }
    }

    /// Whether a prepared file is ready to follow the active one.
    #[must_use]
    pub(crate) fn has_next(&self) -> bool {
        !self.prepared.is_empty()
    }

    /// Returns the number of the file to prepare next, unless one is being prepared or `ahead` files are ready.
    pub fn request(&mut self, ahead: usize) -> Option<FileNumber> {
        if self.requested.is_some() || self.prepared.len() >= ahead {
            return None;
        }
        self.requested = Some(self.last().next());
        self.requested
    }

    /// The number of the last prepared file, or of the active one if none is prepared.
    pub(super) fn last(&self) -> FileNumber {
        self.prepared.back().unwrap_or(&self.active).number()
    }

    /// Adds the file that the maintenance thread has prepared.
    pub fn supply(&mut self, prepared: Appender<File>) {
        self.requested = None;
        self.prepared.push_back(prepared);
    }

    /// Records that the requested file could not be prepared, so that `request` returns its number again.
    pub fn refuse(&mut self) {
        self.requested = None;
    }

    /// Makes the next prepared file the active one and returns its number, or `None` if no file is ready. The previous
    /// file then waits for its seal.
    pub fn roll(&mut self) -> Option<FileNumber> {
        let next = self.prepared.pop_front()?;
        let old = std::mem::replace(&mut self.active, next);
        self.unsealed.push_back(old);
        Some(self.active.number())
    }

    pub(super) fn awaits_seal(&self) -> bool {
        !self.unsealed.is_empty()
    }

    /// Builds the seal of the oldest unsealed file if the stamp's watermark covers that file's last commit. Returns the
    /// file's number, the open file, and the frame that the caller must write to it.
    pub fn seal(&mut self, stamp: Stamp) -> Option<(FileNumber, Arc<File>, Frame)> {
        let due = self.unsealed.front().is_some_and(|file| file.last_seq() <= stamp.watermark);
        if !due {
            return None;
        }
        let mut file = self.unsealed.pop_front()?;
        let frame = file.seal(stamp);
        Some((file.number(), Arc::clone(file.slot(0)), frame))
    }
}
