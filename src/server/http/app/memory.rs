//! Publishes the memory of the HTTP layer and of the process to the budget, and applies what the budget leaves.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use comb_broker::memory::{Limit, Part, Priority, Shares, scale_buffers_to};
use comb_broker::tasks;
use comb_storage::io::{
    Usage, machine_memory, memory_limit, release_thread_memory, release_when_freed, trim_heap,
};

use crate::http::App;

const INTERVAL: Duration = Duration::from_millis(100);

/// The interval while at least `AMPLE_BYTES` are free.
const AMPLE_INTERVAL: Duration = Duration::from_secs(1);
const AMPLE_BYTES: u64 = 2 << 30;

/// How often the limit of the cgroup is read.
const LIMIT_INTERVAL: Duration = Duration::from_millis(500);

/// Unexplained memory counts once it has lasted for this many samples. Most of it is free memory after a burst.
const SAMPLES: usize = 10;

/// Index files and compactions can free and allocate tens of MiB between two samples. So close to the limit, freed memory
/// must not wait for the next release.
const CLOSE_BYTES: u64 = 96 << 20;

/// An idle connection, and one that has sent a large body.
const CONNECTION_BYTES: (u64, u64) = (28 << 10, 384 << 10);

/// One connection is always allowed for this many bytes of the limit.
const LIMIT_PER_CONNECTION: u64 = 1 << 20;

/// The open client connections, and how many the memory allows.
#[derive(Debug)]
pub(in crate::http) struct Connections {
    open: AtomicU64,
    allowed: AtomicU64,
}

impl Default for Connections {
    fn default() -> Connections {
        Connections { open: AtomicU64::new(0), allowed: AtomicU64::new(u64::MAX) }
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Counted(Arc<Connections>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connections {
    /// Waits until there is memory for one more. As at `limits.connections`, clients wait in the kernel's backlog.
    pub(crate) async fn wait_for_memory(&self) {
        while self.open.load(Ordering::Relaxed) >= self.allowed.load(Ordering::Relaxed) {
            tokio::time::sleep(INTERVAL / 10).await;
        }
    }

    pub(crate) fn count(self: &Arc<Self>) -> Counted {
        self.open.fetch_add(1, Ordering::Relaxed);
        Counted(Arc::clone(self))
    }
}

/// Publishes the parts that the HTTP layer owns, and returns the anonymous memory of the process.
pub(in crate::http) fn publish(app: &App) -> u64 {
    let budget = &app.status.memory;
    budget.set(Part::Base, Shares::BASE_BYTES);
    budget.set(Part::Requests, app.inflight.used_bytes());
    budget.set(Part::Connections, app.connections.open.load(Ordering::Relaxed) * CONNECTION_BYTES.0);
    budget.set(Part::Ephemeral, app.ephemeral.memory_bytes());
    // A long query holds the history. Its size changes once a minute.
    if let Ok(history) = app.history.try_lock() {
        budget.set(Part::Metrics, history.memory_bytes());
    }
    let anonymous = Usage::now().anonymous_bytes;
    budget.anonymous.set(anonymous);
    anonymous
}

/// Runs until it is dropped.
pub(in crate::http) async fn watch(app: Arc<App>) {
    let (budget, mut unexplained) = (&app.status.memory, VecDeque::from([0; SAMPLES]));
    let mut is_short = false;
    for round in 0_usize.. {
        let anonymous = publish(&app);
        let mut interval = INTERVAL;
        if let Some(shares) = budget.shares() {
            let bytes = anonymous.saturating_sub(shares.sizes.total());
            unexplained.pop_front();
            unexplained.push_back(bytes);
            budget.other.set(unexplained.iter().copied().min().unwrap_or(0));
            let limit = shares.limit.bytes;
            release_when_freed(anonymous + CLOSE_BYTES > limit);
            // Near the limit, requests cannot wait for that: the buffers of their connections grow at once.
            let other = if anonymous > limit / 8 * 5 { bytes } else { budget.other.get() };
            apply(&app, &Shares { other, ..shares }, &mut is_short);
            if bytes > limit / 32 && (anonymous > limit / 4 * 3 || round % 2 == 0) {
                // It fails only while the runtime shuts down.
                let _ = tasks::spawn_blocking(trim_heap).await;
                // Each thread has free memory of its own.
                release_thread_memory();
                app.handle().into_iter().for_each(|handle| handle.release_memory());
            }
            if shares.headroom(Priority::Produce) >= AMPLE_BYTES {
                interval = AMPLE_INTERVAL;
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Follows a limit that changes while the daemon runs, as when Kubernetes resizes a pod. Runs until it is dropped.
pub(in crate::http) async fn follow_limit(app: &App) {
    let (budget, mut previous) = (&app.status.memory, None);
    loop {
        if let Some(old) = budget.limit()
            && let Some(new) = Limit::lowest(old.setting, machine_memory(), memory_limit())
        {
            // A file that could not be read looks like a higher limit, so a rise must be seen twice.
            let is_confirmed = previous.replace(new) == Some(new);
            if new.bytes < old.bytes || (new != old && is_confirmed) {
                tracing::info!(
                    from = old.bytes,
                    bytes = new.bytes,
                    source = new.source,
                    "the memory limit has changed"
                );
                budget.set_limit(new);
                scale_buffers_to(new);
                budget.shares().inspect(|shares| apply(app, shares, &mut true));
                // This wakes the storage thread, which resizes its caches.
                app.handle().into_iter().for_each(|handle| handle.release_memory());
            }
        }
        tokio::time::sleep(LIMIT_INTERVAL).await;
    }
}

/// Tells the request pool, the ephemeral queues and the listener what they may use.
fn apply(app: &App, shares: &Shares, is_short: &mut bool) {
    app.inflight.set_available(shares.for_requests());
    app.ephemeral.allow_growth(shares.headroom(Priority::Produce));
    let open = app.connections.open.load(Ordering::Relaxed);
    let more = shares.headroom(Priority::Consume) / CONNECTION_BYTES.1;
    let allowed = (open + more).max(shares.limit.bytes / LIMIT_PER_CONNECTION);
    app.connections.allowed.store(allowed, Ordering::Relaxed);
    if !std::mem::replace(is_short, open >= allowed) && *is_short {
        tracing::warn!(open, "new connections have to wait for memory: {}", shares.summary());
    }
}
