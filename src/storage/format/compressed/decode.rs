//! Decodes the slices of a block of a compressed file, skipping those that a read does not need.

use std::ops::Range;

use zstd::zstd_safe::{DCtx, DDict};

use super::{COLUMNS, CompressedHeader, SLICE_BYTES_MAX, VERBATIM, ZSTD, ZSTD_MAGIC, columns, derived};
use crate::format::wire::FieldReader;

/// The data needed to decode the slices of one file: its zstd dictionary and the seed of its transaction id hashes.
#[derive(Default)]
pub(crate) struct Dictionary {
    prepared: Option<DDict<'static>>,
    seed: u64,
}

impl Dictionary {
    /// Prepares a file's stored dictionary. Returns `None` if zstd rejects it.
    pub(crate) fn new(header: &CompressedHeader, bytes: &[u8]) -> Option<Dictionary> {
        let prepared = if bytes.is_empty() { None } else { Some(DDict::try_create(bytes)?) };
        Some(Dictionary { prepared, seed: header.seed() })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.prepared.as_ref().map_or(0, DDict::sizeof)
    }
}

/// The zstd context and buffers for decoding. One decoder can be reused for any file.
pub(crate) struct Decoder {
    context: DCtx<'static>,
    frame: Vec<u8>,
    scratch: Vec<u8>,
}

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder { context: DCtx::create(), frame: ZSTD_MAGIC.into(), scratch: vec![0; SLICE_BYTES_MAX] }
    }

    /// Fills `out` with a block's original bytes, starting `skip` bytes into the block. Returns the number of bytes
    /// that had to be decoded, or `None` if the slices are invalid.
    pub(crate) fn read(
        &mut self,
        dictionary: &Dictionary,
        slices: &[u8],
        skip: usize,
        out: &mut [u8],
    ) -> Option<usize> {
        let (mut reader, wanted) = (FieldReader::new("slice", slices), skip..skip + out.len());
        let (mut start, mut decoded) = (0, 0);
        while start < wanted.end {
            let (length, tag) = (reader.varint32("length").ok()? as usize, reader.varint().ok()?);
            let stored = reader.bytes(usize::try_from(tag >> 2).ok()?).ok()?;
            let Range { start: from, end: to } = start.max(wanted.start)..(start + length).min(wanted.end);
            if from < to {
                let bytes = self.slice(dictionary, tag & 3, stored).filter(|bytes| bytes.len() <= length)?;
                decoded += bytes.len();
                let bytes = bytes.get(from - start..bytes.len().min(to - start)).unwrap_or_default();
                let (data, zeros) = out.get_mut(from - skip..to - skip)?.split_at_mut(bytes.len());
                data.copy_from_slice(bytes);
                zeros.fill(0);
            }
            start += length;
        }
        Some(decoded)
    }

    pub(super) fn slice<'a>(
        &'a mut self,
        dictionary: &Dictionary,
        encoding: u64,
        stored: &'a [u8],
    ) -> Option<&'a [u8]> {
        let out = self.scratch.as_mut_slice();
        let bytes = match encoding {
            VERBATIM => return Some(stored),
            ZSTD => {
                self.frame.truncate(ZSTD_MAGIC.len());
                self.frame.extend_from_slice(stored);
                let bytes = match &dictionary.prepared {
                    Some(prepared) => self.context.decompress_using_ddict(out, &self.frame, prepared).ok()?,
                    None => self.context.decompress(out, &self.frame).ok()?,
                };
                derived::restore(out.get_mut(..bytes)?, dictionary.seed);
                bytes
            }
            COLUMNS => columns::decode(stored, out)?,
            _ => return None,
        };
        out.get(..bytes)
    }
}
