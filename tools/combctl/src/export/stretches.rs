//! Resolves a selection to offsets and segments, one partition at a time.

use std::collections::HashMap;
use std::ops;
use std::rc::Rc;
use std::sync::Arc;

use comb_broker::state::{State, has_reused_name, load_named};
use comb_storage::cursor::read_body;
use comb_storage::format::run::{RunForm, Runs};
use comb_storage::types::{FileNumber, Offset, PartitionId, Seq, WallTime};

use super::Selection;
use crate::arguments::range::Range;
use crate::directory::Directory;
use crate::directory::groups::each_group;
use crate::directory::messages::Messages;
use crate::directory::partitions::PartitionWalk;
use crate::failure::{Failure, bail, failure};

/// The selected offsets of one partition.
#[derive(Default)]
pub(super) struct Stretch {
    pub(super) partition: PartitionId,
    pub(super) name: String,
    pub(super) last_pushed: WallTime,
    /// The partition's first retained offset.
    pub(super) start: Offset,
    pub(super) first: Offset,
    pub(super) end: Offset,
}

/// Consecutive offsets of a stretch in one segment.
pub(super) struct Part {
    pub(super) stretch: Arc<Stretch>,
    pub(super) segment: FileNumber,
    pub(super) offsets: ops::Range<Offset>,
    /// The mean stored size of its messages.
    pub(super) message_bytes: u64,
}

/// The stretches that remain, in the order in which their partitions were created.
#[derive(Clone)]
pub(super) struct Stretches<'a> {
    selection: &'a Selection,
    committed: Option<Rc<HashMap<PartitionId, Range>>>,
    after: Option<(PartitionId, Offset)>,
    walk: PartitionWalk,
    /// The numbers of visited and of all partitions.
    pub(super) progress: (u64, u64),
}

impl<'a> Stretches<'a> {
    /// Only `--seq` reads segments for this.
    pub(super) fn new(directory: &mut Directory, selection: &'a Selection) -> Result<Self, Failure> {
        let committed = selection.seq.map(|seqs| committed(directory, seqs)).transpose()?.map(Rc::new);
        let state = &mut directory.state;
        let queue = state.queue_named(&selection.queue).map(|queue| queue.id);
        let queue = queue.ok_or_else(|| failure!("there is no queue {:?}", selection.queue))?;
        let mut named = |name: &str| {
            let known = load_named(state, &selection.queue, name)?;
            known.ok_or_else(|| failure!("the queue has no partition {name:?}"))
        };
        let only = selection.partition.as_deref().map(&mut named).transpose()?;
        let after =
            selection.after.as_ref().map(|after| named(&after.partition).map(|id| (id, after.offset)));
        let after = after.transpose()?;
        if let Some((place, (id, _))) = selection.after.as_ref().zip(after)
            && place.seen.zip(state.partitions().get(&id)).is_some_and(|(seen, it)| it.created > seen)
        {
            return Err(place.lost());
        }
        if let Some((place, (id, _))) = selection.after.as_ref().zip(after)
            && selection.is_unchecked()
            && only != Some(id)
            && has_reused_name(state, id)
            && PartitionWalk::new(queue).remaining(state).next() != Some(id)
        {
            bail!(
                "partition {:?} was removed and created again, so --after {place} could skip messages; start again without it, \
                 or use the value that the interrupted command printed",
                place.partition
            );
        }
        let first = only.max(after.map(|(id, _)| id)).unwrap_or_default();
        let walk = PartitionWalk::between(queue, first, only.unwrap_or(PartitionId(u64::MAX)));
        let total = walk.remaining(state).count() as u64;
        Ok(Stretches { selection, committed, after, walk, progress: (0, total) })
    }

    /// Counts the selected messages up to the resume position, without reading them.
    pub(super) fn preceding(&self, messages: &mut Messages, state: &mut State) -> Result<u64, Failure> {
        let Some((last, offset)) = self.after else { return Ok(0) };
        // The selection of one partition passes over no other.
        let first = if self.selection.partition.is_some() { last } else { PartitionId(0) };
        let mut earlier = Stretches { after: None, walk: self.walk.with_range(first, last), ..self.clone() };
        let mut count = 0;
        while let Some(parts) = earlier.next(messages, state)? {
            for Part { stretch, offsets, .. } in parts {
                let limit = if stretch.partition == last { offset.0.saturating_add(1) } else { u64::MAX };
                count += offsets.end.0.min(limit).saturating_sub(offsets.start.0);
            }
        }
        Ok(count)
    }

