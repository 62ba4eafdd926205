//! What an export says about its queue besides the messages (ADR 113).
//!
//! Every line of an export is a message, so that filters and counts work on it. The description is the field `source` of
//! the first line, and each line names the consumer groups that have finished it.

use std::collections::BTreeSet;

use comb_broker::state::{Queue, QueuePart, State, groups_of, lost_from, other_shards, own_shard, pause_end};
use comb_server::http::wire_time;
use comb_server::service::options_value;
use comb_storage::format::delta::StartPolicy;
use comb_storage::types::{GroupId, Offset, PartitionId, WallTime};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Selection, add_field, now};
use crate::directory::Directory;
use crate::directory::messages::Messages;
use crate::failure::Failure;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Description {
    /// When the queue was created. A backup or a restored directory has the same time.
    pub(crate) created_at: String,
    /// The shard that has this part of a spread queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shard: Option<u64>,
    pub(crate) groups: Vec<Group>,
    /// Absent if only a part of the queue is selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) whole: Option<Whole>,
}

/// What only a copy of the whole queue needs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Whole {
    pub(crate) options: Map<String, Value>,
    pub(crate) dead_letters: u64,
    pub(crate) schedules: u64,
    pub(crate) streams: u64,
    /// The unfinished messages that have exceeded an age limit, but are still in the files.
    pub(crate) expired: u64,
    /// The messages that are recorded as lost, and that a group has yet to pass. Only a data directory shows them.
    pub(crate) lost: u64,
    /// The groups with a contract that have passed a retained message.
    pub(crate) advanced_contracts: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Group {
    pub(crate) name: String,
    /// Its start time, unless it starts at the first message.
    pub(crate) since: Option<String>,
    /// Whether it has unfinished messages.
    pub(crate) pending: bool,
    pub(crate) paused: bool,
    /// When its pause ends, unless that lasts until it is resumed.
    pub(crate) paused_until: Option<String>,
    pub(crate) conflating: bool,
    pub(crate) contract: Option<Contract>,
}

/// The parts of a contract from which the provider keys of its effects are derived.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Contract {
    pub(crate) version: u64,
    pub(crate) operation_key: String,
    pub(crate) operation_scope: String,
    pub(crate) former_group: Option<String>,
}

impl Group {
    /// Whether a cursor is all of its progress. A contract can have parked messages, and a stream has state.
    pub(crate) fn has_only_cursors(&self) -> bool {
        self.contract.is_none() && !self.name.starts_with("streams.")
    }
}

impl Description {
    pub(crate) fn has_contract(&self) -> bool {
        self.groups.iter().any(|group| group.contract.is_some())
    }

    /// The groups that lines can name in `finishedBy`.
    pub(crate) fn tracked(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| self.whole.is_some() && group.has_only_cursors())
    }
}

/// Adds the fields to the lines of an export that come from the queue, and not from the message.
#[derive(Default)]
pub(crate) struct Marks {
    /// It is taken for the first line.
    pub(crate) description: Option<Description>,
    pub(crate) is_encrypted: bool,
}

impl Marks {
    pub(crate) fn add_to(&mut self, line: &mut String, finished_by: &[&str]) {
        if self.is_encrypted {
            add_field(line, "encrypted", &true.into());
        }
        if !finished_by.is_empty() {
            add_field(line, "finishedBy", &json!(finished_by));
        }
        if let Some(description) = self.description.take() {
            add_field(line, "source", &json!(description));
        }
    }
}

/// How to find the cursors of a group in a data directory.
#[derive(Clone, Copy)]
pub(super) struct Reader {
    /// `None` if it has only subscribed.
    id: Option<GroupId>,
    since: Option<WallTime>,
}

impl Reader {
    /// The offset from which the group's next pop would read, in a loaded partition.
    pub(super) fn cursor(
        self,
        messages: &mut Messages,
        state: &mut State,
        id: PartitionId,
    ) -> Result<Offset, Failure> {
        let Some(partition) = state.partitions().get(&id) else { return Ok(Offset(0)) };
        let start = partition.start;
        let next = match (self.id, self.since) {
            (Some(group), _) => messages.cursor(state, id, group)?.map(|cursor| cursor.next),
            (None, Some(since)) => Some(messages.first_since(state, partition, since)?.start),
            (None, None) => None,
        };
        Ok(next.map_or(start, |next| next.max(start)))
    }
}

/// The queue of a selection in a data directory.
#[derive(Default)]
pub(crate) struct StoredQueue {
    /// `None` if the queue has only timers.
    pub(crate) description: Option<Description>,
    pub(crate) is_encrypted: bool,
    /// The messages that the tracked groups have finished and have yet to finish, counted once for each group. Without
    /// such groups, all messages are unfinished.
    pub(crate) finished: u64,
    pub(crate) unfinished: u64,
    pub(super) tracked: Vec<(String, Reader)>,
}

