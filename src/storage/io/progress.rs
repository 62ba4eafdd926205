//! The state machine that decides when a write is durable, and what to do after each result from the kernel.
//!
//! A write can be short or interrupted, and then the sync that is linked to it is cancelled. `WriteProgress` takes each
//! result and returns the next `WriteStep`: write the remainder, sync again, or finish. It makes no system calls, so
//! both backends and the simulator share it, and tests can feed it any sequence of results.
//!
//! Invariants:
//! - `WriteStep::Done` is returned only when every byte has been written and, with `SyncMethod::Linked`, a sync that
//!   started after the end of the last write has succeeded.
//! - A failed write or sync ends the operation. Only EINTR, EAGAIN, short writes and cancelled syncs are retried, and
//!   at most `MAX_STALLS` times without progress.
//! - The next step is returned only after all outstanding results have arrived, so the buffer may be freed after `Done`
//!   or `Failed`.

use std::io;

use rustix::io::Errno;

use super::BLOCK_BYTES;

/// An operation fails after this many consecutive attempts without progress.
const MAX_STALLS: u16 = 100;

/// How the written bytes become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncMethod {
    /// An fdatasync follows each write. Each attempt therefore has two results, and that of the sync usually comes
    /// second.
    Linked,
    /// No separate sync is issued, because the write uses `RWF_DSYNC` or need not be durable. Each attempt has one
    /// result.
    InWrite,
}

/// What the backend must do next for a write.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WriteStep {
    /// Wait for the outstanding results.
    Wait,
    /// Write the rest of the buffer. With `SyncMethod::Linked`, follow the write with a sync.
    Write {
        /// The offset in the buffer at which to continue; a multiple of `BLOCK_BYTES`.
        from: usize,
    },
    /// Issue a sync without a write.
    Sync,
    /// Report success.
    Done,
    /// Report this failure, and do not retry.
    Failed(WriteFailure),
}

/// Why an operation failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WriteFailure {
    /// The write returned this error.
    Write(Errno),
    /// The sync returned this error.
    Sync(Errno),
    /// `MAX_STALLS` attempts made no progress.
    Stalled {
        /// The number of bytes that had been written.
        written: usize,
    },
}

impl WriteFailure {
    /// Converts the failure to an I/O error.
    pub(super) fn error(&self) -> io::Error {
        match self {
            WriteFailure::Write(errno) | WriteFailure::Sync(errno) => io::Error::from(*errno),
            WriteFailure::Stalled { written } => io::Error::new(
                io::ErrorKind::WriteZero,
                format!("no progress in {MAX_STALLS} attempts after {written} bytes"),
            ),
        }
    }

    /// The action that failed, for the error message.
    pub(super) fn doing(&self) -> &'static str {
        match self {
            WriteFailure::Write(_) | WriteFailure::Stalled { .. } => "writing",
            WriteFailure::Sync(_) => "syncing after writing",
        }
    }
}

/// The progress of one write, across all of its attempts.
#[derive(Debug)]
pub(super) struct WriteProgress {
    length: usize,
    written: usize,
    sync: SyncMethod,
    outstanding: u8,
    write_result: Option<Result<usize, Errno>>,
    sync_result: Option<Result<(), Errno>>,
    /// Whether the sync may have started before its write ended. Its success then proves nothing, and another sync is
    /// needed.
    distrust_sync: bool,
    stalls: u16,
}

impl WriteProgress {
    /// Starts a write of `length` bytes, a multiple of `BLOCK_BYTES`, and returns its first step.
    pub(super) fn start(length: usize, sync: SyncMethod) -> (WriteProgress, WriteStep) {
        let mut progress = WriteProgress {
            length,
            written: 0,
            sync,
            outstanding: 0,
            write_result: None,
            sync_result: None,
            distrust_sync: false,
            stalls: 0,
        };
        let step = progress.write();
        (progress, step)
    }

    /// Records the result of a write, and returns the next step.
    pub(super) fn write_ended(&mut self, result: Result<usize, Errno>) -> WriteStep {
        self.distrust_sync |= self.sync_result.is_some();
        self.write_result = Some(result);
        self.ended()
    }

