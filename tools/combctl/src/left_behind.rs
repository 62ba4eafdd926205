//! What a queue has besides the messages that `export` and `replay` copy.

use comb::broker::state::State;
use comb::format::row::Space;

use crate::export::Selection;
use crate::live::print::count;
use crate::output::warn;
use crate::pending_timers;

/// Follows the name of the queue in the row of a schedule.
const SCHEDULE_SEPARATOR: u8 = 0xFE;

#[derive(Default)]
pub(crate) struct LeftBehind {
    /// Each has cursors, and may have controls or belong to a stream.
    pub(crate) groups: u64,
    /// Each has operations and evidence.
    pub(crate) contracts: u64,
    pub(crate) dead_letters: u64,
    pub(crate) timers: u64,
    pub(crate) schedules: u64,
}

impl LeftBehind {
    pub(crate) fn of(state: &State, selection: &Selection, copies_timers: bool) -> LeftBehind {
        let queue = state.queue_named(&selection.queue);
        let groups = || queue.into_iter().flat_map(|queue| queue.groups.values());
        let letters = queue.into_iter().flat_map(|queue| state.groups_with_letters(Some(queue.id)));
        let schedules = [selection.queue.as_bytes(), &[SCHEDULE_SEPARATOR]].concat();
        LeftBehind {
            groups: groups().count() as u64,
            contracts: groups().filter(|group| state.ledger.contract(**group).is_some()).count() as u64,
            dead_letters: letters.map(|group| u64::from(group.letters)).sum(),
            timers: if copies_timers { 0 } else { pending_timers::selected(state, selection).count() as u64 },
            schedules: state.rows(Space::Timers).scan(&schedules, None).count() as u64,
        }
    }

    /// Names it on standard error.
    pub(crate) fn report(&self, queue: &str) {
        let LeftBehind { groups, contracts, dead_letters, timers, schedules } = *self;
        let kinds = [
            (timers, "timer", " (delayed messages too; `replay` copies them)"),
            (schedules, "schedule", ""),
            (dead_letters, "dead letter", ""),
            (groups, "consumer group", " (so consumed messages are delivered again)"),
            (contracts, "contract", " (and the evidence)"),
        ];
        let present = kinds.into_iter().filter(|(number, ..)| *number > 0);
        let named: Vec<_> = present.map(|(number, noun, note)| count(number, noun) + note).collect();
        if !named.is_empty() {
            warn(&format!(
                "not copied from queue {queue:?}: {}, and any options and traces; `combctl config` copies settings, and \
                 `combctl backup` everything",
                named.join(", ")
            ));
        }
    }
}
