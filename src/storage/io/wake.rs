//! Lets other threads wake the storage thread, the *sleeper*, while it waits on a `Ring`.
//!
//! A wake-up costs one atomic instruction while the sleeper is awake, and a write to an eventfd while it sleeps. It
//! carries no data; the waking thread publishes that elsewhere first.
//!
//! The state is one atomic word. It is changed only by read-modify-write operations, so all threads agree on their
//! order:
//! - `wake` swaps in `NOTIFIED`, and writes the eventfd only if the sleeper was asleep.
//! - `arm`, which the sleeper calls just before it blocks, changes `AWAKE` to `ASLEEP`, and fails on `NOTIFIED`.
//! - `disarm`, which it calls directly afterwards, swaps in `AWAKE`.
//!
//! No wake-up is lost. If `wake` comes before `arm`, then `arm` fails and the sleeper does not block. If it comes
//! between `arm` and `disarm`, it writes the eventfd, which stays readable even if the sleeper has not reached its
//! system call yet. If it comes after `disarm`, the next `arm` fails.
//!
//! Data published before `wake` is visible after the `arm` or `disarm` that saw `NOTIFIED`, because `wake` releases and
//! both acquire. A second `wake` does not break this, because a read-modify-write continues the release sequence. For
//! the same reason, `wake` must not skip its swap when a plain load shows `NOTIFIED`: that load could be ordered before
//! the publication.
//!
//! A sleeper that cannot make progress before the disk responds can set a *threshold* with `set_patience`. Each `nudge`
//! then subtracts its amount of work from the word, and wakes the sleeper only when the threshold is used up, so many
//! small requests cost one wake-up. Data published before a `nudge` is visible after `disarm`, as above. A threshold is
//! safe only while another event is certain to end the wait.
//!
//! A thread that is delayed between its swap and its write makes the eventfd readable late. That causes one spurious
//! wake-up in a later wait, which `Ring::wait` hides.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

const AWAKE: u32 = 0;
const NOTIFIED: u32 = 1;
/// The sleeper is blocked. Higher values mean the same, and add the amount of work that remains until its threshold.
const ASLEEP: u32 = 2;

/// Wakes the thread that waits on a `Ring`. Clones wake the same thread.
#[derive(Clone, Debug)]
pub struct Waker(Arc<WakerState>);

#[derive(Debug)]
struct WakerState {
    state: AtomicU32,
    /// The threshold that `arm` adds to `ASLEEP`. Only the sleeper accesses it.
    threshold: AtomicU32,
    spin_us: AtomicU32,
    eventfd: OwnedFd,
}

impl Waker {
    /// Creates a waker in the awake state, for an implementation of `Ring`.
    ///
    /// # Errors
    /// The process cannot open another file descriptor.
    pub fn new() -> io::Result<Waker> {
        // The eventfd must be blocking, because io_uring would fail a read of a non-blocking one with EAGAIN. The
        // `threads` backend reads it only when it is readable.
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC)?;
        Ok(Waker(Arc::new(WakerState {
            state: AtomicU32::new(AWAKE),
            threshold: AtomicU32::new(0),
            spin_us: AtomicU32::new(0),
            eventfd,
        })))
    }

    /// Ends the sleeper's current wait, or its next one if it is awake.
    pub fn wake(&self) {
        if self.0.state.swap(NOTIFIED, Ordering::AcqRel) >= ASLEEP {
            self.signal();
        }
    }

    /// Reports `work` units of new work, at least 1. It wakes the sleeper unless the total since it blocked is still
    /// below its threshold.
    pub fn nudge(&self, work: u32) {
        let doze = |state: u32| match state.checked_sub(ASLEEP) {
            Some(threshold) if threshold > work => Some(ASLEEP + threshold - work),
            _ => None,
        };
        if self.0.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, doze).is_err() {
            self.wake();
        }
    }

    /// Sets how much work `nudge` must report during a wait to end it. Only the sleeper calls this. The value may be
    /// above 0 only while another event is certain to end the wait.
    pub(crate) fn set_patience(&self, work: u32) {
        self.0.threshold.store(work, Ordering::Relaxed);
    }

    /// Sets how long each wait polls before it sleeps. The first wait that has to sleep resets it.
    pub fn set_spin_us(&self, spin_us: u32) {
        self.0.spin_us.store(spin_us, Ordering::Relaxed);
    }

    /// Whether polling is on and no wait has had to sleep since.
    pub fn is_spinning(&self) -> bool {
        self.0.spin_us.load(Ordering::Relaxed) > 0
    }

    /// How long a wait polls. The disk gets twice as long as a client, because it is certain to respond.
    pub(super) fn spin(&self, awaits_disk: bool) -> Duration {
        Duration::from_micros(self.0.spin_us.load(Ordering::Relaxed).into()) * if awaits_disk { 2 } else { 1 }
    }

    /// Announces that the sleeper is about to block on the eventfd. Returns `false` if it has already been woken and
    /// must not block.
    pub(super) fn arm(&self) -> bool {
        let asleep = ASLEEP + self.0.threshold.load(Ordering::Relaxed);
        self.0.state.compare_exchange(AWAKE, asleep, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Marks the sleeper as awake. Returns whether it was woken since the last call.
    pub(super) fn disarm(&self) -> bool {
        self.0.state.swap(AWAKE, Ordering::AcqRel) == NOTIFIED
    }

    /// The eventfd, which becomes readable when an armed sleeper is woken. The sleeper must then read eight bytes from
    /// it.
    pub(super) fn eventfd(&self) -> BorrowedFd<'_> {
        self.0.eventfd.as_fd()
    }

    /// Makes the eventfd readable regardless of the state, so that a pending read of it completes.
    pub(super) fn signal(&self) {
        // The only other possible failure is a counter at its maximum, and the eventfd is then readable already.
        while rustix::io::write(&self.0.eventfd, &1u64.to_ne_bytes()) == Err(Errno::INTR) {}
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    fn readable(waker: &Waker) -> bool {
        let mut fds = [PollFd::from_borrowed_fd(waker.eventfd(), PollFlags::IN)];
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).unwrap() == 1
    }

    #[test]
    fn an_awake_sleeper_costs_no_system_call_and_still_does_not_sleep() {
        let waker = Waker::new().unwrap();
        waker.wake();
        waker.wake();
        assert!(!readable(&waker));
        assert!(!waker.arm(), "woken before it slept");
        assert!(waker.disarm());
        assert!(waker.arm(), "the wake-ups were consumed");
    }

    #[test]
    fn a_dozing_sleeper_gets_up_when_enough_has_come() {
        let waker = Waker::new().unwrap();
        waker.set_patience(3);
        assert!(waker.arm());
        waker.nudge(1);
        waker.nudge(1);
        assert!(!readable(&waker));
        waker.nudge(1);
        assert!(readable(&waker));
        assert!(waker.disarm());
        assert!(waker.arm());
        waker.wake();
        assert!(waker.disarm(), "whoever does not nudge wakes at once");
        waker.nudge(1);
        assert!(!waker.arm(), "whoever is awake does not doze off before it has seen what came");
    }

    #[test]
    fn an_armed_sleeper_is_signalled_once() {
        let waker = Waker::new().unwrap();
        assert!(waker.arm());
        waker.clone().wake();
        waker.wake();
        let mut counter = [0u8; 8];
        rustix::io::read(waker.eventfd(), &mut counter).unwrap();
        assert_eq!(u64::from_ne_bytes(counter), 1);
        assert!(waker.disarm());
        assert!(!waker.disarm());
    }
}
