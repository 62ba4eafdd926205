//! The memory of the engine's buffers and caches.

use super::Engine;
use crate::io::Ring;

impl<R: Ring> Engine<R> {
    /// Bytes of the open commit and of those in flight.
    pub(crate) fn commit_bytes(&self) -> u64 {
        let frames = self.flights.iter().filter_map(|flight| flight.messages.as_ref());
        let in_flight: u64 = frames.map(|(_, _, frame)| frame.len() as u64).sum();
        in_flight
            + self.behind.memory_bytes()
            + self.open.message_bytes()
            + self.open.deltas.capacity() as u64
    }

    pub(crate) fn tail_bytes(&self) -> u64 {
        self.tail.bytes()
    }

    /// What the settings allow for the tail cache and for resident index rows.
    pub(crate) fn cache_bytes_configured(&self) -> u64 {
        self.settings.tail_cache_bytes + self.settings.resident_index_bytes
    }

    /// Gives each of them `share` of its configured size.
    pub(crate) fn limit_caches(&mut self, share: impl Fn(u64) -> u64) {
        self.tail.limit(share(self.settings.tail_cache_bytes));
        self.resident_bytes_max = share(self.settings.resident_index_bytes);
    }
}
