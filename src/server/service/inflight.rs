//! The memory that requests and responses share: `limits.inflight_bytes` (`docs/adr/0050`).
//!
//! Invariants:
//! - Memory is charged before it is allocated, and released when its [`Charge`] is dropped.
//! - Producers and large requests leave a quarter of the pool to the requests that drain queues.
//! - Responses that wait for their clients take about half of the pool at most, so slow readers cannot stop producers.
//! - Lowering the ceiling never revokes a charge.

pub(crate) mod account;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

pub(crate) use comb_broker::protocol::ResponseMemory;
use tokio::sync::Notify;

use super::{Error, ErrorKind};

/// How full a charge may make the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Three quarters: pushes, listings and everything else that can be retried later without harm.
    Normal,
    /// Seven eighths: the incomplete body of a `Drain` request, so that slow clients cannot take the whole reserve.
    Upload,
    /// All of it: pops, acks, lease extensions and deletions.
    Drain,
}

/// The maximum of `Pool::used_bytes`, which `tests/allocation` reads and resets.
#[cfg(feature = "sim")]
pub(crate) static PEAK: AtomicU64 = AtomicU64::new(0);

/// The bytes in flight, and their limit.
#[derive(Debug)]
pub(crate) struct Pool {
    limit: u64,
    /// At most `limit`.
    ceiling: AtomicU64,
    used: AtomicU64,
    /// The part of `used` in finished responses that are being sent.
    sending: AtomicU64,
    /// Bytes that responses are waiting for.
    waiting: AtomicU64,
    /// The part of `waiting` that new requests of normal priority leave free.
    wanted: AtomicU64,
    released: Notify,
}

impl Pool {
    pub(crate) fn new(limit: u64) -> Arc<Pool> {
        Arc::new(Pool {
            limit,
            ceiling: AtomicU64::new(limit),
            used: AtomicU64::new(0),
            sending: AtomicU64::new(0),
            waiting: AtomicU64::new(0),
            wanted: AtomicU64::new(0),
            released: Notify::new(),
        })
    }

    /// The sum of all charges.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used.load(SeqCst)
    }

    /// Moves the ceiling for new charges. A value above `limits.inflight_bytes` is clamped.
    pub(crate) fn set_available(&self, bytes: u64) {
        let bytes = bytes.min(self.limit);
        if self.ceiling.swap(bytes, SeqCst) < bytes {
            self.released.notify_waiters();
        }
    }

    /// An empty charge, which grows with its request.
    pub(crate) fn charge(self: &Arc<Pool>, priority: Priority) -> Charge {
        self.charged(0, priority)
    }

    fn charged(self: &Arc<Pool>, bytes: u64, priority: Priority) -> Charge {
        Charge { pool: Arc::clone(self), bytes: AtomicU64::new(bytes), priority, sending: 0 }
    }

    /// Waits until a response of this size fits.
    ///
    /// Stored messages must stay readable whatever the limit is, so a response that exceeds three quarters of the pool is
    /// admitted when that much is free. It is charged in full. It never waits for the memory of its own request.
    pub(crate) async fn wait_for(self: &Arc<Pool>, bytes: u64, priority: Priority) -> Charge {
        if let Some(charge) = self.try_response(bytes, priority) {
            return charge;
        }
        Box::pin(self.wait(account::held_bytes(), bytes, priority)).await;
        self.charged(bytes, priority)
    }

    /// Like `wait_for`, if the response fits now.
    pub(crate) fn try_response(self: &Arc<Pool>, bytes: u64, priority: Priority) -> Option<Charge> {
        self.admit_response(account::held_bytes(), bytes, priority).then(|| self.charged(bytes, priority))
    }

    async fn wait(&self, held: u64, bytes: u64, priority: Priority) {
        struct Counted<'a>(&'a AtomicU64, u64);
        impl Drop for Counted<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(self.1, SeqCst);
            }
        }
        fn count(total: &AtomicU64, bytes: u64) -> Counted<'_> {
            total.fetch_add(bytes, SeqCst);
            Counted(total, bytes)
        }
        let _waiting = count(&self.waiting, bytes.max(1));
        let mut _wanted = None;
        loop {
            let mut released = pin!(self.released.notified());
            released.as_mut().enable();
            if self.admit_response(held, bytes, priority) {
                return;
            }
            // Only responses that drain queues hold back new requests, and only if that makes them fit.
            _wanted =
                (priority == Priority::Drain && self.may_send(bytes)).then(|| count(&self.wanted, bytes));
            released.await;
        }
    }

    /// Whether the responses that are being sent leave capacity for this one. A small one never waits for them.
    fn may_send(&self, bytes: u64) -> bool {
        let (ceiling, sending) = (self.ceiling.load(SeqCst), self.sending.load(SeqCst));
        bytes <= ceiling / 32 || sending <= ceiling / 16 || sending + bytes <= ceiling / 2
    }

    /// Adds `bytes` to a response that already holds `held`.
    fn admit_response(&self, held: u64, bytes: u64, priority: Priority) -> bool {
        let ceiling = self.ceiling.load(SeqCst);
        let shared = ceiling - ceiling / 4;
        let full = if priority == Priority::Drain { ceiling } else { shared };
        self.may_send(bytes)
            && self.add_if(bytes, |used| {
                let others = used.saturating_sub(held);
                others + (held + bytes).min(shared) <= full || others <= ceiling / 16
            })
    }

    /// Adds `bytes` to a request that already holds `held`.
    fn admit(&self, held: u64, bytes: u64, priority: Priority) -> bool {
        let ceiling = self.ceiling.load(Relaxed);
        let small = ceiling / 16;
        let full = match priority {
            Priority::Drain if held + bytes <= ceiling / 4 => ceiling,
            Priority::Upload if held + bytes <= small => ceiling - ceiling / 8,
            _ => (ceiling - ceiling / 4).saturating_sub(self.wanted.load(Relaxed)),
        };
        // A request that is alone, except for a few small ones, may use the reserve.
        self.add_if(bytes, |used| {
            used + bytes <= if used.saturating_sub(held) <= small { ceiling } else { full }
        })
    }

    fn add_if(&self, bytes: u64, fits: impl Fn(u64) -> bool) -> bool {
        let before = self.used.fetch_update(SeqCst, SeqCst, |used| fits(used).then(|| used + bytes));
        #[cfg(feature = "sim")]
        PEAK.fetch_max(before.map_or(0, |used| used + bytes), Relaxed);
        before.is_ok()
    }

    fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, SeqCst);
        if self.waiting.load(SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }

    /// The rejection of a charge that does not fit now.
    #[cold]
    pub(crate) fn full(&self) -> Error {
        let (limit, ceiling) = (self.limit, self.ceiling.load(Relaxed));
        Error::overloaded(if ceiling < limit {
            format!(
                "stored state leaves {ceiling} of {limit} bytes (limits.inflight_bytes) for requests and responses, \
                 which is not enough for this request now; retry later, send smaller requests or raise memory.limit"
            )
        } else {
            format!(
                "request and response bodies have reached the memory limit of {limit} bytes (limits.inflight_bytes); \
                 retry later"
            )
        }).with("oversized", ceiling < limit)
    }

    #[cold]
    fn too_large(&self, bytes: u64) -> Error {
        let text = format!(
            "the request needs {bytes} bytes of memory or more for its body, its items and its response, and the limit \
             is {} (limits.inflight_bytes); send it in parts, or raise the limit",
            self.limit
        );
        Error::new(ErrorKind::TooLarge, "body_too_large", text)
    }
}

