//! One stage of a search by transaction id or payload. It goes through queues, partitions and offsets in ascending order.
//!
//! The hash indexes are keyed by partition and id, so a search by id probes them once per partition. It reads only the
//! partitions and index files that the filters name. A message that retention has removed is found in its dead letter.

use std::collections::BTreeSet;

use comb_storage::format::attribute::Audience;
use comb_storage::index::{IdQuery, Lookup};
use comb_storage::types::{IdHash, Offset, PartitionId, QueueId, WallTime};

use super::BrowseQuery;
use super::message::newest_letter;
use super::removed_letters::has_removed_letters;
use crate::protocol::pop::Piece;
use crate::protocol::step::{Interrupt, Wait};
use crate::query::dead_letters::list::copy_of;
use crate::query::dead_letters::{LetterFilter, Walk, walk_letters};
use crate::query::reads::times::first_from;
use crate::query::survey::queues_with;
use crate::staging::Staging;
use crate::staging::task::Task;

/// Partitions and runs per step, and steps per stage.
const UNITS_PER_STEP: usize = 512;
const STEPS_MAX: u32 = 64;

/// A stage ends when it has this many candidates, or bytes to read.
const CANDIDATES_MAX: usize = 1024;
const BYTES_MAX: u64 = 1 << 20;

/// Where a search continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub queue: QueueId,
    pub partition: PartitionId,
    pub offset: Offset,
}

#[derive(Default)]
pub struct Stage {
    /// Messages with the id. Without an id, the messages to read and the position of their first.
    pub candidates: Vec<(Position, Option<Piece>)>,
    /// Partitions that were probed for the id.
    pub probed: u64,
    /// `None` at the end.
    pub next: Option<Position>,
}

#[derive(Default)]
pub struct SearchStage {
    query: BrowseQuery,
    hash: Option<IdHash>,
    only_replays: bool,
    at: Position,
    /// The queues that remain, the next one last.
    queues: Option<Vec<QueueId>>,
    letters: Walk,
    /// The first dead letters with the id, from the starting position on.
    dead: BTreeSet<(QueueId, PartitionId, Offset)>,
    steps: u32,
    bytes: u64,
    stage: Stage,
}

impl SearchStage {
    /// Of the query, only the names and times apply, and the times only without an id.
    pub fn new(query: BrowseQuery, hash: Option<IdHash>, at: Position) -> SearchStage {
        let (queue, partition) = (query.queue.clone(), query.partition.clone());
        let letters =
            Walk::new(LetterFilter { transaction: hash, queue, partition, ..LetterFilter::default() });
        SearchStage { query, hash, at, letters, ..SearchStage::default() }
    }

    /// Selects only the messages that can be replays. A replay is always stored as a run of one message.
    pub fn of_replays(query: BrowseQuery, at: Position) -> SearchStage {
        SearchStage { only_replays: true, ..SearchStage::new(query, None, at) }
    }

    fn find_letters(&mut self, cx: &Staging<'_>) -> Result<(), Wait> {
        let first = (self.at.queue, self.at.partition, self.at.offset);
        for letter in walk_letters(cx, &mut self.letters)?.iter().filter_map(|key| cx.state.letter(key)) {
            let place = cx
                .state
                .group_of_letters(letter.group)
                .map(|group| (group.queue, letter.partition, letter.offset));
            let is_searched = |queue| self.queues.iter().flatten().any(|known| *known == queue);
            self.dead.extend(place.filter(|place| *place >= first && is_searched(place.0)));
            if self.dead.len() > CANDIDATES_MAX {
                self.dead.pop_last();
            }
        }
        Ok(())
    }

    /// The first partition of a queue at or after the position.
    fn next_partition(&self, cx: &Staging<'_>) -> Option<PartitionId> {
        let (queue, from) = (cx.state.queues().get(&self.at.queue)?, self.at.partition);
        match &self.query.partition {
            Some(name) => cx.state.loaded_named(queue, name).filter(|id| *id >= from),
            None => queue.partitions.behind(PartitionId(from.0.saturating_sub(1))).next(),
        }
    }

    /// Loads the current partition, and some that follow it.
    fn load(&self, cx: &Staging<'_>) -> Result<(), Wait> {
        let following = cx
            .state
            .queues()
            .get(&self.at.queue)
            .into_iter()
            .flat_map(|queue| queue.partitions.behind(self.at.partition));
        cx.state.need_next([self.at.partition].into_iter().chain(following))
    }

