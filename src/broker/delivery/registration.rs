//! Registers a consumer group without a pop, so that a client can give it the same start position on several shards.

use comb_storage::format::delta::StartPolicy;
use comb_storage::types::WallTime;

use super::Dispatcher;
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::StartRequest;
use crate::protocol::step::Interrupt;
use crate::rules::create::queue_on_use;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::journal::DELTA_BYTES;

/// Registers a consumer group unless it exists. Returns the group's start position, or `None` if it is not registered.
pub struct RegisterGroup {
    pub queue: String,
    pub group: String,
    /// The start position for a new group. With `None`, the task only reads and registers nothing.
    pub start: Option<StartRequest>,
}

tasks! {
    impl Task for RegisterGroup => Option<StartPolicy> {
        |task, cx, dispatcher: Dispatcher, keeper: EvidenceKeeper| task.register(cx, dispatcher, keeper);
    }
}

impl RegisterGroup {
    fn register(
        &self,
        cx: &mut Staging<'_>,
        dispatcher: &mut Dispatcher,
        keeper: &mut EvidenceKeeper,
    ) -> Result<Option<StartPolicy>, Interrupt> {
        let RegisterGroup { queue, group, start } = self;
        cx.check_owner(|parts| parts.queue(queue))?;
        cx.state.check_group_name(queue, group)?;
        let known = cx.state.queue_named(queue);
        let stored = known.and_then(|queue| cx.state.groups().get(queue.groups.get(group.as_str())?));
        let start = match (stored, *start) {
            (None, Some(start)) => start,
            _ => return Ok(stored.map(|group| group.start)),
        };
        let subscribed = known.and_then(|queue| cx.state.subscribed_since(group, queue));
        match known {
            Some(known) => cx.admit_group(known.id, group, true)?,
            None => cx.admit_queue_for(queue, group)?,
        }
        cx.room(3 * DELTA_BYTES + 3 * queue.len() as u64 + group.len() as u64)?;
        let start = start_policy(cx, start, subscribed);
        let queue = queue_on_use(cx, queue);
        dispatcher.register_at(cx, keeper, queue, group, start)?;
        Ok(Some(start))
    }
}

/// The start position of a new group. `subscribed` is the time since which it must not miss a message, for example
/// because it was subscribed to a queue that has been deleted and created again.
pub(super) fn start_policy(
    cx: &mut Staging<'_>,
    start: StartRequest,
    subscribed: Option<WallTime>,
) -> StartPolicy {
    match start {
        StartRequest::All | StartRequest::Unfinished(_) => StartPolicy::All,
        StartRequest::New => StartPolicy::From(subscribed.unwrap_or_else(|| cx.stamp())),
        StartRequest::From(time) | StartRequest::Arrived(time) => {
            StartPolicy::From(subscribed.map_or(time, |since| since.min(time)))
        }
    }
}
