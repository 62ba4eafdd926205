//! Writes the oldest dead letters in memory to a table. The state changes only once that table is durable, and then in
//! one step, so a failure needs no undoing and a checkpoint can begin at any time.

use std::io;
use std::sync::Arc;

use comb_storage::engine::{ReasonRead, Rows, TableJob, TableWriter, Written, is_lost};
use comb_storage::format::delta::DeadLetterDef;
use comb_storage::format::reason;
use comb_storage::format::table::{FIRST_LETTER, IdSet, LetterRow, Pairs, RowKey};
use comb_storage::types::{DeadLetterId, LogTime, PartitionId, WallTime};

use crate::state::store::{OpenTable, RETRY_US, Store};
use crate::state::{DeadLetter, LetterKey, Partition, State};

/// Maximum dead letters of a new table, and the bytes that their rows may take on average.
const TABLE_LETTERS: usize = 4096;
const MEAN_ROW_BYTES: usize = 512;
/// A row without its reason, roughly.
const ROW_BYTES: usize = 150;
/// With enough memory, the first table is written at this many dead letters.
const FIRST_TABLE_LETTERS: usize = 65_536;
/// Rows between two marks, which a lookup by time has to read.
pub(super) const MARK_ROWS: u64 = 128;
/// A dead letter stays in memory if its partition would need more `Pairs`.
const PAIRS_MAX: usize = 1024;

/// A table in progress.
#[derive(Debug)]
pub(super) struct Flush {
    /// In ascending order. They get consecutive rows.
    keys: Vec<LetterKey>,
    pub(super) bytes: usize,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// The long reasons of these dead letters are being read.
    Reading(Vec<DeadLetterId>, Arc<ReasonRead>),
    Writing(u64),
    Ended(io::Result<Written>),
}

impl Store {
    /// Takes the result of a write if it belongs to the dead letters; otherwise returns it.
    pub(in crate::state::store) fn end_letter_write(
        &mut self,
        number: u64,
        result: io::Result<Written>,
    ) -> Option<io::Result<Written>> {
        match &mut self.letters.flush {
            Some(flush) if matches!(flush.phase, Phase::Writing(own) if own == number) => {
                flush.phase = Phase::Ended(result);
                None
            }
            _ => Some(result),
        }
    }

    fn next_rows(&self) -> impl Iterator<Item = RowKey> + use<> {
        (FIRST_LETTER.0 + self.letters.summary.numbered..).map(PartitionId)
    }
}

impl State {
    /// Advances the storing of dead letters, and returns whether it did. `read` starts a read. No checkpoint may be
    /// taking records.
    #[inline]
    pub(crate) fn flush_letters(
        &mut self,
        now: LogTime,
        may_move: bool,
        read: impl FnOnce(Arc<ReasonRead>),
    ) -> bool {
        if self.store.letters.is_flushing() {
            return self.continue_letters(now, may_move);
        }
        let is_due = !self.dead_letters.is_empty() && self.are_letters_due();
        is_due.then(|| self.select_letters(TABLE_LETTERS).map(read)).is_some()
    }

    /// Stores all that it can, on this thread. Recovery does this when memory is short.
    pub(crate) fn spill_letters(&mut self) {
        let Some(directory) = self.store.directory.clone() else { return };
        while self.store.letters.retry.is_none() && self.storable_letters().next().is_some() {
            self.select_letters(4 * TABLE_LETTERS).inspect(|read| read.run_now(&directory));
            self.continue_letters(LogTime(0), false);
            if let Some(TableJob::Write(mut writer)) =
                self.store.jobs.pop_if(|job| matches!(job, TableJob::Write(_)))
                && let Some(result) = writer.step().transpose()
            {
                self.store.end_letter_write(writer.file.number, result);
            }
            self.continue_letters(LogTime(0), false);
            self.store.checkpoints_owed = 1;
        }
    }

