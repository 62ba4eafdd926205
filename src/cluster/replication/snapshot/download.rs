//! Keeps several chunks of an image in flight, and writes them in order.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use comb_storage::engine::export::{ImageFile, Import};
use comb_storage::io::Fs;

use super::CHUNK_BYTES;

/// Maximum size of the chunks that are requested and not written.
const WINDOW_BYTES: u64 = 16 << 20;

/// A chunk, by its file's index in the donor's list and its position.
pub(super) type Place = (u32, u64);

pub(super) struct Download<F: Fs> {
    import: Import<F>,
    files: Vec<(u32, ImageFile)>,
    /// The next chunk to request: an index into `files`, and a position.
    next: (usize, u64),
    window: VecDeque<(Place, Option<Bytes>)>,
    /// Bytes written and expected.
    pub(super) progress: (u64, u64),
}

impl<F: Fs> Download<F> {
    pub(super) fn new(import: Import<F>, files: Vec<(u32, ImageFile)>) -> Download<F> {
        let progress = (0, files.iter().map(|(_, file)| file.bytes).sum());
        Download { import, files, next: (0, 0), window: VecDeque::new(), progress }
    }

    /// Another chunk to request, if the window has capacity.
    pub(super) fn request(&mut self) -> Option<Place> {
        let (index, position) = self.next;
        let capacity = (comb_broker::memory::buffer_bytes(WINDOW_BYTES) as usize / CHUNK_BYTES).max(2);
        let (number, file) = self.files.get(index).filter(|_| self.window.len() < capacity)?;
        let end = position + CHUNK_BYTES as u64;
        self.next = if end < file.bytes { (index, end) } else { (index + 1, 0) };
        self.window.push_back(((*number, position), None));
        Some((*number, position))
    }

    /// The requested chunks that are overdue: the first one, and those that a later one has overtaken. Repeating all
    /// would add to the queue of a slow link.
    pub(super) fn overdue(&self) -> impl Iterator<Item = Place> {
        let last = self.window.iter().rposition(|(_, bytes)| bytes.is_some()).unwrap_or(0);
        let all = self.window.iter().enumerate();
        // The last one shows whether those before it were lost.
        all.filter(move |(index, (_, bytes))| {
            bytes.is_none() && (*index <= last || index + 1 == self.window.len())
        })
        .map(|(_, (place, _))| *place)
    }

    /// Returns whether the chunk was awaited.
    pub(super) fn receive(&mut self, place: Place, bytes: Bytes) -> bool {
        let slot = self.window.iter_mut().find(|(requested, _)| *requested == place);
        slot.is_some_and(|(_, slot)| slot.replace(bytes).is_none())
    }

    /// Writes chunks until one is missing or completes a file. Returns that file, which is durable.
    pub(super) fn write(&mut self) -> io::Result<Option<ImageFile>> {
        while let (Some((_, Some(bytes))), Some((index, position))) =
            (self.window.front(), self.import.wanted())
        {
            self.import.write(index, position, bytes)?;
            self.progress.0 += bytes.len() as u64;
            self.window.pop_front();
            if self.import.wanted().is_none_or(|(next, _)| next > index) {
                return Ok(self.files.get(index).map(|(_, file)| file.clone()));
            }
        }
        Ok(None)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.import.wanted().is_none()
    }
}
