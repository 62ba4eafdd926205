//! Reads a segment or index file that tiering has replaced with a stub.
//!
//! A stub contains *excerpts*: copies of the few ranges that are needed without the archive, such as the file header.
//! Other ranges are read from the archive, and fail if no reader for it is attached.

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use bytes::Bytes;

use crate::format::stub::{MAGIC, RemoteCopy, Stub, StubHeader};
use crate::io::{BLOCK_BYTES, FsFile, ReadAt, Unavailable};
use crate::types::LogId;

/// An open stub, and the reader for the archived file once one is attached.
pub struct Offloaded {
    pub header: StubHeader,
    header_bytes: u64,
    pub remote: OnceLock<Arc<dyn ReadAt>>,
}

impl fmt::Debug for Offloaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.header.copy.name())
    }
}

impl Offloaded {
    /// Opens `file` as a stub. `start` is its first block. Returns `None` if it has no valid stub header.
    pub(crate) fn open(file: &impl FsFile, start: &[u8]) -> io::Result<Option<Offloaded>> {
        let Ok(bytes) = StubHeader::bytes(start) else { return Ok(None) };
        let header = StubHeader::decode(&file.read_at(0, bytes.min(file.bytes()? as usize))?).ok();
        Ok(header.map(|header| Offloaded { header, header_bytes: bytes as u64, remote: OnceLock::new() }))
    }

    #[expect(clippy::misnamed_getters, reason = "readers address the uncompressed file")]
    pub(crate) fn bytes(&self) -> u64 {
        self.header.copy.file(self.header.half).logical_bytes
    }

    pub(crate) fn read_at(&self, file: &impl FsFile, position: u64, bytes: usize) -> io::Result<Bytes> {
        match (self.read_excerpts(file, position, bytes), self.remote.get()) {
            (Ok(Some(data)), _) => Ok(data),
            (_, Some(remote)) => remote.read_at(position, bytes),
            (Err(error), None) => Err(error),
            (Ok(None), None) => Err(Unavailable::Failed(format!(
                "the contents of {} are in the archive {}; if an index file is missing or corrupt, run `combctl reindex`",
                file.path().display(),
                self.header.copy.archive
            ))
            .into()),
        }
    }

    fn read_excerpts(&self, file: &impl FsFile, position: u64, bytes: usize) -> io::Result<Option<Bytes>> {
        let (all, mut out) = (&self.header.excerpts, Vec::new());
        let mut excerpts = all.iter().skip(all.partition_point(|excerpt| excerpt.logical.end <= position));
        while out.len() < bytes {
            let at = position + out.len() as u64;
            let Some(excerpt) = excerpts.next().filter(|it| it.logical.contains(&at)) else {
                return Ok(None);
            };
            let stored = &excerpt.stored;
            let frame =
                file.read_at(self.header_bytes + stored.start, (stored.end - stored.start) as usize)?;
            // Read a corrupt excerpt from the archive if possible. Otherwise return `0xFF` bytes, as a compressed file
            // does, so that the caller's checksums detect the corruption.
            let data = match excerpt.open(&frame) {
                Err(_) if self.remote.get().is_some() => return Ok(None),
                Err(_) => vec![0xFF; (excerpt.logical.end - excerpt.logical.start) as usize],
                Ok(data) => data,
            };
            let rest = data.get((at - excerpt.logical.start) as usize..).unwrap_or_default();
            out.extend_from_slice(rest.get(..bytes - out.len()).unwrap_or(rest));
        }
        Ok(Some(out.into()))
    }
}

fn first_block(file: &impl FsFile) -> io::Result<Bytes> {
    file.read_at(0, BLOCK_BYTES.min(file.bytes()? as usize))
}

/// Returns the description of the archived copy, if the file is a stub.
pub fn copy_of(file: &impl FsFile) -> io::Result<Option<RemoteCopy>> {
    Ok(Offloaded::open(file, &first_block(file)?)?.map(|stub| stub.header.copy))
}

/// Reads and verifies a whole stub. `None` if the file is not one.
pub fn read_stub(file: &impl FsFile) -> io::Result<Option<Stub>> {
    if !first_block(file)?.starts_with(&MAGIC) {
        return Ok(None);
    }
    match Stub::decode(&file.read_at(0, file.bytes()? as usize)?) {
        Ok((stub, _)) => Ok(Some(stub)),
        Err(error) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("{error}; run `combctl reindex`")))
        }
    }
}

/// Returns the log id to verify a file's checksums with. A restore changes the upper half of the id, but an offloaded
/// file keeps the checksums of the log that wrote it. That log's id is accepted if the lower half matches.
pub(crate) fn writer_of(file: &impl FsFile, log: LogId) -> LogId {
    file.offloaded_by().filter(|origin| origin.0 as u64 == log.0 as u64).unwrap_or(log)
}
