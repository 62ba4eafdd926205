//! Asks the processor to load memory into its cache, so that the misses of a batch overlap (`docs/adr/0047`).
//!
//! A prefetch never faults and has no effect on results, so an address may be stale or invalid. On architectures other than
//! x86-64, nothing happens.

use std::alloc::{GlobalAlloc, Layout};

const LINE_BYTES: usize = 64;

/// Only the start of a longer region is loaded. The processor continues by itself when the region is read in order.
const REGION_BYTES_MAX: usize = 4096;

/// The part of the next free block that an allocation loads.
const BLOCK_BYTES_MAX: usize = 512;

/// A range of addresses that is never dereferenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Region {
    pub(crate) start: usize,
    pub(crate) bytes: usize,
}

impl Region {
    /// The memory of a value, without what it points to.
    #[inline(always)]
    pub(crate) fn of<T: ?Sized>(value: &T) -> Region {
        Region { start: std::ptr::from_ref(value).addr(), bytes: size_of_val(value) }
    }

    /// The memory of a vector, including its unused capacity.
    #[inline(always)]
    pub(crate) fn of_capacity<T>(vector: &Vec<T>) -> Region {
        Region { start: vector.as_ptr().addr(), bytes: vector.capacity() * size_of::<T>() }
    }

    #[inline(always)]
    fn for_each_line(self, mut each: impl FnMut(usize)) {
        if self.bytes > 0 {
            let lines = (self.start % LINE_BYTES + self.bytes.min(REGION_BYTES_MAX)).div_ceil(LINE_BYTES);
            (0..lines).for_each(|line| each(self.start.wrapping_add(line * LINE_BYTES)));
        }
    }

    #[inline(always)]
    pub(crate) fn prefetch(self) {
        self.for_each_line(instructions::prefetch);
    }

    /// Also takes the lines from the caches of other cores.
    #[inline(always)]
    pub(crate) fn prefetch_for_write(self) {
        self.for_each_line(instructions::prefetch_for_write);
    }
}

/// Wraps an allocator that links its free blocks through their first word, as mimalloc does. Each allocation prefetches the
/// block that the next one of its size will return. With any other allocator it is correct, but gains nothing.
#[derive(Debug)]
pub struct PrefetchingAllocator<A>(pub A);

// SAFETY: every call is passed on unchanged, and no memory is modified.
unsafe impl<A: GlobalAlloc> GlobalAlloc for PrefetchingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are those that the inner allocator needs.
        let block = unsafe { self.0.alloc(layout) };
        if !block.is_null() && layout.size() >= size_of::<usize>() {
            // SAFETY: the block is allocated and holds at least one word.
            let start = unsafe { instructions::first_word(block) };
            Region { start, bytes: layout.size().min(BLOCK_BYTES_MAX) }.prefetch_for_write();
        }
        block
    }

    // SAFETY: as for `alloc`. Zeroed memory has no link to read.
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

#[cfg(target_arch = "x86_64")]
mod instructions {
    use std::arch::asm;

    #[inline(always)]
    pub(super) fn prefetch(address: usize) {
        // SAFETY: the instruction accepts any address and changes neither memory nor registers.
        unsafe { asm!("prefetcht0 [{}]", in(reg) address, options(nostack, readonly, preserves_flags)) }
    }

    #[inline(always)]
    pub(super) fn prefetch_for_write(address: usize) {
        // SAFETY: as in `prefetch`.
        unsafe { asm!("prefetchw [{}]", in(reg) address, options(nostack, readonly, preserves_flags)) }
    }

    /// Rust must not read uninitialized memory, but an instruction may, and its result is an ordinary number.
    ///
    /// # Safety
    /// `block` must point to one allocated word.
    #[inline(always)]
    pub(super) unsafe fn first_word(block: *const u8) -> usize {
        let word;
        // SAFETY: the caller guarantees that the word is readable. The instruction needs no alignment.
        unsafe {
            asm!("mov {}, [{}]", lateout(reg) word, in(reg) block, options(nostack, readonly, preserves_flags))
        };
        word
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod instructions {
    pub(super) fn prefetch(_: usize) {}

    pub(super) fn prefetch_for_write(_: usize) {}

    /// # Safety
    /// As on x86-64, although nothing is read.
    pub(super) unsafe fn first_word(_: *const u8) -> usize {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(start: usize, bytes: usize) -> Vec<usize> {
        let mut lines = Vec::new();
        let region = Region { start, bytes };
        region.for_each_line(|address| lines.push(address / LINE_BYTES));
        // None of these addresses is mapped.
        region.prefetch();
        region.prefetch_for_write();
        lines
    }

    #[test]
    fn a_region_covers_each_of_its_lines_once_up_to_the_limit() {
        assert_eq!(
            [lines(65, 0), lines(64, 64), lines(65, 64), lines(127, 2)],
            [&[][..], &[1], &[1, 2], &[1, 2]]
        );
        assert_eq!(lines(0, usize::MAX).len(), REGION_BYTES_MAX / LINE_BYTES);
        assert_eq!(lines(usize::MAX, 2), [usize::MAX / LINE_BYTES, 0]);
    }
}
