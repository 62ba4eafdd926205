//! What retention and key management need to know about streams.

use super::State;
use crate::format::envelope::KeyId;
use crate::format::row::Space;
use crate::format::stream::{QUERIES, Query, STATE, StateId};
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

    /// The key and the source queue of each encrypted state row.
    pub(super) fn encrypted_stream_rows(&self) -> impl Iterator<Item = (KeyId, &str)> {
        self.rows(Space::Streams).scan(STATE, None).filter_map(|row| {
            let (key, (_, partition, _)) = (KeyId::of_payload(row.value())?, StateId::split(row.key())?);
            Some((key, &*self.queues.get(&self.resident(partition)?.queue)?.name))
        })
    }
}
