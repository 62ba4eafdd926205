//! Reads segments through a fixed number of file descriptors.
//!
//! Code that needs a segment holds its [`Reader`], which has the path but no descriptor. The thread that reads opens
//! the file, which then stays in a pool of a fixed size until another segment needs its place. The number of
//! descriptors thus depends neither on the length of the log nor on the number of responses in progress. The storage
//! thread only hands out readers, so it opens no file and takes no lock. It must not read through them, because a read
//! can block.
//!
//! Reads use the page cache, although writes bypass it. Partitions are interleaved in a segment, so a block that was
//! read for one consumer often has the messages of the next. A write invalidates the cached pages of its range, and
//! checksums would reveal stale data.
//!
//! Invariants:
//! - Each segment has one reader, which is never replaced, so its `Arc` count tells whether the file may still be read.
//!   The removal of segments relies on that count, and the pool must therefore hold only files, never readers.
//! - The pool never has more open files than places. If all are in use, a read waits for one. This cannot deadlock,
//!   because a read holds one file and waits for nothing else.
//! - The reader of a dropped segment is not handed out again, but existing holders may continue to read. Before the
//!   file is unlinked, [`Reader::keep`] opens it for them. Such files do not count toward the pool's limit, and stay
//!   open only until the responses that began before the removal have finished.
//! - If a file cannot be opened, only the read that needed it fails.

mod prefetch;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, OnceLock, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use hashbrown::HashMap;

use self::prefetch::Prefetch;
use crate::cache::Cache;
use crate::format::file_header::FileKind;
use crate::io::{CachedRead, Fs, FsFile, OpenMode, ReadAt, page_cache};
use crate::log::content::Content;
use crate::log::files::Layout;
use crate::sync::Mutex;
use crate::types::FileNumber;

/// The default maximum number of segments that are open for reading. It suits a limit of 256 descriptors.
const OPEN_MAX: usize = 64;

/// Default memory for the block tables and dictionaries of open compressed segments.
const TABLE_BYTES_MAX: usize = 64 << 20;

/// The maximum memory for caching decompressed runs. The cache is also limited to half the memory for block tables.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// Reads below this size are not cached, and are decompressed each time.
const DECODED_BYTES_MIN: usize = 8 << 10;

/// The readers of all segments that were not dropped.
#[derive(Debug)]
pub struct Readers<File> {
    layout: Layout,
    pool: Arc<SegmentPool<File>>,
    segments: HashMap<FileNumber, Arc<Reader<File>>>,
}

impl<File: FsFile> Readers<File> {
    /// Creates an empty set of readers for the segments in `layout`.
    #[must_use]
    pub fn new<F: Fs<File = File>>(fs: &F, layout: &Layout) -> Readers<File> {
        let fs = fs.clone();
        Readers::with_places(layout, OPEN_MAX, Box::new(move |path| fs.open(path, OpenMode::Cached)))
    }

    fn with_places(layout: &Layout, places: usize, open: Opener<File>) -> Readers<File> {
        let files = Mutex::new(PoolState {
            open: HashMap::new(),
            places,
            opening: 0,
            waiting: 0,
            uses: 0,
            replacements: 0,
            table_bytes_max: TABLE_BYTES_MAX,
            decoded: Cache::default(),
        });
        let pool = Arc::new(SegmentPool { open, files, freed: Condvar::new() });
        Readers { layout: layout.clone(), pool, segments: HashMap::new() }
    }

    /// Sets the maximum number of open segments.
    pub fn set_open_max(&self, places: usize) {
        self.pool.files.lock().places = places;
    }

    /// Limits the memory for the block tables and dictionaries of compressed segments.
    pub fn set_table_bytes_max(&self, bytes: usize) {
        self.pool.files.lock().table_bytes_max = bytes;
    }

    /// A function that closes a segment whose file was replaced. Reads that are in progress finish on the old file.
    pub(crate) fn closer(&self) -> impl Fn(FileNumber) + Send + Sync + use<File> {
        let pool = Arc::clone(&self.pool);
        move |segment| {
            pool.files.lock().replacements += 1;
            pool.close(segment);
            pool.freed.notify_all();
        }
    }

