//! Ensures that only one process uses a data directory, with an `flock` on the file `LOCK`.
//!
//! The kernel releases the lock when the process ends in any way, so a lock is never stale. Locking an existing file
//! needs no free space. The file is never removed: otherwise one process could lock the removed file while another
//! creates and locks a new one.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};

use super::with_path;

const NAME: &str = "LOCK";

/// The number of attempts to take the lock. One is not enough, because `lock_holder` holds the lock for an instant.
const TRIES: u32 = 10;
const BETWEEN_TRIES: Duration = Duration::from_millis(10);

/// The length to which the process id in the file is padded, so that a shorter id overwrites all of a longer one.
const PID_BYTES: usize = 20;

/// Holds a data directory for this process until it is dropped.
#[derive(Debug)]
pub struct LockGuard {
    file: File,
}

impl Drop for LockGuard {
    /// Unlocks explicitly. Closing the file is not enough, because a child process shares the lock until it calls
    /// `exec`.
    fn drop(&mut self) {
        let _ = flock(&self.file, FlockOperation::Unlock);
    }
}

impl LockGuard {
    /// Takes the lock of `dir`, an existing directory.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock; the text names the directory and that process. Otherwise the
    /// error of the operating system, with the path.
    pub fn acquire(dir: &Path) -> io::Result<LockGuard> {
        let path = dir.join(NAME);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o640)
            .open(&path)
            .map_err(|error| with_path(&error, "opening", &path))?;
        let lock = || retry_on_intr(|| flock(&file, FlockOperation::NonBlockingLockExclusive));
        let mut locked = lock();
        for _ in 1..TRIES {
            if locked != Err(Errno::WOULDBLOCK) {
                break;
            }
            std::thread::sleep(BETWEEN_TRIES);
            locked = lock();
        }
        match locked {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                return Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    format!(
                        "data directory {} is in use by process {}: stop that process or choose another directory",
                        dir.display(),
                        holder(&file)
                    ),
                ));
            }
            Err(errno) => return Err(with_path(&io::Error::from(errno), "locking", &path)),
        }
        // The process id is used only in other processes' error messages, so a full disk must not prevent the start.
        let pid = format!("{:<width$}\n", std::process::id(), width = PID_BYTES - 1);
        if let Err(error) = file.write_all_at(pid.as_bytes(), 0) {
            tracing::warn!(path = %path.display(), %error, "cannot write the process id to the lock file");
        }
        Ok(LockGuard { file })
    }
}

/// Returns the id of the process that has locked `dir`, if there is one. It creates no file and keeps no lock.
///
/// # Errors
/// The lock file cannot be opened or tested. The text includes the path.
pub fn lock_holder(dir: &Path) -> io::Result<Option<String>> {
    let path = dir.join(NAME);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(with_path(&error, "opening", &path)),
    };
    match retry_on_intr(|| flock(&file, FlockOperation::NonBlockingLockShared)) {
        Ok(()) => Ok(None), // Closing the file releases the lock.
        Err(Errno::WOULDBLOCK) => Ok(Some(holder(&file))),
        Err(errno) => Err(with_path(&io::Error::from(errno), "checking the lock of", &path)),
    }
}

/// The process id in the file.
fn holder(file: &File) -> String {
    let mut text = [0u8; PID_BYTES];
    let read = file.read_at(&mut text, 0).unwrap_or(0);
    let text = String::from_utf8_lossy(text.get(..read).unwrap_or_default());
    match text.trim().parse::<u32>() {
        Ok(pid) => pid.to_string(),
        Err(_) => "(unknown)".to_owned(),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn an_inherited_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let guard = LockGuard::acquire(dir.path()).unwrap();
        let _inherited = guard.file.try_clone().unwrap();
        drop(guard);
        assert_eq!(lock_holder(dir.path()).unwrap(), None);
    }

    #[test]
    fn a_second_holder_is_told_who_and_where() {
        let dir = tempfile::tempdir().unwrap();
        let guard = LockGuard::acquire(dir.path()).unwrap();
        let error = LockGuard::acquire(dir.path()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let text = error.to_string();
        assert!(text.contains(&std::process::id().to_string()), "{text}");
        assert!(text.contains(&dir.path().display().to_string()), "{text}");
        drop(guard);
        LockGuard::acquire(dir.path()).unwrap();
    }

    #[test]
    fn who_only_asks_is_in_nobodys_way() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(lock_holder(dir.path()).unwrap(), None);
        assert!(!dir.path().join(NAME).exists());
        let guard = LockGuard::acquire(dir.path()).unwrap();
        assert_eq!(lock_holder(dir.path()).unwrap(), Some(std::process::id().to_string()));
        drop(guard);
        assert_eq!(lock_holder(dir.path()).unwrap(), None);
    }

    #[test]
    fn a_start_outlasts_whoever_only_asks() {
        let dir = tempfile::tempdir().unwrap();
        drop(LockGuard::acquire(dir.path()).unwrap());
        let asked = File::open(dir.path().join(NAME)).unwrap();
        flock(&asked, FlockOperation::NonBlockingLockShared).unwrap();
        let asking = std::thread::spawn(move || {
            std::thread::sleep(BETWEEN_TRIES / 2);
            drop(asked);
        });
        LockGuard::acquire(dir.path()).unwrap();
        asking.join().unwrap();
    }

    #[test]
    fn what_a_killed_process_left_is_no_obstacle() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(NAME), "4294967295 and more than twenty bytes").unwrap();
        let _guard = LockGuard::acquire(dir.path()).unwrap();
        let text = LockGuard::acquire(dir.path()).unwrap_err().to_string();
        assert!(text.contains(&format!("process {}:", std::process::id())), "{text}");
    }
}
