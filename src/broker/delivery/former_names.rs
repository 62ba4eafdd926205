//! Reserves, lists and frees the old names of renamed consumer groups (ADR 87).

use std::ops::Bound::{Included, Unbounded};

use comb_storage::format::attribute::FormerName;

use crate::protocol::BrokerError;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::{Task, tasks};
use crate::state::Touched;
use crate::state::journal::DELTA_BYTES;

const NAMES_MAX: usize = 100_000;
const LISTED_MAX: usize = 1000;
const FREED_PER_STEP: usize = 256;

/// Reserves the old name `from` of a renamed group. The caller must have checked that the open group commit has
/// space for `DELTA_BYTES` and the three names.
pub(super) fn reserve(cx: &mut Staging<'_>, queue: &str, from: &str, to: &str) -> Result<(), BrokerError> {
    if cx.state.renamed_to(queue, from) == Some(to) {
        return Ok(());
    }
    if cx.state.attributes().count::<FormerName>() >= NAMES_MAX {
        return Err(BrokerError::LimitReached(format!(
            "{NAMES_MAX} old names of renamed groups are reserved; list them with `combctl groups renamed`, and free \
             some with `combctl groups free`"
        )));
    }
    cx.serve_consumer();
    cx.admit_memory(DELTA_BYTES + (queue.len() + from.len() + to.len()) as u64)?;
    cx.set_attribute(
        FormerName::key(queue, from),
        FormerName { queue: queue.into(), from: from.into(), to: to.into() },
    );
    Ok(())
}

/// The reserved group names that the caller may see. A scoped token does not see names that are reserved in all queues.
fn visible<'a>(cx: &'a Staging<'_>, group: Option<&'a str>) -> impl Iterator<Item = &'a FormerName> {
    let keys = group.map(FormerName::keys);
    let bounds = keys.map_or((Unbounded, Unbounded), |keys| (Included(*keys.start()), Included(*keys.end())));
    let names = cx.state.attributes().range::<FormerName>(bounds).map(|(_, name)| name);
    let scope = cx.scope();
    names.filter(move |name| {
        group.is_none_or(|group| name.from == group) && scope.is_none_or(|scope| scope.contains(&name.queue))
    })
}

/// Lists the reservations of one former group name, or of all names. The flag in the result says that the list was
/// truncated.
pub struct ListFormerNames(pub Option<String>);

tasks! {
    impl Task for ListFormerNames => (Vec<FormerName>, bool) {
        |ListFormerNames(group), cx| {
            let mut names = visible(cx, group.as_deref());
            Ok((names.by_ref().take(LISTED_MAX).cloned().collect(), names.next().is_some()))
        };
        const READ_ONLY: bool = true;
    }
}

/// Frees a reserved group name in one queue, or in all queues that the caller may see.
pub struct FreeName {
    pub group: String,
    pub queue: Option<String>,
    pub freed: u64,
}

impl Task for FreeName {
    type Output = u64;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<u64, Interrupt> {
        let FreeName { group, queue, freed } = self;
        let is_partial = queue.is_some() || cx.scope().is_some();
        if is_partial && cx.state.renamed_to(FormerName::ALL_QUEUES, group).is_some() {
            return Err(BrokerError::GroupRenamed(format!(
                "the name {group:?} is reserved in all queues; free it without a queue, and with a token that has no scope"
            ))
            .into());
        }
        let names = visible(cx, Some(group)).map(|name| &name.queue);
        let selected = names.filter(|name| queue.as_ref().is_none_or(|queue| queue == *name));
        let queues: Vec<String> = selected.take(FREED_PER_STEP).cloned().collect();
        for name in &queues {
            cx.room(DELTA_BYTES)?;
            cx.remove_attribute::<FormerName>(FormerName::key(name, group));
            if let Some(id) = cx.state.queue_named(name).map(|queue| queue.id) {
                // Touching the queue makes the discovery pops and subscriptions of the freed group name include it
                // again.
                cx.state.touched.push(Touched::Queue(id));
                cx.backlogs.forget(id);
            }
            *freed += 1;
        }
        if queues.len() < FREED_PER_STEP { Ok(*freed) } else { Err(Wait::Yield.into()) }
    }
}
