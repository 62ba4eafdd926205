//! Records which segments hold the messages of one partition.
//!
//! A partition's spans are sorted by offset and do not overlap. An append extends the last span, or starts a new one in
//! a new segment. When compaction copies messages, the new span replaces the overlapping parts of the old ones, so
//! reads use the latest copy.

use smallvec::SmallVec;

use super::row_lists::{RowList, RowLists};
use super::runs::Run;
use crate::format::table::row::StoredSpan;
use crate::types::{FileNumber, LogTime, Offset, WallTime};

/// Consecutive messages of a partition in one segment. It is kept to 40 bytes, because every partition with messages
/// has at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The offset of the first message.
    pub base: Offset,
    /// The wall-clock time at which the first message was created. It can be earlier if the span was truncated.
    pub first_created: WallTime,
    /// The log time at which the last message was appended. It can be later if the span was truncated.
    pub last_logged: LogTime,
    count: u32,
    segment: u32,
    /// The stored size of the span's runs, or `UNKNOWN`.
    bytes: u32,
    /// The row numbers of the span's runs, which are valid while the segment's rows are resident.
    pub(super) rows: RowList,
}

/// The value of `Span::bytes` for an unknown size. Every segment is smaller than this.
const UNKNOWN: u32 = u32::MAX;

fn narrow(number: u64) -> u32 {
    u32::try_from(number)
        .unwrap_or_else(|_| unreachable!("segment numbers, and counts within a segment, are below 2^32"))
}

impl Span {
    /// Creates a span for the offsets `base..end`, whose rows are only in the index file.
    #[must_use]
    pub fn cold(segment: FileNumber, base: Offset, end: Offset, created: WallTime, logged: LogTime) -> Span {
        Span {
            base,
            first_created: created,
            last_logged: logged,
            count: narrow(end.0 - base.0),
            segment: narrow(segment.0),
            bytes: UNKNOWN,
            rows: RowList::NONE,
        }
    }

    /// The size of its runs in the segment, with their headers. It is unknown after some changes, until the
    /// broker's `Tally` has measured it.
    #[must_use]
    pub fn stored_bytes(&self) -> Option<u64> {
        (self.bytes != UNKNOWN).then_some(self.bytes.into())
    }

    pub(crate) fn with_bytes(self, bytes: Option<u64>) -> Span {
        Span { bytes: bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(UNKNOWN), ..self }
    }

    pub fn of_stored(span: &StoredSpan) -> Span {
        Span::cold(span.segment, span.base, span.end, span.first_created, span.last_logged)
            .with_bytes(span.bytes)
    }

    pub fn stored(&self) -> StoredSpan {
        let Span { base, first_created, last_logged, .. } = *self;
        StoredSpan {
            segment: self.segment(),
            base,
            end: self.end(),
            first_created,
            last_logged,
            bytes: self.stored_bytes(),
        }
    }

    /// Returns the offset after the last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Returns the segment that holds the messages.
    #[must_use]
    pub fn segment(&self) -> FileNumber {
        FileNumber(u64::from(self.segment))
    }

    /// Returns the number of messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        u64::from(self.count)
    }

    /// Returns the part of the span with the offsets `base..end`. It keeps the original `first_created`, which is safe:
    /// a time that is too early only makes a search by time examine the span's runs.
    fn part(&self, base: Offset, end: Offset) -> Span {
        Span { base, count: narrow(end.0 - base.0), bytes: UNKNOWN, ..self.clone() }
    }

    /// Appends a run if it continues this span in the same segment and the span has resident rows. Returns whether it
    /// did.
    #[inline]
    fn extend(&mut self, run: &Run, row: u32, lists: &mut RowLists) -> bool {
        if self.end() != run.base || self.segment() != run.place.segment || self.rows == RowList::NONE {
            return false;
        }
        lists.push(&mut self.rows, row);
        self.count = narrow(run.end().0 - self.base.0);
        self.last_logged = run.logged;
        self.bytes = self.bytes.saturating_add(narrow(run.stored_bytes()));
        true
    }

    /// Appends `next` if it continues this span in the same segment and neither has resident rows. Returns whether it
    /// did.
    fn join(&mut self, next: &Span) -> bool {
        let is_one = self.end() == next.base && self.segment == next.segment;
        if !is_one || self.rows != RowList::NONE || next.rows != RowList::NONE {
            return false;
        }
        self.count += next.count;
        self.bytes = self.bytes.saturating_add(next.bytes);
        self.last_logged = next.last_logged;
        true
    }
}

/// The number of messages that were replaced or removed, for each affected segment.
pub(crate) type Covered = SmallVec<[(FileNumber, u64); 1]>;

/// The spans of one partition, sorted by offset.
#[derive(Clone, Debug, Default)]
pub struct Spans(SmallVec<[Span; 1]>);

impl Spans {
    pub fn of_stored(spans: &[StoredSpan]) -> Spans {
        let mut all = SmallVec::with_capacity(spans.len());
        all.extend(spans.iter().map(Span::of_stored));
        Spans(all)
    }

