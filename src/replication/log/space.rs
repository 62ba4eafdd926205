//! How much disk space the Raft log takes, and how it stays writable on a full disk (`docs/adr/0062`).

use std::io;
use std::path::PathBuf;

use super::{FILE_BYTES, FILES, Place, RaftLog};
use crate::io::{AlignedBuf, Fs, FsFile, OpenMode, remove_if_there};
use crate::types::FileNumber;

/// Maximum number of files that are kept for absent members. Each start adds one.
const FILES_MAX: usize = 4096;

/// Limits of what is kept beyond `retained_bytes` for members that are catching up: open files, and the memory of the
/// entries' positions.
const HELD_FILES_MAX: usize = 512;
const HELD_MEMORY_BYTES: u64 = 128 << 20;

/// Maximum size of the file that is deleted when a write finds the disk full.
const BALLAST_BYTES: u64 = 4 << 20;

/// What the log knows about its disk, and who needs its entries.
#[derive(Debug)]
pub(super) struct Budget {
    /// The last measurement, less what was written since.
    pub(super) free_bytes: u64,
    /// Entries that were accepted and are not written yet.
    promised_bytes: u64,
    /// Below this much free space, the data directory needs it more than an absent member does.
    ample_bytes: u64,
    /// Entries up to here are committed and durable in the data directory.
    purgeable: u64,
    /// Every reachable member has the entries up to here.
    replicated: u64,
    /// The last round of erasure, and the last file that can hold what it erases.
    erasing: (u64, FileNumber),
}

impl Default for Budget {
    fn default() -> Budget {
        Budget {
            free_bytes: u64::MAX,
            promised_bytes: 0,
            ample_bytes: 0,
            purgeable: 0,
            replicated: u64::MAX,
            erasing: Default::default(),
        }
    }
}

impl<F: Fs> Place<F> {
    fn ballast(&self) -> PathBuf {
        self.layout.raft_dir().join("reserve")
    }

