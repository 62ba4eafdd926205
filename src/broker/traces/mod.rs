//! Traces: recorded, listed, forgotten.
//!
//! Purpose: keep what consumers say about messages for a while, within the memory that is set aside for it.
//!
//! Invariants:
//! - A trace says what its sender says; whether there is such a message is not asked.
//! - Traces never take more than `CoreSettings::traces_bytes`: the oldest go before a new one comes.
//! - A step forgets or passes over a bounded number.
//! - Where pushes are refused for want of space, so are traces: they must not take what acknowledgements need.
//!
//! Must not: touch messages, cursors or queues.

pub(crate) mod store;

use std::sync::Arc;

use comb_storage::types::{PartitionId, TraceId};
use smol_str::SmolStr;

use self::store::{NameRow, Trace};

/// A trace to be kept.
#[derive(Clone, Debug)]
pub struct NewTrace {
    /// Its id.
    pub id: TraceId,
    /// The message's partition.
    pub partition: PartitionId,
    /// The message's transaction id.
    pub transaction_id: String,
    /// The group that its consumer named.
    pub group: String,
    /// A word for what happened.
    pub event: String,
    /// Names under which it is to be found, ascending and each once.
    pub names: Vec<String>,
    /// A JSON document.
    pub data: String,
}

impl NewTrace {
    /// Bytes of its record at most.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let texts = [&self.transaction_id, &self.group, &self.event, &self.data];
        let texts = texts.into_iter().chain(&self.names).map(|text| text.len() as u64 + 5);
        64 + texts.sum::<u64>()
    }
}

/// Whose traces are asked for.
#[derive(Clone, Debug)]
pub enum TracesOf {
    /// Those of a message.
    Message(PartitionId, String),
    /// Those with a name.
    Name(String),
}

/// A question for traces.
#[derive(Clone, Debug)]
pub struct TraceQuery {
    /// Whose.
    pub of: TracesOf,
    /// Most rows.
    pub limit: usize,
    /// Rows to pass over.
    pub offset: usize,
}

/// A trace in a list.
#[derive(Clone, Debug)]
pub struct TraceRow {
    /// The trace.
    pub trace: Trace,
    /// The name of its message's queue, as long as the partition is there.
    pub queue: Option<Arc<str>>,
    /// The name of its message's partition.
    pub partition: Option<SmolStr>,
}

/// Answer to `TraceQuery`, oldest first.
#[derive(Clone, Debug, Default)]
pub struct TracePage {
    /// The rows of the page; it ends early where they grow too large.
    pub rows: Vec<TraceRow>,
    /// All that match.
    pub total: usize,
}

/// The names of traces, to be listed.
#[derive(Clone, Debug, Default)]
pub struct NamesWork {
    /// Most rows.
    pub limit: usize,
    /// Rows to pass over.
    pub offset: usize,
    /// The last one that was passed over.
    pub(super) passed: Option<NameRow>,
}

impl NamesWork {
    /// Work for this page.
    #[must_use]
    pub fn new(limit: usize, offset: usize) -> NamesWork {
        NamesWork { limit, offset, passed: None }
    }
}

/// Answer to `NamesWork`, the name with the newest trace first.
#[derive(Clone, Debug, Default)]
pub struct NamesPage {
    /// The rows of the page.
    pub rows: Vec<NameRow>,
    /// All names.
    pub total: usize,
}

#[cfg(test)]
mod tests;
