//! Names that earlier releases exported, and that Comb no longer uses.

use std::alloc::{GlobalAlloc, Layout};

/// Passes every call to the wrapped allocator, and prefetches nothing. Use that allocator directly.
#[derive(Debug)]
pub struct PrefetchingAllocator<A>(pub A);

// SAFETY: every call is passed on unchanged, and no memory is modified.
unsafe impl<A: GlobalAlloc> GlobalAlloc for PrefetchingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are those that the inner allocator needs.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as in `alloc`.
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { self.0.realloc(block, layout, bytes) }
    }
}
