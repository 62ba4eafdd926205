//! Decides what a leader's response waits for, so that one without a change needs no write (`docs/adr/0082`).
//!
//! Invariants:
//! - After the response was decided, a majority commits a group of this leader or confirms its leadership.
//! - A deadline that the response may show as passed is not after the committed log time.

use super::completions::ReleaseBarrier;
use super::core::Core;
use crate::engine::commit::Engine;
use crate::format::row::Space;
use crate::io::Ring;

/// Numbers the confirmations of one leadership. One is in progress at a time, and serves all earlier responses.
#[derive(Debug, Default)]
pub(super) struct LeaderConfirmations {
    requested: u64,
    confirmed: u64,
}

impl LeaderConfirmations {
    /// What a response that is decided now must wait for.
    pub(super) fn barrier<R: Ring>(&self, core: &mut Core<Engine<R>>) -> ReleaseBarrier {
        if !core.journal.leads() {
            return ReleaseBarrier { commit: core.journal.staged(), confirmation: 0 };
        }
        // Keys follow a clock that the next leader can only estimate, so their removal joins the commit.
        let has_expired_key = core.view().next_row_deadline(Space::KeyValue) == Some(core.now);
        if has_expired_key {
            core.features.key_expiry.resume();
        }
        if core.journal.has_open() || has_expired_key || needs_time(core) {
            return ReleaseBarrier { commit: core.journal.barrier(), confirmation: 0 };
        }
        ReleaseBarrier { commit: core.journal.staged(), confirmation: self.requested + 1 }
    }

    /// The highest barrier that has been passed.
    pub(super) fn reached(&self, engine: &Engine<impl Ring>) -> ReleaseBarrier {
        ReleaseBarrier { commit: engine.released(), confirmation: self.confirmed }
    }

    /// The confirmation to ask for, if nothing that is in progress will pass the barrier `last`.
    pub(super) fn request(&mut self, last: ReleaseBarrier, engine: &Engine<impl Ring>) -> Option<u64> {
        let is_idle = self.confirmed == self.requested && engine.released() == engine.staged();
        (is_idle && last > self.reached(engine)).then(|| {
            self.requested += 1;
            self.requested
        })
    }

    pub(super) fn confirm(&mut self, number: u64) {
        assert!(number <= self.requested, "confirmation {number} was not requested");
        self.confirmed = self.confirmed.max(number);
    }
}

/// Whether a deadline may have passed since the last group.
fn needs_time<R: Ring>(core: &Core<Engine<R>>) -> bool {
    let has_unevaluated = core.time_passed() || core.features.dispatcher.has_scans();
    let passed = if has_unevaluated { core.now } else { core.state.age.last_passed() };
    passed > core.journal.mark().log_time
}
