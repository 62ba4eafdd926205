//! Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::subscription::MAX_BACKOFF;

const FIRST_DELAY: Duration = Duration::from_secs(1);

/// Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time.
pub(crate) struct Breaker {
    queue: String,
    state: Mutex<State>,
}

struct State {
    limit: usize,
    /// One message that keeps failing says nothing about the others, so each operation counts once.
    unknown: HashSet<String>,
    probing: bool,
    delay: Duration,
    probe_at: Instant,
    pop_at: Instant,
}

impl State {
    fn is_open(&self) -> bool {
        (1..=self.unknown.len()).contains(&self.limit)
    }

    fn blocks(&self, until: Instant) -> bool {
        self.is_open() && (self.probing || Instant::now() < until)
    }
}

/// The permission to call the handler once.
pub(crate) struct Admission<'a> {
    breaker: &'a Breaker,
    is_probe: bool,
}

impl Breaker {
    pub(crate) fn new(queue: String, limit: usize) -> Breaker {
        let (unknown, now) = (HashSet::new(), Instant::now());
        let state =
            State { limit, unknown, probing: false, delay: Duration::ZERO, probe_at: now, pop_at: now };
        Breaker { queue, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state().is_open()
    }

    /// Returns when a message may be popped.
    pub(crate) async fn wait(&self) {
        while !self.take_pop() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn take_pop(&self) -> bool {
        let mut state = self.state();
        let may_pop = !state.blocks(state.probe_at.max(state.pop_at));
        if may_pop {
            state.pop_at = Instant::now() + FIRST_DELAY;
        }
        may_pop
    }

    pub(crate) fn admit(&self) -> Option<Admission<'_>> {
        let mut state = self.state();
        if state.blocks(state.probe_at) {
            return None;
        }
        let is_probe = state.is_open();
        state.probing |= is_probe;
        Some(Admission { breaker: self, is_probe })
    }

    pub(crate) fn known(&self) {
        let mut state = self.state();
        if state.is_open() {
            tracing::warn!(queue = self.queue, "resuming the effect: an outcome is known again");
        }
        state.unknown.clear();
        state.delay = Duration::ZERO;
    }

    pub(crate) fn unknown(&self, operation: &str) {
        let mut state = self.state();
        if state.unknown.len() < state.limit {
            state.unknown.insert(operation.to_owned());
        } else if !state.probing {
            return;
        }
        if state.is_open() {
            let delay = (state.delay * 2).clamp(FIRST_DELAY, MAX_BACKOFF);
            (state.delay, state.probe_at) = (delay, Instant::now() + delay);
            tracing::error!(
                queue = self.queue,
                "pausing the effect after repeated unknown outcomes; probing with one message in {delay:?}"
            );
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.breaker.state().probing &= !self.is_probe;
    }
}
