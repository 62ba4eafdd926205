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
const STAY: Duration = Duration::from_secs(30);
const MAX_REMEMBERED: usize = 10_000;
/// The first probes are followed by a search: a limited number of quick probes. A run of bad messages can hide the
/// healthy ones in every partition, so the search first follows one partition, and then spreads over the backlog.
const FIRST_PROBES: usize = 3;
/// The probes of both parts, as multiples of the limit. There are fewer if each unknown outcome needs an operator.
const SEARCH_FACTORS: (usize, usize) = (64, 6);
const MANUAL_SEARCH_FACTORS: (usize, usize) = (6, 2);
/// Repeats are delivered before the rest of their partition, so they are deferred for this long after each step in it.
const DEFER: Duration = Duration::from_secs(10);
const SEARCH_DELAY: Duration = Duration::from_millis(250);
/// A successful probe shows that bad and healthy messages may be mixed, so it doubles the run that opens the breaker.
/// If it was in the followed partition, the rest of that search may be used for the runs in the other partitions.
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
    followed: String,
    followed_shard: u8,
    depth: usize,
    spare: usize,
    follows_next: bool,
    followed_at: Instant,
    defers_until: Instant,
}

impl State {
    fn is_open(&self) -> bool {
        (1..=self.count / self.tolerance).contains(&self.limit)
    }

    fn has_failed(&self, operation: &str) -> bool {
        self.failed.iter().any(|id| id == operation)
    }

    fn take_pop(&mut self, shard: u8) -> Option<String> {
        let (now, follows) =
            (Instant::now(), shard == self.followed_shard && std::mem::take(&mut self.follows_next));
        let is_quick = self.searching && now < self.probe_at + self.delay && !follows;
        self.pop_at =
            now + if is_quick { SEARCH_DELAY } else { FIRST_DELAY.max(self.delay / MAX_PROBE_SECONDS) };
        follows.then(|| self.followed.clone())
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
            followed: String::new(),
            followed_shard: 0,
            depth: 0,
            spare: 0,
            follows_next: false,
            followed_at: now,
            defers_until: now,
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

    /// Returns when a message may be popped, with the partition if the probe needs a certain one.
    pub(crate) async fn wait(&self, shard: u8) -> Option<String> {
        loop {
            {
                let mut state = self.state();
                if !state.blocks(state.probe_at.max(state.pop_at)) {
                    return state.take_pop(shard);
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// The delay for a repeat that is in the way of the search. It grows, so that the search gets past all.
    pub(crate) fn deferral(&self, operation: &str, partition: &str) -> Option<Duration> {
        let (mut state, now) = (self.state(), Instant::now());
        if !state.is_open() || !state.has_failed(operation) {
            return None;
        }
        state.position = 100; // from there, the daemon looks furthest for a new message
        if state.depth == 0 || now >= state.defers_until {
            return None;
        }
        if partition == state.followed {
            (state.follows_next, state.pop_at) = (true, now);
        }
        Some(MAX_BACKOFF.min(FIRST_DELAY + state.followed_at.elapsed()))
    }

    /// Repeats wait longer, because each uses up a failure budget.
    pub(crate) fn admit(&self, operation: &str, partition: &str) -> Option<Admission<'_>> {
        let mut state = self.state();
        if state.blocks(state.probe_at) || (state.blocks(state.repeat_at) && state.has_failed(operation)) {
            // Another probe came in between.
            state.follows_next |=
                state.depth > 0 && partition == state.followed && !state.has_failed(operation);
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
            state.tolerance = MAX_TOLERANCE.min(2 * state.tolerance).max(state.spare);
        }
        (state.count, state.probes, state.delay) = (0, 0, Duration::ZERO);
        (state.depth, state.follows_next) = (0, false);
    }

    pub(crate) fn unknown(&self, operation: &str, partition: &str, shard: u8, resolves_itself: bool) {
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
            // The handler works, so the search starts at once.
            if !was_open && state.tolerance > 1 {
                (state.probes, state.delay) = (FIRST_PROBES, FIRST_DELAY);
            }
            let (depth, width) = if resolves_itself { SEARCH_FACTORS } else { MANUAL_SEARCH_FACTORS };
            if state.probes == FIRST_PROBES && is_new {
                (state.followed, state.depth) = (partition.to_owned(), depth * state.limit);
                (state.followed_at, state.probes) = (now, state.probes + 1);
            }
            if state.depth > 0 && partition == state.followed && is_new {
                (state.followed_shard, state.defers_until) = (shard, now + DEFER);
                (state.depth, state.follows_next, state.position) = (state.depth - 1, true, 100);
                (state.probe_at, state.repeat_at, state.pop_at) = (now, now, now);
                state.spare = state.depth / state.limit;
                return;
            }
            state.spare = 0;
            let search = FIRST_PROBES..FIRST_PROBES + width * state.limit;
            state.searching = is_new && search.contains(&state.probes);
            let delay = if state.searching {
                SEARCH_DELAY
            } else {
                state.delay = (state.delay * 2).clamp(FIRST_DELAY, MAX_BACKOFF);
                state.delay.min(Duration::from_secs(MAX_PROBE_SECONDS.into()))
            };
            (state.probe_at, state.repeat_at) = (now + delay, now + state.delay);
            state.position = position_of(state.probes, state.searching);
            // Only a new operation can start the search, so a repeat must not take its turn.
            state.probes += usize::from(state.probes != FIRST_PROBES);
            tracing::error!(
                queue = self.queue,
                "pausing the effect after repeated unknown outcomes; probing with one message in {delay:?}. \
                 If only some messages are bad, return NoEffect for those that certainly had none, \
                 or increase pause_after"
            );
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.breaker.state().probing &= !self.is_probe;
    }
}
