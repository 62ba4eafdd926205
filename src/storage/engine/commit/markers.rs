//! Decides when to write the no-op frames and the shutdown mark that tell recovery which commits were durable.
//!
//! Recovery must distinguish a torn write, which no client was told about and which can be discarded, from corruption
//! of a confirmed commit, which must stop the start. For this, every frame records as its watermark the last commit
//! known to be durable in the files. An invalid commit is corrupt if any valid frame records a watermark at or above its seq. Under load, each
//! commit is *marked* as durable in this way by a later one. The last commits before a pause have no successor, so the
//! engine writes a *no-op frame*, a header without a body, once it has been idle for `noop_idle_us`. A clean shutdown
//! does the same, and then records the last seq in the superblock.
//!
//! No-op frames also store log time, which resumes from the last frame after a restart. Without them, a crash would
//! turn the clock back to the last commit, and a lease that had expired would be valid again.
//!
//! Invariants, asserted in release builds:
//! - The seq that the no-op frames mark never falls.
//! - No no-op frame is written after the shutdown mark was requested.

use crate::types::{LogTime, Seq};

/// An idle single node stores log time after one second, then whenever the idle period has doubled, and at least once
/// an hour. A crash therefore loses at most half of an idle period, and never more than an hour. In microseconds.
const TIME_INTERVAL_US_MIN: u64 = 1_000_000;
const TIME_INTERVAL_US_MAX: u64 = 3_600_000_000;

/// What the files record about durability and time. Fields that end in `_us` are boot times in microseconds.
#[derive(Debug, Default)]
pub(super) struct DurabilityMarkers {
    /// The seq that the last no-op frame marked as durable. It starts at 0, so that a no-op frame marks the recovered
    /// commits after a restart even if no request arrives. Until then, their corruption would look like a torn write.
    marked: Seq,
    /// Whether the passing of time has had a visible effect since the last frame, such as the expiry of a lease.
    time_passed: bool,
    last_commit_us: u64,
    /// When the last commit, no-op or seal was submitted.
    last_write_us: u64,
    /// A log time, and the boot time at which the log had that time.
    time_base: (LogTime, u64),
    /// Whether the maintenance thread was asked to write the shutdown mark.
    is_closing: bool,
    is_closed: bool,
}

impl DurabilityMarkers {
    /// Resumes log time from `log_time` at the boot time `now_us`.
    pub(super) fn new(log_time: LogTime, now_us: u64) -> DurabilityMarkers {
        let time_base = (log_time, now_us);
        DurabilityMarkers { last_commit_us: now_us, last_write_us: now_us, time_base, ..Default::default() }
    }

    pub(super) fn time_base(&self) -> (LogTime, u64) {
        self.time_base
    }

    /// Makes log time continue from `log_time` at the boot time `now_us`.
    pub(super) fn resume_time(&mut self, log_time: LogTime, now_us: u64) {
        self.time_base = (log_time, now_us);
    }

    pub(super) fn log_time(&self, now_us: u64) -> LogTime {
        let (log_time, base_us) = self.time_base;
        LogTime(log_time.0 + now_us.saturating_sub(base_us))
    }

    /// Sets whether log time must be stored after `noop_idle_us`, instead of at the next long interval.
    pub(super) fn set_time_passed(&mut self, time_passed: bool) {
        self.time_passed = time_passed;
    }

    pub(super) fn last_write_us(&self) -> u64 {
        self.last_write_us
    }

    /// Records that a frame was submitted. Every frame stores log time.
    pub(super) fn note_write(&mut self, now_us: u64) {
        (self.last_write_us, self.time_passed) = (now_us, false);
    }

    /// Records that the last write was a commit, which ends the idle period.
    pub(super) fn note_commit(&mut self) {
        self.last_commit_us = self.last_write_us;
    }

    /// Records a no-op frame for the commits up to `seq`. Returns whether it is the first that marks `seq`.
    pub(super) fn note_noop(&mut self, seq: Seq) -> bool {
        assert!(
            self.marked <= seq && !self.is_closing,
            "invariant violated: misplaced no-op for commit {seq}"
        );
        std::mem::replace(&mut self.marked, seq) != seq
    }

