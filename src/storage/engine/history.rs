//! The recovery window: files that the log no longer needs stay in `history/` for a configured period.
//!
//! The daemon never reads them; `combctl restore` does. A file is named `<time of retirement>-<original name>`.
//!
//! Invariants:
//! - Files are deleted in the order of their retirement. A checkpoint is retired before the cursor files and segments
//!   that it needs, so any checkpoint that is still present can be restored.
//! - History never keeps the log from growing: when space is short, the oldest files are deleted early.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::format::file_header::FileKind;
use crate::io::{Clock, Fs, remove_if_there};
use crate::log::files::Layout;
use crate::types::WallTime;

/// How often an idle daemon looks for expired files.
pub(super) const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of files that one call of `expire` deletes, so that other maintenance does not wait long.
const EXPIRY_BATCH: usize = 16;

/// A file in the history directory.
#[derive(Clone, Debug)]
pub struct Retired {
    /// The time at which the file was moved into the history.
    pub time: WallTime,
    /// The file's path in the history directory.
    pub path: PathBuf,
    /// The path that the file had while the log used it.
    pub original: PathBuf,
}

/// The history directory. It exists only if a recovery window was ever configured.
#[must_use]
pub fn directory(layout: &Layout) -> PathBuf {
    layout.root().join("history")
}

/// Lists the retired files, oldest first. Files with other names are ignored.
///
/// # Errors
/// The directory exists and cannot be read.
pub fn list<F: Fs>(fs: &F, layout: &Layout) -> io::Result<Vec<Retired>> {
    let directory = directory(layout);
    let parse = |name: &str| {
        let (time, original) = name.split_once('-')?;
        let kind = match original.split_once('.')?.1 {
            "seg" | "idx" => FileKind::Segment,
            "wal" => FileKind::Cursor,
            "ckpt" | "tab" | "copy" => FileKind::Checkpoint,
            _ => return None,
        };
        let (path, original) = (directory.join(name), layout.dir(kind).join(original));
        Some(Retired { time: WallTime(time.parse().ok()?), path, original })
    };
    match fs.list(&directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => Ok(entries?.iter().filter_map(|entry| parse(&entry.name)).collect()),
    }
}

/// The retired files of a running daemon. The default keeps none.
#[derive(Debug, Default)]
pub(crate) struct History {
    directory: PathBuf,
    window_us: u64,
    clock: Clock,
    /// The files, oldest first, each with its expiry time on the boot clock, which changes of the wall clock do not
    /// affect.
    files: VecDeque<(Retired, u64)>,
}

