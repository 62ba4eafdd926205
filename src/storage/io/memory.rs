//! Returns freed memory to the operating system.
//!
//! The C library's allocator keeps freed memory for reuse, and after a burst that can be most of the process's memory.
//! Large blocks are therefore mapped separately, so that freeing one unmaps it, and the heap is trimmed periodically.
//! `docs/adr/0015-memory-comes-back.md` has the reasons.
//!
//! Correctness does not depend on this module. The heap settings and the trimming apply only to glibc.

use std::cell::Cell;
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};

use super::spawn;

/// How a program's own global allocator returns memory.
#[derive(Clone, Copy)]
pub struct Allocator {
    /// Returns the calling thread's free memory.
    pub release: fn(),
    /// With `true`, freed blocks are returned at once. With `false`, they are kept for reuse again, which is faster.
    pub release_when_freed: fn(bool),
}

static ALLOCATOR: OnceLock<Allocator> = OnceLock::new();

/// Registers the program's global allocator. Without this call, the allocator of the C library is assumed.
pub fn set_allocator(allocator: Allocator) {
    ALLOCATOR.get_or_init(|| allocator);
}

/// Returns the calling thread's free memory, and all that belongs to no thread. The latter can take tens of
/// milliseconds, so a thread that serves requests calls this only after another thread has.
pub fn release_thread_memory() {
    ALLOCATOR.get().inspect(|allocator| (allocator.release)());
}

/// Returns the free memory that belongs to no thread, such as large blocks, without waiting for it. The result is
/// `false` with the C library's allocator, for which this does nothing.
pub fn release_in_background() -> bool {
    // If the thread cannot be started, the periodic release returns the memory.
    ALLOCATOR.get().inspect(|allocator| drop(spawn("memory", allocator.release))).is_some()
}

/// Calls [`Allocator::release_when_freed`].
pub fn release_when_freed(is_wanted: bool) {
    ALLOCATOR.get().inspect(|allocator| (allocator.release_when_freed)(is_wanted));
}

/// A thread without work returns its free memory at this interval.
pub(super) const IDLE_RELEASE: Duration = Duration::from_secs(5);

/// Other threads free a thread's results later, but only that thread can return the memory. So it does that this many
/// times before it blocks indefinitely.
pub(super) const IDLE_RELEASES: u32 = 6;

/// For a thread that wakes regularly: returns its free memory, unless it has just done so. Call it while idle.
pub fn release_idle_memory() {
    thread_local! {
        static LAST: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let Some(Allocator { release, .. }) = ALLOCATOR.get() else { return };
    match LAST.get() {
        Some(last) if last.elapsed() < IDLE_RELEASE => return,
        Some(_) => release(),
        None => {}
    }
    LAST.set(Some(Instant::now()));
}

/// Waits for a thread's next job, and meanwhile releases the thread's free memory.
pub(crate) fn receive_job<T>(jobs: &mpsc::Receiver<T>) -> Option<T> {
    for _ in 0..IDLE_RELEASES {
        match jobs.recv_timeout(IDLE_RELEASE) {
            Err(mpsc::RecvTimeoutError::Timeout) => release_thread_memory(),
            job => return job.ok(),
        }
    }
    jobs.recv().ok()
}

/// Allocations of at least this size get their own mapping, which is unmapped when they are freed.
const MAPPED_BYTES: i32 = 1 << 20;

/// The allocator shrinks a heap as soon as this many bytes at its end are free. Other free memory is left to
/// `trim_heap`.
const END_BYTES: i32 = 256 << 10;

#[cfg(target_env = "gnu")]
mod heap {
    /// `M_TRIM_THRESHOLD` and `M_MMAP_THRESHOLD` of `malloc.h`.
    const END: i32 = -1;
    const MAPPED: i32 = -3;

    // SAFETY: these signatures match the declarations in `malloc.h`.
    unsafe extern "C" {
        fn mallopt(parameter: i32, value: i32) -> i32;
        fn malloc_trim(pad: usize) -> i32;
    }

    pub(super) fn set(mapped_bytes: i32, end_bytes: i32) {
        // SAFETY: both calls only set a parameter of the allocator.
        unsafe {
            mallopt(MAPPED, mapped_bytes);
            mallopt(END, end_bytes);
        }
    }

    pub(super) fn trim() {
        // SAFETY: `malloc_trim` takes the allocator's own locks and touches only free memory.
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

/// Makes the allocator map large blocks separately from the heap. Call it once, at startup.
pub fn keep_large_blocks_apart() {
    heap::set(MAPPED_BYTES, END_BYTES);
}

/// The layout of glibc's per-thread cache: blocks per size class, number of size classes, and bytes between classes.
const KEPT: (usize, usize, usize) = (7, 64, 16);

/// Empties the allocator's cache of small blocks for this thread. After a burst, these blocks are scattered over
/// otherwise free memory, and each keeps one or two pages resident.
pub fn free_kept_blocks() {
    if let Some(Allocator { release, .. }) = ALLOCATOR.get() {
        return release();
    }
    let (each, sizes, step) = KEPT;
    let kept: Vec<Vec<u8>> = (0..sizes * each).map(|n| Vec::with_capacity(24 + n / each * step)).collect();
    // Blocks freed on this thread would return to its cache, so a short-lived thread frees them. A failure to start it
    // is harmless.
    let _ = spawn("memory", move || drop(kept));
}

/// Returns the heap's free pages to the operating system. Other threads that allocate meanwhile may block briefly.
pub fn trim_heap() {
    release_thread_memory();
    heap::trim();
}
