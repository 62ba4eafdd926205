//! Finds out how a push would be deduplicated and routed, without storing it.

use super::routing::{Routes, auto_partitions};
use super::{need_partitions, plan_push, refuse_names};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{PushGroup, PushVerdict};
use crate::broker::rules::create::options_on_use;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::types::DEFAULT_PARTITION;

/// The options that apply to a batch. A queue that does not exist has those that a push would give it.
#[derive(Clone, Copy)]
pub(crate) struct Handling {
    pub(crate) keeps_order: bool,
    pub(crate) deduplicates: bool,
}

impl Handling {
    fn of(cx: &Staging<'_>, batch: &PushGroup) -> Handling {
        let window = match cx.state.queue_named(&batch.queue) {
            Some(queue) => queue.options.dedup_window_seconds,
            None => options_on_use(cx, &batch.queue).base.dedup_window_seconds,
        };
        let keeps_order = batch.partition != DEFAULT_PARTITION || auto_partitions(cx, &batch.queue) == 0;
        Handling { keeps_order, deduplicates: window > 0 }
    }
}

/// Returns the handling and the verdicts of each batch. Only the repeat of a stored message counts as a duplicate.
pub(crate) struct CheckPush {
    batches: Vec<PushGroup>,
    handling: Vec<Handling>,
    routes: Routes,
}

impl CheckPush {
    pub(crate) fn new(batches: Vec<PushGroup>) -> CheckPush {
        CheckPush { batches, handling: Vec::new(), routes: Routes::default() }
    }
}

impl Task for CheckPush {
    type Output = (Vec<Handling>, Vec<Vec<PushVerdict>>);
    type Uses<'a> = ();

    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| self.batches.iter().for_each(|batch| parts.messages(batch)))?;
        if self.handling.is_empty() {
            self.handling = self.batches.iter().map(|batch| Handling::of(cx, batch)).collect();
            self.routes.apply(cx, &mut self.batches);
        }
        need_partitions(cx, &self.batches)?;
        if let Some(error) = refuse_names(cx, &self.batches) {
            return Err(error.into());
        }
        let (mut verdicts, mut lookups) = (Vec::with_capacity(self.batches.len()), Vec::new());
        for batch in &self.batches {
            let mut plan = plan_push(cx, batch);
            lookups.append(&mut plan.asked);
            // A repeat within the request takes the verdict of the first message with its id.
            let own = batch.items.iter().zip(&plan.verdicts).map(|(item, verdict)| {
                *item.repeat_of.and_then(|first| plan.verdicts.get(first as usize)).unwrap_or(verdict)
            });
            verdicts.push(own.collect());
        }
        if !lookups.is_empty() {
            return Err(Wait::Index(lookups).into());
        }
        Ok((std::mem::take(&mut self.handling), self.routes.restore(verdicts)))
    }
}
