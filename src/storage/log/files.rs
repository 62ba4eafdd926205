//! The file names of a data directory, and the creation of new log files.
//!
//! A new segment or cursor file is filled with zeros under a temporary name in `spare/`, synced, and then renamed. A
//! file under its final name therefore always has a valid header, and its unused part reads as zeros.
//!
//! `Layout::check_location` detects a `--data` path that is one level above or below the real data directory.
//! Creating an empty log there would look like data loss.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::format::file_header::{FileHeader, FileKind};
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, OsFs, remove_if_there};
use crate::types::{FileNumber, Seq};

/// The start of the name of a directory that `combctl` keeps in a target while it restores an archive there.
pub const DOWNLOAD_PREFIX: &str = ".combctl-download-";

/// An empty directory that is in the target of a salvage, a backup or a restore until all of its result is written.
pub const UNFINISHED_SALVAGE: &str = ".combctl-unfinished-salvage";

/// The size of one write while a file is filled with zeros.
const FILL_BYTES: usize = 1 << 20;

/// Computes the paths of the files in a data directory.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Creates the layout for the data directory at `root`, without accessing the disk.
    #[must_use]
    pub fn new(root: &Path) -> Layout {
        Layout { root: root.to_owned() }
    }

    /// The data directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the superblock file.
    #[must_use]
    pub fn superblock(&self) -> PathBuf {
        self.root.join("SUPERBLOCK")
    }

    /// Returns the directory that holds the files of this kind.
    #[must_use]
    pub fn dir(&self, kind: FileKind) -> PathBuf {
        self.root.join(match kind {
            FileKind::Segment => "segments",
            FileKind::Cursor => "cursors",
            FileKind::Checkpoint => "checkpoints",
        })
    }

    /// Returns the directory for temporary files, which are renamed into place when they are complete.
    #[must_use]
    pub fn spare_dir(&self) -> PathBuf {
        self.root.join("spare")
    }

    /// Returns the directory in which recovery saves the bytes that it discards from the end of the log.
    #[must_use]
    pub fn quarantine_dir(&self) -> PathBuf {
        self.root.join("quarantine")
    }

    /// Returns the directory of a cluster member's Raft log.
    #[must_use]
    pub fn raft_dir(&self) -> PathBuf {
        self.root.join("raft")
    }

    /// Returns the numbers of the Raft log's files in ascending order. Only a cluster member has any.
    pub fn raft_files<F: Fs>(&self, fs: &F) -> io::Result<Vec<FileNumber>> {
        match fs.list(&self.raft_dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => Ok(entries?.iter().filter_map(|entry| numbered(&entry.name, "log")).collect()),
        }
    }

    /// An empty file which says that a cluster node wrote the data, even if the Raft log is gone.
    pub fn member_mark(&self) -> PathBuf {
        self.root.join("MEMBER")
    }

    /// Whether the directory has a Raft log, or has data that was written with one.
    pub fn is_member<F: Fs>(&self, fs: &F) -> io::Result<bool> {
        let exists = |path: PathBuf| match fs.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        };
        Ok(!self.raft_files(fs)?.is_empty() || (exists(self.member_mark())? && exists(self.superblock())?))
    }

    /// Returns the path of a segment, cursor file or checkpoint.
    #[must_use]
    pub fn path(&self, kind: FileKind, number: FileNumber) -> PathBuf {
        self.dir(kind).join(format!("{:016}.{}", number.0, extension(kind)))
    }

    /// Returns the path of a segment's index file.
    #[must_use]
    pub fn index(&self, segment: FileNumber) -> PathBuf {
        self.dir(FileKind::Segment).join(format!("{:016}.idx", segment.0))
    }

    /// Returns the directory of the id maps. It is created when the first map is written.
    pub(crate) fn id_maps_dir(&self) -> PathBuf {
        self.root.join("ids")
    }

    pub(crate) fn id_map(&self, number: u64) -> PathBuf {
        self.id_maps_dir().join(format!("{number:016}.map"))
    }

    /// Returns the path of the checkpoint that was taken at `seq`.
    #[must_use]
    pub fn checkpoint(&self, seq: Seq) -> PathBuf {
        self.path(FileKind::Checkpoint, FileNumber(seq.0))
    }

    /// Returns the paths of the two copies of a partition table.
    pub fn table(&self, number: u64) -> [PathBuf; 2] {
        TABLE_EXTENSIONS
            .map(|extension| self.dir(FileKind::Checkpoint).join(format!("{number:016}.{extension}")))
    }

    /// Creates the directories and makes their names durable.
    ///
    /// # Errors
    /// An I/O operation failed.
    pub fn create<F: Fs>(&self, fs: &F) -> io::Result<()> {
        fs.create_dir(&self.root)?;
        for kind in [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint] {
            fs.create_dir(&self.dir(kind))?;
        }
        fs.create_dir(&self.spare_dir())?;
        fs.create_dir(&self.quarantine_dir())?;
        fs.sync_dir(&self.root)
    }

    /// Lists the directory of a file kind. Returns the file numbers in ascending order, and the names of any entries
    /// that do not belong there.
    ///
    /// # Errors
    /// An I/O operation failed.
    pub fn numbers<F: Fs>(&self, fs: &F, kind: FileKind) -> io::Result<(Vec<FileNumber>, Vec<String>)> {
        let mut numbers = Vec::new();
        let mut unknown_names = Vec::new();
        for entry in fs.list(&self.dir(kind))? {
            match number_of(&entry.name, kind) {
                Some(number) if !entry.directory => numbers.push(number),
                None if kind == FileKind::Segment && numbered(&entry.name, "idx").is_some() => {}
                None if kind == FileKind::Checkpoint && table_number(&entry.name).is_some() => {}
                _ => unknown_names.push(entry.name),
            }
        }
        numbers.sort();
        Ok((numbers, unknown_names))
    }

    /// Lists the segments that have an index file.
    ///
    /// # Errors
    /// An I/O operation failed.
    pub fn indexes<F: Fs>(&self, fs: &F) -> io::Result<Vec<FileNumber>> {
        let entries = fs.list(&self.dir(FileKind::Segment))?;
        Ok(entries.iter().filter_map(|entry| numbered(&entry.name, "idx")).collect())
    }

    /// Returns whether this directory holds a log, even an incomplete one.
    pub fn is_used(&self) -> bool {
        self.superblock().exists() || self.dir(FileKind::Segment).is_dir() || self.raft_dir().is_dir()
    }

    /// Fails if a start would create a log directly above or below another one, in an archive, or in an unfinished restore.
    pub fn check_location(&self) -> io::Result<()> {
        let root = std::path::absolute(self.root())?;
        let has_log = |path: &Path| Layout::new(path).superblock().is_file();
        let usual = [root.join("data")].into_iter().chain(root.parent().map(Path::to_owned));
        let entries = OsFs::buffered().list(&root).unwrap_or_default();
        // A released restore can have left its download in a directory that has been in use since.
        if entries.iter().any(|entry| entry.name.starts_with(DOWNLOAD_PREFIX))
            && entries.iter().all(|entry| entry.name != "LOCK")
        {
            return Err(io::Error::other(format!(
                "{} holds an unfinished restore from an archive; repeat that command to resume it",
                root.display()
            )));
        }
        if self.is_used() {
            for other in usual.filter(|path| has_log(path)) {
                tracing::warn!(
                    "{} holds another log, which is not used; if messages are missing, check --data",
                    other.display()
                );
            }
            return Ok(());
        }
        let mut nearby = usual.chain(entries.iter().map(|entry| root.join(&entry.name)));
        let problem = match nearby.find(|path| has_log(path)) {
            Some(other) => format!(
                "holds no log, but {0} does; use --data {0}, or an empty directory elsewhere for a new log",
                other.display()
            ),
            None if ["log", "snapshots", "files"].iter().all(|name| root.join(name).is_dir()) => {
                "is an archive; make a data directory from it with `combctl restore --from`".to_owned()
            }
            None => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} {problem}", root.display())))
    }
}

