//! Tells the HTTP layer whether a pop would register its consumer group.

use super::core::Core;
use super::journal::Journal;
use super::task::{Interrupt, Task};

/// Checks whether a consumer group already has a start position in a queue.
pub(crate) struct IsRegistered {
    pub(crate) queue: String,
    pub(crate) group: String,
}

impl Task for IsRegistered {
    type Output = bool;

    const READ_ONLY: bool = true;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<bool, Interrupt> {
        Ok(core
            .state
            .queue_named(&self.queue)
            .is_some_and(|queue| queue.groups.contains_key(self.group.as_str())))
    }
}
