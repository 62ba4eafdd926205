//! Writes the index file of a sealed segment. `log::sealed` describes the file and reads it.
//!
//! Normally `write` builds it from the rows in memory, right after the seal. If the file is lost or corrupt,
//! [`rebuild`] builds it by reading the segment. The file is synced under a temporary name and then renamed, so a file
//! under its final name is complete and durable. Its contents depend only on the segment, so it can be rebuilt at any
//! time.

use std::io;
use std::path::{Path, PathBuf};

use crate::format::DecodeError;
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, FrameKind};
use crate::format::index::{Builder, RunRow, SpanRow, id_key};
use crate::format::run::{RunForm, RunHeader, Runs};
use crate::index::rows::SegmentRows;
use crate::index::tiers::{self, Due, Leaf};
use crate::io::{AlignedBuf, Fs, FsFile, OpenMode, remove_if_there};
use crate::log::files::Layout;
use crate::log::sealed::{IndexError, Sealed};
use crate::log::walk::{Found, OpenError, Walk};
use crate::types::{FileNumber, IdHash, LogId, MessageId};

/// The size of one write to the index file.
const WRITE_BYTES: usize = 1 << 20;

/// Why an index file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum IndexFileError {
    /// An I/O operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The segment cannot be opened.
    #[error("{}: {error}", path.display())]
    Segment {
        /// The path of the segment.
        path: PathBuf,
        /// Why the segment cannot be opened.
        error: OpenError,
    },
    /// The segment has a corrupt frame.
    #[error("{} is damaged at byte {position}: {detail}", path.display())]
    Damaged {
        /// The path of the segment.
        path: PathBuf,
        /// The byte position of the corrupt frame.
        position: u64,
        /// What is wrong with the frame.
        detail: String,
    },
}

impl IndexFileError {
    /// Converts an error from opening a segment. An I/O error stays one, because it does not imply corruption.
    pub(super) fn segment(path: &Path, error: OpenError) -> IndexFileError {
        match error {
            OpenError::Io(error) => IndexFileError::Io(error),
            error => IndexFileError::Segment { path: path.to_owned(), error },
        }
    }
}

impl<File: FsFile> Walk<File> {
    /// Returns the next message frame of a segment that is no longer written, or `None` at its end. An invalid frame
    /// before the end is an error.
    pub(super) fn next_message_frame(&mut self, path: &Path) -> Result<Option<Found>, IndexFileError> {
        while let Some(found) = self.next_frame()? {
            match found.header.kind {
                FrameKind::Commit => return Ok(Some(found)),
                FrameKind::Noop => {}
                FrameKind::Seal => return Ok(None),
            }
        }
        if self.ends_here()? {
            return Ok(None);
        }
        Err(IndexFileError::Damaged {
            path: path.to_owned(),
            position: self.resume().position,
            detail: "there is no valid frame at this position, but more data follows".to_owned(),
        })
    }
}

/// Writes the index file of a segment from its rows in memory, and returns the segment's Bloom filters.
///
/// # Errors
/// An I/O operation failed.
pub(super) fn write<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
    rows: &SegmentRows,
) -> io::Result<Leaf> {
    let mut builder = Builder::new(log, segment);
    builder.reserve(rows.runs(), rows.ids());
    let mut ids: Vec<(IdHash, MessageId)> = Vec::new();
    let mut leaf = Leaf::empty(u32::try_from(rows.ids()).unwrap_or(u32::MAX), rows.last_logged());
    rows.each(segment, |partition, run, bare, of_run| {
        ids.clear();
        ids.extend(of_run);
        ids.iter().for_each(|(hash, _)| leaf.insert(id_key(partition, *hash)));
        builder.push_run(run_row(&run.header(partition), run.place.position, bare), &ids);
    });
    store(fs, layout, segment, builder)?;
    Ok(leaf)
}

pub(super) fn open<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Result<Sealed<F::File>, IndexError> {
    Sealed::open(fs.open(&layout.index(segment), OpenMode::Cached)?, log, segment)
}

pub(super) fn read_leaf(
    index: &Sealed<impl FsFile>,
    due: Due,
    tiers: &mut tiers::Builder,
) -> Result<(), IndexError> {
    let info = *index.info();
    // A stub holds the index file's filter but not its ids, so the second filter cannot be built.
    let leaf = if matches!(due, Due::Filter(_)) || index.content().offloaded().is_some() {
        Leaf::new(index.filter()?, info.messages, info.last_logged)
    } else {
        let mut leaf = Leaf::empty(info.messages, info.last_logged);
        index.keys(&mut |key| leaf.insert(key))?;
        leaf
    };
    tiers.insert(info.segment, leaf);
    Ok(())
}

pub(super) fn warn_unfiltered(segment: FileNumber, error: &IndexError) {
    tracing::warn!(
        "cannot build the Bloom filter of segment {segment}, so transaction id lookups are slower: {error}; run \
         `combctl verify`"
    );
}