    /// Those that are newer than every stored one.
    fn storable_letters(&self) -> impl Iterator<Item = &DeadLetter> {
        let first = (WallTime(self.store.letters.summary.newest.0 + 1), DeadLetterId(0));
        self.dead_letters.range(first..).map(|(_, letter)| letter)
    }

    fn are_letters_due(&mut self) -> bool {
        let (limits, letters, all) = (self.store.limits, &mut self.store.letters, self.dead_letters.len());
        let threshold = match limits.is_tight {
            true => (limits.resident / 4).clamp(1, TABLE_LETTERS),
            false if letters.is_empty() => FIRST_TABLE_LETTERS,
            false => TABLE_LETTERS,
        };
        letters.held = letters.held.min(all);
        if all < letters.held + threshold || letters.retry.is_some() || !self.can_page() {
            return false;
        }
        let storable = self.storable_letters().take(threshold).count();
        if storable < threshold {
            self.store.letters.held = all - storable;
        }
        storable == threshold
    }

    /// Begins a table, and returns the read that it needs first, if any.
    fn select_letters(&mut self, most: usize) -> Option<Arc<ReasonRead>> {
        let (mut keys, mut long, mut bytes) = (Vec::new(), Vec::new(), 0);
        for letter in self.storable_letters().take(most) {
            let stored = self.dead_letters.reasons().get(letter.id);
            keys.push(letter.key());
            long.extend(stored.map(|stored| (letter.id, *stored)));
            bytes += ROW_BYTES + stored.map_or(letter.error.len(), |stored| stored.bytes());
            if bytes >= most * MEAN_ROW_BYTES {
                break;
            }
        }
        let (ids, reasons): (Vec<_>, _) = long.into_iter().unzip();
        let (read, is_needed) = (ReasonRead::of(reasons), !ids.is_empty());
        self.store.letters.flush = Some(Flush { keys, bytes, phase: Phase::Reading(ids, Arc::clone(&read)) });
        is_needed.then_some(read)
    }

    /// While reasons `may_move`, a failed read waits: a checkpoint can remove their file before the state learns of the copy.
    fn continue_letters(&mut self, now: LogTime, may_move: bool) -> bool {
        let is_ready = |flush: &mut Flush| match &flush.phase {
            Phase::Reading(ids, read) => {
                ids.is_empty()
                    || read.texts().is_some_and(|texts| !may_move || texts.iter().all(Result::is_ok))
            }
            Phase::Writing(_) => false,
            Phase::Ended(_) => true,
        };
        let Some(Flush { mut keys, bytes, phase }) = self.store.letters.flush.take_if(is_ready) else {
            return false;
        };
        let result = match phase {
            Phase::Reading(ids, read) => self.encode_letters(&mut keys, &ids, &read).map(|rows| {
                let number = self.store.new_number();
                match self.store.directory.as_ref().filter(|_| !rows.is_empty()) {
                    Some(directory) => {
                        self.store
                            .jobs
                            .push(TableJob::Write(Box::new(TableWriter::of_rows(directory, number, rows))));
                        self.store.letters.flush = Some(Flush { keys, bytes, phase: Phase::Writing(number) });
                    }
                    None => keys.iter().for_each(|key| self.store.letters.summary.newest = key.0),
                }
            }),
            Phase::Writing(_) => Ok(()),
            Phase::Ended(written) => written.map(|written| self.adopt_table(&keys, written)),
        };
        if let Err(error) = result {
            self.store.letters.retry = Some(now.plus_us(RETRY_US));
            self.store
                .fail(format!("cannot write dead letters to a table, so they stay in memory: {error}"), now);
        }
        true
    }

    /// A dead letter in memory with its partition, unless that is deleted or belongs to a review queue.
    fn storable(&self, key: &LetterKey) -> Option<(&DeadLetter, &Partition)> {
        let letter = self.dead_letters.get(key)?;
        let partition = self.resident(letter.partition)?;
        (partition.lane_of().is_none() && self.queues.contains_key(&partition.queue))
            .then_some((letter, partition))
    }

