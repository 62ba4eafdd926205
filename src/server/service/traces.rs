//! Records and lists traces.

use std::time::Duration;

use comb_broker::query::SeesPartition;
use comb_broker::traces::{NamesPage, TracePage};
pub(crate) use comb_broker::traces::{NamesWork, NewTrace, TraceQuery, TraceRow, TracesOf};

use super::{Error, Service};

impl Service {
    pub(crate) async fn record_trace(&self, trace: NewTrace) -> Result<(), Error> {
        if self.scope().is_some() && !self.run(SeesPartition(trace.partition)).await? {
            return Err(Error::not_found("none of the token's queues has this partitionId"));
        }
        self.run(trace).await
    }

    pub(crate) async fn traces(&self, query: TraceQuery) -> Result<TracePage, Error> {
        self.within(Duration::ZERO, self.handle()?.list_traces(query)).await
    }

    pub(crate) async fn trace_names(&self, page: NamesWork) -> Result<NamesPage, Error> {
        self.within(Duration::ZERO, self.handle()?.list_trace_names(page)).await
    }
}
