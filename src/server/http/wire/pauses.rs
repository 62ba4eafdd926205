//! Notices that the process has stood still, for example because its container or its machine was paused.
//!
//! Requests wait in their sockets during a pause. A client that times out closes its connection, and may then resend the
//! request to another node and undo it there. Running the old request after the pause would bring back its effect. So for
//! a short time after a pause, `WatchedSocket` drops a request whose client has closed the connection. At other times
//! such a request runs, because a client that has closed only its sending side looks the same, and still waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use comb_storage::io::Clock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::net::TcpStream;

const TICK_US: u64 = 250_000;

/// A longer time between two ticks is a pause.
const GAP_US: u64 = 750_000;

/// The time after a pause in which the requests that have waited are read.
const AFTERMATH_US: u64 = 2_000_000;

/// Times are on the boot clock. Without `watch`, there are no pauses.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    ticked_us: AtomicU64,
    resumed_us: AtomicU64,
}

impl Pauses {
    pub(crate) fn now_us() -> u64 {
        Clock::system().boot_us()
    }

    /// Ticks until the future is dropped.
    pub(crate) async fn watch(self: Arc<Self>) {
        loop {
            self.tick(Pauses::now_us());
            tokio::time::sleep(Duration::from_micros(TICK_US)).await;
        }
    }

    fn tick(&self, now_us: u64) {
        if self.is_overdue(now_us) {
            self.resumed_us.store(now_us, Ordering::Release);
        }
        self.ticked_us.store(now_us, Ordering::Release);
    }

    /// A request can run before the first tick after a pause.
    fn is_overdue(&self, now_us: u64) -> bool {
        let ticked_us = self.ticked_us.load(Ordering::Acquire);
        ticked_us > 0 && now_us > ticked_us + GAP_US
    }

    /// Whether a pause has begun after `since_us`.
    pub(crate) fn has_interrupted(&self, since_us: u64, now_us: u64) -> bool {
        // A pause begins at most a tick after the last one, and ends more than `GAP_US` after that tick.
        let resumed_us =
            if self.is_overdue(now_us) { now_us } else { self.resumed_us.load(Ordering::Acquire) };
        resumed_us > since_us + GAP_US - TICK_US
    }

    /// Whether a new connection may have waited through a pause, and its client has closed it. This asks the kernel, because
    /// tokio reads a new socket before it knows of its end.
    pub(crate) fn is_abandoned(&self, socket: &TcpStream) -> bool {
        self.is_recent(Pauses::now_us())
            && poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
    }

    /// Whether a request that is read now may have waited through a pause.
    pub(super) fn is_recent(&self, now_us: u64) -> bool {
        self.is_overdue(now_us)
            || self.resumed_us.load(Ordering::Acquire) > now_us.saturating_sub(AFTERMATH_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_recent_before_the_next_tick_and_for_a_while_after_it() {
        let (pauses, second) = (Pauses::default(), 1_000_000);
        assert!(!pauses.is_recent(10 * second));
        pauses.tick(10 * second);
        assert_eq!([GAP_US, second].map(|us| pauses.is_recent(10 * second + us)), [false, true]);
        assert_eq!([10, 11].map(|since| pauses.has_interrupted(since * second, 11 * second)), [true, false]);
        let recent = [0, 1, 2, 3, 4].map(|halves| {
            let now_us = 11 * second + halves * second / 2;
            pauses.tick(now_us);
            pauses.is_recent(now_us)
        });
        assert_eq!(recent, [true, true, true, true, false]);
    }
}
