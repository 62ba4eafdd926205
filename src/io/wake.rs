//! Ending the storage thread's wait from other threads.
//!
//! Purpose: a wake-up that costs one atomic instruction while the sleeper is awake, and one system call when it
//! sleeps.
//!
//! Why no wake-up is lost. The whole protocol is one atomic word, changed by read-modify-write operations only,
//! so all threads agree on one order of the changes:
//! - `wake` swaps in `NOTIFIED` and writes the eventfd only if it replaced `ASLEEP`.
//! - `arm`, the sleeper's last act before it blocks, changes `AWAKE` to `ASLEEP` and fails on `NOTIFIED`.
//! - `disarm`, its first act afterwards, swaps in `AWAKE`.
//!
//! A `wake` is therefore either ordered before `arm`, which then fails and the sleeper does not block; or between
//! `arm` and `disarm`, and then the eventfd is written, whose counter stays up until the sleeper reads it, so that
//! it does not matter whether the sleeper has reached its system call yet; or after `disarm`, and then the next
//! `arm` fails. What a thread published before `wake` is visible to the sleeper after the `arm` or `disarm` that
//! saw its `NOTIFIED`, because both are acquire and `wake` is release; two wakers in a row do not break this, as
//! a read-modify-write continues the release sequence of the value it replaces. For the same reason `wake` must
//! not skip the swap after a plain load that shows `NOTIFIED`: the load may be ordered before the publication.
//!
//! A sleeper that has nothing to do before the disk answers *dozes*: `nudge` takes what it brings off the number in the word
//! and wakes at the end of it only. So many small requests cost one wake-up. What was published before a nudge is
//! visible after `disarm` for the same reason as above. Only who is sure to be woken by something else may doze.
//!
//! A waker that is delayed between its swap and its write makes the eventfd readable late. That is one spurious
//! end of a later wait, which `Ring::wait` hides.
//!
//! Must not: carry data; whoever wakes has put it elsewhere before.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

const AWAKE: u32 = 0;
const NOTIFIED: u32 = 1;
/// And above: how much more it lets come before it gets up.
const ASLEEP: u32 = 2;

/// Wakes the thread that waits on a `Ring`. Clones wake the same thread.
#[derive(Clone, Debug)]
pub struct Waker(Arc<WakerState>);

#[derive(Debug)]
struct WakerState {
    state: AtomicU32,
    /// What `arm` adds to `ASLEEP`; the sleeper's own.
    threshold: AtomicU32,
    spin_us: AtomicU32,
    eventfd: OwnedFd,
}

impl Waker {
    /// A waker whose sleeper is awake. For implementations of `Ring`.
    ///
    /// # Errors
    /// When the process may not open another file descriptor.
    pub fn new() -> io::Result<Waker> {
        // Blocking on purpose: io_uring would answer EAGAIN at once to a read of a non-blocking one, and the
        // sleeper reads only when it is readable.
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC)?;
        Ok(Waker(Arc::new(WakerState {
            state: AtomicU32::new(AWAKE),
            threshold: AtomicU32::new(0),
            spin_us: AtomicU32::new(0),
            eventfd,
        })))
    }

    /// Ends the sleeper's wait, now or the next time it waits.
    pub fn wake(&self) {
        if self.0.state.swap(NOTIFIED, Ordering::AcqRel) >= ASLEEP {
            self.signal();
        }
    }

    /// Wakes, unless the sleeper dozes and lets this much work (1 at least) wait with what came before.
    pub fn nudge(&self, work: u32) {
        let doze = |state: u32| match state.checked_sub(ASLEEP) {
            Some(threshold) if threshold > work => Some(ASLEEP + threshold - work),
            _ => None,
        };
        if self.0.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, doze).is_err() {
            self.wake();
        }
    }

    /// For the sleeper: how much work may come to each of its next waits without ending it. More than 0 only while something
    /// else is sure to end the wait.
    pub fn set_patience(&self, work: u32) {
        self.0.threshold.store(work, Ordering::Relaxed);
    }

    /// Sets how long each wait polls before it sleeps. The first wait that has to sleep resets it.
    pub(crate) fn set_spin_us(&self, spin_us: u32) {
        self.0.spin_us.store(spin_us, Ordering::Relaxed);
    }

    /// Whether polling is on and no wait has had to sleep since.
    pub(crate) fn is_spinning(&self) -> bool {
        self.0.spin_us.load(Ordering::Relaxed) > 0
    }

    /// How long a wait polls. The disk gets twice as long as a client, because it is certain to respond.
    pub(super) fn spin(&self, awaits_disk: bool) -> Duration {
        Duration::from_micros(self.0.spin_us.load(Ordering::Relaxed).into()) * if awaits_disk { 2 } else { 1 }
    }

    /// The sleeper announces that it will block on `eventfd`. False: it was woken already and must not block.
    pub(super) fn arm(&self) -> bool {
        let asleep = ASLEEP + self.0.threshold.load(Ordering::Relaxed);
        self.0.state.compare_exchange(AWAKE, asleep, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// The sleeper is awake again. True: it was woken since the last call.
    pub(super) fn disarm(&self) -> bool {
        self.0.state.swap(AWAKE, Ordering::AcqRel) == NOTIFIED
    }

    /// Becomes readable when an armed sleeper is woken; eight bytes must be read then.
    pub(super) fn eventfd(&self) -> BorrowedFd<'_> {
        self.0.eventfd.as_fd()
    }

    /// Makes the eventfd readable whatever the state, so that a pending read of it ends.
    pub(super) fn signal(&self) {
        // The only other failure is a counter at its maximum, which is as readable as it can be.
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
