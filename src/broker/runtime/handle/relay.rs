//! Batches the wake-ups between the daemon's HTTP runtime and the storage thread (`docs/adr/0016`).
//!
//! A wake-up costs more than a small request. Requests that the runtime reads together therefore share a wake-up of the
//! storage thread and a commit, and the results of a commit wake the runtime once. Until [`run`] starts, each is immediate.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use tokio::sync::{Notify, mpsc};

use super::spin::SpinPolicy;
use super::{Answers, Handle, deliver};
use crate::broker::staging::task::Completion;
use crate::io::{Clock, Waker};

/// Messages after which the storage thread is woken at once, so that it commits them while the runtime reads more.
const BATCH: u32 = 32;

#[derive(Default)]
pub(in crate::broker::runtime) struct Relay {
    is_running: AtomicBool,
    /// Queued work that the storage thread has not been woken for.
    work: AtomicU32,
    has_work: Notify,
    /// Requests that share their task with another one. `SpinPolicy` must not take them for a single client.
    combined: AtomicU32,
    completions: Mutex<Vec<Completion>>,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relay").field("work", &self.work).finish_non_exhaustive()
    }
}

impl Relay {
    /// Wakes the storage thread for queued work, at the latest after the tasks that are ready to run now.
    pub(super) fn announce(&self, work: u32, waker: &Waker) {
        if work >= BATCH || !self.is_running() {
            return waker.nudge(work);
        }
        match self.work.fetch_add(work, Ordering::AcqRel) {
            0 => self.has_work.notify_one(),
            before if before + work >= BATCH => self.flush(waker),
            _ => {}
        }
    }

    /// Wakes the storage thread now for a task that holds this many requests.
    pub(super) fn announce_combined(&self, requests: u32, waker: &Waker) {
        self.combined.fetch_add(requests.saturating_sub(1), Ordering::Relaxed);
        self.work.fetch_add(requests, Ordering::AcqRel);
        self.flush(waker);
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Acquire)
    }

    fn flush(&self, waker: &Waker) {
        if let work @ 1.. = self.work.swap(0, Ordering::AcqRel) {
            waker.nudge(work);
        }
    }

    /// Completes durable tasks. If it returns true, they wait for the next batch of answers, which may be empty.
    pub(in crate::broker::runtime) fn complete(&self, tasks: impl Iterator<Item = Completion>) -> bool {
        let is_deferred = self.is_running();
        match is_deferred {
            true => self.completions.lock().unwrap_or_else(PoisonError::into_inner).extend(tasks),
            false => tasks.for_each(|complete| complete()),
        }
        is_deferred
    }
}

/// Replaces `dispatch` for the life of the broker. For a single fast client, the storage thread polls; see `SpinPolicy`.
pub(crate) async fn run(handle: Handle, mut batches: mpsc::UnboundedReceiver<Answers>, spin_us: u32) {
    let waking = tokio::spawn(wake_storage(handle.clone()));
    let (relay, waker) = (handle.relay(), &handle.inner.waker);
    relay.is_running.store(true, Ordering::Release);
    let (clock, mut policy, mut tasks) = (Clock::system(), SpinPolicy::new(spin_us), Vec::new());
    while let Some(batch) = batches.recv().await {
        std::mem::swap(&mut tasks, &mut relay.completions.lock().unwrap_or_else(PoisonError::into_inner));
        let combined = relay.combined.swap(0, Ordering::Relaxed) as usize;
        let responses = tasks.len() + batch.replies.len() + combined;
        tasks.drain(..).for_each(|complete| complete());
        waker.set_spin_us(policy.spin_us(clock.boot_us(), responses, waker.is_spinning()));
        deliver(&handle, batch);
    }
    waking.abort();
    relay.completions.lock().unwrap_or_else(PoisonError::into_inner).clear();
}

async fn wake_storage(handle: Handle) {
    loop {
        handle.relay().has_work.notified().await;
        handle.relay().flush(&handle.inner.waker);
    }
}
