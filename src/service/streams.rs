//! Registers stream queries, reads their state and commits their cycles.

use super::{Error, Service};
pub(crate) use crate::broker::state::rows::Row;
pub(crate) use crate::broker::streams::cipher_id;
use crate::broker::streams::claim::Claims;
pub(crate) use crate::broker::streams::claim::{ClaimIdle, ClaimStatus};
use crate::broker::streams::cycle::Committed;
pub(crate) use crate::broker::streams::cycle::{Change, Changes, Cycle, Progress, Rejection, SourceAck};
use crate::broker::streams::queries::{DeleteStream, LimitsStream};
pub(crate) use crate::broker::streams::queries::{
    GATE_WARNING, ListStreams, QUERIES_MAX, Register, Registration, Stream,
};
pub(crate) use crate::broker::streams::read::{ListPartitions, Selection};
use crate::broker::streams::read::{PartitionState, ReadState};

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