    /// Adds a reader for a segment whose file has this size, unless the segment already has one.
    pub fn add(&mut self, segment: FileNumber, file_bytes: u64) {
        self.segments.entry(segment).or_insert_with(|| {
            Arc::new(Reader {
                segment,
                file_bytes,
                path: self.layout.path(FileKind::Segment, segment),
                pool: Arc::clone(&self.pool),
                kept: OnceLock::new(),
                is_compressed: false.into(),
                prefetch: Prefetch::new(file_bytes),
            })
        });
    }

    /// Returns the reader of a segment, or `None` if the segment is unknown or was dropped.
    #[must_use]
    pub fn get(&self, segment: FileNumber) -> Option<&Arc<Reader<File>>> {
        self.segments.get(&segment)
    }

    /// Removes the reader of a dropped segment, and returns it for the code that will delete the file.
    pub fn remove(&mut self, segment: FileNumber) -> Option<Arc<Reader<File>>> {
        self.segments.remove(&segment)
    }
}

/// Reads one segment, whether it is open or not.
#[derive(Debug)]
pub struct Reader<File> {
    segment: FileNumber,
    /// The size of the file, which depends on the settings at the time when it was created.
    pub(super) file_bytes: u64,
    path: PathBuf,
    pool: Arc<SegmentPool<File>>,
    /// The open file, set by `keep` before the file is unlinked.
    kept: OnceLock<Content<File>>,
    /// Whether the segment was compressed when it was last read through `with_cache`.
    is_compressed: AtomicBool,
    prefetch: Prefetch,
}

impl<File: FsFile> Reader<File> {
    /// Opens the file and keeps it open for as long as this reader exists. Call it only just before unlinking the file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The caller must then not unlink it.
    pub fn keep(&self) -> io::Result<()> {
        if self.kept.get().is_none() {
            let file = Content::new((self.pool.open)(&self.path)?)?;
            // Only one thread removes segments, so the value cannot have been set since the check.
            let _ = self.kept.set(file);
        }
        Ok(())
    }
}