impl ResponseMemory for Pool {
    fn free_bytes(&self) -> u64 {
        let ceiling = self.ceiling.load(Relaxed);
        // In a full pool, a small pop waits for the next release.
        let free = ceiling.saturating_sub(self.used.load(Relaxed)).max(ceiling / 16);
        // A response is charged somewhat more than half of the result. The third `unsent` keeps that within `may_send`.
        let unsent = self.sending.load(Relaxed) + self.waiting.load(Relaxed);
        free.min(ceiling.saturating_sub(3 * unsent).max(ceiling / 64))
    }
}

/// A share of the pool, which is released when it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    pool: Arc<Pool>,
    bytes: AtomicU64,
    priority: Priority,
    /// Its share of `Pool::sending`.
    sending: u64,
}

impl Charge {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Charges `bytes` more, or nothing.
    ///
    /// # Errors
    /// `body_too_large` if the total exceeds `limits.inflight_bytes`, and `overloaded` if it does not fit now.
    pub(crate) fn add(&self, bytes: u64) -> Result<(), Error> {
        self.add_as(bytes, self.priority)
    }

    /// Like `add`, for a part of a body whose end has not arrived.
    pub(crate) fn add_incomplete(&self, bytes: u64) -> Result<(), Error> {
        self.add_as(bytes, if self.priority == Priority::Drain { Priority::Upload } else { self.priority })
    }

    fn add_as(&self, bytes: u64, priority: Priority) -> Result<(), Error> {
        let held = self.bytes();
        let total = held.saturating_add(bytes);
        if total > self.pool.limit {
            return Err(self.pool.too_large(total));
        }
        if !self.pool.admit(held, bytes, priority) {
            return Err(self.pool.full());
        }
        self.bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    /// Waits until `bytes` more fit, as for [`Pool::wait_for`]. The bytes already held do not count against them, so a
    /// response never waits for itself.
    pub(crate) async fn extend(&self, bytes: u64) {
        if !self.pool.admit_response(self.bytes(), bytes, self.priority) {
            self.pool.wait(self.bytes(), bytes, self.priority).await;
        }
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Sets the charge to the size of memory that is in use, even if the pool is full.
    pub(crate) fn resize(&self, bytes: u64) {
        match bytes.checked_sub(self.bytes()) {
            Some(more) => {
                self.pool.add_if(more, |_| true);
                self.bytes.fetch_add(more, Relaxed);
            }
            None => self.shrink_to(bytes),
        }
    }

    /// Turns it into the charge of a finished response of this size, which is held until the client has read that.
    pub(crate) fn for_sending(mut self, bytes: u64) -> Charge {
        // It is counted first, because the release can wake a response that checks it.
        self.pool.sending.fetch_add(bytes, SeqCst);
        self.sending += bytes;
        self.resize(bytes);
        self
    }

    /// Moves all bytes to a new charge.
    fn take(&self) -> Charge {
        self.pool.charged(self.bytes.swap(0, Relaxed), self.priority)
    }

    /// Releases whatever exceeds `bytes`.
    pub(crate) fn shrink_to(&self, bytes: u64) {
        let held = self.bytes.fetch_min(bytes, Relaxed);
        if held > bytes {
            self.pool.release(held - bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if self.sending > 0 {
            self.pool.sending.fetch_sub(self.sending, SeqCst);
        }
        match *self.bytes.get_mut() {
            0 => {}
            bytes => self.pool.release(bytes),
        }
    }
}

#[cfg(test)]
mod tests;
