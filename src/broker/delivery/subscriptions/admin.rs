//! Lets an operator count and delete subscriptions.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use comb_storage::format::attribute::{Key, Subscriber};
use comb_storage::types::WallTime;

use super::{RECORDS_PER_STEP, TableUsage};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// A filter for subscriptions, with the position up to which a task has searched the table.
#[derive(Default)]
pub struct Selection {
    group: Option<String>,
    unused_since: Option<WallTime>,
    after: Option<Key>,
}

struct Selected {
    key: Key,
    group: Arc<str>,
    of_deleted_queue: bool,
    last_used: WallTime,
}

impl Selection {
    pub fn new(group: Option<String>, unused_since: Option<WallTime>) -> Selection {
        Selection { group, unused_since, after: None }
    }

    /// The matches in the next slice of the table, and the slice's last key if more may follow.
    fn slice(&self, state: &State) -> (Vec<Selected>, Option<Key>) {
        let from = self.after.map_or(Bound::Unbounded, Bound::Excluded);
        let entries = state.attributes().range::<Subscriber>((from, Bound::Unbounded)).take(RECORDS_PER_STEP);
        let entries: Vec<_> = entries.collect();
        let selected = entries.iter().filter_map(|(key, subscriber)| {
            let since = state.subscriptions().get(&Subscriber::subscription(*key)).copied();
            let last_used = subscriber.last_used.or(since).unwrap_or_default();
            let matches = self.group.as_ref().is_none_or(|group| **group == *subscriber.group)
                && self.unused_since.is_none_or(|time| last_used < time);
            let group = Arc::clone(&subscriber.group);
            matches.then_some(Selected { key: *key, group, of_deleted_queue: since.is_none(), last_used })
        });
        (selected.collect(), entries.get(RECORDS_PER_STEP - 1).map(|(key, _)| *key))
    }
}

/// Counts the selected subscriptions of each group, and finds their last use.
pub struct CountSubscriptions {
    selection: Selection,
    groups: BTreeMap<Arc<str>, (TableUsage, WallTime)>,
}

impl CountSubscriptions {
    pub fn new(selection: Selection) -> CountSubscriptions {
        CountSubscriptions { selection, groups: BTreeMap::new() }
    }
}

impl Task for CountSubscriptions {
    type Output = BTreeMap<Arc<str>, (TableUsage, WallTime)>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let (selected, more) = self.selection.slice(cx.state);
        for entry in selected {
            let (usage, last_used) = self.groups.entry(entry.group).or_default();
            usage.subscriptions += usize::from(!entry.of_deleted_queue);
            usage.deleted_queues += usize::from(entry.of_deleted_queue);
            *last_used = entry.last_used.max(*last_used);
        }
        self.selection.after = more;
        more.map_or_else(|| Ok(std::mem::take(&mut self.groups)), |_| Err(Wait::Yield.into()))
    }
}

/// Deletes the selected subscriptions and returns their number. Registrations and cursors stay.
pub struct DeleteSubscriptions {
    selection: Selection,
    deleted: u64,
}

impl DeleteSubscriptions {
    pub fn new(selection: Selection) -> DeleteSubscriptions {
        DeleteSubscriptions { selection, deleted: 0 }
    }
}

impl Task for DeleteSubscriptions {
    type Output = u64;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<u64, Interrupt> {
        let (selected, more) = self.selection.slice(cx.state);
        if !selected.is_empty() {
            cx.backlogs.measure_again();
        }
        for entry in selected {
            cx.room(DELTA_BYTES)?;
            cx.remove_attribute::<Subscriber>(entry.key);
            self.deleted += 1;
        }
        self.selection.after = more;
        more.map_or(Ok(self.deleted), |_| Err(Wait::Yield.into()))
    }
}
