//! Locates and reads stored messages.

use bytes::Bytes;

use super::Staging;
use crate::broker::protocol::pop::{Piece, Source};
use crate::broker::protocol::step::Wait;
use crate::broker::state::Partition;
use crate::format::entry::{self, Entry};
use crate::format::run::RUN_HEADER_BYTES;
use crate::index::runs::Run;
use crate::index::{Lookup, RUNS_PER_LOOKUP};
use crate::types::{IdHash, MessageId, Offset, PartitionId, WallTime};

/// A message on its way to the dead letters, or to the lane.
#[derive(Debug)]
pub(in crate::broker) struct Copy {
    pub(in crate::broker) entry: Bytes,
    pub(in crate::broker) id: MessageId,
    pub(in crate::broker) hash: IdHash,
    pub(in crate::broker) created: WallTime,
}

impl Copy {
    /// Bytes of its run.
    pub(in crate::broker) fn run_bytes(&self) -> u64 {
        (RUN_HEADER_BYTES + self.entry.len()) as u64
    }
}

/// What came of the search for a message's bytes.
pub(in crate::broker) enum Fetched {
    Copy(Copy),
    Load(Wait),
    Expired,
    Unreadable(String),
}

impl Staging<'_> {
    /// The stored bytes of one message.
    pub(in crate::broker) fn fetch(&self, partition: &Partition, offset: Offset) -> Fetched {
        if offset < partition.start {
            return Fetched::Expired;
        }
        let run = match self.state.runs(partition, offset).next() {
            Some(Ok(run)) if run.base <= offset => run,
            Some(Err(lookup)) => return Fetched::Load(Wait::Index(vec![lookup])),
            _ => return Fetched::Unreadable("it is not in the index".to_owned()),
        };
        let first = if run.packing.is_packed() { offset } else { run.base };
        let entries = match self.entries(partition.id, &run, offset) {
            Ok(Ok(entries)) => entries,
            Ok(Err(cause)) => return Fetched::Unreadable(cause),
            Err(block) => return Fetched::Load(block),
        };
        let mut start = 0;
        for _ in first.0..offset.0 {
            match entry::skip(entries.get(start..).unwrap_or_default()) {
                Ok(bytes) => start += bytes,
                Err(error) => return Fetched::Unreadable(error.to_string()),
            }
        }
        match Entry::decode_at(entries.get(start..).unwrap_or_default(), partition.id, offset) {
            Err(error) => Fetched::Unreadable(error.to_string()),
            Ok((entry, bytes)) => {
                let mut copy = Vec::with_capacity(bytes);
                entry.encode(&mut copy); // what is stored is bound to its place
                Fetched::Copy(Copy {
                    id: entry.id,
                    hash: entry.hash,
                    created: run.created,
                    entry: copy.into(),
                })
            }
        }
    }

    /// The entries of a run, or why they cannot be read. A compressed run yields only the entry at `offset`, and always needs
    /// a load, because the storage thread does not decompress.
    pub(in crate::broker) fn entries(
        &self,
        partition: PartitionId,
        run: &Run,
        offset: Offset,
    ) -> Result<Result<Bytes, String>, Wait> {
        if !run.packing.is_packed()
            && let Source::Memory(entries) = self.journal.source(partition, run)
        {
            return Ok(Ok(entries));
        }
        let first = if run.packing.is_packed() { offset } else { run.base };
        self.loaded.get(&(partition, first)).cloned().ok_or(Wait::Load { partition, offset })
    }

    /// The run that holds a message, for whoever goes on with older ones: a look-up begins below it.
    pub(in crate::broker) fn run_before(
        &self,
        partition: &Partition,
        offset: Offset,
    ) -> Result<Option<Run>, Lookup> {
        match self.state.runs(partition, offset).next().transpose() {
            Ok(run) => Ok(run.filter(|run| run.base <= offset)),
            Err(Lookup::Runs { segment, partition: id, from }) => {
                let begin = partition.spans.holding(from).map_or(from, |span| span.base);
                let below = begin.max(Offset((from.0 + 1).saturating_sub(RUNS_PER_LOOKUP.into())));
                // If that was answered already and did not reach so far, it is asked exactly.
                let is_known = self.state.index.cold.get(segment, id, below).is_some();
                Err(Lookup::Runs { segment, partition: id, from: if is_known { from } else { below } })
            }
            Err(lookup) => Err(lookup),
        }
    }

    /// Some messages of a run, and where their bytes are.
    pub(in crate::broker) fn piece(
        &self,
        partition: PartitionId,
        run: &Run,
        first: Offset,
        last: Offset,
    ) -> Piece {
        Piece {
            run: run.header(partition),
            source: self.journal.source(partition, run),
            first,
            last,
            inflated: self.inflated.place(partition, run, first, last),
        }
    }
}
