//! Looks up the reserved old names of renamed consumer groups.

use super::State;
use crate::broker::protocol::RequestError;
use crate::format::attribute::former_name::FormerName;

/// Maximum successive renames that a lookup follows.
const RENAMES_MAX: usize = 16;

impl State {
    /// The new name from a rename in exactly this queue, or in [`FormerName::ALL_QUEUES`].
    pub(in crate::broker) fn renamed_to(&self, queue: &str, group: &str) -> Option<&str> {
        let former = self.attributes.get::<FormerName>(FormerName::key(queue, group))?;
        (former.from == group && former.queue == queue).then_some(&former.to)
    }

    /// The names that a group was given after this one, in order. A registered name has no successor.
    pub(in crate::broker) fn later_names<'a>(
        &'a self,
        queue: &'a str,
        group: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let next = move |name: &&'a str| {
            let to =
                self.renamed_to(queue, name).or_else(|| self.renamed_to(FormerName::ALL_QUEUES, name))?;
            let is_registered = self.queue_named(queue).is_some_and(|queue| queue.groups.contains_key(*name));
            (!is_registered && to != group).then_some(to)
        };
        std::iter::successors(next(&group), next).take(RENAMES_MAX)
    }

    /// Rejects a reserved name. Every request that can create a group, or state for one, checks this first.
    pub(in crate::broker) fn check_group_name(&self, queue: &str, group: &str) -> Result<(), RequestError> {
        let Some(name) = self.later_names(queue, group).last() else { return Ok(()) };
        Err(RequestError::GroupRenamed(format!(
            "consumer group {group:?} was renamed to {name:?}; use the new name, or ask an admin to free the old one \
             for a new group with `combctl groups free`"
        )))
    }
}
