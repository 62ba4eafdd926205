//! Worker threads that run blocking I/O operations and report their results to one waiting thread.
//!
//! The pool runs all operations of the `threads` backend. It also runs the reads of the `uring` backend, because a
//! `ReadAt` need not be a file that the kernel can read. Jobs are independent of each other, and are never merged.
//!
//! Invariants:
//! - A job owns its file and its buffer until it has finished.
//! - A result is added to `done` before the waker is called, so the woken thread finds it.
//! - Dropping the pool finishes every submitted job, and then ends the threads.
//! - The capacity of the ring that owns the pool limits the number of jobs and results.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, PoisonError};
use std::thread::{Builder, JoinHandle};

use super::memory::{IDLE_RELEASE, IDLE_RELEASES, release_thread_memory};
use super::{AlignedBuf, Completion, DirectFile, ReadAt, SyncMode, Waker};
use crate::sync::Mutex;

/// One blocking operation.
pub(super) enum IoJob {
    /// Writes `data` and makes it durable.
    WriteSync { file: Arc<DirectFile>, position: u64, data: Arc<AlignedBuf>, mode: SyncMode, token: u64 },
    /// Reads `bytes` bytes.
    Read { file: Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64 },
}

impl IoJob {
    fn run(self) -> Completion {
        match self {
            IoJob::WriteSync { file, position, data, mode, token } => {
                Completion { token, result: file.write_sync_at(position, &data, mode).map(|()| None) }
            }
            IoJob::Read { file, position, bytes, token } => {
                Completion { token, result: file.read_at(position, bytes).map(Some) }
            }
        }
    }
}

/// A fixed number of worker threads with a shared job queue.
pub(super) struct IoPool {
    shared: Arc<PoolState>,
    threads: Vec<JoinHandle<()>>,
}

struct PoolState {
    /// Jobs that have not started. Each change is a single call, so a panic in another thread cannot leave the queue
    /// invalid.
    todo: Mutex<JobQueue>,
    work: Condvar,
    done: Mutex<Vec<Completion>>,
    waker: Waker,
}

struct JobQueue {
    jobs: VecDeque<IoJob>,
    closing: bool,
}

impl IoPool {
    /// Starts `threads` threads named `name`. At most `capacity` jobs will be unfinished.
    pub(super) fn start(name: &str, threads: usize, capacity: usize, waker: Waker) -> io::Result<IoPool> {
        let mut pool = IoPool {
            shared: Arc::new(PoolState {
                todo: Mutex::new(JobQueue { jobs: VecDeque::with_capacity(capacity), closing: false }),
                work: Condvar::new(),
                done: Mutex::new(Vec::with_capacity(capacity)),
                waker,
            }),
            threads: Vec::with_capacity(threads),
        };
        for _ in 0..threads {
            let shared = Arc::clone(&pool.shared);
            // On a failure the pool is dropped, which ends the threads that did start.
            pool.threads.push(Builder::new().name(name.to_owned()).spawn(move || work(&shared))?);
        }
        Ok(pool)
    }

    /// Submits the jobs to the workers, and leaves `jobs` empty.
    pub(super) fn hand_over(&self, jobs: &mut Vec<IoJob>) {
        if jobs.is_empty() {
            return;
        }
        let many = jobs.len() > 1;
        self.shared.todo.lock().jobs.extend(jobs.drain(..));
        if many {
            self.shared.work.notify_all();
        } else {
            self.shared.work.notify_one();
        }
    }

    /// Moves the results of finished jobs to `out`, and returns their number.
    pub(super) fn take_done(&self, out: &mut Vec<Completion>) -> usize {
        let mut done = self.shared.done.lock();
        let taken = done.len();
        out.append(&mut done);
        taken
    }
}

impl Drop for IoPool {
    fn drop(&mut self) {
        self.shared.todo.lock().closing = true;
        self.shared.work.notify_all();
        for thread in self.threads.drain(..) {
            // A worker's panic has already been printed, so the error is ignored.
            let _ = thread.join();
        }
    }
}

fn work(shared: &PoolState) {
    // Only reads allocate. A thread that writes thus waits without a timer.
    let mut releases = 0;
    loop {
        let job = {
            let mut todo = shared.todo.lock();
            loop {
                if let Some(job) = todo.jobs.pop_front() {
                    break job;
                }
                if todo.closing {
                    return;
                }
                if releases == 0 {
                    todo = shared.work.wait(todo).unwrap_or_else(PoisonError::into_inner);
                    continue;
                }
                let waited;
                (todo, waited) =
                    shared.work.wait_timeout(todo, IDLE_RELEASE).unwrap_or_else(PoisonError::into_inner);
                if waited.timed_out() {
                    drop(todo);
                    release_thread_memory();
                    releases -= 1;
                    todo = shared.todo.lock();
                }
            }
        };
        if matches!(job, IoJob::Read { .. }) {
            releases = IDLE_RELEASES;
        }
        let completion = job.run();
        shared.done.lock().push(completion);
        shared.waker.wake();
    }
}
