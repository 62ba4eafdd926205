//! One message by its address: live, or the copy of a dead letter.

use std::sync::Arc;

use comb_storage::types::{IdHash, LogTime, Offset, PartitionId, QueueOptions};

use super::Slice;
use super::standing::{mark_at, standing_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::query::dead_letters::list::copy_of;
use crate::query::dead_letters::reasons::Reasons;
use crate::query::dead_letters::{LetterFilter, Walk, walk_letters};
use crate::rules::create::dotted;
use crate::staging::Staging;
use crate::state::letters::LetterKey;
use crate::state::{DeadLetter, State};

/// A message with everything that is known about it.
#[derive(Clone, Debug)]
pub struct Message {
    /// The message alone. A namespace or task that the queue lacks is derived from its name.
    pub slice: Arc<Slice>,
    /// Options of the queue.
    pub options: QueueOptions,
    /// The reason and the retries used of its newest dead letter.
    pub letter: Option<(Arc<str>, u32)>,
}

/// A message being looked for.
#[derive(Debug, Default)]
pub struct MessageWork {
    pub(crate) partition: PartitionId,
    pub(crate) hash: IdHash,
    /// Selects the message instead of the hash.
    offset: Option<Offset>,
    /// For its dead letters, where the message itself is gone.
    walk: Walk,
    /// The newest of them.
    found: Option<LetterKey>,
    reasons: Reasons,
}

impl MessageWork {
    /// Looks for the message with this transaction id, the newest if there are several.
    #[must_use]
    pub fn new(partition: PartitionId, hash: IdHash) -> MessageWork {
        let filter =
            LetterFilter { transaction: Some(hash), place: Some(partition), ..LetterFilter::default() };
        MessageWork { partition, hash, walk: Walk::new(filter), ..MessageWork::default() }
    }

    /// Looks for the message with this offset.
    pub fn at(partition: PartitionId, offset: Offset) -> MessageWork {
        MessageWork { offset: Some(offset), ..MessageWork::new(partition, IdHash(0)) }
    }
}

pub(super) fn newest_letter(
    state: &State,
    partition: PartitionId,
    offset: Offset,
) -> Result<Option<&DeadLetter>, Wait> {
    state.need_letters_of(partition, offset)?;
    Ok(state.letters_of(partition, offset).max_by_key(|letter| letter.failed))
}

/// Runs one step of the search for a message.
pub(crate) fn read_message(cx: &Staging<'_>, work: &mut MessageWork) -> Result<Option<Message>, Interrupt> {
    let partition = cx.state.partition(work.partition)?;
    let Some(partition) = partition.filter(|partition| partition.dead_letters_of().is_none()) else {
        return Ok(None);
    };
    let Some(queue) = cx.state.queues().get(&partition.queue).filter(|queue| cx.sees(&queue.name)) else {
        return Ok(None);
    };
    let mut asked = Vec::new();
    let is_resident = cx.state.index().is_resident(&partition.spans, partition.start, None);
    let offset = work.offset.or_else(|| {
        let hits = cx.find_ids(partition.id, work.hash, LogTime(0), |_| is_resident, &mut asked);
        hits.first().map(|hit| hit.offset)
    });
    Wait::for_lookups(asked)?;
    let kept = offset.filter(|offset| *offset >= partition.start);
    let (offset, created, piece, letter) = match kept {
        Some(offset) => {
            let run = cx.state.runs(partition, offset).next().transpose()?;
            let Some(run) = run.filter(|run| run.base <= offset) else { return Ok(None) };
            let letter = newest_letter(cx.state, partition.id, offset)?;
            (offset, run.created, cx.piece(partition.id, &run, offset, offset), letter)
        }
        None => {
            if let Some(offset) = work.offset {
                let Some(letter) = newest_letter(cx.state, partition.id, offset)? else { return Ok(None) };
                work.found = Some((letter.failed, letter.id));
            }
            if work.found.is_none() {
                work.found = walk_letters(cx, &mut work.walk)?.first().copied();
            }
            if work.found.is_none() && !work.walk.is_over() {
                return Err(Wait::Yield.into());
            }
            work.found.iter().try_for_each(|key| cx.state.need_letter(key))?;
            let letter = work.found.and_then(|key| cx.state.letter(&key));
            let Some(letter) = letter else { return Ok(None) };
            let Some(copy) = copy_of(cx, letter)? else { return Ok(None) };
            (letter.offset, letter.created, copy, Some(letter))
        }
    };
    let mut standing = standing_of(cx, queue, partition)?;
    if let (Some(group), _) = mark_at(cx.state, partition.id, offset) {
        standing = standing.under_mark(group);
    }
    let named =
        |letter: &DeadLetter| Some((Arc::clone(&cx.state.group_of_letters(letter.group)?.name), letter.id));
    cx.state.need_letters_of(partition.id, offset)?;
    standing.letters = cx.state.letters_of(partition.id, offset).filter_map(named).collect();
    let with_reason = |letter: &DeadLetter| match work.reasons.get(cx, letter) {
        Some(reason) => Ok((reason, letter.retries_used)),
        None => Err(work.reasons.read(cx, [letter])),
    };
    let letter = letter.map(with_reason).transpose()?;
    let (namespace, task) = dotted(&queue.name);
    let given =
        |label: &String, derived: &str| if label.is_empty() { derived.to_owned() } else { label.clone() };
    let slice = Slice {
        queue: Arc::clone(&queue.name),
        namespace: given(&queue.namespace, namespace),
        task: given(&queue.task, task),
        partition: partition.name.clone(),
        partition_id: partition.id,
        first: offset,
        created,
        piece,
        standing: Arc::new(standing),
        dead: letter.iter().map(|_| offset).collect(),
    };
    Ok(Some(Message { slice: Arc::new(slice), options: queue.options.clone(), letter }))
}
