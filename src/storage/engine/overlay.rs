//! A copy-on-write view of a data directory. Writes go to memory, or to a temporary file if they are large.
//!
//! Offline tools run the normal recovery on this view. It discards torn writes and rebuilds indexes as a start would,
//! without changing the directory. The view does not interpret file contents, except that it can supply missing
//! headers.
//!
//! Invariants:
//! - Nothing in the directory is ever written, created, renamed or removed.
//! - A compressed file appears uncompressed, so a daemon may compress it at any time.
//! - If a daemon is writing to the directory, a [`Horizon`] limits the view to what was durable when it was opened.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::format::file_header::FileHeader;
use crate::io::remote::Scratch;
use crate::io::{AlignedBuf, BLOCK_BYTES, DirectFile, Entry, Fs, FsFile, OpenMode, OsFs, ReadAt, with_path};
use crate::log::content::Content;
use crate::sync::Mutex;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Writes of at least this size go to the temporary file. Tables and index files are written in larger chunks than
/// this.
const LARGE_WRITE_BYTES: usize = 256 << 10;

/// Connects a stub to its archive.
type Attach = fn(&Content<DirectFile>) -> io::Result<()>;

static ATTACH: OnceLock<Attach> = OnceLock::new();

/// Locates files that a daemon has moved to the history directory.
pub trait Retired: std::fmt::Debug + Send + Sync {
    /// Returns the current path of the retired file whose original path is `path`.
    fn find(&self, path: &Path) -> Option<PathBuf>;

    /// Adds to `entries` the retired files that were originally in `dir`.
    fn extend(&self, dir: &Path, entries: &mut Vec<Entry>) -> io::Result<()>;
}

/// Fixes what a [`View`] shows of a directory that may still be changing or may be corrupt.
#[derive(Clone, Debug, Default)]
pub struct Horizon {
    /// Fixed listings of directories. Files that are created in them later are not visible.
    pub listings: HashMap<PathBuf, Vec<Entry>>,
    /// The position in each file from which it reads as zeros, which hides later appends.
    pub ends: HashMap<PathBuf, u64>,
    /// Files that appear with the given header and the size that it states, even if they are missing or corrupt on
    /// disk.
    pub made_up: HashMap<PathBuf, FileHeader>,
    /// Files that have this size and only zeros, apart from their patches, whatever is on disk.
    pub replaced: HashMap<PathBuf, u64>,
    /// Frames that replace the contents of a file at the given positions, unless they start at or after its entry in
    /// `ends`.
    pub patches: HashMap<PathBuf, Vec<(u64, Bytes)>>,
    /// Files that were opened in advance, so that they stay readable if the daemon removes them.
    pub held: HashMap<PathBuf, Arc<Content<DirectFile>>>,
    /// If set, retired files appear at their original paths.
    pub history: Option<Arc<dyn Retired>>,
}

/// A file system that reads a directory on disk and keeps all changes to itself.
#[derive(Clone, Debug)]
pub struct View {
    disk: OsFs,
    shared: Arc<ViewState>,
}

#[derive(Debug)]
struct ViewState {
    horizon: Horizon,
    /// The files that were opened, created or removed in this view, by path. `None` marks a removed file.
    nodes: Mutex<HashMap<PathBuf, Option<Arc<OverlayFile>>>>,
    /// The temporary file, which the first large write creates.
    scratch: OnceLock<Option<Scratch>>,
    scratch_bytes: AtomicU64,
}

impl ViewState {
    /// Appends `data` to the temporary file and returns its position. Returns `None` if the data is small or all zeros,
    /// or if the write fails; the caller then keeps it in memory.
    fn set_aside(&self, data: &[u8]) -> Option<u64> {
        if data.len() < LARGE_WRITE_BYTES || data.iter().all(|byte| *byte == 0) {
            return None;
        }
        let scratch = self.scratch.get_or_init(|| Scratch::create(&std::env::temp_dir()).ok()).as_ref()?;
        let position = self.scratch_bytes.fetch_add(data.len() as u64, Relaxed);
        scratch.write(position, data).ok().map(|()| position)
    }
}

/// The new content of a block.
#[derive(Clone, Debug)]
enum ChangedBlock {
    Zeros,
    InMemory(Bytes),
    /// The content is at this position in the temporary file.
    SetAside(u64),
}

/// A file of the view: an optional file on disk, and the changes made to it.
#[derive(Debug)]
struct OverlayFile {
    /// The path on disk from which unchanged blocks are read.
    on_disk: Option<PathBuf>,
    changes: Mutex<FileChanges>,
}

