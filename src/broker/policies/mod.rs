//! Sets, lists and deletes policies, and writes their forced options into existing queues (ADR 73).

pub(crate) mod change;
pub(crate) mod partition_quotas;
pub(super) mod upkeep;

use crate::broker::protocol::step::{NoRoom, Wait};
use crate::broker::rules::own_options::{Resolved, own_options};
use crate::broker::staging::Staging;
use crate::broker::staging::task::tasks;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::delta::{Delta, QueueDef};
use crate::meters::quotas::PolicyReport;

const QUEUES_PER_STEP: usize = 128;

/// Gives some queues their effective options. Returns whether all have them now.
fn enforce(cx: &mut Staging<'_>) -> Result<bool, NoRoom> {
    for _ in 0..QUEUES_PER_STEP {
        let Some(&id) = cx.policies.unenforced.first() else { return Ok(true) };
        if let Some(queue) = cx.state.queues().get(&id) {
            let resolved = Resolved::new(&cx.policies.forcing(&queue.name), &own_options(cx, queue));
            if resolved.effective != queue.options || !resolved.has_own_stored(cx, id) {
                let (name, namespace, task) =
                    (&*queue.name.clone(), &queue.namespace.clone(), &queue.task.clone());
                cx.room(3 * DELTA_BYTES + (name.len() + namespace.len() + task.len()) as u64)?;
                let (created, options) = (queue.created, (&resolved.effective).into());
                cx.stage(&Delta::Queue(QueueDef { queue: id, name, namespace, task, created, options }));
                resolved.stage(cx, id);
            }
        }
        cx.policies.unenforced.remove(&id);
    }
    Ok(false)
}

/// Lists all policies, whatever the caller's scope.
pub(crate) struct ListPolicies;

tasks! {
    impl Task for ListPolicies => Vec<PolicyReport> {
        |ListPolicies, cx| {
            if cx.policies.is_starting(cx.now) {
                return Err(Wait::Yield.into());
            }
            cx.policies.watch();
            Ok(cx.policies.reports(cx.state, cx.now))
        };
        const READ_ONLY: bool = true;
    }
}

#[cfg(test)]
mod tests;
