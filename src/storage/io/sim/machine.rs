//! The state of a simulated machine: its file names, its disk space and its injected faults.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

use super::chance::Chance;
use super::content::{Content, Inode};
use super::error;
use crate::io::BLOCK_BYTES;

/// The rates of injected faults. A value of n means one in n operations, and 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The rate of failed reads.
    pub read_one_in: u64,
    /// The rate of failed writes.
    pub write_one_in: u64,
    /// The rate of failed syncs of files and directories.
    pub sync_one_in: u64,
    /// The rate of short or interrupted writes.
    pub short_one_in: u64,
    /// The rate of new files whose unwritten blocks contain data of an older file.
    pub stale_one_in: u64,
    /// The size of the disk in bytes; 0 means unlimited.
    pub capacity_bytes: u64,
}

impl Faults {
    /// No operation fails, and every write is complete.
    #[must_use]
    pub fn none() -> Faults {
        Faults::default()
    }

    /// Only the behaviour of a healthy disk: short writes, interruptions and stale blocks, but no errors.
    #[must_use]
    pub fn crashes_only() -> Faults {
        Faults { short_one_in: 20, stale_one_in: 3, ..Faults::default() }
    }

    /// Like `crashes_only`, and reads, writes and syncs also fail occasionally.
    #[must_use]
    pub fn storms() -> Faults {
        Faults { read_one_in: 300, write_one_in: 200, sync_one_in: 200, ..Faults::crashes_only() }
    }
}

/// The kind of a simulated crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// A power failure. Each unsynced block is lost, kept or torn.
    Power,
    /// The process is killed. Completed writes survive, even if they were not synced.
    Kill,
}

/// A kind of corruption of durable data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// One bit of a random block is flipped.
    FlipBit,
    /// A random block is overwritten with zeros.
    ZeroBlock,
    /// A random block is overwritten with another block of the file, as by a misdirected write.
    Misdirect,
}

/// Counts how often each fault has been injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is the fault of that name in the fault model")]
pub struct Seen {
    pub lost_blocks: u64,
    pub kept_blocks: u64,
    pub torn_blocks: u64,
    pub lost_names: u64,
    pub kept_names: u64,
    pub failed_reads: u64,
    pub failed_writes: u64,
    pub failed_syncs: u64,
    pub short_writes: u64,
    pub interrupted_writes: u64,
    pub no_space: u64,
    pub stale_files: u64,
    pub flipped_bits: u64,
    pub zeroed_blocks: u64,
    pub misdirected_writes: u64,
    pub reordered: u64,
    pub partial_in_flight: u64,
    pub crashes: u64,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) chance: Chance,
    pub(super) faults: Faults,
    /// The file names that the running process sees.
    pub(super) names: BTreeMap<PathBuf, Inode>,
    /// The file names as of the last sync of their directory. A power failure may revert to them.
    durable: BTreeMap<PathBuf, Inode>,
    /// The number of the current process. It increases after each crash.
    pub(super) process: u64,
    pub(super) operations: u64,
    pub(super) dies_at: Option<u64>,
    pub(super) crashed: bool,
    pub(super) seen: Seen,
    pub(super) violations: Vec<String>,
    /// A block of an older file, which new files may show as stale data.
    leftover: Option<Arc<[u8]>>,
}

fn injected(what: &str) -> io::Error {
    io::Error::other(format!("{what} failed (simulated)"))
}

impl Machine {
    pub(super) fn new(seed: u64, faults: Faults) -> Machine {
        Machine {
            chance: Chance::new(seed, 3),
            faults,
            names: BTreeMap::new(),
            durable: BTreeMap::new(),
            process: 0,
            operations: 0,
            dies_at: None,
            crashed: false,
            seen: Seen::default(),
            violations: Vec::new(),
            leftover: None,
        }
    }

    fn is_alive(&self, process: u64) -> bool {
        !self.crashed && process == self.process
    }

    /// Counts an operation, and fails it if the machine has crashed or `process` is not the current process.
    pub(super) fn operate(&mut self, process: u64) -> io::Result<()> {
        self.operations += 1;
        if !self.crashed && self.dies_at.is_some_and(|at| self.operations > at) {
            self.crashed = true;
            self.seen.crashes += 1;
        }
        if self.is_alive(process) { Ok(()) } else { Err(io::Error::other("the machine stopped (simulated)")) }
    }

    pub(super) fn fails_read(&mut self) -> io::Result<()> {
        if self.chance.one_in(self.faults.read_one_in) {
            self.seen.failed_reads += 1;
            return Err(injected("a read"));
        }
        Ok(())
    }