    /// Counts those of them that are newer than all that earlier runs have copied.
    pub(super) fn late(&self, messages: &mut Messages, state: &mut State) -> Result<u64, Failure> {
        let Some(since) = self.selection.late_since() else { return Ok(0) };
        let selection = &Selection { since: Some(since), ..self.selection.clone() };
        Stretches { selection, ..self.clone() }.preceding(messages, state)
    }

    /// The parts of the next partition in offset order. There may be none.
    pub(super) fn next(
        &mut self,
        messages: &mut Messages,
        state: &mut State,
    ) -> Result<Option<Vec<Part>>, Failure> {
        let Some(id) = self.walk.next(state)? else { return Ok(None) };
        self.progress.0 += 1;
        let Some(partition) = state.partitions().get(&id) else { return Ok(Some(Vec::new())) };
        let Range { mut first, mut last } = self.selection.offsets;
        if let Some((_, offset)) = self.after.filter(|(reached, _)| *reached == id) {
            first = first.max(offset.0.saturating_add(1));
        }
        if let Some(committed) = &self.committed {
            let Some(only) = committed.get(&id) else { return Ok(Some(Vec::new())) };
            (first, last) = (first.max(only.first), last.min(only.last));
        }
        let mut first = partition.start.max(Offset(first));
        let mut end = partition.next.min(Offset(last.saturating_add(1)));
        if let Some(since) = self.selection.since.filter(|_| first < end) {
            first = first.max(messages.first_since(state, partition, since)?.start);
        }
        if let Some(before) = self.selection.before.filter(|_| first < end) {
            end = end.min(messages.first_since(state, partition, before)?.end);
        }
        let (name, start) = (partition.name.to_string(), partition.start);
        let last_pushed = partition.last_created.max(partition.created);
        let stretch = Arc::new(Stretch { partition: id, name, last_pushed, start, first, end });
        let parts = partition.spans.iter().map(|span| Part {
            stretch: Arc::clone(&stretch),
            segment: span.segment(),
            offsets: span.base.max(first)..span.end().min(end),
            message_bytes: span.stored_bytes().map_or_else(
                || state.index().mean_bytes(span.segment()),
                |bytes| bytes / span.messages().max(1),
            ),
        });
        Ok(Some(parts.filter(|part| !part.offsets.is_empty()).collect()))
    }
}

/// Which offsets of which partitions these group commits stored. Those of one partition have no gap.
fn committed(directory: &Directory, seqs: Range) -> Result<HashMap<PartitionId, Range>, Failure> {
    let (after, first) = directory.checkpoints.first().copied().unwrap_or((Seq(0), FileNumber(1)));
    if seqs.first.max(1) <= after.0 {
        let (wanted, oldest) = (seqs.first.max(1), after.next());
        bail!("seq {wanted} is no longer in the files: they reach back to seq {oldest}");
    }
    let mut messages = directory.messages();
    let mut committed: HashMap<PartitionId, Range> = HashMap::new();
    each_group(directory, (first, after), |path, found| {
        let seq = found.header.seq;
        if !seqs.contains(seq.0) {
            return Ok(());
        }
        let (reference, _) =
            read_body(&found.body).map_err(|error| Failure::file(path, found.position, error))?;
        let Some(reference) = reference else { return Ok(()) };
        let path = messages.path(reference.segment);
        let frame = messages.frame_of(seq, &reference)?;
        let frame =
            frame.ok_or_else(|| Failure::file(&path, 0, "it was removed while it was read; try again"))?;
        for run in Runs::new(&frame.body) {
            let run = run.map_err(|error| Failure::file(&path, frame.position, error))?.header;
            if run.form != RunForm::Pushed {
                continue; // it was moved here, and belongs to an earlier group
            }
            let (first, last) = (run.base.0, run.end().0 - 1);
            let known = committed.entry(run.partition).or_insert(Range { first, last });
            *known = Range { first: known.first.min(first), last: known.last.max(last) };
        }
        Ok(())
    })?;
    Ok(committed)
}
