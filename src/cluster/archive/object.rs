//! The names and the envelope of archive objects, and the headers inside it.

use bytes::{Buf as _, Bytes};
use comb_storage::engine::export::ImageFile;
use comb_storage::format::file_header::FileKind;
use comb_storage::types::{FileNumber, LogId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{ArchiveError, Result};

pub(super) const LOG: &str = "log";
pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const FILES: &str = "files";
pub(super) const HOLDS: &str = "holds";

/// The first object of every archive. It tests conditional writes, and its absence shows that the archive is gone.
pub(super) const PROBE: &str = "PROBE";

/// The size of the parts in which a snapshot's files are stored.
pub(super) const PART_BYTES: u64 = 16 << 20;

const MAGIC: [u8; 4] = *b"CbAr";
pub(super) const VERSION: u16 = 1;
const ENVELOPE_BYTES: usize = 28;

/// Wraps a header and a body. The checksum covers the name, so an object is valid only in its place.
pub(super) fn encode(name: &str, header: &impl Serialize, body: Vec<Bytes>) -> Vec<Bytes> {
    encode_as(VERSION, name, header, body)
}

pub(super) fn encode_as(
    version: u16,
    name: &str,
    header: &impl Serialize,
    mut body: Vec<Bytes>,
) -> Vec<Bytes> {
    let header = serde_json::to_vec(header).expect("headers are plain structures");
    let length = ENVELOPE_BYTES + header.len() + body.iter().map(Bytes::len).sum::<usize>();
    let (length, header_length) = ((length as u64).to_le_bytes(), (header.len() as u32).to_le_bytes());
    let checked = [&length[..], &version.to_le_bytes(), &[0; 2], &header_length, &header].concat();
    let sum = checksum(name, [&checked[..]].into_iter().chain(body.iter().map(|part| &part[..])));
    body.insert(0, [&MAGIC[..], &sum.to_le_bytes(), &checked].concat().into());
    body
}

/// Where the body starts, without any check.
pub(super) fn body_start(object: &[u8]) -> Option<usize> {
    let mut header_length = object.get(ENVELOPE_BYTES - size_of::<u32>()..ENVELOPE_BYTES)?;
    Some(ENVELOPE_BYTES + header_length.get_u32_le() as usize)
}

/// Verifies an object and returns its header and body.
pub(super) fn decode<H: DeserializeOwned>(name: &str, object: &Bytes) -> Result<(H, Bytes)> {
    let corrupt = |problem: &str| ArchiveError::corrupt(name, problem);
    let fields = object.get(..ENVELOPE_BYTES).and_then(|fields| fields.strip_prefix(&MAGIC));
    let mut fields = fields.ok_or_else(|| corrupt("it does not start like an archive object"))?;
    let (sum, length) = (fields.get_u64_le(), usize::try_from(fields.get_u64_le()).unwrap_or(usize::MAX));
    let checked = object.get(MAGIC.len() + size_of::<u64>()..length);
    if checksum(name, [checked.ok_or_else(|| corrupt("it is truncated"))?]) != sum || length < ENVELOPE_BYTES
    {
        return Err(corrupt("its checksum does not match"));
    }
    let (version, _reserved) = (fields.get_u16_le(), fields.get_u16_le());
    if version > VERSION {
        return Err(ArchiveError::Newer { name: name.to_owned(), version });
    }
    let mut body = object.slice(ENVELOPE_BYTES..length);
    let header = body.split_to((fields.get_u32_le() as usize).min(body.len()));
    Ok((serde_json::from_slice(&header).map_err(|error| ArchiveError::corrupt(name, error))?, body))
}

fn checksum<'a>(name: &str, parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut hash = Xxh3::with_seed(xxh3_64(name.as_bytes()));
    parts.into_iter().for_each(|part| hash.update(part));
    hash.digest()
}

/// Identifies a log without revealing its id.
pub(super) fn fingerprint(log: LogId) -> u64 {
    xxh3_64(&log.0.to_le_bytes())
}

/// The header of a log object. Its body holds the commits `first_seq` to `last_seq`, unless it is a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    /// From 1, without holes.
    pub(super) number: u64,
    /// The fingerprint of the log.
    pub(super) log: u64,
    /// A random id of the archiver that wrote it.
    pub(super) writer: u64,
    pub(super) epoch: u64,
    /// The number of the latest gap. A log starts with one.
    pub(super) base: u64,
    /// The number of the latest gap whose writer could not check the earlier history. Only snapshots of one lineage share files.
    pub(super) lineage: u64,
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    /// The digest of commit `last_seq`, if the writer could read it.
    pub(super) digest: Option<u64>,
    /// The writer's watermark at `time_us`.
    pub(super) watermark: u64,
    pub(super) time_us: u64,
    /// The space that all archived commits so far take in a data directory.
    pub(super) log_bytes: u64,
}

impl Entry {
    pub(super) fn name(number: u64) -> String {
        format!("{LOG}/{number:020}")
    }

    pub(super) fn number_in(name: &str) -> Option<u64> {
        let number = name.rsplit_once('/')?.1.parse().ok()?;
        (Entry::name(number) == name).then_some(number)
    }

    pub(super) fn is_gap(&self) -> bool {
        self.base == self.number
    }

