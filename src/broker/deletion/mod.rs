//! Deletes one partition with its messages, timers, dead letters and traces (`docs/adr/0099`).
//!
//! Cursors move as in a seek to the end, the messages go as if they had expired, and the partition as if it had been
//! idle, so transaction ids and evidence stay.
//! Contracts are checked in the step that removes the messages, and nothing is staged before that. A crash can keep only
//! the earlier steps; repeating the request finishes the rest.

use std::collections::BTreeSet;

use comb_storage::format::attribute::{DeletedAt, Owner};
use comb_storage::format::delta::Delta;
use comb_storage::types::{Offset, PartitionId};

use crate::delivery::groups::seek;
use crate::evidence::contracts::give_up_open;
use crate::operation::steps::Standing;
use crate::protocol::GroupReply;
use crate::protocol::step::{Interrupt, Wait};
use crate::query::dead_letters::{LetterFilter, walk_letters};
use crate::queue::dead_letters::removal::{RemovalWork, remove_letters};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::ledger::unresolved::is_parked;
use crate::timers::Timers;
use crate::timers::removal::PartitionTimers;

const TRACES_PER_STEP: usize = 1024;

/// What a partition has, or had before it was deleted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contents {
    pub exists: bool,
    pub messages: u64,
    pub dead_letters: u64,
    pub timers: u64,
    pub traces: u64,
    /// Unsettled or parked operations, and messages that a group with a contract has not passed. Either prevents the deletion.
    pub open_operations: u64,
    pub unproven_messages: u64,
    pub has_stream_state: bool,
    /// Some of the timers are schedules.
    pub has_schedules: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Preview,
    Delete,
    /// Also terminates open operations.
    Force,
}

/// Returns the contents, as `Err` if contracts prevent the deletion.
pub struct DeletePartition {
    queue: String,
    name: String,
    mode: Mode,
    timers: PartitionTimers,
    letters: RemovalWork,
    contents: Option<Contents>,
    is_emptied: bool,
}

impl DeletePartition {
    pub fn new(queue: String, name: String, mode: Mode) -> DeletePartition {
        let filter =
            LetterFilter { queue: Some(queue.clone()), partition: Some(name.clone()), ..Default::default() };
        let (timers, letters) = (PartitionTimers::default(), RemovalWork::new(filter));
        DeletePartition { queue, name, mode, timers, letters, contents: None, is_emptied: false }
    }

    /// The partition and the review partitions with copies of its messages, and their stored or contracted cursors.
    fn locate(&self, state: &State) -> Result<(Vec<PartitionId>, Vec<CursorKey>), Wait> {
        let Some(queue) = state.queue_named(&self.queue) else { return Ok(Default::default()) };
        let own = state.partition_named(queue, &self.name)?.map(|partition| partition.id);
        let (mut partitions, mut cursors) = (Vec::from_iter(own), Vec::new());
        for group in queue.groups.values().copied() {
            let key = |id| (group, self.name.as_str().into(), PartitionId(id));
            let lanes = state.ledger().lanes.range(key(0)..=key(u64::MAX)).map(|(.., lane)| *lane);
            partitions.extend(lanes.clone());
            if state.ledger().contract(group).is_some()
                || own.is_some_and(|id| state.cursor((id, group)).is_some())
            {
                cursors.extend(lanes.chain(own).map(|id| (id, group)));
            }
        }
        // The log must not depend on hash order.
        partitions.sort_unstable();
        cursors.sort_unstable();
        Ok((partitions, cursors))
    }
}

