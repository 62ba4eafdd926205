//! Batches the wake-ups between the daemon's HTTP runtime and the storage thread (`docs/adr/0016`).
//!
//! Waking a thread costs more than a small request. A request therefore only notifies the Tokio task `wake_storage`,
//! which runs after the other connections that are ready, and wakes the storage thread once for all of their requests.
//! In the other direction, the storage thread puts the results of a commit into an outbox and wakes `complete_tasks`
//! once, which sends each result to its caller. Until [`run`] has started, nothing is batched.
//!
//! Batching only delays a request that overlaps with no other. After `ALONE_AFTER` such requests in a row, both
//! directions bypass the relay until two requests overlap again. This heuristic affects latency, but never a result.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};

use comb_storage::io::{Clock, Waker};
use comb_storage::sync::Mutex;
use tokio::sync::Notify;

use super::Handle;
use super::spin::SpinPolicy;
use crate::staging::task::AnyTask;
use crate::tasks;

/// When this many messages are queued, the storage thread is woken at once, so that it commits them while the runtime
/// reads more requests.
const BATCH: u32 = 32;

/// Batching stops after this many consecutive requests that overlapped with no other.
const ALONE_AFTER: u8 = 8;

#[derive(Default)]
pub(in crate::runtime) struct Relay {
    is_running: AtomicBool,
    /// The number of queued messages for which the storage thread has not been woken yet.
    work: AtomicU32,
    has_work: Notify,
    /// The number of requests that were combined into another request's task. They are added to the number of
    /// responses, so that `SpinPolicy` does not mistake a combined push for a single client.
    combined: AtomicU32,
    /// The number of consecutive requests that overlapped with no other. It wraps around, so that batching is tried
    /// again: on a very fast disk, the requests of many clients may never overlap while each is submitted at once.
    alone: AtomicU8,
    outbox: Mutex<Option<Outbox>>,
}

/// The finished tasks that wait for `complete_tasks`, and the state for deciding whether the storage thread polls.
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
    /// Wakes the storage thread for `work` newly queued messages, at the latest after the Tokio tasks that are ready
    /// now have run.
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

    /// Wakes the storage thread at once for a task that combines this many requests.
    pub(super) fn announce_combined(&self, requests: u32, waker: &Waker) {
        self.combined.fetch_add(requests.saturating_sub(1), Ordering::Relaxed);
        self.work.fetch_add(requests, Ordering::AcqRel);
        self.flush(waker);
    }

    /// Whether wake-ups are being batched, so that a request waits for others that arrive with it.
    pub(super) fn is_batching(&self) -> bool {
        self.is_running.load(Ordering::Acquire) && self.alone.load(Ordering::Relaxed) < ALONE_AFTER
    }

    fn flush(&self, waker: &Waker) {
        if let work @ 1.. = self.work.swap(0, Ordering::AcqRel) {
            waker.nudge(work);
        }
    }

    /// Called by the storage thread with released results; `has_others` says that more results wait for a commit.
    /// Returns `true` if the tasks were put into the outbox, and the caller must then wake `complete_tasks`. Otherwise
    /// their results have been sent directly.
    pub(in crate::runtime) fn complete(&self, tasks: &mut Vec<AnyTask>, has_others: bool) -> bool {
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

/// Empties the outbox when `complete_tasks` ends or is cancelled. A result can hold a `Handle`, which would form a
/// reference cycle with the relay.
struct RelayGuard<'a>(&'a Relay);

impl Drop for RelayGuard<'_> {
    fn drop(&mut self) {
        self.0.is_running.store(false, Ordering::Release);
        self.0.outbox.lock().take();
    }
}

/// Runs both directions of the relay until the storage thread ends. `spin_us` is how long that thread may poll for the
/// next request of a single fast client; see `SpinPolicy`.
pub async fn run(handle: Handle, spin_us: u32) {
    let waking = tasks::spawn(wake_storage(handle.clone()));
    complete_tasks(handle, spin_us).await;
    waking.abort();
}

pub(in crate::runtime) async fn complete_tasks(handle: Handle, spin_us: u32) {
    let mut wakeups = handle.inner.relay_wakeups.lock().take().expect("a broker has one relay");
    let (relay, waker, mut tasks) = (handle.relay(), handle.inner.waker.clone(), Vec::new());
    *relay.outbox.lock() = Some(Outbox { tasks: Vec::new(), policy: SpinPolicy::new(spin_us), waker });
    relay.is_running.store(true, Ordering::Release);
    let _running = RelayGuard(relay);
    while wakeups.recv().await.is_some() {
        if let Some(outbox) = &mut *relay.outbox.lock() {
            std::mem::swap(&mut tasks, &mut outbox.tasks);
        }
        tasks.drain(..).for_each(|task| task.complete());
    }
}

pub(in crate::runtime) async fn wake_storage(handle: Handle) {
    loop {
        handle.relay().has_work.notified().await;
        handle.relay().flush(&handle.inner.waker);
    }
}
