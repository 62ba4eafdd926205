//! The archives that one thread reads offloaded segments from, by URL.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;

use bytes::Bytes;
use comb_storage::engine::Objects;

use crate::archive::object::PROBE;
use crate::archive::store::{Store, check_present};
use crate::archive::{Access, ArchiveError, Location, Result};

/// How to reach archives. All buckets share one endpoint and one set of credentials.
#[derive(Clone, Default)]
pub(in crate::archive) struct Connection {
    pub(in crate::archive) own: Option<Location>,
    pub(in crate::archive) access: Access,
    /// Requests are repeated for as long as a command would wait.
    pub(in crate::archive) is_command: bool,
}

pub(in crate::archive) struct Stores {
    connection: Connection,
    own: Option<String>,
    open: RefCell<HashMap<(String, bool), Store>>,
}

impl Stores {
    pub(in crate::archive) fn new(connection: Connection) -> Stores {
        Stores { own: connection.own.as_ref().map(Location::to_string), connection, open: RefCell::default() }
    }

    pub(super) fn with<T>(
        &self,
        url: &str,
        writes: bool,
        work: impl FnOnce(&Store) -> Result<T>,
    ) -> io::Result<T> {
        let key = (url.to_owned(), writes);
        let known = self.open.borrow_mut().remove(&key);
        let result = known.map_or_else(|| self.connect(url, writes), Ok).map(|store| (work(&store), store));
        // An unmounted directory is an outage, whatever the request seemed to find.
        let present = if url.starts_with('/') { check_present(url.as_ref()) } else { Ok(()) };
        let result = present.and(result).and_then(|(result, store)| {
            self.open.borrow_mut().insert(key, store);
            result
        });
        result.map_err(|error| match error {
            ArchiveError::Missing(_) => io::Error::new(io::ErrorKind::NotFound, format!("{error} in {url}")),
            error => io::Error::other(error.to_string()),
        })
    }

    fn connect(&self, url: &str, writes: bool) -> Result<Store> {
        let Connection { own, access, is_command } = &self.connection;
        let own = own.clone().filter(|_| self.own() == Some(url));
        let location = own.map_or_else(|| Location::new(url, access), Ok)?;
        // This fails if a directory is absent, which must not be created here.
        let store = if *is_command { Store::open_for_command(&location) } else { Store::open(&location) }?;
        if writes && location.directory().is_some() { Store::open_for_writing(&location) } else { Ok(store) }
    }
}

impl Objects for Stores {
    fn own(&self) -> Option<&str> {
        self.own.as_deref()
    }

    fn read(&self, archive: &str, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        self.with(archive, false, |store| store.get_range(name, range))
    }

    fn list(&self, archive: &str) -> io::Result<BTreeMap<String, u64>> {
        self.with(archive, false, Store::copy_sizes)
    }

    fn check_in_place(&self, archive: &str) -> io::Result<()> {
        self.read(archive, PROBE, None).map(drop)
    }

    fn create(&self, archive: &str, name: &str, data: Bytes) -> io::Result<()> {
        self.with(archive, true, |store| match store.create(name, &[data]) {
            Err(ArchiveError::Exists(_)) => Ok(()),
            result => result,
        })
    }

    fn delete(&self, archive: &str, name: &str) -> io::Result<()> {
        self.with(archive, true, |store| store.delete(std::iter::once(Ok(name.to_owned()))))
    }
}
