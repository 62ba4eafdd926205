//! Uploads, finds and verifies the copies of segments in an archive.
//!
//! A copy consists of the segment and its index file, split into objects of several checksummed chunks. It is complete
//! when its *receipt* exists: one object that holds the stubs of both files, and is created only after all other
//! objects were read back.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::path_of;
use crate::engine::Layout;
use crate::engine::export::invalid;
use crate::format::file_header::FileKind;
use crate::format::index::{IndexInfo, Section, check_pages};
use crate::format::stub::{
    CHUNK_BYTES, Chunk, EXCERPT_BYTES, Half, OBJECT_CHUNKS, RemoteCopy, Stored, Stub, receipt_name,
};
use crate::io::{BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt};
use crate::log::content::Content;
use crate::log::offloaded::read_stub;
use crate::log::sealed::Sealed;
use crate::log::walk::Walk;
use crate::sync::Mutex;
use crate::types::{FileNumber, LogId, Seq};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The granularity at which uncompressed byte ranges are mapped to the stored chunks that they need.
const STEP_BYTES: u64 = 128 << 10;

/// Blocking access to archives by URL.
pub trait Objects {
    /// The URL of the configured archive.
    fn own(&self) -> Option<&str>;

    /// Reads an object or a part of it. `NotFound` means that the store is reachable and lacks the object.
    fn read(&self, archive: &str, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes>;

    /// The size of each object under `segments/`, by name.
    fn list(&self, archive: &str) -> io::Result<BTreeMap<String, u64>>;

    /// Fails if the archive was emptied or replaced, and the node that writes it has not noticed that yet.
    fn check_in_place(&self, archive: &str) -> io::Result<()>;

    /// Stores an object durably and atomically. An existing object with that name is left unchanged.
    fn create(&self, archive: &str, name: &str, data: Bytes) -> io::Result<()>;

    fn delete(&self, archive: &str, name: &str) -> io::Result<()>;
}

pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
}

