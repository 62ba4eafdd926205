//! The dead letters that are in memory, by time of failure, id, origin and copy. `store::letters` has the others.
//!
//! `ReasonTable` tracks the locations of the reasons that are on disk, and the memory that reasons take.
//! `DeadLetter::error` is the whole reason until the engine reports a location for it, and a prefix afterwards. Only
//! the daemon's engine does that, so a state that a tool recovers has whole reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, Range};
use std::sync::Arc;

use comb_storage::engine::{ReasonPlace, ReasonTotals, StoredReason};
use comb_storage::format::delta::DeadLetterDef;
use comb_storage::format::reason;
use comb_storage::types::{DeadLetterId, GroupId, Offset, PartitionId, WallTime};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::slack::Slack;

/// Orders dead letters by when they failed.
pub type LetterKey = (WallTime, DeadLetterId);

/// The B-tree entries of one dead letter, in `DeadLetters` and `Queue::letters`. Keys mostly
/// arrive in ascending order, which leaves the nodes half full.
const TREE_BYTES: usize = 2
    * (size_of::<(LetterKey, DeadLetter)>()
        + size_of::<LetterKey>()
        + size_of::<(PartitionId, Offset, DeadLetterId)>()
        + size_of::<((PartitionId, Offset), LetterKey)>());

/// A dead letter.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    /// Identity.
    pub id: DeadLetterId,
    /// Where the message was.
    pub partition: PartitionId,
    /// The group that gave it up.
    pub group: GroupId,
    /// The offset it had.
    pub offset: Offset,
    /// The partition of the copy.
    pub copy_partition: PartitionId,
    /// The offset of the copy.
    pub copy_offset: Offset,
    /// Retry budget used at that moment.
    pub retries_used: u32,
    /// Why. Inside the daemon, a long reason is on disk and this is its prefix.
    pub error: Arc<str>,
    /// When the message was created.
    pub created: WallTime,
    /// When it was dead-lettered.
    pub failed: WallTime,
}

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

    pub(crate) fn key(&self) -> LetterKey {
        (self.failed, self.id)
    }
}

/// The dead letters in memory, including those of deleted queues until they are freed. It dereferences to a read-only
/// map by time of failure. Only `insert` and `remove` change the indexes, so each has exactly the entries of that map.
#[derive(Debug, Default)]
pub struct DeadLetters {
    by_time: BTreeMap<LetterKey, DeadLetter>,
    by_id: HashMap<DeadLetterId, WallTime>,
    /// By the position of the failed message.
    by_origin: BTreeSet<(PartitionId, Offset, DeadLetterId)>,
    by_copy: BTreeMap<(PartitionId, Offset), LetterKey>,
    counts_by_partition: HashMap<PartitionId, u32>,
    reasons: ReasonTable,
}

impl DeadLetters {
    /// Adds or replaces a dead letter, and returns whether it is new.
    pub(super) fn insert(&mut self, def: &DeadLetterDef<'_>) -> bool {
        let key = (def.failed, def.id);
        self.by_copy.insert((def.copy_partition, def.copy_offset), key);
        self.by_id.insert(def.id, def.failed);
        self.reasons.add(def.error);
        if let Some(replaced) = self.by_time.insert(key, DeadLetter::new(def)) {
            self.reasons.remove(&replaced);
            return false;
        }
        self.by_origin.insert((def.partition, def.offset, def.id));
        *self.counts_by_partition.entry(def.partition).or_default() += 1;
        true
    }

    pub(super) fn remove(&mut self, id: DeadLetterId) -> Option<DeadLetter> {
        let letter = self.by_time.remove(&(self.by_id.remove(&id)?, id))?;
        self.reasons.remove(&letter);
        self.by_copy.remove(&(letter.copy_partition, letter.copy_offset));
        self.by_origin.remove(&(letter.partition, letter.offset, id));
        if let Entry::Occupied(mut count) = self.counts_by_partition.entry(letter.partition) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(letter)
    }

    pub(super) fn with_id(&self, id: DeadLetterId) -> Option<&DeadLetter> {
        self.by_time.get(&(*self.by_id.get(&id)?, id))
    }

