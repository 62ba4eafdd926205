//! The I/O backend for systems without io_uring: worker threads that call `pwrite` and `fdatasync`.
//!
//! It gives the same guarantees as `uring`, and differs only in speed and name. Each operation runs on one worker
//! thread from start to end, and operations complete in any order.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::fs::check_aligned;
use super::pool::{IoJob, IoPool};
use super::{AlignedBuf, Completion, DirectFile, ReadAt, Ring, SyncMode, Waker, ring_is_full, with_path};

/// Minimum number of worker threads: enough for two group commits that write two files each.
const MIN_WORKERS: usize = 4;

/// Maximum number of worker threads. Further operations wait for a free thread.
const MAX_WORKERS: usize = 16;

/// A `Ring` that runs its operations on worker threads.
pub(crate) struct ThreadsRing {
    pool: IoPool,
    waker: Waker,
    mode: SyncMode,
    capacity: usize,
    unfinished: usize,
    queued: Vec<IoJob>,
    /// The errors of operations that were rejected instead of queued. The next `wait` returns them.
    undelivered: Vec<Completion>,
}

impl ThreadsRing {
    /// Starts the worker threads. At most `capacity` operations (at least 1) may be unfinished; any further one
    /// completes with an error without being executed.
    ///
    /// # Errors
    /// The process cannot start threads or open a file descriptor.
    pub(crate) fn new(capacity: usize, mode: SyncMode) -> io::Result<ThreadsRing> {
        let capacity = capacity.max(1);
        let waker = Waker::new()?;
        let workers = capacity.clamp(MIN_WORKERS, MAX_WORKERS);
        Ok(ThreadsRing {
            pool: IoPool::start("comb-io", workers, capacity, waker.clone())?,
            waker,
            mode,
            capacity,
            unfinished: 0,
            queued: Vec::with_capacity(capacity),
            undelivered: Vec::new(),
        })
    }

    fn queue(&mut self, job: IoJob, token: u64) {
        if self.unfinished >= self.capacity {
            self.undelivered.push(Completion { token, result: Err(ring_is_full(self.capacity)) });
            return;
        }
        self.unfinished += 1;
        self.queued.push(job);
    }

    fn take_done(&mut self, out: &mut Vec<Completion>) {
        out.append(&mut self.undelivered);
        self.unfinished -= self.pool.take_done(out);
    }

    /// Blocks until the eventfd is readable or the timeout passes, and resets its counter.
    fn sleep(&self, timeout: Option<Duration>) -> io::Result<()> {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut fds = [PollFd::from_borrowed_fd(self.waker.eventfd(), PollFlags::IN)];
        match poll(&mut fds, timeout.as_ref()) {
            Ok(0) | Err(Errno::INTR) => Ok(()),
            Ok(_) => match rustix::io::read(self.waker.eventfd(), &mut [0u8; 8]) {
                Ok(_) | Err(Errno::INTR) => Ok(()),
                Err(errno) => Err(errno.into()),
            },
            Err(errno) => Err(errno.into()),
        }
    }
}

impl Ring for ThreadsRing {
    type File = DirectFile;

    fn write_sync(&mut self, file: &Arc<DirectFile>, position: u64, data: Arc<AlignedBuf>, token: u64) {
        if let Err(error) = check_aligned(position, data.len()) {
            let error = with_path(&error, "writing", file.path());
            self.undelivered.push(Completion { token, result: Err(error) });
            return;
        }
        self.queue(
            IoJob::WriteSync { file: Arc::clone(file), position, data, mode: self.mode, token },
            token,
        );
    }

    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64) {
        self.queue(IoJob::Read { file: Arc::clone(file), position, bytes, token }, token);
    }

    fn submit(&mut self) -> io::Result<()> {
        self.pool.hand_over(&mut self.queued);
        Ok(())
    }

    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        let mut started: Option<Instant> = None;
        let had = out.len();
        self.submit()?;
        let mut woken = self.waker.disarm();
        loop {
            self.take_done(out);
            if woken || out.len() > had {
                return Ok(());
            }
            let left =
                timeout.map(|timeout| started.map_or(timeout, |at| timeout.saturating_sub(at.elapsed())));
            if left == Some(Duration::ZERO) {
                return Ok(());
            }
            started.get_or_insert_with(Instant::now);
            if self.waker.arm() {
                let slept = self.sleep(left);
                woken = self.waker.disarm();
                slept?;
            } else {
                woken = self.waker.disarm();
            }
        }
    }

    fn waker(&self) -> Waker {
        self.waker.clone()
    }

    fn name(&self) -> &'static str {
        "threads"
    }
}

impl Drop for ThreadsRing {
    fn drop(&mut self) {
        // Submit the queued jobs, which the pool finishes before its threads end.
        self.pool.hand_over(&mut self.queued);
    }
}
