//! One file of the Raft log: a header, then batches that are each written and fsynced at once (`docs/internals/FORMAT.md`).

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use comb_storage::format::{FIRST_CLUSTER_VERSION, FORMAT_VERSION, newest_version};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, FsFile};
use comb_storage::types::FileNumber;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::replication::api::NodeId;
use crate::replication::membership::Base;
use crate::replication::wire::{Entry, Sink, Wire, fields};

const MAGIC: &[u8; 4] = b"CbRf";

/// The version of the files at [`FIRST_CLUSTER_VERSION`].
const FIRST_VERSION: u32 = 1;

/// The version of the files at a later format version, which precedes the header's fields as a `u16`.
const SECOND_VERSION: u32 = 2;

/// The version of the files from [`COPY_SINCE_FORMAT`] on. A copy follows the header, because no batch is readable without its salt.
const VERSION: u32 = 3;
const COPY_SINCE_FORMAT: u16 = 6;

/// A record is a hash (8 bytes), the length of its contents (4 bytes) and the contents.
pub(super) const RECORD_HEADER_BYTES: usize = 12;

/// The size of the first record of a batch.
pub(super) const BATCH_HEADER_BYTES: usize = RECORD_HEADER_BYTES + 3 * 8 + 4;

/// Magic and version, before the record of a file header.
const PREFIX_BYTES: usize = 8;

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;

/// Maximum zeros that are written ahead.
const FILL_BYTES: u64 = 512 << 10;

/// Why the Raft log cannot be used.
#[derive(Debug, thiserror::Error)]
pub(in crate::replication) enum LogError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{}: {problem}", path.display())]
    Corrupt { path: PathBuf, problem: String },
    #[error("{}: {problem}; start a newer build, nothing was changed", path.display())]
    Newer { path: PathBuf, problem: String },
}

fn newer(path: &Path, problem: String) -> LogError {
    LogError::Newer { path: path.to_owned(), problem }
}

/// Decodes a record whose hash matches. It is as it was written, so a failure is not corruption.
fn decode<T: Wire>(path: &Path, position: u64, contents: Bytes) -> Result<T, LogError> {
    T::decode(contents).map_err(|error| {
        newer(path, format!("this build does not know the record at byte {position}: {error}"))
    })
}

pub(super) fn corrupt(path: &Path, problem: impl ToString) -> LogError {
    LogError::Corrupt { path: path.to_owned(), problem: problem.to_string() }
}

/// What Raft must not forget, besides entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replication) struct Hard {
    pub(in crate::replication) term: u64,
    /// The node that got this node's vote in `term`; 0 for none.
    pub(in crate::replication) vote: u64,
    pub(in crate::replication) commit: u64,
}

/// The state of the log when the file was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) number: FileNumber,
    /// Random. It seeds the hashes, so neither client data nor the old contents of a recycled file can pass for a batch.
    pub(super) salt: u64,
    pub(super) node: NodeId,
    /// Earlier files are obsolete.
    pub(super) first_file: FileNumber,
    /// Where the batches of the previous file end.
    pub(super) previous_end: u64,
    pub(super) hard: Hard,
    pub(super) base: Base,
}

/// A header, and the format version that the node had committed.
struct VersionedHeader {
    format: u16,
    header: Header,
}

/// The first record of a batch. One record per entry follows.
struct BatchHeader {
    hard: Hard,
    entries: u32,
}

fields! {
    Hard { term, vote, commit }
    Header { number, salt, node, first_file, previous_end, hard, base }
    VersionedHeader { format, header }
    BatchHeader { hard, entries }
}