    /// Whether a no-op frame must still mark the commits up to `submitted`, or store a time that has had an effect.
    pub(super) fn needs_noop(&self, submitted: Seq) -> bool {
        submitted > Seq(0) && (self.marked != submitted || self.time_passed)
    }

    /// The boot time at which the next no-op frame is due if the engine stays idle. A cluster member writes none only
    /// to store the time, because its frames carry the time of the last commit.
    pub(super) fn noop_due_us(&self, submitted: Seq, noop_idle_us: u64, is_member: bool) -> Option<u64> {
        let idle_us = self.last_write_us.saturating_sub(self.last_commit_us);
        let wait_us = match self.needs_noop(submitted) {
            true => noop_idle_us,
            false if is_member => return None,
            false => noop_idle_us.max(idle_us.clamp(TIME_INTERVAL_US_MIN, TIME_INTERVAL_US_MAX)),
        };
        (submitted > Seq(0) && !self.is_closing).then(|| self.last_write_us + wait_us)
    }

    /// Makes the next no-op frame due without the idle period.
    pub(super) fn hurry_noop(&mut self) {
        self.last_write_us = 0;
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Calls `request_mark` the first time that the files are complete, and returns whether the shutdown has finished.
    /// If `request_mark` returns `false`, the maintenance thread has stopped, and the no-op frames must suffice.
    pub(super) fn close(&mut self, are_files_complete: bool, request_mark: impl FnOnce() -> bool) -> bool {
        if are_files_complete && !self.is_closing {
            self.is_closing = true;
            self.is_closed |= !request_mark();
        }
        self.is_closed
    }

    /// Records that the shutdown mark is durable in the superblock.
    pub(super) fn note_closed(&mut self) {
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE_US: u64 = 100;

    #[test]
    fn recovered_commits_are_marked_once_and_an_empty_log_never() {
        let mut markers = DurabilityMarkers::new(LogTime(0), 50);
        assert_eq!(markers.noop_due_us(Seq(0), IDLE_US, false), None);
        assert_eq!(markers.noop_due_us(Seq(4), IDLE_US, true), Some(150));
        assert!(markers.note_noop(Seq(4)));
        assert_eq!(markers.noop_due_us(Seq(4), IDLE_US, true), None);
        assert!(!markers.note_noop(Seq(4)));
    }

    #[test]
    fn an_idle_node_stores_the_time_at_doubling_intervals_unless_time_had_an_effect() {
        let mut markers = DurabilityMarkers::new(LogTime(0), 0);
        markers.note_noop(Seq(1));
        for (now_s, due_s) in [(0, 1), (1, 2), (2, 4), (4, 8), (10_000, 13_600)] {
            markers.note_write(now_s * 1_000_000);
            assert_eq!(markers.noop_due_us(Seq(1), IDLE_US, false), Some(due_s * 1_000_000));
        }
        markers.set_time_passed(true);
        assert_eq!(markers.noop_due_us(Seq(1), IDLE_US, false), Some(10_000_000_000 + IDLE_US));
    }

    #[test]
    fn log_time_resumes_from_its_base() {
        let mut markers = DurabilityMarkers::new(LogTime(1000), 50);
        assert_eq!(markers.log_time(70), LogTime(1020));
        markers.resume_time(LogTime(5000), 70);
        assert_eq!(markers.log_time(75), LogTime(5005));
    }

    #[test]
    fn the_shutdown_mark_is_requested_once_after_the_files_are_complete() {
        let mut markers = DurabilityMarkers::new(LogTime(0), 0);
        assert!(!markers.close(false, || panic!("requested too early")));
        assert!(!markers.close(true, || true));
        assert!(!markers.close(true, || panic!("requested twice")));
        assert_eq!(markers.noop_due_us(Seq(1), IDLE_US, false), None);
        markers.note_closed();
        assert!(markers.close(true, || panic!("requested twice")));
        assert!(DurabilityMarkers::default().close(true, || false), "no maintenance thread to wait for");
    }
}
