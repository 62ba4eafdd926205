//! Derives from a state which messages a corrupt segment had, if its index is lost too.
//!
//! A checkpoint with tables has the spans of all partitions, and the number of messages in each segment. One without has
//! only each partition's first and next offset, so every retained offset that no segment supplies was in a corrupt one.

use std::collections::BTreeMap;

use crate::broker::state::State;
use crate::engine::machine::Machine as _;
use crate::format::index::SpanRow;
use crate::types::FileNumber;

/// For each of the ascending `segments`, the spans that its index must have, and its total of messages or else 0. The state
/// must have been recovered with indexes of what is readable in them.
#[must_use]
pub fn expected_messages(
    state: &State,
    segments: &[FileNumber],
) -> BTreeMap<FileNumber, (Vec<SpanRow>, u64)> {
    let total = |segment| state.store.sealed.get(segment).copied().unwrap_or(0);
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
    for (id, offset) in state.copies.keys() {
        if let Some(partition) = state.resident(*id)
            && partition.spans.holding(*offset).is_none_or(|span| state.is_dropped(span.segment()))
        {
            let times = (partition.last_created, partition.last_logged);
            add_gap(FileNumber(0), SpanRow::placeholder(*id, *offset..offset.next(), times));
        }
    }
    all
}
