//! The directory `incoming/`, where an image is received, and the exchange of the old files for it.
//!
//! The exchange begins when all files are verified and durable. It writes a manifest and then removes the superblock.
//! From then on, every start continues it, until the new superblock is written.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use comb_storage::engine::export::{ImageFile, directories, log_files};
use comb_storage::engine::{Layout, history, superblock};
use comb_storage::io::{AlignedBuf, Fs, FsFile, OpenMode, ReadAt, remove_if_there, write_new};
use xxhash_rust::xxh3::xxh3_64;

use crate::replication::init::has_data;
use crate::replication::wire::{Wire, fields};

/// All files of an image. Those that are not in `incoming/` are already in place.
pub(super) struct Manifest {
    pub(super) superblock: Bytes,
    pub(super) files: Vec<ImageFile>,
}

struct Checked {
    hash: u64,
    manifest: Bytes,
}

fields! {
    Manifest { superblock, files }
    Checked { hash, manifest }
}

pub(super) fn incoming(layout: &Layout) -> Layout {
    Layout::new(&layout.root().join("incoming"))
}

fn manifest_path(layout: &Layout) -> PathBuf {
    incoming(layout).root().join("MANIFEST")
}

fn sync(fs: &impl Fs, layout: &Layout) -> io::Result<()> {
    directories(layout).iter().try_for_each(|directory| fs.sync_dir(directory))?;
    fs.sync_dir(layout.root())
}

/// Replaces the old files with the image.
pub(super) fn install(fs: &impl Fs, layout: &Layout, manifest: &Manifest) -> io::Result<()> {
    sync(fs, &incoming(layout))?;
    fs.sync_dir(layout.root())?;
    let encoded = manifest.encode();
    let mut data = AlignedBuf::new();
    Checked { hash: xxh3_64(&encoded), manifest: encoded.into() }.put(&mut data);
    data.pad_to_block();
    write_new(fs, &manifest_path(layout), &data)?;
    fs.sync_dir(incoming(layout).root())?;
    remove_if_there(fs, &layout.superblock())?;
    resume(fs, layout)
}

/// Completes an exchange that has begun.
pub(in crate::replication) fn resume(fs: &impl Fs, layout: &Layout) -> io::Result<()> {
    let mut stored = match fs.open(&manifest_path(layout), OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file.and_then(|file| file.read_at(0, file.bytes()? as usize))?,
    };
    let checked =
        Checked::take(&mut stored).ok().filter(|checked| checked.hash == xxh3_64(&checked.manifest));
    if let Some(manifest) = checked.and_then(|checked| Manifest::decode(checked.manifest).ok())
        && !has_data(fs, layout)?
    {
        exchange(fs, layout, &manifest)?;
    }
    fs.remove(&manifest_path(layout))?;
    fs.sync_dir(incoming(layout).root())
}

fn exchange(fs: &impl Fs, layout: &Layout, manifest: &Manifest) -> io::Result<()> {
    remove_if_there(fs, &layout.root().join("SCRUB"))?;
    // The donor may not have erased yet.
    remove_if_there(fs, &comb_storage::engine::marker_path(layout))?;
    fs.sync_dir(layout.root())?;
    // The history continues the old cursor files, not the new ones.
    history::list(fs, layout)?.iter().try_for_each(|retired| remove_if_there(fs, &retired.path))?;
    let listed: BTreeSet<PathBuf> = manifest.files.iter().flat_map(|file| file.paths(layout)).collect();
    for (path, _) in log_files(fs, layout)?.iter().filter(|(path, _)| !listed.contains(path)) {
        fs.remove(path)?;
    }
    let incoming = incoming(layout);
    let mut moves = Vec::new();
    for (path, _) in log_files(fs, &incoming)? {
        let target = layout.root().join(path.strip_prefix(incoming.root()).map_err(io::Error::other)?);
        remove_if_there(fs, &target)?;
        moves.push((path, target));
    }
    // No old file may return under the name of a new one.
    sync(fs, layout)?;
    moves.iter().try_for_each(|(path, target)| fs.rename(path, target))?;
    sync(fs, layout)?;
    sync(fs, &incoming)?;
    superblock::create(fs, layout, &manifest.superblock)
}

/// Deletes what an abandoned transfer has received.
pub(in crate::replication) fn discard(fs: &impl Fs, layout: &Layout) -> io::Result<()> {
    log_files(fs, &incoming(layout))?.iter().try_for_each(|(path, _)| fs.remove(path))
}

/// Marks the files as not belonging to the cluster that this node is joining. They stay until an image replaces them,
/// and segments that a member confirms are kept.
pub(in crate::replication) fn disown(fs: &impl Fs, layout: &Layout) -> io::Result<()> {
    resume(fs, layout)?;
    if has_data(fs, layout)? {
        let aside = layout.quarantine_dir().join("SUPERBLOCK");
        remove_if_there(fs, &aside)?;
        fs.open(&layout.superblock(), OpenMode::Write)?.sync_data()?;
        fs.rename(&layout.superblock(), &aside)?;
    }
    fs.sync_dir(layout.root())
}
