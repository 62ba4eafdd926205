//! Reading segments without a descriptor for each of them.
//!
//! Whoever reads a segment holds its `Reader`: a name, not a descriptor. The file is opened where it is read, by the
//! thread that reads it, and stays open in a pool of a fixed size until another segment wants its place. So neither a
//! long log nor many answers in flight, each of them over many segments, take more descriptors than the pool has places,
//! and the storage thread, which only hands readers out, opens nothing and takes no lock. A read that finds its segment
//! closed pays an `open` of some microseconds in front of a read of the medium.
//!
//! Reads go through the page cache, writes past it: messages of one partition stand between those of others, so a block that
//! is read for one consumer has what the next one wants. A write drops what the cache held of its place, and checksums
//! would tell.
//!
//! Invariants:
//! - There is one reader per segment, and it is never replaced: its `Arc` count says whether anybody else may still read
//!   the file, open or not. Removal goes by that count, so the pool must hold files only, never readers.
//! - No more files are open than the pool has places. A read that finds all of them being read from waits for one; that
//!   ends, since a read holds one file and waits for nothing else.
//! - A segment that was dropped gets no new holder. Those from before may read on: before removal takes the name away
//!   it has the reader keep the file open for them (`keep`). These files are on top of the pool's, and as few as
//!   answers that are older than the removal of what they read.
//! - A file that cannot be opened is an error of that read, like any other.
//!
//! Must not: be read from by the storage thread.

mod prefetch;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, OnceLock, PoisonError};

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

/// Default maximum of segments that are open for reads: small enough for a limit of 256 descriptors.
const OPEN_MAX: usize = 64;

/// Default memory for the block tables and dictionaries of open compressed segments.
const TABLE_BYTES_MAX: usize = 64 << 20;

/// Maximum memory for decoded runs. They also get no more than half as much as the tables.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// Smaller reads are decoded again.
const DECODED_BYTES_MIN: usize = 8 << 10;

/// The readers of all segments that were not dropped.
#[derive(Debug)]
pub struct Readers<File> {
    layout: Layout,
    pool: Arc<Pool<File>>,
    segments: HashMap<FileNumber, Arc<Reader<File>>>,
}

impl<File: FsFile> Readers<File> {
    /// None yet.
    #[must_use]
    pub fn new<F: Fs<File = File>>(fs: &F, layout: &Layout) -> Readers<File> {
        let fs = fs.clone();
        Readers::with_places(layout, OPEN_MAX, Box::new(move |path| fs.open(path, OpenMode::Cached)))
    }

    fn with_places(layout: &Layout, places: usize, open: Opener<File>) -> Readers<File> {
        let files = Mutex::new(Files {
            open: HashMap::new(),
            places,
            opening: 0,
            waiting: 0,
            uses: 0,
            replacements: 0,
            table_bytes_max: TABLE_BYTES_MAX,
            decoded: Cache::default(),
        });
        let pool = Arc::new(Pool { open, files, freed: Condvar::new() });
        Readers { layout: layout.clone(), pool, segments: HashMap::new() }
    }

    /// Sets the maximum of open segments.
    pub(crate) fn set_open_max(&self, places: usize) {
        self.pool.files.lock().places = places;
    }

    /// Limits the memory for the block tables and dictionaries of compressed segments.
    pub(crate) fn set_table_bytes_max(&self, bytes: usize) {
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

    /// Takes in a segment, whose file has so many bytes; one that is known stays as it is.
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

    /// The reader of a segment.
    #[must_use]
    pub fn get(&self, segment: FileNumber) -> Option<&Arc<Reader<File>>> {
        self.segments.get(&segment)
    }

    /// Lets go of a segment that was dropped: nobody gets its reader any more, except who removes it.
    pub fn remove(&mut self, segment: FileNumber) -> Option<Arc<Reader<File>>> {
        self.segments.remove(&segment)
    }
}

/// Reads one segment, whether it is open or not.
#[derive(Debug)]
pub struct Reader<File> {
    segment: FileNumber,
    /// Size of the file: that of the settings when it was made.
    pub(super) file_bytes: u64,
    path: PathBuf,
    pool: Arc<Pool<File>>,
    /// The file, once its name goes away.
    kept: OnceLock<Content<File>>,
    /// As of the last batch of reads.
    is_compressed: AtomicBool,
    prefetch: Prefetch,
}

impl<File: FsFile> Reader<File> {
    /// Opens the file for those who hold this reader, for as long as they do. To be called by whoever is about to take
    /// its name away, and by nobody else.
    ///
    /// # Errors
    /// What the operating system said; the name must stay then.
    pub fn keep(&self) -> io::Result<()> {
        if self.kept.get().is_none() {
            let file = Content::new((self.pool.open)(&self.path)?)?;
            let _ = self.kept.set(file); // one thread removes, so nobody else can have set it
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
            // The name may have gone between the two looks; the file was kept before that.
            Err(error) => self.kept.get().ok_or(error)?.read_at(position, bytes),
        }
    }

    fn try_read_at(&self, position: u64, bytes: usize) -> Option<Bytes> {
        // Opening the file could wait for the device or for a descriptor.
        let file = self.pool.files.lock().lend(self.segment)?;
        let borrowed = Borrowed { pool: &self.pool, segment: self.segment, file: Some(file) };
        let mut data = vec![0; bytes];
        let file = borrowed.content().stored().descriptor()?;
        let mut read =
            |position, buffer: &mut [u8]| page_cache::read_cached(file, position, buffer) == Some(true);
        borrowed.read_through(position, &mut data, &mut read).then(|| data.into())
    }

