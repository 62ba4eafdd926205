//! Which bytes are hurt, and how.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use comb_storage::io::BLOCK_BYTES;
use comb_storage::types::FileNumber;

use crate::chance::Chance;

/// Every file of a directory.
pub(super) type Files = BTreeMap<PathBuf, Bytes>;

/// Bytes that the header of a file uses of its block, at least.
const HEADER_BYTES: usize = 80;

/// What happens to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hurt {
    /// One bit of it turns.
    Flip,
    /// It is zeros.
    Zero,
    /// It and everything behind it is zeros.
    ZeroRest,
    /// The file ends where it begins.
    Truncate,
    /// It stands a second time over what follows it; a whole file: over the next one of its kind.
    Duplicate,
    /// It and what follows change places; a whole file: it and the next one of its kind.
    Swap,
    /// It is gone, and the rest of the file moves up.
    Delete,
    /// It is a header, and says that a newer build wrote it.
    Newer,
}

impl Hurt {
    /// All of them.
    pub const ALL: [Hurt; 8] = [
        Hurt::Flip,
        Hurt::Zero,
        Hurt::ZeroRest,
        Hurt::Truncate,
        Hurt::Duplicate,
        Hurt::Swap,
        Hurt::Delete,
        Hurt::Newer,
    ];
}

/// A part of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    /// The file.
    pub path: PathBuf,
    /// What the file is for, and what stands there.
    pub part: String,
    from: usize,
    to: usize,
}

/// One region, hurt in one way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Case {
    /// Which.
    pub region: Region,
    /// How.
    pub hurt: Hurt,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Region { path, part, from, to } = &self.region;
        write!(f, "{:?} bytes {from} to {to} of {}: {part}", self.hurt, path.display())
    }
}

fn extension(path: &Path) -> &str {
    path.extension().and_then(|extension| extension.to_str()).unwrap_or("")
}

/// Number and kind of a file of frames.
pub(super) fn framed(path: &Path) -> Option<(FileKind, FileNumber)> {
    let kind = match extension(path) {
        "seg" => FileKind::Segment,
        "wal" => FileKind::Cursor,
        _ => return None,
    };
    let number = path.file_stem()?.to_str()?.parse().ok()?;
    Some((kind, FileNumber(number)))
}

/// Headers of frames that stand in a file, valid or not in their chain, and where.
pub(super) fn headers(path: &Path, data: &Bytes) -> Vec<(usize, FrameHeader)> {
    let Some((_, number)) = framed(path) else { return Vec::new() };
    let blocks = data.chunks(BLOCK_BYTES).enumerate().skip(1);
    let found = blocks.filter_map(|(block, bytes)| {
        FrameHeader::decode(bytes, number).ok().map(|header| (block * BLOCK_BYTES, header))
    });
    found.collect()
}

/// Every region of every file that a start may read.
pub(super) fn regions(files: &Files) -> Vec<Region> {
    let mut regions = Vec::new();
    for (path, data) in files {
        let is_compressed = data.starts_with(b"CbZs");
        let role = match extension(path) {
            "seg" if is_compressed => "compressed segment",
            "idx" if is_compressed => "compressed index",
            "seg" if files.contains_key(&path.with_extension("idx")) => "sealed segment",
            "seg" => "segment",
            "idx" => "index",
            "wal" => "cursor file",
            "ckpt" => "checkpoint",
            "" => "superblock",
            _ => continue, // quarantine
        };
        let mut add = |part: &str, from: usize, to: usize| {
            let to = to.min(data.len());
            if from < to {
                regions.push(Region { path: path.clone(), part: format!("{role}, {part}"), from, to });
            }
        };
        add("all of it", 0, data.len());
        add("header", 0, HEADER_BYTES);
        let frames = headers(path, data);
        if framed(path).is_none() || is_compressed {
            if role == "superblock" {
                add("second header", BLOCK_BYTES, BLOCK_BYTES + HEADER_BYTES);
            }
            for at in (0..data.len()).step_by(BLOCK_BYTES) {
                add("block", at, at + BLOCK_BYTES);
                add("beginning of a block", at, at + 24);
                add("middle of a block", at + 24, at + BLOCK_BYTES - 8);
                add("end of a block", at + BLOCK_BYTES - 8, at + BLOCK_BYTES);
            }
            continue;
        }
        add("rest of the first block", HEADER_BYTES, BLOCK_BYTES);
        let last = frames.len().saturating_sub(1);
        for (index, (at, header)) in frames.iter().enumerate() {
            let kind = match header.kind {
                FrameKind::Commit if index + 1 >= last => "late commit",
                FrameKind::Commit => "commit",
                FrameKind::Seal => "seal",
                FrameKind::Noop => "noop",
            };
            let body = at + FRAME_HEADER_BYTES;
            let end = at + usize::try_from(header.frame_bytes()).unwrap_or(0);
            add(kind, *at, end);
            add(&format!("header of a {kind}"), *at, body);
            add(&format!("body of a {kind}"), body, body + header.body_bytes as usize);
            add(&format!("padding of a {kind}"), body + header.body_bytes as usize, end);
        }
        let end = frames
            .last()
            .map_or(BLOCK_BYTES, |(at, header)| at + usize::try_from(header.frame_bytes()).unwrap_or(0));
        add("room behind the last frame", end, data.len());
    }
    regions
}

