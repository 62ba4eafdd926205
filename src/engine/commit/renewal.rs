//! Replaces a member's cursor files and checkpoints from the state in memory, after one of them was found corrupt.
//!
//! The engine begins a new cursor file and takes two checkpoints, which make all earlier files obsolete.

use super::Engine;
use crate::io::{BLOCK_BYTES, Ring};
use crate::types::Seq;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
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
        match self.renewal {
            Renewal::Idle => self.renewal = Renewal::Rolling,
            Renewal::Rolling => {}
            Renewal::Checkpointing { left: 0, .. } => self.renewal = Renewal::Idle,
            Renewal::Checkpointing { after, left } if newest > after => {
                self.renewal = Renewal::Checkpointing { after: newest, left: left - 1 };
            }
            Renewal::Checkpointing { .. } => {
                if !self.is_checkpointing() && self.clock.boot_us() >= self.checkpointing.hurries_at_us {
                    self.request_checkpoint();
                }
            }
        }
        self.renewal == Renewal::Idle
    }

    /// Whether a renewal, or the removal of files from a full disk, waits for a commit: two checkpoints differ in seq.
    pub(crate) fn wants_commit(&self) -> bool {
        match self.renewal {
            Renewal::Idle => self.waiting > 0 && self.is_full() && self.staged() == self.newest_checkpoint(),
            Renewal::Rolling => self.cursors.has_next(),
            Renewal::Checkpointing { after, .. } => self.staged() == after,
        }
    }

    /// Whether the frame that is about to be written begins the next cursor file.
    pub(super) fn renews_cursor_file(&mut self) -> bool {
        let is_due = self.renewal == Renewal::Rolling
            && self.cursors.has_next()
            && self.cursors.active.position() > BLOCK_BYTES as u64;
        if is_due {
            self.renewal = Renewal::Checkpointing { after: self.submitted, left: 2 };
        }
        is_due
    }
}