impl Sink for AlignedBuf {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

fn put_record(out: &mut AlignedBuf, seed: u64, value: &impl Wire) {
    let start = out.len();
    out.resize_zeroed(start + RECORD_HEADER_BYTES);
    value.put(out);
    let record = out.as_mut_slice().get_mut(start..).unwrap_or_default();
    let (hash, rest) = record.split_at_mut(8);
    let length = u32::try_from(rest.len() - 4).expect("an entry is far below 4 GiB");
    rest.split_at_mut(4).0.copy_from_slice(&length.to_le_bytes());
    hash.copy_from_slice(&xxh3_64_with_seed(rest, seed).to_le_bytes());
}

/// The contents of the record at the start of `bytes`, if its hash matches.
fn record(bytes: &Bytes, seed: u64) -> Option<Bytes> {
    let mut header = bytes.get(..RECORD_HEADER_BYTES)?;
    let (hash, length) = (header.get_u64_le(), header.get_u32_le() as usize);
    let end = RECORD_HEADER_BYTES + length;
    (xxh3_64_with_seed(bytes.get(8..end)?, seed) == hash).then(|| bytes.slice(RECORD_HEADER_BYTES..end))
}

fn from(bytes: &Bytes, position: u64) -> Bytes {
    bytes.slice(usize::try_from(position).unwrap_or(usize::MAX).min(bytes.len())..)
}

impl Header {
    /// The file version follows from `format`, so that the former release of an outdated node still reads its log.
    pub(super) fn to_blocks(&self, format: u16) -> AlignedBuf {
        let mut out = AlignedBuf::with_capacity(BLOCK_BYTES);
        out.extend_from_slice(MAGIC);
        let version = match format {
            FIRST_CLUSTER_VERSION => FIRST_VERSION,
            COPY_SINCE_FORMAT.. => VERSION,
            _ => SECOND_VERSION,
        };
        out.extend_from_slice(&version.to_le_bytes());
        let seed = xxh3_64(out.as_slice());
        match version {
            FIRST_VERSION => put_record(&mut out, seed, self),
            _ => put_record(&mut out, seed, &VersionedHeader { format, header: self.clone() }),
        }
        out.pad_to_block();
        if version == VERSION {
            let copy = out.as_slice().to_vec();
            out.extend_from_slice(&copy);
        }
        out
    }

    /// The header of a file, the committed format version, and the position of the first batch.
    pub(super) fn parse(path: &Path, bytes: &Bytes) -> Result<(Header, u16, u64), LogError> {
        let prefix = bytes.get(..PREFIX_BYTES).filter(|prefix| prefix.starts_with(MAGIC));
        let checked = prefix.and_then(|prefix| {
            let contents = record(&from(bytes, PREFIX_BYTES as u64), xxh3_64(prefix))?;
            Some((prefix.get(MAGIC.len()..)?.get_u32_le(), contents))
        });
        let (version, mut contents) = checked.ok_or_else(|| corrupt(path, "the file header is invalid"))?;
        let end = (PREFIX_BYTES + RECORD_HEADER_BYTES + contents.len()) as u64;
        let format = match version {
            FIRST_VERSION => FIRST_CLUSTER_VERSION,
            SECOND_VERSION | VERSION => u16::take(&mut contents).map_err(|error| corrupt(path, error))?,
            _ => {
                return Err(newer(
                    path,
                    format!("it has version {version}, and this build reads up to {VERSION}"),
                ));
            }
        };
        // A simulated member of an older release opens files that this build has written.
        let newest = newest_version().max(FORMAT_VERSION);
        if format > newest {
            let problem =
                format!("the cluster uses format version {format}, and this build reads up to {newest}");
            return Err(newer(path, problem));
        }
        let copies = if version == VERSION { 2 } else { 1 };
        Ok((decode(path, PREFIX_BYTES as u64, contents)?, format, copies * end.next_multiple_of(BLOCK)))
    }

    /// The same from the header's copy, if there is a valid one.
    pub(super) fn parse_copy(path: &Path, bytes: &Bytes) -> Option<(Header, u16, u64)> {
        (BLOCK..bytes.len() as u64).step_by(BLOCK_BYTES).find_map(|position| {
            Header::parse(path, &from(bytes, position)).ok().filter(|(.., end)| *end == 2 * position)
        })
    }
}

/// Where the record of an entry is in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) position: u64,
    pub(super) bytes: u64,
}

impl Extent {
    pub(super) fn end(self) -> u64 {
        self.position + self.bytes
    }
}

/// A decoded batch.
pub(super) struct Batch {
    pub(super) hard: Hard,
    pub(super) entries: Vec<(Entry, Extent)>,
    /// The position of the next batch.
    pub(super) end: u64,
}

/// An open file of the log.
#[derive(Debug)]
pub(super) struct LogFile<File> {
    pub(super) number: FileNumber,
    pub(super) file: File,
    pub(super) salt: u64,
    /// Where the next batch goes.
    pub(super) end: u64,
    /// The size on disk, which exceeds `end` in a recycled or zero-filled file.
    pub(super) file_bytes: u64,
}

