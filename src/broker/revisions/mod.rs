//! Digests of the objects that operators change, and the guard that compares one before a change (`docs/adr/0115`).
//!
//! A digest covers what identifies an object and what an operator can set, but not the progress that workers make. It is
//! computed from the state on demand, so nothing is stored, and it is the same after a restart and on a new leader.

mod guard;

pub use self::guard::Precondition;

use std::fmt::Debug;

use comb_storage::format::attribute::PolicyDefinition;
use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, row_key, schedule_key};
use xxhash_rust::xxh3::xxh3_64;

use crate::delivery::controls::status::{head_of, stored_controls};
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::rows::Row;
use crate::state::{Queue, State};
use crate::streams::queries::Stream;
use crate::timers::recurring::Recurring;

/// Something in the state that a request can depend on. It need not exist; its absence has a digest too.
#[derive(Clone, Debug)]
pub enum Object {
    /// A queue with its consumer groups, contracts and schedules.
    Queue(String),
    /// The options and labels of a queue.
    Options(String),
    /// A partition and its newest offset.
    Partition {
        queue: String,
        partition: String,
    },
    Policy(String),
    /// A consumer group with its pause, its limits and its contract.
    Group {
        queue: String,
        group: String,
    },
    /// The first message that a group has not consumed in a partition.
    Head {
        queue: String,
        group: String,
        partition: String,
    },
    Timer {
        queue: String,
        key: String,
    },
    /// The definition of a schedule, and whether it is paused.
    Schedule {
        queue: String,
        name: String,
    },
    Stream(String),
}

/// Hashes the debug form of a value. A build that prints it differently only makes a precondition fail.
pub fn digest_of(value: &dyn Debug) -> u64 {
    xxh3_64(format!("{value:?}").as_bytes())
}

impl Object {
    /// The word for it in an error.
    pub fn noun(&self) -> &'static str {
        match self {
            Object::Queue(_) => "queue",
            Object::Options(_) => "configuration of the queue",
            Object::Partition { .. } => "partition",
            Object::Policy(_) => "policy",
            Object::Group { .. } => "consumer group",
            Object::Head { .. } => "first message of the partition",
            Object::Timer { .. } => "timer",
            Object::Schedule { .. } => "schedule",
            Object::Stream(_) => "stream",
        }
    }

    fn digest(&self, cx: &Staging<'_>) -> Result<u64, Interrupt> {
        let state = &*cx.state;
        let timer = |key: Vec<u8>| state.rows(Space::Timers).get(&key).and_then(|row| timer_digest(cx, row));
        Ok(match self {
            Object::Queue(name) => {
                let schedules = schedule_key(name, "");
                let schedules = state.rows(Space::Timers).scan(&schedules, None);
                let schedules = schedules.fold(0, |sum, row| xxh3_64(row.key()).wrapping_add(sum));
                digest_of(&(
                    state.queue_named(name).map(|it| (it.created, groups_digest(state, it))),
                    schedules,
                ))
            }
            Object::Options(name) => digest_of(
                &state.queue_named(name).map(|it| (it.created, &it.namespace, &it.task, &it.options)),
            ),
            Object::Partition { queue, partition } => {
                let found = state.queue_named(queue).map(|it| state.partition_named(it, partition));
                digest_of(&found.transpose()?.flatten().map(|it| (it.id, it.next)))
            }
            // A scoped token cannot change a policy, and must not be able to test guesses about one.
            Object::Policy(_) if cx.scope().is_some() => 0,
            Object::Policy(name) => {
                digest_of(&state.attributes().get::<PolicyDefinition>(PolicyDefinition::key(name)))
            }
            Object::Group { queue, group } => digest_of(&state.queue_named(queue).map(|queue| {
                let id = queue.groups.get(group.as_str());
                let contract = id.and_then(|id| state.ledger().current(*id)).map(|it| &it.contract);
                let controls = stored_controls(cx, queue.id, group);
                (queue.created, id, controls.pause, controls.limits, contract)
            })),
            Object::Head { queue, group, partition } => {
                let Some(queue) = state.queue_named(queue) else { return Ok(0) };
                let group = queue.groups.get(group.as_str()).and_then(|id| state.groups().get(id));
                let Some((group, partition)) = group.zip(state.partition_named(queue, partition)?) else {
                    return Ok(0);
                };
                let cursor = state.cursor_or_seed(partition, group)?;
                digest_of(&(group.id, partition.id, head_of(state, partition, group, &cursor)))
            }
            Object::Timer { queue, key } => timer(row_key(queue, key)).unwrap_or(0),
            Object::Schedule { queue, name } => timer(schedule_key(queue, name)).unwrap_or(0),
            Object::Stream(name) => digest_of(&Stream::named(cx, name.as_bytes()).map(|it| it.updated())),
        })
    }
}

/// It does not depend on the order of the queue's hash table.
fn groups_digest(state: &State, queue: &Queue) -> u64 {
    let digests =
        queue.groups.values().map(|id| 2 * id.0 + u64::from(state.ledger().contract(*id).is_some()));
    digests.fold(0, |sum, group| xxh3_64(&group.to_le_bytes()).wrapping_add(sum))
}

fn timer_digest(cx: &Staging<'_>, row: &Row) -> Option<u64> {
    let timer = Timer::decode(row.key(), row.value()).ok()?;
    // Each run of a schedule changes its due time and the id in its entry.
    Some(match Recurring::of(row) {
        Some(schedule) => {
            let content = schedule.content(cx.encryption.keys()).ok().map(|bytes| xxh3_64(&bytes));
            let Recurring { recurrence, .. } = schedule;
            digest_of(&(timer.created, timer.partition, recurrence.rule, recurrence.is_paused, content))
        }
        None => digest_of(&(timer.created, timer.partition, timer.deliver_at, xxh3_64(timer.entry))),
    })
}

/// Returns the digest of an object.
pub struct ReadDigest(pub Object);

tasks! {
    impl Task for ReadDigest => u64 {
        |ReadDigest(object), cx| object.digest(cx);
        const READ_ONLY: bool = true;
    }
}
