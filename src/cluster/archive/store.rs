//! Blocking access to the objects of an archive. Each thread opens its own `Store`.

use std::error::Error;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use comb_storage::io::background::{link_new, sleep};
use comb_storage::io::{
    AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, OsFs, create_data_dir, entropy, remove_if_there,
};
use futures_util::{StreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig,
};
use tokio::runtime::Runtime;

use super::location::{Backend, Location, holds_archive};
use super::object::{FILES, HOLDS, LOG, PROBE, SNAPSHOTS};
use super::panics::contain;
use super::transport::Connector;
use super::{ArchiveError, Result};

/// The folder for unfinished objects of a directory archive.
pub(super) const TEMPORARY: &str = "tmp";

/// How a store is used.
#[derive(Clone, Copy)]
struct Policy {
    /// Objects that are downloaded at the same time.
    downloads: usize,
    /// The limits for repeating one request.
    retries: usize,
    retry_timeout: Duration,
}

/// The daemon reports a failure soon, and then repeats the step itself.
const DAEMON: Policy = Policy { downloads: 2, retries: 3, retry_timeout: Duration::from_secs(15) };

/// A command waits for throttling and short outages to end.
const COMMAND: Policy = Policy { downloads: 8, retries: 1000, retry_timeout: Duration::from_secs(120) };

const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The time allowed for the next entry of a listing. It ends a series of empty pages.
const LIST_TIMEOUT: Duration = Duration::from_secs(180);

/// The maximum number of keys in one S3 deletion.
const DELETE_BATCH: usize = 1000;

/// The size of the buffer for direct writes. It fits into the processor's cache.
const WRITE_BYTES: usize = 512 << 10;

/// An entry of a listing.
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_seconds: i64,
}

pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// Set for a directory archive that was opened for writing.
    directory: Option<(PathBuf, OsFs)>,
    is_directory: bool,
    /// The last upload received a version id.
    is_versioned: AtomicBool,
    runtime: Runtime,
    policy: Policy,
}

impl Store {
    /// Opens an archive for reading in the daemon.
    pub fn open(location: &Location) -> Result<Store> {
        Store::new(location, DAEMON)
    }

    pub(super) fn open_for_command(location: &Location) -> Result<Store> {
        Store::new(location, COMMAND)
    }

    fn new(location: &Location, policy: Policy) -> Result<Store> {
        let objects: Arc<dyn ObjectStore> = match &location.0 {
            Backend::Directory(path) if !path.is_dir() => {
                return Err(ArchiveError::Invalid(format!("{} is not a directory", path.display())));
            }
            Backend::Directory(path) => Arc::new(LocalFileSystem::new_with_prefix(path).map_err(failure)?),
            Backend::S3 { prefix, builder, .. } => {
                let backoff = BackoffConfig { max_backoff: MAX_BACKOFF, ..BackoffConfig::default() };
                let retry =
                    RetryConfig { backoff, max_retries: policy.retries, retry_timeout: policy.retry_timeout };
                let bucket = builder.clone().with_http_connector(Connector).with_retry(retry).build();
                Arc::new(PrefixStore::new(bucket.map_err(failure)?, prefix.clone()))
            }
        };
        let runtime =
            tokio::runtime::Builder::new_current_thread().thread_name("archive-io").enable_all().build()?;
        let (is_directory, is_versioned) = (location.directory().is_some(), AtomicBool::new(false));
        Ok(Store { objects, directory: None, is_directory, is_versioned, runtime, policy })
    }

    /// Opens an archive for writing. A directory is created only here, so one that disappears later is an outage.
    pub(super) fn begin(location: &Location) -> Result<Store> {
        if let Some(root) = location.directory() {
            create_data_dir(root).and_then(|()| create_folders(&OsFs::new(root)?, root)).map_err(failure)?;
        }
        Store::open_for_writing(location)
    }

    pub(super) fn open_for_writing(location: &Location) -> Result<Store> {
        let Some(root) = location.directory() else { return Store::open(location) };
        check_present(root)?;
        Ok(Store {
            directory: Some((root.to_owned(), OsFs::new(root).map_err(failure)?)),
            ..Store::open(location)?
        })
    }

    pub(super) fn is_directory(&self) -> bool {
        self.is_directory
    }

