//! Reads the uncompressed contents of an archived file, through the cache of fetched chunks.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::{Fetcher, HeldChunks, Need};
use crate::cache::Cache;
use crate::format::stub::{CHUNK_BYTES, Half, RemoteCopy};
use crate::io::{FsFile, ReadAt, Unavailable};
use crate::log::content::Content;
use crate::sync::Mutex;
use crate::types::FileNumber;

/// The maximum number of remote files whose block tables are in memory.
const OPEN_MAX: usize = 64;

/// The number of attempts that a read makes if the local cache fails to return its chunks.
const READ_ATTEMPTS: u32 = 3;

/// What a read does while its chunks are being fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    Block,
    /// The read fails with `Unavailable::Pending` instead of waiting.
    Never,
}

/// The stored, possibly compressed bytes of a remote file. The caller must hold the chunks that it reads in the cache.
#[derive(Clone)]
struct CachedFile {
    fetcher: Arc<Fetcher>,
    id: (Half, FileNumber),
    bytes: u64,
    path: PathBuf,
}

impl ReadAt for CachedFile {
    fn read_at(&self, mut position: u64, bytes: usize) -> io::Result<Bytes> {
        if position.saturating_add(bytes as u64) > self.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut data = vec![0; bytes];
        let mut rest = data.as_mut_slice();
        while !rest.is_empty() {
            let (chunk, at) = ((position / CHUNK_BYTES) as usize, position % CHUNK_BYTES);
            let (piece, later) = rest.split_at_mut(rest.len().min((CHUNK_BYTES - at) as usize));
            self.fetcher
                .cached((self.id.0, self.id.1, chunk))
                .ok_or(io::ErrorKind::NotFound)?
                .read(at, piece)?;
            (position, rest) = (position + piece.len() as u64, later);
        }
        Ok(data.into())
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl FsFile for CachedFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }
}

type OpenFile = Arc<Content<CachedFile>>;

/// The most recently opened files.
#[derive(Default)]
pub(super) struct OpenFiles(Mutex<Cache<(Half, FileNumber), OpenFile>>);

impl OpenFiles {
    fn open(&self, file: &CachedFile) -> io::Result<OpenFile> {
        if let Some(open) = self.0.lock().get(&file.id) {
            return Ok(open);
        }
        let opened = Arc::new(Content::new(file.clone())?);
        self.0.lock().insert(file.id, Arc::clone(&opened), 1, OPEN_MAX);
        Ok(opened)
    }

    pub(super) fn close(&self, segment: FileNumber) {
        self.0.lock().retain(|id| id.1 != segment);
    }
}

pub struct RemoteReader {
    pub(super) copy: Arc<RemoteCopy>,
    file: CachedFile,
    files: Arc<OpenFiles>,
    wait: Wait,
}

impl RemoteReader {
    pub(super) fn new(
        fetcher: &Arc<Fetcher>,
        files: &Arc<OpenFiles>,
        copy: Arc<RemoteCopy>,
        half: Half,
        wait: Wait,
    ) -> RemoteReader {
        let (id, bytes, path) = ((half, copy.segment), copy.file(half).bytes, copy.name().into());
        let file = CachedFile { fetcher: Arc::clone(fetcher), id, bytes, path };
        RemoteReader { copy, file, files: Arc::clone(files), wait }
    }
}

impl ReadAt for RemoteReader {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let (CachedFile { fetcher, id: (half, _), .. }, mut held, mut attempts) =
            (&self.file, HeldChunks::default(), 0);
        let range = position..position.saturating_add(bytes as u64);
        if range.end > self.copy.file(*half).logical_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        loop {
            let finished = fetcher.finished();
            match fetcher.hold(&self.copy, *half, &range, Need::Now, &mut held) {
                Err(Unavailable::Pending) if self.wait == Wait::Block => {
                    fetcher.wait(finished);
                    continue;
                }
                result => result?,
            }
            let error = match self.files.open(&self.file).and_then(|file| file.read_at(position, bytes)) {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            // Discard the cached chunks so that they are fetched again. `NotFound` means that another reader has just
            // done so.
            if error.kind() != io::ErrorKind::NotFound {
                self.discard_cached();
            }
            (held, attempts) = (HeldChunks::default(), attempts + 1);
            if attempts == READ_ATTEMPTS {
                return Err(Unavailable::Failed(format!("cannot read the local cache: {error}")).into());
            }
        }
    }

    /// Starts the fetches for all runs of a response together.
    fn with_cache(&self, reads: &mut dyn FnMut(&mut crate::io::CachedRead<'_>)) {
        let mut held = HeldChunks::default();
        reads(&mut |position, buffer| {
            let range = position..position + buffer.len() as u64;
            // Ignore a failure here, because the actual read will report it.
            let _ = self.file.fetcher.hold(&self.copy, self.file.id.0, &range, Need::Soon, &mut held);
            false
        });
    }

    fn decompresses(&self) -> bool {
        self.file.bytes < self.copy.file(self.file.id.0).logical_bytes
    }

    fn discard_cached(&self) -> bool {
        self.files.close(self.copy.segment);
        self.file.fetcher.evict(self.copy.segment);
        true
    }

    fn path(&self) -> &Path {
        &self.file.path
    }
}

/// A reader that keeps chunks in the cache.
struct Holding {
    file: Arc<dyn ReadAt>,
    _held: HeldChunks,
}

impl HeldChunks {
    /// Keeps the chunks for as long as the returned reader exists.
    pub fn with(self, file: Arc<dyn ReadAt>) -> Arc<dyn ReadAt> {
        Arc::new(Holding { file, _held: self })
    }
}

impl ReadAt for Holding {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        self.file.read_at(position, bytes)
    }

    fn discard_cached(&self) -> bool {
        self.file.discard_cached()
    }

    fn path(&self) -> &Path {
        self.file.path()
    }
}
