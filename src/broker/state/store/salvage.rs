//! Recovers what corruption has removed from a paged state: rows of tables, and the list of a segment's messages.
//!
//! If rows of a table are lost, each such partition keeps its id, queue and messages, and gets a new name and no
//! cursors. A first pass over the log finds its offsets.
//!
//! If a corrupt segment has lost its index too, the state shows which messages it had. A checkpoint with tables has
//! the spans of all partitions, and the number of messages in each segment. One without has only each partition's
//! first and next offset, so every retained offset that no segment supplies was in a corrupt one.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use comb_storage::engine::recovery::{Progress, Recovered, RecoveryError, recover_within};
use comb_storage::engine::{
    EngineSettings, Impossible, Layout, Machine, Remnant, Remnants, SnapshotCursor, View, ViewFile, read_only,
};
use comb_storage::format::FORMAT_VERSION;
use comb_storage::format::delta::Delta;
use comb_storage::format::index::{IndexInfo, SpanRow};
use comb_storage::format::run::{RunForm, RunHeader};
use comb_storage::index::Place;
use comb_storage::types::{FileNumber, IdHash, LogId, MessageId, Offset, PartitionId, WallTime};

use crate::state::State;

/// Like `recover`, and replaces the partitions whose rows are lost. It is inline, so that only the tools compile it.
///
/// # Errors
/// Something else is damaged.
#[inline]
pub fn recover_salvaging(
    view: &View,
    layout: &Layout,
    settings: &EngineSettings,
    log: LogId,
    progress: Progress<'_>,
) -> Result<Recovered<State, ViewFile>, RecoveryError> {
    let survey: Survey = read_only(view, layout, settings, &mut Remnants::default())?;
    let mut remnants: Remnants =
        Arc::new(survey.lost.iter().map(|(id, clues)| (*id, survey.remnant(clues))).collect());
    recover_within(view, layout, settings, log, progress, &mut remnants, (FORMAT_VERSION, Default::default()))
}

/// What the log says about one lost partition.
#[derive(Default)]
struct Clues {
    /// The highest offset and times that were seen.
    highest: Remnant,
    /// The offset of the first push after the checkpoint.
    first_push: Option<Offset>,
    messages: Vec<(FileNumber, Range<Offset>)>,
    is_deleted: bool,
}

#[derive(Default)]
struct Survey {
    lost: BTreeMap<PartitionId, Clues>,
    dropped: Vec<RangeInclusive<FileNumber>>,
}

impl Survey {
    fn reach(&mut self, id: PartitionId, offset: Offset) -> Option<&mut Clues> {
        let clues = self.lost.get_mut(&id)?;
        clues.highest.next = clues.highest.next.max(offset);
        Some(clues)
    }

    /// The partition at the checkpoint, with all consecutive messages that are still stored.
    fn remnant(&self, clues: &Clues) -> Remnant {
        let next = clues.first_push.unwrap_or(clues.highest.next);
        let mut kept: Vec<_> = clues
            .messages
            .iter()
            .filter(|(segment, _)| !clues.is_deleted && !self.is_dropped(*segment))
            .collect();
        kept.sort_by_key(|(_, offsets)| offsets.end);
        let start =
            kept.iter().rfold(
                next,
                |start, (_, offsets)| if offsets.end >= start { start.min(offsets.start) } else { start },
            );
        Remnant { start, next, ..clues.highest }
    }
}

impl Machine for Survey {
    fn apply(&mut self, delta: &Delta<'_>) -> Result<(), Impossible> {
        match delta {
            Delta::Partition(def)
                if def.created == WallTime(0) && def.name == Remnant::name(def.partition) =>
            {
                self.lost.insert(def.partition, Clues::default());
            }
            Delta::Cursor(cursor) => {
                self.reach(cursor.partition, cursor.state.next);
            }
            Delta::PartitionStart { partition, start } => {
                self.reach(*partition, *start);
            }
            Delta::PartitionDeleted(id) => {
                self.lost.entry(*id).and_modify(|clues| clues.is_deleted = true);
            }
            Delta::SegmentsDropped { first, last } => self.dropped.push(*first..=*last),
            _ => {}
        }
        Ok(())
    }