    pub(super) fn fails_sync(&mut self) -> io::Result<()> {
        if self.chance.one_in(self.faults.sync_one_in) {
            self.seen.failed_syncs += 1;
            return Err(injected("a sync"));
        }
        Ok(())
    }

    /// The free space of the disk in bytes.
    pub(super) fn free_bytes(&self) -> u64 {
        if self.faults.capacity_bytes == 0 {
            return 1 << 40;
        }
        self.faults.capacity_bytes.saturating_sub(self.used_bytes())
    }

    /// The size of all blocks that were ever written in the existing files.
    pub(super) fn used_bytes(&self) -> u64 {
        let used: usize = self.names.values().map(|inode| inode.lock().written).sum();
        (used * BLOCK_BYTES) as u64
    }

    pub(super) fn create(&mut self, path: &Path) -> Inode {
        let mut content = Content::default();
        if self.leftover.is_some() && self.chance.one_in(self.faults.stale_one_in) {
            self.seen.stale_files += 1;
            content.stale.clone_from(&self.leftover);
        }
        let inode: Inode = Arc::new(crate::sync::Mutex::new(content));
        self.names.insert(path.to_owned(), Arc::clone(&inode));
        inode
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        if self.names.contains_key(to) {
            return Err(error(io::ErrorKind::AlreadyExists, to));
        }
        let inode = self.names.remove(from).ok_or_else(|| error(io::ErrorKind::NotFound, from))?;
        let whole = inode.lock().bytes() as u64;
        if !inode.lock().is_durable(0, whole) {
            self.violations.push(format!("{} got its name before its content was durable", to.display()));
        }
        self.names.insert(to.to_owned(), inode);
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: &Path) {
        let Machine { names, durable, .. } = self;
        durable.retain(|path, _| path.parent() != Some(dir));
        let inside = names.iter().filter(|(path, _)| path.parent() == Some(dir));
        durable.extend(inside.map(|(path, inode)| (path.clone(), Arc::clone(inode))));
    }

    /// Simulates one write system call. Returns the number of bytes written, or an error.
    pub(super) fn write_once(
        &mut self,
        process: u64,
        inode: &Inode,
        position: u64,
        data: &[u8],
    ) -> Result<usize, Errno> {
        let alive = self.is_alive(process);
        if self.operate(process).is_err() {
            if alive {
                // The machine crashes during this write, so only part of it is applied.
                self.take_part(inode, position, data);
            }
            return Err(Errno::IO);
        }
        if self.chance.one_in(self.faults.write_one_in) {
            self.seen.failed_writes += 1;
            self.take_part(inode, position, data);
            return Err(Errno::IO);
        }
        if self.chance.one_in(self.faults.short_one_in) {
            if self.chance.one_in(2) {
                self.seen.interrupted_writes += 1;
                return Err(if self.chance.one_in(2) { Errno::INTR } else { Errno::AGAIN });
            }
            self.seen.short_writes += 1;
            let blocks = self.take_part(inode, position, data);
            // A short write may end inside a block. The caller writes that block again.
            let more = self.chance.index(BLOCK_BYTES);
            return Ok((blocks * BLOCK_BYTES + more).min(data.len().saturating_sub(1)));
        }
        let fresh = inode.lock().fresh(position, data.len()) * BLOCK_BYTES;
        if fresh as u64 > self.free_bytes() {
            self.seen.no_space += 1;
            return Err(Errno::NOSPC);
        }
        inode.lock().write(position, data);
        Ok(data.len())
    }

    /// Writes a random number of the leading blocks of `data`, and returns that number.
    fn take_part(&mut self, inode: &Inode, position: u64, data: &[u8]) -> usize {
        let blocks = self.chance.index(data.len().div_ceil(BLOCK_BYTES));
        inode.lock().write(position, data.get(..blocks * BLOCK_BYTES).unwrap_or_default());
        blocks
    }

    /// Simulates a blocking write, which retries short and interrupted attempts as the real one does.
    pub(super) fn write(
        &mut self,
        process: u64,
        inode: &Inode,
        position: u64,
        data: &[u8],
    ) -> io::Result<()> {
        let mut from = 0;
        // This limit is far above `MAX_STALLS` of the real backends, so that the simulation does not give up before
        // they would.
        for _ in 0..10_000 {
            let rest = data.get(from..).unwrap_or_default();
            match self.write_once(process, inode, position + from as u64, rest) {
                Ok(bytes) if from + bytes >= data.len() => return Ok(()),
                Ok(bytes) => from += bytes - bytes % BLOCK_BYTES,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return Err(io::Error::from(errno)),
            }
        }
        Err(injected("a write without progress"))
    }

