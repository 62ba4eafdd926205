//! Returns unused memory, one table per step.

use std::sync::atomic::Ordering;

use super::storage::Storage;
use crate::broker::state::slack::Slack;
use crate::io::{Ring, free_kept_blocks, release_thread_memory};
use crate::types::LogTime;

/// Time between two looks, in microseconds.
const CHECK_US: u64 = 5_000_000;

/// When tables are looked at.
#[derive(Debug, Default)]
pub(super) struct ShrinkSchedule {
    due: Option<LogTime>,
    /// Tables became smaller since the last look that found nothing.
    shrunk: bool,
}

impl ShrinkSchedule {
    /// Something happens: tables may be larger than they need to be, a few seconds from now.
    pub(super) fn note(&mut self, now: LogTime) {
        self.due.get_or_insert(now.plus_us(CHECK_US));
    }

    /// When the next look is due.
    pub(super) fn due(&self) -> Option<LogTime> {
        self.due
    }
}

impl<R: Ring> Storage<R> {
    /// Gives memory back if it is time to, one table in a step.
    pub(super) fn give_back(&mut self) {
        if self.status.tasks.release_memory.load(Ordering::Relaxed) {
            self.status.tasks.release_memory.store(false, Ordering::Relaxed);
            release_thread_memory();
        }
        let core = &mut self.core;
        if self.shrinking.due.is_none_or(|due| due > core.now) {
            return;
        }
        let gave = core.give_back()
            || self.parked.give_back()
            || self.resumed.give_back()
            || self.completions.give_back()
            || self.ready.give_back();
        if !gave && std::mem::take(&mut self.shrinking.shrunk) {
            free_kept_blocks();
        }
        self.shrinking.shrunk |= gave;
        // These shrink without a command.
        let moves = core.state.has_remains() || core.features.dispatcher.has_parked();
        self.shrinking.due = match (gave, moves) {
            (true, _) => Some(core.now),
            (false, true) => Some(core.now.plus_us(CHECK_US)),
            (false, false) => None,
        };
    }
}
