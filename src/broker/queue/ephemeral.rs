//! Stores the declarations of ephemeral queues. Their messages never reach the storage thread.

use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::State;
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::broker::state::memory::queue_bytes;
use crate::format::attribute::Owner;
use crate::format::attribute::ephemeral::{Declaration, Options};

pub(in crate::broker) fn declarations(state: &State) -> Vec<Declaration> {
    state.attributes.of::<Declaration>(Owner::Log).map(|(_, declaration)| declaration.clone()).collect()
}

/// Replaces a declaration, or removes it if there are no options.
pub(crate) struct Declare {
    pub(crate) queue: String,
    pub(crate) options: Option<Options>,
}

impl Task for Declare {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<(), Interrupt> {
        let key = Declaration::key(&self.queue);
        if cx.state.attributes.get::<Declaration>(key).map(|stored| stored.options) == self.options {
            return Ok(());
        }
        if let Some(options) = self.options {
            cx.reserve(DELTA_BYTES + self.queue.len() as u64)?;
            cx.admit_memory(queue_bytes(self.queue.len()))?;
            cx.set_attribute(key, Declaration { queue: self.queue.clone(), options });
        } else {
            cx.room(DELTA_BYTES)?;
            cx.remove_attribute::<Declaration>(key);
        }
        Ok(())
    }
}
