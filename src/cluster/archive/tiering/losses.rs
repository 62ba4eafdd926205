//! Tells lost objects from an outage, for offline commands.
//!
//! An object is lost if an archive that has other objects lacks it or returns other bytes, twice in a row. Every other
//! failure is an outage, including an absent or empty archive, which is what an unmounted volume looks like.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use comb_storage::engine::Objects as _;
use comb_storage::format::stub::{CHUNK_BYTES, FOLDER, Half, RemoteCopy};

use super::Stores;
use crate::archive::object::{LOG, SNAPSHOTS};
use crate::archive::snapshots::readable;

/// What the archive has lost of one file.
#[derive(Clone, Debug, Default)]
pub struct Damage {
    /// Describes each object that is missing or corrupt.
    pub objects: Vec<String>,
    /// One of those objects exists, so some of its bytes may be valid.
    pub is_corrupt: bool,
    /// The ranges of the uncompressed file that a daemon cannot read.
    unreadable: Vec<Range<u64>>,
}

impl Damage {
    /// Whether a daemon fails to read these bytes of the uncompressed file.
    #[must_use]
    pub fn blocks(&self, range: &Range<u64>) -> bool {
        self.unreadable.iter().any(|lost| lost.start < range.end && range.start < lost.end)
    }

    /// Whether a daemon can read nothing of the file.
    #[must_use]
    pub fn blocks_all(&self) -> bool {
        self.unreadable.contains(&(0..u64::MAX))
    }
}

/// Examines copies. Each error that it returns is an outage.
pub(super) struct Examiner {
    pub(super) stores: Stores,
    /// The operator has said that an absent or empty archive will not come back.
    accepts_empty: bool,
    listings: BTreeMap<String, BTreeMap<String, u64>>,
}

impl Examiner {
    pub(super) fn new(stores: Stores, accepts_empty: bool) -> Examiner {
        Examiner { stores, accepts_empty, listings: BTreeMap::new() }
    }

    /// A directory without the folders of an archive cannot be opened, but counts as empty.
    fn is_absent(url: &str) -> bool {
        url.starts_with('/')
            && [LOG, FOLDER].iter().all(|it| matches!(Path::new(url).join(it).try_exists(), Ok(false)))
    }

    /// Returns whether the archive has any object, and fails if its emptiness is an outage.
    pub(super) fn confirm(&self, url: &str) -> io::Result<bool> {
        let has_objects = !Self::is_absent(url)
            && self.stores.with(url, false, |store| {
                let mut objects = [SNAPSHOTS, LOG, FOLDER].into_iter().flat_map(|it| store.list(it, None));
                // Folder markers have no contents.
                Ok(objects.find(|it| !matches!(it, Ok(it) if it.bytes == 0)).transpose()?.is_some())
            })?;
        if has_objects || self.accepts_empty {
            return Ok(has_objects);
        }
        Err(io::Error::other(format!(
            "cannot access the archive: {url} is absent or empty; mount its volume, or give its new location with \
             --archive-url. If it is permanently lost, add --archive-lost"
        )))
    }

    fn listing(&mut self, url: &str) -> io::Result<&BTreeMap<String, u64>> {
        if !self.listings.contains_key(url) && !Self::is_absent(url) {
            self.listings.insert(url.to_owned(), self.stores.list(url)?);
        }
        Ok(self.listings.entry(url.to_owned()).or_default())
    }

    /// The archive that should have a copy: the configured one if the copy has moved there, or else the one that it names.
    pub(super) fn home(&mut self, copy: &RemoteCopy) -> io::Result<String> {
        if let Some(own) = self.stores.own().filter(|own| *own != copy.archive).map(str::to_owned) {
            let listing = self.listing(&own)?;
            if listing.contains_key(&copy.name()) || copy.absent_from(listing).is_empty() {
                return Ok(own);
            }
        }
        Ok(copy.archive.clone())
    }

    /// The objects of a copy that the archive's listing lacks, or has with another size.
    pub(super) fn unlisted(&mut self, copy: &RemoteCopy) -> io::Result<Vec<String>> {
        let url = self.home(copy)?;
        if url == copy.archive && !self.listings.contains_key(&url) {
            self.confirm(&url)?;
        }
        Ok(copy.absent_from(self.listing(&url)?))
    }

    /// Reads an object whole, because a range beyond the end of a truncated one would fail like an outage.
    fn read(&self, url: &str, name: &str, is_valid: impl Fn(&Bytes) -> bool) -> io::Result<Option<Bytes>> {
        let mut found = None;
        // The second attempt covers a volume that was mounted between the first one and its confirmation.
        for _ in 0..2 {
            if !Self::is_absent(url) {
                found = self.stores.with(url, false, |store| readable(store.get(name)))?;
            }
            if found.as_ref().is_some_and(&is_valid) || !self.confirm(url)? {
                break;
            }
        }
        Ok(found)
    }

    /// Reads a whole file, and passes what is left of each object to `each`.
    pub(super) fn examine(
        &mut self,
        copy: &RemoteCopy,
        half: Half,
        mut each: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<Damage> {
        let (url, file, mut damage) = (self.home(copy)?, copy.file(half), Damage::default());
        for chunks in file.objects() {
            let (name, range) = (copy.object_name(half, chunks.start), file.range(&chunks));
            let found = self.read(&url, &name, |data| file.matches(&chunks, data))?;
            let data = found.as_deref().unwrap_or_default();
            let data = data.get(..(range.end - range.start) as usize).unwrap_or(data);
            let (mut pieces, before) = (data.chunks(CHUNK_BYTES as usize), damage.unreadable.len());
            for (number, chunk) in file.chunks.iter().enumerate().take(chunks.end).skip(chunks.start) {
                if !file.matches(&(number..number + 1), pieces.next().unwrap_or_default()) {
                    damage.unreadable.push(if chunk.opens { 0..u64::MAX } else { chunk.serves.clone() });
                }
            }
            if damage.unreadable.len() > before {
                damage.is_corrupt |= found.is_some();
                let state = if found.is_some() { "corrupt" } else { "missing" };
                damage.objects.push(format!("the archive object {name} is {state} in {url}"));
            }
            each(data)?;
        }
        Ok(damage)
    }
}
