//! Compresses a sealed segment or an index file, or decompresses it again, by writing a replacement file.
//!
//! The input is divided into *slices* at the boundaries of runs or pages, so that a later read decompresses little more
//! than it needs.
//!
//! Invariants:
//! - Only verified frames and pages are compressed, so corrupt data never gets a new checksum.
//! - The replacement is durable before it is atomically renamed over the original. A crash leaves one complete version
//!   of the file, and possibly a temporary file that recovery removes.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{CORRUPT, Content};
use crate::format::compressed::{self, Encoder, SLICE_BYTES_MAX, Shape, Slice};
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, FrameKind};
use crate::format::index::{IdRow, PAGE_ROW_BYTES, Row, RunRow, Section, SlotRow, SpanRow, open_page};
use crate::format::run::Runs;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt};
use crate::log::files::{Layout, is_blank};
use crate::log::sealed::Sealed;
use crate::log::walk::{Found, Walk};
use crate::types::{FileNumber, LogId};

/// A slice ends with the first run that brings it to this size, so reading one run decompresses little else.
const SLICE_BYTES_MIN: usize = 256;

/// The size of one read, unless a frame is larger. It limits how long compression can delay a commit on the same
/// device.
const READ_BYTES: usize = 128 << 10;

/// The uncompressed bytes that are compressed in one job.
const BATCH_BYTES: usize = 512 << 10;

/// The number of excerpts that are sampled from a segment, to estimate the saving and to build the dictionary.
const EXCERPTS: u64 = 32;
const EXCERPT_BYTES: u64 = 16 << 10;

/// Returns whether compression saves at least 15 %, which justifies the cost of decompressing.
fn saves_enough(stored_bytes: u64, original_bytes: u64) -> bool {
    stored_bytes * 100 <= original_bytes * 85
}

fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

/// Decides where the CPU-bound parts of a compression run. An error abandons the compression.
pub(crate) trait CompressionRunner {
    /// A part of the temporary file's name, so that two runners can compress the same file at once.
    const NAME: &str;

    fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T>;
}

/// A runner that compresses on the calling thread.
pub(crate) struct Inline;

impl CompressionRunner for Inline {
    const NAME: &str = "compressed";

    fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        Ok(job())
    }
}

/// The new version of a file, under a temporary name. Dropping it without `install` removes the temporary file.
pub(crate) struct Replacement<F: Fs> {
    fs: F,
    file: F::File,
    temporary: PathBuf,
    is_durable: bool,
    pub(crate) path: PathBuf,
}

impl<F: Fs> Drop for Replacement<F> {
    fn drop(&mut self) {
        // If this fails, the next attempt or the next start removes the file.
        let _ = self.fs.remove(&self.temporary);
    }
}

impl<F: Fs> Replacement<F> {
    fn create(fs: &F, layout: &Layout, path: &Path, form: &str) -> io::Result<Replacement<F>> {
        let name = path.file_name().unwrap_or_default().display();
        let temporary = layout.spare_dir().join(format!("{name}.{form}.tmp"));
        // Remove the file of an earlier attempt. If that fails, creating the new one reports the error.
        let _ = fs.remove(&temporary);
        Ok(Replacement {
            fs: fs.clone(),
            file: fs.open(&temporary, OpenMode::Create)?,
            temporary,
            is_durable: false,
            path: path.to_owned(),
        })
    }

    fn sync(mut self) -> io::Result<Replacement<F>> {
        self.file.sync_data()?;
        self.is_durable = true;
        Ok(self)
    }

    /// Renames this file over the original. The caller must prevent the original from being removed meanwhile.
    pub(crate) fn install(self) -> io::Result<()> {
        assert!(self.is_durable, "invariant violated: the replacement of {:?} is not durable", self.path);
        self.fs.replace(&self.temporary, &self.path)?;
        self.path.parent().map_or(Ok(()), |directory| self.fs.sync_dir(directory))
    }