    /// Records the result of a sync, and returns the next step.
    pub(super) fn sync_ended(&mut self, result: Result<(), Errno>) -> WriteStep {
        self.sync_result = Some(result);
        self.ended()
    }

    /// Records that the kernel may have accepted the write separately from its linked sync, so that their order is not
    /// guaranteed.
    pub(super) fn link_in_doubt(&mut self) {
        self.distrust_sync |= self.outstanding > 0;
    }

    /// Whether a result is still outstanding, so that the buffer must not be freed.
    pub(super) fn is_outstanding(&self) -> bool {
        self.outstanding > 0
    }

    fn ended(&mut self) -> WriteStep {
        debug_assert!(self.outstanding > 0, "a result arrived although none was outstanding");
        self.outstanding = self.outstanding.saturating_sub(1);
        if self.outstanding > 0 {
            return WriteStep::Wait;
        }
        let sync = self.sync_result.take();
        if let Some(Err(errno)) = sync
            && !is_transient(errno)
        {
            // If both failed, report the error of the write, which is more likely to be the cause.
            return match self.write_result.take() {
                Some(Err(write)) if !is_transient(write) => WriteStep::Failed(WriteFailure::Write(write)),
                _ => WriteStep::Failed(WriteFailure::Sync(errno)),
            };
        }
        match self.write_result.take() {
            Some(Err(errno)) if is_transient(errno) && errno != Errno::CANCELED => {
                return if self.stalled() { self.give_up() } else { self.write() };
            }
            Some(Err(errno)) => return WriteStep::Failed(WriteFailure::Write(errno)),
            Some(Ok(bytes)) => {
                let total = self.written.saturating_add(bytes);
                if total < self.length {
                    // A short write may end anywhere, but direct I/O must resume on a block boundary.
                    let whole = total - total % BLOCK_BYTES;
                    let progressed = whole > self.written;
                    self.written = whole;
                    if progressed {
                        self.stalls = 0;
                    } else if self.stalled() {
                        return self.give_up();
                    }
                    return self.write();
                }
                self.written = self.length;
            }
            None => {}
        }
        match (self.sync, sync) {
            (SyncMethod::InWrite, _) => WriteStep::Done,
            (SyncMethod::Linked, Some(Ok(()))) if !self.distrust_sync => WriteStep::Done,
            (SyncMethod::Linked, Some(Ok(())) | None) => self.sync(),
            (SyncMethod::Linked, Some(Err(_))) => {
                if self.stalled() {
                    self.give_up()
                } else {
                    self.sync()
                }
            }
        }
    }

    fn write(&mut self) -> WriteStep {
        self.distrust_sync = false;
        self.outstanding = match self.sync {
            SyncMethod::Linked => 2,
            SyncMethod::InWrite => 1,
        };
        WriteStep::Write { from: self.written }
    }

    fn sync(&mut self) -> WriteStep {
        self.distrust_sync = false;
        self.outstanding = 1;
        WriteStep::Sync
    }

    fn stalled(&mut self) -> bool {
        self.stalls += 1;
        self.stalls >= MAX_STALLS
    }

    fn give_up(&self) -> WriteStep {
        WriteStep::Failed(WriteFailure::Stalled { written: self.written })
    }
}

