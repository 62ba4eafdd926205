//! What is left of an offloaded file that has lost objects, presented as a corrupt local file.
//!
//! Missing bytes read like a corrupt block of a compressed file. The checksums of blocks, frames, messages and index
//! pages then decide what is valid, as they do after corruption on the local disk.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use comb_storage::format::file_header::FileHeader;
use comb_storage::format::stub::{CHUNK_BYTES, Half, OBJECT_CHUNKS, RemoteCopy};
use comb_storage::io::{BLOCK_BYTES, FsFile, ReadAt, Scratch};
use comb_storage::log::{CORRUPT, Content};

use super::losses::{Damage, Examiner};

const OBJECT_BYTES: u64 = OBJECT_CHUNKS as u64 * CHUNK_BYTES;

/// One temporary file for the remains of all files. Missing objects take no space in it.
#[derive(Default)]
pub(super) struct Spool {
    file: Option<Arc<Scratch>>,
    end: u64,
}

impl Spool {
    /// Downloads a file, and returns a reader of its uncompressed form.
    pub(super) fn download(
        &mut self,
        examiner: &mut Examiner,
        copy: &RemoteCopy,
        half: Half,
    ) -> io::Result<(Damage, Arc<dyn ReadAt>)> {
        let local = |error| io::Error::other(format!("cannot write a temporary file in TMPDIR: {error}"));
        let file = self.file.take().map_or_else(|| Scratch::create(&std::env::temp_dir()).map(Arc::new), Ok);
        let (file, stored) = (Arc::clone(self.file.insert(file.map_err(local)?)), copy.file(half));
        let nothing =
            Remains { file, objects: Vec::new(), bytes: stored.logical_bytes, path: copy.name().into() };
        let mut remains = Remains { bytes: stored.bytes, ..nothing.clone() };
        let damage = examiner.examine(copy, half, |data| {
            let start = self.end;
            self.end += data.len() as u64;
            remains.objects.push(start..self.end);
            remains.file.write(start, data).map_err(local)
        })?;
        let content = Content::new(remains)?;
        // The runs of another segment would pass their checksums, and seem to have moved here.
        let header =
            content.read_at(0, BLOCK_BYTES).ok().and_then(|block| FileHeader::decode_any(&block).ok());
        if header.is_some_and(|header| header.number != copy.segment) {
            return Ok((damage, Arc::new(nothing)));
        }
        // A compressed file without both of its headers cannot be decoded.
        Ok((damage, if content.bytes()? == nothing.bytes { Arc::new(content) } else { Arc::new(nothing) }))
    }
}

#[derive(Clone)]
struct Remains {
    file: Arc<Scratch>,
    /// Where the remaining bytes of each object are in the spool.
    objects: Vec<Range<u64>>,
    bytes: u64,
    path: PathBuf,
}

impl ReadAt for Remains {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let end = position.checked_add(bytes as u64).filter(|end| *end <= self.bytes);
        let (end, mut data) = (end.ok_or(io::ErrorKind::UnexpectedEof)?, vec![CORRUPT; bytes]);
        for (object, start) in self.objects.iter().zip((0..).map(|number| number * OBJECT_BYTES)) {
            let (from, to) = (position.max(start), end.min(start + object.end - object.start));
            if from < to
                && let Some(part) = data.get_mut((from - position) as usize..(to - position) as usize)
            {
                self.file.read(object.start + from - start, part)?;
            }
        }
        Ok(data.into())
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl FsFile for Remains {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }
}