/// Rebuilds the index file of a segment by reading and verifying all of the segment's frames.
///
/// # Errors
/// An I/O operation failed, or the segment is corrupt.
pub fn rebuild<F: Fs>(
    fs: &F,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Result<(), IndexFileError> {
    Ok(store(fs, layout, segment, scan(fs, layout, log, segment)?)?)
}

/// Reads a segment and collects the rows for its index file.
pub fn scan(
    fs: &impl Fs,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Result<Builder, IndexFileError> {
    let path = layout.path(FileKind::Segment, segment);
    let file = fs.open(&path, OpenMode::Read)?;
    let mut walk = Walk::open(file, log, FileKind::Segment, segment)
        .map_err(|error| IndexFileError::segment(&path, error))?;
    let mut builder = Builder::new(log, segment);
    while let Some(found) = walk.next_message_frame(&path)? {
        add_frame(&mut builder, &found).map_err(|error| IndexFileError::Damaged {
            path: path.clone(),
            position: found.position,
            detail: error.to_string(),
        })?;
    }
    Ok(builder)
}

/// Writes the index file of a segment that was copied to another log, using its old index file `from`. This works even
/// if the segment is corrupt and cannot be scanned.
///
/// # Errors
/// The old index file cannot be read, or the new one cannot be written.
pub fn carry<F: Fs, File: FsFile>(
    from: &Sealed<File>,
    fs: &F,
    layout: &Layout,
    log: LogId,
    segment: FileNumber,
) -> Result<(), IndexError> {
    Ok(store(fs, layout, segment, builder_from(from, log, segment)?)?)
}

pub(super) fn builder_from(
    from: &Sealed<impl FsFile>,
    log: LogId,
    segment: FileNumber,
) -> Result<Builder, IndexError> {
    let mut builder = Builder::new(log, segment);
    from.contents(&mut |run, ids| builder.push_run(run, ids))?;
    Ok(builder)
}

/// Writes the index file of a corrupt segment from those `frames` that could be salvaged. It adds placeholders for the
/// messages of `spans` that the frames lack. Further placeholders for deleted messages bring the total to `messages`.
///
/// # Errors
/// `frames` yields an error, or the file cannot be written.
pub fn gather(
    fs: &impl Fs,
    layout: &Layout,
    (log, segment): (LogId, FileNumber),
    frames: impl Iterator<Item = io::Result<Found>>,
    (spans, messages): (&[SpanRow], u64),
) -> io::Result<()> {
    let mut builder = Builder::new(log, segment);
    for found in frames {
        // After an error, the frame's earlier runs stay in the index.
        let _ = add_frame(&mut builder, &found?);
    }
    builder.fill_gaps(spans);
    builder.fill_to(messages);
    store(fs, layout, segment, builder)
}

fn run_row(run: &RunHeader, position: u64, bare: bool) -> RunRow {
    let RunHeader { partition, base, count, bytes, created, logged, packing, .. } = *run;
    let position = u32::try_from(position).unwrap_or(u32::MAX);
    RunRow { partition, base, count, bytes, created, logged, position, first_id: 0, bare, packing }
}

fn add_frame(builder: &mut Builder, found: &Found) -> Result<(), DecodeError> {
    let mut ids: Vec<(IdHash, MessageId)> = Vec::new();
    for item in Runs::new(&found.body) {
        let item = item?;
        ids.clear();
        item.ids(&mut ids)?;
        let run = item.header;
        let position = found.position + FRAME_HEADER_BYTES as u64 + u64::from(item.position);
        builder.push_run(run_row(&run, position, run.form == RunForm::Bare), &ids);
    }
    Ok(())
}

/// Writes an index file under a temporary name, syncs it and renames it into place.
pub(super) fn store<F: Fs>(fs: &F, layout: &Layout, segment: FileNumber, builder: Builder) -> io::Result<()> {
    let path = layout.index(segment);
    let temporary = layout.spare_dir().join(format!("{:016}.idx.tmp", segment.0));
    remove_if_there(fs, &temporary)?;
    let written = fs.open(&temporary, OpenMode::Create).and_then(|file| fill(&file, builder));
    let named = written.and_then(|()| match fs.rename(&temporary, &path) {
        // Replace an existing file atomically if possible, because the index of an offloaded segment must never be
        // missing.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match fs.replace(&temporary, &path) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                remove_if_there(fs, &path).and_then(|()| fs.rename(&temporary, &path))
            }
            replaced => replaced,
        },
        renamed => renamed,
    });
    if let Err(error) = named {
        // Remove the incomplete file to release its space, because the disk is probably full.
        if let Err(error) = remove_if_there(fs, &temporary) {
            tracing::warn!("cannot remove {}: {error}", temporary.display());
        }
        return Err(error);
    }
    fs.sync_dir(&layout.dir(FileKind::Segment))?;
    fs.sync_dir(&layout.spare_dir())
}

fn fill<File: FsFile>(file: &File, builder: Builder) -> io::Result<()> {
    let mut position = 0;
    let mut data = AlignedBuf::with_capacity(WRITE_BYTES);
    let info = builder.finish(|page| {
        data.extend_from_slice(page);
        if data.len() >= WRITE_BYTES {
            let full = std::mem::replace(&mut data, AlignedBuf::with_capacity(WRITE_BYTES));
            file.write_at(position, &full)?;
            position += full.len() as u64;
        }
        Ok::<(), io::Error>(())
    })?;
    debug_assert_eq!(position + data.len() as u64, info.file_bytes());
    if !data.is_empty() {
        file.write_at(position, &data)?;
    }
    file.sync_data()
}
