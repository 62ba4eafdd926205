//! A simulated disk that is seeded, lives in memory and needs no threads.
//!
//! The fault model lists what can happen, and what the storage code must guarantee in each case:
//! - **Unsynced writes.** At a power failure, each unsynced block is independently lost, kept or torn. A torn block
//!   keeps a prefix of any length. If only the process dies, every completed write survives. Recovery must find the end
//!   of the log, and no confirmed change may be missing.
//! - **Writes in flight** complete in any order and after any delay. A crash during a write leaves some of its blocks.
//! - **Short writes and interruptions.** A write is partial, or returns EINTR or EAGAIN, and its linked sync is
//!   cancelled. The state machine of the real backends (`progress`) must finish the write before it counts as durable.
//! - **File names.** Creating, renaming and removing a file is durable only after `sync_dir`. At a power failure, each
//!   unsynced name has its old or its new state. Recovery must handle both.
//! - **Errors.** Reads, writes and syncs can fail, and a failed write may be partly applied. A failed sync marks its
//!   blocks as clean: the current process can still read them, later syncs succeed without writing them, and the next
//!   process sees only what reached the disk. Storage must stop at the first failure and confirm nothing afterwards.
//! - **A full disk.** The disk has a fixed size, and overwriting a block needs no new space. Pushes must be rejected,
//!   all other requests must continue, and a restart must need no free space.
//! - **Stale content.** Unwritten blocks of a new file, and blocks lost in a power failure, can contain data of an
//!   older file. Frames from another file, or from an earlier use of this one, must not be accepted as valid.
//! - **Misdirected writes and bit rot.** `Damage` corrupts durable bytes. Unless the corruption is harmless, it must
//!   cause an error or be isolated and reported; it must never go unnoticed.
//! - **Crashes** can occur at any operation, even during recovery. That operation and all later ones fail.
//!
//! The same seed and the same calls always give the same bytes, because the simulation uses no real files or clocks.
//! After a crash, every handle of the earlier process returns errors.

mod chance;
mod content;
mod machine;
mod ring;
#[cfg(test)]
mod tests;

pub use chance::Chance;
pub use machine::{Crash, Damage, Faults, Seen};
pub use ring::SimRing;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use content::Inode;
use machine::Machine;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{AlignedBuf, Entry, Fs, FsFile, ManualClock, OpenMode, ReadAt};
use crate::sync::Mutex;

fn error(kind: io::ErrorKind, path: &Path) -> io::Error {
    io::Error::new(kind, path.display().to_string())
}

/// A simulated disk, whose contents outlast the processes that use it.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<Machine>>);

impl SimDisk {
    /// An empty disk.
    #[must_use]
    pub fn new(seed: u64, faults: Faults) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(Machine::new(seed, faults))))
    }

    /// Returns the file system for the current process.
    #[must_use]
    pub fn fs(&self) -> SimFs {
        SimFs { process: self.0.lock().process, machine: Arc::clone(&self.0) }
    }

    /// Returns a ring for the current process. Waiting on it advances `clock`.
    ///
    /// # Panics
    /// If no file descriptor is available for its waker.
    #[must_use]
    pub fn ring(&self, clock: ManualClock) -> SimRing {
        let process = self.0.lock().process;
        SimRing::new(Arc::clone(&self.0), process, clock).expect("a descriptor for the waker")
    }

    /// Returns the state of the disk's pseudorandom generator, which determines all further faults.
    #[must_use]
    pub fn chance(&self) -> Chance {
        self.0.lock().chance.clone()
    }

    /// Restores a state of the generator that `chance` has returned.
    pub fn set_chance(&self, chance: Chance) {
        self.0.lock().chance = chance;
    }

    /// Sets the fault rates for all further operations.
    pub fn set_faults(&self, faults: Faults) {
        self.0.lock().faults = faults;
    }

    /// Makes the machine crash after this many more operations. `u64::MAX` means never.
    pub fn crash_after(&self, operations: u64) {
        let mut machine = self.0.lock();
        machine.dies_at = machine.operations.checked_add(operations);
    }

    /// Whether the machine has crashed.
    #[must_use]
    pub fn crashed(&self) -> bool {
        self.0.lock().crashed
    }

    /// Crashes the machine now, so that all further operations fail.
    pub fn crash(&self) {
        self.0.lock().crashed = true;
    }

    /// Applies the effects of a crash to the data that was not durable, and lets a new process use the disk.
    pub fn settle(&self, how: Crash) {
        self.0.lock().settle(how);
    }

    /// Corrupts a durable block of a file. Returns whether there was a suitable block.
    pub fn damage(&self, path: &Path, damage: Damage) -> bool {
        self.0.lock().damage(path, damage)
    }

    /// The disk space that all files occupy, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes()
    }

    /// The number of operations so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// The counts of the faults that were injected so far.
    #[must_use]
    pub fn seen(&self) -> Seen {
        self.0.lock().seen
    }

    /// The paths of all files, sorted.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.0.lock().names.keys().cloned().collect()
    }

    /// The contents of a file, including unsynced writes.
    #[must_use]
    pub fn contents(&self, path: &Path) -> Option<Bytes> {
        let machine = self.0.lock();
        let content = machine.names.get(path)?.lock();
        content.read(0, content.bytes())
    }

    /// Checks that a range of a file, and the file's name, would survive a power failure now.
    ///
    /// # Errors
    /// A description of what is not durable.
    pub fn is_durable(&self, path: &Path, position: u64, bytes: u64) -> Result<(), String> {
        self.0.lock().is_durable(path, position, bytes)
    }

    /// Describes each file that was renamed before its contents were durable, or replaced after its removal.
    #[must_use]
    pub fn tracker_violations(&self) -> Vec<String> {
        self.0.lock().violations.clone()
    }

    /// A hash of all file names and contents, including unsynced writes.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let machine = self.0.lock();
        machine.names.iter().fold(0, |sum, (path, inode)| {
            let content = inode.lock();
            let bytes = content.read(0, content.bytes()).unwrap_or_default();
            xxh3_64_with_seed(path.as_os_str().as_encoded_bytes(), sum ^ xxh3_64(&bytes))
        })
    }
}

