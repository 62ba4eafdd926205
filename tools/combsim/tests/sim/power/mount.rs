//! The simulated disk as a file system that any process can use, through FUSE.
//!
//! Purpose: what `io::sim` does to storage in one thread happens to the real daemon as well, whichever way it writes. The
//! disk outlives its mounts, as it does machines.
//!
//! A daemon's data lies either in it, where names and syncs are its own, or in an ext4 image that is its only file: then the
//! kernel's file system stands between, as on most machines, and a write may be one that syncs itself.
//!
//! Invariants: nothing is cached in front of the disk; a call that the disk does not know is an error. Directories are
//! there for good once they were made.
//!
//! Must not: decide what a power cut takes; the disk does.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use comb_storage::io::sim::{Crash, Faults, SimDisk, SimFile, SimFs};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt};
use fuser::{
    BackgroundSession, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, Session,
    TimeOrNow, WriteFlags,
};
use tempfile::TempDir;

/// Nothing that was said about a file is remembered.
const NOW: Duration = Duration::ZERO;
const FIRST: Generation = Generation(0);

/// Bytes of an ext4 image.
const IMAGE_BYTES: u64 = 256 << 20;
const IMAGE: &str = "image";

/// A disk, and where it is mounted.
pub(crate) struct Disk {
    /// An ext4 image on it is mounted here.
    ext4: Option<TempDir>,
    /// First, so that it is unmounted before its directory is removed.
    session: Option<BackgroundSession>,
    pub(crate) sim: SimDisk,
    directories: Arc<Mutex<BTreeSet<PathBuf>>>,
    home: TempDir,
}

impl Disk {
    pub(crate) fn new(seed: u64) -> Disk {
        let home = TempDir::with_prefix("combd-power-").unwrap();
        let directories = Arc::new(Mutex::new(BTreeSet::from([PathBuf::new()])));
        let sim = SimDisk::new(seed, Faults::crashes_only());
        let mut disk = Disk { ext4: None, session: None, sim, directories, home };
        disk.mount();
        disk
    }

    /// A disk with an ext4 file system on it.
    pub(crate) fn with_ext4(seed: u64) -> Disk {
        let mut disk = Disk::new(seed);
        let made = disk.home.path().with_extension("made");
        std::fs::File::create(&made).unwrap().set_len(IMAGE_BYTES).unwrap();
        run("mkfs.ext4", &["-q", "-b", "4096", "-m", "0", made.to_str().unwrap()]).unwrap();
        let bytes = std::fs::read(&made).unwrap();
        std::fs::remove_file(made).unwrap();
        disk.go_back_to(&[(PathBuf::from(IMAGE), bytes.into())]);
        disk.ext4 = Some(TempDir::with_prefix("combd-ext4-").unwrap());
        disk.mount_ext4();
        disk
    }

    fn mount_ext4(&self) {
        let Some(point) = &self.ext4 else { return };
        let image = self.home.path().join(IMAGE);
        let made =
            run("losetup", &["--find", "--show", "--sector-size=4096", image.to_str().unwrap()]).unwrap();
        let device = made.trim();
        // As any machine does that comes back. What it finds is no matter, as long as it can be mounted then.
        let _ = run("e2fsck", &["-p", device]);
        let mounted = run("mount", &[device, point.path().to_str().unwrap()]);
        // The device goes with its last user.
        run("losetup", &["--detach", device]).unwrap();
        mounted.unwrap();
    }

    fn unmount(&mut self) {
        if let Some(point) = &self.ext4 {
            // The kernel closes what a killed process had in io_uring a moment after its end.
            let point = point.path().to_str().unwrap();
            let unmounted = (0..200).any(|_| {
                let done = run("umount", &[point]).is_ok();
                if !done {
                    std::thread::sleep(Duration::from_millis(50));
                }
                done
            });
            assert!(unmounted || std::thread::panicking(), "{point} cannot be unmounted");
        }
        self.session = None;
    }

    /// Where a daemon may have its data.
    pub(crate) fn data(&self) -> PathBuf {
        self.ext4.as_ref().unwrap_or(&self.home).path().join("data")
    }

    fn mount(&mut self) {
        let nodes = vec![Node { path: PathBuf::new(), file: None }];
        let view = View { fs: self.sim.fs(), nodes, numbers: HashMap::from([(PathBuf::new(), 0)]) };
        let mounted = Mounted { directories: Arc::clone(&self.directories), view: Mutex::new(view) };
        let mut options = Config::default();
        options.mount_options = vec![MountOption::FSName("combsim".to_owned()), MountOption::NoAtime];
        let session = Session::new(mounted, self.home.path(), &options).and_then(Session::spawn);
        self.session = Some(session.expect("this test needs /dev/fuse, and root to mount"));
        self.mount_ext4();
    }

