//! Frees the blocks of deleted files in small steps, because freeing many at once stalls every fsync (`docs/adr/0084`).
//!
//! Invariant: a file is truncated only when it has no name, not even after a power loss, and no process has it open or
//! mapped. In every other case, and after any error, it is just closed, which is an ordinary deletion.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::filesystem::FileSystem;
use crate::sync::Mutex;

const STEP_BYTES: u64 = 2 << 20;
/// Maximum number of deleted files that wait to be freed. Each uses a file descriptor.
const FILES_MAX: usize = 64;
/// A file is freed gradually only if the disk's free space is at least this many times the bytes waiting to be freed.
const FREE_FACTOR: u64 = 8;
/// Delay before the first truncation, so that a concurrent `open` that still found the file's name has returned.
const DELAY: Duration = Duration::from_millis(500);
/// Maximum time to wait for readers to close the file. After that, the kernel frees it when the last reader closes it.
const READERS_TIMEOUT: Duration = Duration::from_secs(3);
/// From `asm-generic/fcntl.h`; `libc` does not name it on every target.
const F_SETSIG: libc::c_int = 10;

#[derive(Debug)]
struct Deleted {
    file: File,
    directory: PathBuf,
    device: u64,
    since: Instant,
}

/// The deleted files that still have blocks. A thread works on the first one, and ends when none is left.
#[derive(Clone, Debug, Default)]
pub(super) struct Reclaimer(Arc<Mutex<VecDeque<Arc<Deleted>>>>);

impl Reclaimer {
    /// Calls `unlink`, which removes or replaces the file at `path`. A large file is kept open, and its blocks are
    /// freed gradually.
    pub(super) fn delete(&self, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let held = self.hold(path);
        unlink()?;
        let Some(deleted) = held else { return Ok(()) };
        let (mut files, worker) = (self.0.lock(), self.clone());
        if !files.is_empty() || super::spawn("comb-reclaim", move || worker.run()).is_ok() {
            files.push_back(Arc::new(deleted));
        }
        Ok(())
    }

    /// The bytes that are about to become free on the file system of `path`.
    pub(super) fn pending_bytes(&self, path: &Path) -> u64 {
        let files = self.0.lock();
        let device = files.front().and_then(|_| path.metadata().ok()).map(|meta| meta.dev());
        let here = files.iter().filter(|deleted| Some(deleted.device) == device);
        here.filter_map(|deleted| deleted.file.metadata().ok()).map(|meta| meta.blocks() * 512).sum()
    }

    /// Opens the file if it is large enough to be freed gradually and its space is not urgently needed.
    fn hold(&self, path: &Path) -> Option<Deleted> {
        let meta = path.symlink_metadata().ok()?;
        if !meta.is_file()
            || meta.len() <= STEP_BYTES
            || meta.nlink() != 1
            || self.0.lock().len() >= FILES_MAX
        {
            return None;
        }
        let stat = rustix::fs::statfs(path).ok()?;
        let free = stat.f_bavail.saturating_mul(u64::try_from(stat.f_frsize).ok()?);
        // On stacked and network file systems, a file lease (`F_SETLEASE`) does not detect every reader.
        if FileSystem::of(&stat) != FileSystem::InPlace
            || self.pending_bytes(path) + meta.len() > free / FREE_FACTOR
        {
            return None;
        }
        let file =
            File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
        Some(Deleted {
            file,
            directory: path.parent()?.to_owned(),
            device: meta.dev(),
            since: Instant::now(),
        })
    }

    fn run(&self) {
        let mut next = self.0.lock().front().cloned();
        while let Some(deleted) = next {
            std::thread::sleep(DELAY.saturating_sub(deleted.since.elapsed()));
            while deleted.since.elapsed() < READERS_TIMEOUT && deleted.check_unused().is_err() {
                std::thread::sleep(DELAY);
            }
            // Sleep as long as each truncation took, so that commits get the disk for at least half of the time.
            if let Err(error) = deleted.shrink(std::thread::sleep) {
                tracing::debug!(directory = ?deleted.directory, "a deleted file is freed in one step: {error}");
            }
            let mut files = self.0.lock();
            files.pop_front();
            next = files.front().cloned();
        }
    }
}

