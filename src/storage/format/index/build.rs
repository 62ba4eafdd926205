//! Builds the index file of a segment. All rows are collected in memory, and the file is then written page by page.

use std::collections::BTreeMap;

use super::{
    FILTER_BLOCK_BYTES, Filter, IdRow, IndexInfo, PAGE_ROW_BYTES, Row, RunRow, Section, SlotRow, SpanRow,
    id_key, place_of, print_of, span_key, store_page_hash,
};
use crate::format::BLOCK_BYTES;
use crate::format::run::Packing;
use crate::types::{FileNumber, IdHash, LogId, LogTime, MessageId, Offset, PartitionId};

/// Collects the runs of a segment in commit order, and encodes their index file.
#[derive(Debug)]
pub struct Builder {
    log: LogId,
    segment: FileNumber,
    runs: Vec<RunRow>,
    ids: Vec<IdRow>,
}

impl Builder {
    /// Starts an empty index for a segment.
    #[must_use]
    pub fn new(log: LogId, segment: FileNumber) -> Builder {
        Builder { log, segment, runs: Vec::new(), ids: Vec::new() }
    }

    /// Reserves memory for this many runs and messages.
    pub(crate) fn reserve(&mut self, runs: usize, messages: usize) {
        self.runs.reserve_exact(runs);
        self.ids.reserve_exact(messages);
    }

    /// Adds the next run of the segment with the ids of its messages. The builder overwrites `run.first_id`.
    pub fn push_run(&mut self, run: RunRow, ids: &[(IdHash, MessageId)]) {
        let row = number(self.runs.len());
        self.runs.push(RunRow { first_id: number(self.ids.len()), ..run });
        self.ids.extend(ids.iter().map(|(hash, id)| IdRow { hash: *hash, id: *id, run: row }));
    }

    /// Adds a placeholder run for each message of these spans that is in none of the added runs, so that its partition
    /// has no gap. A placeholder points at the segment's first frame header instead of a run, so reading it reports
    /// corruption.
    pub(crate) fn fill_gaps(&mut self, spans: &[SpanRow]) {
        let known = self.runs.iter().filter(|run| !run.bare);
        let known: BTreeMap<_, _> = known
            .map(|run| ((run.partition, run.base), (Offset(run.base.0 + u64::from(run.count)), run.created)))
            .collect();
        for span in spans.iter().filter(|span| !span.bare) {
            let mut run = RunRow {
                partition: span.partition,
                base: span.base,
                count: 1,
                bytes: 1,
                created: span.first_created,
                logged: span.last_logged,
                position: BLOCK_BYTES as u32,
                first_id: 0,
                bare: false,
                packing: Packing::from_kib(0),
            };
            while run.base < span.end {
                // After retention has deleted a run's first messages, a span can start in the middle of that run.
                let before = known.range((run.partition, Offset(0))..=(run.partition, run.base)).next_back();
                if let Some((_, &(end, created))) = before.filter(|(_, (end, _))| *end > run.base) {
                    (run.base, run.created) = (end, created);
                } else {
                    self.push_run(run, &[(IdHash(run.base.0.into()), MessageId(0))]);
                    run.base = run.base.next();
                }
            }
        }
    }

    /// Adds placeholder messages under an unused partition id, until the index has `messages` messages with payloads.
    pub(crate) fn fill_to(&mut self, messages: u64) {
        const UNUSED: PartitionId = PartitionId(1 << 62);
        let known: u64 = self.runs.iter().filter(|run| !run.bare).map(|run| u64::from(run.count)).sum();
        if known < messages {
            self.fill_gaps(&[SpanRow::placeholder(
                UNUSED,
                Offset(0)..Offset(messages - known),
                Default::default(),
            )]);
        }
    }

