//! Encodes a compressed file from its slices. Every slice is decoded again and compared before it is accepted.

use std::io;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use super::{
    BLOCK_HEADER_BYTES, BLOCK_TARGET_BYTES, Bound, COLUMNS, CompressedHeader, DICTIONARY_BYTES_MAX, Decoder,
    Dictionary, VERBATIM, ZSTD, ZSTD_MAGIC, columns, derived,
};
use crate::format::BLOCK_BYTES;
use crate::format::run::RunHeader;
use crate::format::wire::put_varint;
use crate::types::LogId;

const LEVEL: i32 = 3;

/// The maximum size of one sample for training the dictionary.
const SAMPLE_BYTES: usize = 2048;

/// The kind of data in a slice, which determines its encoding.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape {
    /// Incompressible data, which is stored unchanged.
    Random,
    /// Runs of messages, which are compressed with zstd.
    Messages,
    /// Index rows of this size in bytes, which `columns` encodes.
    Rows(usize),
}

/// A piece of the original file: up to `SLICE_BYTES_MAX` bytes, and the number of zeros that follow them.
#[derive(Debug)]
pub(crate) struct Slice {
    pub(crate) bytes: Bytes,
    pub(crate) zeros: u32,
    pub(crate) shape: Shape,
}

/// Estimates the compressed size of these bytes, using a fast zstd level.
pub(crate) fn compressed_size(bytes: &[u8]) -> usize {
    zstd::bulk::compress(bytes, 1).map_or(bytes.len(), |compressed| compressed.len())
}

/// Trains a zstd dictionary on excerpts of a segment. The result is empty if they contain too little data.
pub(crate) fn dictionary(log: LogId, excerpts: &[Bytes]) -> Vec<u8> {
    // The samples should resemble slices, so the excerpts are split at run headers.
    let begins_run = |bytes: &[u8]| bytes.starts_with(b"R") && RunHeader::decode(bytes).is_ok();
    let mut samples: Vec<Vec<u8>> = Vec::new();
    for mut rest in excerpts.iter().map(Bytes::as_ref) {
        while !rest.is_empty() {
            let end =
                (1..rest.len()).find(|at| rest.get(*at..).is_some_and(begins_run)).unwrap_or(rest.len());
            let mut run = rest.split_off(..end).unwrap_or_default().to_vec();
            derived::remove(&mut run, log.0 as u64);
            for sample in run.chunks(SAMPLE_BYTES) {
                let last = sample.iter().rposition(|byte| *byte != 0);
                samples.extend(last.and_then(|last| sample.get(..=last)).map(<[u8]>::to_vec));
            }
        }
    }
    let bytes = (samples.iter().map(Vec::len).sum::<usize>() / 16).min(DICTIONARY_BYTES_MAX);
    if bytes < 1024 {
        return Vec::new();
    }
    zstd::dict::from_samples(&samples, bytes).unwrap_or_default()
}

pub(crate) struct Encoder {
    header: CompressedHeader,
    compressor: Compressor<'static>,
    dictionary: Vec<u8>,
    verifier: (Decoder, Dictionary),
    /// The start of the open block. `slices` holds its encoded slices, and `end` is their end in the original file.
    start: Bound,
    slices: Vec<u8>,
    end: u32,
    table: Vec<u8>,
    scratch: Vec<u8>,
    /// The encoded bytes that the caller has not taken yet. They follow the header in the file.
    pub(crate) output: Vec<u8>,
}

fn too_large() -> io::Error {
    io::Error::other("the file is too large to compress")
}

