//! Stops an effect whose outcomes keep being unknown, so that a bad deployment puts few operations in doubt.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::subscription::MAX_BACKOFF;

const FIRST_DELAY: Duration = Duration::from_secs(1);
/// The longest wait for a probe with a message that has not failed here. Every second probe takes the newest one.
const MAX_PROBE_SECONDS: u32 = 12;
/// After a successful probe, pops stay at its position for this long, because the front may still be bad.
const STAY: Duration = Duration::from_secs(5);
const MAX_REMEMBERED: usize = 10_000;
/// If unknown outcomes resolve without an operator, the first probes are followed by a search: a limited number of
/// quick probes, spread evenly over the backlog. It also gets through a run of bad messages within a partition.
const FIRST_PROBES: usize = 3;
const SEARCH_FACTOR: usize = 6;
const SEARCH_DELAY: Duration = Duration::from_millis(250);
/// A successful probe shows that bad and healthy messages may be mixed, so it doubles the run that opens the breaker.
/// The configured limit applies again after a minute without a newly failed operation.
const MAX_TOLERANCE: usize = 8;

/// Where in the backlog the n-th probe looks, in percent from the oldest partition.
fn position_of(probe: usize, searching: bool) -> u8 {
    if searching {
        return u8::try_from(probe * 61 % 100 + 1).unwrap_or(100);
    }
    let later = || if probe % 2 == 1 { 100 } else { fastrand::u8(..100) };
    [100, 50, 0].get(probe).copied().unwrap_or_else(later)
}

/// Opens after `limit` operations in a row had an unknown outcome. While it is open, one probe runs at a time.
pub(crate) struct Breaker {
    queue: String,
    state: Mutex<State>,
}

struct State {
    limit: usize,
    /// One message that keeps failing says nothing about the others, so each operation counts once.
    failed: VecDeque<String>,
    count: usize,
    probes: usize,
    position: u8,
    probing: bool,
    searching: bool,
    tolerance: usize,
    tolerant_until: Instant,
    delay: Duration,
    probe_at: Instant,
    repeat_at: Instant,
    pop_at: Instant,
    stay_until: Instant,
}

impl State {
    fn is_open(&self) -> bool {
        (1..=self.count / self.tolerance).contains(&self.limit)
    }

    fn has_failed(&self, operation: &str) -> bool {
        self.failed.iter().any(|id| id == operation)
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
        let now = Instant::now();
        let state = State {
            limit,
            failed: VecDeque::new(),
            count: 0,
            probes: 0,
            position: 0,
            probing: false,
            searching: false,
            tolerance: 1,
            tolerant_until: now,
            delay: Duration::ZERO,
            probe_at: now,
            repeat_at: now,
            pop_at: now,
            stay_until: now,
        };
        Breaker { queue, state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state().is_open()
    }

    /// The `probe` parameter of the next pop.
    pub(crate) fn position(&self) -> u8 {
        let state = self.state();
        if state.is_open() || Instant::now() < state.stay_until { state.position } else { 0 }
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
            let now = Instant::now();
            let is_quick = state.searching && now < state.probe_at + state.delay;
            state.pop_at =
                now + if is_quick { SEARCH_DELAY } else { FIRST_DELAY.max(state.delay / MAX_PROBE_SECONDS) };
        }
        may_pop
    }

    /// Repeats wait longer, because each uses up a failure budget.
    pub(crate) fn admit(&self, operation: &str) -> Option<Admission<'_>> {
        let mut state = self.state();
        if state.blocks(state.probe_at) || (state.blocks(state.repeat_at) && state.has_failed(operation)) {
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
            state.stay_until = Instant::now() + STAY;
            state.tolerance = MAX_TOLERANCE.min(2 * state.tolerance);
        }
        (state.count, state.probes, state.delay) = (0, 0, Duration::ZERO);
    }

    pub(crate) fn unknown(&self, operation: &str, resolves_itself: bool) {
        let mut state = self.state();
        let (now, was_open, is_new) = (Instant::now(), state.is_open(), !state.has_failed(operation));
        if is_new {
            if now > state.tolerant_until {
                state.tolerance = 1;
            }
            state.tolerant_until = now + MAX_BACKOFF;
            state.count += 1;
            state.failed.push_front(operation.to_owned());
            state.failed.truncate(MAX_REMEMBERED);
        }
        if state.is_open() && (state.probing || !was_open) {
            let search = FIRST_PROBES..FIRST_PROBES + SEARCH_FACTOR * state.limit;
            state.searching = resolves_itself && is_new && search.contains(&state.probes);
            let delay = if state.searching {
                SEARCH_DELAY
            } else {
                state.delay = (state.delay * 2).clamp(FIRST_DELAY, MAX_BACKOFF);
                state.delay.min(Duration::from_secs(MAX_PROBE_SECONDS.into()))
            };
            (state.probe_at, state.repeat_at) = (now + delay, now + state.delay);
            (state.position, state.probes) = (position_of(state.probes, state.searching), state.probes + 1);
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
