//! Deletes dead letters, or replays one by appending its message to a queue.
//!
//! The storage thread does not read payloads here. The caller of a replay has already read the message and encoded it
//! again.

use std::slice;

use comb_storage::format::delta::Delta;
use comb_storage::types::DeadLetterId;

use super::bulk::ReplayScope;
use crate::delivery::audience::restrict_message;
use crate::delivery::subscriptions::subscribe_recipient;
use crate::evidence::EvidenceKeeper;
use crate::evidence::replay::{Again, AskedAgain, stage_replayed};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, PushGroup, PushVerdict};
use crate::query::dead_letters::{LetterFilter, Walk, origin, walk_letters};
use crate::queue::append::admission::{AppendAdmission, AppendOrigin};
use crate::queue::append::plan::{AdmittedAppend, plan_append};
use crate::queue::append::stage::stage_append;
use crate::queue::metering::count_push;
use crate::reclaim::retention::Retention;
use crate::rules::create::partition_on_use;
use crate::staging::Staging;
use crate::state::journal::DELTA_BYTES;
use crate::state::letters::LetterKey;

/// The maximum size of the records that remove a dead letter and, if it was the last one, its deleted consumer group.
const REMOVAL_BYTES: u64 = 2 * DELTA_BYTES;

/// The maximum number of dead letters that one step removes. Each removal updates several tables and takes about a
/// microsecond.
const REMOVED_PER_STEP: usize = 256;

/// A request to delete dead letters, and its progress. It is not atomic: removals that were staged before a wait
/// remain. The response is sent when all of them are durable.
#[derive(Debug)]
pub struct RemovalWork {
    pub(crate) walk: Walk,
    /// The dead letters that the walk has found and that are not removed yet.
    left: Vec<LetterKey>,
    removed: u64,
}

impl RemovalWork {
    /// Removes the dead letters that match the filter and exist when the first step runs.
    #[must_use]
    pub fn new(filter: LetterFilter) -> RemovalWork {
        RemovalWork { walk: Walk::new(filter), left: Vec::new(), removed: 0 }
    }
}

/// A request to append a dead letter's message to a partition and remove the dead letter.
#[derive(Debug)]
pub struct Replay {
    /// The dead letter to remove.
    pub letter: DeadLetterId,
    /// A batch with exactly one message: the destination and the newly encoded entry.
    pub group: PushGroup,
    /// The operations that the message requests again, for the consumer groups that have a contract.
    pub asked: Vec<AskedAgain>,
}

/// The result of replaying one dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replayed {
    /// The message was appended, and the dead letter was removed.
    Moved(PushVerdict),
    /// The destination already has a message with this transaction id, so nothing was changed.
    Duplicate(PushVerdict),
    /// The dead letter no longer exists.
    Gone,
}

/// Runs one step of a removal. The last step returns the number of removed dead letters.
pub(crate) fn remove_letters(cx: &mut Staging<'_>, work: &mut RemovalWork) -> Result<u64, Interrupt> {
    let (mut steps, mut has_walked) = (REMOVED_PER_STEP, false);
    loop {
        while let Some(key) = work.left.last().copied() {
            if steps == 0 {
                return Err(Wait::Yield.into());
            }
            steps -= 1;
            cx.room(REMOVAL_BYTES)?;
            cx.state.need_letter(&key)?;
            work.removed += u64::from(remove_letter(cx, key.1));
            work.left.pop();
        }
        if work.walk.is_over() {
            return Ok(work.removed);
        }
        work.left = walk_letters(cx, &mut work.walk)?;
        if work.left.is_empty() && !work.walk.is_over() && std::mem::replace(&mut has_walked, true) {
            return Err(Wait::Yield.into());
        }
    }
}

