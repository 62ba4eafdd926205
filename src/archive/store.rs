//! Blocking access to the objects of an archive. Each thread opens its own `Store`.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig};
use tokio::runtime::Runtime;

use super::location::{Backend, Location};
use super::object::{FILES, LOG, SNAPSHOTS};
use super::transport::Connector;
use super::{ArchiveError, Result};
use crate::io::background::link_new;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, OsFs, create_data_dir, entropy};

/// The folder for unfinished objects of a directory archive.
pub(super) const TEMPORARY: &str = "tmp";

/// Objects that are downloaded at the same time.
const DOWNLOADS: usize = 8;

/// The size of the buffer for direct writes. It fits into the processor's cache.
const WRITE_BYTES: usize = 512 << 10;

/// An entry of a listing.
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_seconds: i64,
}

pub(super) struct Store {
    objects: Arc<dyn ObjectStore>,
    /// Set for a directory archive that was opened for writing.
    directory: Option<(PathBuf, OsFs)>,
    runtime: Runtime,
}

impl Store {
    /// Opens an archive for reading.
    pub(super) fn open(location: &Location) -> Result<Store> {
        let objects: Arc<dyn ObjectStore> = match &location.0 {
            Backend::Directory(path) if !path.is_dir() => {
                return Err(ArchiveError::Invalid(format!("{} is not a directory", path.display())));
            }
            Backend::Directory(path) => Arc::new(LocalFileSystem::new_with_prefix(path).map_err(failure)?),
            Backend::S3 { prefix, builder, .. } => {
                let backoff =
                    BackoffConfig { max_backoff: Duration::from_secs(1), ..BackoffConfig::default() };
                let retry = RetryConfig { backoff, max_retries: 3, retry_timeout: Duration::from_secs(15) };
                let bucket = builder.clone().with_http_connector(Connector).with_retry(retry).build();
                Arc::new(PrefixStore::new(bucket.map_err(failure)?, prefix.clone()))
            }
        };
        let runtime =
            tokio::runtime::Builder::new_current_thread().thread_name("archive-io").enable_all().build()?;
        Ok(Store { objects, directory: None, runtime })
    }

    /// Opens an archive for writing. A directory is created only here, so one that disappears later is an outage.
    pub(super) fn open_for_writing(location: &Location) -> Result<Store> {
        let Some(root) = location.directory() else { return Store::open(location) };
        create_data_dir(root).map_err(failure)?;
        let fs = OsFs::new(root).map_err(failure)?;
        for folder in [LOG, SNAPSHOTS, FILES, TEMPORARY] {
            fs.create_dir(&root.join(folder)).map_err(failure)?;
        }
        fs.sync_dir(root).map_err(failure)?;
        Ok(Store { directory: Some((root.to_owned(), fs)), ..Store::open(location)? })
    }

    /// Stores a new object durably and atomically. Fails with `Exists` if the name is taken.
    pub(super) fn create(&self, name: &str, parts: &[Bytes]) -> Result<()> {
        if let Some((root, fs)) = &self.directory {
            return create_file(fs, root, name, parts).map_err(|error| match error.kind() {
                io::ErrorKind::AlreadyExists => ArchiveError::Exists(name.to_owned()),
                _ => failure(error),
            });
        }
        let (path, payload) = (ObjectPath::from(name), PutPayload::from_iter(parts.iter().cloned()));
        match self.runtime.block_on(self.objects.put_opts(&path, payload, PutMode::Create.into())) {
            Err(object_store::Error::AlreadyExists { .. }) => Err(ArchiveError::Exists(name.to_owned())),
            result => result.map(drop).map_err(failure),
        }
    }

    pub(super) fn get(&self, name: &str) -> Result<Bytes> {
        self.runtime.block_on(self.download(name))
    }

    /// Downloads objects in order, several ahead.
    pub(super) fn get_all(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> impl Iterator<Item = (String, Result<Bytes>)> {
        let downloads = stream::iter(names).map(move |name| async move {
            let result = self.download(&name).await;
            (name, result)
        });
        let mut downloads = Box::pin(downloads.buffered(DOWNLOADS));
        std::iter::from_fn(move || self.runtime.block_on(downloads.next()))
    }

    async fn download(&self, name: &str) -> Result<Bytes> {
        match self.objects.get(&ObjectPath::from(name)).await {
            Ok(found) => found.bytes().await.map_err(failure),
            Err(object_store::Error::NotFound { .. }) => Err(ArchiveError::Missing(name.to_owned())),
            Err(error) => Err(failure(error)),
        }
    }

    /// The objects of a folder whose names sort after `after`, in order.
    pub(super) fn list(&self, folder: &str, after: Option<&str>) -> Result<Vec<Listed>> {
        let folder = ObjectPath::from(folder);
        let mut listed: Vec<Listed> = self
            .runtime
            .block_on(async {
                let listing = match after {
                    Some(name) => self.objects.list_with_offset(Some(&folder), &ObjectPath::from(name)),
                    None => self.objects.list(Some(&folder)),
                };
                let listing = listing.map_ok(|object| Listed {
                    name: object.location.into(),
                    bytes: object.size,
                    modified_seconds: object.last_modified.timestamp(),
                });
                listing.try_collect().await
            })
            .map_err(failure)?;
        listed.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(listed)
    }

    pub(super) fn delete(&self, names: Vec<String>) -> Result<()> {
        let paths = stream::iter(names).map(|name| Ok(ObjectPath::from(name))).boxed();
        self.runtime.block_on(async {
            let mut results = self.objects.delete_stream(paths);
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(failure(error)),
                }
            }
            Ok(())
        })
    }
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
    published?;
    fs.sync_dir(path.parent().unwrap_or(root))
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
    ArchiveError::Store(format!(
        "cannot access the archive: {}",
        text.trim().chars().take(500).collect::<String>()
    ))
}
