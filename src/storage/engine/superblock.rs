//! Reads, creates and updates the superblock file.
//!
//! The file has two slots of one block each, and the valid slot with the higher generation is current. An update writes
//! the other slot and syncs it, so a torn write leaves the previous superblock intact.

use std::io;
use std::sync::Arc;

use thiserror::Error;

use super::export::invalid;
use crate::format::superblock::Superblock;
use crate::format::{DecodeError, FORMAT_VERSION};
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, write_new};
use crate::log::files::Layout;
use crate::sync::Mutex;

/// Why the superblock cannot be used.
#[derive(Debug, Error)]
pub enum SuperblockError {
    /// An I/O operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Neither slot is valid, or one has a newer format version.
    #[error("SUPERBLOCK: {0}")]
    Decode(#[from] DecodeError),
}

/// Returns the current superblock and the slot that holds it, or `None` if the file does not exist.
///
/// # Errors
/// The file exists but cannot be read or decoded.
pub fn read<F: Fs>(fs: &F, layout: &Layout) -> Result<Option<(Superblock, usize)>, SuperblockError> {
    Ok(read_with_version(fs, layout)?.map(|(current, _)| current))
}

/// Like [`read`], for a directory that must have a superblock.
pub fn require<F: Fs>(fs: &F, layout: &Layout) -> io::Result<(Superblock, usize)> {
    read(fs, layout)
        .map_err(io::Error::other)?
        .ok_or_else(|| invalid(&layout.superblock(), "the file is missing"))
}

/// The superblock with its slot, and the directory's format version.
type Versioned = ((Superblock, usize), u16);

pub(super) fn read_with_version<F: Fs>(
    fs: &F,
    layout: &Layout,
) -> Result<Option<Versioned>, SuperblockError> {
    let file = match fs.open(&layout.superblock(), OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let bytes = usize::try_from(file.bytes()?).unwrap_or(usize::MAX).min(2 * BLOCK_BYTES);
    let data = file.read_at(0, bytes)?;
    let (first, second) = data.split_at(bytes.min(BLOCK_BYTES));
    let current = Superblock::pick(first, second)?;
    Ok(Superblock::version(first).max(Superblock::version(second)).map(|version| (current, version)))
}

/// Creates the superblock file from an encoded slot, which fills both slots, durably and atomically.
///
/// # Errors
/// The slot is invalid, the file already exists, or an I/O operation fails.
pub fn create<F: Fs>(fs: &F, layout: &Layout, slot: &[u8]) -> io::Result<()> {
    Superblock::decode(slot).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let (temporary, slot) = (layout.spare_dir().join("SUPERBLOCK.tmp"), slot.split_at(BLOCK_BYTES).0);
    write_new(fs, &temporary, &AlignedBuf::from(&slot.repeat(2)[..]))?;
    fs.rename(&temporary, &layout.superblock())?;
    fs.sync_dir(layout.root())
}

/// Applies `change`, durably writes the result to the other slot as the next generation, and updates `current`.
///
/// # Errors
/// An I/O operation failed. `current` is unchanged, and its slot is still valid.
pub fn write<F: Fs>(
    fs: &F,
    layout: &Layout,
    current: &mut (Superblock, usize),
    change: impl FnOnce(&mut Superblock),
) -> io::Result<()> {
    WrittenVersion::default().write(fs, layout, current, change)
}

/// Writes and syncs the slot that is not `current`, and returns its number.
fn write_other<F: Fs>(fs: &F, layout: &Layout, current: usize, bytes: &[u8]) -> io::Result<usize> {
    let slot = 1 - current.min(1);
    let file = fs.open(&layout.superblock(), OpenMode::Write)?;
    file.write_at((slot * BLOCK_BYTES) as u64, &AlignedBuf::from(bytes))?;
    file.sync_data()?;
    Ok(slot)
}

/// The format version in which an open directory is written: the newest, or the one that its cluster has committed.
/// Its lock orders the superblock writes of the maintenance thread and of the storage thread.
#[derive(Clone, Debug)]
pub struct WrittenVersion(Arc<Mutex<u16>>);

impl Default for WrittenVersion {
    fn default() -> WrittenVersion {
        WrittenVersion::new(FORMAT_VERSION)
    }
}

impl WrittenVersion {
    pub fn new(version: u16) -> WrittenVersion {
        WrittenVersion(Arc::new(Mutex::new(version)))
    }

    pub fn get(&self) -> u16 {
        *self.0.lock()
    }

    /// Like [`write()`], but encodes the superblock in this format version.
    pub(super) fn write<F: Fs>(
        &self,
        fs: &F,
        layout: &Layout,
        current: &mut (Superblock, usize),
        change: impl FnOnce(&mut Superblock),
    ) -> io::Result<()> {
        let (version, mut next) = (self.0.lock(), current.0);
        change(&mut next);
        next.generation += 1;
        *current = (next, write_other(fs, layout, current.1, &next.encode_as(*version))?);
        Ok(())
    }

    /// Copies the current slot over the other one, in a newer version. The generation stays the same, so the
    /// maintenance thread's copy of the superblock remains valid.
    pub fn raise<F: Fs>(&self, fs: &F, layout: &Layout, newer: u16) -> io::Result<()> {
        let mut version = self.0.lock();
        let (block, slot) = require(fs, layout)?;
        *version = newer.max(*version);
        write_other(fs, layout, slot, &block.encode_as(*version)).map(drop)
    }
}