    /// Checks that it can be replayed on a snapshot that has been advanced to `seq`.
    pub(super) fn check_follows(&self, manifest: &Manifest, seq: u64) -> Result<()> {
        let corrupt = |problem: &str| Err(ArchiveError::corrupt(&Entry::name(self.number), problem));
        if self.log != manifest.log {
            return corrupt("it belongs to another log");
        }
        if self.lineage != manifest.lineage || (self.is_gap() && self.last_seq > seq) {
            return Err(ArchiveError::Gap(seq));
        }
        if self.first_seq > seq + 1 {
            return corrupt(&format!("it starts with seq {} instead of {}", self.first_seq, seq + 1));
        }
        Ok(())
    }
}

/// What the name of a snapshot's manifest says. Later snapshots are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    pub seq: u64,
    /// Replay starts with this log object. No earlier one holds a commit after `seq`.
    pub(super) entry: u64,
    /// No commit of the snapshot is later.
    pub(super) time_us: u64,
}

impl SnapshotId {
    pub(super) fn name(&self) -> String {
        format!("{SNAPSHOTS}/{:020}-{}-{}", self.seq, self.entry, self.time_us)
    }

    pub(super) fn parse(name: &str) -> Option<SnapshotId> {
        let mut numbers = name.rsplit_once('/')?.1.split('-').map(|digits| digits.parse().ok());
        let id = SnapshotId { seq: numbers.next()??, entry: numbers.next()??, time_us: numbers.next()?? };
        (id.name() == name).then_some(id)
    }
}

/// The header of a snapshot's manifest. Its body is the superblock.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Manifest {
    pub(super) log: u64,
    pub(super) lineage: u64,
    pub(super) log_bytes: u64,
    /// Later commits add messages to this segment or to later ones.
    pub(super) last_segment: u64,
    pub(super) files: Vec<StoredFile>,
}

/// A file of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) file_bytes: u64,
    /// The seq of the snapshot that uploaded it, and a random id of that upload.
    pub(super) upload: (u64, u64),
    /// It was corrupt on the node, and the archive had no valid copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_corrupt: bool,
    /// The receipt of the copy that tiering shares with snapshots. Such a file has no parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copy: Option<String>,
}

impl StoredFile {
    pub(super) fn new(file: &ImageFile, upload: (u64, u64)) -> StoredFile {
        StoredFile {
            name: file.name.clone(),
            bytes: file.bytes,
            file_bytes: file.file_bytes,
            upload,
            is_corrupt: false,
            copy: None,
        }
    }

    pub(super) fn is_index(&self) -> bool {
        self.name.ends_with(".idx")
    }

    pub(super) fn is_table(&self) -> bool {
        self.image_file().table().is_some()
    }

    /// The segment, if it is one or its index.
    pub(super) fn segment(&self) -> Option<FileNumber> {
        self.image_file().identity().filter(|(kind, _)| *kind == FileKind::Segment).map(|(_, number)| number)
    }

    /// Whether it is a segment or index that no commit after its snapshot changes.
    pub(super) fn is_finished_in(&self, manifest: &Manifest) -> bool {
        self.segment().is_some_and(|number| number.0 < manifest.last_segment)
    }

    /// The name of its parts, without their numbers.
    pub(super) fn stem(&self) -> String {
        let ((seq, id), file) = (self.upload, self.name.rsplit('/').next().unwrap_or_default());
        format!("{FILES}/{seq:020}-{id:016x}-{file}")
    }

    pub(super) fn image_file(&self) -> ImageFile {
        ImageFile { name: self.name.clone(), bytes: self.bytes, file_bytes: self.file_bytes }
    }

    /// The name of each part, with its position in the file.
    pub(super) fn parts(&self) -> impl Iterator<Item = (String, u64)> {
        let (stem, bytes) = (self.stem(), if self.copy.is_some() { 0 } else { self.bytes });
        (0..bytes.div_ceil(PART_BYTES)).map(move |part| (format!("{stem}.{part}"), part * PART_BYTES))
    }

    /// The seq of the snapshot that uploaded a part.
    pub(super) fn seq_in(part: &str) -> Option<u64> {
        part.rsplit_once('/')?.1.split_once('-')?.0.parse().ok()
    }
}

/// The header of a part of a file. Its body omits trailing blocks of zeros.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) bytes: u64,
}

impl Part {
    /// Verifies a part, and returns its contents with the trailing zeros.
    pub(super) fn contents(name: &str, object: Bytes) -> Result<Vec<u8>> {
        let (part, body): (Part, _) = decode(name, &object)?;
        // Without another reference, the buffer is reused.
        drop(object);
        let mut contents = Vec::from(body);
        contents.resize(part.bytes.min(PART_BYTES) as usize, 0);
        Ok(contents)
    }

    /// What is left of a part that is corrupt or missing. `rest` is the size of its file from the part's position on.
    pub(super) fn remains(object: Option<Bytes>, rest: u64) -> Vec<u8> {
        let bytes = rest.min(PART_BYTES);
        // Zeros would pass for the end of a log file.
        let Some(object) = object else { return vec![0xFF; bytes as usize] };
        let header = serde_json::to_vec(&Part { bytes }).map_or(0, |header| header.len());
        let mut contents = object.get(ENVELOPE_BYTES + header..).unwrap_or_default().to_vec();
        contents.resize(bytes as usize, 0);
        contents
    }
}
