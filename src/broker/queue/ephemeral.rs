//! Stores the declarations of ephemeral queues. Their messages never reach the storage thread.

use comb_storage::format::attribute::{Declaration, Key, Options, Owner, SubscriptionIdle};

use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;
use crate::state::memory::queue_bytes;

fn stored(state: &State, key: Key) -> Option<Declaration> {
    let mut declaration = state.attributes().get::<Declaration>(key)?.clone();
    declaration.options.subscription_idle_seconds =
        state.attributes().get::<SubscriptionIdle>(key).map_or(0, |idle| idle.0);
    Some(declaration)
}

pub(crate) fn declarations(state: &State) -> Vec<Declaration> {
    state.attributes().of::<Declaration>(Owner::Log).filter_map(|(key, _)| stored(state, key)).collect()
}

/// Declares an ephemeral queue or replaces its options. If `options` is `None`, it removes the declaration.
pub struct Declare {
    pub queue: String,
    pub options: Option<Options>,
}

impl Task for Declare {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        cx.check_owner(|parts| parts.pinned(&self.queue, "an ephemeral queue"))?;
        let key = Declaration::key(&self.queue);
        if stored(cx.state, key).map(|stored| stored.options) == self.options {
            return Ok(());
        }
        let idle_seconds = self.options.map_or(0, |options| options.subscription_idle_seconds);
        if let Some(options) = self.options {
            let options = Options { subscription_idle_seconds: 0, ..options };
            cx.reserve(2 * DELTA_BYTES + self.queue.len() as u64)?;
            cx.admit_memory(queue_bytes(self.queue.len()))?;
            cx.set_attribute(key, Declaration { queue: self.queue.clone(), options });
        } else {
            cx.room(DELTA_BYTES)?;
            cx.remove_attribute::<Declaration>(key);
        }
        match idle_seconds {
            0 => cx.remove_attribute::<SubscriptionIdle>(key),
            seconds => cx.set_attribute(key, SubscriptionIdle(seconds)),
        }
        Ok(())
    }
}
