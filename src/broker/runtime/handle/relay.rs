//! Batches the wake-ups between the daemon's HTTP runtime and the storage thread (`docs/adr/0016`).
//!
//! A wake-up costs more than a small request. Requests that the runtime reads together therefore share a wake-up of the
//! storage thread and a commit, and the results of a commit wake the runtime once. Until [`run`] starts, each is immediate.
//!
//! A request that is alone has nothing to share, and the detour only delays it. After several such requests in a row, both
//! wake-ups are immediate too, until two requests overlap. A wrong guess costs time, but never changes a result.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};

use tokio::sync::{Notify, mpsc};

use super::spin::SpinPolicy;
use super::{Answers, Handle};
use crate::broker::runtime::compat::channel::deliver;
use crate::broker::staging::task::AnyTask;
use crate::io::{Clock, Waker};
use crate::sync::Mutex;
use crate::tasks;

/// Messages after which the storage thread is woken at once, so that it commits them while the runtime reads more.
const BATCH: u32 = 32;

/// Requests in a row that must have been alone before the next one is expected to be.
const ALONE_AFTER: u8 = 8;

#[derive(Default)]
pub(in crate::broker::runtime) struct Relay {
    is_running: AtomicBool,
    /// Queued work that the storage thread has not been woken for.
    work: AtomicU32,
    has_work: Notify,
    /// Requests that share their task with another one. `SpinPolicy` must not take them for a single client.
    combined: AtomicU32,
    /// Requests in a row that were alone. It wraps around, so that sharing is tried again: on a very fast disk, the requests
    /// of many clients may never overlap while each is submitted at once.
    alone: AtomicU8,
    outbox: Mutex<Option<Outbox>>,
}

/// What the storage thread uses while the relay runs.
struct Outbox {
    tasks: Vec<AnyTask>,
    policy: SpinPolicy,
    waker: Waker,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relay").field("work", &self.work).finish_non_exhaustive()
    }
}

impl Relay {
    /// Wakes the storage thread for queued work, at the latest after the tasks that are ready to run now.
    pub(super) fn announce(&self, work: u32, waker: &Waker) {
        if work >= BATCH || !self.is_batching() {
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

    /// Whether a request should wait for those that the runtime reads with it.
    pub(super) fn is_batching(&self) -> bool {
        self.is_running.load(Ordering::Acquire) && self.alone.load(Ordering::Relaxed) < ALONE_AFTER
    }

    fn flush(&self, waker: &Waker) {
        if let work @ 1.. = self.work.swap(0, Ordering::AcqRel) {
            waker.nudge(work);
        }
    }

    /// Takes finished tasks, while `has_others` says that more wait for a commit. Returns `true` if the relay completes
    /// them, which it does when it receives the next batch.
    pub(in crate::broker::runtime) fn complete(&self, tasks: &mut Vec<AnyTask>, has_others: bool) -> bool {
        if let Some(Outbox { tasks: relayed, policy, waker }) = &mut *self.outbox.lock() {
            let responses = tasks.len() + self.combined.swap(0, Ordering::Relaxed) as usize;
            waker.set_spin_us(policy.spin_us(Clock::system().boot_us(), responses, waker.is_spinning()));
            let is_alone = responses == 1 && !has_others && relayed.is_empty();
            let alone = if is_alone { self.alone.load(Ordering::Relaxed).wrapping_add(1) } else { 0 };
            self.alone.store(alone, Ordering::Relaxed);
            if alone < ALONE_AFTER {
                relayed.append(tasks);
                return true;
            }
        }
        tasks.drain(..).for_each(|task| task.complete());
        false
    }
}

/// Empties the relay however it ends. A result can hold a handle, which would keep the relay and itself alive.
struct RelayGuard<'a>(&'a Relay);

impl Drop for RelayGuard<'_> {
    fn drop(&mut self) {
        self.0.is_running.store(false, Ordering::Release);
        self.0.outbox.lock().take();
    }
}

/// Runs for the life of the broker. For a single fast client, the storage thread polls; see `SpinPolicy`.
pub(crate) async fn run(handle: Handle, batches: mpsc::UnboundedReceiver<Answers>, spin_us: u32) {
    let waking = tasks::spawn(wake_storage(handle.clone()));
    complete_tasks(handle, batches, spin_us).await;
    waking.abort();
}

pub(in crate::broker::runtime) async fn complete_tasks(
    handle: Handle,
    mut batches: mpsc::UnboundedReceiver<Answers>,
    spin_us: u32,
) {
    let (relay, waker, mut tasks) = (handle.relay(), handle.inner.waker.clone(), Vec::new());
    *relay.outbox.lock() = Some(Outbox { tasks: Vec::new(), policy: SpinPolicy::new(spin_us), waker });
    relay.is_running.store(true, Ordering::Release);
    let _running = RelayGuard(relay);
    while let Some(batch) = batches.recv().await {
        if let Some(outbox) = &mut *relay.outbox.lock() {
            std::mem::swap(&mut tasks, &mut outbox.tasks);
        }
        tasks.drain(..).for_each(|task| task.complete());
        deliver(&handle, batch);
    }
}

pub(in crate::broker::runtime) async fn wake_storage(handle: Handle) {
    loop {
        handle.relay().has_work.notified().await;
        handle.relay().flush(&handle.inner.waker);
    }
}
