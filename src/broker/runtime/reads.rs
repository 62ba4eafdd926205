//! Decides what a result must wait for before it is released (`docs/adr/0082`).
//!
//! On a single node, a result waits for the newest commit. A cluster's leader must also prove that it was still the
//! leader when it produced the result. A new commit proves that. If nothing has changed, a *confirmation* avoids the
//! write: a majority responds to a heartbeat.
//!
//! A leader keeps two invariants:
//! - A result is released only after a majority has since accepted a commit of this leader or confirmed its leadership.
//! - If a result may show that a deadline has passed, the log time of a commit is at or after that deadline. The next
//!   leader therefore cannot revive an expired lease.

use comb_storage::engine::Engine;
use comb_storage::format::row::Space;
use comb_storage::io::Ring;

use super::completions::ReleaseBarrier;
use super::core::Core;

/// Counts the confirmations that a leader has requested and received. One is in progress at a time, and it covers all
/// results that were produced before it was requested.
#[derive(Debug, Default)]
pub(super) struct LeaderConfirmations {
    requested: u64,
    confirmed: u64,
}

impl LeaderConfirmations {
    /// Returns the barrier for a result that is produced now. On a leader, this may force an empty commit.
    pub(super) fn barrier<R: Ring>(&self, core: &mut Core<Engine<R>>) -> ReleaseBarrier {
        if !core.journal.leads() {
            return ReleaseBarrier { commit: core.journal.staged(), confirmation: 0 };
        }
        // Keys expire by a clock that the next leader can only estimate, so the removal of an expired key must be part
        // of the commit.
        let has_expired_key = core.view().next_row_deadline(Space::KeyValue) == Some(core.now);
        if has_expired_key {
            core.features.key_expiry.resume();
        }
        if core.journal.has_open() || has_expired_key || needs_time(core) {
            return ReleaseBarrier { commit: core.journal.barrier(), confirmation: 0 };
        }
        ReleaseBarrier { commit: core.journal.staged(), confirmation: self.requested + 1 }
    }

    /// The highest barrier that has been reached. Results up to it may be released.
    pub(super) fn reached(&self, engine: &Engine<impl Ring>) -> ReleaseBarrier {
        ReleaseBarrier { commit: engine.confirmed_seq(), confirmation: self.confirmed }
    }

    /// Returns the number of a new confirmation to request, if the barrier `last` is still ahead and no commit or
    /// confirmation is in progress.
    pub(super) fn request(&mut self, last: ReleaseBarrier, engine: &Engine<impl Ring>) -> Option<u64> {
        let is_idle = self.confirmed == self.requested && engine.confirmed_seq() == engine.staged();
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

/// Whether a deadline may have passed since the log time of the last commit.
fn needs_time<R: Ring>(core: &Core<Engine<R>>) -> bool {
    let has_unevaluated = core.time_passed() || core.features.dispatcher.has_scans();
    let passed = if has_unevaluated { core.now } else { core.state.age.last_passed() };
    passed > core.journal.mark().log_time
}
