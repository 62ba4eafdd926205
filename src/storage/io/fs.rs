//! The implementation of `Fs` for the operating system, and the open files that both I/O backends write to.
//!
//! Invariants:
//! - Files bypass the page cache if the file system supports direct I/O, unless they are opened with
//!   `OpenMode::Cached`. Reads thus return what is on the disk, and never data that a failed write or sync left in
//!   memory. Without direct I/O, a file's clean pages are dropped when it is opened.
//! - Every error names the path.
//! - Only `replace` replaces an existing file.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::fs::{Advice, CWD, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, ReadWriteFlags, retry_on_intr};

use super::filesystem::{FileSystem, allocate_zeroed, disable_copy_on_write};
use super::progress::{SyncMethod, WriteProgress, WriteStep};
use super::reclaim::Reclaimer;
use super::{
    AlignedBuf, BLOCK_BYTES, Entry, Fs, FsFile, OpenMode, ReadAt, SyncMode, shared_bytes, with_path,
};

/// The permissions of a new file, which give other users no access.
const FILE_MODE: u32 = 0o640;

/// Permissions of a new directory.
const DIRECTORY_MODE: u32 = 0o750;

/// A larger read is checked against the file's length before its buffer is allocated.
const CHECKED_READ_BYTES: usize = 1 << 20;

/// The operating system's file system.
#[derive(Clone, Debug)]
pub struct OsFs {
    direct: bool,
    sync: SyncMode,
    reclaimer: Option<Reclaimer>,
}

impl OsFs {
    /// Probes whether the file system of `dir`, an existing directory, supports direct I/O. No file is left behind.
    ///
    /// # Errors
    /// No file can be created in `dir`. The text includes the path.
    pub fn new(dir: &Path) -> io::Result<OsFs> {
        let direct = takes_direct(dir).map_err(|error| with_path(&error, "trying direct I/O in", dir))?;
        let stat = rustix::fs::statfs(dir)
            .map_err(|error| with_path(&error.into(), "reading the file system type of", dir))?;
        let kind = FileSystem::of(&stat);
        kind.warn_if_unsuitable(dir);
        let sync = if direct {
            kind.direct_sync_mode(&rustix::system::uname().release().to_string_lossy())
        } else {
            SyncMode::LinkedFsync
        };
        Ok(OsFs { direct, sync, reclaimer: None })
    }

    /// Like `new`, for a disk that commits are written to: the space of removed files is freed gradually.
    pub fn for_serving(dir: &Path) -> io::Result<OsFs> {
        Ok(OsFs { reclaimer: Some(Reclaimer::default()), ..OsFs::new(dir)? })
    }

    /// Creates a file system whose reads and writes always use the page cache.
    #[must_use]
    pub fn buffered() -> OsFs {
        OsFs { direct: false, sync: SyncMode::LinkedFsync, reclaimer: None }
    }

    /// Creates a file system that reads from the disk, without probing it first. `open` falls back to the page cache if
    /// direct I/O is unsupported.
    pub fn uncached() -> OsFs {
        OsFs { direct: true, sync: SyncMode::LinkedFsync, reclaimer: None }
    }

    /// Whether files bypass the page cache.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// The fastest safe way for a ring to make writes durable on this file system.
    #[must_use]
    pub fn sync_mode(&self) -> SyncMode {
        self.sync
    }

    fn delete(&self, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match &self.reclaimer {
            Some(reclaimer) => reclaimer.delete(path, unlink),
            None => unlink(),
        }
    }
}

/// An open file, which uses direct I/O if possible.
#[derive(Debug)]
pub struct DirectFile {
    file: File,
    path: PathBuf,
    direct: bool,
    /// The current chunk size for background writes; see `CHUNK_BYTES`.
    chunk_bytes: AtomicUsize,
}

/// Minimum size of the chunks into which background writes are split. On a slow disk, a commit waits for the whole
/// write that is in progress. With chunks of 1 MiB, the 99th percentile of single pushes was 7 ms instead of 2 ms.
const CHUNK_BYTES: usize = 128 << 10;

