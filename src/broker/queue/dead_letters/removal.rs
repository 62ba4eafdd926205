//! Dead letters on their way out: deleted by whoever looked at them, or moved back to a queue.
//!
//! Must not: read payloads; what is moved was read and encoded anew before it came here.

use super::bulk::ReplayScope;
use crate::broker::delivery::audience::restrict_message;
use crate::broker::delivery::subscriptions::subscribe_recipient;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::replay::{Again, AskedAgain, stage_replayed};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, PushGroup, PushVerdict};
use crate::broker::query::dead_letters::{LetterFilter, Walk, origin, walk_letters};
use crate::broker::queue::backpressure::admit_pushes;
use crate::broker::queue::growth::admit_growth;
use crate::broker::queue::metering::count_push;
use crate::broker::queue::push::{need_partitions, plan_push, refuse_names, stage_push};
use crate::broker::queue::quotas::admit_quotas;
use crate::broker::reclaim::retention::Retention;
use crate::broker::rules::create::partition_on_use;
use crate::broker::staging::Staging;
use crate::broker::state::journal::{DELTA_BYTES, Fit};
use crate::broker::state::letters::LetterKey;
use crate::format::delta::Delta;
use crate::types::DeadLetterId;

/// Bytes of the records that end a dead letter, and its group if that was deleted before.
const REMOVAL_BYTES: u64 = 2 * DELTA_BYTES;

/// Letters removed in one step: each leaves several tables, which takes about a microsecond.
const REMOVED_PER_STEP: usize = 256;

/// A removal being carried out. What is staged before a wait stays; the answer comes when all of it is durable.
#[derive(Debug)]
pub struct RemovalWork {
    pub(in crate::broker) walk: Walk,
    /// Found and not removed yet.
    left: Vec<LetterKey>,
    removed: u64,
}

impl RemovalWork {
    /// Removes the dead letters that match and are there at the first step.
    #[must_use]
    pub fn new(filter: LetterFilter) -> RemovalWork {
        RemovalWork { walk: Walk::new(filter), left: Vec::new(), removed: 0 }
    }
}

/// Puts a dead letter's message at the end of a partition and removes the letter.
#[derive(Debug)]
pub struct Replay {
    /// The letter.
    pub letter: DeadLetterId,
    /// One message: where it goes, and its new entry.
    pub group: PushGroup,
    /// Under contracts: what it asks for.
    pub asked: Vec<AskedAgain>,
}

/// What became of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replayed {
    /// The message is at its new place and the letter is gone.
    Moved(PushVerdict),
    /// The partition has a message with this transaction id, by deduplication: nothing was done.
    Duplicate(PushVerdict),
    /// There is no such letter any more.
    Gone,
}

/// Carries a removal on.
pub(in crate::broker) fn remove_letters(
    cx: &mut Staging<'_>,
    work: &mut RemovalWork,
) -> Result<u64, Interrupt> {
    let (mut steps, mut looked) = (REMOVED_PER_STEP, false);
    loop {
        while let Some(key) = work.left.last().copied() {
            if steps == 0 {
                return Err(Wait::Yield.into());
            }
            steps -= 1;
            cx.room(REMOVAL_BYTES)?;
            cx.state.need_letter(&key)?;
            work.removed += u64::from(end_letter(cx, key.1));
            work.left.pop();
        }
        if work.walk.is_over() {
            return Ok(work.removed);
        }
        work.left = walk_letters(cx, &mut work.walk)?;
        if work.left.is_empty() && !work.walk.is_over() && std::mem::replace(&mut looked, true) {
            return Err(Wait::Yield.into());
        }
    }
}

/// Stages the end of a dead letter, and of its group if that was deleted and this was its last one. Whether it was
/// still there.
fn end_letter(cx: &mut Staging<'_>, id: DeadLetterId) -> bool {
    let letter = cx.state.letter_with_id(id);
    let Some((_, _, group)) = letter.and_then(|letter| origin(cx.state, letter)) else { return false };
    let group = group.id;
    cx.stage(&Delta::DeadLetterRemoved(id));
    if cx.state.retired.get(&group).is_some_and(|group| group.letters == 0) {
        cx.stage(&Delta::GroupDeleted(group));
    }
    true
}

/// Moves a dead letter.
pub(in crate::broker) fn replay_letter(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    replay: &mut Replay,
    scope: ReplayScope,
) -> Result<Replayed, Interrupt> {
    cx.encrypt_overtaken([&mut replay.group])?;
    let Replay { letter, group, asked } = &*replay;
    cx.state.need_letter_ids([*letter])?;
    let known = cx.state.letter_with_id(*letter);
    let Some((queue, partition, failed_in)) = known.and_then(|known| origin(cx.state, known)) else {
        return Ok(Replayed::Gone);
    };
    cx.check_owner(|parts| parts.moved((&queue.name, partition), (&group.queue, &group.partition)))?;
    let audience = (scope == ReplayScope::Group).then(|| failed_in.name.clone());
    if let Some(audience) = &audience {
        cx.state.check_group_name(&group.queue, audience)?;
    }
    if let Some(error) = refuse_names(cx, std::slice::from_ref(group)) {
        return Err(error.into());
    }
    need_partitions(cx, [group])?;
    let plan = plan_push(cx, group);
    if !plan.asked.is_empty() {
        return Err(Wait::Index(plan.asked).into());
    }
    let Some(verdict) = plan.verdict(0) else { unreachable!("a move has one message") };
    if verdict.duplicate {
        return Ok(Replayed::Duplicate(verdict));
    }
    admit_quotas(cx, std::slice::from_ref(group), [failed_in.id])?;
    admit_pushes(cx, keeper, retention, std::slice::from_ref(group), [])?;
    // A replay frees a dead letter, so it must work when dead letters have filled the memory.
    if plan.creates_partition() {
        cx.serve_consumer();
        admit_growth(cx, std::slice::from_ref(group))?;
    }
    let operations = keeper.operations_of(cx, asked, group, audience.as_deref())?;
    let costs = operations.iter().map(Again::cost);
    let (runs, records) = costs.fold(plan.cost(group), |sum, cost| (sum.0 + cost.0, sum.1 + cost.1));
    let run_bytes = runs;
    let records = records + audience.as_ref().map_or(0, |name| 4 * DELTA_BYTES + 2 * name.len() as u64);
    match cx.journal.fits(run_bytes, records + REMOVAL_BYTES) {
        Fit::Now => {}
        Fit::Later => return Err(Wait::Room.into()),
        Fit::Full { free_bytes, .. } => return Err(cx.storage_full(free_bytes).into()),
        Fit::TooLarge { limit } => {
            return Err(BrokerError::GroupTooLarge { bytes: run_bytes, limit }.into());
        }
    }
    if let Some(audience) = &audience {
        subscribe_recipient(cx, audience, &group.queue);
    }
    let verdicts = stage_push(cx, group, plan);
    if let Some(audience) = audience {
        let partition = partition_on_use(cx, &group.queue, &group.partition);
        restrict_message(cx, partition, verdict.offset, &audience);
    }
    cx.meters.all.policies.replayed_letters.add(1);
    stage_replayed(cx, &group.queue, &group.partition, verdict.offset, operations);
    count_push(cx, std::slice::from_ref(group), &[verdicts]);
    end_letter(cx, *letter);
    Ok(Replayed::Moved(verdict))
}