impl History {
    pub(crate) fn open<F: Fs>(
        fs: &F,
        layout: &Layout,
        window_seconds: u64,
        clock: Clock,
    ) -> io::Result<History> {
        let window_us = window_seconds.saturating_mul(1_000_000);
        let with_expiry = |file: Retired| {
            let left_us = window_us.saturating_sub(clock.wall_us().saturating_sub(file.time.0));
            (file, clock.boot_us().saturating_add(left_us))
        };
        let files = list(fs, layout)?.into_iter().map(with_expiry).collect();
        Ok(History { directory: directory(layout), window_us, clock, files })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns the wall-clock time at which the newest file expires, or 0 if there are no files.
    pub(super) fn end_us(&self) -> u64 {
        self.files.back().map_or(0, |(file, _)| file.time.0.saturating_add(self.window_us))
    }

    /// Moves a file into the history. If it returns `false`, the caller deletes or reuses the file.
    pub(super) fn keep<F: Fs>(&mut self, fs: &F, original: &Path) -> bool {
        if self.window_us > 0 {
            match self.retire(fs, original) {
                Ok(()) => return true,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return false,
                Err(error) => {
                    tracing::error!(
                        "cannot keep a file for the recovery window, so earlier restore points are lost: \
                         {error}; check the disk and make a backup"
                    )
                }
            }
        }
        // This file is not kept, and older restore points depend on it, so delete the rest of the history too.
        while self.delete_oldest(fs) {}
        false
    }

    /// Moves a file into the history, or deletes it if no history is kept.
    pub(super) fn discard<F: Fs>(&mut self, fs: &F, path: &Path) -> io::Result<()> {
        if self.keep(fs, path) { Ok(()) } else { remove_if_there(fs, path) }
    }

    fn retire<F: Fs>(&mut self, fs: &F, original: &Path) -> io::Result<()> {
        // Names keep their order even if the wall clock is set back.
        let time = WallTime(
            self.clock.wall_us().max(self.files.back().map_or(0, |(last, _)| last.time.0.saturating_add(1))),
        );
        let name = original.file_name().unwrap_or_default().to_string_lossy();
        let path = self.directory.join(format!("{:020}-{name}", time.0));
        fs.create_dir(&self.directory)?;
        if let Some(root) = self.directory.parent().filter(|_| self.files.is_empty()) {
            fs.sync_dir(root)?;
        }
        fs.rename(original, &path)?;
        let expires_us = self.clock.boot_us().saturating_add(self.window_us);
        self.files.push_back((Retired { time, path, original: original.to_owned() }, expires_us));
        fs.sync_dir(&self.directory)
    }

    /// Deletes a batch of files that are older than the window.
    pub(super) fn expire<F: Fs>(&mut self, fs: &F) {
        let is_expired = |(_, expires_us): &&(Retired, u64)| *expires_us <= self.clock.boot_us();
        for _ in 0..self.files.iter().take(EXPIRY_BATCH).take_while(is_expired).count() {
            self.delete_oldest(fs);
        }
    }

    /// Deletes the oldest files until this many bytes are free or the history is empty.
    pub(super) fn make_space<F: Fs>(&mut self, fs: &F, bytes: u64) {
        let before = self.files.len();
        while !self.is_empty() && fs.free_bytes(&self.directory).is_ok_and(|free| free < bytes) {
            self.delete_oldest(fs);
        }
        if self.files.len() < before {
            tracing::warn!(
                deleted_files = before - self.files.len(),
                "the recovery window was shortened to free disk space; add space or lower log.recovery_window_seconds"
            );
        }
    }

    /// Deletes the oldest file. Returns `false` if the history is empty.
    fn delete_oldest<F: Fs>(&mut self, fs: &F) -> bool {
        let Some((file, _)) = self.files.pop_front() else { return false };
        // Some file systems report the space as free only after the sync.
        if let Err(error) = remove_if_there(fs, &file.path).and_then(|()| fs.sync_dir(&self.directory)) {
            tracing::error!("cannot delete a history file; the next start tries again: {error}");
        }
        true
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::io::{OpenMode, OsFs};
    use crate::types::Seq;

    #[test]
    fn files_are_kept_in_order_until_the_window_ends_or_space_is_needed() {
        let data = tempfile::tempdir().unwrap();
        let (fs, layout) = (OsFs::buffered(), Layout::new(data.path()));
        layout.create(&fs).unwrap();
        let (clock, hands) = Clock::manual(0, 100_000_000);
        let open = |seconds| History::open(&fs, &layout, seconds, clock.clone()).unwrap();
        let discard = |history: &mut History, seq| {
            let path = layout.checkpoint(Seq(seq));
            fs.open(&path, OpenMode::Create).unwrap();
            history.discard(&fs, &path).unwrap();
            assert!(!path.exists());
        };
        let assert_kept = |seqs: &[u64]| {
            let kept: Vec<PathBuf> =
                list(&fs, &layout).unwrap().into_iter().map(|file| file.original).collect();
            assert_eq!(kept, seqs.iter().map(|seq| layout.checkpoint(Seq(*seq))).collect::<Vec<_>>());
        };
        for (seq, wall_seconds) in [(1, 100), (2, 105), (3, 50)] {
            hands.set_wall_us(wall_seconds * 1_000_000);
            discard(&mut open(10), seq);
        }
        assert_kept(&[1, 2, 3]);
        let mut running = open(10);
        hands.set_wall_us(112_000_000);
        running.expire(&fs);
        assert_kept(&[1, 2, 3]);
        open(10).expire(&fs);
        open(10).make_space(&fs, 1);
        assert_kept(&[2, 3]);
        open(10).make_space(&fs, u64::MAX);
        assert_kept(&[]);
        discard(&mut open(10), 4);
        discard(&mut open(0), 5);
        assert_kept(&[]);
    }
}