impl<File: FsFile> ReadAt for Reader<File> {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        if let Some(file) = self.kept.get() {
            return file.read_at(position, bytes);
        }
        match self.pool.borrow(self.segment, &self.path) {
            Ok(borrowed) => borrowed.read_at(position, bytes),
            // The file may have been unlinked since the check above. In that case, `keep` has opened it first.
            Err(error) => self.kept.get().ok_or(error)?.read_at(position, bytes),
        }
    }

    fn try_read_at(&self, position: u64, bytes: usize) -> Option<Bytes> {
        // Opening the file could wait for the device or for a descriptor.
        let file = self.pool.files.lock().lend(self.segment)?;
        let borrowed = BorrowedSegment { pool: &self.pool, segment: self.segment, file: Some(file) };
        let mut data = vec![0; bytes];
        let file = borrowed.content().stored().descriptor()?;
        let mut read =
            |position, buffer: &mut [u8]| page_cache::read_cached(file, position, buffer) == Some(true);
        borrowed.read_through(position, &mut data, &mut read).then(|| data.into())
    }

    fn with_cache(&self, reads: &mut dyn FnMut(&mut CachedRead<'_>)) {
        let borrowed = self.pool.borrow(self.segment, &self.path).ok();
        let content = borrowed.as_ref().map(BorrowedSegment::content);
        self.is_compressed.store(content.is_some_and(Content::is_compressed), Relaxed);
        let Some((borrowed, file)) = borrowed.as_ref().zip(content.and_then(|it| it.stored().descriptor()))
        else {
            return reads(&mut |_, _| false);
        };
        let mut requested = 0;
        let mut read = |position, buffer: &mut [u8]| {
            let is_cached = page_cache::read_cached(file, position, buffer);
            if is_cached == Some(false) {
                page_cache::prefetch(file, self.prefetch.widen(position..position + buffer.len() as u64));
            }
            is_cached == Some(true)
        };
        reads(&mut |position, buffer| {
            requested += buffer.len() as u64;
            borrowed.read_through(position, buffer, &mut read)
        });
        self.prefetch.count(requested);
    }

    fn decompresses(&self) -> bool {
        self.is_compressed.load(Relaxed)
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl<File> Drop for Reader<File> {
    /// Closes the file, because no further read of this segment is possible.
    fn drop(&mut self) {
        self.pool.close(self.segment);
    }
}

type Opener<File> = Box<dyn Fn(&Path) -> io::Result<File> + Send + Sync>;

struct SegmentPool<File> {
    open: Opener<File>,
    /// The contents stay valid after a panic, because no code can panic in the middle of an update.
    files: Mutex<PoolState<File>>,
    /// Notified when a read ends or a place in the pool becomes free.
    freed: Condvar,
}

struct PoolState<File> {
    open: HashMap<FileNumber, OpenSegment<File>>,
    places: usize,
    /// The number of threads that wait for a place. It avoids the system call of a notification if there are none.
    waiting: usize,
    /// Counts reads, to find the least recently used file.
    uses: u64,
    /// The number of places that are reserved for files that are being opened.
    opening: usize,
    /// Counts replaced files, so that a descriptor that was opened meanwhile is not kept.
    replacements: u64,
    table_bytes_max: usize,
    /// Large decompressed runs, by segment, position and size. Without this cache, every pop that takes a part of a run
    /// would decompress the run from its start.
    decoded: Cache<(FileNumber, u64, usize), Bytes>,
}

impl<File> PoolState<File> {
    /// Starts a read of a segment if it is open.
    fn lend(&mut self, segment: FileNumber) -> Option<Arc<Content<File>>> {
        let open = self.open.get_mut(&segment)?;
        self.uses += 1;
        (open.reads, open.last_use) = (open.reads + 1, self.uses);
        Some(Arc::clone(&open.file))
    }

    /// Removes the least recently used file that is not being read and satisfies `matches`.
    fn evict(&mut self, matches: impl Fn(&OpenSegment<File>) -> bool) -> Option<OpenSegment<File>> {
        let idle = self.open.values().filter(|open| open.reads == 0 && matches(open));
        let (_, oldest) = idle.map(|open| (open.last_use, open.segment)).min()?;
        self.open.remove(&oldest)
    }

    /// The pool's entry for a file that is being read, unless the file has been replaced since.
    fn entry_of(&mut self, segment: FileNumber, file: &Content<File>) -> Option<&mut OpenSegment<File>> {
        self.open.get_mut(&segment).filter(|open| std::ptr::eq(&*open.file, file))
    }
}

struct OpenSegment<File> {
    segment: FileNumber,
    file: Arc<Content<File>>,
    table_bytes: usize,
    /// The number of reads in progress. A file is evicted only if there are none, since its descriptor would stay open.
    reads: usize,
    last_use: u64,
}

impl<File> fmt::Debug for SegmentPool<File> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentPool").finish_non_exhaustive()
    }
}

