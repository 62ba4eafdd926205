//! The implementation of `Ring` for the simulated disk.
//!
//! Each attempt of an operation ends after a random delay, so completions arrive in any order. The state machine of the
//! real backends, `WriteProgress`, decides what follows each attempt of a write.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::SimFile;
use super::machine::Machine;
use crate::io::progress::{SyncMethod, WriteProgress, WriteStep};
use crate::io::{AlignedBuf, BLOCK_BYTES, Completion, ManualClock, ReadAt, Ring, Waker};
use crate::sync::Mutex;

/// Maximum duration of one attempt, in microseconds.
const SLOWEST_US: u64 = 300;

enum SimOperation {
    Write {
        file: Arc<SimFile>,
        position: u64,
        data: Arc<AlignedBuf>,
        progress: WriteProgress,
        step: WriteStep,
    },
    Read {
        file: Arc<dyn ReadAt>,
        position: u64,
        bytes: usize,
    },
}

/// The ring of one simulated process.
pub struct SimRing {
    machine: Arc<Mutex<Machine>>,
    process: u64,
    clock: ManualClock,
    /// The simulated time that this ring has spent waiting, in microseconds.
    now: u64,
    /// Each unfinished operation, with the time at which its next attempt ends and its token.
    queue: Vec<(u64, u64, SimOperation)>,
    waker: Waker,
}

impl SimRing {
    pub(super) fn new(machine: Arc<Mutex<Machine>>, process: u64, clock: ManualClock) -> io::Result<SimRing> {
        Ok(SimRing { machine, process, clock, now: 0, queue: Vec::new(), waker: Waker::new()? })
    }

    fn enqueue(&mut self, token: u64, operation: SimOperation) {
        let ends = self.now + self.machine.lock().chance.below(SLOWEST_US);
        if self.queue.last().is_some_and(|(other, ..)| ends < *other) {
            self.machine.lock().seen.reordered += 1;
        }
        self.queue.push((ends, token, operation));
    }

    fn pass(&mut self, until: u64) {
        if until > self.now {
            self.clock.advance_us(until - self.now);
            self.now = until;
        }
    }

    /// Runs one attempt. Returns the final result, or `Err` with the operation if it needs another attempt.
    fn attempt(&self, operation: SimOperation) -> Result<io::Result<Option<bytes::Bytes>>, SimOperation> {
        match operation {
            SimOperation::Read { file, position, bytes } => Ok(file.read_at(position, bytes).map(Some)),
            SimOperation::Write { file, position, data, mut progress, step } => {
                let mut machine = self.machine.lock();
                let step = match step {
                    WriteStep::Write { from } => {
                        let rest = data.as_slice().get(from..).unwrap_or_default();
                        let wrote =
                            machine.write_once(self.process, &file.inode, position + from as u64, rest);
                        let whole = wrote == Ok(rest.len());
                        progress.write_ended(wrote);
                        progress.sync_ended(if whole {
                            sync(&mut machine, self.process, &file)
                        } else {
                            Err(rustix::io::Errno::CANCELED)
                        })
                    }
                    WriteStep::Sync => progress.sync_ended(sync(&mut machine, self.process, &file)),
                    other => other,
                };
                match step {
                    WriteStep::Done => Ok(Ok(None)),
                    WriteStep::Failed(failure) => Ok(Err(failure.error())),
                    step => Err(SimOperation::Write { file, position, data, progress, step }),
                }
            }
        }
    }
}

fn sync(machine: &mut Machine, process: u64, file: &SimFile) -> Result<(), rustix::io::Errno> {
    machine.sync(process, &file.inode).map_err(|_| rustix::io::Errno::IO)
}

impl Drop for SimRing {
    /// Applies a random prefix of each write in flight, as a crash would.
    fn drop(&mut self) {
        let mut machine = self.machine.lock();
        if machine.process != self.process {
            return;
        }
        for (_, _, operation) in self.queue.drain(..) {
            if let SimOperation::Write { file, position, data, .. } = operation {
                machine.seen.partial_in_flight += 1;
                let blocks = machine.chance.index(data.len().div_ceil(BLOCK_BYTES) + 1);
                let part = data.as_slice().get(..blocks * BLOCK_BYTES).unwrap_or(data.as_slice());
                file.inode.lock().write(position, part);
            }
        }
    }
}

impl Ring for SimRing {
    type File = SimFile;

    fn write_sync(&mut self, file: &Arc<SimFile>, position: u64, data: Arc<AlignedBuf>, token: u64) {
        let (progress, step) = WriteProgress::start(data.len(), SyncMethod::Linked);
        self.enqueue(token, SimOperation::Write { file: Arc::clone(file), position, data, progress, step });
    }

    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64) {
        self.enqueue(token, SimOperation::Read { file: Arc::clone(file), position, bytes });
    }

    fn submit(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        let limit = timeout
            .map(|timeout| self.now.saturating_add(u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX)));
        let first = self.queue.iter().map(|(ends, ..)| *ends).min();
        let until = if self.waker.disarm() {
            self.now + 30 // A step after a wake-up takes some time too.
        } else {
            // Every wait advances the time by at least 1 µs, so that a caller that only polls still makes progress.
            limit.into_iter().chain(first).min().unwrap_or(self.now).max(self.now + 1)
        };
        self.pass(until);
        let now = self.now;
        let (mut due, waiting): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.queue).into_iter().partition(|(ends, ..)| *ends <= now);
        self.queue = waiting;
        due.sort_by_key(|(ends, token, _)| (*ends, *token));
        for (_, token, operation) in due {
            match self.attempt(operation) {
                Ok(result) => out.push(Completion { token, result }),
                Err(operation) => self.enqueue(token, operation),
            }
        }
        Ok(())
    }

    fn waker(&self) -> Waker {
        self.waker.clone()
    }

    fn name(&self) -> &'static str {
        "sim"
    }
}
