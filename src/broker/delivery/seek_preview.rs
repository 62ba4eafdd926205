//! Counts the messages that a seek would skip and deliver again.

use std::ops::RangeInclusive;

use comb_storage::types::{Offset, WallTime};
use smol_str::SmolStr;

use crate::protocol::SeekTo;
use crate::protocol::step::{Interrupt, Wait};
use crate::query::reads::times::first_from;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Partition, Queue, State};

const PARTITIONS_PER_STEP: usize = 128;

/// Maximum number of moves that a preview lists.
const SAMPLE_MAX: usize = 20;

/// In a queue with more groups, they are readers side by side, and none takes over the work of another.
const GROUPS_COMPARED: usize = 16;

#[derive(Clone, Copy, Debug)]
pub enum SeekPosition {
    To(SeekTo),
    Offset(Offset),
}

/// A seek of a group's cursors in a queue, or in one of its partitions.
#[derive(Clone, Debug)]
pub struct Seek {
    pub group: String,
    pub queue: String,
    pub partition: Option<String>,
    pub position: SeekPosition,
}

#[derive(Debug, Default)]
pub struct SeekEffect {
    /// The number of cursors that would move.
    pub moves: u64,
    pub skipped: u64,
    /// The skipped messages that no other group has finished either; 0 if there is no other group.
    pub unfinished: u64,
    pub redelivered: u64,
    /// The first moves: the partition, and the cursor before and after.
    pub sample: Vec<(SmolStr, Offset, Offset)>,
    /// Every message that was stored when the count began is older than this.
    pub began: WallTime,
}

pub enum InvalidSeek {
    NoQueue,
    NoPartition,
    /// The offset is outside this range.
    Offset(RangeInclusive<Offset>),
}

pub struct PreviewSeek {
    seek: Seek,
    partitions: Option<PartitionWalk>,
    /// The offset at which the search for a time resumes in the current partition.
    walked: Offset,
    effect: SeekEffect,
}

impl PreviewSeek {
    pub fn new(seek: Seek) -> PreviewSeek {
        PreviewSeek { seek, partitions: None, walked: Offset(0), effect: SeekEffect::default() }
    }

    /// Adds a partition to the effect. It changes the effect only after its last lookup.
    fn count(&mut self, state: &State, queue: &Queue, partition: &Partition) -> Result<(), Interrupt> {
        let to = match self.seek.position {
            SeekPosition::To(SeekTo::End) => partition.next,
            SeekPosition::To(SeekTo::Time(time)) => first_from(state, partition, time, &mut self.walked)?,
            SeekPosition::Offset(offset) => offset,
        };
        // A seek registers an unknown group at the first message.
        let (to, mut from, mut others) = (to.max(partition.start), partition.start, None);
        let own = queue.groups.get(self.seek.group.as_str());
        let compared = queue.groups.values().filter(|id| Some(*id) != own);
        let compared = compared.take(if queue.groups.len() <= GROUPS_COMPARED { GROUPS_COMPARED } else { 0 });
        for group in own.into_iter().chain(compared).filter_map(|id| state.groups().get(id)) {
            let next = state.cursor_or_seed(partition, group)?.next.max(partition.start);
            if Some(&group.id) == own { from = next } else { others = others.max(Some(next)) }
        }
        let effect = &mut self.effect;
        effect.skipped += to.0.saturating_sub(from.0);
        effect.unfinished += others.map_or(0, |others| to.0.saturating_sub(from.max(others).0));
        effect.redelivered += from.0.saturating_sub(to.0);
        effect.moves += u64::from(from != to);
        if from != to && effect.sample.len() < SAMPLE_MAX {
            effect.sample.push((partition.name.clone(), from, to));
        }
        Ok(())
    }
}

impl Task for PreviewSeek {
    type Output = Result<SeekEffect, InvalidSeek>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let state = &*cx.state;
        let Some(queue) = state.queue_named(&self.seek.queue) else { return Ok(Err(InvalidSeek::NoQueue)) };
        if self.partitions.is_none() {
            self.effect.began = cx.moment();
        }
        if let Some(name) = &self.seek.partition {
            let Some(partition) = state.partition_named(queue, name)? else {
                return Ok(Err(InvalidSeek::NoPartition));
            };
            let valid = partition.start..=partition.next;
            if matches!(self.seek.position, SeekPosition::Offset(offset) if !valid.contains(&offset)) {
                return Ok(Err(InvalidSeek::Offset(valid)));
            }
            self.count(state, queue, partition)?;
            return Ok(Ok(std::mem::take(&mut self.effect)));
        }
        for _ in 0..PARTITIONS_PER_STEP {
            let walk = self
                .partitions
                .get_or_insert_with(|| PartitionWalk::ascending(queue.partitions.ids().clone()));
            let Some(id) = walk.load(state)? else { return Ok(Ok(std::mem::take(&mut self.effect))) };
            if let Some(partition) = state.loaded(id).filter(|it| it.queue == queue.id) {
                self.count(state, queue, partition)?;
            }
            self.partitions.as_mut().and_then(PartitionWalk::advance);
            self.walked = Offset(0);
        }
        Err(Wait::Yield.into())
    }
}