impl<File> SegmentPool<File> {
    /// Returns the file of a segment for one read. It opens the file if necessary, and waits if the pool has no free
    /// place.
    fn borrow(&self, segment: FileNumber, path: &Path) -> io::Result<BorrowedSegment<'_, File>>
    where
        File: FsFile,
    {
        let mut files = self.files.lock();
        let closed = loop {
            if let Some(file) = files.lend(segment) {
                return Ok(BorrowedSegment { pool: self, segment, file: Some(file) });
            }
            if files.open.len() + files.opening < files.places {
                break None;
            }
            if let Some(oldest) = files.evict(|_| true) {
                break Some(oldest);
            }
            files.waiting += 1;
            files = self.freed.wait(files).unwrap_or_else(PoisonError::into_inner);
            files.waiting -= 1;
        };
        files.opening += 1;
        let replacements = files.replacements;
        drop(files);
        // The evicted file is closed outside the lock, and before the next one is opened.
        drop(closed);
        let opened = self.open_or_make_room(path).and_then(Content::new);
        let opened = opened.and_then(|file| Ok((file.load()?, Arc::new(file))));
        let mut files = self.files.lock();
        files.opening -= 1;
        let (table_bytes, file) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                drop(files);
                self.freed.notify_one();
                return Err(error);
            }
        };
        if files.replacements != replacements {
            return Ok(BorrowedSegment { pool: self, segment, file: Some(file) });
        }
        while table_bytes > 0
            && files.open.values().map(|open| open.table_bytes).sum::<usize>() + table_bytes
                > files.table_bytes_max
            && files.evict(|open| open.table_bytes > 0).is_some()
        {}
        // If another read opened the segment meanwhile, this descriptor is closed.
        files.open.entry(segment).or_insert(OpenSegment {
            segment,
            file,
            table_bytes,
            reads: 0,
            last_use: 0,
        });
        Ok(BorrowedSegment { pool: self, segment, file: files.lend(segment) })
    }

    /// Opens a file. If that fails although the file exists, the process may be out of descriptors, so this closes the
    /// pool's idle files and tries once more.
    fn open_or_make_room(&self, path: &Path) -> io::Result<File> {
        match (self.open)(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                if !self.close_if(|open| open.reads == 0) {
                    return Err(error);
                }
                self.freed.notify_all();
                (self.open)(path)
            }
            opened => opened,
        }
    }

    fn close(&self, segment: FileNumber) {
        self.close_if(|open| open.segment == segment);
        self.files.lock().decoded.retain(|key| key.0 != segment);
    }

    /// Removes the matching files from the pool, and returns whether there were any. Each closes when its last read
    /// ends.
    fn close_if(&self, is_meant: impl Fn(&OpenSegment<File>) -> bool) -> bool {
        let mut files = self.files.lock();
        let closed: Vec<_> = files.open.extract_if(|_, open| is_meant(open)).collect();
        drop(files);
        !closed.is_empty()
    }
}

/// A file of the pool that is in use for a read. Dropping it ends the read.
struct BorrowedSegment<'a, File> {
    pool: &'a SegmentPool<File>,
    segment: FileNumber,
    /// It is `None` only while the value is being dropped.
    file: Option<Arc<Content<File>>>,
}

impl<File: FsFile> BorrowedSegment<'_, File> {
    fn content(&self) -> &Content<File> {
        self.file.as_ref().unwrap_or_else(|| unreachable!("the file is taken only on drop"))
    }

    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        if let Some(data) = self.decoded(position, bytes) {
            return Ok(data);
        }
        self.content()
            .read_at(position, bytes)
            .inspect(|data| self.remember(position, bytes, || data.clone()))
    }

    fn read_through(&self, position: u64, out: &mut [u8], read: &mut CachedRead<'_>) -> bool {
        if let Some(data) = self.decoded(position, out.len()) {
            out.copy_from_slice(&data);
        } else if self.content().read_through(position, out, read) {
            self.remember(position, out.len(), || Bytes::copy_from_slice(out));
        } else {
            return false;
        }
        true
    }

    fn is_cacheable(&self, bytes: usize) -> bool {
        bytes >= DECODED_BYTES_MIN && self.content().is_compressed()
    }

    fn decoded(&self, position: u64, bytes: usize) -> Option<Bytes> {
        self.is_cacheable(bytes)
            .then(|| self.pool.files.lock().decoded.get(&(self.segment, position, bytes)))?
    }

    fn remember(&self, position: u64, bytes: usize, data: impl FnOnce() -> Bytes) {
        if self.is_cacheable(bytes) {
            let (data, mut files) = (data(), self.pool.files.lock());
            let bytes_max = DECODED_BYTES_MAX.min(files.table_bytes_max / 2);
            // Data from a file that has been replaced is not cached, because that file may have been corrupt.
            if files.entry_of(self.segment, self.content()).is_some() {
                files.decoded.insert((self.segment, position, bytes), data, bytes, bytes_max);
            }
        }
    }
}

impl<File> Drop for BorrowedSegment<'_, File> {
    fn drop(&mut self) {
        let Some(file) = self.file.take() else { return };
        let mut files = self.pool.files.lock();
        let Some(open) = files.entry_of(self.segment, &file) else {
            // Closing a replaced file frees its disk space, which is too slow to do while holding the lock.
            drop(files);
            return self.pool.freed.notify_all();
        };
        open.reads -= 1;
        // The reference is dropped under the lock, so that a thread that evicts the file really frees a descriptor.
        drop(file);
        if files.waiting > 0 {
            self.pool.freed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests;
