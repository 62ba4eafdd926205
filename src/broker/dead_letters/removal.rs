//! Dead letters on their way out: deleted by whoever looked at them, or moved back to a queue.
//!
//! Must not: read payloads; what is moved was read and encoded anew before it came here.

use super::{LetterFilter, ReplayScope, Walk};
use crate::broker::command::{Admission, BrokerError, PushGroup, PushVerdict, Reply};
use crate::broker::core::{Block, Core, Step};
use crate::broker::evidence::Again;
use crate::broker::journal::{DELTA_BYTES, Fit, Journal};
use crate::broker::state::LetterKey;
use crate::format::delta::Delta;
use crate::types::{DeadLetterId, GroupId, OperationId};

/// Bytes of the records that end a dead letter, and its group if that was deleted before.
const REMOVAL_BYTES: u64 = 2 * DELTA_BYTES;

/// Letters removed in one step: each leaves several tables, which takes about a microsecond.
const REMOVED_PER_STEP: usize = 256;

/// A removal being carried out. What is staged before a wait stays; the answer comes when all of it is durable.
#[derive(Debug)]
pub struct RemovalWork {
    walk: Walk,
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

/// What a dead letter's message asks for in a contracted group.
#[derive(Clone, Copy, Debug)]
pub struct AskedAgain {
    /// The group.
    pub group: GroupId,
    /// What it asked for at its old place.
    pub before: Admission,
    /// What would be taken for its operation by its new transaction id.
    pub seems: Option<OperationId>,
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

impl<J: Journal> Core<J> {
    /// Carries a removal on.
    pub(in crate::broker) fn remove_letters(&mut self, work: &mut RemovalWork) -> Step {
        let (mut steps, mut looked) = (REMOVED_PER_STEP, false);
        loop {
            while let Some((_, letter)) = work.left.last().copied() {
                if steps == 0 {
                    return Step::Blocked(Block::Yield);
                }
                steps -= 1;
                match self.journal.fits(0, REMOVAL_BYTES) {
                    Fit::Later => return Step::Blocked(Block::Room),
                    Fit::Now | Fit::Full { .. } | Fit::TooLarge { .. } => {}
                }
                work.removed += u64::from(self.end_letter(letter));
                work.left.pop();
            }
            if work.walk.is_over() {
                return Step::Done(Reply::LettersRemoved(work.removed));
            }
            match self.walk_letters(&mut work.walk) {
                Ok(keys) => work.left = keys,
                Err(block) => return Step::Blocked(block),
            }
            if work.left.is_empty() && !work.walk.is_over() && std::mem::replace(&mut looked, true) {
                return Step::Blocked(Block::Yield);
            }
        }
    }

    /// Stages the end of a dead letter, and of its group if that was deleted and this was its last one. Whether it was
    /// still there.
    fn end_letter(&mut self, id: DeadLetterId) -> bool {
        let letter =
            self.state.dead_letter_times.get(&id).and_then(|time| self.state.dead_letters.get(&(*time, id)));
        let Some((_, _, group)) = letter.and_then(|letter| self.origin(letter)) else { return false };
        let group = group.id;
        self.stage(&Delta::DeadLetterRemoved(id));
        if self.state.retired.get(&group).is_some_and(|group| group.letters == 0) {
            self.stage(&Delta::GroupDeleted(group));
        }
        true
    }

    /// Moves a dead letter.
    pub(in crate::broker) fn replay(&mut self, replay: &Replay, scope: ReplayScope) -> Step {
        let Replay { letter, group, asked } = replay;
        let time = self.state.dead_letter_times.get(letter);
        let known = time.and_then(|time| self.state.dead_letters.get(&(*time, *letter)));
        let Some((.., failed_in)) = known.and_then(|known| self.origin(known)) else {
            return Step::Done(Reply::Replay(Replayed::Gone));
        };
        let audience = (scope == ReplayScope::Group).then(|| failed_in.name.clone());
        if let Some(error) = self.refuse_names(std::slice::from_ref(group)) {
            return Step::Done(Reply::Failed(error));
        }
        let plan = self.plan_push(group);
        if !plan.asked.is_empty() {
            return Step::Blocked(Block::Index(plan.asked));
        }
        let Some(verdict) = plan.verdict(0) else { unreachable!("a move has one message") };
        if verdict.duplicate {
            return Step::Done(Reply::Replay(Replayed::Duplicate(verdict)));
        }
        if let Err(stop) = self.admit_pushes(std::slice::from_ref(group), []) {
            return *stop;
        }
        let operations = match self.operations_of(asked, audience.as_deref()) {
            Ok(operations) => operations,
            Err(block) => return Step::Blocked(block),
        };
        let costs = operations.iter().map(Again::cost);
        let (runs, records) = costs.fold(plan.cost(group), |sum, cost| (sum.0 + cost.0, sum.1 + cost.1));
        let run_bytes = runs;
        let records = records + audience.as_ref().map_or(0, |name| 4 * DELTA_BYTES + 2 * name.len() as u64);
        match self.journal.fits(run_bytes, records + REMOVAL_BYTES) {
            Fit::Now => {}
            Fit::Later => return Step::Blocked(Block::Room),
            Fit::Full { free_bytes, .. } => return Step::Done(Reply::Failed(self.storage_full(free_bytes))),
            Fit::TooLarge { limit } => {
                return Step::Done(Reply::Failed(BrokerError::GroupTooLarge { bytes: run_bytes, limit }));
            }
        }
        if let Some(audience) = &audience {
            self.subscribe_recipient(audience, &group.queue);
        }
        let verdicts = self.stage_push(group, plan);
        if let Some(audience) = audience {
            let partition = self.partition_on_use(&group.queue, &group.partition);
            self.restrict_message(partition, verdict.offset, &audience);
        }
        self.meters.all.policies.replayed_letters.add(1);
        self.stage_replayed(&group.queue, &group.partition, verdict.offset, operations);
        self.count_push(std::slice::from_ref(group), &[verdicts]);
        self.end_letter(*letter);
        Step::Done(Reply::Replay(Replayed::Moved(verdict)))
    }
}