/// Counts all but timers and dead letters, and keeps the cursors that are not at the end.
fn count(state: &State, partitions: &[PartitionId], cursors: &mut Vec<CursorKey>) -> Result<Contents, Wait> {
    let mut contents = Contents::default();
    for partition in partitions.iter().filter_map(|id| state.loaded(*id)) {
        contents.traces += state.traces().times_of(partition.id).len() as u64;
        if partition.lane_of().is_none() {
            (contents.exists, contents.messages) = (true, partition.next.0 - partition.start.0);
            contents.has_stream_state = state.has_stream_state(partition.id, &mut 0);
        }
    }
    let mut open = BTreeSet::new();
    for (id, group) in std::mem::take(cursors) {
        let Some((partition, reader)) = state.loaded(id).zip(state.groups().get(&group)) else { continue };
        let next = state.cursor_or_seed(partition, reader).map_err(|it| Wait::Index(vec![it]))?.next;
        let operations = state.ledger().within(group, id, Offset(0)..partition.next);
        open.extend(
            operations.filter(|(_, it)| !Standing::of(it).is_settled() || is_parked(it)).map(|(_, it)| it.id),
        );
        if partition.lane_of().is_none() && state.ledger().contract(group).is_some() {
            contents.unproven_messages =
                contents.unproven_messages.max(partition.next.0.saturating_sub(next.0));
        }
        cursors.extend(
            (state.cursor((id, group)).map_or(next, |it| it.next) < partition.next).then_some((id, group)),
        );
    }
    Ok(Contents { open_operations: open.len() as u64, ..contents })
}

impl Task for DeletePartition {
    type Output = Result<Contents, Contents>;
    type Uses<'a> = (&'a mut Timers, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (timers, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let pending = self.timers.find(cx, &self.queue, &self.name)?;
        let has_schedules = self.timers.has_schedules;
        let (partitions, mut cursors) = self.locate(cx.state)?;
        if self.mode == Mode::Preview {
            let letters = &mut self.contents.get_or_insert_default().dead_letters;
            *letters += walk_letters(cx, &mut self.letters.walk)?.len() as u64;
            if !self.letters.walk.is_over() {
                return Err(Wait::Yield.into());
            }
            let found = count(cx.state, &partitions, &mut cursors)?;
            return Ok(Ok(Contents { timers: pending, has_schedules, dead_letters: *letters, ..found }));
        }
        if !self.is_emptied {
            let found = count(cx.state, &partitions, &mut cursors)?;
            if found.open_operations + found.unproven_messages > 0 {
                if self.mode == Mode::Delete {
                    return Ok(Err(found));
                }
                cursors.iter().try_for_each(|(_, group)| cx.recheck_contract_owner(*group))?;
            }
            self.contents.get_or_insert(found);
            remove_messages(cx, &partitions, &cursors)?;
            self.is_emptied = true;
        }
        let timers = self.timers.cancel(cx, timers, &self.queue)?;
        let dead_letters = remove_letters(cx, &mut self.letters)?;
        for id in &partitions {
            cx.room(DELTA_BYTES)?;
            let part = cx.state.traces().times_of(*id).get(TRACES_PER_STEP).copied();
            if cx.state.traces().mentions(*id)
                || !cx.state.loaded(*id).is_some_and(|it| cx.state.is_deleted(it))
            {
                let until = part.unwrap_or_else(|| cx.stamp());
                cx.set_attribute(Owner::Partition(*id), DeletedAt(until));
            }
            part.map_or(Ok(()), |_| Err(Wait::Yield))?;
        }
        partitions.iter().for_each(|id| retention.remove_deleted(cx, *id));
        Ok(Ok(Contents { timers, has_schedules, dead_letters, ..self.contents.unwrap_or_default() }))
    }
}

fn remove_messages(
    cx: &mut Staging<'_>,
    partitions: &[PartitionId],
    cursors: &[CursorKey],
) -> Result<(), Interrupt> {
    for &(partition, group) in cursors {
        let end = cx.state.loaded(partition).map_or(Offset(0), |it| it.next);
        give_up_open(cx, group, Some((partition, Offset(0)..end)), "its partition was deleted")?;
        seek(cx, (partition, group), end, true, &mut GroupReply::default())?;
    }
    for &partition in partitions {
        if let Some(start) = cx.state.loaded(partition).filter(|it| it.start < it.next).map(|it| it.next) {
            cx.room(DELTA_BYTES)?;
            cx.stage(&Delta::PartitionStart { partition, start });
        }
    }
    Ok(())
}
