//! Reads a segment or index file by its uncompressed positions, however it is stored.
//!
//! The file on disk can be the original, a compressed version, or a stub whose contents are in the archive. [`Content`]
//! detects the form from the first block and hides it from readers.
//!
//! Invariants:
//! - A corrupt or missing compressed block reads as `0xFF` bytes. Those are neither valid data nor the zeros at the end
//!   of a file, so readers detect the corruption with the same checks as in an uncompressed file.
//! - An I/O error is passed on unchanged.
//! - A compressed file is never modified. To write to it, first replace it with [`expand`].

mod blocks;
mod write;

pub use self::write::compress_segment;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use bytes::Bytes;

use self::blocks::Blocks;
pub(crate) use self::write::{CompressionRunner, Inline, Replacement, expand};
use super::offloaded::Offloaded;
use crate::format::DecodeError;
use crate::format::compressed::CompressedHeader;
use crate::io::{AlignedBuf, BLOCK_BYTES, CachedRead, Fs, FsFile, OpenMode, ReadAt, with_path};

/// The byte value that reads return for a corrupt block.
pub const CORRUPT: u8 = 0xFF;

/// The uncompressed content of a file.
#[derive(Debug)]
pub struct Content<File> {
    file: File,
    blocks: Option<Box<Blocks>>,
    stub: Option<Box<Offloaded>>,
}

impl<File: FsFile> Content<File> {
    /// Opens a file and detects its stored form.
    ///
    /// # Errors
    /// The file cannot be read, or a newer version compressed it.
    pub fn open<F: Fs<File = File>>(fs: &F, path: &Path, mode: OpenMode) -> io::Result<Content<File>> {
        Content::new(fs.open(path, mode)?)
    }

    /// Detects the stored form of an open file.
    ///
    /// # Errors
    /// The same as for [`Content::open`].
    pub fn new(file: File) -> io::Result<Content<File>> {
        Content::with_header(file).map(|(content, ..)| content)
    }

    /// Like `new`, and also returns the uncompressed size and the first block. The block is empty if the file is
    /// shorter than one block.
    pub(super) fn with_header(file: File) -> io::Result<(Content<File>, u64, Bytes)> {
        let stored_bytes = file.bytes()?;
        let Some(last) = stored_bytes.checked_sub(BLOCK_BYTES as u64) else {
            return Ok((Content { file, stub: None, blocks: None }, stored_bytes, Bytes::new()));
        };
        let first = file.read_at(0, BLOCK_BYTES);
        if let Some(stub) = Offloaded::open(&file, first.as_deref().unwrap_or_default())? {
            let (bytes, first) = (stub.bytes(), stub.read_at(&file, 0, BLOCK_BYTES)?);
            return Ok((Content { file, stub: Some(Box::new(stub)), blocks: None }, bytes, first));
        }
        let header = match first
            .as_deref()
            .map(|first| (CompressedHeader::is_uncompressed(first), CompressedHeader::decode(first)))
        {
            Ok((true, _)) => None,
            Ok((_, Ok(header))) => Some(header),
            Ok((_, Err(error @ DecodeError::Version { .. }))) => {
                return Err(with_path(
                    &io::Error::new(io::ErrorKind::InvalidData, error),
                    "opening",
                    file.path(),
                ));
            }
            _ => CompressedHeader::decode(&file.read_at(last, BLOCK_BYTES)?)
                .ok()
                .filter(|copy| copy.stored_bytes() == stored_bytes),
        };
        let Some(header) = header else {
            return Ok((Content { file, stub: None, blocks: None }, stored_bytes, first?));
        };
        let bytes = header.original_bytes.into();
        let content = Content { file, stub: None, blocks: Some(Box::new(Blocks::new(header, stored_bytes))) };
        let first = content.read_at(0, BLOCK_BYTES)?;
        Ok((content, bytes, first))
    }

    /// Whether the file is stored compressed.
    pub fn is_compressed(&self) -> bool {
        self.blocks.is_some()
    }

