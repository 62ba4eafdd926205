//! The copies of segments that tiering makes, as snapshots, restores and retention use them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use comb_storage::engine::{FetchLimits, Objects, Receipt, Tier, Wait};
use comb_storage::format::stub::{CHUNK_BYTES, FOLDER, Half, RemoteCopy, segment_in};
use comb_storage::io::{
    AlignedBuf, Fs as _, FsFile as _, OpenMode, OsFs, ReadAt as _, Unavailable, remove_if_there,
};
use comb_storage::problems::{Code, Problem};
use comb_storage::types::FileNumber;

use super::store::Store;
use super::{ArchiveError, Result};

impl Store {
    /// The names of the complete copies.
    pub(super) fn receipts(&self) -> Result<BTreeSet<String>> {
        let is_receipt = |name: &String| segment_in(name).is_some() && !name.contains('.');
        self.names(FOLDER, None).filter(|name| name.as_ref().map_or(true, is_receipt)).collect()
    }

    /// The size of each object of the copies, by name.
    pub(super) fn copy_sizes(&self) -> Result<BTreeMap<String, u64>> {
        self.list(FOLDER, None).map(|object| object.map(|it| (it.name, it.bytes))).collect()
    }

    pub(super) fn copy(&self, name: &str) -> Result<RemoteCopy> {
        let receipt = Receipt::decode(name, &self.get(name)?);
        Ok(receipt.map_err(|_| ArchiveError::corrupt(name, "its checksum does not match"))?.copy().clone())
    }

    /// Passes the verified stored bytes of a file to `each`, with their position.
    pub(super) fn read_copy(
        &self,
        name: &str,
        half: Half,
        mut each: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> Result<()> {
        let copy = self.copy(name)?;
        let (file, names) =
            (copy.file(half), copy.file(half).objects().map(|it| copy.object_name(half, it.start)));
        for ((name, data), chunks) in self.get_all(names).zip(file.objects()) {
            let data = data?;
            if !file.matches(&chunks, &data) {
                return Err(ArchiveError::corrupt(&name, "its checksum does not match"));
            }
            each(file.range(&chunks).start, &data)?;
        }
        Ok(())
    }

    /// Creates `path` only when the file is complete.
    pub(super) fn download_copy(&self, name: &str, half: Half, fs: &OsFs, path: &Path) -> Result<()> {
        let temporary = path.with_extension("tmp");
        remove_if_there(fs, &temporary)?;
        let file = fs.open(&temporary, OpenMode::Create)?;
        self.read_copy(name, half, |position, data| file.write_at(position, &AlignedBuf::from(data)))?;
        file.sync_data()?;
        Ok(fs.rename(&temporary, path)?)
    }

    /// Like `download_copy` for a copy whose receipt is lost. It finds the objects by their names, and leaves their
    /// verification to the checksums in the file.
    pub(super) fn download_without_receipt(
        &self,
        name: &str,
        half: Half,
        fs: &OsFs,
        path: &Path,
    ) -> Result<()> {
        let prefix = format!("{name}.{}.", if half == Half::Index { "idx" } else { "seg" });
        let number = |object: &str| object.strip_prefix(&prefix)?.split_once('.')?.0.parse::<usize>().ok();
        let listed = self.names(FOLDER, Some(name)).collect::<Result<Vec<_>>>()?;
        let objects: BTreeSet<_> = listed.into_iter().filter_map(|it| Some((number(&it)?, it))).collect();
        // Two nodes can have uploaded different objects with one number.
        if objects.is_empty() || !objects.iter().map(|it| it.0).eq(0..objects.len()) {
            return Err(ArchiveError::Missing(name.to_owned()));
        }
        let temporary = path.with_extension("tmp");
        remove_if_there(fs, &temporary)?;
        let (file, mut position) = (fs.open(&temporary, OpenMode::Create)?, 0);
        for (_, data) in self.get_all(objects.into_iter().map(|it| it.1)) {
            let mut data = AlignedBuf::from(&*data?);
            data.pad_to_block();
            file.write_at(position, &data)?;
            position += data.len() as u64;
        }
        file.sync_data()?;
        Ok(fs.rename(&temporary, path)?)
    }

    /// Deletes the copies of the segments that are not needed, unless they are held. Reports the holds that kept any.
    pub(super) fn sweep_copies(&self, is_needed: impl Fn(FileNumber) -> bool) -> Result<Vec<Problem>> {
        let is_unused = |name: &String| segment_in(name).is_some_and(|segment| !is_needed(segment));
        let unused = self.names(FOLDER, None).filter(|name| name.as_ref().map_or(true, is_unused));
        // In this order a receipt goes before its objects.
        let mut unused = unused.collect::<Result<BTreeSet<String>>>()?;
        if unused.is_empty() {
            return Ok(Vec::new());
        }
        let mut problems = Vec::new();
        for (name, hold) in self.holds()? {
            let count = unused.len();
            unused.retain(|name| segment_in(name).is_some_and(|segment| !hold.segments.contains(&segment.0)));
            if unused.len() < count {
                let cause = format!("deleted messages stay in the archive for the copy at {}", hold.holder);
                problems.push(Code::ArchiveHeld.because(cause).subject(&name));
            }
        }
        self.delete(unused.into_iter().map(Ok))?;
        Ok(problems)
    }
}

/// Passes the uncompressed bytes of a segment to `sink`, in order.
pub(super) fn read_segment(
    objects: &dyn Objects,
    copy: RemoteCopy,
    mut sink: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (tier, end, mut position) = (Tier::default(), copy.messages.logical_bytes, 0);
    tier.fetcher.configure(
        FetchLimits { memory_bytes: 16 << 20, waits_for_failure: true, ..FetchLimits::default() },
        None,
    );
    let reader = tier.reader(Arc::new(copy), Half::Messages, Wait::Never);
    while position < end {
        match reader.read_at(position, CHUNK_BYTES.min(end - position) as usize) {
            Err(error) if Unavailable::of(&error) == Some(&Unavailable::Pending) => {
                tier.fetcher.fetch(objects, Duration::ZERO);
            }
            data => {
                sink(&data?)?;
                position += CHUNK_BYTES;
            }
        }
    }
    Ok(())
}