/// Stages the removal of a dead letter, and returns whether it still existed. A deleted consumer group is removed with
/// its last dead letter.
fn remove_letter(cx: &mut Staging<'_>, id: DeadLetterId) -> bool {
    let letter = cx.state.letter_with_id(id);
    let Some((_, _, group)) = letter.and_then(|letter| origin(cx.state, letter)) else { return false };
    let group = group.id;
    cx.stage(&Delta::DeadLetterRemoved(id));
    if cx.state.groups().retired().get(&group).is_some_and(|group| group.letters == 0) {
        cx.stage(&Delta::GroupDeleted(group));
    }
    true
}

/// Appends a dead letter's message and removes the dead letter, in one commit. An encrypted message stays encrypted in
/// any queue.
pub(crate) fn replay_letter(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    replay: &mut Replay,
    scope: ReplayScope,
) -> Result<Replayed, Interrupt> {
    let Replay { letter, group: batch, asked } = replay;
    cx.state.need_letter_ids([*letter])?;
    let known = cx.state.letter_with_id(*letter);
    let Some((queue, partition, failed_in)) = known.and_then(|known| origin(cx.state, known)) else {
        return Ok(Replayed::Gone);
    };
    let scope = if scope == ReplayScope::ExistingGroup && queue.groups.is_empty() {
        ReplayScope::Queue
    } else {
        scope
    };
    if scope == ReplayScope::ExistingGroup && !queue.groups.contains_key(&*failed_in.name) {
        return Err(BrokerError::InvalidOptions(format!(
            "the group {:?} that failed no longer reads queue {:?}; set the scope to queue to replay to every group, or to \
             group to keep the message for that name",
            failed_in.name, queue.name
        ))
        .into());
    }
    let (queue, partition, group) = (queue.name.clone(), partition.clone(), failed_in.id);
    let audience = (scope != ReplayScope::Queue).then(|| failed_in.name.clone());
    if known.is_some_and(|known| cx.state.key_at(known.copy_partition, known.copy_offset).is_some()) {
        cx.encrypt_derived(slice::from_mut(batch))?;
    }
    let prepared = AppendAdmission::new(AppendOrigin::Replay).prepare(
        cx,
        slice::from_mut(batch),
        |parts, batches| {
            batches.iter().for_each(|to| parts.moved((&queue, &partition), (&to.queue, &to.partition)));
        },
    )?;
    if let Some(audience) = &audience {
        cx.state.check_group_name(&batch.queue, audience)?;
    }
    let (batches, plan) = (slice::from_ref(batch), plan_append(cx, batch));
    if !plan.lookups.is_empty() {
        return Err(Wait::Index(plan.lookups).into());
    }
    let verdict = *plan.verdicts.first().expect("a replay has one message");
    if verdict.duplicate {
        return Ok(Replayed::Duplicate(verdict));
    }
    let admitted = prepared.admit(cx, (keeper, retention), batches, [group], [])?;
    let operations = keeper.operations_of(cx, asked, batch, audience.as_deref())?;
    let records = REMOVAL_BYTES + audience.as_ref().map_or(0, |name| 4 * DELTA_BYTES + 2 * name.len() as u64);
    let costs = operations.iter().map(Again::cost);
    let own_bytes = costs.fold((0, records), |sum, cost| (sum.0 + cost.0, sum.1 + cost.1));
    let append = AdmittedAppend::new(cx, (&prepared, &admitted), batches, slice::from_ref(&plan), own_bytes)?;
    if let Some(audience) = &audience {
        subscribe_recipient(cx, audience, &batch.queue);
    }
    stage_append(cx, append);
    if let Some(audience) = audience {
        let partition = partition_on_use(cx, &batch.queue, &batch.partition);
        restrict_message(cx, partition, verdict.offset, &audience);
    }
    cx.meters.all.policies.replayed_letters.add(1);
    stage_replayed(cx, &batch.queue, &batch.partition, verdict.offset, operations);
    count_push(cx, batches, &[plan.verdicts]);
    remove_letter(cx, *letter);
    Ok(Replayed::Moved(verdict))
}