    fn with_cache(&self, reads: &mut dyn FnMut(&mut CachedRead<'_>)) {
        let borrowed = self.pool.borrow(self.segment, &self.path).ok();
        let content = borrowed.as_ref().map(Borrowed::content);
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
    /// Nobody asks for the file any more.
    fn drop(&mut self) {
        self.pool.close(self.segment);
    }
}

type Opener<File> = Box<dyn Fn(&Path) -> io::Result<File> + Send + Sync>;

struct Pool<File> {
    open: Opener<File>,
    /// A panic elsewhere leaves the list valid: nothing in here panics between two changes of it.
    files: Mutex<Files<File>>,
    /// A file is not read from any more.
    freed: Condvar,
}

struct Files<File> {
    open: HashMap<FileNumber, Open<File>>,
    places: usize,
    /// Threads that wait for a place. Notifying costs a system call even if there are none.
    waiting: usize,
    /// Counts reads, to find the least recently used file.
    uses: u64,
    /// Places of files that are being opened.
    opening: usize,
    /// Counts replaced files, so that a descriptor that was opened meanwhile is not kept.
    replacements: u64,
    table_bytes_max: usize,
    /// Large runs of compressed segments by segment, position and size. Each pop of a part reads a run from its start.
    decoded: Cache<(FileNumber, u64, usize), Bytes>,
}

impl<File> Files<File> {
    /// Starts a read of a segment if it is open.
    fn lend(&mut self, segment: FileNumber) -> Option<Arc<Content<File>>> {
        let open = self.open.get_mut(&segment)?;
        self.uses += 1;
        (open.reads, open.last_use) = (open.reads + 1, self.uses);
        Some(Arc::clone(&open.file))
    }

    /// Removes the least recently used file that is idle and matches.
    fn evict(&mut self, matches: impl Fn(&Open<File>) -> bool) -> Option<Open<File>> {
        let idle = self.open.values().filter(|open| open.reads == 0 && matches(open));
        let (_, oldest) = idle.map(|open| (open.last_use, open.segment)).min()?;
        self.open.remove(&oldest)
    }

    /// The entry of a lent file, unless the file was replaced.
    fn entry_of(&mut self, segment: FileNumber, file: &Content<File>) -> Option<&mut Open<File>> {
        self.open.get_mut(&segment).filter(|open| std::ptr::eq(&*open.file, file))
    }
}

struct Open<File> {
    segment: FileNumber,
    file: Arc<Content<File>>,
    table_bytes: usize,
    /// Reads that are under way. Only a file without any is closed for another one: closing it would free no descriptor
    /// before they end.
    reads: usize,
    last_use: u64,
}

impl<File> fmt::Debug for Pool<File> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

impl<File> Pool<File> {
    /// The file of a segment for one read.
    fn borrow(&self, segment: FileNumber, path: &Path) -> io::Result<Borrowed<'_, File>>
    where
        File: FsFile,
    {
        let mut files = self.files.lock();
        let closed = loop {
            if let Some(file) = files.lend(segment) {
                return Ok(Borrowed { pool: self, segment, file: Some(file) });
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
        drop(closed); // before the next is opened, and while nobody waits for the lock
        let opened = self.open_or_make_room(path).and_then(Content::new);
        let opened = opened.and_then(|file| Ok((file.load()?, Arc::new(file))));
        let mut files = self.files.lock();
        files.opening -= 1;
        let (table_bytes, file) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                drop(files);
                self.freed.notify_one(); // the place is free
                return Err(error);
            }
        };
        if files.replacements != replacements {
            return Ok(Borrowed { pool: self, segment, file: Some(file) });
        }
        while table_bytes > 0
            && files.open.values().map(|open| open.table_bytes).sum::<usize>() + table_bytes
                > files.table_bytes_max
            && files.evict(|open| open.table_bytes > 0).is_some()
        {}
        // If another read opened the segment meanwhile, this descriptor is closed.
        files.open.entry(segment).or_insert(Open { segment, file, table_bytes, reads: 0, last_use: 0 });
        Ok(Borrowed { pool: self, segment, file: files.lend(segment) })
    }

    /// Where a file is there and cannot be opened, the process may have no descriptor left: one more try without the
    /// files that are open here for nobody.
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

    /// Closes files that nobody reads from. Whether there were any.
    fn close_if(&self, is_meant: impl Fn(&Open<File>) -> bool) -> bool {
        let mut files = self.files.lock();
        let closed: Vec<_> = files.open.extract_if(|_, open| is_meant(open)).collect();
        drop(files);
        !closed.is_empty()
    }
}

/// A file of the pool while a read is under way.
struct Borrowed<'a, File> {
    pool: &'a Pool<File>,
    segment: FileNumber,
    /// Set until it is given back.
    file: Option<Arc<Content<File>>>,
}

impl<File: FsFile> Borrowed<'_, File> {
    fn content(&self) -> &Content<File> {
        self.file.as_ref().unwrap_or_else(|| unreachable!("it was not given back yet"))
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
            // The replaced file may have been a corrupt one.
            if files.entry_of(self.segment, self.content()).is_some() {
                files.decoded.insert((self.segment, position, bytes), data, bytes, bytes_max);
            }
        }
    }
}

impl<File> Drop for Borrowed<'_, File> {
    fn drop(&mut self) {
        let Some(file) = self.file.take() else { return };
        let mut files = self.pool.files.lock();
        let Some(open) = files.entry_of(self.segment, &file) else {
            // Closing a replaced file frees its space, which is too slow for the lock.
            drop(files);
            return self.pool.freed.notify_all();
        };
        open.reads -= 1;
        // Before anybody can close the file for another one and count on its descriptor.
        drop(file);
        if files.waiting > 0 {
            self.pool.freed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests;
