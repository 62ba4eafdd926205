//! Sets, lists and deletes policies, and writes their forced options into existing queues (ADR 73).

pub(crate) mod change;
pub(crate) mod partition_quotas;
pub(super) mod upkeep;

pub use self::change::{ChangePolicies, POLICIES_MAX, PolicyEffect};
pub use self::partition_quotas::CheckPartitionQuotas;

use comb_storage::format::delta::{Delta, QueueDef};
use comb_storage::meters::PolicyReport;

use crate::protocol::step::{NoRoom, Wait};
use crate::rules::own_options::{Resolved, own_options};
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::journal::DELTA_BYTES;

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
pub struct ListPolicies;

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
