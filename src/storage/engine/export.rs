//! A consistent image of a running data directory, taken without the storage thread, and its import elsewhere.
//!
//! An image is one checkpoint, the cursor files from that checkpoint on, and the segments and index files that they need.
//! It lists each partition table of the checkpoint once, and the import writes both copies.
//! Files end after the last frame of the image's seq, and the rest of each file is zeros. Recovery of an imported image
//! ends at exactly that seq, and treats anything less as corruption.

use std::error::Error;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::integrity::open_checkpoint;
pub use super::pins::{Pin, Pins};
use super::superblock;
use super::tables::Directory;
use super::tables::read::Table;
use crate::cursor::read_body;
use crate::format::checkpoint::CheckpointInfo;
use crate::format::delta::Delta;
use crate::format::file_header::FileKind;
use crate::format::frame::{FrameHeader, FrameKind, frame_bytes};
use crate::format::record::Record;
use crate::format::superblock::Superblock;
use crate::format::table::manifest::{EncodedManifest, TableFile};
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, remove_if_there};
use crate::log::content::Content;
use crate::log::files::{Layout, fill};
use crate::log::walk::{Found, OpenError, Walk};
use crate::types::{FileNumber, LogId, LogTime, Seq};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The size of one write while an imported file is copied.
const FILL_BYTES: u64 = 1 << 20;

/// Maximum size of an imported file.
const FILE_BYTES_MAX: u64 = 1 << 40;

/// A file of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageFile {
    /// The path relative to the data directory, such as `segments/0000000000000042.seg`.
    pub name: String,
    /// The number of bytes to copy, a multiple of the block size.
    pub bytes: u64,
    /// The full size. Everything after `bytes` is zeros.
    pub file_bytes: u64,
}

impl ImageFile {
    /// Returns the table number, if this file is a partition table.
    pub fn table(&self) -> Option<u64> {
        crate::log::files::table_number(self.name.strip_prefix("checkpoints/")?)
    }

    /// Returns the paths that an import writes for this file: two for a partition table, otherwise one.
    pub fn paths(&self, layout: &Layout) -> Vec<PathBuf> {
        self.table()
            .map_or_else(|| vec![layout.root().join(&self.name)], |number| layout.table(number).into())
    }

    /// The kind and number in the name; an index file counts as its segment. `None` if no log file has such a name.
    #[must_use]
    pub fn identity(&self) -> Option<(FileKind, FileNumber)> {
        let (directory, name) = self.name.split_once('/')?;
        let (digits, extension) = name.split_once('.')?;
        let kind = match (directory, extension) {
            ("segments", "seg" | "idx") => FileKind::Segment,
            ("cursors", "wal") => FileKind::Cursor,
            ("checkpoints", "ckpt" | "tab") => FileKind::Checkpoint,
            _ => return None,
        };
        let is_number = digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_digit());
        Some((kind, FileNumber(digits.parse().ok().filter(|_| is_number)?)))
    }
}

/// An image whose files are pinned.
#[derive(Debug)]
pub struct Export {
    /// The pin that keeps the image's files from being removed.
    pub pin: Pin,
    /// The last commit in the image.
    pub seq: Seq,
    /// The log time of the last commit in the image.
    pub log_time: LogTime,
    /// One encoded superblock slot, for [`Import::finish`].
    pub superblock: Vec<u8>,
    /// The checkpoint, its tables, the cursor files, and the segments with their index files, each kind in ascending order.
    pub files: Vec<ImageFile>,
    /// The segment that holds the last messages of the image. Earlier segments receive no more messages.
    pub last_segment: FileNumber,
    /// The format version of the image.
    pub format: u16,
    /// The first segment that recovery of the image needs, but that the directory has lost.
    pub missing_segment: Option<FileNumber>,
    layout: Layout,
}

