//! Byte buffers whose memory starts on a block boundary.
//!
//! Direct I/O requires aligned memory. All writes use these buffers, so they can bypass the page cache without a copy.
//!
//! Invariants:
//! - The address and the capacity of a buffer are multiples of `BLOCK_BYTES`.
//! - The first `len` bytes are initialised, and safe code cannot read beyond them.
//! - All changes take `&mut self`, so a buffer cannot change while an I/O operation shares it through an `Arc`.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fmt;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

use bytes::Bytes;

use super::BLOCK_BYTES;

/// A buffer of at least this capacity is allocated one block larger and aligned manually. The C library's aligned
/// allocation needs a free chunk that is larger than the result, so it cannot reuse the memory of an equal buffer once
/// small, long-lived objects lie next to it. The heap would then grow with every group commit.
const PADDED_BYTES: usize = 4 * BLOCK_BYTES;

/// A growable byte buffer, aligned to `BLOCK_BYTES`.
pub struct AlignedBuf {
    start: NonNull<u8>,
    length: usize,
    capacity: usize,
    /// Bytes between the start of the allocation and `start`.
    padding: usize,
    /// A range that is known to hold zeros, so that a reused buffer need not write its padding again. A write into this
    /// range moves its start forward. It can extend beyond `length`, and is empty if its start is not before its end.
    zeros: Range<usize>,
}