    /// The next message with the id in the current partition.
    fn probe(&self, cx: &Staging<'_>, hash: IdHash) -> Result<Option<Offset>, Wait> {
        let Position { queue, partition: id, offset } = self.at;
        let dead =
            self.dead.range((queue, id, offset)..=(queue, id, Offset(u64::MAX))).next().map(|place| place.2);
        let find = |from, asked: &mut Vec<Lookup>| {
            let query =
                IdQuery { offsets: from..Offset(u64::MAX), newest_first: false, ..IdQuery::newest(id, hash) };
            cx.query_ids(&query, |_| false, asked).first().map(|hit| hit.offset)
        };
        let mut asked = Vec::new();
        if find(offset, &mut asked).is_none() && asked.is_empty() {
            return Ok(dead);
        }
        self.load(cx)?;
        let Some(partition) = cx.state.loaded(id) else { return Ok(None) };
        let segments: BTreeSet<_> = partition.spans.from(offset).map(|span| span.segment()).collect();
        asked.retain(|lookup| lookup.segment().is_none_or(|segment| segments.contains(&segment)));
        Wait::for_lookups(asked)?;
        Ok(find(offset.max(partition.start), &mut Vec::new()).into_iter().chain(dead).min())
    }

    /// The next messages to read in the current partition, and their first offset.
    fn next_piece(&mut self, cx: &Staging<'_>) -> Result<Option<(Offset, Piece)>, Interrupt> {
        let (state, id) = (&*cx.state, self.at.partition);
        let Some(partition) = state.loaded(id) else { return Ok(None) };
        if let Some(offset) = state.first_dead(id, self.at.offset..partition.start)
            && let Some(letter) = newest_letter(state, id, offset)?
            && let Some(copy) = copy_of(cx, letter)?
        {
            self.bytes += u64::from(copy.run.bytes);
            return Ok(Some((offset, copy)));
        }
        let mut first = self.at.offset.max(partition.start);
        if let Some(from) = self.query.from {
            first = first_from(state, partition, from, &mut self.at.offset)?.max(first);
        }
        if first >= partition.next {
            return Ok(None);
        }
        let run = state.runs(partition, first).next().transpose()?;
        Ok(run.filter(|run| run.created <= self.query.to.unwrap_or(WallTime(u64::MAX))).map(|run| {
            let first = first.max(run.base);
            self.bytes += run.read_bytes();
            (first, cx.piece(id, &run, first, Offset(run.end().0 - 1)))
        }))
    }

    /// Takes the next candidate of the current partition, or moves past that partition.
    fn advance(&mut self, cx: &Staging<'_>) -> Result<(), Interrupt> {
        let found = match self.hash {
            Some(hash) => self.probe(cx, hash)?.map(|offset| (offset, None)),
            None => {
                self.load(cx)?;
                self.next_piece(cx)?.map(|(offset, piece)| (offset, Some(piece)))
            }
        };
        let Some((offset, piece)) = found else {
            self.stage.probed += u64::from(self.hash.is_some());
            (self.at.partition, self.at.offset) = (PartitionId(self.at.partition.0 + 1), Offset(0));
            return Ok(());
        };
        self.at.offset =
            Offset(offset.0 + piece.as_ref().map_or(0, |piece| piece.last.0 - piece.first.0) + 1);
        if !self.only_replays || piece.as_ref().is_some_and(|piece| piece.run.count == 1) {
            self.stage.candidates.push((Position { offset, ..self.at }, piece));
        }
        Ok(())
    }
}

impl Task for SearchStage {
    type Output = Stage;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Stage, Interrupt> {
        if self.only_replays
            && self.queues.is_none()
            && cx.state.attributes().count::<Audience>() == 0
            && !cx.state.groups().values().any(|group| has_removed_letters(cx.state, group))
        {
            return Ok(Stage::default());
        }
        self.queues.get_or_insert_with(|| {
            let BrowseQuery { queue, namespace, task, .. } = &self.query;
            let queues = queues_with(cx, queue.as_deref(), namespace.as_deref(), task.as_deref());
            queues.into_iter().rev().filter(|queue| *queue >= self.at.queue).collect()
        });
        if self.hash.is_some() && !self.letters.is_over() {
            self.find_letters(cx)?;
            return Err(Wait::Yield.into());
        }
        self.steps += 1;
        for _ in 0..UNITS_PER_STEP {
            let Some(&queue) = self.queues.iter().flatten().next_back() else {
                return Ok(std::mem::take(&mut self.stage));
            };
            if queue != self.at.queue {
                self.at = Position { queue, ..Position::default() };
            }
            cx.state.need_named(
                cx.state.queues().get(&queue).map(|queue| &*queue.name).zip(self.query.partition.as_deref()),
            )?;
            let Some(partition) = self.next_partition(cx) else {
                self.queues.as_mut().map(Vec::pop);
                continue;
            };
            if partition != self.at.partition {
                (self.at.partition, self.at.offset) = (partition, Offset(0));
            }
            self.advance(cx)?;
            if self.steps > STEPS_MAX
                || self.bytes >= BYTES_MAX
                || self.stage.candidates.len() >= CANDIDATES_MAX
            {
                return Ok(Stage { next: Some(self.at), ..std::mem::take(&mut self.stage) });
            }
        }
        Err(Wait::Yield.into())
    }
}
