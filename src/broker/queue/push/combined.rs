//! Runs the pushes of several requests in one task (`docs/adr/0045`).
//!
//! Each is admitted, planned and stored like any other push, and has its own result. One that would have to wait is left
//! untouched, so that it does not delay the others; its caller sends it again by itself.

use std::slice;

use super::{admit, plan_push, plan_unseen, probe, refuse_names, routing, store};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{PushGroup, PushVerdict, RequestError};
use crate::broker::queue::backpressure::cost_of;
use crate::broker::queue::growth::admit_if_ample;
use crate::broker::queue::metering::count_push;
use crate::broker::queue::quotas::admit_quotas;
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::staging::task::{Notice, Task};

/// Pushes of one message each, and the results so far. The task returns itself, so that its caller frees the memory.
#[derive(Debug, Default)]
pub(crate) struct CombinedPush {
    pub(crate) pushes: Vec<PushGroup>,
    /// `Ok(None)` if the push was left untouched.
    pub(crate) results: Vec<Result<Option<PushVerdict>, RequestError>>,
    /// Gets the indexes of the untouched pushes, if there are any, without waiting for the commit of the others.
    pub(crate) untouched: Option<Notice<Vec<usize>>>,
}

impl CombinedPush {
    pub(crate) fn new(pushes: Vec<PushGroup>) -> CombinedPush {
        CombinedPush { results: Vec::with_capacity(pushes.len()), pushes, untouched: None }
    }
}

impl Task for CombinedPush {
    type Output = CombinedPush;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn push_cost(&self) -> u64 {
        cost_of(&self.pushes)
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
        let rest = pushes.get(results.len()..).unwrap_or_default();
        let are_admitted =
            !cx.backlogs.has_limits && refuse_names(cx, rest).is_none() && admit_if_ample(cx, rest).is_some();
        let mut probes = Vec::new().into_iter();
        while let Some(rest) = pushes.get_mut(results.len()..) {
            if probes.len() == 0 {
                probes = probe::probe(cx, rest).into_iter();
            }
            let (Some(push), unseen) = (rest.first_mut(), probes.next().flatten()) else { break };
            let result = cx.encrypt_overtaken([&mut *push]).map_err(Interrupt::from).and_then(|()| {
                cx.admit_owned(|parts| parts.messages(push))?;
                if unseen.is_none() {
                    super::need_partitions(cx, [&*push])?;
                }
                if !are_admitted {
                    admit(cx, keeper, retention, slice::from_ref(push))?;
                } else {
                    admit_quotas(cx, slice::from_ref(push), [])?;
                }
                let plan = unseen.and_then(|unseen| plan_unseen(cx.state, push, unseen));
                let plan = plan.unwrap_or_else(|| plan_push(cx, push));
                // It needs an index read, the name of another partition, or a comparison of payloads.
                if !plan.asked.is_empty()
                    || !plan.elsewhere.is_empty()
                    || plan.verdicts.iter().any(|verdict| verdict.contracted.is_some())
                {
                    return Ok(None);
                }
                let verdicts = store(cx, push, plan)?;
                count_push(cx, slice::from_ref(push), slice::from_ref(&verdicts));
                Ok(verdicts.first().copied())
            });
            results.push(match result {
                Ok(verdict) => Ok(verdict),
                Err(Interrupt::Blocked(Wait::Room)) => return Err(Wait::Room.into()),
                // A result would wait for a commit, which a full disk may not accept.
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