    pub(super) fn sync(&mut self, process: u64, inode: &Inode) -> io::Result<()> {
        self.operate(process)?;
        if let Err(error) = self.fails_sync() {
            // As on Linux, a failed sync marks the blocks as clean, so no later sync writes them.
            let mut content = inode.lock();
            let unsynced = std::mem::take(&mut content.unsynced);
            content.doubtful.extend(unsynced);
            return Err(error);
        }
        inode.lock().sync();
        Ok(())
    }

    pub(super) fn is_durable(&self, path: &Path, position: u64, bytes: u64) -> Result<(), String> {
        let place = || format!("{} bytes {position} to {}", path.display(), position + bytes);
        let inode = self.names.get(path).ok_or_else(|| format!("{}: no such file", path.display()))?;
        let named = self.durable.get(path).is_some_and(|durable| Arc::ptr_eq(durable, inode));
        if !named {
            return Err(format!("{}: its name is not durable", place()));
        }
        if inode.lock().is_durable(position, bytes) {
            Ok(())
        } else {
            Err(format!("{}: not synced", place()))
        }
    }

    /// Decides for each unsynced block whether a crash loses, keeps or tears it. If only the process died, this applies
    /// just to the blocks of failed syncs. The next process does not see their cached copies, because it uses direct
    /// I/O or drops a file's pages when it opens the file.
    fn tear(&mut self, inode: &Inode, how: Crash) {
        let mut content = inode.lock();
        let mut pending = std::mem::take(&mut content.doubtful);
        if how == Crash::Power {
            pending.extend(std::mem::take(&mut content.unsynced));
        }
        for (at, block) in pending {
            match self.chance.below(3) {
                0 => {
                    self.seen.lost_blocks += 1;
                    content.lose(at);
                }
                1 => {
                    self.seen.kept_blocks += 1;
                    content.keep(at, &block, block.len());
                }
                _ => {
                    self.seen.torn_blocks += 1;
                    let bytes = self.chance.index(block.len());
                    content.keep(at, &block, bytes);
                }
            }
        }
    }

    pub(super) fn settle(&mut self, how: Crash) {
        if how == Crash::Power {
            let mut names = BTreeMap::new();
            let all: Vec<PathBuf> = self.names.keys().chain(self.durable.keys()).cloned().collect();
            for path in all {
                let (now, before) = (self.names.get(&path), self.durable.get(&path));
                let same = match (now, before) {
                    (Some(now), Some(before)) => Arc::ptr_eq(now, before),
                    (None, None) => true,
                    _ => false,
                };
                let keep = same || self.chance.one_in(2);
                if !same {
                    *(if keep { &mut self.seen.kept_names } else { &mut self.seen.lost_names }) += 1;
                }
                if let Some(inode) = if keep { now } else { before } {
                    names.insert(path, Arc::clone(inode));
                }
            }
            self.durable = names.clone();
            self.names = names;
        }
        let inodes: Vec<Inode> = self.names.values().cloned().collect();
        for inode in &inodes {
            self.tear(inode, how);
        }
        self.leftover =
            self.names.values().find_map(|inode| inode.lock().any_block()).or(self.leftover.take());
        self.process += 1;
        self.crashed = false;
        self.dies_at = None;
    }

    pub(super) fn damage(&mut self, path: &Path, damage: Damage) -> bool {
        let Some(inode) = self.names.get(path).cloned() else { return false };
        let mut content = inode.lock();
        let blocks = content.durable_blocks();
        let Some(at) = blocks.get(self.chance.index(blocks.len())).copied() else { return false };
        let Some(mut block) = content.durable_block(at) else { return false };
        match damage {
            Damage::FlipBit => {
                self.seen.flipped_bits += 1;
                let (byte, bit) = (self.chance.index(block.len()), self.chance.below(8));
                if let Some(byte) = block.get_mut(byte) {
                    *byte ^= 1 << bit;
                }
            }
            Damage::ZeroBlock => {
                self.seen.zeroed_blocks += 1;
                block.fill(0);
            }
            Damage::Misdirect => {
                let other = blocks.get(self.chance.index(blocks.len())).copied().unwrap_or(at);
                let Some(stranger) = content.durable_block(other).filter(|_| other != at) else {
                    return false;
                };
                self.seen.misdirected_writes += 1;
                block = stranger;
            }
        }
        content.set_durable(at, block);
        true
    }
}