    /// Whether the bucket keeps deleted objects. It is known after an upload.
    pub(super) fn is_versioned(&self) -> bool {
        self.is_versioned.load(Relaxed)
    }

    fn run<T>(&self, request: impl Future<Output = T>) -> Result<T> {
        contain(|| self.runtime.block_on(request))
    }

    /// Stores a new object durably and atomically. Fails with `Exists` only if an object has that name.
    pub(super) fn create(&self, name: &str, parts: &[Bytes]) -> Result<()> {
        if let Some((root, fs)) = &self.directory {
            let created = match create_file(fs, root, name, parts) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && root.join(PROBE).exists() => {
                    create_folders(fs, root).and_then(|()| create_file(fs, root, name, parts))
                }
                created => created,
            };
            return created.map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => ArchiveError::Exists(name.to_owned()),
                _ => failure(error),
            });
        }
        let (path, payload) = (ObjectPath::from(name), PutPayload::from_iter(parts.iter().cloned()));
        for pause_ms in [0, 100, 200, 400] {
            sleep(Duration::from_millis(pause_ms));
            match self.run(self.objects.put_opts(&path, payload.clone(), PutMode::Create.into()))? {
                // The library also reports status 409 like this, which means that nothing was stored.
                Err(object_store::Error::AlreadyExists { .. }) => {
                    if self.exists(name)? {
                        return Err(ArchiveError::Exists(name.to_owned()));
                    }
                }
                result => {
                    // A bucket whose versioning is suspended gives the id "null", and still has its earlier versions.
                    self.is_versioned.fetch_or(result.map_err(failure)?.version.is_some(), Relaxed);
                    return Ok(());
                }
            }
        }
        Err(ArchiveError::Store(format!(
            "cannot access the archive: the store rejects {name} as a conflicting write, but does not have it"
        )))
    }

    pub(super) fn exists(&self, name: &str) -> Result<bool> {
        match self.run(self.objects.head(&ObjectPath::from(name)))? {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            result => result.map(|_| true).map_err(failure),
        }
    }

    pub(super) fn get(&self, name: &str) -> Result<Bytes> {
        self.get_range(name, None)
    }

    pub(super) fn get_range(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        self.run(self.download(name, range))?
    }

    /// Downloads objects in order, several ahead. Do not continue after a `Store` error.
    pub(super) fn get_all(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> impl Iterator<Item = (String, Result<Bytes>)> {
        let downloads = stream::iter(names).map(move |name| async move {
            let result = self.download(&name, None).await;
            (name, result)
        });
        let mut downloads = Box::pin(downloads.buffered(self.policy.downloads));
        std::iter::from_fn(move || {
            self.run(downloads.next()).unwrap_or_else(|error| Some((String::new(), Err(error))))
        })
    }

    async fn download(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        match self.objects.get_opts(&ObjectPath::from(name), GetOptions::new().with_range(range)).await {
            Ok(found) => found.bytes().await.map_err(failure),
            Err(object_store::Error::NotFound { .. }) => Err(ArchiveError::Missing(name.to_owned())),
            Err(error) => Err(failure(error)),
        }
    }

    /// The objects of a folder whose names sort after `after`, fetched page by page. Only a bucket lists them in order.
    /// Do not continue after an error.
    pub(super) fn list(
        &self,
        folder: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = Result<Listed>> + use<'_> {
        let (folder, _runtime) = (ObjectPath::from(folder), self.runtime.enter());
        let mut listing = match after {
            Some(name) => self.objects.list_with_offset(Some(&folder), &ObjectPath::from(name)),
            None => self.objects.list(Some(&folder)),
        };
        let (mut count, mut seen) = (0_u64, None);
        let mut next = move || {
            let next = self.run(async { tokio::time::timeout(LIST_TIMEOUT, listing.next()).await })?;
            let Some(object) = next.map_err(failure)?.transpose().map_err(failure)? else { return Ok(None) };
            // A listing whose pages repeat would never end. This is Brent's cycle detection.
            if seen.as_ref() == Some(&object.location) {
                return Err(ArchiveError::unexpected_response());
            }
            count += 1;
            if count.is_power_of_two() {
                seen = Some(object.location.clone());
            }
            let modified_seconds = object.last_modified.timestamp();
            Ok(Some(Listed { name: object.location.into(), bytes: object.size, modified_seconds }))
        };
        std::iter::from_fn(move || next().transpose())
    }

    pub(super) fn names(
        &self,
        folder: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = Result<String>> + use<'_> {
        self.list(folder, after).map(|object| Ok(object?.name))
    }

    /// Deletes objects, up to the first failure. Those of a directory are deleted in the given order.
    pub(super) fn delete(&self, names: impl Iterator<Item = Result<String>>) -> Result<()> {
        let mut names = names.fuse().peekable();
        if let Some((root, fs)) = &self.directory {
            return names.try_for_each(|name| remove_if_there(fs, &root.join(name?)).map_err(failure));
        }
        while names.peek().is_some() {
            let batch = names.by_ref().take(DELETE_BATCH).collect::<Result<Vec<_>>>()?;
            let paths = stream::iter(batch).map(|name| Ok(ObjectPath::from(name))).boxed();
            let mut results = self.objects.delete_stream(paths);
            while let Some(result) = self.run(results.next())? {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(failure(error)),
                }
            }
        }
        Ok(())
    }
}