#[derive(Debug, Default)]
struct FileChanges {
    bytes: u64,
    /// The changed blocks, by block number.
    blocks: BTreeMap<u64, ChangedBlock>,
}

impl View {
    /// Lets every view in this process read offloaded files from the archive. Otherwise only the excerpts in their
    /// stubs are readable.
    pub fn read_offloaded_with(attach: Attach) {
        ATTACH.get_or_init(|| attach);
    }

    /// Creates a view of the files on disk, limited by `horizon`.
    #[must_use]
    pub fn new(horizon: Horizon) -> View {
        let made_up = horizon.made_up.iter().map(|(path, header)| {
            let blocks = BTreeMap::from([(0, ChangedBlock::InMemory(Bytes::from(header.encode())))]);
            let changes = Mutex::new(FileChanges { bytes: header.file_bytes, blocks });
            let on_disk = path.is_file().then(|| path.clone());
            (path.clone(), Some(Arc::new(OverlayFile { on_disk, changes })))
        });
        let replaced = horizon.replaced.iter().map(|(path, bytes)| {
            let changes = Mutex::new(FileChanges { bytes: *bytes, blocks: BTreeMap::new() });
            (path.clone(), Some(Arc::new(OverlayFile { on_disk: None, changes })))
        });
        let nodes = Mutex::new(made_up.chain(replaced).collect());
        let shared = Arc::new(ViewState {
            horizon,
            nodes,
            scratch: OnceLock::new(),
            scratch_bytes: AtomicU64::new(0),
        });
        let view = View { disk: OsFs::buffered(), shared };
        for (path, frames) in view.shared.horizon.patches.iter().filter(|(path, _)| view.is_there(path)) {
            // A later attempt to open the file reports the error.
            let Ok(node) = view.touch(path) else { continue };
            let end = view.shared.horizon.ends.get(path).copied().unwrap_or(u64::MAX);
            for (position, frame) in frames.iter().filter(|(position, _)| *position < end) {
                let blocks =
                    frame.chunks(BLOCK_BYTES).map(|block| ChangedBlock::InMemory(frame.slice_ref(block)));
                node.changes.lock().blocks.extend((position / BLOCK..).zip(blocks));
            }
        }
        view
    }

    /// Returns a new view of the same files, without the changes made in this one.
    #[must_use]
    pub fn unchanged(&self) -> View {
        View::new(self.shared.horizon.clone())
    }

    /// Returns a horizon with which every new view starts with this one's changes to the files in `dirs`.
    ///
    /// # Errors
    /// A changed file cannot be read.
    pub fn horizon_with_changes(&self, dirs: &[PathBuf]) -> io::Result<Horizon> {
        let (mut horizon, nodes) = (self.shared.horizon.clone(), self.shared.nodes.lock().clone());
        for (path, node) in nodes.into_iter().filter(|(path, _)| dirs.iter().any(|dir| path.starts_with(dir)))
        {
            let Some(node) = node else { continue };
            let (file, is_new) = (self.open(&path, OpenMode::Read)?, node.on_disk.is_none());
            if is_new {
                horizon.replaced.insert(path.clone(), file.bytes()?);
            }
            let blocks: Vec<_> =
                node.changes.lock().blocks.iter().map(|(at, it)| (at * BLOCK, it.clone())).collect();
            for (position, block) in blocks {
                let bytes = match block {
                    ChangedBlock::Zeros if is_new => continue,
                    ChangedBlock::InMemory(bytes) => bytes,
                    _ => file.read_at(position, BLOCK_BYTES)?,
                };
                horizon.patches.entry(path.clone()).or_default().push((position, bytes));
            }
        }
        Ok(horizon)
    }

    /// Whether a file was written to in this view.
    #[must_use]
    pub fn is_changed(&self, path: &Path) -> bool {
        self.node(path).flatten().is_some_and(|node| !node.changes.lock().blocks.is_empty())
    }

    fn node(&self, path: &Path) -> Option<Option<Arc<OverlayFile>>> {
        self.shared.nodes.lock().get(path).cloned()
    }

    fn is_there(&self, path: &Path) -> bool {
        match self.node(path) {
            Some(node) => node.is_some(),
            None => match path.parent().and_then(|dir| self.shared.horizon.listings.get(dir)) {
                Some(seen) => seen.iter().any(|entry| path.ends_with(&entry.name)),
                None => path.symlink_metadata().is_ok(),
            },
        }
    }