    /// The stub, if the contents are in the archive.
    pub fn offloaded(&self) -> Option<&Offloaded> {
        self.stub.as_deref()
    }

    /// Returns the underlying file, whose reads are not decompressed.
    pub fn stored(&self) -> &File {
        &self.file
    }

    /// Returns the total number of bytes that reads have decompressed so far.
    pub fn decoded_bytes(&self) -> u64 {
        self.blocks.as_ref().map_or(0, |blocks| blocks.decoded_bytes())
    }

    /// Verifies the size and the redundant parts of a compressed file: both headers, both dictionaries and the block
    /// table. Reads tolerate corruption there, so they do not report it. Returns the position and a description of the
    /// first problem.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn check_redundancy(&self) -> io::Result<Option<(u64, &'static str)>> {
        self.blocks.as_ref().map_or(Ok(None), |blocks| blocks.check_redundancy(&self.file))
    }

    /// Loads the block table and the dictionary, and returns the memory that they take.
    pub(crate) fn load(&self) -> io::Result<usize> {
        self.blocks.as_ref().map_or(Ok(0), |blocks| blocks.load(&self.file))
    }

    /// Fills `out` with the content at `position`, taking the stored bytes from `read` instead of the file. Returns
    /// `false` if `read` does not have them. Call `load` first.
    pub(crate) fn read_through(&self, position: u64, out: &mut [u8], read: &mut CachedRead<'_>) -> bool {
        let Some(blocks) = &self.blocks else { return self.stub.is_none() && read(position, out) };
        let stored = |position, bytes| {
            let mut stored = vec![0; bytes];
            if read(position, &mut stored) { Ok(stored) } else { Err(io::ErrorKind::WouldBlock.into()) }
        };
        blocks.contains(position, out.len()) && blocks.read(&self.file, position, out, stored).is_ok()
    }

    /// Starts loading a range into the page cache.
    pub fn prefetch(&self, position: u64, bytes: usize) {
        let Some(file) = self.file.descriptor() else { return };
        self.read_through(position, &mut vec![0; bytes], &mut |position, stored| {
            crate::io::page_cache::prefetch(file, position..position + stored.len() as u64);
            false
        });
    }

    fn writable(&self) -> io::Result<&File> {
        match self.blocks {
            None if self.stub.is_none() => Ok(&self.file),
            _ => {
                Err(with_path(&io::ErrorKind::Unsupported.into(), "writing the compressed file", self.path()))
            }
        }
    }
}

impl<File: FsFile> ReadAt for Content<File> {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        if let Some(stub) = &self.stub {
            return stub.read_at(&self.file, position, bytes);
        }
        let Some(blocks) = &self.blocks else { return self.file.read_at(position, bytes) };
        if !blocks.contains(position, bytes) {
            let doing = format!("reading {bytes} bytes at {position} of");
            return Err(with_path(&io::ErrorKind::UnexpectedEof.into(), &doing, self.path()));
        }
        let mut out = vec![0; bytes];
        blocks.read(&self.file, position, &mut out, |position, bytes| self.file.read_at(position, bytes))?;
        Ok(out.into())
    }

    fn decompresses(&self) -> bool {
        self.is_compressed()
    }

    fn path(&self) -> &Path {
        self.file.path()
    }
}

impl<File: FsFile> FsFile for Content<File> {
    fn offloaded_by(&self) -> Option<crate::types::LogId> {
        self.offloaded().map(|stub| stub.header.copy.log).or_else(|| self.file.offloaded_by())
    }

    fn bytes(&self) -> io::Result<u64> {
        if let Some(stub) = &self.stub {
            return Ok(stub.bytes());
        }
        self.blocks.as_ref().map_or_else(|| self.file.bytes(), |blocks| Ok(blocks.original_bytes()))
    }

    fn write_at(&self, position: u64, data: &AlignedBuf) -> io::Result<()> {
        self.writable()?.write_at(position, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.file.descriptor().filter(|_| !self.is_compressed() && self.stub.is_none())
    }
}
