//! Stubs: the small local files that replace a segment and its index after tiering has copied them to the archive.
//!
//! A stub is a header that describes the archived copy, compressed *excerpts* of the parts of the file that startup
//! reads, and zeros up to a whole block. The copy is divided into *chunks* of 1 MiB with a checksum each, and 16 chunks
//! form one *object* of the archive. *Logical* positions refer to the uncompressed file, and *stored* positions to the
//! bytes as they are stored.

use std::collections::BTreeMap;
use std::ops::Range;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::wire::{FieldReader, put_varint, put_varint_text};
use super::{BLOCK_BYTES, DecodeError, FORMAT_VERSION};
use crate::types::{FileNumber, LogId, Seq};

pub(crate) const MAGIC: [u8; 4] = *b"CbRm";
pub(crate) const SINCE_FORMAT: u16 = 4;

/// The folder of the archive that holds the copies of segments and index files.
pub const FOLDER: &str = "segments";

/// The size of a chunk, the unit in which an archived file is verified and cached.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The maximum number of chunks in one object of the archive.
pub const OBJECT_CHUNKS: usize = 16;

/// The maximum size of an excerpt before compression.
pub(crate) const EXCERPT_BYTES: u64 = 32 << 10;

/// The size of the fields that start a stub: the magic number, the header's size and the header's checksum.
const PREFIX_BYTES: usize = 16;
const HEADER_BYTES_MAX: usize = 4 << 20;
const WHAT: &str = "stub of an offloaded file";

/// Selects one of the two files of a segment: the segment file itself or its index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum Half {
    Messages,
    Index,
}

impl Half {
    pub const BOTH: [Half; 2] = [Half::Messages, Half::Index];
}

/// The description of one chunk of an archived file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub(crate) hash: u64,
    /// The range of the uncompressed file for which a read may need this chunk.
    pub serves: Range<u64>,
    /// Whether this chunk is needed to open the file.
    pub opens: bool,
}

/// The sizes and chunks of one archived file, which may be compressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub logical_bytes: u64,
    pub bytes: u64,
    pub chunks: Vec<Chunk>,
}

impl Stored {
    /// Returns the byte range that these chunks occupy in the archived file.
    pub fn range(&self, chunks: &Range<usize>) -> Range<u64> {
        chunks.start as u64 * CHUNK_BYTES..(chunks.end as u64 * CHUNK_BYTES).min(self.bytes)
    }

    /// Returns the range of chunk numbers of each object that the file is stored in.
    pub fn objects(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let count = self.chunks.len();
        (0..count).step_by(OBJECT_CHUNKS).map(move |first| first..(first + OBJECT_CHUNKS).min(count))
    }

    /// Returns whether `data` matches the checksums of exactly these chunks.
    pub fn matches(&self, chunks: &Range<usize>, data: &[u8]) -> bool {
        let expected = self.chunks.get(chunks.clone()).unwrap_or_default().iter().map(|chunk| chunk.hash);
        expected.eq(data.chunks(CHUNK_BYTES as usize).map(xxh3_64))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.logical_bytes);
        put_varint(out, self.bytes);
        for chunk in &self.chunks {
            out.extend_from_slice(&chunk.hash.to_le_bytes());
            put_varint(out, chunk.serves.start);
            put_varint(out, chunk.serves.end);
            out.push(chunk.opens.into());
        }
    }

    fn decode(reader: &mut FieldReader<'_>) -> Result<Stored, DecodeError> {
        let (logical_bytes, bytes, mut chunks) = (reader.varint()?, reader.varint()?, Vec::new());
        for _ in 0..bytes.div_ceil(CHUNK_BYTES) {
            let (hash, serves) = (reader.u64()?, reader.varint()?..reader.varint()?);
            chunks.push(Chunk { hash, serves, opens: reader.u8()? != 0 });
        }
        chunks.shrink_to_fit();
        Ok(Stored { logical_bytes, bytes, chunks })
    }
}

/// The copy of a segment and its index in an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteCopy {
    /// The URL of the archive.
    pub archive: String,
    /// The id of the log that wrote the files. A restored log has a new id, but verifies the files with this one.
    pub log: LogId,
    pub segment: FileNumber,
    /// A hash that identifies the segment's messages. It is the same on every node of a cluster.
    pub(crate) digest: u64,
    /// The last commit with messages in the segment.
    pub(crate) last_seq: Seq,
    pub messages: Stored,
    pub index: Stored,
}

