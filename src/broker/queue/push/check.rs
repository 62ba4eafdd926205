//! Finds out how a push would be deduplicated and routed, without storing it.

use comb_storage::types::DEFAULT_PARTITION;

use super::routing::{PushRoutes, auto_partitions};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{PushGroup, PushVerdict};
use crate::queue::append::admission::{check_names, list_messages};
use crate::queue::append::need_partitions;
use crate::queue::append::plan::plan_push;
use crate::rules::repeated_ids::window_seconds;
use crate::staging::Staging;
use crate::staging::task::Task;

/// Whether the messages of a batch keep their order and are deduplicated. For a queue that does not exist, this follows
/// from the options that a push would create it with.
#[derive(Clone, Copy)]
pub struct BatchHandling {
    pub keeps_order: bool,
    pub deduplicates: bool,
}

impl BatchHandling {
    fn of(cx: &Staging<'_>, batch: &PushGroup) -> BatchHandling {
        let deduplicates = window_seconds(cx, &batch.queue) > 0;
        let keeps_order = batch.partition != DEFAULT_PARTITION || auto_partitions(cx, &batch.queue) == 0;
        BatchHandling { keeps_order, deduplicates }
    }
}

/// Returns the handling and the verdicts of each batch. Only the repeat of a stored message or a timer counts as a duplicate.
pub struct CheckPush {
    batches: Vec<PushGroup>,
    handling: Vec<BatchHandling>,
    routes: PushRoutes,
}

impl CheckPush {
    pub fn new(batches: Vec<PushGroup>) -> CheckPush {
        CheckPush { batches, handling: Vec::new(), routes: PushRoutes::default() }
    }
}

impl Task for CheckPush {
    type Output = (Vec<BatchHandling>, Vec<Vec<PushVerdict>>);
    type Uses<'a> = ();

    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| list_messages(parts, &self.batches))?;
        if self.handling.is_empty() {
            self.handling = self.batches.iter().map(|batch| BatchHandling::of(cx, batch)).collect();
            self.routes.apply(cx, &mut self.batches);
        }
        need_partitions(cx, &self.batches)?;
        check_names(cx, &self.batches)?;
        let plans: Vec<_> = self.batches.iter().map(|batch| plan_push(cx, batch, &[])).collect();
        Wait::for_lookups(plans.iter().flat_map(|plan| &plan.lookups).copied().collect())?;
        let verdicts = self.batches.iter().zip(&plans).map(|(batch, plan)| {
            // A repeat within the request takes the verdict of the first message with its id.
            let own = batch.items.iter().zip(&plan.verdicts).map(|(item, verdict)| {
                *item.repeat_of.and_then(|first| plan.verdicts.get(first as usize)).unwrap_or(verdict)
            });
            own.collect()
        });
        Ok((std::mem::take(&mut self.handling), self.routes.restore(verdicts.collect())))
    }
}
