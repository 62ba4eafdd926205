//! Replaces the cursor files and checkpoints from the state in memory, for a repair or an erasure.
//!
//! The engine begins a new cursor file and takes two checkpoints, which make all earlier files obsolete.

use super::Engine;
use crate::io::{BLOCK_BYTES, Ring};
use crate::types::Seq;

#[derive(Debug, Default)]
pub(super) struct Renewal {
    step: Step,
    /// The last commit before the new cursor file of the current renewal, and of the last complete one.
    rolled: Seq,
    completed: Option<Seq>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    /// The next frame begins a cursor file.
    Rolling,
    Checkpointing {
        after: Seq,
        left: u8,
    },
}

impl<R: Ring> Engine<R> {
    /// Begins or continues a renewal. Returns whether it is complete.
    pub(crate) fn renew_state_files(&mut self) -> bool {
        let newest = self.newest_checkpoint();
        match self.renewal.step {
            Step::Idle => self.renewal.step = Step::Rolling,
            Step::Rolling => {}
            Step::Checkpointing { left: 0, .. } => {
                (self.renewal.step, self.renewal.completed) = (Step::Idle, Some(self.renewal.rolled))
            }
            Step::Checkpointing { after, left } if newest > after => {
                self.renewal.step = Step::Checkpointing { after: newest, left: left - 1 };
            }
            Step::Checkpointing { .. } => {
                if !self.is_checkpointing() && self.clock.boot_us() >= self.checkpointing.hurries_at_us {
                    self.request_checkpoint();
                }
            }
        }
        self.renewal.step == Step::Idle
    }

    /// Whether a renewal has made the files with the commits up to `seq` obsolete. If not, this continues one.
    pub(crate) fn renew_after(&mut self, seq: Seq) -> bool {
        if self.renewal.completed < Some(seq) && self.submitted >= seq {
            self.renew_state_files();
        }
        self.renewal.completed >= Some(seq)
    }

    /// Whether a renewal waits for a commit that no request is about to make.
    #[inline]
    pub(crate) fn renewal_needs_commit(&self) -> bool {
        self.renewal.step != Step::Idle && !self.has_open() && self.wants_commit()
    }

    /// Has the next renewal start from the beginning.
    pub(in crate::engine) fn restart_renewal(&mut self) {
        self.renewal = Renewal::default();
    }

    /// Whether a renewal, or the removal of files from a full disk, waits for a commit: two checkpoints differ in seq.
    pub(crate) fn wants_commit(&self) -> bool {
        match self.renewal.step {
            Step::Idle => self.waiting > 0 && self.is_full() && self.staged() == self.newest_checkpoint(),
            Step::Rolling => self.cursors.has_next(),
            Step::Checkpointing { after, .. } => self.staged() == after,
        }
    }

    /// Whether the frame that is about to be written begins the next cursor file.
    pub(super) fn renews_cursor_file(&mut self) -> bool {
        let is_due = self.renewal.step == Step::Rolling
            && self.cursors.has_next()
            && self.cursors.active.position() > BLOCK_BYTES as u64;
        if is_due {
            self.renewal.rolled = self.submitted;
            self.renewal.step = Step::Checkpointing { after: self.submitted, left: 2 };
        }
        is_due
    }
}
