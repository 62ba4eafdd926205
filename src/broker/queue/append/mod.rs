//! The gate through which every message of a client enters a queue.
//!
//! Pushes, imports, transactions (including those of streams), due timers, schedules and replays of dead letters all
//! append *batches*. A batch is a [`PushGroup`]: the messages that one request sends to one partition. An append has
//! three parts, and each requires a value that only the previous one can create:
//!
//! 1. `admission` checks the request against every limit that depends on the state, and returns an `AdmittedRequest`. It has the table of
//!    exceptions by origin. **A new limit on pushes goes there**, unless the request alone decides it: `service::batch`
//!    checks the form and the size of a request before it reaches the storage thread.
//! 2. `plan` separates the new messages from the duplicates, checks that they fit the open commit, and returns an
//!    `AdmittedAppend`.
//! 3. `stage` adds the new messages to the open commit. It cannot fail, so a rejected batch leaves no message behind.
//!
//! The storage thread runs one step of one task at a time, so no other request changes a partition between the plan and
//! the staging. A task that has to wait drops its plans and makes them again in its next step.
//!
//! The runs that the daemon writes for itself do not pass this gate, because they are not new messages of a client.
//! These are the copies of dead letters (`rules::dead_letter`), the copies in the review queue (`evidence::lane`), the
//! cold ledger (`evidence::archive`), the tombstones of removed partitions (`staging::tombstones`), and the runs that
//! compaction moves (`reclaim::compaction`). The messages of ephemeral queues never reach the storage thread.

pub(super) mod admission;
pub(crate) mod backlog;
mod id_times;
mod memory;
pub(super) mod plan;
pub(super) mod probe;
mod quotas;
pub(crate) mod reserved;
pub(super) mod stage;

use std::collections::BTreeSet;

use comb_storage::types::{DEFAULT_PARTITION, MessageId};

use self::admission::{AppendAdmission, AppendOrigin};
use self::plan::{AdmittedAppend, plan_all};
use self::stage::stage_append;
use super::metering::count_batch;
use crate::evidence::EvidenceKeeper;
use crate::protocol::PushGroup;
use crate::protocol::step::{Interrupt, Wait};
use crate::reclaim::retention::Retention;
use crate::rules::auto_partitions::Siblings;
use crate::staging::Staging;

/// Appends the messages of due timers or of a schedule, which were accepted earlier and have no waiting client.
///
/// It stages all new messages or none, and returns the ids of the duplicates. The caller can then stage `record_bytes`
/// of its own in the same commit. The batches must name different partitions.
pub(crate) fn append_due_timers(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    batches: &mut [PushGroup],
    record_bytes: u64,
) -> Result<Vec<MessageId>, Interrupt> {
    let prepared = AppendAdmission::new(AppendOrigin::Timer)
        .prepare(cx, batches, |parts, batches| batches.iter().for_each(|batch| parts.queue(&batch.queue)))?;
    let admitted = prepared.admit(cx, (keeper, retention), batches, [], [])?;
    let plans = plan_all(cx, &*batches)?;
    let append = AdmittedAppend::new(cx, (&prepared, &admitted), batches, &plans, (0, record_bytes))?;
    stage_append(cx, append);
    let mut duplicates = Vec::new();
    for (batch, plan) in batches.iter().zip(&plans) {
        if count_batch(cx, batch, &plan.verdicts, None) > 0 {
            let items = batch.items.iter().zip(&plan.verdicts);
            duplicates.extend(items.filter(|(_, verdict)| verdict.duplicate).map(|(item, _)| item.id));
        }
    }
    Ok(duplicates)
}

/// Suspends the task until the partitions of these batches are in memory or known to be new. The same applies to the
/// other automatic partitions in which an earlier value of `autoPartitions` may have stored their transaction ids.
#[inline]
pub(crate) fn need_partitions<'a>(
    cx: &Staging<'_>,
    batches: impl IntoIterator<Item = &'a PushGroup>,
) -> Result<(), Wait> {
    let mut others = BTreeSet::new();
    // Without partition tables, `need_named` does not run this iterator.
    let own = cx.state.need_named(batches.into_iter().map(|batch| {
        if batch.partition.starts_with(DEFAULT_PARTITION)
            && let Some(queue) = cx.state.queue_named(&batch.queue)
            && let Some(siblings) = Siblings::of(cx, queue, &batch.partition)
        {
            let sent = batch.messages().filter(|(item, _)| !item.minted && item.repeat_of.is_none());
            others
                .extend(sent.flat_map(|(_, entry)| siblings.names(entry)).map(|name| (&*batch.queue, name)));
        }
        (&*batch.queue, &*batch.partition)
    }));
    if others.is_empty() {
        return own;
    }
    Wait::both(own, cx.state.need_named(others.iter().map(|(queue, name)| (*queue, name.as_str()))))
}