const TABLE_EXTENSIONS: [&str; 2] = ["tab", "copy"];

/// Returns the table number if `name` is the file name of either copy of a partition table.
pub(crate) fn table_number(name: &str) -> Option<u64> {
    TABLE_EXTENSIONS.iter().find_map(|extension| Some(numbered(name, extension)?.0))
}

fn extension(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Segment => "seg",
        FileKind::Cursor => "wal",
        FileKind::Checkpoint => "ckpt",
    }
}

fn number_of(name: &str, kind: FileKind) -> Option<FileNumber> {
    numbered(name, extension(kind))
}

pub(crate) fn numbered(name: &str, extension: &str) -> Option<FileNumber> {
    let digits = name.strip_suffix(extension)?.strip_suffix('.')?;
    if digits.len() != 16 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().map(FileNumber)
}

/// How the unused part of a new file is zeroed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blank {
    /// Zeros are written over the whole file, so that a commit needs no update of file system metadata (`docs/adr/0003`).
    Filled,
    /// The file system reserves the space, if it can; otherwise zeros are written.
    Allocated,
}

impl Blank {
    /// Writes the file's header, zeroes the rest of its size, and syncs it.
    ///
    /// # Errors
    /// A write or the sync fails.
    pub fn initialize<F: FsFile>(self, file: &F, header: &FileHeader) -> io::Result<()> {
        let is_zeroed = self == Blank::Allocated && file.allocate_zeroed(header.file_bytes)?;
        file.write_at(0, &AlignedBuf::from(&header.encode()[..]))?;
        if !is_zeroed {
            fill(file, BLOCK_BYTES as u64..header.file_bytes)?;
        }
        file.sync_data()
    }
}

