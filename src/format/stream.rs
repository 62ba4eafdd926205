//! The keys and values of the streams table. Numbers in keys are big-endian, so that rows sort by them.

use super::DecodeError;
use super::wire::{FieldReader, put_varint_text};
use crate::types::PartitionId;

/// Followed by a name. The value is a [`Query`].
pub(crate) const QUERIES: &[u8] = b"q";
/// Followed by a query id. The value is the query's name.
const NAMES: &[u8] = b"i";
/// Followed by a [`StateId`], a partition id and the client's key. The value is JSON, or its encrypted form.
pub(crate) const STATE: &[u8] = b"s";

pub(crate) fn query_key(name: &[u8]) -> Vec<u8> {
    [QUERIES, name].concat()
}

pub(crate) fn name_key(id: u128) -> Vec<u8> {
    [NAMES, &id.to_be_bytes()].concat()
}

/// Identifies the state of a query between two resets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateId {
    pub(crate) query: u128,
    pub(crate) resets: u32,
}

impl StateId {
    pub(crate) fn prefix(self) -> Vec<u8> {
        [STATE, &self.query.to_be_bytes(), &self.resets.to_be_bytes()].concat()
    }

    pub(crate) fn key(self, partition: PartitionId, key: &[u8]) -> Vec<u8> {
        [&self.prefix()[..], &partition.0.to_be_bytes(), key].concat()
    }

    /// Sorts after every key of the partition, because UTF-8 has no byte `FF`.
    pub(crate) fn end_of(self, partition: PartitionId) -> Vec<u8> {
        self.key(partition, &[0xFF])
    }

    /// The inverse of [`StateId::key`].
    pub(crate) fn split(key: &[u8]) -> Option<(StateId, PartitionId, &[u8])> {
        let (query, rest) = key.strip_prefix(STATE)?.split_first_chunk()?;
        let (resets, rest) = rest.split_first_chunk()?;
        let (partition, rest) = rest.split_first_chunk()?;
        let id = StateId { query: u128::from_be_bytes(*query), resets: u32::from_be_bytes(*resets) };
        Some((id, PartitionId(u64::from_be_bytes(*partition)), rest))
    }
}

/// A registered query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Query<'a> {
    pub(crate) state: StateId,
    pub(crate) source: &'a str,
    /// Empty if it has none.
    pub(crate) sink: &'a str,
    pub(crate) config_hash: &'a str,
}

impl Query<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = [&self.state.query.to_le_bytes()[..], &self.state.resets.to_le_bytes()].concat();
        for text in [self.source, self.sink, self.config_hash] {
            put_varint_text(&mut out, text);
        }
        out
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Query<'_>, DecodeError> {
        let mut reader = FieldReader::new("stream query", value);
        let query = Query {
            state: StateId { query: reader.u128()?, resets: reader.u32()? },
            source: reader.varint_text("source")?,
            sink: reader.varint_text("sink")?,
            config_hash: reader.varint_text("config hash")?,
        };
        reader.end()?;
        Ok(query)
    }
}
