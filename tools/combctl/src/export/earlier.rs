//! Finds the exported messages that reuse the transaction id of an earlier message of their partition; see `repeats`.
//!
//! Messages before the selection count, because an earlier replay may have stored them in the same target. Their ids
//! are looked up in the indexes, unless they are so few that reading them is cheaper.

use std::collections::HashMap;

use comb_broker::state::{State, load_partitions};
use comb_storage::format::entry::Entry;
use comb_storage::format::index::{Filter, id_key};
use comb_storage::index::{Found, IdHit, Lookup};
use comb_storage::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId};

use super::stretches::Stretch;
use crate::directory::messages::{Messages, is_loss};
use crate::failure::Failure;

/// Reading a message costs about as much as this many probes of a Bloom filter.
const PROBES_PER_READ: u64 = 32;

/// The identity of a message.
#[derive(Clone, Copy)]
pub(super) struct Ids {
    hash: IdHash,
    id: MessageId,
}

impl Ids {
    pub(super) fn of(entry: &Entry<'_>) -> Ids {
        Ids { hash: entry.hash, id: entry.id }
    }
}

fn fold(number: u128) -> u64 {
    ((number >> 64) as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ number as u64
}

#[derive(Default)]
pub(super) struct EarlierIds {
    /// `None` if the index file is unreadable.
    filters: HashMap<FileNumber, Option<Filter>>,
    /// The current partition, and its offsets before the selection that are looked up.
    partition: Option<PartitionId>,
    before: std::ops::Range<Offset>,
    /// The segments with those offsets, except the ones whose rows are in memory.
    segments: Vec<FileNumber>,
    /// The first message with each transaction id, as hashes. A collision reports a false repeat, which is harmless.
    first: HashMap<u64, u64>,
}

impl EarlierIds {
    /// Call it for the messages of each stretch in order.
    pub(super) fn is_repeat(
        &mut self,
        messages: &mut Messages,
        state: &mut State,
        stretch: &Stretch,
        ids: Ids,
    ) -> Result<bool, Failure> {
        if self.partition.replace(stretch.partition) != Some(stretch.partition) {
            self.begin(messages, state, stretch)?;
        }
        if !self.before.is_empty() && !self.first.contains_key(&fold(ids.hash.0)) {
            let Ok(first) = self.look_up(messages, state, stretch.partition, ids.hash) else {
                // Without the index, the messages themselves tell.
                self.read(messages, state, stretch.partition)?;
                return Ok(self.note(ids));
            };
            if let Some(id) = first {
                self.note(Ids { id, ..ids });
            }
        }
        Ok(self.note(ids))
    }

    fn note(&mut self, Ids { hash, id }: Ids) -> bool {
        *self.first.entry(fold(hash.0)).or_insert(fold(id.0)) != fold(id.0)
    }

    fn begin(
        &mut self,
        messages: &mut Messages,
        state: &mut State,
        stretch: &Stretch,
    ) -> Result<(), Failure> {
        (self.first, self.before) = (HashMap::new(), stretch.start..stretch.first);
        if self.before.is_empty() {
            return Ok(());
        }
        // The search for runs is ahead, and may have released the partition.
        load_partitions(state, &[stretch.partition])?;
        let Some(partition) = state.partitions().get(&stretch.partition) else { return Ok(()) };
        let spans = partition.spans.iter().take_while(|span| span.base < stretch.first);
        self.segments = spans
            .map(|span| span.segment())
            .filter(|segment| state.index().rows(*segment).is_none())
            .collect();
        self.segments.dedup();
        let probes = (stretch.end.0 - stretch.first.0).saturating_mul(self.segments.len() as u64);
        if probes / PROBES_PER_READ > stretch.first.0 - stretch.start.0 {
            self.read(messages, state, stretch.partition)?;
        }
        Ok(())
    }

    /// The first message before the selection with this transaction id.
    fn look_up(
        &mut self,
        messages: &mut Messages,
        state: &State,
        partition: PartitionId,
        hash: IdHash,
    ) -> Result<Option<MessageId>, Failure> {
        let mut hits: Vec<IdHit> = state.index().find_resident(partition, hash, LogTime(0)).collect();
        let key = id_key(partition, hash);
        for &segment in &self.segments {
            let filter = self.filters.entry(segment).or_insert_with(|| messages.id_filter(segment));
            if filter.as_ref().is_none_or(|filter| filter.may_hold(key))
                && let Found::Ids(ids) = messages.look(Lookup::Find { segment, partition, hash })?
            {
                hits.extend(ids);
            }
        }
        Ok(hits
            .iter()
            .filter(|hit| self.before.contains(&hit.offset))
            .min_by_key(|hit| hit.offset)
            .map(|hit| hit.id))
    }

    fn read(
        &mut self,
        messages: &mut Messages,
        state: &mut State,
        partition: PartitionId,
    ) -> Result<(), Failure> {
        load_partitions(state, &[partition])?;
        let mut offsets = std::mem::replace(&mut self.before, Offset(0)..Offset(0));
        while !offsets.is_empty() {
            let Ok(run) = messages.run(state, partition, offsets.start) else {
                crate::directory::remote::check_reachable()?;
                let span = state.partitions().get(&partition).and_then(|it| it.spans.holding(offsets.start));
                offsets.start = span.map_or(offsets.end, |span| span.end());
                continue;
            };
            let Some(run) = run.filter(|run| run.base < offsets.end) else { break };
            let range = (offsets.start.max(run.base), Offset(run.end().min(offsets.end).0 - 1));
            match messages.read(partition, &run, range, |_, entry| _ = self.note(Ids::of(entry))) {
                Err(Failure::Io(error)) if !is_loss(&error) => return Err(error.into()),
                // Corruption outside the selection is not an error of this export.
                _ => offsets.start = run.end(),
            }
        }
        Ok(())
    }
}
