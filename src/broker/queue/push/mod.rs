//! Runs a push request, which has one batch of messages for each partition that it names.
//!
//! The first step routes messages to their automatic partitions and admits the whole request (see `append`). The
//! batches are then deduplicated and staged in order. Each batch is stored whole or not at all, but a push is not
//! atomic: it continues in a later step when the open commit is full, when deduplication needs an index file, and after
//! `PARTITIONS_PER_STEP` batches. The verdicts so far show where to continue, so no batch is stored twice.

pub(crate) mod check;
pub(crate) mod combined;
pub(crate) mod routing;
pub mod spare;

use std::slice;

use comb_storage::types::DEFAULT_PARTITION;

use self::routing::PushRoutes;
use super::append::admission::{
    AdmittedRequest, AppendAdmission, AppendOrigin, PreparedBatches, list_messages,
};
use super::append::plan::{AdmittedAppend, AppendPlan, plan_probed, plan_push};
use super::append::probe::probe;
use super::append::stage::stage_append;
use super::metering::count_push;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{PushGroup, PushVerdict, Pushed};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::memory::Promise;

/// The maximum number of partitions that a push appends to before it lets other requests run.
const PARTITIONS_PER_STEP: usize = 1024;

/// A push request, and its progress across steps.
#[derive(Debug)]
pub struct PushWork {
    pub batches: Vec<PushGroup>,
    routes: PushRoutes,
    /// Whether the push may start before tasks that were queued earlier.
    pub(super) is_quick: bool,
    /// Whether the result names the partitions that `autoPartitions` chose.
    reports_routes: bool,
    /// Set once the whole request has passed admission.
    admitted: Option<AdmittedRequest>,
    /// Holds the admitted memory of a push that is too large for one step.
    memory: Option<Promise>,
    /// The verdicts of the batches that have been stored.
    verdicts: Vec<Vec<PushVerdict>>,
}

impl PushWork {
    /// Creates a push that stores these batches in order.
    #[must_use]
    pub fn new(groups: Vec<PushGroup>) -> PushWork {
        PushWork {
            verdicts: Vec::with_capacity(groups.len()),
            batches: groups,
            routes: PushRoutes::default(),
            is_quick: false,
            reports_routes: false,
            admitted: None,
            memory: None,
        }
    }

    /// Like `new`, for a caller that has no other request queued. A push of one message may then overtake other tasks.
    pub(crate) fn independent(batches: Vec<PushGroup>) -> PushWork {
        let is_quick = matches!(batches.as_slice(), [batch] if batch.items.len() == 1);
        let reports_routes = batches.iter().any(|batch| batch.partition == DEFAULT_PARTITION);
        PushWork { is_quick, reports_routes, ..PushWork::new(batches) }
    }
}

/// The `Task::push_cost` of these batches, by which producers are paced: one unit for each partition and for each KiB.
pub(super) fn pacing_cost(batches: &[PushGroup]) -> u64 {
    batches.iter().map(|batch| 1 + batch.entries.len() as u64 / 1024).sum()
}

/// Runs one step of a push.
pub(crate) fn push(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    work: &mut PushWork,
) -> Result<Pushed, Interrupt> {
    let (stored, is_admitted) = (work.verdicts.len(), work.admitted.is_some());
    let step_end = stored + PARTITIONS_PER_STEP;
    // Admission needs all batches. After that, a step prepares only those that it can store.
    let end = if is_admitted { step_end } else { usize::MAX };
    if !is_admitted {
        work.routes.apply(cx, &mut work.batches);
    }
    let end = end.min(work.batches.len());
    let unstored = work.batches.get_mut(stored..end).unwrap_or_default();
    let prepared = AppendAdmission::new(AppendOrigin::Push).prepare(cx, unstored, list_messages)?;
    let admitted: &AdmittedRequest = match &mut work.admitted {
        Some(admitted) => admitted,
        none => {
            let admitted = prepared.admit(cx, (keeper, retention), &work.batches, [], [])?;
            work.memory = (work.batches.len() > PARTITIONS_PER_STEP).then(|| admitted.promise_memory(cx));
            none.insert(admitted)
        }
    };
    let (mut probes, mut outcome) = (Vec::new().into_iter(), Ok(()));
    while let Some(rest @ [batch, later @ ..]) = work.batches.get(work.verdicts.len()..) {
        if work.verdicts.len() == step_end {
            return Err(Wait::Yield.into());
        }
        if probes.len() == 0 {
            probes = probe(cx, rest).into_iter();
        }
        let probed = probes.next().flatten().and_then(|probed| plan_probed(cx, batch, probed));
        let mut plan = probed.unwrap_or_else(|| plan_push(cx, batch, &[]));
        if !plan.lookups.is_empty() {
            // Add the lookups of the following batches, so that the push waits only once for all of them.
            for (batch, _) in later.iter().zip(probes).filter(|(_, probed)| probed.is_none()) {
                plan.lookups.append(&mut plan_push(cx, batch, &[]).lookups);
            }
            return Err(Wait::Index(plan.lookups).into());
        }
        match store_batch(cx, (&prepared, admitted), batch, &plan) {
            Ok(()) => {
                if !plan.elsewhere.is_empty() {
                    work.routes.note_elsewhere(work.verdicts.len(), plan.elsewhere);
                }
                work.verdicts.push(plan.verdicts);
            }
            Err(Interrupt::Failed(error)) => {
                outcome = Err(error.into());
                break;
            }
            Err(blocked) => return Err(blocked),
        }
    }
    // The batches before a failed one remain stored, so they are counted in either case.
    count_push(cx, &work.batches, &work.verdicts);
    (work.admitted, work.memory) = (None, None);
    outcome.map(|()| {
        let routes = std::mem::take(&mut work.routes);
        let chosen = if work.reports_routes { routes.chosen(&work.batches) } else { Default::default() };
        let duplicates = routes.duplicates(&work.batches, &work.verdicts);
        Pushed { verdicts: routes.restore(std::mem::take(&mut work.verdicts)), chosen, duplicates }
    })
}

/// Stages one batch if it fits the open commit.
#[inline]
fn store_batch(
    cx: &mut Staging<'_>,
    proofs: (&PreparedBatches, &AdmittedRequest),
    batch: &PushGroup,
    plan: &AppendPlan,
) -> Result<(), Interrupt> {
    let append = AdmittedAppend::new(cx, proofs, slice::from_ref(batch), slice::from_ref(plan), (0, 0))?;
    stage_append(cx, append);
    Ok(())
}
