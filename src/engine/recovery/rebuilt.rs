//! Compares rebuilt indexes with the spans of a checkpoint.
//!
//! A start normally takes the spans from the index files, and notices a gap in a partition. A checkpoint with partition
//! tables supplies the spans itself, and only records how many messages each segment has. An outdated copy of a segment
//! can have as many, from writes that were later discarded. Its rebuilt index is therefore checked span by span.

use super::{Recovery, RecoveryError};
use crate::engine::machine::{Impossible, Machine};
use crate::format::table::row::StoredSpan;
use crate::io::{Fs, OpenMode};
use crate::log::sealed::{IndexError, Sealed};
use crate::sorted::SortedMap;
use crate::types::{Offset, PartitionId};

/// The maximum number of index files that the check keeps open.
const OPEN_MAX: usize = 16;

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    pub(super) fn check_rebuilt(&mut self) -> Result<(), RecoveryError> {
        if !self.has_spans || self.rebuilt.is_empty() {
            return Ok(());
        }
        let mut open = SortedMap::new();
        let mut first_missing = |partition: PartitionId,
                                 span: &StoredSpan|
         -> Result<Option<Offset>, IndexError> {
            if self.rebuilt.binary_search(&span.segment).is_err() || self.machine.is_dropped(span.segment) {
                return Ok(None);
            }
            if open.len() == OPEN_MAX {
                open.pop_first();
            }
            let index = match open.get_mut(&span.segment) {
                Some(known) => known,
                None => {
                    let file = self.fs.open(&self.layout.index(span.segment), OpenMode::Cached)?;
                    open.entry(span.segment).or_insert(Sealed::open(
                        file,
                        self.superblock.0.log,
                        span.segment,
                    )?)
                }
            };
            let mut next = span.base;
            while next < span.end
                && let Some(row) = index.span(partition, next)?
            {
                next = row.end;
            }
            Ok((next < span.end).then_some(next))
        };
        let found = self.checks.guard.spans(&self.machine).find_map(|(partition, span)| {
            Some((partition, span.segment, first_missing(partition, &span).transpose()?))
        });
        let Some((partition, segment, missing)) = found else { return Ok(()) };
        let offset = missing.map_err(|error| RecoveryError::index(self.layout.index(segment), error))?;
        Err(self.incomplete(Impossible(format!(
            "message {offset} of partition {partition} is missing: segment {segment} was truncated or replaced by an older copy"
        ))))
    }
}
