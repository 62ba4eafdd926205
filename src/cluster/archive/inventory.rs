//! Finds out which files of a snapshot the archive still has.

use std::collections::{HashMap, HashSet};

use comb_storage::format::stub::{RemoteCopy, StubHeader};

use super::Result;
use super::object::{FILES, Manifest, StoredFile};
use super::snapshots::readable;
use super::store::Store;

/// A receipt has at least this size, which normally includes its first header.
const RECEIPT_START_BYTES: u64 = 8192;

#[derive(Default)]
pub(super) struct Inventory {
    /// The complete copies of the last manifest by name, so that each receipt is read once.
    copies: HashMap<String, RemoteCopy>,
    /// The number of objects that the last call listed.
    pub(super) listed: usize,
}

impl Inventory {
    /// The files whose objects all exist.
    pub(super) fn complete<'m>(
        &mut self,
        store: &Store,
        manifest: &'m Manifest,
    ) -> Result<Vec<&'m StoredFile>> {
        let files = manifest.files.iter();
        let mut missing: HashSet<String> =
            files.clone().flat_map(|file| file.parts().map(|(name, _)| name)).collect();
        self.listed = 0;
        for name in store.names(FILES, files.clone().map(StoredFile::stem).min().as_deref()) {
            missing.remove(&name?);
            self.listed += 1;
        }
        let names: HashSet<&String> = files.clone().filter_map(|file| file.copy.as_ref()).collect();
        let listing = if names.is_empty() { Default::default() } else { store.copy_sizes()? };
        self.listed += listing.len();
        self.copies.retain(|name, _| names.contains(name) && listing.contains_key(name));
        for name in names {
            if !self.copies.contains_key(name) && listing.get(name) >= Some(&RECEIPT_START_BYTES) {
                let start = readable(store.get_range(name, Some(0..RECEIPT_START_BYTES)))?;
                let copy = match start.and_then(|start| StubHeader::decode(&start).ok()) {
                    Some(header) => Some(header.copy),
                    None => readable(store.copy(name))?,
                };
                self.copies.extend(copy.map(|copy| (name.clone(), copy)));
            }
        }
        self.copies.retain(|_, copy| copy.absent_from(&listing).is_empty());
        let files = files.filter(|file| file.copy.as_ref().is_none_or(|name| self.copies.contains_key(name)));
        Ok(files.filter(|file| file.parts().all(|(name, _)| !missing.contains(&name))).collect())
    }
}
