//! Encodes the rows of the streams table, which holds the registered stream queries and their state.
//!
//! The first byte of a key selects the kind of row. Numbers in keys are big-endian, so that rows sort by them.

use super::DecodeError;
use super::wire::{FieldReader, put_varint_text};
use crate::types::PartitionId;

/// Unless its runner names a consumer group, a query reads as the group with this prefix and its name.
pub const STREAM_GROUP_PREFIX: &str = "streams.";

/// The key prefix of a query, followed by its name. The row's value is a [`Query`].
pub const QUERIES: &[u8] = b"q";
/// The key prefix for looking up a query's name, followed by its id. The row's value is the name.
const NAMES: &[u8] = b"i";
/// The key prefix of a query's state, followed by a [`StateId`], a partition id and the client's key. The row's value
/// is JSON, which may be encrypted.
pub const STATE: &[u8] = b"s";

pub fn query_key(name: &[u8]) -> Vec<u8> {
    [QUERIES, name].concat()
}

pub fn name_key(id: u128) -> Vec<u8> {
    [NAMES, &id.to_be_bytes()].concat()
}

/// Identifies one generation of a query's state. Resetting the query starts a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateId {
    pub query: u128,
    pub resets: u32,
}

impl StateId {
    pub fn prefix(self) -> Vec<u8> {
        [STATE, &self.query.to_be_bytes(), &self.resets.to_be_bytes()].concat()
    }

    pub fn key(self, partition: PartitionId, key: &[u8]) -> Vec<u8> {
        [&self.prefix()[..], &partition.0.to_be_bytes(), key].concat()
    }

    /// Returns an upper bound for the state keys of a partition. Client keys are UTF-8, which never contains `FF`.
    pub fn end_of(self, partition: PartitionId) -> Vec<u8> {
        self.key(partition, &[0xFF])
    }

    /// The inverse of [`StateId::key`].
    pub fn split(key: &[u8]) -> Option<(StateId, PartitionId, &[u8])> {
        let (query, rest) = key.strip_prefix(STATE)?.split_first_chunk()?;
        let (resets, rest) = rest.split_first_chunk()?;
        let (partition, rest) = rest.split_first_chunk()?;
        let id = StateId { query: u128::from_be_bytes(*query), resets: u32::from_be_bytes(*resets) };
        Some((id, PartitionId(u64::from_be_bytes(*partition)), rest))
    }
}

/// A registered stream query, which reads the queue `source`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Query<'a> {
    pub state: StateId,
    pub source: &'a str,
    /// The queue that receives the query's output, or empty if there is none.
    pub sink: &'a str,
    pub config_hash: &'a str,
}

impl Query<'_> {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [&self.state.query.to_le_bytes()[..], &self.state.resets.to_le_bytes()].concat();
        for text in [self.source, self.sink, self.config_hash] {
            put_varint_text(&mut out, text);
        }
        out
    }

    pub fn decode(value: &[u8]) -> Result<Query<'_>, DecodeError> {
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
