//! Warns when a new consumer group is about to repeat work.
//!
//! That is the case if it starts before messages that the queue's default group, or a deleted group of the same name, has
//! finished. A new group beside other named groups is ordinary fan-out.
//!
//! The check runs only when a group is registered or deleted. It reads nothing from disk and examines a bounded number of
//! partitions, so it can miss a repeat. Deleted groups are forgotten at a restart or a change of leader.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Dispatcher;
use crate::broker::staging::Staging;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::store::counts::Position;
use crate::format::delta::StartPolicy;
use crate::problems::Code;
use crate::types::{GroupId, Offset, PartitionId, QUEUE_MODE_GROUP, QueueId};

/// The check examines at most this many of a queue's newest partitions, and as many of its oldest.
const EXAMINED_MAX: usize = 512;

const DELETED_MAX: usize = 1024;

/// Shows that a group has finished messages that its queue still retains.
#[derive(Clone, Copy)]
enum GroupProgress {
    /// The group's cursor in this partition has reached this offset.
    Cursor(PartitionId, Offset),
    /// The progress is known only from the summary of the partitions on disk, which has no timestamps.
    Summarized,
}

impl GroupProgress {
    /// Looks for progress of `group` that a group with this start would repeat.
    fn find(
        cx: &mut Staging<'_>,
        queue: QueueId,
        group: GroupId,
        start: StartPolicy,
    ) -> Option<GroupProgress> {
        let ids = cx.state.queues.get(&queue)?.partitions.ids();
        let cursor =
            |id: PartitionId| Some(GroupProgress::Cursor(id, cx.state.resident_cursor((id, group))?.next));
        let examined = ids.iter().rev().take(EXAMINED_MAX).chain(ids.iter().take(EXAMINED_MAX));
        let found = examined
            .filter(|id| cx.state.resident(*id).is_some())
            .filter_map(cursor)
            .find(|progress| progress.is_repeated(cx, start));
        if found.is_some() || start != StartPolicy::All {
            return found;
        }
        let unread = cx.state.stored_sum(queue, Position::Of(Consumer::Registered(group)));
        let retained = cx.state.stored_sum(queue, Position::Start);
        (unread.advanced > 0 && unread.messages < retained.messages).then_some(GroupProgress::Summarized)
    }

    fn is_repeated(self, cx: &Staging<'_>, start: StartPolicy) -> bool {
        let resident = match self {
            GroupProgress::Cursor(id, next) => cx.state.resident(id).map(|partition| (partition, next)),
            GroupProgress::Summarized => None,
        };
        match (resident, start) {
            (None, _) => start == StartPolicy::All,
            (Some((partition, next)), StartPolicy::All) => partition.start < next,
            (Some((partition, next)), StartPolicy::From(time)) => {
                time <= partition.last_created
                    && cx.created_from(partition, time).is_ok_and(|first| first.max(partition.start) < next)
            }
        }
    }
}

/// The most recently deleted groups that had finished messages, oldest first.
#[derive(Default)]
pub(super) struct DeletedGroups(VecDeque<(QueueId, Arc<str>, GroupProgress)>);

impl DeletedGroups {
    /// Records the progress of a group that is being deleted. Call this while the group still has its cursors.
    pub(super) fn remember(&mut self, cx: &mut Staging<'_>, id: GroupId) {
        let Some((queue, name)) = cx.state.groups.get(&id).map(|it| (it.queue, Arc::clone(&it.name))) else {
            return;
        };
        if let Some(progress) = GroupProgress::find(cx, queue, id, StartPolicy::All) {
            if self.0.len() == DELETED_MAX {
                self.0.pop_front();
            }
            self.0.push_back((queue, name, progress));
        }
    }

    fn take(&mut self, queue: QueueId, name: &str) -> Option<GroupProgress> {
        let position =
            self.0.iter().rposition(|(known, deleted, _)| *known == queue && **deleted == *name)?;
        self.0.remove(position).map(|(.., progress)| progress)
    }
}