    /// What died comes back: a machine with what its disk kept. No process may use the old one any more.
    pub(crate) fn come_back(&mut self, after: Crash) {
        self.unmount();
        self.sim.settle(after);
        self.mount();
    }

    /// The disk is what it was when these were its files, although it confirmed everything since.
    pub(crate) fn go_back_to(&mut self, files: &[(PathBuf, bytes::Bytes)]) {
        self.unmount();
        self.sim = SimDisk::new(0, Faults::none());
        let fs = self.sim.fs();
        for (path, bytes) in files {
            let file = fs.open(path, OpenMode::Create).unwrap();
            file.write_at(0, &aligned(bytes)).unwrap();
            file.sync_data().unwrap();
        }
        fs.sync_dir(Path::new("")).unwrap();
        self.mount();
    }

    /// Every file with its bytes.
    pub(crate) fn files(&self) -> Vec<(PathBuf, bytes::Bytes)> {
        let contents = |path: PathBuf| self.sim.contents(&path).map(|bytes| (path, bytes));
        self.sim.files().into_iter().filter_map(contents).collect()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// Runs a program to its end: what it printed, or what it complained about.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("this test needs {program}: {error}"))?;
    let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        return Ok(said(&output.stdout));
    }
    Err(format!("{program} {arguments:?}: {}{}", said(&output.stdout), said(&output.stderr)))
}

fn aligned(data: &[u8]) -> AlignedBuf {
    let mut buf = AlignedBuf::with_capacity(data.len());
    buf.extend_from_slice(data);
    buf
}

/// A file or a directory that the kernel has heard of; its number there is one more than its place.
struct Node {
    path: PathBuf,
    /// It stays open, since the kernel may use it after its name is gone.
    file: Option<SimFile>,
}

struct View {
    fs: SimFs,
    nodes: Vec<Node>,
    /// By present name.
    numbers: HashMap<PathBuf, usize>,
}

struct Mounted {
    directories: Arc<Mutex<BTreeSet<PathBuf>>>,
    view: Mutex<View>,
}

fn errno(error: &io::Error) -> Errno {
    match error.kind() {
        io::ErrorKind::NotFound => Errno::ENOENT,
        io::ErrorKind::AlreadyExists => Errno::EEXIST,
        io::ErrorKind::StorageFull => Errno::ENOSPC,
        _ => Errno::EIO,
    }
}

impl View {
    fn node(&self, ino: INodeNo) -> &Node {
        &self.nodes[usize::try_from(ino.0).unwrap() - 1]
    }

    fn child(&self, parent: INodeNo, name: &OsStr) -> PathBuf {
        self.node(parent).path.join(name)
    }

    fn file(&self, ino: INodeNo) -> Result<&SimFile, Errno> {
        self.node(ino).file.as_ref().ok_or(Errno::EISDIR)
    }

    fn add(&mut self, path: &Path, file: Option<SimFile>) -> usize {
        self.nodes.push(Node { path: path.to_owned(), file });
        self.numbers.insert(path.to_owned(), self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    fn attributes(&self, number: usize) -> Result<FileAttr, Errno> {
        let file = self.nodes[number].file.as_ref();
        let size = file.map_or(Ok(0), |file| file.bytes().map_err(|error| errno(&error)))?;
        let kind = if file.is_some() { FileType::RegularFile } else { FileType::Directory };
        Ok(FileAttr {
            ino: INodeNo(number as u64 + 1),
            size,
            blocks: size.div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: 0o755,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK_BYTES as u32,
            flags: 0,
        })
    }
}

impl Mounted {
    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap()
    }

    fn find(&self, parent: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let mut view = self.view();
        let path = view.child(parent, name);
        let number = match view.numbers.get(&path) {
            Some(number) => *number,
            None if self.directories.lock().unwrap().contains(&path) => view.add(&path, None),
            None => {
                let file = view.fs.open(&path, OpenMode::Write).map_err(|error| errno(&error))?;
                view.add(&path, Some(file))
            }
        };
        view.attributes(number)
    }
}

/// Answers with what came of it.
macro_rules! answer {
    ($reply:ident, $result:expr, $value:pat => $answer:expr) => {
        match $result {
            Ok($value) => $answer,
            Err(errno) => $reply.error(errno),
        }
    };
}

impl Filesystem for Mounted {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        answer!(reply, self.find(parent, name), found => reply.entry(&NOW, &found, FIRST));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self.view().attributes(usize::try_from(ino.0).unwrap() - 1);
        answer!(reply, found, found => reply.attr(&NOW, &found));
    }