    /// Compresses a segment that has an index file. Returns `None` if that would save too little space.
    pub(crate) fn segment<R: CompressionRunner>(
        fs: &F,
        layout: &Layout,
        (log, segment): (LogId, FileNumber),
        runner: &R,
    ) -> io::Result<Option<Replacement<F>>> {
        let path = layout.path(FileKind::Segment, segment);
        let index =
            Sealed::open(fs.open(&layout.index(segment), OpenMode::Read)?, log, segment).map_err(invalid)?;
        let mut walk =
            Walk::open(fs.open(&path, OpenMode::Read)?, log, FileKind::Segment, segment).map_err(invalid)?;
        walk.limit_read_ahead(READ_BYTES);
        let header = *walk.header();
        let Some(dictionary) = sample(walk.content(), log, runner)? else { return Ok(None) };
        let encoder = Encoder::new(&header.encode(), header.file_bytes, dictionary)?;
        let mut writer = CompressedWriter::new(Replacement::create(fs, layout, &path, R::NAME)?, encoder);
        let (mut runs, mut is_sealed) = (0, false);
        while !is_sealed && let Some(found) = walk.next_frame()? {
            writer = writer.flush_if_due(runner)?;
            writer.frame(&found);
            runs += u64::from(found.header.records);
            is_sealed = found.header.kind == FrameKind::Seal;
        }
        let end = walk.resume().position;
        if runs < index.info().runs.into() || !(is_sealed || walk.ends_here()?) {
            return Err(invalid(format!(
                "the frame at byte {end} is corrupt or missing; run `combctl verify`"
            )));
        }
        writer.zeros((header.file_bytes - end) as usize);
        writer.finish(runner)
    }

    /// Compresses the index file of a segment. Returns `None` if that would save too little space.
    pub(crate) fn index<R: CompressionRunner>(
        fs: &F,
        layout: &Layout,
        (log, segment): (LogId, FileNumber),
        runner: &R,
    ) -> io::Result<Option<Replacement<F>>> {
        let path = layout.index(segment);
        let index = Sealed::open(fs.open(&path, OpenMode::Read)?, log, segment).map_err(invalid)?;
        let info = index.info();
        let encoder = Encoder::new(&info.encode(), info.file_bytes(), Vec::new())?;
        let mut writer = CompressedWriter::new(Replacement::create(fs, layout, &path, R::NAME)?, encoder);
        let (mut number, mut pages) = (0, Bytes::new());
        for (section, width) in [
            (Section::Runs, RunRow::BYTES),
            (Section::Spans, SpanRow::BYTES),
            (Section::Messages, IdRow::BYTES),
            (Section::Slots, SlotRow::BYTES),
            (Section::Filter, 8),
        ] {
            for _ in 0..info.pages(section) {
                if pages.is_empty() {
                    let position = (u64::from(number) + 1) * BLOCK_BYTES as u64;
                    pages = index
                        .content()
                        .read_at(position, READ_BYTES.min((info.file_bytes() - position) as usize))?;
                }
                let page = pages.split_to(BLOCK_BYTES);
                let rows = open_page(info, number, &page).map_err(invalid)?;
                let used =
                    rows.chunks(width).rposition(|row| !is_blank(row)).map_or(0, |last| (last + 1) * width);
                let used = used.min(PAGE_ROW_BYTES);
                writer = writer.flush_if_due(runner)?;
                writer.push(page.slice(..used), Shape::Rows(width));
                writer.zeros(PAGE_ROW_BYTES - used);
                writer.push(page.slice(PAGE_ROW_BYTES..), Shape::Random);
                number += 1;
            }
        }
        writer.finish(runner)
    }
}

/// Builds a compression dictionary from excerpts of a segment. Returns `None` if the excerpts compress poorly.
fn sample(file: &impl FsFile, log: LogId, runner: &impl CompressionRunner) -> io::Result<Option<Vec<u8>>> {
    let (bytes, block) = (file.bytes()?, BLOCK_BYTES as u64);
    let step = (bytes / EXCERPTS).next_multiple_of(block).max(EXCERPT_BYTES);
    let read = |position| file.read_at(position, EXCERPT_BYTES.min(bytes - position) as usize);
    let excerpts = (block..bytes).step_by(step as usize).map(read).collect::<io::Result<Vec<_>>>()?;
    runner.run(move || {
        let total = |size: fn(&[u8]) -> usize| excerpts.iter().map(|bytes| size(bytes) as u64).sum();
        saves_enough(total(compressed::compressed_size), total(<[u8]>::len))
            .then(|| compressed::dictionary(log, &excerpts))
    })
}

/// Collects slices, compresses them in batches and writes the result to the replacement file.
struct CompressedWriter<F: Fs> {
    staged: Replacement<F>,
    encoder: Encoder,
    batch: Vec<Slice>,
    batch_bytes: usize,
    position: u64,
}

impl<F: Fs> CompressedWriter<F> {
    fn new(staged: Replacement<F>, encoder: Encoder) -> CompressedWriter<F> {
        CompressedWriter { staged, encoder, batch: Vec::new(), batch_bytes: 0, position: BLOCK_BYTES as u64 }
    }