/// If a chunk takes longer than this, the cause is the disk's latency and not the chunk's size. The chunk size then
/// doubles, so that files are still prepared in time. After a faster chunk, it halves.
const SLOW_CHUNK: Duration = Duration::from_millis(4);

impl DirectFile {
    fn new(file: File, path: &Path, direct: bool) -> DirectFile {
        DirectFile { file, path: path.to_owned(), direct, chunk_bytes: AtomicUsize::new(CHUNK_BYTES) }
    }

    /// Writes all of `data` and makes it durable, as `Ring::write_sync` does.
    pub(super) fn write_sync_at(&self, position: u64, data: &AlignedBuf, mode: SyncMode) -> io::Result<()> {
        match self.write(position, data, Some(mode)) {
            // Some files do not support `RWF_DSYNC`. A separate fdatasync gives the same guarantee.
            Err(error) if mode == SyncMode::WriteDsync && error.kind() == io::ErrorKind::Unsupported => {
                self.write(position, data, Some(SyncMode::LinkedFsync))
            }
            result => result,
        }
    }

    /// Writes all of `data`. With a mode, it also makes the data durable.
    fn write(&self, position: u64, data: &AlignedBuf, durable: Option<SyncMode>) -> io::Result<()> {
        check_aligned(position, data.len()).map_err(|error| with_path(&error, "writing", &self.path))?;
        let (sync, flags) = match durable {
            None => (SyncMethod::InWrite, ReadWriteFlags::empty()),
            Some(SyncMode::WriteDsync) => (SyncMethod::InWrite, ReadWriteFlags::DSYNC),
            Some(SyncMode::LinkedFsync) => (SyncMethod::Linked, ReadWriteFlags::empty()),
        };
        let bytes = data.as_slice();
        let (mut progress, mut step) = WriteProgress::start(bytes.len(), sync);
        loop {
            step = match step {
                WriteStep::Write { from } => {
                    let rest = bytes.get(from..).unwrap_or_default();
                    let limit = match durable {
                        None => self.chunk_bytes.load(Ordering::Relaxed),
                        Some(_) => rest.len(),
                    };
                    let (rest, began) = (rest.get(..limit).unwrap_or(rest), Instant::now());
                    let written = self.write_once(position + from as u64, rest, flags);
                    if durable.is_none() {
                        let is_late = began.elapsed() > SLOW_CHUNK;
                        let next = if is_late { rest.len() * 2 } else { rest.len() / 2 };
                        self.chunk_bytes.store(next.max(CHUNK_BYTES), Ordering::Relaxed);
                    }
                    match sync {
                        SyncMethod::InWrite => progress.write_ended(written),
                        SyncMethod::Linked => {
                            // Report the results as io_uring would for a linked pair: the sync is cancelled unless the
                            // write was complete.
                            let whole = written == Ok(rest.len());
                            progress.write_ended(written);
                            progress.sync_ended(if whole { self.sync_once() } else { Err(Errno::CANCELED) })
                        }
                    }
                }
                WriteStep::Sync => progress.sync_ended(self.sync_once()),
                WriteStep::Done => return Ok(()),
                WriteStep::Failed(failure) => {
                    let doing = format!("{} {} bytes at {position} of", failure.doing(), bytes.len());
                    return Err(with_path(&failure.error(), &doing, &self.path));
                }
                WriteStep::Wait => unreachable!("every result was reported"),
            };
        }
    }

    fn write_once(&self, position: u64, data: &[u8], flags: ReadWriteFlags) -> Result<usize, Errno> {
        if flags.is_empty() {
            rustix::io::pwrite(&self.file, data, position)
        } else {
            rustix::io::pwritev2(&self.file, &[io::IoSlice::new(data)], position, flags)
        }
    }

    fn sync_once(&self) -> Result<(), Errno> {
        rustix::fs::fdatasync(&self.file)
    }

