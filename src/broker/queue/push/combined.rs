//! Runs the pushes of several requests in one task (`docs/adr/0045`).
//!
//! Each push is admitted, planned and stored like any other, and has its own result. A push that would have to wait for
//! anything but the next commit is left untouched, so that it does not delay the others. Its caller then sends it again
//! as an ordinary push.

use std::slice;

use super::{pacing_cost, routing, store_batch};
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, PushGroup, PushVerdict};
use crate::queue::append::admission::{AppendAdmission, list_messages};
use crate::queue::append::plan::{plan_probed, plan_push};
use crate::queue::append::probe::probe;
use crate::queue::metering::count_push;
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::{Notice, Task};

/// Pushes of one message each, and the results so far. The task returns itself, so that its caller frees the memory.
#[derive(Debug, Default)]
pub struct CombinedPush {
    pub pushes: Vec<PushGroup>,
    /// `Ok(None)` if the push was left untouched.
    pub results: Vec<Result<Option<PushVerdict>, BrokerError>>,
    /// Receives the indexes of the untouched pushes, if there are any, before the other pushes are durable.
    pub untouched: Option<Notice<Vec<usize>>>,
}

impl CombinedPush {
    pub fn new(pushes: Vec<PushGroup>) -> CombinedPush {
        CombinedPush { results: Vec::with_capacity(pushes.len()), pushes, ..CombinedPush::default() }
    }
}

impl Task for CombinedPush {
    type Output = CombinedPush;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn push_cost(&self) -> u64 {
        pacing_cost(&self.pushes)
    }

    fn is_quick(&self) -> bool {
        true
    }

    /// Fails only with `StorageFull`, and only if no push has a verdict.
    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (keeper, retention): Self::Uses<'_>,
    ) -> Result<CombinedPush, Interrupt> {
        let CombinedPush { pushes, results, untouched } = self;
        pushes.iter_mut().skip(results.len()).for_each(|push| routing::route_single(cx, push));
        let checks = AppendAdmission::for_each_of(cx, pushes.get(results.len()..).unwrap_or_default());
        let mut probes = Vec::new().into_iter();
        while let Some(rest) = pushes.get_mut(results.len()..) {
            if probes.len() == 0 {
                probes = probe(cx, rest).into_iter();
            }
            let (Some(push), probed) = (rest.first_mut(), probes.next().flatten()) else { break };
            let mut admission = checks;
            if let Some(probed) = &probed {
                admission.note_loaded(probed);
            }
            let result = admission.prepare(cx, slice::from_mut(push), list_messages).and_then(|prepared| {
                let batches = slice::from_ref(push);
                let admitted = prepared.admit(cx, (keeper, retention), batches, [], [])?;
                let plan = probed.and_then(|probed| plan_probed(cx, push, probed));
                let plan = plan.unwrap_or_else(|| plan_push(cx, push, &[]));
                // This task cannot read an index file, or compare the payload of a duplicate.
                if !plan.lookups.is_empty() || plan.stores_nothing() {
                    return Ok(None);
                }
                store_batch(cx, (&prepared, &admitted), push, &plan)?;
                count_push(cx, batches, slice::from_ref(&plan.verdicts));
                Ok(plan.verdicts.first().copied())
            });
            results.push(match result {
                Ok(verdict) => Ok(verdict),
                Err(Interrupt::Blocked(Wait::Room)) => return Err(Wait::Room.into()),
                // The task's results are delivered only after a commit, which a full disk may not accept. An error of
                // the whole task does not wait for one.
                Err(Interrupt::Failed(error))
                    if error.is_storage_full() && results.iter().flatten().all(Option::is_none) =>
                {
                    return Err(error.into());
                }
                Err(Interrupt::Failed(error)) => Err(error),
                Err(Interrupt::Blocked(_) | Interrupt::Parked) => Ok(None),
            });
        }
        let indexes: Vec<_> =
            (0..results.len()).filter(|at| matches!(results.get(*at), Some(Ok(None)))).collect();
        if let Some(untouched) = untouched.take_if(|_| !indexes.is_empty()) {
            drop(untouched.send(indexes));
        }
        Ok(std::mem::take(self))
    }
}