    fn push(&mut self, bytes: Bytes, shape: Shape) {
        self.batch_bytes += bytes.len();
        self.batch.push(Slice { bytes, zeros: 0, shape });
    }

    fn zeros(&mut self, bytes: usize) {
        match self.batch.last_mut() {
            Some(last) => last.zeros += bytes as u32,
            None => self.batch.push(Slice { bytes: Bytes::new(), zeros: bytes as u32, shape: Shape::Random }),
        }
    }

    fn frame(&mut self, found: &Found) {
        let mut header = [0; FRAME_HEADER_BYTES];
        found.header.encode(&mut header);
        let frame = Bytes::from([header.as_slice(), &found.body].concat());
        let runs = Runs::new(&found.body).map_while(Result::ok);
        let mut start = 0;
        for end in runs.map(|run| FRAME_HEADER_BYTES + run.position as usize).chain([frame.len()]) {
            if end - start >= SLICE_BYTES_MIN || end == frame.len() {
                for from in (start..end).step_by(SLICE_BYTES_MAX) {
                    self.push(frame.slice(from..end.min(from + SLICE_BYTES_MAX)), Shape::Messages);
                }
                start = end;
            }
        }
        self.zeros(found.header.frame_bytes() as usize - frame.len());
    }

    fn flush_if_due(self, runner: &impl CompressionRunner) -> io::Result<CompressedWriter<F>> {
        if self.batch_bytes >= BATCH_BYTES { self.flush(runner) } else { Ok(self) }
    }

    fn flush(self, runner: &impl CompressionRunner) -> io::Result<CompressedWriter<F>> {
        let CompressedWriter { staged, mut encoder, batch, position, .. } = self;
        let encode = move || batch.iter().try_for_each(|slice| encoder.push(slice)).map(|()| encoder);
        let mut writer = CompressedWriter { position, ..CompressedWriter::new(staged, runner.run(encode)??) };
        writer.write()?;
        Ok(writer)
    }

    fn write(&mut self) -> io::Result<()> {
        let output = &mut self.encoder.output;
        let bytes = output.len() - output.len() % BLOCK_BYTES;
        if bytes > 0 {
            self.staged.file.write_at(self.position, &AlignedBuf::from(output.drain(..bytes).as_slice()))?;
            self.position += bytes as u64;
        }
        Ok(())
    }

    fn finish(self, runner: &impl CompressionRunner) -> io::Result<Option<Replacement<F>>> {
        let mut writer = self.flush(runner)?;
        let header = writer.encoder.finish()?;
        if !saves_enough(header.stored_bytes(), header.original_bytes.into()) {
            return Ok(None);
        }
        writer.write()?;
        assert!(
            writer.position == header.stored_bytes(),
            "invariant violated: the replacement of {:?} is incomplete",
            writer.staged.path
        );
        writer.staged.file.write_at(0, &AlignedBuf::from(header.encode().as_slice()))?;
        writer.staged.sync().map(Some)
    }
}

/// Compresses a segment and its index in a directory that no daemon uses, if that saves space.
///
/// # Errors
/// A file is corrupt, or cannot be read or written.
pub fn compress_segment<F: Fs>(fs: &F, layout: &Layout, log: LogId, segment: FileNumber) -> io::Result<()> {
    Replacement::segment(fs, layout, (log, segment), &Inline)?.map_or(Ok(()), Replacement::install)?;
    Replacement::index(fs, layout, (log, segment), &Inline)?.map_or(Ok(()), Replacement::install)
}

/// Replaces a compressed file with its uncompressed content, so that it can be modified. Returns whether it was
/// compressed.
///
/// If `is_repair` is set, a range that fails three reads is filled with `CORRUPT`, for the caller to repair.
pub(crate) fn expand<F: Fs>(fs: &F, layout: &Layout, path: &Path, is_repair: bool) -> io::Result<bool> {
    let content = Content::open(fs, path, OpenMode::Read)?;
    if !content.is_compressed() {
        return Ok(false);
    }
    content.load()?;
    let (staged, bytes) = (Replacement::create(fs, layout, path, "expanded")?, content.bytes()?);
    for position in (0..bytes).step_by(READ_BYTES) {
        let length = READ_BYTES.min((bytes - position) as usize);
        let read = || content.read_at(position, length);
        let data = match read().or_else(|_| read()).or_else(|_| read()) {
            Err(_) if is_repair => vec![CORRUPT; length].into(),
            data => data?,
        };
        staged.file.write_at(position, &AlignedBuf::from(data.as_ref()))?;
    }
    staged.sync()?.install().map(|()| true)
}