    /// Reads `wanted` bytes at `position`, or fewer if the file ends.
    fn read_up_to(&self, position: u64, wanted: usize) -> Result<AlignedBuf, Errno> {
        let mut buf = AlignedBuf::with_capacity(wanted);
        let mut furthest = 0;
        while buf.len() < wanted {
            let at = position.saturating_add(buf.len() as u64);
            let missing = wanted - buf.len();
            let spare = buf.spare().get_mut(..missing).expect("the capacity is at least the wanted length");
            let read = match rustix::io::pread(&self.file, spare, at) {
                Ok((read, _)) => read.len(),
                Err(Errno::INTR) => continue,
                Err(errno) => return Err(errno),
            };
            // SAFETY: the system call has initialised the first `read` bytes of the unused capacity.
            unsafe { buf.advance(read) };
            if read == 0 || (self.direct && buf.len() <= furthest) {
                break;
            }
            furthest = buf.len();
            if self.direct && buf.len() < wanted {
                // A direct read must start on a block boundary. A read that stops inside a block has either reached the
                // end of the file or was interrupted; reading that block again shows which.
                buf.truncate(buf.len() - buf.len() % BLOCK_BYTES);
            }
        }
        Ok(buf)
    }

    fn ends_early(&self, position: u64, bytes: usize) -> io::Error {
        let length =
            self.file.metadata().map_or_else(|_| "unknown".to_owned(), |meta| meta.len().to_string());
        io::Error::new(
            io::ErrorKind::UnexpectedEof,
            format!("reading {bytes} bytes at {position} of {}: its length is {length}", self.path.display()),
        )
    }
}

impl AsFd for DirectFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl ReadAt for DirectFile {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        let failed = |error: io::Error| {
            with_path(&error, &format!("reading {bytes} bytes at {position} of"), &self.path)
        };
        if bytes > CHECKED_READ_BYTES && position.saturating_add(bytes as u64) > self.bytes()? {
            return Err(self.ends_early(position, bytes));
        }
        let before =
            if self.direct { usize::try_from(position % BLOCK_BYTES as u64).unwrap_or(0) } else { 0 };
        let too_long = || failed(io::ErrorKind::InvalidInput.into());
        let end = before.checked_add(bytes).ok_or_else(too_long)?;
        let wanted =
            if self.direct { end.checked_next_multiple_of(BLOCK_BYTES).ok_or_else(too_long)? } else { end };
        let buf = self
            .read_up_to(position - before as u64, wanted)
            .map_err(|errno| failed(io::Error::from(errno)))?;
        if buf.len() < end {
            return Err(self.ends_early(position, bytes));
        }
        Ok(shared_bytes(&Arc::new(buf)).slice(before..end))
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl FsFile for DirectFile {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        (!self.direct).then(|| self.as_fd())
    }

    fn bytes(&self) -> io::Result<u64> {
        let meta =
            self.file.metadata().map_err(|error| with_path(&error, "reading the length of", &self.path))?;
        Ok(meta.len())
    }

    fn write_at(&self, position: u64, data: &AlignedBuf) -> io::Result<()> {
        self.write(position, data, None)
    }

    fn allocate_zeroed(&self, bytes: u64) -> io::Result<bool> {
        allocate_zeroed(self.as_fd(), bytes)
            .map_err(|errno| with_path(&errno.into(), "allocating", &self.path))
    }

    fn sync_data(&self) -> io::Result<()> {
        retry_on_intr(|| self.sync_once())
            .map_err(|errno| with_path(&io::Error::from(errno), "syncing", &self.path))
    }
}

