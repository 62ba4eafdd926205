//! Dead letters in the state: how they are added, removed, and found by time of failure, origin or copy.
//!
//! `ReasonTable` tracks the locations of the reasons that are on disk, and the memory that reasons take.
//! `DeadLetter::error` is the whole reason until the engine reports a location for it, and a prefix afterwards. Only
//! the daemon's engine does that, so a state that a tool recovers has whole reasons.
//!
//! This module makes no decisions.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::slack::Slack;
use super::{DeadLetter, Group, State, impossible};
use crate::engine::machine::Impossible;
use crate::engine::reasons::{ReasonPlace, ReasonTotals, StoredReason};
use crate::format::delta::DeadLetterDef;
use crate::format::reason;
use crate::types::{DeadLetterId, Offset, PartitionId, QueueId, WallTime};

/// Orders dead letters by when they failed.
pub type LetterKey = (WallTime, DeadLetterId);

/// The B-tree entries of one dead letter, in `dead_letters`, `Queue::letters`, `letters_at` and `copies`. Keys mostly
/// arrive in ascending order, which leaves the nodes half full.
const TREE_BYTES: usize = 2
    * (size_of::<(LetterKey, DeadLetter)>()
        + size_of::<LetterKey>()
        + size_of::<(PartitionId, Offset, DeadLetterId)>()
        + size_of::<((PartitionId, Offset), LetterKey)>());

impl DeadLetter {
    pub(super) fn new(def: &DeadLetterDef<'_>) -> DeadLetter {
        let DeadLetterDef { id, partition, group, offset, retries_used, created, failed, .. } = *def;
        let (copy_partition, copy_offset, error) = (def.copy_partition, def.copy_offset, def.error.into());
        DeadLetter {
            id,
            partition,
            group,
            offset,
            copy_partition,
            copy_offset,
            retries_used,
            created,
            failed,
            error,
        }
    }

    pub(super) fn def(&self) -> DeadLetterDef<'_> {
        DeadLetterDef {
            id: self.id,
            partition: self.partition,
            group: self.group,
            offset: self.offset,
            copy_partition: self.copy_partition,
            copy_offset: self.copy_offset,
            retries_used: self.retries_used,
            created: self.created,
            failed: self.failed,
            error: &self.error,
        }
    }

    pub(in crate::broker) fn key(&self) -> LetterKey {
        (self.failed, self.id)
    }
}

impl State {
    /// Estimates the heap bytes of the dead letters that are not stored, with their reasons, in constant time.
    pub(in crate::broker) fn letter_bytes(&self) -> u64 {
        let hashed = self.dead_letter_times.allocation_size() + self.letters_from.allocation_size();
        (self.dead_letters.len() * TREE_BYTES + hashed + self.reasons.heap_bytes()) as u64
    }

