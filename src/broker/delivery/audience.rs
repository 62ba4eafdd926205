//! Restricts a replayed message to the one consumer group that it was replayed to.
//!
//! Such a message is appended to its partition like any other, so order, leases and retention work as usual. An
//! `Audience` attribute marks it. For all other groups the message is *foreign*: their claims end before it, and their
//! cursors skip it.

use std::ops::Range;

use comb_storage::format::attribute::Audience;
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::types::{Offset, PartitionId};

use super::Dispatcher;
use super::lost::{is_lost_due, pass_lost};
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::audiences::{NOBODY, audience_key};
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::DELTA_BYTES;

impl Dispatcher {
    /// Starts a background task that moves a cursor past messages for other groups, so that those messages do not count
    /// as the lag of an idle group.
    pub(super) fn watch_foreign(&mut self, cx: &mut Staging<'_>, key: CursorKey) {
        if (after_foreign(cx, key).is_some() || is_lost_due(cx, key)) && self.skipping.insert(key) {
            cx.spawn(SkipForeign(key));
        }
    }
}

/// Restricts the message that was just appended to one consumer group. The caller must have checked that the open group
/// commit has space for `DELTA_BYTES` and the group's name.
pub(crate) fn restrict_message(cx: &mut Staging<'_>, partition: PartitionId, offset: Offset, group: &str) {
    let previous = cx.state.audiences(partition, Offset(0)..offset).next_back();
    let adjacent = previous.filter(|(range, name)| range.end == offset && *name == group);
    let first = adjacent.map_or(offset, |(range, _)| range.start);
    cx.set_attribute(audience_key(partition, first), Audience { end: offset.next(), group: group.into() });
}

/// Returns the cursor state that skips the next range of messages, if that range is for another consumer group and the
/// cursor has no live lease.
fn after_foreign(cx: &Staging<'_>, (partition, group): CursorKey) -> Option<CursorState> {
    cx.state.has_marks(partition).then_some(())?;
    let group = cx.state.groups().get(&group)?;
    let cursor = cx.state.cursor_or_seed(cx.state.loaded(partition)?, group).ok()?;
    let (range, name) = cx.state.audience_at(partition, cursor.next)?;
    (*name != *group.name && name != NOBODY && live_lease(&cursor, cx.now).is_none()).then(|| CursorState {
        next: range.end,
        settled: cursor.settled,
        ..CursorState::default()
    })
}

/// Moves a cursor past messages for other groups and past lost ones, and returns whether there were any.
pub(super) fn skip_foreign(cx: &mut Staging<'_>, key: CursorKey) -> Result<bool, NoRoom> {
    let mut skipped = false;
    // The size of a group commit bounds this loop.
    loop {
        if let Some(state) = after_foreign(cx, key) {
            cx.room(DELTA_BYTES)?;
            cx.stage_cursor(key, Cause::Ack, state);
        } else if !pass_lost(cx, key)? {
            return Ok(skipped);
        }
        skipped = true;
    }
}

pub(crate) struct SkipForeign(CursorKey);

/// The restricted messages among consecutive ones, each range with the name of its group.
pub type Recipients = Vec<(Range<Offset>, String)>;

/// Finds the restricted messages in some ranges of offsets.
pub struct ReadRecipients(pub Vec<(PartitionId, Range<Offset>)>);

fn recipients(cx: &Staging<'_>, partition: PartitionId, offsets: &Range<Offset>) -> Recipients {
    let first =
        cx.state.audience_at(partition, offsets.start).map_or(offsets.start, |(range, _)| range.start);
    cx.state
        .audiences(partition, first..offsets.end)
        .map(|(range, group)| (range, group.to_owned()))
        .collect()
}

tasks! {
    impl Task for ReadRecipients => Vec<Recipients> {
        |task, cx| Ok(task.0.iter().map(|(partition, offsets)| recipients(cx, *partition, offsets)).collect());
        const READ_ONLY: bool = true;
    }
    impl Task for SkipForeign => () {
        |task, cx, dispatcher: Dispatcher| {
            skip_foreign(cx, task.0).map_err(|_| Wait::Room)?;
            dispatcher.skipping.remove(&task.0);
            Ok(())
        };
    }
}