    /// Shortens `keys` if a reason has left memory since they were selected.
    fn encode_letters(
        &self,
        keys: &mut Vec<LetterKey>,
        long: &[DeadLetterId],
        read: &ReasonRead,
    ) -> io::Result<Rows> {
        let mut texts = long.iter().zip(read.texts().unwrap_or_default()).peekable();
        let (mut rows, mut end) = (Rows::default(), keys.len());
        for ((at, key), row) in keys.iter().enumerate().zip(self.store.next_rows()) {
            let text = texts.next_if(|(id, _)| **id == key.1).map(|(_, text)| text);
            let Some((letter, partition)) = self.storable(key) else { continue };
            let stored = self.dead_letters.reasons().get(letter.id);
            // A failure counts only if the reason has not moved meanwhile. An equal reason can replace it.
            let text = text.and_then(|text| if text.is_ok() { Some(text) } else { read.get(stored?) });
            let error = match (text, stored) {
                (Some(Ok(text)), _) => Arc::clone(text),
                (_, None) => Arc::clone(&letter.error),
                (Some(Err(cause)), Some(_)) => match is_lost(cause) {
                    true => reason::placeholder(&letter.error).into(),
                    false => return Err(io::Error::new(cause.kind(), cause.to_string())),
                },
                _ => {
                    end = at;
                    break;
                }
            };
            let def = DeadLetterDef { error: &error, ..letter.def() };
            let stored = LetterRow { queue: partition.queue, partition_name: &partition.name, def };
            rows.push(row, self.store.letter_hash(letter.id), |out| stored.encode(out));
        }
        keys.truncate(end);
        Ok(rows)
    }

    /// Drops from memory the dead letters of a durable table that still exist.
    fn adopt_table(&mut self, keys: &[LetterKey], (table, filter): Written) {
        let (mut live, origins) = (IdSet::default(), self.dead_letters.origin_count());
        for (key, row) in keys.iter().zip(self.store.next_rows()) {
            let is_newest = std::mem::replace(&mut self.store.letters.summary.newest, key.0) < key.0;
            if is_newest && self.adopt_letter(key, row).is_some() {
                self.store
                    .letters
                    .summary
                    .marks
                    .extend(live.len().is_multiple_of(MARK_ROWS).then_some((key.0, row)));
                live.insert(row);
            }
        }
        let store = &mut self.store;
        store.letters.summary.numbered += keys.len() as u64;
        store.letters.summary.live.add_all(&live);
        store.flush.note_released((origins - self.dead_letters.origin_count()) as u64);
        store.unlisted_bytes += table.file.bytes;
        store.tables.push(OpenTable { table, live, filter: Some(filter) });
    }

    /// Its partition is a changed one, because a dead letter in memory keeps it from being stored.
    fn adopt_letter(&mut self, key: &LetterKey, row: RowKey) -> Option<()> {
        let (&DeadLetter { partition, group, offset, copy_offset, .. }, &Partition { queue, .. }) =
            self.storable(key)?;
        let letters = &mut self.store.letters;
        let at = letters.of_partition(partition).iter().take_while(|pairs| !pairs.accepts(offset)).count();
        if at == PAIRS_MAX
            || letters.of_group(queue, group).is_some_and(|copies| !copies.accepts(copy_offset))
        {
            return None;
        }
        let mut origin = letters.take_origin(partition);
        origin.resize_with(origin.len().max(at + 1), Pairs::default);
        origin.get_mut(at).into_iter().for_each(|pairs| pairs.push(offset, row));
        letters.put_origin(partition, origin);
        letters.summary.copies.entry(queue).or_default().entry(group).or_default().push(copy_offset, row);
        self.queues.get_mut(&queue)?.letters.remove(key);
        self.dead_letters.remove(key.1).map(drop)
    }
}
