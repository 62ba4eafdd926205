//! Memory that was freed, and that the process still has.
//!
//! The allocator of the C library keeps what was freed for the next one who asks: after a burst that may be most of the
//! process. So large blocks are told apart from the heap, where they come and go by themselves, and the heap is trimmed
//! now and then. `docs/adr/0015-memory-comes-back.md` has the figures.
//!
//! Must not: be needed. With another C library all of it does nothing.

use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use super::spawn;

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// For a program with its own global allocator: sets the function that returns the calling thread's free memory.
pub fn set_memory_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

pub(crate) fn release_thread_memory() {
    RELEASE.get().inspect(|release| release());
}

/// A thread without work returns its free memory at this interval.
pub(crate) const IDLE_RELEASE: Duration = Duration::from_secs(5);

/// Waits for a thread's next job. Other threads free its results later, and only it can return that memory, so it
/// does that several times before it sleeps for good.
pub(crate) fn receive_job<T>(jobs: &mpsc::Receiver<T>) -> Option<T> {
    for _ in 0..6 {
        match jobs.recv_timeout(IDLE_RELEASE) {
            Err(mpsc::RecvTimeoutError::Timeout) => release_thread_memory(),
            job => return job.ok(),
        }
    }
    jobs.recv().ok()
}

/// Blocks of at least so many bytes are mapped one by one, and given back when they are freed.
const MAPPED_BYTES: i32 = 1 << 20;

/// The end of a heap is given back at once when so much of it is free; the rest is left to `trim_heap`.
const END_BYTES: i32 = 256 << 10;

#[cfg(target_env = "gnu")]
mod heap {
    /// `M_TRIM_THRESHOLD` and `M_MMAP_THRESHOLD` of `malloc.h`.
    const END: i32 = -1;
    const MAPPED: i32 = -3;

    // SAFETY: so they are declared in `malloc.h`.
    unsafe extern "C" {
        fn mallopt(parameter: i32, value: i32) -> i32;
        fn malloc_trim(pad: usize) -> i32;
    }

    pub(super) fn set(mapped_bytes: i32, end_bytes: i32) {
        // SAFETY: both only set a number of the allocator, which it reads at its next decision.
        unsafe {
            mallopt(MAPPED, mapped_bytes);
            mallopt(END, end_bytes);
        }
    }

    pub(super) fn trim() {
        // SAFETY: it takes the allocator's own locks and touches nothing but what is free.
        unsafe {
            malloc_trim(0);
        }
    }
}

#[cfg(not(target_env = "gnu"))]
mod heap {
    pub(super) fn set(_: i32, _: i32) {}
    pub(super) fn trim() {}
}

/// Tells the allocator how to treat large blocks; to be called once, at start.
pub fn keep_large_blocks_apart() {
    heap::set(MAPPED_BYTES, END_BYTES);
}

/// Blocks of each size that the allocator keeps for a thread, how many sizes there are, and the step between them.
const KEPT: (usize, usize, usize) = (7, 64, 16);

/// Frees the small blocks that the allocator keeps for this thread. After a burst they lie far apart in memory that is free
/// otherwise, and each holds a page or two of it.
pub fn free_kept_blocks() {
    if let Some(release) = RELEASE.get() {
        return release();
    }
    let (each, sizes, step) = KEPT;
    let kept: Vec<Vec<u8>> = (0..sizes * each).map(|n| Vec::with_capacity(24 + n / each * step)).collect();
    // Whoever goes on keeps what it frees, so they go with a thread that ends. Without one nothing changes.
    let _ = spawn("memory", move || drop(kept));
}

/// Gives back what is free of the heap. Whoever allocates meanwhile may wait for a moment.
pub fn trim_heap() {
    release_thread_memory();
    heap::trim();
}