    /// Runs a write. If the disk is full, it frees the ballast and repeats the whole write.
    pub(super) fn write<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match write() {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                self.free_ballast()?;
                write()
            }
            written => written,
        }
    }

    fn free_ballast(&self) -> io::Result<()> {
        [self.ballast(), self.spare()].iter().try_for_each(|path| remove_if_there(&self.fs, path))?;
        self.fs.sync_dir(&self.layout.raft_dir())
    }

    fn tend_ballast(&self, bytes: u64, free_bytes: u64) -> io::Result<()> {
        match self.fs.links(&self.ballast()) {
            Ok(_) if free_bytes < bytes => self.free_ballast(),
            Err(_) if bytes > 0 && free_bytes >= 4 * bytes => {
                let file = self.fs.open(&self.ballast(), OpenMode::Create)?;
                if !file.allocate_zeroed(bytes)? {
                    file.write_at(0, &AlignedBuf::zeroed(bytes as usize))?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl<F: Fs> RaftLog<F> {
    pub(in crate::replication) fn free_bytes(&self) -> u64 {
        self.budget.free_bytes
    }

    /// A commit takes at most half a segment.
    fn ballast_bytes(&self) -> u64 {
        self.entries.base().geometry.map_or(0, |geometry| BALLAST_BYTES.min(2 * geometry.segment_bytes))
    }

    /// Whether the remaining space must be left to commits that free some.
    pub(in crate::replication) fn is_low_on_space(&self) -> bool {
        self.budget.free_bytes < self.place.file_bytes().max(self.ballast_bytes())
    }

    /// Reserves space for entries of this size in the next batch. Some always remains for votes.
    pub(in crate::replication) fn promise(&mut self, bytes: u64) -> bool {
        // The engine may have prepared a file since the last measurement. A failure shows at the next write.
        if self.is_short() && self.budget.promised_bytes == 0 {
            let _ = self.measure();
        }
        let promised = self.budget.promised_bytes + bytes;
        let fits = 2 * promised + self.ballast_bytes() / 4 <= self.budget.free_bytes;
        if fits {
            self.budget.promised_bytes = promised;
        }
        fits
    }

    /// Allows the removal of entries up to `applied`. Those after `replicated` stay while the disk has space.
    pub(in crate::replication) fn set_purgeable(&mut self, applied: u64, replicated: u64) {
        (self.budget.purgeable, self.budget.replicated) = (applied, replicated);
        self.budget.promised_bytes = 0;
    }

    /// Measures the disk, and removes files now if waiting for the next one would waste space.
    pub(in crate::replication) fn review_space(&mut self, ample_bytes: u64) -> io::Result<()> {
        self.budget.ample_bytes = ample_bytes;
        self.measure()?;
        if let Err(error) = self.place.tend_ballast(self.ballast_bytes(), self.budget.free_bytes) {
            tracing::debug!("cannot reserve space for the Raft log: {error}");
        }
        let obsolete: u64 = self.files.iter().take(self.obsolete().0).map(|file| file.end).sum();
        let worthwhile = if self.is_short() { self.file_limit() / 2 } else { 3 * self.place.file_bytes() };
        if obsolete >= worthwhile { self.roll() } else { Ok(()) }
    }

    /// Replaces all files for a round of erasure, and returns whether they are gone. A reused file has old entries after
    /// its new ones, so nothing is reused until then. Entries are not kept for absent members, which get a snapshot.
    pub(in crate::replication) fn erase(&mut self, round: u64) -> io::Result<bool> {
        if self.budget.erasing.0 != round {
            self.budget.erasing = (round, self.files.back().map_or(FileNumber(0), |file| file.number));
            remove_if_there(&self.place.fs, &self.place.spare())?;
            self.roll()?;
        } else if self.is_erasing() && self.obsolete().0 > 0 {
            self.roll()?;
        }
        Ok(!self.is_erasing())
    }

    fn is_erasing(&self) -> bool {
        self.files.front().is_some_and(|file| file.number <= self.budget.erasing.1)
    }

    pub(super) fn measure(&mut self) -> io::Result<()> {
        self.budget.free_bytes = self.place.fs.free_bytes(self.place.layout.root())?;
        Ok(())
    }

    pub(super) fn is_short(&self) -> bool {
        self.budget.free_bytes < self.budget.ample_bytes
    }

    /// Whether an obsolete file of this size should be kept for reuse.
    pub(super) fn recycles(&self, bytes: u64) -> bool {
        !self.is_short() && !self.is_erasing() && bytes <= 4 * self.place.file_bytes()
    }

    /// The size at which a file ends. Files grow with the log, and shrink with the free space.
    pub(super) fn file_limit(&self) -> u64 {
        let usual = self.place.file_bytes() << (self.files.len() as u64 / (2 * FILES)).min(10);
        usual.min(self.budget.free_bytes / 4).clamp(FILE_BYTES.0, FILE_BYTES.1)
    }

    /// The number of files that can be removed, and the last index in them.
    pub(super) fn obsolete(&self) -> (usize, u64) {
        let Budget { mut free_bytes, ample_bytes, purgeable, replicated, .. } = self.budget;
        let retained_bytes = self.place.retained_bytes;
        let held_entries =
            crate::memory::buffer_bytes(HELD_MEMORY_BYTES) / size_of::<super::entries::Slot>() as u64;
        let (mut obsolete, mut index) = (0, self.entries.base().index);
        let limit = purgeable.min(self.hard.commit).max(index);
        let mut bytes: u64 = self.files.iter().map(|file| file.file_bytes).sum();
        for file in &self.files {
            let (last, files) = (self.entries.last_in(file.number), self.files.len() - obsolete);
            bytes -= file.file_bytes;
            let is_retained = bytes < retained_bytes
                && free_bytes >= ample_bytes
                && files <= FILES_MAX
                && file.number > self.budget.erasing.1;
            // At most half of the space that the data directory can spare.
            let held_bytes =
                free_bytes.saturating_sub(ample_bytes).max(self.place.file_bytes().min(free_bytes / 2));
            let is_held = last > replicated
                && bytes < held_bytes
                && files <= HELD_FILES_MAX
                && self.entries.last_index() - last < held_entries;
            if last > limit || (last > index && (is_retained || is_held)) {
                break;
            }
            (obsolete, index, free_bytes) = (obsolete + 1, last, free_bytes.saturating_add(file.file_bytes));
        }
        (obsolete, index)
    }
}
