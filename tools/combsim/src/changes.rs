//! Changes that nobody else may be busy for: a queue is deleted, a group is moved or deleted.
//!
//! Nothing else is asked of the queue until the answer is there; what was lost with a process is asked again. So the
//! oracle knows what the change found.

use comb_broker::delivery::GroupWork;
use comb_broker::protocol::{GroupChange, SeekTo};
use comb_storage::types::WallTime;

use crate::failure::Failure;
use crate::oracle::model::Queue;
use crate::oracle::moves::{Change, Target};
use crate::profile::{GROUPS, NEWEST, PARTITIONS, QUEUES};
use crate::requests::{Reply, Request};
use crate::world::{Asked, World};

/// How far back a group is moved in time, in microseconds.
const BACK_US: [u64; 4] = [1_000, 1_000_000, 100_000_000, 5_000_000_000];

impl World {
    /// Wishes for a change of some queue. Until it begins, nothing else is asked of any.
    pub(crate) fn wish(&mut self) {
        let queue = self.chance.index(self.profile.queues);
        let group = self.chance.index(GROUPS.len());
        let change = match self.chance.below(8) {
            0..=2 => Change::Delete,
            3 | 4 => Change::Forget { group, registration: self.chance.one_in(2) },
            _ => {
                let partition = self.chance.index(self.profile.partitions);
                let partition = if self.chance.one_in(2) { Some(partition) } else { None };
                let back = self.chance.pick(&BACK_US);
                let back = self.chance.below(back);
                let time = self.wall_us().saturating_sub(back);
                let to = self.chance.pick(&[Target::Start, Target::End, Target::Time(time)]);
                Change::Seek { group, partition, to }
            }
        };
        self.wished = Some((queue, change));
    }

    /// Asks for a change, unless somebody is busy.
    pub(crate) fn begin_change(&mut self, queue: usize, change: Change) -> Result<(), Failure> {
        if !self.outstanding.is_empty() || self.left_writes > 0 {
            return Ok(());
        }
        self.wished = None;
        // A seek would register it as a group that gets every message.
        let registered = |queue: &Queue| queue.registered.contains_key(&NEWEST);
        let is_known = self.oracle.model.queues.get(queue).is_some_and(registered);
        if matches!(change, Change::Seek { group: NEWEST, .. }) && !is_known {
            return Ok(());
        }
        if let Some(known) = self.oracle.model.queues.get_mut(queue) {
            known.change = Some(change);
        }
        let id = self.next_command();
        self.note(format_args!("{id}: {change:?} of queue {queue}"));
        self.send(request(queue, change, self.profile.queues), Asked::Change(queue, change), id)
    }
}

/// The request for a change of one of so many queues.
pub(crate) fn request(queue: usize, change: Change, queues: usize) -> Request {
    let name = |names: &[&str], index: usize| names.get(index).copied().unwrap_or("").to_owned();
    let queue = name(&QUEUES, queue);
    let change = match change {
        Change::Delete => return Request::delete_queue(&queue, false),
        Change::Forget { group, registration } => GroupChange::Delete {
            group: name(&GROUPS, group),
            // Of the only queue it is the same, and what the group asked for besides is forgotten as well.
            queue: (queues > 1).then_some(queue),
            forget: registration,
            force: false,
        },
        Change::Seek { group, partition, to } => GroupChange::Seek {
            group: name(&GROUPS, group),
            queue,
            partition: partition.map(|partition| name(&PARTITIONS, partition)),
            to: match to {
                Target::Start => SeekTo::Time(WallTime(0)),
                Target::Time(time) => SeekTo::Time(WallTime(time)),
                Target::End => SeekTo::End,
            },
            skip: false,
        },
    };
    Request::task(GroupWork::new(change), Reply::Group)
}
