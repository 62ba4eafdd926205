//! Reuses the buffers of small frames, which saves each commit an aligned allocation and the zeroing of its padding.
//!
//! A buffer enters the pool when its frame is built, while the write and the tail cache may still refer to it. It is
//! reused only after all other references are gone, so no reader ever sees it change.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::format::frame::FRAME_HEADER_BYTES;
use crate::io::{AlignedBuf, BLOCK_BYTES};

const BUFFERS_MAX: usize = 4;
const BUFFER_BYTES_MAX: usize = 4 * BLOCK_BYTES;

#[derive(Debug, Default)]
pub(super) struct FrameBuffers(VecDeque<Arc<AlignedBuf>>);

impl FrameBuffers {
    pub(super) fn offer(&mut self, frame: &Arc<AlignedBuf>) {
        if frame.capacity() <= BUFFER_BYTES_MAX {
            self.0.truncate(BUFFERS_MAX - 1);
            self.0.push_front(Arc::clone(frame));
        }
    }

    /// Returns a buffer of at least this capacity that contains only zeroed space for a frame header.
    pub(super) fn take(&mut self, capacity: usize) -> AlignedBuf {
        let free = self.0.iter().position(|data| data.capacity() >= capacity && Arc::strong_count(data) == 1);
        let reused = free.and_then(|at| Arc::into_inner(self.0.swap_remove_front(at)?));
        let mut data = reused.unwrap_or_else(|| AlignedBuf::with_capacity(capacity));
        data.clear();
        data.resize_zeroed(FRAME_HEADER_BYTES);
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_after_its_last_reader_and_without_its_content() {
        let (mut buffers, frame) = (FrameBuffers::default(), Arc::new(AlignedBuf::from(&[7; 5000][..])));
        buffers.offer(&frame);
        assert_eq!(buffers.take(1).capacity(), BLOCK_BYTES);
        drop(frame);
        let mut reused = buffers.take(1);
        reused.pad_to_block();
        assert_eq!((reused.capacity(), reused.as_slice()), (2 * BLOCK_BYTES, &[0; BLOCK_BYTES][..]));
    }
}
