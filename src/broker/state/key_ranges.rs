//! Which stored messages need which encryption key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use comb_storage::format::attribute::{Key, KeyChange, Owner};
use comb_storage::format::envelope::KeyId;
use comb_storage::format::row::Space;
use comb_storage::format::stream::{STATE, StateId};
use comb_storage::format::timer::Timer;
use comb_storage::types::{Offset, PartitionId};

use super::rows::Row;
use super::{Partition, State};

/// Maximum rows or partitions that one slice of a `KeySearch` examines.
pub(crate) const SEARCHED_PER_STEP: usize = 2048;

/// The tables whose rows can be encrypted, with the prefix of those rows.
const ROWS: [(Space, &[u8]); 2] = [(Space::Timers, &[]), (Space::Streams, STATE)];

/// The attribute key of a `KeyChange`.
pub(crate) fn change_at(partition: PartitionId, offset: Offset) -> Key {
    Key::new(Owner::Partition(partition), offset.0.into())
}

impl State {
    /// The key of the message at an offset. At the end of a partition, it is that of the last message.
    pub(crate) fn key_at(&self, partition: PartitionId, offset: Offset) -> Option<KeyId> {
        let (at, change) = self.attributes.range::<KeyChange>(..=change_at(partition, offset)).next_back()?;
        change.0.filter(|_| at.owner == Owner::Partition(partition))
    }

    /// The encrypted parts of a range of offsets, in order.
    pub(crate) fn key_ranges(
        &self,
        partition: PartitionId,
        Range { start, end }: Range<Offset>,
    ) -> impl Iterator<Item = (Range<Offset>, KeyId)> {
        let changes = change_at(partition, start)..change_at(partition, end.max(start));
        let changes =
            self.attributes.range::<KeyChange>(changes).map(|(at, change)| (Offset(at.id as u64), change.0));
        let mut current = (start, self.key_at(partition, start));
        changes.chain([(end, None)]).filter_map(move |next| {
            let (from, key) = std::mem::replace(&mut current, next);
            key.filter(|_| from < next.0).map(|key| (from..next.0, key))
        })
    }

    /// The number of retained messages, dead letters, parked messages, timers and stream rows by encryption key and queue name.
    /// It visits every partition, timer and stream row.
    #[must_use]
    pub fn encrypted_messages(&self) -> BTreeMap<(KeyId, &str), u64> {
        let mut counts = BTreeMap::new();
        for (queue, key, messages) in self.stored_keys() {
            counts.extend(self.queues.get(&queue).map(|queue| ((key, &*queue.name), messages)));
        }
        let mut count = |used, messages| *counts.entry(used).or_default() += messages;
        for partition in self.residents().filter(|partition| !partition.is_stored) {
            self.count_keys_of(partition, &mut count);
        }
        for (space, prefix) in ROWS {
            let rows = self.rows(space).scan(prefix, None);
            rows.filter_map(|row| self.key_of_row(space, row)).for_each(|used| count(used, 1));
        }
        counts.retain(|_, count| *count > 0);
        counts
    }

    fn count_keys_of<'a>(&'a self, partition: &Partition, count: &mut dyn FnMut((KeyId, &'a str), u64)) {
        let Some(queue) = self.queues.get(&partition.queue) else { return };
        for (Range { start, end }, key) in self.key_ranges(partition.id, partition.start..partition.next) {
            // Dead letters are removed in any order.
            let messages = match partition.dead_letters_of() {
                Some(_) => self.count_copies(partition.id, start..end),
                None => end.0 - start.0,
            };
            count((key, &queue.name), messages);
        }
    }

    /// The key and the queue of a timer or a row of stream state, if it is encrypted.
    fn key_of_row<'a>(&'a self, space: Space, row: &'a Row) -> Option<(KeyId, &'a str)> {
        if space == Space::Timers {
            let timer = Timer::decode(row.key(), row.value()).ok()?;
            return Some((KeyId::of_entries(timer.entry)?, timer.queue));
        }
        let (key, (_, partition, _)) = (KeyId::of_payload(row.value())?, StateId::split(row.key())?);
        Some((key, &self.queues.get(&self.resident(partition)?.queue)?.name))
    }
}

/// Finds out, in slices, which of some keys their queues no longer need.
///
/// Data can move during the search. Timers are examined before the partitions that they fire into, and the summaries of
/// the partitions on disk both before and after the partitions in memory.
#[derive(Debug)]
pub(crate) struct KeySearch {
    unused: BTreeSet<(KeyId, String)>,
    next: Unexamined,
}

#[derive(Debug)]
enum Unexamined {
    /// The rows of this entry of `ROWS` that follow this key.
    Rows(usize, Option<Vec<u8>>),
    /// The partitions in memory below this position.
    Partitions(usize),
}

impl KeySearch {
    pub(crate) fn new(unused: BTreeSet<(KeyId, String)>) -> KeySearch {
        KeySearch { unused, next: Unexamined::Rows(0, None) }
    }

    /// Examines one slice. After the last one, it returns the keys and queues for which it has found no data.
    pub(crate) fn advance(&mut self, state: &State) -> Option<&BTreeSet<(KeyId, String)>> {
        let KeySearch { unused, next } = self;
        if unused.is_empty() {
            return Some(unused);
        }
        let mut note = |(key, queue): (KeyId, &str), messages: u64| {
            if messages > 0 {
                unused.remove(&(key, queue.to_owned()));
            }
        };
        let is_last = match next {
            Unexamined::Rows(table, after) => {
                #[expect(
                    clippy::indexing_slicing,
                    reason = "the search leaves this state after the last table"
                )]
                let ((space, prefix), mut last) = (ROWS[*table], None);
                for row in state.rows(space).scan(prefix, after.as_deref()).take(SEARCHED_PER_STEP) {
                    state.key_of_row(space, row).inspect(|used| note(*used, 1));
                    last = Some(row.key());
                }
                *after = last.map(<[u8]>::to_vec);
                *table += usize::from(after.is_none());
                if *table < ROWS.len() {
                    return None;
                }
                *next = Unexamined::Partitions(state.resident_count());
                false
            }
            Unexamined::Partitions(end) => {
                let first = end.saturating_sub(SEARCHED_PER_STEP);
                for partition in (first..*end).filter_map(|position| state.partitions.at(position)) {
                    state.count_keys_of(partition, &mut note);
                }
                *end = first;
                if first > 0 {
                    return None;
                }
                true
            }
        };
        for (queue, key, messages) in state.stored_keys() {
            state.queues.get(&queue).inspect(|queue| note((key, &queue.name), messages));
        }
        is_last.then_some(unused)
    }
}
