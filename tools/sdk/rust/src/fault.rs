//! What a test shares with the worker that it runs: faults to inject, and whether work is in progress.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum FaultKind {
    LoseRequest,
    LoseResponse,
    CrashAfterCall,
}

/// A failure of one call of a handler.
#[derive(Clone, Debug)]
#[must_use]
pub struct Fault {
    kind: FaultKind,
    queue: Option<String>,
    times: u32,
}

impl Fault {
    fn new(kind: FaultKind) -> Fault {
        Fault { kind, queue: None, times: 1 }
    }

    /// The handler runs, and its result is discarded. An effect's outcome is unknown, and a consumer's message fails.
    pub fn lose_response() -> Fault {
        Fault::new(FaultKind::LoseResponse)
    }

    /// Like [`lose_response`](Fault::lose_response), but the handler is not called.
    pub fn lose_request() -> Fault {
        Fault::new(FaultKind::LoseRequest)
    }

    /// The handler runs, and then the lease ends without a report, as after a crash.
    pub fn crash_after_call() -> Fault {
        Fault::new(FaultKind::CrashAfterCall)
    }

    /// Affects only the handlers of this queue.
    pub fn queue(self, queue: impl Into<String>) -> Fault {
        Fault { queue: Some(queue.into()), ..self }
    }

    /// Affects this many calls instead of one.
    pub fn times(self, times: u32) -> Fault {
        Fault { times, ..self }
    }
}

#[derive(Default)]
pub(crate) struct TestRun {
    faults: Mutex<Vec<Fault>>,
    /// The contracts are established.
    pub(crate) has_started: AtomicBool,
    pub(crate) batches_started: AtomicU64,
    pub(crate) batches_reported: AtomicU64,
}

impl TestRun {
    /// The faults that have yet to fire.
    pub(crate) fn faults(&self) -> MutexGuard<'_, Vec<Fault>> {
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        faults.retain(|fault| fault.times > 0);
        faults
    }

    pub(crate) fn take_fault(&self, queue: &str) -> Option<FaultKind> {
        let mut faults = self.faults();
        let fault = faults.iter_mut().find(|fault| fault.queue.as_ref().is_none_or(|only| only == queue))?;
        fault.times -= 1;
        Some(fault.kind)
    }
}