    fn apply_run(
        &mut self,
        run: &RunHeader,
        _: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible> {
        if let Some(clues) = self.reach(run.partition, run.end()) {
            // The earlier pushes of a stored partition are all in index files.
            clues.first_push = clues.first_push.or((run.form == RunForm::Pushed).then_some(run.base));
            clues.messages.extend((run.form == RunForm::Moved).then(|| (place.segment, run.base..run.end())));
        }
        Ok(())
    }

    fn attach_span(&mut self, segment: FileNumber, span: &SpanRow, _: &dyn Fn(Offset) -> Option<u64>) {
        if let Some(Clues { highest, messages, .. }) = self.reach(span.partition, span.end) {
            highest.last_created = highest.last_created.max(span.first_created);
            highest.last_logged = highest.last_logged.max(span.last_logged);
            messages.extend((!span.bare).then_some((segment, span.base..span.end)));
        }
    }

    fn attach_segment(&mut self, _: &IndexInfo) {}

    fn set_catching_up(&mut self, _: bool) {}

    fn is_dropped(&self, segment: FileNumber) -> bool {
        self.dropped.iter().any(|range| range.contains(&segment))
    }

    fn verify(&self) -> Result<(), Impossible> {
        Ok(())
    }

    fn forget_notes(&mut self) {}

    fn snapshot_slice(&self, _: &mut SnapshotCursor, _: usize, _: &mut dyn FnMut(&Delta<'_>)) -> bool {
        true
    }
}

/// For each of the ascending `segments`, the spans that its index must have, and its total of messages or else 0. The state
/// must have been recovered with indexes of what is readable in them.
#[must_use]
pub fn expected_messages(
    state: &State,
    segments: &[FileNumber],
) -> BTreeMap<FileNumber, (Vec<SpanRow>, u64)> {
    let total = |segment: &FileNumber| {
        let indexed = state.index.segment(*segment).map_or(0, |it| it.messages());
        state.store.sealed.get(segment).copied().unwrap_or(indexed)
    };
    let mut all: BTreeMap<_, _> = segments.iter().map(|it| (*it, (Vec::new(), total(it)))).collect();
    for (id, span) in state.all_spans() {
        if let Some((spans, _)) = all.get_mut(&span.segment) {
            spans.push(SpanRow::placeholder(id, span.base..span.end, (span.first_created, span.last_logged)));
        }
    }
    // With several corrupt segments this is a guess, which does not change what is lost.
    let mut add_gap = |after: FileNumber, gap: SpanRow| {
        let segment = segments.iter().find(|segment| **segment >= after).or(segments.last());
        if let Some((spans, _)) = segment.and_then(|it| all.get_mut(it)).filter(|_| gap.base < gap.end) {
            spans.push(gap);
        }
    };
    for partition in state.residents().filter(|it| it.dead_letters_of().is_none()) {
        let (mut next, mut after) = (partition.start, FileNumber(0));
        // Compaction has moved the messages of a dropped segment.
        for span in partition.spans.iter().filter(|span| !state.is_dropped(span.segment())) {
            let times = (span.first_created, span.last_logged);
            add_gap(after, SpanRow::placeholder(partition.id, next..span.base, times));
            (next, after) = (span.end(), span.segment());
        }
        let times = (partition.last_created, partition.last_logged);
        add_gap(after, SpanRow::placeholder(partition.id, next..partition.next, times));
    }
    // Of an internal partition, only the copies of existing dead letters are retained.
    let stored = state.residents().filter(|it| it.dead_letters_of().is_some()).flat_map(|it| {
        let copies = state.stored_copies(it.id).into_iter();
        copies.flat_map(|copies| copies.offsets_in(&(Offset(0)..it.next))).map(|offset| (it.id, offset))
    });
    for (id, offset) in state.dead_letters.copies().chain(stored) {
        if let Some(partition) = state.resident(id)
            && partition.spans.holding(offset).is_none_or(|span| state.is_dropped(span.segment()))
        {
            let times = (partition.last_created, partition.last_logged);
            add_gap(FileNumber(0), SpanRow::placeholder(id, offset..offset.next(), times));
        }
    }
    all
}