    /// Merges adjacent spans of the same segment, as `forget_rows` does at eviction. All their segments must have index
    /// files, because the row numbers are discarded.
    pub fn join_moved(&mut self) {
        self.0.dedup_by(|next, before| {
            if before.segment == next.segment {
                (before.rows, next.rows) = (RowList::NONE, RowList::NONE);
            }
            before.join(next)
        });
    }

    /// Adds a run whose row number in its segment is `row`. Returns `None` if it extended the last span. Otherwise
    /// returns the messages whose earlier copies it replaces.
    pub(super) fn place(&mut self, run: &Run, row: u32, lists: &mut RowLists) -> Option<Covered> {
        if self.0.last_mut().is_some_and(|last| last.extend(run, row, lists)) {
            return None;
        }
        let rows = RowList::of(row);
        let cold = Span::cold(run.place.segment, run.base, run.end(), run.created, run.logged);
        let covered = self.attach(Span { rows, bytes: narrow(run.stored_bytes()), ..cold });
        // Merge a run that compaction has moved into the preceding span, or there would be one span per run. Do not
        // merge if the run replaced a copy in the same segment, because a truncated span still lists the rows that it
        // lost.
        let is_moved = !covered.is_empty() || self.end() > Some(run.end());
        if is_moved && covered.iter().all(|(segment, _)| *segment != run.place.segment) {
            let at = self.0.partition_point(|span| span.base < run.base);
            let before = at.checked_sub(1).and_then(|before| self.0.get_mut(before));
            if before.is_some_and(|before| before.extend(run, row, lists)) {
                self.0.remove(at);
            }
        }
        Some(covered)
    }

    /// Inserts a span, truncating or removing the spans that it overlaps. Returns the messages that it replaces.
    pub(super) fn attach(&mut self, span: Span) -> Covered {
        let mut covered = Covered::new();
        if self.0.len() == self.0.capacity() {
            // Spans are most of the memory of a large backlog, so doubling would waste too much.
            self.0.reserve_exact(self.0.len() / 4 + 3);
        }
        if self.end().is_none_or(|end| end <= span.base) {
            self.0.push(span);
            return covered;
        }
        let from = self.0.partition_point(|other| other.end() <= span.base);
        let mut to = from;
        let mut keep: SmallVec<[Span; 2]> = SmallVec::new();
        while let Some(other) = self.0.get(to).filter(|other| other.base < span.end()) {
            let (low, high) = (other.base.max(span.base), other.end().min(span.end()));
            covered.push((other.segment(), high.0 - low.0));
            if other.base < low {
                keep.push(other.part(other.base, low));
            }
            if high < other.end() {
                keep.push(other.part(high, other.end()));
            }
            to += 1;
        }
        let at = from + keep.iter().filter(|kept| kept.base < span.base).count();
        self.0.drain(from..to);
        self.0.insert_many(from, keep);
        self.0.insert(at, span);
        covered
    }

    /// Discards the row numbers of a segment whose rows are evicted, and merges its adjacent spans as the index file
    /// does. Otherwise runs that compaction moved separately would each need a lookup, because a lookup is made per
    /// span.
    pub(super) fn forget_rows(&mut self, segment: FileNumber) {
        for span in &mut self.0 {
            if span.segment() == segment {
                span.rows = RowList::NONE;
            }
        }
        self.0.dedup_by(|next, before| before.segment() == segment && before.join(next));
    }

