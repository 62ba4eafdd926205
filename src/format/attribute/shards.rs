//! What a shard of a deployment stores about it.

use std::sync::Arc;

use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::wire::Reader;
use crate::shards::Assignment;
use crate::types::WallTime;

pub(crate) const SINCE_FORMAT: u16 = 5;

/// The shard's number and the map, stored as JSON.
#[derive(Clone, Debug)]
pub(crate) struct StoredAssignment(pub(crate) Arc<Assignment>);

impl Attribute for StoredAssignment {
    const KIND: u8 = 105;
    const NAME: &'static str = "shardMap";

    fn encode(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &*self.0).expect("the map has only string keys");
    }

    fn decode(bytes: &[u8]) -> Result<StoredAssignment, DecodeError> {
        let invalid = |_| Reader::new(Self::NAME, bytes).field("JSON of length", bytes.len() as u64);
        serde_json::from_slice(bytes).map(Arc::new).map(StoredAssignment).map_err(invalid)
    }
}

/// When a spread queue first took a message whose transaction id does not determine its shard. It can have no contract.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnroutedIds(pub(crate) WallTime);

attribute!(UnroutedIds = 106, "unroutedIds" { 0 });