fn readers(state: &State, queue: &Queue) -> Vec<(Group, Reader)> {
    let mut groups = Vec::new();
    for (name, start) in groups_of(state, queue) {
        let id = queue.groups.get(&name).copied();
        let since = if let StartPolicy::From(time) = start { Some(time) } else { None };
        let contract = id.and_then(|id| {
            let def = state.ledger().contract(id)?.current()?;
            Some(Contract {
                version: def.version.into(),
                operation_key: def.contract.key.as_deref().unwrap_or("transactionId").to_owned(),
                operation_scope: def.contract.scope.to_string(),
                former_group: state
                    .provider_group(id)
                    .map(|first| first.to_string())
                    .filter(|first| *first != *name),
            })
        });
        let pause = pause_end(state, queue, &name);
        let group = Group {
            name: name.to_string(),
            since: since.map(wire_time),
            pending: false,
            paused: pause.is_some(),
            paused_until: pause.filter(|end| end.0 < u64::MAX).map(wire_time),
            conflating: id.and_then(|id| state.groups().get(&id)).is_some_and(|it| it.conflating),
            contract,
        };
        groups.push((group, Reader { id, since }));
    }
    groups.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    groups
}

/// The time before which messages have exceeded an age limit.
fn expiry(queue: &Queue) -> Option<WallTime> {
    let retention = if queue.options.retention_enabled { queue.options.retention_seconds } else { 0 };
    let seconds = [retention, queue.options.max_wait_seconds].into_iter().filter(|it| *it > 0).min()?;
    Some(WallTime(now().0.saturating_sub(u64::from(seconds) * 1_000_000)))
}

impl StoredQueue {
    pub(crate) fn read(directory: &mut Directory, selection: &Selection) -> Result<StoredQueue, Failure> {
        let (mut messages, state, name) = (directory.messages(), &mut directory.state, &*selection.queue);
        let Some(queue) = state.queue_named(name) else { return Ok(StoredQueue::default()) };
        let count = |part: QueuePart| part.count(state, name).unwrap_or(0);
        let mut whole = selection.is_whole_queue().then(|| Whole {
            options: options_value(&queue.namespace, &queue.task, &queue.options)
                .as_object()
                .cloned()
                .unwrap_or_default(),
            dead_letters: count(QueuePart::DeadLetters),
            schedules: count(QueuePart::Schedules),
            streams: count(QueuePart::Streams),
            ..Whole::default()
        });
        let (created_at, mut groups) = (wire_time(queue.created), readers(state, queue));
        let expiry = expiry(queue).filter(|_| whole.is_some());
        let is_encrypted =
            queue.options.encryption_enabled || state.encrypted_messages().keys().any(|it| it.1 == name);
        let mut stored = StoredQueue { is_encrypted, ..StoredQueue::default() };
        let tracked = groups.iter().filter(|(group, _)| whole.is_some() && group.has_only_cursors());
        stored.tracked = tracked.map(|(group, reader)| (group.name.clone(), *reader)).collect();
        let needs_walk =
            !groups.is_empty() || expiry.is_some() || (whole.is_some() && count(QueuePart::Timers) > 0);
        let mut walk = selection.walk(state)?;
        while needs_walk && let Some(id) = walk.next(state)? {
            let Some((start, end)) = state.partitions().get(&id).map(|it| (it.start.0, it.next.0)) else {
                continue;
            };
            let mut lowest = if groups.is_empty() { start } else { end };
            for (group, reader) in &mut groups {
                let next = reader.cursor(&mut messages, state, id)?.0.min(end);
                (group.pending, lowest) = (group.pending || next < end, lowest.min(next));
                if whole.is_some() && group.has_only_cursors() {
                    (stored.finished, stored.unfinished) =
                        (stored.finished + next - start, stored.unfinished + end - next);
                }
                if let Some(whole) = whole.as_mut().filter(|_| group.contract.is_some() && next > start) {
                    whole.advanced_contracts.insert(group.name.clone());
                }
            }
            if let Some(whole) = whole.as_mut().filter(|_| !groups.is_empty()) {
                whole.lost += lost_from(state, id, Offset(lowest));
            }
            stored.unfinished += if stored.tracked.is_empty() { end - start } else { 0 };
            if let Some(((whole, time), partition)) =
                whole.as_mut().zip(expiry).zip(state.partitions().get(&id))
            {
                whole.expired += messages.first_since(state, partition, time)?.start.0.saturating_sub(lowest);
            }
        }
        let shard = own_shard(state).filter(|_| !other_shards(state, name).is_empty());
        let groups = groups.into_iter().map(|(group, _)| group).collect();
        Ok(StoredQueue { description: Some(Description { created_at, shard, groups, whole }), ..stored })
    }
}
