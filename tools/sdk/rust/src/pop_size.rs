//! The number of messages that a pop asks for. Unless the option `batch` fixes it, it follows the speed of the handlers.

use std::time::Duration;

use crate::message::Delivery;
use crate::subscription::Options;

const MIN_MESSAGES: usize = 10;
const MAX_MESSAGES: usize = 200;
/// A pop above the minimum should take no longer to handle, even if all of it is in one partition.
const HANDLE_WITHIN: Duration = Duration::from_millis(200);
/// Its payloads should not be larger together.
const MAX_BYTES: usize = 1 << 20;

pub(crate) struct PopSize {
    pub(crate) min: usize,
    pub(crate) max: usize,
    pub(crate) current: usize,
}

impl PopSize {
    pub(crate) fn new(options: &Options) -> PopSize {
        let fixed = options.batch.map(|batch| batch as usize);
        let min = fixed.unwrap_or(MIN_MESSAGES);
        PopSize { min, max: fixed.unwrap_or(MAX_MESSAGES), current: min }
    }

    /// Adapts to a partition's batch, of which `completed` messages were completed in `time`. The size at most doubles,
    /// but falls at once. It starts over if messages go back to the queue, because fetching them was wasted.
    pub(crate) fn adapt(&mut self, messages: &[Delivery], completed: usize, time: Duration) {
        let count = if completed < messages.len() { 0 } else { completed };
        let by_time = count * HANDLE_WITHIN.as_micros() as usize / time.as_micros().max(1) as usize;
        let by_bytes = count * MAX_BYTES / messages.iter().map(Delivery::payload_bytes).sum::<usize>().max(1);
        self.current = by_time.min(by_bytes).min(2 * self.current).clamp(self.min, self.max);
    }
}
