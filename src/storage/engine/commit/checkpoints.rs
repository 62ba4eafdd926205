//! Connects checkpoints and purges to the positions of the log. `engine::checkpoint` and `engine::purge` explain them.

use super::Engine;
use crate::engine::checkpoint::AfterSlice;
use crate::engine::machine::Machine;
use crate::engine::purge::{Boundary, LogState};
use crate::engine::tables::work::TableJob;
use crate::format::attribute::erasure::Erasure;
use crate::format::checkpoint::CheckpointInfo;
use crate::format::table::manifest::EncodedManifest;
use crate::io::Ring;
use crate::meters::debts::Debt;
use crate::types::{Seq, WallTime};

impl<R: Ring> Engine<R> {
    /// Requests a checkpoint as soon as one can begin, however little was written since the last one.
    pub fn request_checkpoint(&mut self) {
        self.checkpoints.request();
    }

    /// While this is set, no checkpoint begins, so every file since the kept checkpoints stays.
    #[inline]
    pub fn suspend_checkpoints(&mut self, is_suspended: bool) {
        self.checkpoints.suspend(is_suspended);
    }

    /// Whether a checkpoint is being taken or written.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// The size of the newest checkpoint.
    pub fn checkpoint_bytes(&self) -> u64 {
        self.checkpoints.file_bytes()
    }

    /// Whether nothing was staged since the newest checkpoint began.
    pub fn is_checkpoint_current(&self) -> bool {
        self.staged() == self.checkpoints.newest()
    }

    /// Whether a checkpoint begins as soon as the open commit allows it.
    pub fn awaits_checkpoint(&self) -> bool {
        self.wants_checkpoint() && !self.is_checkpointing() && !self.is_checkpoint_current()
    }

    /// Whether the next call of `checkpoint` begins one.
    pub fn is_checkpoint_due(&self) -> bool {
        self.awaits_checkpoint() && self.allows_checkpoint()
    }

    pub fn is_taking_records(&self) -> bool {
        self.checkpoints.is_scanning()
    }

    /// Sets the list of partition tables for the next checkpoint. Call it just before a checkpoint that is due.
    pub fn set_manifest(&mut self, manifest: EncodedManifest) {
        self.checkpoints.set_manifest(manifest);
    }

    pub fn checkpoint_debt(&self) -> Debt {
        self.checkpoints.debt(&self.settings, self.awaits_checkpoint())
    }

    fn wants_checkpoint(&self) -> bool {
        self.checkpoints.is_wanted(&self.settings, self.space.is_short(), || self.staged())
    }

    fn allows_checkpoint(&self) -> bool {
        self.pipeline.allows_checkpoint() && !self.reasons.is_moving()
    }

    /// Does a bounded amount of work: begins a checkpoint if one is due, takes its next slice, or finishes it.
    pub fn checkpoint<M: Machine>(&mut self, machine: &M, last_stamp: WallTime) {
        self.checkpoints.headroom().set_row_bytes(machine.row_bytes());
        if !self.is_checkpointing() {
            if self.wants_checkpoint() && self.allows_checkpoint() {
                self.begin_checkpoint();
            }
            return;
        }
        if self.checkpoints.can_take_slice() {
            match self.checkpoints.take_slice(machine, &self.clock) {
                AfterSlice::Nothing => {}
                AfterSlice::Read(read) => self.read_reasons(read, None),
                AfterSlice::Finish => {
                    let until = self.staged();
                    self.write_behind.hurry(until);
                    self.checkpoints.finish_scan(until, last_stamp, self.epoch);
                }
            }
        }
        if self.checkpoints.awaited_commit().is_some_and(|seq| seq <= self.written()) {
            self.checkpoints.end();
        }
    }

    fn begin_checkpoint(&mut self) {
        let seq = self.staged();
        let info = CheckpointInfo {
            seq,
            until: seq,
            log_time: self.frame_time(),
            last_stamp: WallTime(0),
            cursor_file: self.cursors.active.number().0,
            segment: self.segments.active.number(),
            segment_position: self.segments.active.position(),
            records: 0,
        };
        let keep_tables = |files| self.tables.send(TableJob::Listed(seq, files));
        self.checkpoints.begin(self.log, info, &self.reasons, keep_tables);
    }

    /// Requests a checkpoint if that frees enough disk space: if the dropped segments that wait for one, or the reasons
    /// of removed dead letters, are twice as large as a checkpoint, if tiering wants one, or if the disk is full.
    /// Returns whether the caller must stage a record first, because nothing was committed since the last checkpoint.
    pub fn hurry_removal(&mut self) -> bool {
        let is_wasteful =
            self.reasons.is_wasteful(self.settings.cursor_file_bytes) || self.tier().wants_checkpoint();
        let is_soon = self.clock.boot_us() < self.checkpoints.retry_at_us();
        let segments = self.space.pending_removals();
        if (segments == 0 && !is_wasteful) || self.is_checkpointing() || self.has_open() || is_soon {
            return false;
        }
        let pays = is_wasteful || segments * self.settings.segment_bytes >= 2 * self.checkpoint_bytes();
        if !pays && !self.is_full() {
            return false;
        }
        self.tier().note_checkpoint();
        self.request_checkpoint();
        self.is_checkpoint_current()
    }

    /// Begins or continues a *renewal*, which replaces all cursor files and checkpoints. Returns whether it is complete.
    pub fn renew_state_files(&mut self) -> bool {
        self.checkpoints.renew(&self.clock)
    }

    /// Whether a renewal has made the files with the commits up to `seq` obsolete. If not, this continues one.
    pub fn renew_after(&mut self, seq: Seq) -> bool {
        self.checkpoints.renew_after(seq, self.pipeline.submitted(), &self.clock)
    }

    /// Whether a renewal waits for a commit, and no request has staged one.
    #[inline]
    pub fn renewal_needs_commit(&self) -> bool {
        self.checkpoints.is_renewing() && !self.has_open() && self.wants_commit()
    }

    /// Whether a renewal, or the deletion of files from a full disk, needs another commit. Both wait for checkpoints,
    /// and two checkpoints cannot have the same seq.
    pub fn wants_commit(&self) -> bool {
        if self.checkpoints.is_renewing() {
            return self.checkpoints.renewal_wants_commit(&self.cursors, self.staged());
        }
        self.space.pending_removals() > 0 && self.is_full() && self.is_checkpoint_current()
    }

    /// Takes the next step of the purge if one is due. `tables` advances the rewriting of the tables for a round, and
    /// returns whether that is complete.
    pub fn purge(&mut self, erasure: &Erasure, tables: impl FnOnce(u64) -> bool) {
        let log = LogState {
            end: Boundary(self.staged(), self.cursors.active.number()),
            submitted: self.pipeline.submitted(),
            has_raft_log: self.replication.is_some(),
        };
        self.purge.advance(erasure, &log, &self.clock, &mut self.checkpoints, tables);
    }
}
