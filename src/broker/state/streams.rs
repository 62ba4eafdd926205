//! What retention needs to know about streams.

use super::State;
use crate::format::row::Space;
use crate::format::stream::{QUERIES, Query};
use crate::types::PartitionId;

impl State {
    /// Whether any query has state for a partition. It charges one unit of work per query.
    pub(in crate::broker) fn has_stream_state(&self, partition: PartitionId, units: &mut usize) -> bool {
        let table = self.rows(Space::Streams);
        table.scan(QUERIES, None).filter_map(|row| Query::decode(row.value()).ok()).any(|query| {
            *units = units.saturating_sub(1);
            table.scan(&query.state.key(partition, b""), None).next().is_some()
        })
    }
}