impl Dispatcher {
    /// Reports a problem if a newly registered consumer group will receive messages that were already finished. Returns
    /// whether it will.
    #[cold]
    pub(super) fn report_repeats(&mut self, cx: &mut Staging<'_>, id: GroupId) -> bool {
        let Some(group) = cx.state.groups.get(&id).cloned() else { return false };
        let Some(queue) = cx.state.queues.get(&group.queue) else { return false };
        let default = queue.groups.get(QUEUE_MODE_GROUP).copied().filter(|default| *default != id);
        let deleted = self.deleted.take(group.queue, &group.name);
        let finisher = if deleted.is_some_and(|progress| progress.is_repeated(cx, group.start)) {
            "it had finished before it was deleted"
        } else if default
            .and_then(|default| GroupProgress::find(cx, group.queue, default, group.start))
            .is_some()
        {
            "the default group has finished"
        } else {
            return false;
        };
        let (name, queue) = (&*group.name, cx.state.queues.get(&group.queue).map_or("", |it| &*it.name));
        let cause = format!("the new group {name:?} of queue {queue:?} receives messages that {finisher}");
        let problem = Code::MessagesRepeated.because(cause).queue(queue).group(name);
        let message = problem.message();
        // The list of problems has a bounded size, which also limits how often this warning is logged.
        if cx.meters.all.problems.note_harm(problem) {
            tracing::warn!(code = Code::MessagesRepeated.name(), "{message}");
        }
        true
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::groups::GroupWork;
    use super::super::registration::{GroupStart, RegisterGroup};
    use super::*;
    use crate::broker::protocol::GroupChange;
    use crate::broker::protocol::pop::{Pop, StartRequest};
    use crate::broker::tests::bench::{Bench, named, pop};
    use crate::types::WallTime;

    fn consume(bench: &mut Bench, group: &str, start: StartRequest) {
        bench.pop(Pop { start, auto_ack: true, ..named(group, pop("q")) });
    }

    fn finished_by(group: &str) -> Bench {
        let mut bench = Bench::new();
        bench.push("q", "p", 2);
        consume(&mut bench, group, StartRequest::All);
        bench
    }

    fn delete(bench: &mut Bench, group: &str) {
        let change = GroupChange::Delete { group: group.to_owned(), queue: None, forget: true, force: false };
        bench.run_task(GroupWork::new(change));
    }

    fn reported(bench: &Bench) -> Vec<String> {
        let problems = bench.core.shared.meters.all.problems.current().into_iter();
        problems.filter(|it| it.code == Code::MessagesRepeated).map(|it| it.affected.group.unwrap()).collect()
    }

    #[test]
    fn a_group_that_starts_before_the_default_group_is_reported() {
        let mut bench = finished_by(QUEUE_MODE_GROUP);
        consume(&mut bench, "all", StartRequest::All);
        consume(&mut bench, "early", StartRequest::From(WallTime(1)));
        consume(&mut bench, "new", StartRequest::New);
        let (queue, group) = ("q".to_owned(), "registered".to_owned());
        bench.run_task(RegisterGroup { queue, group, start: Some(GroupStart::All) });
        assert_eq!(reported(&bench), ["all", "early", "registered"]);
    }

    #[test]
    fn fan_out_is_not_reported() {
        let mut bench = finished_by("first");
        consume(&mut bench, "second", StartRequest::All);
        // The default group has its messages, but has finished none.
        bench.pop(named(QUEUE_MODE_GROUP, pop("q")));
        consume(&mut bench, "third", StartRequest::All);
        assert!(reported(&bench).is_empty());
    }

    #[test]
    fn a_deleted_group_is_reported_if_it_returns_at_an_old_position() {
        for (group, start, is_reported) in [
            ("g", StartRequest::All, true),
            (QUEUE_MODE_GROUP, StartRequest::All, true),
            ("g", StartRequest::New, false),
        ] {
            let mut bench = finished_by(group);
            delete(&mut bench, group);
            consume(&mut bench, "other", StartRequest::All);
            consume(&mut bench, group, start);
            assert_eq!(reported(&bench), Vec::from_iter(is_reported.then_some(group)));
        }
    }
}
