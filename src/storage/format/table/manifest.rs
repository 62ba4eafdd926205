//! The manifest: the records with which a checkpoint lists its partition tables and summarizes their contents.
//!
//! They are encoded as attributes of the log, but occur only in checkpoints and are never applied to the state.

use std::collections::BTreeMap;

use super::ids::IdSet;
use super::row::StoredSpan;
use super::summary::{LetterSummary, Pairs, Summary, put_map};
use crate::format::DecodeError;
use crate::format::attribute::{Attribute, AttributeRecord, Key, Owner, attribute};
use crate::format::field::Field;
use crate::format::record::Record;
use crate::format::wire::FieldReader;
use crate::types::{FileNumber, PartitionId, QueueId};

const PART_BYTES: usize = 256 << 10;

/// The description of a table file that a checkpoint depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableFile {
    /// The number in the file's name. It is random, so that the tables of different nodes and restores never share a
    /// name.
    pub number: u64,
    pub bytes: u64,
    pub rows: u64,
}

attribute!(TableFile = 124, "partitionTable" { number, bytes, rows });

/// One piece of the encoded `Manifest`, which is split into records of at most `PART_BYTES`.
#[derive(Debug)]
pub(crate) struct ManifestPart(Vec<u8>);

impl Attribute for ManifestPart {
    const KIND: u8 = 125;
    const NAME: &'static str = "manifestPart";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn decode(bytes: &[u8]) -> Result<ManifestPart, DecodeError> {
        Ok(ManifestPart(bytes.to_vec()))
    }
}

/// The spans of partitions that are in the checkpoint instead of a table. With them, startup does not have to read the
/// index files.
#[derive(Debug, Default)]
pub struct SpanList(pub Vec<(PartitionId, StoredSpan)>);

impl Attribute for SpanList {
    const KIND: u8 = 126;
    const NAME: &'static str = "spans";

    fn encode(&self, out: &mut Vec<u8>) {
        let mut near = Default::default();
        for (partition, span) in &self.0 {
            partition.put(out);
            span.encode(std::mem::replace(&mut near, (span.first_created, span.last_logged)), out);
        }
    }

    fn decode(bytes: &[u8]) -> Result<SpanList, DecodeError> {
        let (mut reader, mut spans, mut near) =
            (FieldReader::new(Self::NAME, bytes), Vec::new(), Default::default());
        while !reader.rest().is_empty() {
            let (partition, span) = (PartitionId::get(&mut reader)?, StoredSpan::decode(near, &mut reader)?);
            near = (span.first_created, span.last_logged);
            spans.push((partition, span));
        }
        Ok(SpanList(spans))
    }
}

/// Describes the contents of the tables as of the checkpoint's seq.
#[derive(Debug)]
pub struct Manifest {
    /// Each table, with the set of partitions whose current row is in it. The sets are disjoint.
    pub tables: Vec<(TableFile, IdSet)>,
    /// The seed for the hashes of partition names in the tables.
    pub seed: u64,
    pub summaries: BTreeMap<QueueId, Summary>,
    pub letters: LetterSummary,
    /// The stored dead letters of the partitions that are in the checkpoint instead of a table.
    pub origins: BTreeMap<PartitionId, Vec<Pairs>>,
    /// The number of messages in each sealed segment. Startup does not read the spans of these segments, so only this
    /// count reveals that one was truncated.
    pub sealed: BTreeMap<FileNumber, u64>,
}

/// A manifest in the encoded form in which the first records of a checkpoint hold it.
#[derive(Debug, Default)]
pub struct EncodedManifest {
    pub files: Vec<TableFile>,
    bytes: Vec<u8>,
}

