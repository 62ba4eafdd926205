//! The size of one partition's backlog, as a window that slides over its offsets.
//!
//! The window remembers the bytes of its chunks, so advancing it needs no index lookup and works after retention has
//! removed the messages. Within a chunk, all messages count with the chunk's mean size.

use std::collections::VecDeque;

use comb_storage::types::Offset;

use super::Size;
use super::holders::Slowest;
use crate::state::consumers::Consumer;

#[derive(Debug, Default)]
pub(super) struct Window {
    start: Offset,
    size: Size,
    chunks: VecDeque<Size>,
    /// The groups that `Holders` has charged for all of it.
    pub(super) slowest: Option<Slowest>,
    /// The groups that it has charged for a part, with their lag.
    pub(super) ahead: Box<[(Consumer, u64)]>,
}

impl Window {
    pub(crate) fn size(&self) -> Size {
        self.size
    }

    pub(crate) fn end(&self) -> Offset {
        Offset(self.start.0 + self.size.messages)
    }

    /// Appends messages. They join the last chunk if it stays within `chunk_bytes`, which bounds memory.
    pub(crate) fn extend(&mut self, more: Size, chunk_bytes: u64) {
        self.size = self.size + more;
        match self.chunks.back_mut() {
            Some(last) if last.bytes + more.bytes <= chunk_bytes => *last = *last + more,
            _ => self.chunks.push_back(more),
        }
    }

    /// The size of the messages before `offset`.
    pub(in crate::staging) fn size_before(&self, offset: Offset) -> Size {
        let (mut size, wanted) = (Size::default(), offset.0.saturating_sub(self.start.0));
        for chunk in &self.chunks {
            size = size + chunk.part(wanted - size.messages);
            if size.messages == wanted {
                break;
            }
        }
        size
    }

    /// Moves the start. Moving it outside the window empties the window.
    pub(in crate::staging) fn start_at(&mut self, start: Offset) {
        if !(self.start..self.end()).contains(&start) {
            *self = Window { start, ..Window::default() };
        }
        while self.start < start
            && let Some(chunk) = self.chunks.pop_front()
        {
            let passed = chunk.part(start.0 - self.start.0);
            (self.start, self.size) = (Offset(self.start.0 + passed.messages), self.size - passed);
            if passed != chunk {
                self.chunks.push_front(chunk - passed);
            }
        }
    }
}
