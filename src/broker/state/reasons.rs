//! The reasons of dead letters: the locations of those that are on disk, and the memory that they take.
//!
//! `DeadLetter::error` is the whole reason until the engine reports a location for it, and a prefix afterwards. Only
//! the daemon's engine does that, so a state that a tool recovers has whole reasons.

use hashbrown::HashMap;

use super::DeadLetter;
use super::slack::Slack;
use crate::engine::reasons::{ReasonPlace, ReasonTotals, StoredReason};
use crate::format::reason;
use crate::types::DeadLetterId;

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
pub(super) fn long_bytes(text: &str) -> u64 {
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