impl Export {
    /// Takes an image that ends at the current `watermark`. It reads the checkpoint and the cursor files after it.
    ///
    /// # Errors
    /// A file cannot be read or is corrupt.
    pub fn take<F: Fs>(
        fs: &F,
        layout: &Layout,
        pins: &Pins,
        watermark: impl Fn() -> Seq,
    ) -> io::Result<Export> {
        let pin = pins.pin();
        let read_superblock = || {
            superblock::read_with_version(fs, layout)
                .map_err(io::Error::other)?
                .ok_or_else(|| invalid(&layout.superblock(), "the file is missing"))
        };
        let ((block, _), _) = read_superblock()?;
        // List the indexed segments before reading the watermark. They no longer change, so the watermark in their
        // seals cannot exceed the image's seq, and they can be copied whole.
        let finished = layout.indexes(fs)?;
        let mut source = ImageBuilder { fs, layout, log: block.log, seq: watermark(), files: Vec::new() };
        pins.unwritten().wait(source.seq)?;
        let start = source.add_checkpoint(&block)?;
        let end = source.add_cursor_files(&start.info)?;
        source.add_segments(&start, &end, &finished)?;
        let (seq, checkpoint) = (source.seq, start.info.seq);
        let block = Superblock { checkpoint, previous_checkpoint: Seq(0), clean_seq: seq, ..block };
        // Read the format version after the watermark, because a cluster member raises its version before it writes a
        // record of that version.
        let (_, format) = read_superblock()?;
        let export = Export {
            format,
            missing_segment: source.missing_segment(&start, &end),
            pin,
            seq,
            log_time: end.log_time,
            superblock: block.encode_as(format).to_vec(),
            files: source.files,
            last_segment: end.segment,
            layout: layout.clone(),
        };
        export.check_pin()?;
        Ok(export)
    }

    /// Reads up to `bytes` bytes of a listed file. The result is shorter only at the end of the bytes to copy.
    ///
    /// # Errors
    /// The file is not listed or cannot be read, or the pin was revoked.
    pub fn read<F: Fs>(&self, fs: &F, index: usize, position: u64, bytes: usize) -> io::Result<Bytes> {
        let file = self.files.get(index).ok_or_else(|| rejected(format!("the image has no file {index}")))?;
        let left = usize::try_from(file.bytes.saturating_sub(position)).unwrap_or(usize::MAX);
        let read = match left.min(bytes) {
            0 => Ok(Bytes::new()),
            bytes => self.read_listed(fs, file, position, bytes),
        };
        self.check_pin()?;
        read
    }

    /// Reads a file in the form that has the listed size. It may have been compressed since it was listed.
    fn read_listed<F: Fs>(
        &self,
        fs: &F,
        listed: &ImageFile,
        position: u64,
        bytes: usize,
    ) -> io::Result<Bytes> {
        if let Some(number) = listed.table() {
            let file = TableFile { number, bytes: listed.bytes, rows: 0 };
            return Table::new(&Directory::new(fs, &self.layout), file).read_valid(position, bytes);
        }
        let file = fs.open(&self.layout.root().join(&listed.name), OpenMode::Read)?;
        if file.bytes()? == listed.file_bytes {
            return file.read_at(position, bytes);
        }
        let content = Content::new(file)?;
        if content.bytes()? != listed.file_bytes {
            return Err(io::Error::other(format!("{} was rewritten while it was copied", listed.name)));
        }
        content.read_at(position, bytes)
    }

    /// Lists complete compressed files as they are stored, so that the copy needs no more space than the original.
    pub fn keep_compressed<F: Fs>(&mut self, fs: &F) -> io::Result<()> {
        let stored: std::collections::HashMap<_, _> = log_files(fs, &self.layout)?.into_iter().collect();
        for listed in self.files.iter_mut().filter(|listed| listed.bytes == listed.file_bytes) {
            let is_complete =
                matches!(listed.identity(), Some((FileKind::Segment, number)) if number < self.last_segment);
            let bytes = stored.get(&self.layout.root().join(&listed.name)).copied().unwrap_or(0);
            if is_complete && (BLOCK..listed.bytes).contains(&bytes) && bytes.is_multiple_of(BLOCK) {
                (listed.bytes, listed.file_bytes) = (bytes, bytes);
            }
        }
        Ok(())
    }

    /// Adds the no-op frames that a single node wrote after its last messages, before it became a cluster member. They
    /// decide the position of the next frame, which must be the same on every member.
    pub fn include_noops<F: Fs>(&mut self, fs: &F) -> io::Result<()> {
        for listed in &mut self.files {
            let Some((FileKind::Segment, number)) = listed.identity() else { continue };
            while number >= self.last_segment && listed.bytes < listed.file_bytes {
                let file = Content::open(fs, &self.layout.path(FileKind::Segment, number), OpenMode::Read)?;
                match FrameHeader::decode(&file.read_at(listed.bytes, BLOCK_BYTES)?, number) {
                    Ok(header) if header.kind == FrameKind::Noop => listed.bytes += BLOCK,
                    _ => break,
                }
            }
        }
        Ok(())
    }