    pub(super) fn apply_dead_letter(&mut self, def: &DeadLetterDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.failed);
        let queue = self
            .sharded
            .get(&self.partitions, def.partition)
            .filter(|_| self.group_of_letters(def.group).is_some())
            .and_then(|partition| self.queues.get_mut(&partition.queue));
        let Some(queue) = queue else {
            if self.catching_up {
                return Ok(());
            }
            return Err(impossible(format!(
                "dead letter of unknown partition {} or group {}",
                def.partition, def.group
            )));
        };
        let copies = self.store.letters.of_group(queue.id, def.group);
        if self.catching_up && copies.is_some_and(|copies| copies.row_at(def.copy_offset).is_some()) {
            // The checkpoint had it too, and recovery has stored it since.
            return Ok(());
        }
        queue.letters.insert((def.failed, def.id));
        let letter = DeadLetter::new(def);
        self.copies.insert((def.copy_partition, def.copy_offset), (def.failed, def.id));
        let known = self.dead_letters.insert((def.failed, def.id), letter);
        self.dead_letter_times.insert(def.id, def.failed);
        self.reasons.add(def.error);
        if let Some(known) = known {
            self.reasons.remove(&known);
        } else {
            self.letters_at.insert((def.partition, def.offset, def.id));
            *self.letters_from.entry(def.partition).or_default() += 1;
            if let Some(group) = self.group_mut(def.group) {
                group.letters += 1;
            }
        }
        Ok(())
    }

    /// A dead letter is gone, and its copy does not count any more.
    pub(super) fn remove_dead_letter(&mut self, id: DeadLetterId) -> Result<(), Impossible> {
        let letter = match self.dead_letter_times.get(&id) {
            Some(time) => self.take_letter((*time, id)),
            None => self.take_stored_letter(id)?,
        };
        let Some(letter) = letter else { return Ok(()) };
        if let Some(copies) = self.sharded.get_mut(&mut self.partitions, letter.copy_partition)
            && let Some(span) = copies.spans.holding(letter.copy_offset)
        {
            self.index.died(span.segment(), 1);
            copies.spans.set_bytes(letter.copy_offset, None);
        }
        if let Some(group) = self.group_mut(letter.group) {
            group.letters -= 1;
        }
        let partition = self.sharded.get(&self.partitions, letter.partition);
        if let Some(queue) = partition.and_then(|partition| self.queues.get_mut(&partition.queue)) {
            queue.letters.remove(&letter.key());
        }
        Ok(())
    }

    /// Takes a dead letter out of every table that it is in for itself.
    pub(super) fn take_letter(&mut self, key: LetterKey) -> Option<DeadLetter> {
        self.dead_letter_times.remove(&key.1);
        let letter = self.dead_letters.remove(&key)?;
        self.reasons.remove(&letter);
        self.copies.remove(&(letter.copy_partition, letter.copy_offset));
        self.letters_at.remove(&(letter.partition, letter.offset, letter.id));
        if let Entry::Occupied(mut count) = self.letters_from.entry(letter.partition) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(letter)
    }

    /// The groups that have dead letters, deleted ones included: of one queue, or of all.
    pub fn groups_with_letters(&self, queue: Option<QueueId>) -> impl Iterator<Item = &Group> {
        let known = queue.and_then(|queue| self.queues.get(&queue));
        let own = known.into_iter().flat_map(|queue| queue.groups.values());
        let all = self.groups.values().filter(move |_| queue.is_none());
        let retired =
            self.retired.values().filter(move |group| queue.is_none_or(|queue| queue == group.queue));
        own.filter_map(|group| self.groups.get(group))
            .chain(all)
            .chain(retired)
            .filter(|group| group.letters > 0)
    }
}

#[derive(Debug, Default)]
pub(in crate::broker) struct ReasonTable {
    stored: HashMap<DeadLetterId, StoredReason>,
    /// Heap bytes of all `DeadLetter::error` texts.
    text_bytes: usize,
    totals: ReasonTotals,
}

/// The allocation of an `Arc<str>`: two counters and the text.
fn allocated(text: &str) -> usize {
    (2 * size_of::<usize>() + text.len()).next_multiple_of(16)
}

/// The memory that a long reason takes when it is on disk, in a table that has just grown. 0 for a short one.
pub(super) fn long_reason_bytes(text: &str) -> u64 {
    let entry = size_of::<(DeadLetterId, StoredReason)>();
    reason::prefix(text).map_or(0, |prefix| allocated(prefix) + 2 * entry) as u64
}

impl ReasonTable {
    /// The location of a reason. `None` if `DeadLetter::error` is the whole reason.
    pub(in crate::broker) fn get(&self, id: DeadLetterId) -> Option<&StoredReason> {
        self.stored.get(&id)
    }

    /// Identifies the whole reason, which can be empty or too long for a URL.
    pub(in crate::broker) fn hash(&self, letter: &DeadLetter) -> u128 {
        self.get(letter.id).map_or_else(|| reason::hash(letter.error.as_bytes()), StoredReason::hash)
    }

    pub(in crate::broker) fn totals(&self) -> ReasonTotals {
        self.totals
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.stored.allocation_size() + self.text_bytes
    }

    /// Counts the whole reason of a new dead letter.
    pub(super) fn add(&mut self, text: &str) {
        self.text_bytes += allocated(text);
    }

    /// Forgets the reason of a dead letter that was removed or replaced.
    pub(super) fn remove(&mut self, letter: &DeadLetter) {
        self.text_bytes -= allocated(&letter.error);
        let bytes = self.stored.remove(&letter.id).map_or(0, |stored| stored.bytes() as u64);
        self.totals.live_bytes -= bytes;
        self.totals.removed_bytes += bytes;
    }

    /// Records the newest location of a long reason, and truncates the text in memory.
    pub(super) fn place(&mut self, letter: &mut DeadLetter, place: ReasonPlace) {
        if let Some(stored) = self.stored.get_mut(&letter.id) {
            stored.move_to(place);
        } else if let Some(prefix) = reason::prefix(&letter.error) {
            self.stored.insert(letter.id, StoredReason::new(&letter.error, place));
            self.totals.live_bytes += letter.error.len() as u64;
            self.text_bytes -= allocated(&letter.error) - allocated(prefix);
            letter.error = prefix.into();
        }
    }
}

impl Slack for ReasonTable {
    fn give_back(&mut self) -> bool {
        self.stored.give_back()
    }
}
