//! The files of partition tables (`docs/adr/0069`), which keep idle partitions and dead letters out of memory.
//!
//! A table is an immutable file of checksummed blocks with three sorted sections: rows by id, ids by name hash, and a
//! Bloom filter of the names. A checkpoint lists the tables that it needs in its *manifest*. Every table is written
//! twice, because both retained checkpoints can depend on it and the segments cannot rebuild it.

pub(crate) mod expand;
pub(crate) mod fetch;
pub(crate) mod read;
pub(crate) mod rows;
pub(crate) mod work;
pub(crate) mod write;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use crate::engine::superblock;
use crate::format::checkpoint::Decoder;
use crate::format::file_header::FileKind;
use crate::format::table::manifest::{EncodedManifest, TableFile};
use crate::io::{Fs, FsFile, OpenMode, ReadAt};
use crate::log::files::{Layout, table_number};
use crate::types::{LogId, Seq};

/// An object-safe subset of `Fs`, so that the state can hold a file system without a type parameter.
trait AnyFs: Send + Sync {
    fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn FsFile>>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
}

impl<F: Fs> AnyFs for F {
    fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn FsFile>> {
        Ok(Box::new(self.open(path, mode)?))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.sync_dir(path)
    }
}

/// The file system and layout through which the tables of a data directory are accessed.
#[derive(Clone)]
pub struct Directory {
    fs: Arc<dyn AnyFs>,
    pub(super) layout: Layout,
}

impl Directory {
    pub fn new(fs: &impl Fs, layout: &Layout) -> Directory {
        Directory { fs: Arc::new(fs.clone()), layout: layout.clone() }
    }

    pub(super) fn open_to_read(&self, path: &Path) -> io::Result<Box<dyn FsFile>> {
        self.fs.open_file(path, OpenMode::Read)
    }

    /// Removes both copies of a table during a start. It panics if the table is in `kept`, the tables that checkpoints
    /// may need. If the removal fails, the next start repeats it.
    pub fn remove(&self, number: u64, kept: &[u64]) {
        assert!(
            !kept.contains(&number),
            "invariant violated: a checkpoint may need partition table {number}"
        );
        self.layout.table(number).iter().for_each(|path| drop(self.fs.remove_file(path)));
    }

    fn path(&self) -> PathBuf {
        self.layout.dir(FileKind::Checkpoint)
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path().fmt(f)
    }
}

/// The number and size of every copy of a table in the directory.
pub fn copies(fs: &impl Fs, layout: &Layout) -> io::Result<Vec<(u64, u64)>> {
    let entries = fs.list(&layout.dir(FileKind::Checkpoint))?;
    Ok(entries.iter().filter_map(|entry| Some((table_number(&entry.name)?, entry.bytes))).collect())
}

/// The tables that a checkpoint needs.
pub(crate) fn listed_in(fs: &impl Fs, layout: &Layout, log: LogId, seq: Seq) -> io::Result<Vec<TableFile>> {
    Ok(manifest_of(fs, layout, log, seq)?.files)
}

pub fn manifest_of(fs: &impl Fs, layout: &Layout, log: LogId, seq: Seq) -> io::Result<EncodedManifest> {
    type Failure = Box<dyn std::error::Error + Send + Sync>;
    let (file, mut manifest) =
        (fs.open(&layout.checkpoint(seq), OpenMode::Read)?, EncodedManifest::default());
    let read = |position, bytes| file.read_at(position, bytes).map_err(Failure::from);
    let mut is_complete = false;
    let collected = Decoder::new(read, file.bytes()?, log, seq).and_then(|mut decoder| {
        decoder.for_each_record(|record| {
            // The manifest is at the start of the checkpoint. Return an error after it, which is the only way to stop
            // the decoder early.
            is_complete = !manifest.collect(record);
            if is_complete { Err("the end of the manifest".into()) } else { Ok(()) }
        })
    });
    match collected {
        Err(error) if !is_complete => Err(io::Error::other(error)),
        _ => Ok(manifest),
    }
}

/// Removes the tables that neither kept checkpoint needs. Call it only before any new table is written.
pub fn remove_unlisted(fs: &impl Fs, layout: &Layout) -> io::Result<()> {
    let (mut unlisted, mut kept) = (copies(fs, layout)?, Vec::new());
    let Ok(Some((superblock, _))) = superblock::read(fs, layout) else { return Ok(()) };
    for seq in [superblock.checkpoint, superblock.previous_checkpoint] {
        if seq != Seq(0) && !unlisted.is_empty() {
            let listed = listed_in(fs, layout, superblock.log, seq)?;
            unlisted.retain(|(number, _)| listed.iter().all(|file| file.number != *number));
            kept.extend(listed.iter().map(|file| file.number));
        }
    }
    let directory = Directory::new(fs, layout);
    unlisted.into_iter().for_each(|(number, _)| directory.remove(number, &kept));
    Ok(())
}