impl Deleted {
    /// Truncates the file step by step. After each step, it calls `pause` with the time that the step took.
    fn shrink(&self, mut pause: impl FnMut(Duration)) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()?;
        let meta = self.file.metadata()?;
        if meta.nlink() != 0 {
            return Err(io::Error::other("it has another name"));
        }
        for step in (0..meta.len().div_ceil(STEP_BYTES)).rev() {
            self.check_unused()?;
            let began = Instant::now();
            self.file.set_len(step * STEP_BYTES)?;
            pause(began.elapsed().max(Duration::from_millis(2)));
        }
        Ok(())
    }

    /// Fails if any process has the file open or mapped. The kernel grants a write lease only to a file's sole open
    /// description.
    fn check_unused(&self) -> io::Result<()> {
        // Opening the file through /proc during the lease sends this process a signal. Use SIGURG, which is ignored,
        // because the default, SIGIO, is fatal.
        let calls =
            [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK), (libc::F_SETLEASE, libc::F_UNLCK)];
        for (command, argument) in calls {
            // SAFETY: the descriptor is open, and these commands take an integer. rustix does not offer them.
            if unsafe { libc::fcntl(self.file.as_raw_fd(), command, argument) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::Read as _;

    use super::*;

    const BYTES: usize = 5 << 20;

    fn large_file() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("large");
        std::fs::write(&path, vec![7; BYTES]).unwrap();
        (dir, path)
    }

    fn delete(path: &Path) -> Deleted {
        let file = File::options().write(true).open(path).unwrap();
        std::fs::remove_file(path).unwrap();
        let (directory, device) = (path.parent().unwrap().to_owned(), file.metadata().unwrap().dev());
        Deleted { file, directory, device, since: Instant::now() }
    }

    fn finish(reclaimer: &Reclaimer) {
        while !reclaimer.0.lock().is_empty() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn a_file_shrinks_in_steps_once_its_reader_has_closed_it() {
        let (_dir, path) = large_file();
        let (reader, deleted, mut sizes) = (File::open(&path).unwrap(), delete(&path), Vec::new());
        assert_eq!(deleted.shrink(drop).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(reader);
        // A child process of another test can hold a copy of the reader until its exec.
        while let Err(error) = deleted.shrink(|_| sizes.push(deleted.file.metadata().unwrap().len())) {
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        }
        assert_eq!(sizes, [4 << 20, 2 << 20, 0]);
    }

    #[test]
    fn a_hard_link_keeps_the_contents() {
        let (dir, path) = large_file();
        std::fs::hard_link(&path, dir.path().join("backup")).unwrap();
        delete(&path).shrink(drop).unwrap_err();
        assert!(std::fs::read(dir.path().join("backup")).unwrap() == vec![7; BYTES]);
    }

    #[test]
    fn readers_mappings_and_targets_of_symbolic_links_keep_the_contents() {
        let [(dir, read), (_second, mapped), (_third, target)] = [(); 3].map(|()| large_file());
        let (mut reader, link) = (File::open(&read).unwrap(), dir.path().join("link"));
        // SAFETY: nothing writes to the file, and the test is that nothing truncates it.
        let map = unsafe { memmap2::Mmap::map(&File::open(&mapped).unwrap()) }.unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let reclaimer = Reclaimer::default();
        for path in [read, mapped, link] {
            reclaimer.delete(&path, || std::fs::remove_file(&path)).unwrap();
        }
        reclaimer.delete(&target, || Err(io::ErrorKind::PermissionDenied.into())).unwrap_err();
        finish(&reclaimer);
        let mut contents = Vec::new();
        reader.read_to_end(&mut contents).unwrap();
        for contents in [contents, map.to_vec(), std::fs::read(target).unwrap()] {
            assert!(contents == vec![7; BYTES]);
        }
    }

    #[test]
    fn waiting_files_count_as_free_space_and_are_limited() {
        let ((dir, path), (_other, next)) = (large_file(), large_file());
        let (reclaimer, deleted) = (Reclaimer::default(), Arc::new(delete(&path)));
        reclaimer.0.lock().push_back(Arc::clone(&deleted));
        assert!(reclaimer.pending_bytes(dir.path()) >= BYTES as u64);
        assert_eq!(reclaimer.pending_bytes(Path::new("/proc")), 0);
        reclaimer.0.lock().resize(FILES_MAX, deleted);
        reclaimer.delete(&next, || std::fs::remove_file(&next)).unwrap();
        assert_eq!((reclaimer.0.lock().len(), next.exists()), (FILES_MAX, false));
    }

    #[test]
    fn space_that_the_disk_may_need_is_freed_at_once() {
        let (dir, path) = large_file();
        let stat = rustix::fs::statvfs(dir.path()).unwrap();
        File::create(&path).unwrap().set_len(stat.f_bavail * stat.f_frsize / 2).unwrap();
        assert!(Reclaimer::default().hold(&path).is_none());
    }
}