    fn on_disk(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<Content<DirectFile>>> {
        match self.shared.horizon.held.get(path) {
            Some(file) => Ok(Arc::clone(file)),
            None => {
                let retired = || self.shared.horizon.history.as_ref()?.find(path);
                let file = self
                    .disk
                    .open(path, mode)
                    .or_else(|error| self.disk.open(&retired().ok_or(error)?, mode));
                let content = Content::new(file?)?;
                if let (Some(_), Some(attach)) = (content.offloaded(), ATTACH.get()) {
                    attach(&content)?;
                }
                Ok(Arc::new(content))
            }
        }
    }

    /// Returns the view's entry for a file, creating it from the file on disk at first use.
    fn touch(&self, path: &Path) -> io::Result<Arc<OverlayFile>> {
        match self.node(path) {
            Some(Some(node)) => Ok(node),
            Some(None) => Err(not_there("opening", path)),
            None => {
                let bytes = self.on_disk(path, OpenMode::Cached)?.bytes()?;
                let changes = Mutex::new(FileChanges { bytes, blocks: BTreeMap::new() });
                let node = Arc::new(OverlayFile { on_disk: Some(path.to_owned()), changes });
                self.shared.nodes.lock().insert(path.to_owned(), Some(Arc::clone(&node)));
                Ok(node)
            }
        }
    }
}

fn not_there(doing: &str, path: &Path) -> io::Error {
    with_path(&io::ErrorKind::NotFound.into(), doing, path)
}

/// An open file of a view.
#[derive(Debug)]
pub struct ViewFile {
    path: PathBuf,
    disk: Option<Arc<Content<DirectFile>>>,
    /// The number of leading bytes that are read from the file on disk. The rest reads as zeros unless it was written
    /// in the view.
    visible_bytes: u64,
    node: Arc<OverlayFile>,
    shared: Arc<ViewState>,
}

impl ViewFile {
    /// Starts loading a range into the page cache.
    pub fn prefetch(&self, position: u64, bytes: usize) {
        self.disk.iter().for_each(|disk| disk.prefetch(position, bytes));
    }

    /// The file on disk, if it is the stub of an offloaded one.
    pub fn stub(&self) -> Option<&DirectFile> {
        self.disk.as_deref().filter(|disk| disk.offloaded_by().is_some()).map(Content::stored)
    }

    /// The file on disk, if it is compressed.
    pub fn compressed(&self) -> Option<&Content<DirectFile>> {
        self.disk.as_deref().filter(|disk| disk.is_compressed())
    }
}

impl ReadAt for ViewFile {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let end = position.saturating_add(bytes as u64);
        let changes = self.node.changes.lock();
        if end > changes.bytes {
            let ends = format!(
                "reading {bytes} bytes at {position}, past the length of {} bytes, of",
                changes.bytes
            );
            return Err(with_path(&io::ErrorKind::UnexpectedEof.into(), &ends, &self.path));
        }
        let changed = changes.blocks.range(position / BLOCK..end.div_ceil(BLOCK));
        let changed: Vec<_> = changed.map(|(number, block)| (*number, block.clone())).collect();
        drop(changes);
        let on_disk = self.visible_bytes.min(end).saturating_sub(position);
        let on_disk = usize::try_from(on_disk).unwrap_or(bytes).min(bytes);
        let data = match &self.disk {
            Some(disk) if on_disk > 0 => disk.read_at(position, on_disk)?,
            _ => Bytes::new(),
        };
        if data.len() == bytes && changed.is_empty() {
            return Ok(data);
        }
        let mut data = [&data[..], &vec![0; bytes - data.len()]].concat();
        for (number, block) in changed {
            let begins = number * BLOCK;
            let (from, to) = (begins.max(position), (begins + BLOCK).min(end));
            let within = |base: u64| {
                let at = |byte: u64| usize::try_from(byte - base).unwrap_or(usize::MAX);
                at(from)..at(to)
            };
            let Some(target) = data.get_mut(within(position)) else { continue };
            match (block, self.shared.scratch.get()) {
                (ChangedBlock::SetAside(at), Some(Some(scratch))) => {
                    scratch.read(at + from - begins, target)?
                }
                (ChangedBlock::InMemory(block), _) => match block.get(within(begins)) {
                    Some(source) => target.copy_from_slice(source),
                    None => target.fill(0),
                },
                _ => target.fill(0),
            }
        }
        Ok(data.into())
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl FsFile for ViewFile {
    fn offloaded_by(&self) -> Option<crate::types::LogId> {
        self.disk.as_ref()?.offloaded_by()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.node.changes.lock().bytes)
    }