/// Gives an unallocated buffer an address that is aligned like an allocated one.
#[repr(align(4096))]
struct Block(#[expect(dead_code, reason = "only the alignment of the type is used")] [u8; BLOCK_BYTES]);

const _: () = assert!(align_of::<Block>() == BLOCK_BYTES);

// SAFETY: like `Vec<u8>`, the buffer owns its memory exclusively, and nothing in it is tied to a thread.
unsafe impl Send for AlignedBuf {}
// SAFETY: a shared reference only reads the initialised bytes; every change needs `&mut`.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// Creates an empty buffer without allocating.
    #[must_use]
    pub fn new() -> AlignedBuf {
        AlignedBuf {
            start: NonNull::<Block>::dangling().cast(),
            length: 0,
            capacity: 0,
            padding: 0,
            zeros: 0..0,
        }
    }

    /// Creates an empty buffer with a capacity of at least `bytes` bytes.
    ///
    /// # Panics
    /// If `bytes` exceeds the maximum size of an allocation.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::new();
        if bytes > 0 {
            buf.grow_to(bytes);
        }
        buf
    }

    /// A buffer of `bytes` zero bytes.
    #[must_use]
    pub fn zeroed(bytes: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::with_capacity(bytes);
        buf.resize_zeroed(bytes);
        buf
    }

    /// The number of bytes in the buffer.
    #[must_use]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Whether the buffer has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Bytes that fit without another allocation; a multiple of `BLOCK_BYTES`.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Appends `data`.
    pub fn extend_from_slice(&mut self, data: &[u8]) {
        self.reserve(data.len());
        // SAFETY: `reserve` has allocated `data.len()` bytes after `length`. The ranges do not overlap, because this
        // buffer is borrowed exclusively and `data` must therefore point elsewhere.
        unsafe {
            self.start.as_ptr().add(self.length).copy_from_nonoverlapping(data.as_ptr(), data.len());
        }
        self.length += data.len();
        self.zeros.start = self.zeros.start.max(self.length);
    }

    /// Sets the length to `bytes`, by truncating or by appending zeros.
    pub fn resize_zeroed(&mut self, bytes: usize) {
        if let Some(more) = bytes.checked_sub(self.length) {
            self.reserve(more);
            let more = if (self.zeros.start..=self.zeros.end).contains(&bytes) {
                let unknown = self.zeros.start.saturating_sub(self.length);
                self.zeros.start -= unknown;
                unknown
            } else {
                if bytes > self.zeros.end {
                    self.zeros = self.length..bytes;
                }
                more
            };
            // SAFETY: `reserve` has allocated at least `more` bytes after `length`. The rest, up to `bytes`, is in
            // `zeros` and therefore initialised.
            unsafe {
                self.start.as_ptr().add(self.length).write_bytes(0, more);
            }
        }
        self.length = bytes;
    }

    /// Appends zeroes up to the next multiple of `BLOCK_BYTES`.
    pub fn pad_to_block(&mut self) {
        self.resize_zeroed(self.length.next_multiple_of(BLOCK_BYTES));
    }

    /// Shortens the buffer to `bytes` bytes. It does nothing if the buffer is already shorter.
    pub fn truncate(&mut self, bytes: usize) {
        self.length = self.length.min(bytes);
    }

    /// Empties the buffer and keeps its memory.
    pub fn clear(&mut self) {
        self.length = 0;
    }

    /// The contents of the buffer.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the first `length` bytes are initialised and live as long as `self`; an empty buffer has an
        // aligned, non-null address.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.length) }
    }

    /// The contents of the buffer, for changing them in place.
    #[must_use]
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        self.zeros.start = self.zeros.start.max(self.length);
        // SAFETY: as in `as_slice`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.length) }
    }

    /// The unused capacity after the contents, for a read to fill.
    pub(super) fn spare(&mut self) -> &mut [MaybeUninit<u8>] {
        self.zeros = 0..0;
        // SAFETY: the memory from `length` to `capacity` is allocated, and `MaybeUninit` does not require it to be
        // initialised.
        unsafe {
            std::slice::from_raw_parts_mut(
                self.start.as_ptr().add(self.length).cast::<MaybeUninit<u8>>(),
                self.capacity - self.length,
            )
        }
    }

    /// Extends the contents by the first `bytes` bytes of the unused capacity.
    ///
    /// # Safety
    /// `bytes` must be at most the length of `spare`, and these bytes must have been initialised.
    pub(super) unsafe fn advance(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.capacity - self.length);
        self.length += bytes;
    }

    pub(crate) fn reserve(&mut self, more: usize) {
        let needed = self.length.checked_add(more).expect("a buffer is shorter than the address space");
        if needed > self.capacity {
            self.grow_to(needed.max(self.capacity.saturating_mul(2)));
        }
    }

    fn layout(capacity: usize) -> Layout {
        let layout = match capacity {
            PADDED_BYTES.. => Layout::from_size_align(capacity.saturating_add(BLOCK_BYTES), 1),
            _ => Layout::from_size_align(capacity, BLOCK_BYTES),
        };
        layout.expect("a buffer is shorter than the address space")
    }

    /// Moves the contents to a new allocation of at least `bytes` bytes, which must be more than zero.
    #[cold]
    fn grow_to(&mut self, bytes: usize) {
        let capacity = bytes
            .checked_next_multiple_of(BLOCK_BYTES)
            .expect("a buffer is shorter than the address space")
            .max(BLOCK_BYTES);
        let layout = AlignedBuf::layout(capacity);
        // SAFETY: the layout's size is at least one block.
        let memory = unsafe { alloc(layout) };
        let Some(memory) = NonNull::new(memory) else { handle_alloc_error(layout) };
        let padding = memory.addr().get().wrapping_neg() % BLOCK_BYTES;
        // SAFETY: the allocation is either aligned, so that `padding` is 0, or one block larger than `capacity`.
        let start = unsafe { memory.add(padding) };
        // SAFETY: the old memory holds `length` initialised bytes, the new one is larger and distinct.
        unsafe {
            start.as_ptr().copy_from_nonoverlapping(self.start.as_ptr(), self.length);
        }
        self.free();
        self.start = start;
        self.padding = padding;
        self.capacity = capacity;
        self.zeros = 0..0;
    }

    /// Frees the memory. The caller must replace `start` and `capacity`, or never use them again.
    fn free(&mut self) {
        if self.capacity > 0 {
            // SAFETY: the capacity is above zero, so `start` minus `padding` was returned by `alloc` for this layout.
            unsafe { dealloc(self.start.as_ptr().sub(self.padding), AlignedBuf::layout(self.capacity)) }
        }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        self.free();
    }
}