pub(super) fn check_present(root: &Path) -> Result<()> {
    let absent = || ArchiveError::Store(format!("cannot access the archive: {} holds none", root.display()));
    holds_archive(root).then_some(()).ok_or_else(absent)
}

fn create_folders(fs: &OsFs, root: &Path) -> io::Result<()> {
    for folder in [LOG, SNAPSHOTS, FILES, comb_storage::format::stub::FOLDER, HOLDS, TEMPORARY] {
        fs.create_dir(&root.join(folder))?;
    }
    fs.sync_dir(root)
}

/// Writes an object of a directory archive, padded to whole blocks. Unlike `LocalFileSystem`, this bypasses the page cache,
/// which consumers need for messages, and gives other users no access.
fn create_file(fs: &OsFs, root: &Path, name: &str, parts: &[Bytes]) -> io::Result<()> {
    let (temporary, path) =
        (root.join(TEMPORARY).join(format!("{:016x}", entropy::random_u64())), root.join(name));
    let file = fs.open(&temporary, OpenMode::Create)?;
    let published = write_padded(&file, parts).and_then(|()| link_new(&temporary, &path));
    // Retention deletes the file if this fails.
    let _ = fs.remove(&temporary);
    // An existing object may be from an attempt in which this failed.
    fs.sync_dir(path.parent().unwrap_or(root))?;
    published
}

fn write_padded(file: &impl FsFile, parts: &[Bytes]) -> io::Result<()> {
    let total = parts.iter().map(Bytes::len).sum::<usize>().next_multiple_of(BLOCK_BYTES);
    file.allocate_zeroed(total as u64)?;
    let (mut buffer, mut position) = (AlignedBuf::with_capacity(WRITE_BYTES.min(total)), 0);
    for part in parts {
        let mut rest = &part[..];
        while !rest.is_empty() {
            let (piece, later) = rest.split_at(rest.len().min(WRITE_BYTES - buffer.len()));
            buffer.extend_from_slice(piece);
            rest = later;
            if buffer.len() == WRITE_BYTES {
                file.write_at(position, &buffer)?;
                position += WRITE_BYTES as u64;
                buffer.clear();
            }
        }
    }
    if !buffer.is_empty() {
        buffer.pad_to_block();
        file.write_at(position, &buffer)?;
    }
    file.sync_data()
}

/// Describes a failure with its root cause. Of an S3 error document only the code is kept, because the rest can quote the
/// signed request, and `/health` is public.
pub(super) fn failure(error: impl Error + 'static) -> ArchiveError {
    let mut text = error.to_string();
    let cause = std::iter::successors(Some(&error as &dyn Error), |&error| error.source()).last();
    if let Some(cause) = cause.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    if let Some((before, document)) = text.split_once('<') {
        let code = document.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
        text = format!("{before}{}", code.map_or("", |(code, _)| code));
    }
    let remedy = match text.ends_with("InvalidObjectState") {
        true => "; the object is in an offline storage class, so restore it in the bucket first",
        false => "",
    };
    let text: String = text.trim().chars().filter(|c| !c.is_control()).take(500).collect();
    ArchiveError::Store(format!("cannot access the archive: {text}{remedy}"))
}
