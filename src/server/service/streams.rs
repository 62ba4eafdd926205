//! Registers stream queries, reads their state and commits their cycles.

pub(crate) use comb_broker::state::Row;
pub(crate) use comb_broker::streams::{
    Change, Changes, ClaimIdle, ClaimStatus, Cycle, GATE_WARNING, ListPartitions, ListStreams, Progress,
    QUERIES_MAX, Register, Registration, Rejection, Selection, SourceAck, Stream, cipher_id,
};
use comb_broker::streams::{Claims, Committed, DeleteStream, LimitsStream, PartitionState, ReadState};

use super::{Error, Service};

impl Service {
    pub(crate) async fn register_stream(&self, query: Register) -> Result<Registration, Error> {
        self.run(query).await
    }

    /// Whether `GATE_WARNING` applies to a stream with this source queue.
    pub(crate) async fn limits_stream(&self, source: &str) -> Result<bool, Error> {
        self.run(LimitsStream(source.into())).await
    }

    pub(crate) async fn streams(&self, page: ListStreams) -> Result<Vec<Stream>, Error> {
        self.run(page).await
    }

    /// Returns whether the query existed.
    pub(crate) async fn delete_stream(&self, name: String) -> Result<bool, Error> {
        self.change(DeleteStream(name)).await
    }

    pub(crate) async fn stream_state(&self, selection: Selection) -> Result<Vec<Row>, Error> {
        self.run(ReadState::new(selection)).await
    }

    pub(crate) async fn stream_partitions(&self, page: ListPartitions) -> Result<Vec<PartitionState>, Error> {
        self.run(page).await
    }

    /// Returns `None` if the query is unknown.
    pub(crate) async fn claim_idle(&self, claim: ClaimIdle) -> Result<Option<Claims>, Error> {
        self.run(claim).await
    }

    pub(crate) async fn commit_cycle(&self, cycle: Cycle) -> Result<Result<Committed, Rejection>, Error> {
        Ok(self.run(cycle).await?.inspect_err(|_| self.meters().streams.rejected.add_shared(1)))
    }
}
