//! Shrinks in-memory collections that have much unused capacity, one per step of the storage thread.

use std::sync::atomic::Ordering;

use super::storage::Storage;
use crate::broker::state::slack::Slack;
use crate::io::{Ring, free_kept_blocks, release_thread_memory};
use crate::types::LogTime;

/// Time between two checks for unused capacity, in microseconds.
const CHECK_US: u64 = 5_000_000;

/// Decides when collections are checked for unused capacity.
#[derive(Debug, Default)]
pub(super) struct ShrinkSchedule {
    due: Option<LogTime>,
    /// Whether a collection has shrunk since the last check that found nothing to shrink.
    shrunk: bool,
}

impl ShrinkSchedule {
    /// Schedules a check after activity that may leave collections larger than necessary.
    pub(super) fn note(&mut self, now: LogTime) {
        self.due.get_or_insert(now.plus_us(CHECK_US));
    }

    /// The time of the next check, if one is scheduled.
    pub(super) fn due(&self) -> Option<LogTime> {
        self.due
    }
}

impl<R: Ring> Storage<R> {
    /// Shrinks one collection if a check is due, and releases the thread's free memory if that was requested.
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
        // Deleted queues and long polls can free memory without any new request, so keep checking while there are some.
        let moves = core.state.has_remains() || core.features.dispatcher.has_parked();
        self.shrinking.due = match (gave, moves) {
            (true, _) => Some(core.now),
            (false, true) => Some(core.now.plus_us(CHECK_US)),
            (false, false) => None,
        };
    }
}