impl Fs for OsFs {
    type File = DirectFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<DirectFile> {
        let (flags, doing) = match mode {
            OpenMode::Read | OpenMode::Cached => (OFlags::RDONLY, "opening"),
            OpenMode::Write => (OFlags::RDWR, "opening for writing"),
            OpenMode::Create => (OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, "creating"),
        };
        let open = |extra: OFlags| {
            retry_on_intr(|| {
                rustix::fs::open(path, flags | extra | OFlags::CLOEXEC, Mode::from_raw_mode(FILE_MODE))
            })
            .inspect(|fd| {
                if flags.contains(OFlags::RDWR) {
                    disable_copy_on_write(fd, path);
                }
            })
        };
        let fail = |errno: Errno| with_path(&io::Error::from(errno), doing, path);
        let cached = mode == OpenMode::Cached;
        if self.direct && !cached {
            match open(OFlags::DIRECT) {
                Ok(fd) => return Ok(DirectFile::new(fd.into(), path, true)),
                // Fall back to the page cache, because a subdirectory may be on a file system without direct I/O. This
                // is not done when creating: the failed call can leave the file behind, and a second attempt would find
                // it.
                Err(Errno::INVAL | Errno::OPNOTSUPP) if mode != OpenMode::Create => {}
                Err(errno) => return Err(fail(errno)),
            }
        }
        let fd = open(OFlags::empty()).map_err(fail)?;
        if !cached {
            // This is only advice, so a failure is ignored.
            let _ = rustix::fs::fadvise(&fd, 0, None, Advice::DontNeed);
        }
        Ok(DirectFile::new(fd.into(), path, false))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(DIRECTORY_MODE)
            .create(path)
            .map_err(|error| with_path(&error, "creating directory", path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let fail = |error: io::Error| with_path(&error, "listing", dir);
        let mut entries = Vec::new();
        for entry in dir.read_dir().map_err(fail)? {
            let entry = entry.map_err(fail)?;
            let meta = match entry.metadata() {
                Ok(meta) => meta,
                // The file was removed after the directory was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(with_path(&error, "listing", &entry.path())),
            };
            entries.push(Entry {
                name: entry.file_name().to_string_lossy().into_owned(),
                bytes: if meta.is_dir() { 0 } else { meta.len() },
                directory: meta.is_dir(),
            });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn links(&self, path: &Path) -> io::Result<u64> {
        let meta =
            path.symlink_metadata().map_err(|error| with_path(&error, "reading the link count of", path))?;
        Ok(std::os::unix::fs::MetadataExt::nlink(&meta))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let fail = |error: io::Error| with_path(&error, &format!("renaming {} to", from.display()), to);
        match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            Ok(()) => Ok(()),
            // Some file systems lack `RENAME_NOREPLACE`. Checking first is equivalent, because no other process creates
            // files in the data directory.
            Err(Errno::INVAL | Errno::NOSYS) => match to.symlink_metadata() {
                Ok(_) => Err(fail(io::ErrorKind::AlreadyExists.into())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    std::fs::rename(from, to).map_err(fail)
                }
                Err(error) => Err(fail(error)),
            },
            Err(errno) => Err(fail(io::Error::from(errno))),
        }
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.delete(to, || std::fs::rename(from, to)).map_err(|error| with_path(&error, "replacing", to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.delete(path, || std::fs::remove_file(path)).map_err(|error| with_path(&error, "removing", path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)
            .and_then(|file| file.sync_all())
            .map_err(|error| with_path(&error, "syncing directory", dir))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = retry_on_intr(|| rustix::fs::statvfs(path))
            .map_err(|errno| with_path(&io::Error::from(errno), "reading the free space of", path))?;
        let pending = self.reclaimer.as_ref().map_or(0, |reclaimer| reclaimer.pending_bytes(path));
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize).saturating_add(pending))
    }
}

/// Rejects a write whose position or length is not a multiple of the block size.
pub(super) fn check_aligned(position: u64, bytes: usize) -> io::Result<()> {
    if position.is_multiple_of(BLOCK_BYTES as u64) && bytes.is_multiple_of(BLOCK_BYTES) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("{bytes} bytes at {position} are not whole blocks of {BLOCK_BYTES}"),
    ))
}

/// Whether a file in `dir` can be written and read with direct I/O. The probe also works on a full disk.
fn takes_direct(dir: &Path) -> io::Result<bool> {
    let mode = Mode::from_raw_mode(FILE_MODE);
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::DIRECT;
    let unnamed = retry_on_intr(|| rustix::fs::open(dir, flags | OFlags::TMPFILE, mode));
    let fd = match unnamed {
        Ok(fd) => fd,
        Err(Errno::INVAL) => return Ok(false),
        Err(Errno::NOSPC | Errno::DQUOT) => return opens_direct(dir),
        // `O_TMPFILE` is unsupported here (an old kernel returns EISDIR), so create a named file and remove it at once.
        Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::NOENT) => {
            let path = dir.join(format!(".direct-io-probe.{}", std::process::id()));
            let made = retry_on_intr(|| rustix::fs::open(&path, flags | OFlags::CREATE, mode));
            // A failed open with `O_DIRECT` can leave the file behind, so it is removed in either case.
            let _ = std::fs::remove_file(&path);
            match made {
                Ok(fd) => fd,
                Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(false),
                Err(Errno::NOSPC | Errno::DQUOT) => return opens_direct(dir),
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(errno) => return Err(errno.into()),
    };
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    match retry_on_intr(|| rustix::io::pwrite(&fd, block.as_slice(), 0)) {
        Ok(_) => {}
        Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(false),
        Err(Errno::NOSPC | Errno::DQUOT) => return Ok(true),
        Err(errno) => return Err(errno.into()),
    }
    match retry_on_intr(|| rustix::io::pread(&fd, block.as_mut_slice(), 0)) {
        Ok(_) => Ok(true),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Like `takes_direct`, but opens an existing file in `dir`, because the disk is too full for a new one.
fn opens_direct(dir: &Path) -> io::Result<bool> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::DIRECT;
            return match retry_on_intr(|| rustix::fs::open(entry.path(), flags, Mode::empty())) {
                Ok(_) => Ok(true),
                Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(false),
                Err(errno) => Err(errno.into()),
            };
        }
    }
    Err(Errno::NOSPC.into())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Bytes that differ at every position.
    fn pattern(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| (at.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0]).collect()
    }

    fn both(dir: &Path) -> [OsFs; 2] {
        [OsFs::new(dir).unwrap(), OsFs::buffered()]
    }

    #[test]
    fn the_probe_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        OsFs::new(dir.path()).unwrap();
        assert_eq!(OsFs::buffered().list(dir.path()).unwrap(), []);
        let missing = dir.path().join("missing");
        let error = OsFs::new(&missing).unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
    }