impl Default for AlignedBuf {
    fn default() -> AlignedBuf {
        AlignedBuf::new()
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl From<&[u8]> for AlignedBuf {
    fn from(data: &[u8]) -> AlignedBuf {
        let mut buf = AlignedBuf::with_capacity(data.len());
        buf.extend_from_slice(data);
        buf
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.length, self.capacity)
    }
}

/// Lets `Bytes` keep a shared buffer alive.
struct SharedBuf(Arc<AlignedBuf>);

impl AsRef<[u8]> for SharedBuf {
    fn as_ref(&self) -> &[u8] {
        self.0.as_slice()
    }
}

/// Returns the contents of a shared buffer without copying them. The result and its slices keep the buffer alive.
#[must_use]
pub(crate) fn shared_bytes(buf: &Arc<AlignedBuf>) -> Bytes {
    Bytes::from_owner(SharedBuf(Arc::clone(buf)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aligned(buf: &AlignedBuf) -> bool {
        buf.as_slice().as_ptr().addr().is_multiple_of(BLOCK_BYTES)
    }

    #[test]
    fn stays_aligned_while_it_grows() {
        let mut buf = AlignedBuf::new();
        assert!(aligned(&buf), "also without memory");
        let mut expected = Vec::new();
        for round in 0u32..3000 {
            let piece = round.to_le_bytes();
            buf.extend_from_slice(&piece);
            expected.extend_from_slice(&piece);
            assert!(aligned(&buf));
            assert!(buf.capacity().is_multiple_of(BLOCK_BYTES) && buf.capacity() >= buf.len());
        }
        assert_eq!(buf.as_slice(), expected);
    }

    #[test]
    fn pads_with_zeroes_only_to_the_boundary() {
        let mut buf = AlignedBuf::from(&[7u8; 5000][..]);
        buf.truncate(4097);
        buf.pad_to_block();
        assert_eq!(buf.len(), 2 * BLOCK_BYTES);
        assert_eq!(
            buf.as_slice().iter().filter(|byte| **byte == 7).count(),
            4097,
            "old bytes do not reappear"
        );
        buf.pad_to_block();
        assert_eq!(buf.len(), 2 * BLOCK_BYTES, "a full block needs no padding");
        buf.clear();
        buf.pad_to_block();
        assert!(buf.is_empty());
    }

    proptest::proptest! {
        #[test]
        fn any_sequence_of_changes_matches_a_vector(
            changes in proptest::collection::vec((0..5_u8, 0..20_usize), 0..60),
        ) {
            let (mut buf, mut expected) = (AlignedBuf::new(), Vec::new());
            for (change, bytes) in changes.into_iter().map(|(change, size)| (change, size * 300)) {
                match change {
                    0 => _ = (buf.extend_from_slice(&vec![1; bytes / 4]), expected.extend(vec![1; bytes / 4])),
                    1 => _ = (buf.as_mut_slice().fill(2), expected.fill(2)),
                    2 => _ = (buf.truncate(bytes / 4), expected.truncate(bytes / 4)),
                    _ => _ = (buf.resize_zeroed(bytes), expected.resize(bytes, 0)),
                }
                assert_eq!(buf.as_slice(), expected);
            }
        }
    }

    #[test]
    fn a_slice_outlives_the_buffers_other_owner() {
        let buf = Arc::new(AlignedBuf::from(&b"0123456789"[..]));
        let slice = shared_bytes(&buf).slice(3..6);
        drop(buf);
        assert_eq!(&slice[..], b"345");
    }

    #[test]
    fn alignment_and_content_survive_growth_into_padded_allocations() {
        let (mut buf, mut expected) = (AlignedBuf::new(), Vec::new());
        for byte in 0..100 {
            buf.extend_from_slice(&[byte; 3000]);
            expected.extend_from_slice(&[byte; 3000]);
            assert!(buf.as_slice().as_ptr().addr().is_multiple_of(BLOCK_BYTES));
            assert!(buf.padding + buf.capacity <= AlignedBuf::layout(buf.capacity).size());
        }
        assert_eq!(buf.as_slice(), expected);
    }
}