/// The file system of one process.
#[derive(Clone, Debug)]
pub struct SimFs {
    machine: Arc<Mutex<Machine>>,
    process: u64,
}

impl SimFs {
    fn operate(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let mut machine = self.machine.lock();
        machine.operate(self.process)?;
        Ok(machine)
    }
}

impl Fs for SimFs {
    type File = SimFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let mut machine = self.operate()?;
        let inode = match (mode, machine.names.get(path)) {
            (OpenMode::Create, Some(_)) => return Err(error(io::ErrorKind::AlreadyExists, path)),
            (OpenMode::Create, None) => machine.create(path),
            (_, Some(inode)) => Arc::clone(inode),
            (_, None) => return Err(error(io::ErrorKind::NotFound, path)),
        };
        Ok(SimFile {
            machine: Arc::clone(&self.machine),
            process: self.process,
            path: path.to_owned(),
            inode,
        })
    }

    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        self.operate().map(drop)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let machine = self.operate()?;
        let inside = machine.names.iter().filter(|(path, _)| path.parent() == Some(dir));
        let entries = inside.map(|(path, inode)| Entry {
            name: path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default(),
            bytes: inode.lock().bytes() as u64,
            directory: false,
        });
        Ok(entries.collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate()?.rename(from, to)
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut machine = self.operate()?;
        if machine.names.contains_key(from) && machine.names.remove(to).is_none() {
            machine.violations.push(format!("{} was replaced after its removal", to.display()));
        }
        machine.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut machine = self.operate()?;
        machine.names.remove(path).map(drop).ok_or_else(|| error(io::ErrorKind::NotFound, path))
    }

    fn links(&self, path: &Path) -> io::Result<u64> {
        let machine = self.operate()?;
        if machine.names.contains_key(path) { Ok(1) } else { Err(error(io::ErrorKind::NotFound, path)) }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut machine = self.operate()?;
        machine.fails_sync()?;
        machine.sync_dir(dir);
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        self.operate().map(|machine| machine.free_bytes())
    }
}

/// An open file of one process.
#[derive(Debug)]
pub struct SimFile {
    machine: Arc<Mutex<Machine>>,
    process: u64,
    path: PathBuf,
    inode: Inode,
}

impl ReadAt for SimFile {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let mut machine = self.machine.lock();
        machine.operate(self.process)?;
        machine.fails_read()?;
        self.inode.lock().read(position, bytes).ok_or_else(|| error(io::ErrorKind::UnexpectedEof, &self.path))
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl FsFile for SimFile {
    fn bytes(&self) -> io::Result<u64> {
        self.machine.lock().operate(self.process)?;
        Ok(self.inode.lock().bytes() as u64)
    }

    fn write_at(&self, position: u64, data: &AlignedBuf) -> io::Result<()> {
        self.machine.lock().write(self.process, &self.inode, position, data.as_slice())
    }

    /// Behaves like a write of zeros: it needs space, can fail partway, and can be partly lost until it is synced.
    fn allocate_zeroed(&self, bytes: u64) -> io::Result<bool> {
        self.write_at(0, &AlignedBuf::zeroed(content::index(bytes))).map(|()| true)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.machine.lock().sync(self.process, &self.inode)
    }
}