    /// Iterates over the spans, starting with the one that contains `offset` or the first one after it.
    pub fn from(&self, offset: Offset) -> std::slice::Iter<'_, Span> {
        let first = self.0.partition_point(|span| span.end() <= offset);
        self.0.get(first..).unwrap_or_default().iter()
    }

    /// Returns the last span that begins before `time`, and the first offset of the next span. Returns `None` if there
    /// are no spans.
    pub(super) fn around(&self, time: WallTime) -> Option<(Option<&Span>, Option<Offset>)> {
        if self.0.is_empty() {
            return None;
        }
        let at = self.0.partition_point(|span| span.first_created < time);
        let before = at.checked_sub(1).and_then(|at| self.0.get(at));
        Some((before, self.0.get(at).map(|span| span.base)))
    }

    /// The span that holds an offset.
    #[must_use]
    pub fn holding(&self, offset: Offset) -> Option<&Span> {
        self.from(offset).next().filter(|span| span.base <= offset)
    }

    /// Sets or forgets the size of the span that holds an offset.
    pub fn set_bytes(&mut self, offset: Offset, bytes: Option<u64>) {
        let at = self.0.partition_point(|span| span.end() <= offset);
        if let Some(span) = self.0.get_mut(at).filter(|span| span.base <= offset) {
            *span = span.clone().with_bytes(bytes);
        }
    }

    /// Returns how many of the offsets `base..end` are stored in this segment.
    #[must_use]
    pub fn overlap(&self, segment: FileNumber, base: Offset, end: Offset) -> u64 {
        self.from(base)
            .take_while(|span| span.base < end)
            .filter(|span| span.segment() == segment)
            .map(|span| span.end().min(end).0.saturating_sub(span.base.max(base).0))
            .sum()
    }

    /// Removes the offsets below `new`, the partition's new first offset. `old` is the previous first offset. Returns
    /// how many messages each segment has lost.
    pub fn trim(&mut self, old: Offset, new: Offset) -> Covered {
        let mut died = Covered::new();
        let mut gone = 0;
        for span in &self.0 {
            if span.base >= new {
                break;
            }
            let (low, high) = (span.base.max(old), span.end().min(new));
            if low < high {
                died.push((span.segment(), high.0 - low.0));
            }
            gone += usize::from(span.end() <= new);
        }
        self.0.drain(..gone);
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to_fit();
        }
        // Truncate the first span too. Otherwise its removed part would survive when compaction replaces the retained
        // part.
        if let Some(first) = self.0.first_mut().filter(|first| first.base < new) {
            *first = first.part(new, first.end());
        }
        died
    }

    /// Returns the heap memory of the list. A single span is stored inline and takes none.
    pub fn heap_bytes(&self) -> usize {
        if self.0.spilled() { self.0.capacity() * size_of::<Span>() } else { 0 }
    }

    /// Iterates over all spans in offset order.
    pub fn iter(&self) -> std::slice::Iter<'_, Span> {
        self.0.iter()
    }

    /// Returns the offset after the last span.
    #[must_use]
    pub fn end(&self) -> Option<Offset> {
        self.0.last().map(|span| span.end())
    }

    /// Returns the offset at which the first gap begins, if the spans do not cover `start..end` without one.
    #[must_use]
    pub fn gap(&self, start: Offset, end: Offset) -> Option<Offset> {
        let mut expected = start;
        for span in &self.0 {
            if span.base > expected {
                return Some(expected);
            }
            expected = expected.max(span.end());
        }
        (expected < end).then_some(expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::run::Packing;
    use crate::index::runs::Place;

    fn span(segment: u64, base: u64, end: u64) -> Span {
        Span::cold(FileNumber(segment), Offset(base), Offset(end), WallTime(0), LogTime(0))
    }

    #[test]
    fn a_span_takes_40_bytes() {
        assert_eq!(size_of::<Span>(), 40);
    }

    #[test]
    fn messages_that_were_moved_one_by_one_are_one_span_in_the_end() {
        let mut spans = Spans::default();
        spans.attach(span(1, 0, 5));
        for offset in 1..4 {
            spans.attach(span(2, offset, offset + 1));
        }
        spans.forget_rows(FileNumber(2));
        let left: Vec<_> = spans.iter().map(|span| (span.segment().0, span.base.0, span.end().0)).collect();
        assert_eq!(left, [(1, 0, 1), (2, 1, 4), (1, 4, 5)]);
    }

    /// Moves single messages to segment 3, and returns the first offset and the rows of each span there.
    fn moved(spans: &mut Spans, offsets: impl IntoIterator<Item = u64>) -> Vec<(u64, Vec<u32>)> {
        let mut lists = RowLists::default();
        for (row, offset) in (0..).zip(offsets) {
            let place = Place { segment: FileNumber(3), position: row.into() };
            let (base, created, logged) = (Offset(offset), WallTime(0), LogTime(0));
            let run = Run { base, count: 1, bytes: 10, packing: Packing::NONE, created, logged, place };
            spans.place(&run, row, &mut lists);
        }
        spans.iter().filter_map(|span| Some((span.base.0, lists.get(&span.rows)?.to_vec()))).collect()
    }

    #[test]
    fn consecutive_moved_runs_share_a_span_at_once() {
        // In the last case, a start replays the move after the old segment was removed.
        for old in
            [vec![span(1, 0, 1000)], vec![span(1, 0, 400), span(2, 400, 2000)], vec![span(2, 1000, 2000)]]
        {
            let mut spans = Spans(old.into());
            assert_eq!(moved(&mut spans, 0..1000), [(0, (0..1000).collect())]);
            assert_eq!(spans.holding(Offset(999)).map(Span::messages), Some(1000));
        }
    }

    #[test]
    fn a_second_copy_or_a_gap_starts_another_span() {
        let mut spans = Spans(vec![span(1, 0, 9)].into());
        assert_eq!(moved(&mut spans, [0, 1, 1, 2, 4]), [(0, vec![0, 1]), (1, vec![2, 3]), (4, vec![4])]);
    }

    /// Retention took the front of a span, and a rewrite moves what is left of it: nothing may name the old segment.
    #[test]
    fn nothing_is_left_of_a_span_whose_kept_part_moved() {
        let mut spans = Spans::default();
        spans.attach(span(2, 4, 13));
        let died = spans.trim(Offset(0), Offset(10));
        assert_eq!(died.as_slice(), [(FileNumber(2), 6)]);
        let covered = spans.attach(span(3, 10, 13));
        assert_eq!(covered.as_slice(), [(FileNumber(2), 3)]);
        let left: Vec<_> = spans.iter().map(|span| (span.segment().0, span.base.0, span.end().0)).collect();
        assert_eq!(left, [(3, 10, 13)]);
        assert_eq!(spans.gap(Offset(10), Offset(13)), None);
    }
}