/// Whether an error is no sign of a disk failure: the call was interrupted, would have blocked, or was cancelled
/// because the write linked before it did not complete.
fn is_transient(errno: Errno) -> bool {
    matches!(errno, Errno::INTR | Errno::AGAIN | Errno::CANCELED)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: usize = 4 * BLOCK_BYTES;

    fn chained() -> WriteProgress {
        let (progress, step) = WriteProgress::start(LENGTH, SyncMethod::Linked);
        assert_eq!(step, WriteStep::Write { from: 0 });
        progress
    }

    #[test]
    fn both_results_are_needed() {
        let mut progress = chained();
        assert_eq!(progress.write_ended(Ok(LENGTH)), WriteStep::Wait);
        assert!(progress.is_outstanding());
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
        assert!(!progress.is_outstanding());
    }

    #[test]
    fn a_short_write_is_finished_from_a_block_boundary_and_then_synced() {
        let mut progress = chained();
        assert_eq!(progress.write_ended(Ok(BLOCK_BYTES + 700)), WriteStep::Wait);
        assert_eq!(progress.sync_ended(Err(Errno::CANCELED)), WriteStep::Write { from: BLOCK_BYTES });
        assert_eq!(progress.write_ended(Ok(3 * BLOCK_BYTES)), WriteStep::Wait);
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
    }

    #[test]
    fn a_sync_that_succeeded_beside_a_short_write_counts_for_nothing() {
        let mut progress = chained();
        assert_eq!(progress.write_ended(Ok(BLOCK_BYTES)), WriteStep::Wait);
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Write { from: BLOCK_BYTES });
        assert_eq!(progress.write_ended(Ok(3 * BLOCK_BYTES)), WriteStep::Wait);
        assert_eq!(
            progress.sync_ended(Err(Errno::CANCELED)),
            WriteStep::Sync,
            "the rest is there, its sync is not"
        );
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
    }

    #[test]
    fn a_sync_ahead_of_its_write_is_repeated() {
        let mut progress = chained();
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Wait);
        assert_eq!(progress.write_ended(Ok(LENGTH)), WriteStep::Sync);
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
    }

    #[test]
    fn a_link_in_doubt_is_synced_again() {
        let mut progress = chained();
        progress.link_in_doubt();
        assert_eq!(progress.write_ended(Ok(LENGTH)), WriteStep::Wait);
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Sync);
        assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
    }

    #[test]
    fn interruptions_go_on() {
        for errno in [Errno::INTR, Errno::AGAIN] {
            let mut progress = chained();
            assert_eq!(progress.write_ended(Err(errno)), WriteStep::Wait);
            assert_eq!(progress.sync_ended(Err(Errno::CANCELED)), WriteStep::Write { from: 0 });
            assert_eq!(progress.write_ended(Ok(LENGTH)), WriteStep::Wait);
            assert_eq!(progress.sync_ended(Err(errno)), WriteStep::Sync);
            assert_eq!(progress.sync_ended(Ok(())), WriteStep::Done);
        }
    }

    #[test]
    fn a_failed_write_is_final_and_waits_for_its_sync_first() {
        let mut progress = chained();
        assert_eq!(progress.write_ended(Err(Errno::NOSPC)), WriteStep::Wait);
        assert_eq!(
            progress.sync_ended(Err(Errno::CANCELED)),
            WriteStep::Failed(WriteFailure::Write(Errno::NOSPC))
        );
    }

    #[test]
    fn a_failed_sync_is_final_even_beside_a_short_write() {
        for written in [LENGTH, BLOCK_BYTES] {
            let mut progress = chained();
            assert_eq!(progress.write_ended(Ok(written)), WriteStep::Wait);
            assert_eq!(progress.sync_ended(Err(Errno::IO)), WriteStep::Failed(WriteFailure::Sync(Errno::IO)));
        }
    }

    #[test]
    fn a_cancelled_write_is_a_failure() {
        let mut progress = chained();
        assert_eq!(progress.write_ended(Err(Errno::CANCELED)), WriteStep::Wait);
        assert_eq!(
            progress.sync_ended(Err(Errno::CANCELED)),
            WriteStep::Failed(WriteFailure::Write(Errno::CANCELED))
        );
    }

    #[test]
    fn no_progress_ends() {
        for result in [Ok(0), Ok(BLOCK_BYTES - 1), Err(Errno::AGAIN)] {
            let (mut progress, mut step) = WriteProgress::start(LENGTH, SyncMethod::InWrite);
            let mut writes = 0;
            while step == (WriteStep::Write { from: 0 }) {
                writes += 1;
                assert!(writes <= MAX_STALLS);
                step = progress.write_ended(result);
            }
            assert_eq!(step, WriteStep::Failed(WriteFailure::Stalled { written: 0 }));
        }
    }

    #[test]
    fn a_write_that_syncs_itself_ends_with_its_last_byte() {
        let (mut progress, step) = WriteProgress::start(LENGTH, SyncMethod::InWrite);
        assert_eq!(step, WriteStep::Write { from: 0 });
        assert_eq!(progress.write_ended(Ok(2 * BLOCK_BYTES)), WriteStep::Write { from: 2 * BLOCK_BYTES });
        assert_eq!(progress.write_ended(Ok(2 * BLOCK_BYTES)), WriteStep::Done);
    }
}