impl<File: FsFile> LogFile<File> {
    fn seed(&self, position: u64) -> u64 {
        self.salt.wrapping_add(position)
    }

    /// Writes and fsyncs a batch. A small one that extends the file is followed by zeros, up to `fill_limit` at most, so that
    /// the next ones overwrite blocks and need no metadata write.
    pub(super) fn append(
        &mut self,
        hard: Hard,
        entries: &[Entry],
        fill_limit: u64,
        out: &mut AlignedBuf,
    ) -> io::Result<Vec<Extent>> {
        out.clear();
        let count = u32::try_from(entries.len()).expect("a batch is bounded by the inbox");
        put_record(out, self.seed(self.end), &BatchHeader { hard, entries: count });
        let extents = entries.iter().map(|entry| {
            let position = self.end + out.len() as u64;
            put_record(out, self.seed(position), entry);
            Extent { position, bytes: self.end + out.len() as u64 - position }
        });
        let extents = extents.collect();
        out.pad_to_block();
        let end = self.end + out.len() as u64;
        if end > self.file_bytes && end - self.end <= FILL_BYTES / 8 {
            // The file at most doubles, so that an idle member's files stay small.
            let filled = (end + FILL_BYTES.min(self.end)).min(fill_limit / BLOCK * BLOCK).max(end);
            out.resize_zeroed((filled - self.end) as usize);
        }
        self.file.write_at(self.end, out)?;
        self.file.sync_data()?;
        self.file_bytes = self.file_bytes.max(self.end + out.len() as u64);
        self.end = end;
        Ok(extents)
    }

    /// Reads entries that are in ascending order, with one read.
    pub(super) fn read(&self, extents: &[Extent]) -> Result<Vec<Entry>, LogError> {
        let (Some(first), Some(last)) = (extents.first(), extents.last()) else { return Ok(Vec::new()) };
        let bytes = self.file.read_at(first.position, (last.end() - first.position) as usize)?;
        let entry = |extent: &Extent| {
            let contents =
                record(&from(&bytes, extent.position - first.position), self.seed(extent.position));
            let invalid =
                || corrupt(self.file.path(), format!("byte {}: it has an invalid hash", extent.position));
            decode(self.file.path(), extent.position, contents.ok_or_else(invalid)?)
        };
        extents.iter().map(entry).collect()
    }

    /// Whether a batch starts at this position of the file's contents, complete or not.
    pub(super) fn starts_batch(&self, contents: &Bytes, position: u64) -> bool {
        self.batch_header(contents, position).is_some()
    }

    fn batch_header(&self, contents: &Bytes, position: u64) -> Option<(BatchHeader, u64)> {
        // Limited to a block, so that a length in arbitrary bytes does not cause a long hash.
        let mut block = from(contents, position);
        block.truncate(BLOCK_BYTES);
        let header = record(&block, self.seed(position))?;
        let end = position + (RECORD_HEADER_BYTES + header.len()) as u64;
        Some((BatchHeader::decode(header).ok()?, end))
    }

    /// The entry at this position of the file's contents, if its hash matches.
    pub(super) fn entry(&self, contents: &Bytes, position: u64) -> Result<Option<(Entry, Extent)>, LogError> {
        let Some(entry) = record(&from(contents, position), self.seed(position)) else { return Ok(None) };
        let extent = Extent { position, bytes: (RECORD_HEADER_BYTES + entry.len()) as u64 };
        Ok(Some((decode(self.file.path(), position, entry)?, extent)))
    }

    /// The batch at this position of the file's contents, if it is complete.
    pub(super) fn batch(&self, contents: &Bytes, position: u64) -> Result<Option<Batch>, LogError> {
        let Some((header, mut position)) = self.batch_header(contents, position) else { return Ok(None) };
        let mut entries = Vec::new();
        for _ in 0..header.entries {
            let Some((entry, extent)) = self.entry(contents, position)? else { return Ok(None) };
            entries.push((entry, extent));
            position = extent.end();
        }
        Ok(Some(Batch { hard: header.hard, entries, end: position.next_multiple_of(BLOCK) }))
    }
}