    /// The dead letters of the messages in a range of a partition, by offset.
    pub(super) fn of_messages(
        &self,
        id: PartitionId,
        range: &Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (Offset, DeadLetterId)> + use<'_> {
        let keys = (id, range.start, DeadLetterId(0))..(id, range.end.max(range.start), DeadLetterId(0));
        self.by_origin.range(keys).map(|(_, offset, id)| (*offset, *id))
    }

    /// The number of dead letters that came from a partition.
    pub(crate) fn count_from(&self, partition: PartitionId) -> u32 {
        self.counts_by_partition.get(&partition).copied().unwrap_or(0)
    }

    /// The number of partitions that dead letters came from.
    pub(super) fn origin_count(&self) -> usize {
        self.counts_by_partition.len()
    }

    pub(super) fn of_copy(&self, partition: PartitionId, offset: Offset) -> Option<&DeadLetter> {
        self.by_time.get(self.by_copy.get(&(partition, offset))?)
    }

    /// The positions of all copies, in order.
    pub(super) fn copies(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.by_copy.keys().copied()
    }

    /// The offsets of the copies in a range of a partition, in order.
    pub(crate) fn copies_in(
        &self,
        id: PartitionId,
        range: &Range<Offset>,
    ) -> impl Iterator<Item = Offset> + use<'_> {
        self.by_copy.range((id, range.start)..(id, range.end)).map(|((_, offset), _)| *offset)
    }

    pub(crate) fn reasons(&self) -> &ReasonTable {
        &self.reasons
    }

    /// Records where the engine has stored a long reason.
    pub(super) fn place_reason(&mut self, id: DeadLetterId, place: ReasonPlace) {
        if let Some(letter) = self.by_id.get(&id).and_then(|failed| self.by_time.get_mut(&(*failed, id))) {
            self.reasons.place(letter, place);
        }
    }

    /// Estimates the heap bytes, including reasons, in constant time.
    pub(crate) fn heap_bytes(&self) -> u64 {
        let hashed = self.by_id.allocation_size() + self.counts_by_partition.allocation_size();
        (self.len() * TREE_BYTES + hashed + self.reasons.heap_bytes()) as u64
    }

    /// The entries of the indexes, for tests that compare states.
    #[cfg(test)]
    pub(crate) fn index_entries(&self) -> Vec<String> {
        let origins = self.by_origin.iter().map(|entry| format!("{entry:?}"));
        let counts = self.counts_by_partition.iter().map(|entry| format!("from {entry:?}"));
        let ids = self.by_id.iter().map(|entry| format!("{entry:?}"));
        let copies = self.by_copy.iter().map(|entry| format!("copy {entry:?}"));
        origins.chain(counts).chain(ids).chain(copies).collect()
    }
}

impl Deref for DeadLetters {
    type Target = BTreeMap<LetterKey, DeadLetter>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.by_time
    }
}

impl Slack for DeadLetters {
    fn give_back(&mut self) -> bool {
        self.counts_by_partition.give_back() || self.by_id.give_back() || self.reasons.stored.give_back()
    }
}

#[derive(Debug, Default)]
pub(crate) struct ReasonTable {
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
    pub(crate) fn get(&self, id: DeadLetterId) -> Option<&StoredReason> {
        self.stored.get(&id)
    }

    /// Identifies the whole reason, which can be empty or too long for a URL.
    pub(crate) fn hash(&self, letter: &DeadLetter) -> u128 {
        self.get(letter.id).map_or_else(|| reason::hash(letter.error.as_bytes()), StoredReason::hash)
    }

    pub(crate) fn totals(&self) -> ReasonTotals {
        self.totals
    }

    fn heap_bytes(&self) -> usize {
        self.stored.allocation_size() + self.text_bytes
    }

    /// Counts the whole reason of a new dead letter.
    fn add(&mut self, text: &str) {
        self.text_bytes += allocated(text);
    }

    /// Forgets the reason of a dead letter that was removed or replaced.
    fn remove(&mut self, letter: &DeadLetter) {
        self.text_bytes -= allocated(&letter.error);
        let bytes = self.stored.remove(&letter.id).map_or(0, |stored| stored.bytes() as u64);
        self.totals.live_bytes -= bytes;
        self.totals.removed_bytes += bytes;
    }

    /// Records the newest location of a long reason, and truncates the text in memory.
    fn place(&mut self, letter: &mut DeadLetter, place: ReasonPlace) {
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