/// The file of the same kind that follows, or the first one.
fn next_of_kind(files: &Files, path: &Path) -> Option<PathBuf> {
    let same = |other: &&PathBuf| extension(other) == extension(path) && other.as_path() != path;
    let behind = files.keys().find(|other| other.as_path() > path && same(other));
    behind.or_else(|| files.keys().find(same)).cloned()
}

/// Raises the version of a header, and its checksum with it.
fn make_newer(header: &mut [u8]) {
    let Some((prefix, rest)) = header.split_first_chunk_mut::<12>() else { return };
    let [_, _, _, _, version, ..] = prefix;
    [*version, _] = (comb_storage::format::FORMAT_VERSION + 1).to_le_bytes();
    let mut sum = crc32fast::Hasher::new();
    sum.update(&prefix[..8]);
    sum.update(rest);
    prefix[8..].copy_from_slice(&sum.finalize().to_le_bytes());
}

impl Case {
    /// The files, hurt; and those that are another than before. `None`: they are the same.
    pub(super) fn apply(&self, files: &Files) -> Option<(Files, Vec<PathBuf>)> {
        let Region { path, from, to, .. } = &self.region;
        let (from, to) = (*from, *to);
        let mut hurt = files.clone();
        let before = files.get(path)?;
        if from == 0 && to == before.len() {
            let next = next_of_kind(files, path);
            match self.hurt {
                Hurt::Delete => drop(hurt.remove(path)),
                Hurt::Duplicate => drop(hurt.insert(next?, before.clone())),
                Hurt::Swap => {
                    let next = next?;
                    let other = files.get(&next)?.clone();
                    hurt.insert(next, before.clone());
                    hurt.insert(path.clone(), other);
                }
                _ => drop(hurt.insert(path.clone(), self.bytes(before, from, to))),
            }
        } else {
            hurt.insert(path.clone(), self.bytes(before, from, to));
        }
        let changed = files.keys().filter(|path| files.get(*path) != hurt.get(*path));
        let changed: Vec<PathBuf> = changed.cloned().collect();
        (!changed.is_empty()).then_some((hurt, changed))
    }

    fn bytes(&self, before: &Bytes, from: usize, to: usize) -> Bytes {
        let mut data = before.to_vec();
        let (length, behind) = (to - from, (to + to - from).min(before.len()));
        match self.hurt {
            Hurt::Flip => {
                // Another bit in each region, and always the same one.
                let mut chance = Chance::new(from as u64, to as u64);
                if let Some(byte) = data.get_mut(from + chance.index(length)) {
                    *byte ^= 1 << chance.below(8);
                }
            }
            Hurt::Zero => data.iter_mut().take(to).skip(from).for_each(|byte| *byte = 0),
            Hurt::ZeroRest => data.iter_mut().skip(from).for_each(|byte| *byte = 0),
            Hurt::Truncate => data.truncate(from),
            Hurt::Duplicate => data.copy_within(from..from + (behind - to), to),
            Hurt::Swap => {
                if let Some(both) = data.get_mut(from..behind) {
                    both.rotate_left(length.min(both.len()));
                }
            }
            Hurt::Delete => {
                data.drain(from..to);
                data.resize(before.len(), 0);
            }
            Hurt::Newer => {
                let bytes = if length == HEADER_BYTES { BLOCK_BYTES } else { FRAME_HEADER_BYTES };
                if let Some(header) = data.get_mut(from..from + bytes) {
                    make_newer(header);
                }
            }
        }
        data.into()
    }
}