    /// Passes the header block and then every page to `write`, in file order. Returns the header.
    ///
    /// # Errors
    /// `write` fails.
    pub fn finish<E>(self, mut write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<IndexInfo, E> {
        let (order, new_rows) = self.order();
        let sorted = || order.iter().filter_map(|row| self.runs.get(*row as usize).copied());
        let spans = spans(sorted());
        let info = IndexInfo {
            log: self.log,
            segment: self.segment,
            runs: number(self.runs.len()),
            spans: number(spans.len()),
            messages: number(self.ids.len()),
            bare: self.runs.iter().filter(|run| run.bare).map(|run| run.count).sum(),
            entry_bytes: self.runs.iter().filter(|run| !run.bare).map(|run| u64::from(run.bytes)).sum(),
            last_logged: self.runs.iter().map(|run| run.logged).max().unwrap_or(LogTime(0)),
        };
        write(&info.encode())?;
        let mut pages = PageWriter { info, number: 0, write: &mut write };
        pages.packed(sorted())?;
        pages.table(Section::Spans, spans.iter().map(|span| (span_key(span.partition), *span)))?;
        let new_row = |id: &IdRow| new_rows.get(id.run as usize).copied().unwrap_or(id.run);
        pages.packed(self.ids.iter().map(|id| IdRow { run: new_row(id), ..*id }))?;
        let mut filter = Filter::for_messages(info.messages);
        let (runs, ids) = (&self.runs, &self.ids);
        let slots = ids.iter().zip(0..).filter_map(|(id, message)| {
            let key = id_key(runs.get(id.run as usize)?.partition, id.hash);
            Some((key, SlotRow { print: print_of(key), message }))
        });
        pages.table(Section::Slots, slots.inspect(|(key, _)| filter.insert(*key)))?;
        pages.filter(filter.bytes())?;
        Ok(info)
    }

    /// Sorts the runs by partition and offset. Returns their indexes in sorted order, and the inverse permutation. The
    /// runs are not copied, because with one message per run they take half of the builder's memory.
    fn order(&self) -> (Vec<u32>, Vec<u32>) {
        let mut keys: Vec<(u64, u32)> = self.runs.iter().map(|run| run.partition.0).zip(0..).collect();
        keys.sort_by_key(|(partition, _)| *partition);
        // A partition's runs are already in offset order, unless compaction has moved older messages into the segment.
        for rows in keys.chunk_by_mut(|one, other| one.0 == other.0) {
            rows.sort_by_key(|(_, row)| self.runs.get(*row as usize).map(|run| (run.base, run.position)));
        }
        let mut new_rows = vec![0; keys.len()];
        for (new, (_, old)) in (0..).zip(&keys) {
            new_rows.get_mut(*old as usize).into_iter().for_each(|row| *row = new);
        }
        (keys.into_iter().map(|(_, row)| row).collect(), new_rows)
    }
}

impl RunRow {
    /// Whether `Builder::fill_gaps` has made this row for a lost message.
    pub fn is_placeholder(&self) -> bool {
        self.position == BLOCK_BYTES as u32
    }
}

/// Merges runs, sorted by partition and offset, into spans.
fn spans(runs: impl Iterator<Item = RunRow>) -> Vec<SpanRow> {
    let mut spans: Vec<SpanRow> = Vec::new();
    for (row, run) in (0..).zip(runs) {
        let end = Offset(run.base.0 + u64::from(run.count));
        match spans.last_mut() {
            Some(last)
                if last.partition == run.partition && last.end == run.base && last.bare == run.bare =>
            {
                last.end = end;
                last.runs += 1;
                last.last_logged = run.logged;
            }
            _ => spans.push(SpanRow {
                partition: run.partition,
                base: run.base,
                end,
                first_run: row,
                runs: 1,
                first_created: run.created,
                last_logged: run.logged,
                bare: run.bare,
            }),
        }
    }
    spans
}

fn number(rows: usize) -> u32 {
    u32::try_from(rows).unwrap_or_else(|_| unreachable!("a segment under 4 GiB has fewer than 2^32 rows"))
}

/// Encodes the sections of an index as numbered, checksummed pages.
struct PageWriter<'a, W> {
    info: IndexInfo,
    number: u32,
    write: &'a mut W,
}

impl<E, W: FnMut(&[u8]) -> Result<(), E>> PageWriter<'_, W> {
    fn page(&mut self, mut page: Vec<u8>) -> Result<(), E> {
        page.resize(BLOCK_BYTES, 0);
        store_page_hash(&self.info, self.number, &mut page);
        self.number += 1;
        (self.write)(&page)
    }

    fn packed<R: Row>(&mut self, rows: impl Iterator<Item = R>) -> Result<(), E> {
        let mut rows = rows.peekable();
        while rows.peek().is_some() {
            let mut page = vec![0; BLOCK_BYTES];
            for (cell, row) in page.chunks_exact_mut(R::BYTES).take(R::PER_PAGE).zip(&mut rows) {
                row.encode(cell);
            }
            self.page(page)?;
        }
        Ok(())
    }

    /// Writes a hash table. A row goes to the page that its key selects or, if that is full, to the next page with
    /// space, wrapping around after the last page.
    fn table<R: Row + Copy>(
        &mut self,
        section: Section,
        rows: impl Iterator<Item = (u64, R)>,
    ) -> Result<(), E> {
        let count = self.info.pages(section);
        let mut buckets: Vec<Vec<R>> = (0..count).map(|_| Vec::with_capacity(R::PER_PAGE)).collect();
        for (key, row) in rows {
            let mut place = place_of(key, count);
            while let Some(bucket) = buckets.get_mut(place as usize) {
                if bucket.len() < R::PER_PAGE {
                    bucket.push(row);
                    break;
                }
                place = (place + 1) % count;
            }
        }
        for bucket in &buckets {
            if bucket.is_empty() {
                self.page(Vec::new())?;
            }
            self.packed(bucket.iter().copied())?;
        }
        Ok(())
    }

    fn filter(&mut self, bits: &[u8]) -> Result<(), E> {
        for bits in bits.chunks(PAGE_ROW_BYTES / FILTER_BLOCK_BYTES * FILTER_BLOCK_BYTES) {
            self.page(bits.to_vec())?;
        }
        Ok(())
    }
}
