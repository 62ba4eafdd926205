//! Tells the HTTP layer whether a pop would register its consumer group.

use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::Journal;

/// Checks whether a consumer group already has a start position in a queue.
pub(crate) struct IsRegistered {
    pub(crate) queue: String,
    pub(crate) group: String,
}

impl Task for IsRegistered {
    type Output = bool;
    type Uses<'a> = ();

    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<bool, Interrupt> {
        Ok(cx
            .state
            .queue_named(&self.queue)
            .is_some_and(|queue| queue.groups.contains_key(self.group.as_str())))
    }
}