fn mismatch(name: &str) -> io::Error {
    let text = format!("the archive object {name} differs from what was uploaded; restore it in the store");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Reads and verifies chunks of one object.
pub(crate) fn read_chunks(
    objects: &dyn Objects,
    archive: &str,
    copy: &RemoteCopy,
    half: Half,
    chunks: &Range<usize>,
) -> io::Result<Bytes> {
    let (name, range) = (copy.object_name(half, chunks.start), copy.file(half).range(chunks));
    let start = range.start % (OBJECT_CHUNKS as u64 * CHUNK_BYTES);
    let data = objects.read(archive, &name, Some(start..start + range.end - range.start))?;
    if copy.file(half).matches(chunks, &data) { Ok(data) } else { Err(mismatch(&name)) }
}

/// Calls `read` on the configured archive, to which the copy may have been moved, and if that fails on the archive that
/// the copy names.
pub fn in_either<T>(
    objects: &dyn Objects,
    copy: &RemoteCopy,
    read: impl Fn(&str) -> io::Result<T>,
) -> io::Result<T> {
    let moved = objects.own().filter(|own| *own != copy.archive).and_then(|own| read(own).ok());
    moved.map_or_else(|| read(&copy.archive), Ok)
}

pub(crate) fn download(
    objects: &dyn Objects,
    copy: &RemoteCopy,
    half: Half,
    chunks: &Range<usize>,
) -> io::Result<Bytes> {
    in_either(objects, copy, |archive| read_chunks(objects, archive, copy, half, chunks))
}

/// The object that marks an archived copy as complete. It holds the stubs of the segment and of its index file.
#[derive(Clone, PartialEq, Eq)]
pub struct Receipt {
    messages: Stub,
    index: Stub,
}

impl Receipt {
    pub fn read(objects: &dyn Objects, archive: &str, name: &str) -> io::Result<Receipt> {
        Ok(Receipt::decode(name, &objects.read(archive, name, None)?)?.moved_to(archive))
    }

    pub fn decode(name: &str, data: &[u8]) -> io::Result<Receipt> {
        let stubs = Stub::decode(data).and_then(|(first, rest)| Ok((first, Stub::decode(rest)?.0)));
        let (messages, index) =
            stubs.ok().filter(|it| it.0.header.copy.name() == name).ok_or(mismatch(name))?;
        Ok(Receipt { messages, index })
    }

    pub(super) fn encode(&self) -> Bytes {
        [self.messages.encode(), self.index.encode()].concat().into()
    }

    /// Rebuilds a lost receipt from the stub of a segment, and from the stub or the uploaded bytes of its index.
    pub(super) fn from_files(fs: &impl Fs, layout: &Layout, copy: &RemoteCopy) -> Option<Receipt> {
        let stub =
            |half| read_stub(&fs.open(&path_of(layout, copy.segment, half), OpenMode::Cached).ok()?).ok()?;
        let index = stub(Half::Index).or_else(|| {
            let local = Local::open(fs, layout, copy.log, copy.segment).ok()?;
            (local.index.describe(|_, _| Ok(())).ok()? == copy.index).then(|| local.index_stub(copy).ok())?
        });
        Some(Receipt { messages: stub(Half::Messages)?, index: index? })
    }

    /// Reads back and verifies a whole copy, and returns its receipt. If the copy is missing or corrupt and `upload` is
    /// given, that function uploads a new one.
    pub fn secure(
        objects: &dyn Objects,
        archive: &str,
        name: &str,
        upload: Option<impl FnOnce() -> io::Result<Receipt>>,
    ) -> io::Result<Option<Receipt>> {
        match Receipt::read(objects, archive, name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => match found.and_then(|receipt| receipt.verify(objects).map(|()| receipt)) {
                Err(error) if is_damage(&error) && upload.is_some() => objects.delete(archive, name)?,
                verified => return verified.map(Some),
            },
        }
        upload.map(|upload| upload()).transpose()
    }

    pub(super) fn moved_to(mut self, archive: &str) -> Receipt {
        archive.clone_into(&mut self.messages.header.copy.archive);
        archive.clone_into(&mut self.index.header.copy.archive);
        self
    }

    pub fn copy(&self) -> &RemoteCopy {
        &self.messages.header.copy
    }

    pub fn stub(&self, half: Half) -> &Stub {
        if half == Half::Index { &self.index } else { &self.messages }
    }

    /// Downloads the whole copy and verifies its checksums.
    fn verify(&self, objects: &dyn Objects) -> io::Result<()> {
        let copy = self.copy();
        copy.objects()
            .try_for_each(|(half, chunks)| read_chunks(objects, &copy.archive, copy, half, &chunks).map(drop))
    }

    /// Uploads and verifies the objects, and then the receipt. Returns the stored receipt, which another node may have made.
    pub(super) fn upload(
        self,
        objects: &dyn Objects,
        source: impl Fn(Half, &Range<usize>) -> io::Result<Bytes>,
    ) -> io::Result<Receipt> {
        let (copy, archive) = (self.copy(), &self.copy().archive);
        for (half, chunks) in copy.objects() {
            let name = copy.object_name(half, chunks.start);
            objects.create(archive, &name, source(half, &chunks)?)?;
            if let Err(error) = read_chunks(objects, archive, copy, half, &chunks) {
                // Delete the corrupt object, because the next attempt would not overwrite it.
                if error.kind() == io::ErrorKind::InvalidData {
                    objects.delete(archive, &name)?;
                }
                return Err(error);
            }
        }
        objects.create(archive, &copy.name(), self.encode())?;
        let stored = Receipt::read(objects, archive, &copy.name())?;
        if stored != self {
            stored.verify(objects)?;
        }
        Ok(stored)
    }
}

/// An open file that records which byte ranges are read. Clones share the descriptor, so they see the same contents
/// even if compression replaces the file meanwhile.
struct Recorder<File>(Arc<(File, Mutex<Vec<Range<u64>>>)>);

impl<File: FsFile> ReadAt for Recorder<File> {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        self.0.1.lock().push(position..position + bytes as u64);
        self.0.0.read_at(position, bytes)
    }

    fn path(&self) -> &Path {
        self.0.0.path()
    }
}

impl<File: FsFile> FsFile for Recorder<File> {
    fn bytes(&self) -> io::Result<u64> {
        self.0.0.bytes()
    }
}

impl<File: FsFile> Recorder<File> {
    fn share(&self) -> Recorder<File> {
        Recorder(Arc::clone(&self.0))
    }

    /// Applies `update` to each chunk that was read since the last call.
    fn mark(&self, chunks: &mut [Chunk], update: impl Fn(&mut Chunk)) {
        for range in self.0.1.lock().drain(..) {
            let numbers = (range.start / CHUNK_BYTES) as usize..range.end.div_ceil(CHUNK_BYTES) as usize;
            chunks.get_mut(numbers).unwrap_or_default().iter_mut().for_each(&update);
        }
    }

    /// Hashes the file's chunks, and records which uncompressed ranges need each one. `check` is called with the whole
    /// uncompressed content, in pieces.
    fn describe(&self, check: impl Fn(u64, &[u8]) -> io::Result<()>) -> io::Result<Stored> {
        let (bytes, mut chunks) = (self.bytes()?, Vec::new());
        for position in (0..bytes).step_by(CHUNK_BYTES as usize) {
            let hash = xxh3_64(&self.read_at(position, CHUNK_BYTES.min(bytes - position) as usize)?);
            chunks.push(Chunk { hash, ..Chunk::default() });
        }
        self.0.1.lock().clear();
        let content = Content::new(self.share())?;
        content.load()?;
        self.mark(&mut chunks, |chunk| chunk.opens = true);
        let logical_bytes = content.bytes()?;
        for start in (0..logical_bytes).step_by(STEP_BYTES as usize) {
            let end = logical_bytes.min(start + STEP_BYTES);
            check(start, &content.read_at(start, (end - start) as usize)?)?;
            self.mark(&mut chunks, |chunk| {
                chunk.serves = if chunk.serves.is_empty() { start..end } else { chunk.serves.start..end };
            });
        }
        Ok(Stored { logical_bytes, bytes, chunks })
    }

