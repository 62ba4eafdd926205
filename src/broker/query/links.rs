//! Locates the messages of operations, and the messages that have a transaction id.

use comb_storage::index::IdQuery;
use comb_storage::types::{IdHash, LogTime, Offset, PartitionId, QueueId};
use smol_str::SmolStr;

use super::dead_letters::list::copy_of;
use crate::protocol::evidence::OperationView;
use crate::protocol::pop::Piece;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::ledger::report::{OperationReport, linked_deliveries};

const REPORTS_PER_STEP: usize = 64;
const PARTITIONS_PER_STEP: usize = 2048;

/// A retained message, or the copy in its dead letter.
#[derive(Debug)]
pub struct Located {
    pub queue: QueueId,
    pub partition: PartitionId,
    pub partition_name: SmolStr,
    pub offset: Offset,
    pub piece: Piece,
}

fn locate(cx: &Staging<'_>, id: PartitionId, offset: Offset) -> Result<Option<Located>, Interrupt> {
    cx.state.need_letters_of(id, offset)?;
    let Some(partition) = cx.state.partition(id)? else { return Ok(None) };
    let piece = match cx.state.letters_of(id, offset).next() {
        Some(letter) => copy_of(cx, letter)?,
        None if (partition.start..partition.next).contains(&offset) => {
            cx.run_before(partition, offset)?.map(|run| cx.piece(id, &run, offset, offset))
        }
        None => None,
    };
    Ok(piece.map(|piece| Located {
        queue: partition.queue,
        partition: id,
        partition_name: partition.name.clone(),
        offset,
        piece,
    }))
}

/// Turns views into reports, optionally with their messages.
pub struct Describe {
    views: Vec<OperationView>,
    with_messages: bool,
    done: Vec<(OperationReport, Vec<Located>)>,
}

impl Describe {
    pub fn new(views: Vec<OperationView>, with_messages: bool) -> Describe {
        Describe { views, with_messages, done: Vec::new() }
    }
}

impl Task for Describe {
    type Output = Vec<(OperationReport, Vec<Located>)>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        for _ in 0..REPORTS_PER_STEP {
            let Some(view) = self.views.get(self.done.len()) else {
                return Ok(std::mem::take(&mut self.done));
            };
            cx.state.need(
                linked_deliveries(&view.operation)
                    .filter(|_| self.with_messages)
                    .map(|delivery| delivery.partition),
            )?;
            linked_deliveries(&view.operation)
                .try_for_each(|delivery| cx.state.need_letters_of(delivery.partition, delivery.offset))?;
            let mut messages = Vec::new();
            for delivery in linked_deliveries(&view.operation).filter(|_| self.with_messages) {
                // The copy in the review queue stands in for an expired original.
                if messages.is_empty() || Some(delivery.partition) != view.operation.lane {
                    messages.extend(locate(cx, delivery.partition, delivery.offset)?);
                }
            }
            // After a restore, a partition id can belong to another queue.
            messages.retain(|message| message.queue == view.operation.queue);
            self.done.push((cx.state.operation_report(view.clone()), messages));
        }
        Err(Wait::Yield.into())
    }
}

/// Searches every partition of some queues for a transaction id, including dead letters and review queues.
pub struct WithTransactionId {
    hash: IdHash,
    /// The last one is being searched.
    queues: Vec<QueueId>,
    /// The last partition of that queue whose filter was checked.
    checked: PartitionId,
    /// Partitions that may have the id.
    candidates: Vec<PartitionId>,
    found: Vec<Located>,
}

impl WithTransactionId {
    /// The search ends after this many messages.
    pub const FOUND_MAX: usize = 100;

    pub fn new(hash: IdHash, queues: Vec<QueueId>) -> WithTransactionId {
        WithTransactionId { hash, queues, checked: PartitionId(0), candidates: Vec::new(), found: Vec::new() }
    }

    /// Adds the candidates among the next partitions of a queue, and returns how many it checked.
    fn check_filters(&mut self, cx: &Staging<'_>, id: QueueId) -> usize {
        let queue = cx.state.queues().get(&id);
        let partitions: Vec<PartitionId> = queue
            .iter()
            .flat_map(|queue| queue.partitions.behind(self.checked))
            .take(PARTITIONS_PER_STEP)
            .collect();
        let may_have =
            cx.state.index().may_know_each(partitions.iter().map(|id| (*id, self.hash)), LogTime(0));
        self.candidates.extend(partitions.iter().zip(may_have).filter_map(|(id, may)| may.then_some(*id)));
        self.checked = partitions.last().copied().unwrap_or(PartitionId(0));
        if partitions.is_empty() {
            self.queues.pop();
            self.candidates.extend(
                cx.state.groups_with_letters(Some(id)).filter_map(|group| group.dead_letter_partition),
            );
            let groups = queue.into_iter().flat_map(|queue| queue.groups.values());
            self.candidates.extend(groups.flat_map(|group| cx.state.ledger().lanes_of(*group)));
        }
        partitions.len()
    }

    fn search(&self, cx: &Staging<'_>, id: PartitionId) -> Result<Vec<Located>, Interrupt> {
        let query = IdQuery { limit: Self::FOUND_MAX - self.found.len(), ..IdQuery::newest(id, self.hash) };
        let (mut asked, mut found) = (Vec::new(), Vec::new());
        let hits = cx.query_ids(&query, |_| false, &mut asked);
        if hits.len() + asked.len() > 0 {
            cx.state.need_next(self.candidates.iter().rev().copied())?;
        }
        Wait::for_lookups(asked)?;
        cx.state.need(hits.iter().filter_map(|hit| cx.state.row_of_copy(id, hit.offset)))?;
        for hit in hits {
            let letter = cx.state.letter_of_copy(id, hit.offset);
            let (partition, offset) =
                letter.map_or((id, hit.offset), |letter| (letter.partition, letter.offset));
            found.extend(locate(cx, partition, offset)?);
        }
        Ok(found)
    }
}

impl Task for WithTransactionId {
    type Output = Vec<Located>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Vec<Located>, Interrupt> {
        let mut cost = 0;
        while self.found.len() < Self::FOUND_MAX {
            if cost >= PARTITIONS_PER_STEP {
                return Err(Wait::Yield.into());
            }
            cost += 4;
            match (self.candidates.last(), self.queues.last()) {
                (Some(partition), _) => {
                    self.found.extend(self.search(cx, *partition)?);
                    self.candidates.pop();
                }
                (None, Some(queue)) => cost += self.check_filters(cx, *queue),
                (None, None) => break,
            }
        }
        Ok(std::mem::take(&mut self.found))
    }
}
