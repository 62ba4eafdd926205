//! Finds out whether a message had dead letters that were replayed or purged (ADR 88).

use std::sync::Arc;

use comb_storage::engine::Machine;
use comb_storage::index::IdQuery;
use comb_storage::types::{DeadLetterId, GroupId, IdHash, LogTime, MessageId, Offset, WallTime};

use crate::protocol::step::{Interrupt, Wait};
use crate::rules::dead_letter::group_of_letter;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::{Group, Partition, Queue, State};

/// Copies with one transaction id that are examined in each group.
const COPIES_MAX: usize = 256;

/// Consumer groups that one step examines.
const GROUPS_PER_STEP: usize = 256;

pub struct RemovedLetter {
    pub group: Arc<str>,
    /// `None` if the copies of that period are gone, so that the message may never have failed.
    pub failed: Option<WallTime>,
    group_id: GroupId,
    next_group: GroupId,
}

impl RemovedLetter {
    /// False if the dead letter with this id failed in another group.
    pub fn may_have_id(&self, id: DeadLetterId) -> bool {
        group_of_letter(id, self.next_group).is_none_or(|group| group == self.group_id)
    }
}

/// A message that may have failed.
pub struct Suspect {
    pub queue: Arc<str>,
    pub hash: IdHash,
    pub id: MessageId,
    pub logged: LogTime,
}

/// For each message, lists its newest removed dead letter in each group.
pub struct RemovedLetters {
    messages: Vec<Suspect>,
    found: Vec<Vec<RemovedLetter>>,
}

impl RemovedLetters {
    pub fn new(messages: Vec<Suspect>) -> RemovedLetters {
        RemovedLetters { messages, found: Vec::new() }
    }
}

/// Whether a dead letter of this group may have been replayed or purged.
pub(super) fn has_removed_letters(state: &State, group: &Group) -> bool {
    let copies = group.dead_letter_partition.map(|id| state.loaded(id));
    copies.is_some_and(|copies| copies.is_none_or(|copies| copies.next.0 > group.letters.into()))
}

/// The time of the newest failure among the groups of a queue that may have had a dead letter removed.
pub(super) fn last_removal(state: &State, queue: &Queue) -> Option<WallTime> {
    let groups = queue.groups.values().filter_map(|id| state.groups().get(id));
    groups
        .filter(|group| has_removed_letters(state, group))
        .filter_map(|group| group.dead_letter_partition)
        .map(|copies| state.loaded(copies).map_or(WallTime(u64::MAX), |copies| copies.last_created))
        .max()
}

/// Whether the index still has every copy that was made since a time.
fn is_complete_since(state: &State, copies: &Partition, since: LogTime) -> bool {
    let mut end = copies.next;
    for span in copies.spans.iter().rev() {
        if span.end() < end {
            return false;
        }
        if span.last_logged < since {
            return true;
        }
        if state.is_dropped(span.segment()) {
            return false;
        }
        end = span.base;
    }
    end == Offset(0)
}

impl Task for RemovedLetters {
    type Output = Vec<Vec<RemovedLetter>>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let mut cost = 0;
        while let Some(message) = self.messages.get(self.found.len()) {
            if cost >= GROUPS_PER_STEP {
                return Err(Wait::Yield.into());
            }
            cost += 1 + cx.state.queue_named(&message.queue).map_or(0, |queue| queue.groups.len());
            self.found.push(message.removed_letters(cx)?);
        }
        Ok(std::mem::take(&mut self.found))
    }
}

impl Suspect {
    fn removed_letters(&self, cx: &Staging<'_>) -> Result<Vec<RemovedLetter>, Interrupt> {
        let (state, mut removed, mut asked) = (&*cx.state, Vec::new(), Vec::new());
        let ids = state.queue_named(&self.queue).into_iter().flat_map(|queue| queue.groups.values());
        for group in
            ids.filter_map(|id| state.groups().get(id)).filter(|group| has_removed_letters(state, group))
        {
            let Some(copies) = group.dead_letter_partition else { continue };
            let copies = state.partition(copies)?;
            let Some(copies) = copies.filter(|copies| copies.last_logged >= self.logged) else { continue };
            let query = IdQuery { limit: COPIES_MAX, ..IdQuery::newest(copies.id, self.hash) };
            let hits = cx.query_ids(&query, |_| false, &mut asked);
            let is_stored =
                |offset| copies.spans.holding(offset).is_some_and(|span| !state.is_dropped(span.segment()));
            let failed = match hits.iter().find(|hit| hit.id == self.id).map(|hit| hit.offset) {
                Some(offset) if state.count_copies(copies.id, offset..offset.next()) > 0 => continue,
                Some(offset) if is_stored(offset) => {
                    state.runs(copies, offset).next().transpose()?.map(|run| run.created)
                }
                None if hits.len() < COPIES_MAX && is_complete_since(state, copies, self.logged) => continue,
                _ => None,
            };
            removed.push(RemovedLetter {
                group: Arc::clone(&group.name),
                failed,
                group_id: group.id,
                next_group: state.next_group(),
            });
        }
        Wait::for_lookups(asked)?;
        removed.sort_by_key(|letter| (letter.failed.is_none(), letter.failed, Arc::clone(&letter.group)));
        Ok(removed)
    }
}