impl Encoder {
    /// Starts a compressed file. `first` is the header block of the original file; `push` adds the rest as slices.
    pub(crate) fn new(first: &[u8], original_bytes: u64, dictionary: Vec<u8>) -> io::Result<Encoder> {
        let original = first.split_first_chunk().filter(|(_, rest)| rest.iter().all(|byte| *byte == 0));
        let header = CompressedHeader {
            original_bytes: u32::try_from(original_bytes).map_err(|_| too_large())?,
            dictionary_bytes: dictionary.len() as u32,
            blocks: 0,
            table_position: 0,
            dictionary_hash: xxh3_64(&dictionary),
            table_hash: 0,
            original: *original.ok_or_else(|| io::Error::other("the file header has unknown fields"))?.0,
        };
        let mut compressor = Compressor::with_dictionary(LEVEL, &dictionary)?;
        compressor.set_parameter(CParameter::DictIdFlag(false))?;
        let prepared = Dictionary::new(&header, &dictionary)
            .ok_or_else(|| io::Error::other("zstd rejects the dictionary"))?;
        Ok(Encoder {
            compressor,
            verifier: (Decoder::new(), prepared),
            start: header.start(),
            slices: Vec::new(),
            end: header.start().original,
            table: Vec::new(),
            scratch: Vec::new(),
            output: dictionary.clone(),
            dictionary,
            header,
        })
    }

    pub(crate) fn push(&mut self, Slice { bytes, zeros, shape }: &Slice) -> io::Result<()> {
        self.scratch.clear();
        let encoding = match *shape {
            Shape::Random => VERBATIM,
            Shape::Messages => {
                self.scratch.reserve(zstd::zstd_safe::compress_bound(bytes.len()));
                let mut input = bytes.to_vec();
                derived::remove(&mut input, self.header.seed());
                self.compressor.compress_to_buffer(&input, &mut self.scratch)?;
                self.scratch.drain(..ZSTD_MAGIC.len());
                ZSTD
            }
            Shape::Rows(width) => {
                columns::encode(bytes, width, &mut self.scratch);
                COLUMNS
            }
        };
        let (encoding, stored) = match encoding != VERBATIM && self.scratch.len() < bytes.len() {
            true => (encoding, self.scratch.as_slice()),
            false => (VERBATIM, bytes.as_ref()),
        };
        if self.verifier.0.slice(&self.verifier.1, encoding, stored) != Some(bytes.as_ref()) {
            return Err(io::Error::other(
                "compressed data does not match the original; check the machine's memory",
            ));
        }
        let length = bytes.len() as u32 + zeros;
        put_varint(&mut self.slices, length.into());
        put_varint(&mut self.slices, (stored.len() as u64) << 2 | encoding);
        self.slices.extend_from_slice(stored);
        self.end += length;
        if self.slices.len() >= BLOCK_TARGET_BYTES { self.close_block() } else { Ok(()) }
    }

    fn close_block(&mut self) -> io::Result<()> {
        let size = (BLOCK_HEADER_BYTES + self.slices.len()) as u32;
        self.slices.splice(..0, [size, self.end].into_iter().flat_map(u32::to_le_bytes));
        self.output.extend(self.header.block_hash(self.start, &self.slices).to_le_bytes());
        self.output.append(&mut self.slices);
        self.start =
            Bound { original: self.end, stored: self.start.stored.checked_add(size).ok_or_else(too_large)? };
        self.table.extend([self.start.original, self.start.stored].into_iter().flat_map(u32::to_le_bytes));
        self.header.blocks += 1;
        Ok(())
    }

    /// Appends the rest of the file to `output`, and returns the header, which the caller writes at position 0.
    pub(crate) fn finish(&mut self) -> io::Result<CompressedHeader> {
        if !self.slices.is_empty() {
            self.close_block()?;
        }
        if self.end != self.header.original_bytes {
            return Err(io::Error::other("the compressed slices do not cover the file"));
        }
        (self.header.table_position, self.header.table_hash) = (self.start.stored, xxh3_64(&self.table));
        for (start, part) in [(self.start.stored as usize, &self.table), (0, &self.dictionary)] {
            let padded = self.output.len() + (start + part.len()).next_multiple_of(BLOCK_BYTES) - start;
            self.output.extend_from_slice(part);
            self.output.resize(padded, 0);
        }
        self.output.extend(self.header.encode());
        Ok(self.header.clone())
    }
}