    /// Lengths come from writes alone, and nobody looks at the rest.
    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        _: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let found = self.view().attributes(usize::try_from(ino.0).unwrap() - 1);
        let found = found.and_then(|found| match size {
            Some(size) if size != found.size => Err(Errno::EINVAL),
            _ => Ok(found),
        });
        answer!(reply, found, found => reply.attr(&NOW, &found));
    }

    fn mkdir(&self, _: &Request, parent: INodeNo, name: &OsStr, _: u32, _: u32, _: Owner, reply: ReplyEntry) {
        let path = self.view().child(parent, name);
        self.directories.lock().unwrap().insert(path);
        answer!(reply, self.find(parent, name), found => reply.entry(&NOW, &found, FIRST));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let mut view = self.view();
        let path = view.child(parent, name);
        let created = view.fs.open(&path, OpenMode::Create).map_err(|error| errno(&error));
        let created = created.map(|file| view.add(&path, Some(file)));
        let created = created.and_then(|number| view.attributes(number));
        answer!(reply, created, file => reply.created(&NOW, &file, FIRST, FileHandle(0), FopenFlags::FOPEN_DIRECT_IO));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let view = self.view();
        let read = view.file(ino).and_then(|file| {
            let read = || {
                let left = file.bytes()?.saturating_sub(offset).min(u64::from(size));
                file.read_at(offset, usize::try_from(left).unwrap_or(0))
            };
            read().map_err(|error| errno(&error))
        });
        answer!(reply, read, data => reply.data(&data));
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if !offset.is_multiple_of(BLOCK_BYTES as u64) {
            return reply.error(Errno::EINVAL);
        }
        let view = self.view();
        let written = view
            .file(ino)
            .and_then(|file| file.write_at(offset, &aligned(data)).map_err(|error| errno(&error)));
        answer!(reply, written, () => reply.written(u32::try_from(data.len()).unwrap()));
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let view = self.view();
        let synced = view.file(ino).and_then(|file| file.sync_data().map_err(|error| errno(&error)));
        answer!(reply, synced, () => reply.ok());
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let view = self.view();
        let synced = view.fs.sync_dir(&view.node(ino).path).map_err(|error| errno(&error));
        answer!(reply, synced, () => reply.ok());
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let mut view = self.view();
        let path = view.child(parent, name);
        let removed = view.fs.remove(&path).map_err(|error| errno(&error));
        view.numbers.remove(&path);
        answer!(reply, removed, () => reply.ok());
    }

    /// As the disk has it, a rename replaces nothing, with or without the flag that asks for that.
    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mut view = self.view();
        let (from, to) = (view.child(parent, name), view.child(new_parent, new_name));
        let renamed = view.fs.rename(&from, &to).map_err(|error| errno(&error));
        if let Some(number) = view.numbers.remove(&from).filter(|_| renamed.is_ok()) {
            view.nodes[number].path.clone_from(&to);
            view.numbers.insert(to, number);
        }
        answer!(reply, renamed, () => reply.ok());
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let view = self.view();
        let path = &view.node(ino).path;
        let files = match view.fs.list(path) {
            Ok(files) => files.into_iter().map(|file| (FileType::RegularFile, file.name.into())),
            Err(error) => return reply.error(errno(&error)),
        };
        let directories = self.directories.lock().unwrap();
        let inside = directories.iter().filter(|directory| directory.parent() == Some(path));
        let inside =
            inside.filter_map(|directory| Some((FileType::Directory, directory.file_name()?.to_owned())));
        for (next, (kind, name)) in (1..).zip(files.chain(inside)).skip(usize::try_from(offset).unwrap()) {
            if reply.add(INodeNo(u64::MAX), next, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let free = self.view().fs.free_bytes(Path::new("")).map_err(|error| errno(&error));
        let block = BLOCK_BYTES as u32;
        answer!(reply, free, bytes => {
            let blocks = bytes / u64::from(block);
            reply.statfs(blocks, blocks, blocks, 0, 0, block, 255, block);
        });
    }
}