    fn check_pin(&self) -> io::Result<()> {
        match self.pin.is_revoked() {
            true => Err(io::Error::other("the files of the snapshot were removed to free disk space")),
            false => Ok(()),
        }
    }
}

/// Where the replay of an image starts.
struct ReplayStart {
    info: CheckpointInfo,
    dropped: Vec<RangeInclusive<FileNumber>>,
    tables: Vec<TableFile>,
}

/// Where the messages of an image end.
struct ImageEnd {
    segment: FileNumber,
    position: u64,
    log_time: LogTime,
}

struct ImageBuilder<'a, F> {
    fs: &'a F,
    layout: &'a Layout,
    log: LogId,
    seq: Seq,
    files: Vec<ImageFile>,
}

impl<F: Fs> ImageBuilder<'_, F> {
    fn add(&mut self, path: &Path, bytes: u64, file_bytes: u64) {
        let name = path.strip_prefix(self.layout.root()).unwrap_or(path).display().to_string();
        self.files.push(ImageFile { name, bytes, file_bytes });
    }

    fn add_checkpoint(&mut self, block: &Superblock) -> io::Result<ReplayStart> {
        if block.checkpoint == Seq(0) {
            let info = CheckpointInfo {
                seq: Seq(0),
                until: Seq(0),
                log_time: LogTime(0),
                last_stamp: crate::types::WallTime(0),
                cursor_file: 1,
                records: 0,
                segment: FileNumber(1),
                segment_position: BLOCK,
            };
            return Ok(ReplayStart { info, dropped: Vec::new(), tables: Vec::new() });
        }
        // As in recovery, the older checkpoint replaces a corrupt newer one.
        let (mut start, bytes) = self.read_checkpoint(block.checkpoint).or_else(|error| {
            let older = self.read_checkpoint(block.previous_checkpoint);
            older.map_err(|_| invalid(&self.layout.checkpoint(block.checkpoint), error))
        })?;
        // The checkpoint's commits are durable, but the watermark that was read may not show that yet.
        self.seq = self.seq.max(start.info.until);
        self.add(&self.layout.checkpoint(start.info.seq), bytes, bytes);
        // Sort the tables, because the caller releases pinned files in the order of their numbers.
        start.tables.sort_by_key(|table| table.number);
        for table in &start.tables {
            self.add(&self.layout.table(table.number)[0], table.bytes, table.bytes);
        }
        Ok(start)
    }

    fn read_checkpoint(&self, seq: Seq) -> Result<(ReplayStart, u64), Box<dyn Error>> {
        let mut decoder = open_checkpoint(self.fs, self.layout, self.log, seq)?;
        let (mut dropped, mut manifest) = (Vec::new(), EncodedManifest::default());
        decoder.for_each_record(|record| {
            manifest.collect(record);
            if let Record::Delta(Delta::SegmentsDropped { first, last }) = record {
                dropped.push(*first..=*last);
            }
            Ok(())
        })?;
        Ok((
            ReplayStart { info: *decoder.info(), dropped, tables: manifest.files },
            decoder.header().file_bytes,
        ))
    }

    fn add_cursor_files(&mut self, info: &CheckpointInfo) -> io::Result<ImageEnd> {
        let mut end =
            ImageEnd { segment: info.segment, position: info.segment_position, log_time: info.log_time };
        let (mut number, mut last) = (FileNumber(info.cursor_file), info.seq);
        loop {
            let path = self.layout.path(FileKind::Cursor, number);
            let mut walk = match open_walk(self.fs, self.layout, self.log, FileKind::Cursor, number) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && number.0 > info.cursor_file => break,
                walk => walk?,
            };
            let mut bytes = BLOCK;
            while let Some(found) = self.next_frame(&mut walk)? {
                bytes = walk.resume().position;
                if found.header.kind != FrameKind::Commit || found.header.seq != last.next() {
                    continue;
                }
                (last, end.log_time) = (found.header.seq, found.header.log_time);
                if let (Some(messages), _) = read_body(&found.body).map_err(|error| invalid(&path, error))? {
                    end.segment = messages.segment;
                    end.position = messages.position + frame_bytes(messages.body_bytes as usize);
                }
            }
            self.add(&path, bytes, walk.header().file_bytes);
            number = number.next();
        }
        if last < self.seq {
            let problem = format!("commit {} is durable but cannot be read; run combctl verify", last.next());
            return Err(invalid(&self.layout.dir(FileKind::Cursor), problem));
        }
        Ok(end)
    }

    fn add_segments(
        &mut self,
        start: &ReplayStart,
        end: &ImageEnd,
        finished: &[FileNumber],
    ) -> io::Result<()> {
        for number in self.layout.numbers(self.fs, FileKind::Segment)?.0 {
            let is_covered = number < start.info.segment;
            if is_covered && start.dropped.iter().any(|range| range.contains(&number)) {
                continue;
            }
            let mut walk = open_walk(self.fs, self.layout, self.log, FileKind::Segment, number)?;
            // A stub is copied as a stub, so use its own size and not that of the offloaded file.
            let size = |file: &Content<F::File>| {
                if file.offloaded().is_some() { file.stored().bytes() } else { file.bytes() }
            };
            let file_bytes = size(walk.content())?;
            let mut bytes = BLOCK;
            if number == end.segment {
                // End the file after the image's last messages, because recovery would treat a later seal as a torn
                // write.
                bytes = end.position;
            } else if number < end.segment && finished.binary_search(&number).is_ok() {
                bytes = file_bytes;
            } else if number < end.segment {
                while self.next_frame(&mut walk)?.is_some() {
                    bytes = walk.resume().position;
                }
                if !walk.ends_here()? {
                    let problem = format!("the frame at byte {bytes} is corrupt; run `combctl verify`");
                    return Err(invalid(&self.layout.path(FileKind::Segment, number), problem));
                }
            }
            self.add(&self.layout.path(FileKind::Segment, number), bytes, file_bytes);
            let index = self.layout.index(number);
            match is_covered.then(|| size(&Content::open(self.fs, &index, OpenMode::Read)?)) {
                Some(Ok(bytes)) if bytes > 0 && bytes.is_multiple_of(BLOCK) => self.add(&index, bytes, bytes),
                Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // The index file is left out, and recovery of the image builds it.
                _ => {}
            }
        }
        Ok(())
    }

    /// A segment may be absent only if the checkpoint records its deletion.
    fn missing_segment(&self, start: &ReplayStart, end: &ImageEnd) -> Option<FileNumber> {
        let segments = self.files.iter().filter(|file| file.name.ends_with(".seg"));
        let listed = segments.filter_map(|file| file.identity()).map(|(_, number)| number..=number);
        let mut ranges: Vec<_> = listed.chain(start.dropped.iter().cloned()).collect();
        ranges.sort_by_key(|range| range.start().0);
        let covered = |next: FileNumber, range: &RangeInclusive<FileNumber>| {
            if range.contains(&next) { range.end().next() } else { next }
        };
        Some(ranges.iter().fold(FileNumber(1), covered)).filter(|first| *first <= end.segment)
    }

    fn next_frame(&self, walk: &mut Walk<F::File>) -> io::Result<Option<Found>> {
        Ok(walk.next_frame()?.filter(|found| found.header.seq.max(found.header.watermark) <= self.seq))
    }
}