/// The name of the object that holds both stubs of a segment.
pub(crate) fn receipt_name(segment: FileNumber, digest: u64) -> String {
    format!("{FOLDER}/{:016}-{digest:016x}", segment.0)
}

/// Parses the segment number from the name of an archive object.
pub fn segment_in(name: &str) -> Option<FileNumber> {
    let digits = name.strip_prefix(FOLDER)?.strip_prefix('/')?.split_once('-')?.0;
    digits.parse().ok().filter(|_| digits.len() == 16).map(FileNumber)
}

impl RemoteCopy {
    pub fn file(&self, half: Half) -> &Stored {
        match half {
            Half::Messages => &self.messages,
            Half::Index => &self.index,
        }
    }

    pub fn name(&self) -> String {
        receipt_name(self.segment, self.digest)
    }

    /// Returns the name of the object that holds a chunk. The name is derived from the contents, so a repeated upload
    /// creates no additional object.
    pub fn object_name(&self, half: Half, chunk: usize) -> String {
        let (number, mut hash) = (chunk / OBJECT_CHUNKS, Xxh3::new());
        let chunks = self.file(half).chunks.iter().skip(number * OBJECT_CHUNKS).take(OBJECT_CHUNKS);
        chunks.for_each(|chunk| hash.update(&chunk.hash.to_le_bytes()));
        let extension = if half == Half::Index { "idx" } else { "seg" };
        format!("{}.{extension}.{number}.{:016x}", self.name(), hash.digest())
    }

    /// Returns the names of this copy's objects that are missing from `listing` or have another size in it. `listing`
    /// maps object names to sizes.
    pub fn absent_from(&self, listing: &BTreeMap<String, u64>) -> Vec<String> {
        let absent = self.objects().filter_map(|(half, chunks)| {
            let (name, range) = (self.object_name(half, chunks.start), self.file(half).range(&chunks));
            (listing.get(&name) != Some(&(range.end - range.start))).then_some(name)
        });
        absent.collect()
    }

    /// Returns every object of the copy, as its file and its range of chunk numbers.
    pub(crate) fn objects(&self) -> impl Iterator<Item = (Half, Range<usize>)> {
        Half::BOTH.into_iter().flat_map(|half| self.file(half).objects().map(move |chunks| (half, chunks)))
    }
}

/// A range of the original file that the stub holds locally, as one zstd frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Excerpt {
    pub(crate) logical: Range<u64>,
    /// The byte range of the zstd frame in the stub, counted from the end of the header.
    pub(crate) stored: Range<u64>,
    pub(crate) hash: u64,
}

impl Excerpt {
    /// Verifies and decompresses the excerpt's stored bytes.
    pub(crate) fn open(&self, stored: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let bytes = (self.logical.end - self.logical.start) as usize;
        let opened = (xxh3_64(stored) == self.hash).then(|| zstd::bulk::decompress(stored, bytes).ok());
        opened.flatten().filter(|data| data.len() == bytes).ok_or(DecodeError::Checksum { what: WHAT })
    }
}

/// The header of a stub, which describes the archived copy and lists the excerpts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StubHeader {
    pub half: Half,
    pub copy: RemoteCopy,
    /// The excerpts, in ascending order of position.
    pub(crate) excerpts: Vec<Excerpt>,
}