    #[test]
    fn a_file_that_is_there_tells_the_same_as_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(opens_direct(dir.path()).unwrap_err().raw_os_error(), Some(Errno::NOSPC.raw_os_error()));
        std::fs::write(dir.path().join("file"), "").unwrap();
        assert_eq!(opens_direct(dir.path()).unwrap(), takes_direct(dir.path()).unwrap());
    }

    #[test]
    fn reads_any_alignment() {
        let dir = tempfile::tempdir().unwrap();
        for fs in both(dir.path()) {
            let data = pattern(3 * BLOCK_BYTES);
            let path = dir.path().join(format!("file-{}", fs.is_direct()));
            let file = fs.open(&path, OpenMode::Create).unwrap();
            assert_eq!(file.direct, fs.is_direct());
            file.write_at(0, &AlignedBuf::from(&data[..])).unwrap();
            file.sync_data().unwrap();
            assert_eq!(file.bytes().unwrap(), 3 * BLOCK_BYTES as u64);
            for from in [0, 1, 511, 4095, 4096, 4097, 8191, 12_287] {
                for bytes in [0, 1, 2, 4095, 4096, 4097, 8192, 12_288] {
                    let read = file.read_at(from as u64, bytes);
                    match data.get(from..from + bytes) {
                        Some(expected) => assert_eq!(read.unwrap(), expected, "{bytes} at {from}"),
                        None => assert_eq!(read.unwrap_err().kind(), io::ErrorKind::UnexpectedEof),
                    }
                }
            }
        }
    }

    #[test]
    fn reads_to_the_exact_end_of_a_file_that_ends_inside_a_block() {
        let dir = tempfile::tempdir().unwrap();
        let data = pattern(BLOCK_BYTES + 1000);
        let path = dir.path().join("odd");
        std::fs::write(&path, &data).unwrap();
        File::open(&path).unwrap().sync_all().unwrap();
        for fs in both(dir.path()) {
            let file = fs.open(&path, OpenMode::Read).unwrap();
            assert_eq!(file.read_at(0, data.len()).unwrap(), data);
            assert_eq!(file.read_at(4990, 106).unwrap(), &data[4990..]);
            for (position, bytes) in [(4990, 107), (0, data.len() + 1), (5096, 1), (1 << 40, 1), (0, 1 << 40)]
            {
                let error = file.read_at(position, bytes).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
                let text = error.to_string();
                assert!(text.contains("odd") && text.contains(&position.to_string()), "{text}");
            }
        }
    }

    #[test]
    fn refuses_writes_that_are_not_whole_blocks() {
        let dir = tempfile::tempdir().unwrap();
        for fs in both(dir.path()) {
            let file = fs.open(&dir.path().join(fs.is_direct().to_string()), OpenMode::Create).unwrap();
            for (position, bytes) in [(1, BLOCK_BYTES), (0, 1), (512, 512)] {
                let error = file.write_at(position, &AlignedBuf::zeroed(bytes)).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
            }
            assert_eq!(file.bytes().unwrap(), 0);
        }
    }

    #[test]
    fn allocation_reserves_space_and_erases_old_content_or_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        for fs in both(dir.path()) {
            let path = dir.path().join(fs.is_direct().to_string());
            let (file, old) = (fs.open(&path, OpenMode::Create).unwrap(), pattern(2 * BLOCK_BYTES));
            file.write_at(0, &AlignedBuf::from(&old[..])).unwrap();
            let expected = if file.allocate_zeroed(1 << 20).unwrap() { vec![0; 1 << 20] } else { old };
            file.sync_data().unwrap();
            assert!(std::fs::read(&path).unwrap() == expected);
            assert!(rustix::fs::stat(&path).unwrap().st_blocks as usize * 512 >= expected.len());
        }
    }

    #[test]
    fn modes_of_opening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        for fs in both(dir.path()) {
            assert_eq!(fs.open(&path, OpenMode::Write).unwrap_err().kind(), io::ErrorKind::NotFound);
            fs.open(&path, OpenMode::Create).unwrap();
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o137, 0, "nothing for others");
            let again = fs.open(&path, OpenMode::Create).unwrap_err();
            assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
            let reader = fs.open(&path, OpenMode::Read).unwrap();
            let error = reader.write_at(0, &AlignedBuf::zeroed(BLOCK_BYTES)).unwrap_err();
            assert!(error.to_string().contains("file"), "{error}");
            fs.remove(&path).unwrap();
        }
    }

    #[test]
    fn a_rename_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let fs = OsFs::buffered();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        std::fs::write(&from, "new").unwrap();
        std::fs::write(&to, "old").unwrap();
        let error = fs.rename(&from, &to).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&to).unwrap(), b"old");
        fs.remove(&to).unwrap();
        fs.rename(&from, &to).unwrap();
        fs.sync_dir(dir.path()).unwrap();
        assert_eq!(std::fs::read(&to).unwrap(), b"new");
        assert!(!from.exists());
    }

    #[test]
    fn lists_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let fs = OsFs::buffered();
        fs.create_dir(&dir.path().join("b/c")).unwrap();
        fs.create_dir(&dir.path().join("b/c")).unwrap();
        std::fs::write(dir.path().join("c"), "12345").unwrap();
        std::fs::write(dir.path().join("a"), "").unwrap();
        let found: Vec<_> =
            fs.list(dir.path()).unwrap().into_iter().map(|e| (e.name, e.bytes, e.directory)).collect();
        let expected = [("a", 0, false), ("b", 0, true), ("c", 5, false)];
        assert_eq!(found, expected.map(|(name, bytes, directory)| (name.to_owned(), bytes, directory)));
        assert!(fs.free_bytes(dir.path()).unwrap() > 0);
        assert!(fs.list(&dir.path().join("none")).unwrap_err().to_string().contains("none"));
    }

    #[test]
    fn a_full_device_is_an_error_of_the_write() {
        let file = OsFs::buffered().open(Path::new("/dev/full"), OpenMode::Write).unwrap();
        for mode in [SyncMode::LinkedFsync, SyncMode::WriteDsync] {
            let error = file.write_sync_at(0, &AlignedBuf::zeroed(BLOCK_BYTES), mode).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
            assert!(error.to_string().contains("/dev/full"), "{error}");
        }
    }
}
