//! Adds admitted messages to the open commit.
//!
//! Each batch becomes one run, so it is stored whole or not at all. A queue or a partition that does not exist is
//! created in the same commit, unless the batch has only duplicates. The messages are durable when that commit is, and
//! the runtime holds back the task's result until then.

use comb_storage::format::attribute::{Owner, Predecessors};
use comb_storage::format::run::Packing;
use comb_storage::types::{IdHash, MessageId};
use smallvec::SmallVec;

use super::id_times;
use super::plan::AdmittedAppend;
use crate::rules::create::partition_on_use;
use crate::staging::Staging;

/// Stages the new messages of each batch at the offsets that its plan has assigned.
pub(crate) fn stage_append(cx: &mut Staging<'_>, append: AdmittedAppend<'_>) {
    for (batch, plan) in append.into_parts() {
        if plan.stores_nothing() {
            continue;
        }
        let count = plan.added.messages as usize;
        let new = || batch.messages().zip(&plan.verdicts).filter(|(_, it)| !it.duplicate).map(|(new, _)| new);
        let mut ids: SmallVec<[(IdHash, MessageId); 4]> = SmallVec::with_capacity(count);
        ids.extend(new().map(|(item, _)| (item.hash, item.id)));
        let partition =
            plan.partition.unwrap_or_else(|| partition_on_use(cx, &batch.queue, &batch.partition));
        if let Some(predecessors) = &plan.predecessors {
            cx.set_attribute(Owner::Partition(partition), Predecessors::clone(predecessors));
        }
        id_times::record(cx, new().map(|(_, entry)| entry));
        let base = match plan.compressed(batch) {
            Some(compressed) => cx.stage_run(partition, compressed.packing(), &compressed.parts(), &ids),
            None if plan.added.bytes == batch.entries.len() as u64 => {
                cx.stage_run(partition, Packing::NONE, &[&batch.entries], &ids)
            }
            None => cx.stage_run(partition, Packing::NONE, &Vec::from_iter(new().map(|it| it.1)), &ids),
        };
        debug_assert_eq!(base, plan.base, "a plan is staged in the step that made it, once per partition");
    }
}