impl StubHeader {
    /// Reads the size of the header from the first bytes of a stub.
    pub(crate) fn bytes(start: &[u8]) -> Result<usize, DecodeError> {
        let mut reader = FieldReader::new(WHAT, start);
        if reader.take()? != MAGIC {
            return Err(DecodeError::Magic { what: WHAT });
        }
        match reader.u32()? as usize {
            bytes @ PREFIX_BYTES..=HEADER_BYTES_MAX => Ok(bytes),
            bytes => Err(reader.field("header size", bytes as u64)),
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<StubHeader, DecodeError> {
        let mut reader =
            FieldReader::new(WHAT, FieldReader::new(WHAT, bytes).bytes(StubHeader::bytes(bytes)?)?);
        let (_magic_and_size, hash) = (reader.u64()?, reader.u64()?);
        if hash != xxh3_64(reader.rest()) {
            return Err(DecodeError::Checksum { what: WHAT });
        }
        let version = reader.u16()?;
        if version > FORMAT_VERSION {
            return Err(DecodeError::Version { what: WHAT, got: version });
        }
        let half = reader.u8()?;
        let half = *Half::BOTH.get(usize::from(half)).ok_or_else(|| reader.field("file", half.into()))?;
        let copy = RemoteCopy {
            log: LogId(reader.u128()?),
            segment: FileNumber(reader.u64()?),
            digest: reader.u64()?,
            last_seq: Seq(reader.u64()?),
            archive: reader.varint_text("archive")?.to_owned(),
            messages: Stored::decode(&mut reader)?,
            index: Stored::decode(&mut reader)?,
        };
        let (mut excerpts, mut ends) = (Vec::new(), (0, 0));
        while !reader.rest().is_empty() {
            let (start, bytes, stored) = (reader.varint()?, reader.varint()?, reader.varint()?);
            let fits = bytes <= EXCERPT_BYTES.min(copy.file(half).logical_bytes.saturating_sub(start));
            if start < ends.0 || !fits || stored > 2 * EXCERPT_BYTES {
                return Err(reader.field("excerpt", start));
            }
            let (logical, stored) = (start..start + bytes, ends.1..ends.1 + stored);
            ends = (logical.end, stored.end);
            excerpts.push(Excerpt { logical, stored, hash: reader.u64()? });
        }
        Ok(StubHeader { half, copy, excerpts })
    }
}

/// A complete stub: its header and the compressed excerpts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stub {
    pub header: StubHeader,
    body: Vec<u8>,
}

impl Stub {
    pub(crate) fn new(half: Half, copy: RemoteCopy) -> Stub {
        Stub { header: StubHeader { half, copy, excerpts: Vec::new() }, body: Vec::new() }
    }

    /// Adds the bytes at `position` of the original file as an excerpt. Excerpts must be added in ascending order.
    pub(crate) fn keep(&mut self, position: u64, data: &[u8]) -> std::io::Result<()> {
        let (frame, start) = (zstd::bulk::compress(data, 3)?, self.body.len() as u64);
        self.body.extend_from_slice(&frame);
        let (logical, stored) = (position..position + data.len() as u64, start..self.body.len() as u64);
        self.header.excerpts.push(Excerpt { logical, stored, hash: xxh3_64(&frame) });
        Ok(())
    }

    pub fn encode(&self) -> Vec<u8> {
        let StubHeader { half, copy, excerpts } = &self.header;
        let mut fields =
            [&SINCE_FORMAT.to_le_bytes()[..], &[*half as u8], &copy.log.0.to_le_bytes()].concat();
        fields.extend([copy.segment.0, copy.digest, copy.last_seq.0].map(u64::to_le_bytes).as_flattened());
        put_varint_text(&mut fields, &copy.archive);
        copy.messages.encode(&mut fields);
        copy.index.encode(&mut fields);
        for Excerpt { logical, stored, hash } in excerpts {
            for number in [logical.start, logical.end - logical.start, stored.end - stored.start] {
                put_varint(&mut fields, number);
            }
            fields.extend_from_slice(&hash.to_le_bytes());
        }
        let (size, hash) =
            (((PREFIX_BYTES + fields.len()) as u32).to_le_bytes(), xxh3_64(&fields).to_le_bytes());
        let mut out = [&MAGIC[..], &size, &hash, &fields, &self.body].concat();
        out.resize(out.len().next_multiple_of(BLOCK_BYTES), 0);
        out
    }

    /// Verifies the stub at the start of `bytes`, and returns it with the bytes after its padding.
    pub fn decode(bytes: &[u8]) -> Result<(Stub, &[u8]), DecodeError> {
        let (header, mut reader, mut body) =
            (StubHeader::decode(bytes)?, FieldReader::new(WHAT, bytes), Vec::new());
        reader.bytes(StubHeader::bytes(bytes)?)?;
        for excerpt in &header.excerpts {
            let frame = reader.bytes((excerpt.stored.end - excerpt.stored.start) as usize)?;
            excerpt.open(frame)?;
            body.extend_from_slice(frame);
        }
        let used = bytes.len() - reader.rest().len();
        reader.bytes(used.next_multiple_of(BLOCK_BYTES) - used)?;
        Ok((Stub { header, body }, reader.rest()))
    }
}