/// Creates a segment or cursor file at its full size, durably and atomically.
///
/// # Errors
/// An I/O operation failed. No incomplete file is left under the final name.
pub fn prepare<F: Fs>(fs: &F, layout: &Layout, header: &FileHeader, blank: Blank) -> io::Result<()> {
    let path = layout.path(header.kind, header.number);
    let temporary =
        layout.spare_dir().join(format!("{:016}.{}.tmp", header.number.0, extension(header.kind)));
    remove_if_there(fs, &temporary)?;
    let filled = fs.open(&temporary, OpenMode::Create).and_then(|file| blank.initialize(&file, header));
    if let Err(error) = filled.and_then(|()| fs.rename(&temporary, &path)) {
        // Remove the incomplete file to release its space, because the disk is probably full.
        if let Err(error) = fs.remove(&temporary) {
            tracing::warn!("cannot remove {}: {error}", temporary.display());
        }
        return Err(error);
    }
    fs.sync_dir(&layout.dir(header.kind))?;
    fs.sync_dir(&layout.spare_dir())
}

/// Writes zeros over a range of whole blocks.
pub(crate) fn fill(file: &impl FsFile, range: Range<u64>) -> io::Result<()> {
    let chunk_bytes = |position| range.end.saturating_sub(position).min(FILL_BYTES as u64) as usize;
    let mut zeros = AlignedBuf::zeroed(chunk_bytes(range.start));
    range.clone().step_by(FILL_BYTES).try_for_each(|position| {
        zeros.truncate(chunk_bytes(position));
        file.write_at(position, &zeros)
    })
}

/// Returns whether a block is all zeros. It compares with a zeroed block, which is fast even in unoptimized builds.
#[must_use]
pub fn is_blank(block: &[u8]) -> bool {
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    ZEROS.get(..block.len()).is_some_and(|zeros| zeros == block)
}

/// Zeroes the byte range `from..to` of a file, durably. Only blocks that are not already zero are written, and their
/// total size is returned. This is unrelated to the background scrub, which verifies checksums.
///
/// # Errors
/// An I/O operation failed.
pub fn scrub<F: FsFile>(file: &F, from: u64, to: u64) -> io::Result<u64> {
    let mut scrubbed = 0;
    let mut position = from;
    while position < to {
        let bytes = usize::try_from((to - position).min(FILL_BYTES as u64)).unwrap_or(FILL_BYTES);
        let data = file.read_at(position, bytes)?;
        for (index, block) in data.chunks(BLOCK_BYTES).enumerate() {
            if !is_blank(block) {
                let zeros = AlignedBuf::zeroed(BLOCK_BYTES);
                file.write_at(position + (index * BLOCK_BYTES) as u64, &zeros)?;
                scrubbed += BLOCK_BYTES as u64;
            }
        }
        position += bytes as u64;
    }
    if scrubbed > 0 {
        file.sync_data()?;
    }
    Ok(scrubbed)
}
