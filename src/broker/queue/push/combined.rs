//! Stores the pushes of several requests in one task (`docs/adr/0045`).
//!
//! Each push is stored completely or left untouched. One that needs an index read, a backlog or memory check, or an error of its own is
//! left to an ordinary push, so that it neither delays nor fails the others.

use std::slice;

use super::{PushPlan, plan_push, plan_unseen, probe, refuse_names, stage_push};
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::protocol::{PushGroup, PushVerdict};
use crate::broker::queue::growth::admit_if_ample;
use crate::broker::queue::metering::count_push;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::{Fit, Journal};

/// Pushes of one message each, and the results so far. The task returns itself, so that its caller frees the memory.
#[derive(Debug, Default)]
pub(crate) struct CombinedPush {
    pub(crate) pushes: Vec<PushGroup>,
    /// `None` if the push was left untouched.
    pub(crate) results: Vec<Option<PushVerdict>>,
}

impl CombinedPush {
    pub(crate) fn new(pushes: Vec<PushGroup>) -> CombinedPush {
        CombinedPush { results: Vec::with_capacity(pushes.len()), pushes }
    }
}

impl Task for CombinedPush {
    type Output = CombinedPush;
    type Uses<'a> = ();

    /// Fails only with `StorageFull`, and only if no push has a result.
    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<CombinedPush, Interrupt> {
        let CombinedPush { pushes, results } = self;
        let has_backlog_limits = cx.meters.all.policies.any_backlog_limit.get() > 0;
        let has_memory = admit_if_ample(cx, pushes.get(results.len()..).unwrap_or_default()).is_some();
        let mut probes = Vec::new().into_iter();
        while let Some(rest) = pushes.get_mut(results.len()..) {
            if probes.len() == 0 {
                probes = probe::probe(cx.state, cx.now, rest).into_iter();
            }
            let (Some(push), unseen) = (rest.first_mut(), probes.next().flatten()) else { break };
            if has_backlog_limits
                || !has_memory
                || cx.encrypt_overtaken([&mut *push]).is_err()
                || refuse_names(cx, slice::from_ref(push)).is_some()
            {
                results.push(None);
                continue;
            }
            let plan = unseen.and_then(|unseen| plan_unseen(cx.state, push, unseen));
            let plan = plan.unwrap_or_else(|| plan_push(cx, push));
            let (run_bytes, delta_bytes) = plan.cost(push);
            let fit = if plan.idle() { Fit::Now } else { cx.journal.fits(run_bytes, delta_bytes) };
            results.push(match fit {
                _ if !is_final(&plan) => None,
                Fit::Now => {
                    let verdicts = stage_push(cx, push, plan);
                    count_push(cx, slice::from_ref(push), slice::from_ref(&verdicts));
                    verdicts.first().copied()
                }
                Fit::Later => return Err(Block::Room.into()),
                // A result would wait for a commit, which a full disk may not accept.
                Fit::Full { free_bytes, .. } if results.iter().all(Option::is_none) => {
                    return Err(cx.storage_full(free_bytes).into());
                }
                Fit::Full { .. } | Fit::TooLarge { .. } => None,
            });
        }
        Ok(std::mem::take(self))
    }
}

/// Whether the verdicts need neither an index read nor a comparison of payloads.
fn is_final(plan: &PushPlan) -> bool {
    plan.asked.is_empty() && plan.verdicts.iter().all(|verdict| verdict.contracted.is_none())
}
