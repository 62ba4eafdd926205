//! Prefetches the memory of the connection that runs next (`docs/adr/0047`).
//!
//! With hundreds of connections, a connection's state has left the processor's cache when its task runs again, and the task
//! would wait for one miss after the other. Tasks run in about the order in which they are woken, so each one starts by
//! prefetching for its successor.
//!
//! Only addresses are kept, so a footprint keeps nothing alive. An outdated one wastes a prefetch and has no other effect.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use crate::io::prefetch::Region;

/// Maximum connections that a thread remembers as woken.
const WOKEN_MAX: usize = 256;

/// A task that runs this close to the start of the queue shows that the entries before it are outdated.
const SKIPPED_MAX: usize = 4;

/// The allocations that every request of a connection touches, as far as their address is known.
#[derive(Clone, Copy)]
pub(in crate::http) enum Part {
    /// The task's future, which holds the state of hyper and of the socket.
    Task,
    /// The start of hyper's read buffer.
    Received,
    /// The entries of the header map, which hyper reuses.
    Headers,
    /// The future that holds the request.
    Service,
    /// The future of the route's handler.
    Handler,
    /// hyper's buffer for the head of the response.
    Sent,
    Conn,
    Socket,
    Stream,
    Timer,
}

const PARTS: usize = Part::Timer as usize + 1;

/// A [`Region`] in one word: the address in these low bits, and the size in the others. Zero is no region.
const ADDRESS_BITS: u32 = 48;
const ADDRESS_MASK: u64 = (1 << ADDRESS_BITS) - 1;

fn pack(Region { start, bytes }: Region) -> u64 {
    u64::from(u16::try_from(bytes).unwrap_or(u16::MAX)) << ADDRESS_BITS | start as u64 & ADDRESS_MASK
}

fn unpack(word: u64) -> Region {
    Region { start: (word & ADDRESS_MASK) as usize, bytes: (word >> ADDRESS_BITS) as usize }
}

thread_local! {
    /// The parts that the running connection has noted in this poll.
    static NOTED: [Cell<u64>; PARTS] = const { [const { Cell::new(0) }; PARTS] };
    static WOKEN: RefCell<Woken> = const { RefCell::new(Woken(VecDeque::new())) };
}

/// Records where a part of the running connection is.
#[inline]
pub(in crate::http) fn note(part: Part, region: Region) {
    NOTED.with(|noted| noted.get(part as usize).map(|word| word.set(pack(region))));
}

/// Wraps a future, so that each poll notes its memory.
pub(super) fn noted<F: Future>(part: Part, future: F) -> impl Future<Output = F::Output> {
    Noted { part, future }
}

pin_project_lite::pin_project! {
    struct Noted<F> {
        part: Part,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Noted<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        note(self.part, Region::of(&*self));
        self.project().future.poll(cx)
    }
}

/// Where each part of one connection was last.
#[derive(Default)]
pub(super) struct Footprint([AtomicU64; PARTS]);

impl Footprint {
    fn id(&self) -> usize {
        Region::of(self).start
    }

    /// The connection's task has been woken on this thread.
    pub(super) fn woken(&self) {
        let words = self.0.each_ref().map(|word| word.load(Ordering::Relaxed));
        // A waker can be called while its thread ends.
        let _ = WOKEN.try_with(|woken| woken.borrow_mut().push(self.id(), words));
    }

    /// Runs one poll of the connection, and keeps the parts that it notes.
    #[inline]
    pub(super) fn poll<T>(&self, poll: impl FnOnce() -> T) -> T {
        WOKEN.with_borrow_mut(|woken| {
            woken.successor(self.id()).into_iter().flatten().for_each(|word| unpack(*word).prefetch());
        });
        let result = poll();
        NOTED.with(|noted| {
            for (known, new) in self.0.iter().zip(noted) {
                if let word @ 1.. = new.take() {
                    known.store(word, Ordering::Relaxed);
                }
            }
        });
        result
    }
}

/// The footprints of the connections that were woken and have not run since, oldest first. An entry stays behind if its task
/// runs on another thread.
struct Woken(VecDeque<(usize, [u64; PARTS])>);

impl Woken {
    fn push(&mut self, id: usize, words: [u64; PARTS]) {
        if self.0.back().is_some_and(|(last, _)| *last == id) {
            return;
        }
        if self.0.len() == WOKEN_MAX {
            self.0.pop_front();
        }
        self.0.push_back((id, words));
    }

    /// Removes a connection that runs now, and returns the footprint of the one that probably follows.
    fn successor(&mut self, id: usize) -> Option<&[u64; PARTS]> {
        match self.0.iter().position(|(known, _)| *known == id)? {
            at @ ..=SKIPPED_MAX => drop(self.0.drain(..=at)),
            // With several workers, tokio runs the task that was woken last before the others.
            at => {
                self.0.remove(at);
                self.0.pop_front();
            }
        }
        self.0.front().map(|(_, words)| words)
    }
}

#[cfg(test)]
#[expect(clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    fn woken(ids: impl IntoIterator<Item = usize>) -> Woken {
        let mut woken = Woken(VecDeque::new());
        ids.into_iter().for_each(|id| woken.push(id, [id as u64; PARTS]));
        woken
    }

    fn run(woken: &mut Woken, id: usize) -> Option<u64> {
        woken.successor(id).map(|words| words[0])
    }

    #[test]
    fn each_task_finds_the_one_that_was_woken_after_it() {
        let woken = &mut woken([1, 2, 2, 3, 4, 5]);
        assert_eq!([1, 9, 2, 4, 5].map(|id| run(woken, id)), [Some(2), None, Some(3), Some(5), None]);
        assert!(woken.0.is_empty());
    }

    #[test]
    fn a_task_that_runs_early_keeps_the_order_of_the_others() {
        let woken = &mut woken(1..=10);
        assert_eq!([10, 1, 2, 3].map(|id| run(woken, id)), [Some(2), None, Some(3), Some(4)]);
    }

    #[test]
    fn entries_of_tasks_that_ran_elsewhere_are_bounded_and_disappear() {
        let woken = &mut woken(1..10_000);
        assert_eq!(woken.0.len(), WOKEN_MAX);
        for _ in 0..WOKEN_MAX {
            woken.push(0, [0; PARTS]);
            run(woken, 0);
        }
        assert!(woken.0.is_empty());
    }

    #[test]
    fn a_footprint_keeps_the_last_region_of_each_part() {
        let (footprint, other) = (Footprint::default(), Footprint::default());
        let region = |start, bytes| Region { start, bytes };
        footprint.poll(|| [Part::Task, Part::Timer].map(|part| note(part, region(64, 8))));
        footprint.poll(|| note(Part::Timer, region(0x7fff_ffff_f000, 1 << 20)));
        other.poll(|| ());
        let of = |known: &Footprint, part: Part| unpack(known.0[part as usize].load(Ordering::Relaxed));
        assert_eq!(of(&footprint, Part::Task), region(64, 8));
        assert_eq!(of(&footprint, Part::Timer), region(0x7fff_ffff_f000, 65_535));
        assert_eq!(of(&other, Part::Timer), region(0, 0));
    }
}