/// Opens a segment or cursor file for reading. Every error names the file.
pub fn open_walk<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    kind: FileKind,
    number: FileNumber,
) -> io::Result<Walk<F::File>> {
    let path = layout.path(kind, number);
    Walk::open(fs.open(&path, OpenMode::Read)?, log, kind, number).map_err(|error| match error {
        OpenError::Io(error) => error,
        error => invalid(&path, error),
    })
}

/// The path and description inside an `InvalidData` error that `invalid` has created.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct Invalid {
    pub path: PathBuf,
    problem: String,
}

pub fn invalid(path: &Path, problem: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        Invalid { path: path.to_owned(), problem: problem.to_string() },
    )
}

fn rejected(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, problem)
}

/// Writes an image to a directory, file by file in the listed order. The superblock is written last, so an interrupted
/// import is not a data directory.
#[derive(Debug)]
pub struct Import<F: Fs> {
    fs: F,
    layout: Layout,
    files: Vec<ImageFile>,
    index: usize,
    position: u64,
    /// The current file, and whether the file system has already made it read as zeros.
    open: Option<(F::File, bool)>,
}

impl<F: Fs> Import<F> {
    /// Validates the list, creates the directory and deletes the files of an interrupted import in it, except those that
    /// `keeps` selects. These must not be in the list.
    ///
    /// # Errors
    /// A name or size is invalid, the directory has a superblock, or it cannot be written.
    pub fn begin(
        fs: &F,
        layout: &Layout,
        files: Vec<ImageFile>,
        keeps: impl Fn(&Path) -> bool,
    ) -> io::Result<Import<F>> {
        let mut names = std::collections::HashSet::new();
        for file in &files {
            let ImageFile { name, bytes, file_bytes } = file;
            if file.identity().is_none() || !names.insert(name) {
                return Err(rejected(format!("{name:?} is not the name of a log file, or is listed twice")));
            }
            let is_aligned = bytes.is_multiple_of(BLOCK) && file_bytes.is_multiple_of(BLOCK);
            if !is_aligned || !(BLOCK..=*file_bytes).contains(bytes) || *file_bytes > FILE_BYTES_MAX {
                return Err(rejected(format!("{name} has an invalid size: {bytes} of {file_bytes} bytes")));
            }
        }
        layout.create(fs)?;
        if fs.list(layout.root())?.iter().any(|entry| layout.root().join(&entry.name) == layout.superblock())
        {
            let problem = format!("{} is already a data directory", layout.root().display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
        }
        for (path, _) in log_files(fs, layout)?.iter().filter(|(path, _)| !keeps(path)) {
            remove_if_there(fs, path)?;
        }
        Ok(Import { fs: fs.clone(), layout: layout.clone(), files, index: 0, position: 0, open: None })
    }

    /// The file index and position of the next chunk, or `None` when all files are written.
    #[must_use]
    pub fn wanted(&self) -> Option<(usize, u64)> {
        (self.index < self.files.len()).then_some((self.index, self.position))
    }

    /// Writes the chunk that [`Import::wanted`] names. A file is synced with its last chunk.
    ///
    /// # Errors
    /// `InvalidInput` if it is another chunk, is not whole blocks or is too long; nothing changes then. After any other
    /// error, begin again.
    pub fn write(&mut self, index: usize, position: u64, chunk: &[u8]) -> io::Result<()> {
        let end = position.saturating_add(chunk.len() as u64);
        let is_next = self.wanted() == Some((index, position)) && end.is_multiple_of(BLOCK);
        let Some(listed) = self.files.get(index).filter(|file| is_next && end <= file.bytes) else {
            return Err(rejected(format!("unexpected chunk: bytes {position} to {end} of file {index}")));
        };
        let (file, is_zeroed) = match self.open.take() {
            Some(open) => open,
            None => {
                let file = self.fs.open(&self.layout.root().join(&listed.name), OpenMode::Create)?;
                let is_zeroed = file.allocate_zeroed(listed.file_bytes)?;
                (file, is_zeroed)
            }
        };
        file.write_at(position, &AlignedBuf::from(chunk))?;
        if end < listed.bytes {
            (self.open, self.position) = (Some((file, is_zeroed)), end);
            return Ok(());
        }
        if !is_zeroed {
            fill(&file, end..listed.file_bytes)?;
        }
        file.sync_data()?;
        for path in listed.paths(&self.layout).iter().skip(1) {
            let second = self.fs.open(path, OpenMode::Create)?;
            for position in (0..end).step_by(FILL_BYTES as usize) {
                let chunk = file.read_at(position, FILL_BYTES.min(end - position) as usize)?;
                second.write_at(position, &AlignedBuf::from(&*chunk))?;
            }
            second.sync_data()?;
        }
        (self.index, self.position) = (index + 1, 0);
        Ok(())
    }

    /// Makes the files durable and writes the superblock. The contents are verified by the next recovery.
    ///
    /// # Errors
    /// A file is incomplete, the superblock is invalid, or the directory cannot be written.
    pub fn finish(self, superblock: &[u8]) -> io::Result<()> {
        if let Some(file) = self.files.get(self.index) {
            return Err(rejected(format!("{} is incomplete", file.name)));
        }
        for directory in directories(&self.layout) {
            self.fs.sync_dir(&directory)?;
        }
        superblock::create(&self.fs, &self.layout, superblock)
    }
}

pub fn directories(layout: &Layout) -> [PathBuf; 3] {
    [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint].map(|kind| layout.dir(kind))
}

/// The files in the directories of segments, cursor files and checkpoints, with their sizes.
pub fn log_files(fs: &impl Fs, layout: &Layout) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut files = Vec::new();
    for directory in directories(layout) {
        let entries = match fs.list(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?.into_iter().filter(|entry| !entry.directory),
        };
        files.extend(entries.map(|entry| (directory.join(entry.name), entry.bytes)));
    }
    Ok(files)
}