    fn stub(&self, half: Half, copy: RemoteCopy, sections: &[Range<u64>]) -> io::Result<Stub> {
        let (content, mut stub) = (Content::new(self.share())?, Stub::new(half, copy));
        stub.keep(0, &content.read_at(0, BLOCK_BYTES)?)?;
        for section in sections {
            for position in section.clone().step_by(EXCERPT_BYTES as usize) {
                stub.keep(
                    position,
                    &content.read_at(position, EXCERPT_BYTES.min(section.end - position) as usize)?,
                )?;
            }
        }
        Ok(stub)
    }
}

/// A sealed segment and its index on the local disk.
pub struct Local<File> {
    messages: Recorder<File>,
    index: Recorder<File>,
    info: IndexInfo,
    digest: u64,
}

impl<File: FsFile> Local<File> {
    pub fn open(
        fs: &impl Fs<File = File>,
        layout: &Layout,
        log: LogId,
        segment: FileNumber,
    ) -> io::Result<Self> {
        let open = |half| {
            let file = fs.open(&path_of(layout, segment, half), OpenMode::Cached);
            file.map(|file| Recorder(Arc::new((file, Mutex::default()))))
        };
        let (messages, index, mut digest) = (open(Half::Messages)?, open(Half::Index)?, 0_u64);
        let sealed =
            Sealed::open(index.share(), log, segment).map_err(|error| invalid(index.path(), error))?;
        // The digest includes the runs' times, so that it differs between two diverged copies of the same log.
        let hashed = sealed.each_run(&mut |run| {
            let place = u64::from(run.position) << 32 | u64::from(run.bytes);
            let fields = [run.partition.0, run.base.0, run.count.into(), place, run.created.0, run.logged.0];
            digest = digest.wrapping_add(xxh3_64(fields.map(u64::to_le_bytes).as_flattened()));
        });
        hashed.map_err(|error| invalid(index.path(), error))?;
        Ok(Local { messages, index, info: *sealed.info(), digest })
    }

    /// Returns the object name of this segment's receipt.
    pub fn name(&self) -> String {
        receipt_name(self.info.segment, self.digest)
    }

    /// Verifies the local files and uploads them.
    pub fn upload(&self, objects: &dyn Objects, archive: &str) -> io::Result<Receipt> {
        let info = &self.info;
        let index = self.index.describe(|position, data| {
            check_pages(info, position, data).map_err(|error| invalid(self.index.path(), error))
        })?;
        let messages = self.messages.describe(|_, _| Ok(()))?;
        let (archive, (last_seq, last_frame)) = (archive.to_owned(), self.verify_frames()?);
        let copy = RemoteCopy {
            archive,
            log: info.log,
            segment: info.segment,
            digest: self.digest,
            last_seq,
            messages,
            index,
        };
        // The stub keeps the header of the last frame, because cluster members use it to compare their logs.
        let messages = self.messages.stub(
            Half::Messages,
            copy.clone(),
            std::slice::from_ref(&(last_frame..last_frame + BLOCK)),
        )?;
        let receipt = Receipt { messages, index: self.index_stub(&copy)? };
        receipt.upload(objects, |half, chunks| {
            let (file, range) = (
                if half == Half::Index { &self.index } else { &self.messages },
                copy.file(half).range(chunks),
            );
            file.read_at(range.start, (range.end - range.start) as usize)
        })
    }

    fn index_stub(&self, copy: &RemoteCopy) -> io::Result<Stub> {
        let sections = [Section::Spans, Section::Filter].map(|section| {
            let first = u64::from(self.info.first_page(section)) + 1;
            first * BLOCK..(first + u64::from(self.info.pages(section))) * BLOCK
        });
        self.index.stub(Half::Index, copy.clone(), &sections)
    }

    /// Verifies all frames against the index's run count. Returns the seq and position of the last message frame.
    fn verify_frames(&self) -> io::Result<(Seq, u64)> {
        let (path, mut runs, mut last) = (self.messages.path(), 0, (Seq(0), BLOCK));
        let walk = Walk::open(self.messages.share(), self.info.log, FileKind::Segment, self.info.segment);
        let mut walk = walk.map_err(|error| invalid(path, error))?;
        while let Some(found) = walk.next_message_frame(path).map_err(|error| invalid(path, error))? {
            (runs, last) = (runs + found.header.records, (found.header.seq, found.position));
        }
        if runs == self.info.runs { Ok(last) } else { Err(invalid(path, "it does not match its index")) }
    }
}