impl EncodedManifest {
    pub fn new<'a>(
        tables: impl Iterator<Item = (TableFile, &'a IdSet)>,
        seed: u64,
        summaries: impl Iterator<Item = (&'a QueueId, &'a Summary)> + Clone,
    ) -> EncodedManifest {
        let (mut encoded, tables) = (EncodedManifest::default(), tables.collect::<Vec<_>>());
        // Reserve the space at once, because growing the buffer would copy megabytes on the storage thread. Twice the
        // size of the id sets usually suffices, since the summaries are smaller.
        encoded.bytes.reserve(2 * tables.iter().map(|(_, live)| live.bytes() as usize).sum::<usize>());
        for (file, live) in tables {
            encoded.files.push(file);
            live.put(&mut encoded.bytes);
        }
        seed.put(&mut encoded.bytes);
        put_map(summaries, &mut encoded.bytes);
        encoded
    }

    /// Appends the parts about dead letters and sealed segments.
    pub fn with_letters_and_segments(
        mut self,
        letters: &LetterSummary,
        origins: Vec<(&PartitionId, &Vec<Pairs>)>,
        sealed: &BTreeMap<FileNumber, u64>,
    ) -> EncodedManifest {
        letters.put(&mut self.bytes);
        put_map(origins.into_iter(), &mut self.bytes);
        put_map(sealed.iter(), &mut self.bytes);
        self
    }

    pub fn records(&self) -> impl Iterator<Item = Record<'static>> {
        (0..).map_while(|number| self.record(number))
    }

    /// Returns the manifest's record with this index, or `None` after the last. The table files come first, and then
    /// the parts.
    pub(crate) fn record(&self, number: usize) -> Option<Record<'static>> {
        let key = |id: usize| Key::new(Owner::Log, id as u128);
        Some(Record::Attribute(match number.checked_sub(self.files.len()) {
            None => AttributeRecord::set(key(number), *self.files.get(number)?),
            Some(part) => AttributeRecord::set(
                key(part),
                ManifestPart(self.bytes.chunks(PART_BYTES).nth(part)?.to_vec()),
            ),
        }))
    }

    /// Takes in a record that was read from a checkpoint, if it is part of the manifest. Returns whether it is.
    pub(crate) fn collect(&mut self, record: &Record<'_>) -> bool {
        let Record::Attribute(record) = record else { return false };
        self.files.extend(record.value::<TableFile>());
        record.value().inspect(|part: &&ManifestPart| self.bytes.extend_from_slice(&part.0));
        [TableFile::KIND, ManifestPart::KIND].contains(&record.kind)
    }

    pub fn decode(&self) -> Result<Manifest, DecodeError> {
        let mut reader = FieldReader::new("manifest", &self.bytes);
        let tables = self.files.iter().map(|file| Ok((*file, IdSet::get(&mut reader)?)));
        let tables = tables.collect::<Result<_, DecodeError>>()?;
        let (seed, summaries) = (reader.varint()?, Field::get(&mut reader)?);
        let (letters, origins, sealed) = match reader.rest() {
            [] => Default::default(),
            _ => (Field::get(&mut reader)?, Field::get(&mut reader)?, Field::get(&mut reader)?),
        };
        reader.end().map(|()| Manifest { tables, seed, summaries, letters, origins, sealed })
    }
}

/// Decodes a manifest that lists no tables and encodes it again, so that a test can check the round trip.
#[must_use]
pub fn reencode_manifest(bytes: &[u8]) -> Option<Vec<u8>> {
    let manifest = EncodedManifest { files: Vec::new(), bytes: bytes.to_vec() }.decode().ok()?;
    Some(EncodedManifest::new(std::iter::empty(), manifest.seed, manifest.summaries.iter()).bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_of_several_parts_is_collected_whole() {
        let files = (1..=3).map(|number| TableFile { number, rows: 1, bytes: 4096 }).collect();
        let bytes = (0..=250).cycle().take(2 * PART_BYTES + 1).collect();
        let (written, mut read) = (EncodedManifest { files, bytes }, EncodedManifest::default());
        assert_eq!(written.records().filter(|record| read.collect(record)).count(), 6);
        assert_eq!(read.files.iter().map(|file| file.number).collect::<Vec<_>>(), [1, 2, 3]);
        assert!(read.bytes == written.bytes);
    }
}