    fn write_at(&self, position: u64, data: &AlignedBuf) -> io::Result<()> {
        let (aside, mut changes) = (self.shared.set_aside(data.as_slice()), self.node.changes.lock());
        for (index, block) in (0..).zip(data.as_slice().chunks(BLOCK_BYTES)) {
            let block = match aside {
                Some(start) => ChangedBlock::SetAside(start + index * BLOCK),
                None if block.iter().all(|byte| *byte == 0) => ChangedBlock::Zeros,
                None => ChangedBlock::InMemory(Bytes::copy_from_slice(block)),
            };
            changes.blocks.insert(position / BLOCK + index, block);
        }
        changes.bytes = changes.bytes.max(position + data.len() as u64);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Fs for View {
    type File = ViewFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<ViewFile> {
        if mode == OpenMode::Create {
            if self.is_there(path) {
                return Err(with_path(&io::ErrorKind::AlreadyExists.into(), "creating", path));
            }
            let node = Arc::new(OverlayFile { on_disk: None, changes: Mutex::default() });
            self.shared.nodes.lock().insert(path.to_owned(), Some(node));
        }
        let node = self.touch(path)?;
        // Bypass the page cache unless the caller allows it, because after a failed sync it can hold data that is not
        // on the disk.
        let mode = if mode == OpenMode::Cached { mode } else { OpenMode::Read };
        let disk = node.on_disk.as_ref().map(|path| self.on_disk(path, mode)).transpose()?;
        let visible_bytes = node.on_disk.as_ref().and_then(|path| self.shared.horizon.ends.get(path));
        let visible_bytes = visible_bytes.copied().unwrap_or(u64::MAX);
        let visible_bytes = visible_bytes.min(disk.as_ref().map_or(Ok(0), |disk| disk.bytes())?);
        Ok(ViewFile { path: path.to_owned(), disk, visible_bytes, node, shared: Arc::clone(&self.shared) })
    }

    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = match self.shared.horizon.listings.get(dir) {
            Some(entries) => entries.clone(),
            None => {
                let mut entries = match self.disk.list(dir) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                    listed => listed?,
                };
                if let Some(history) = &self.shared.horizon.history {
                    history.extend(dir, &mut entries)?;
                }
                entries
            }
        };
        let nodes = self.shared.nodes.lock();
        entries.retain(|entry| !nodes.contains_key(&dir.join(&entry.name)));
        for (path, node) in nodes.iter().filter(|(path, _)| path.parent() == Some(dir)) {
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
            if let (Some(node), Some(name)) = (node, name) {
                entries.push(Entry { name, bytes: node.changes.lock().bytes, directory: false });
            }
        }
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(entries)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.is_there(to) {
            return Err(with_path(&io::ErrorKind::AlreadyExists.into(), "renaming to", to));
        }
        let node = self.touch(from)?;
        let mut nodes = self.shared.nodes.lock();
        nodes.insert(from.to_owned(), None);
        nodes.insert(to.to_owned(), Some(node));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if !self.is_there(path) {
            return Err(not_there("removing", path));
        }
        self.shared.nodes.lock().insert(path.to_owned(), None);
        Ok(())
    }

    fn links(&self, path: &Path) -> io::Result<u64> {
        if self.is_there(path) { Ok(1) } else { Err(not_there("reading the link count of", path)) }
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn large_writes_leave_memory_and_read_back_between_small_ones() {
        let view = View::new(Horizon::default());
        let file = view.open(Path::new("no-such-directory/table"), OpenMode::Create).unwrap();
        let mut bytes: Vec<u8> = (0..2 * LARGE_WRITE_BYTES).map(|at| (at % 251) as u8).collect();
        for (at, half) in (0..).step_by(LARGE_WRITE_BYTES).zip(bytes.chunks(LARGE_WRITE_BYTES)) {
            file.write_at(at, &AlignedBuf::from(half)).unwrap();
        }
        file.write_at(BLOCK, &AlignedBuf::zeroed(BLOCK_BYTES)).unwrap();
        bytes.splice(BLOCK_BYTES..2 * BLOCK_BYTES, [0; BLOCK_BYTES]);
        assert_eq!(view.shared.scratch_bytes.load(Relaxed), bytes.len() as u64);
        assert!(bytes.ends_with(&file.read_at(100, bytes.len() - 100).unwrap()));
    }
}
