//! Warns when a change of consumer groups is about to repeat or skip work.
//!
//! - A new group repeats work if it starts before messages that the queue's default group, or a deleted group of the same
//!   name, has finished. A new group beside other named groups is ordinary fan-out.
//! - A deleted group skips work if it returns and starts after messages that it had not finished.
//! - A worker's group repeats work if it returns after a newer group has taken its place, as in a rollback.
//!
//! The checks read nothing from disk and examine a bounded number of partitions, so they can miss a case. Deleted groups
//! and the times of pops are forgotten at a restart or a change of leader.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Dispatcher;
use crate::broker::protocol::pop::Pop;
use crate::broker::staging::Staging;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::store::counts::Position;
use crate::broker::state::{Group, Partition};
use crate::format::delta::StartPolicy;
use crate::problems::Code;
use crate::types::{GroupId, LogTime, Offset, PartitionId, QUEUE_MODE_GROUP, QueueId, WallTime};

/// The check examines at most this many of a queue's newest partitions, and as many of its oldest.
const EXAMINED_MAX: usize = 512;

const DELETED_MAX: usize = 1024;

/// A worker polls more often than this, so a group without a pop for this long has had no worker.
const ABSENT_SECONDS: u64 = 60;

/// How long the old and the new workers of a rolling deployment may run together.
const OVERLAP_SECONDS: u64 = 900;

/// A queue with more groups than this is taken for fan-out, and not searched for a successor.
const SUCCESSORS_MAX: usize = 8;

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
        let cursor = |it: &Partition| {
            Some(GroupProgress::Cursor(it.id, cx.state.resident_cursor((it.id, group))?.next))
        };
        let found = examined(cx, queue).filter_map(cursor).find(|progress| progress.is_repeated(cx, start));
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

/// The partitions in memory that the checks look at.
fn examined<'a>(cx: &'a Staging<'_>, queue: QueueId) -> impl Iterator<Item = &'a Partition> {
    let ids = cx.state.queues.get(&queue).map(|queue| queue.partitions.ids()).into_iter();
    ids.flat_map(|ids| ids.iter().rev().take(EXAMINED_MAX).chain(ids.iter().take(EXAMINED_MAX)))
        .filter_map(|id| cx.state.resident(id))
}

fn has_backlog(cx: &mut Staging<'_>, queue: QueueId, group: GroupId) -> bool {
    let consumer = Consumer::Registered(group);
    examined(cx, queue).any(|it| cx.state.position(it, consumer).is_ok_and(|cursor| cursor.next < it.next))
        || cx.state.stored_sum(queue, Position::Of(consumer)).messages > 0
}

/// Whether `newer` has finished a message that `older` will still receive.
fn is_ahead(cx: &Staging<'_>, newer: &Group, older: GroupId) -> bool {
    let StartPolicy::From(start) = newer.start else { return false };
    examined(cx, newer.queue).any(|partition| {
        let Some(cursor) = cx.state.resident_cursor((partition.id, newer.id)) else { return false };
        let position = cx.state.position(partition, Consumer::Registered(older));
        matches!((position, cx.created_from(partition, start)), (Ok(older), Ok(first)) if older.next.max(first) < cursor.next)
    })
}

struct DeletedGroup {
    queue: QueueId,
    name: Arc<str>,
    deleted: WallTime,
    progress: Option<GroupProgress>,
    has_backlog: bool,
}

/// What the checks remember about recent changes.
#[derive(Default)]
pub(super) struct GroupChanges {
    /// Oldest first.
    deleted: VecDeque<DeletedGroup>,
    last_registration: LogTime,
}

impl GroupChanges {
    /// Records the progress of a group that is being deleted. Call this while the group still has its cursors.
    pub(super) fn remember_deleted(&mut self, cx: &mut Staging<'_>, id: GroupId) {
        let Some((queue, name)) = cx.state.groups.get(&id).map(|it| (it.queue, Arc::clone(&it.name))) else {
            return;
        };
        let (progress, has_backlog) =
            (GroupProgress::find(cx, queue, id, StartPolicy::All), has_backlog(cx, queue, id));
        if progress.is_some() || has_backlog {
            if self.deleted.len() == DELETED_MAX {
                self.deleted.pop_front();
            }
            self.deleted.push_back(DeletedGroup { queue, name, deleted: cx.stamp(), progress, has_backlog });
        }
    }

    fn take_deleted(&mut self, group: &Group) -> Option<DeletedGroup> {
        let position =
            self.deleted.iter().rposition(|it| it.queue == group.queue && it.name == group.name)?;
        self.deleted.remove(position)
    }
}

/// Lists and logs a problem of a group. `what` continues the sentence that names the group.
fn report(cx: &Staging<'_>, code: Code, group: &Group, what: &str) {
    let (name, queue) = (&*group.name, cx.state.queues.get(&group.queue).map_or("", |it| &*it.name));
    let problem =
        code.because(format!("the group {name:?} of queue {queue:?} {what}")).queue(queue).group(name);
    let message = problem.message();
    // The list of problems has a bounded size, which also limits how often this warning is logged.
    if cx.meters.all.problems.note_harm(problem) {
        tracing::warn!(code = code.name(), "{message}");
    }
}

impl Dispatcher {
    /// Reports a problem if a newly registered consumer group repeats or skips messages. Returns whether it repeats any.
    #[cold]
    pub(super) fn report_repeats(&mut self, cx: &mut Staging<'_>, id: GroupId) -> bool {
        self.changes.last_registration = cx.now;
        let Some(group) = cx.state.groups.get(&id).cloned() else { return false };
        let Some(queue) = cx.state.queues.get(&group.queue) else { return false };
        let default = queue.groups.get(QUEUE_MODE_GROUP).copied().filter(|default| *default != id);
        let former = self.changes.take_deleted(&group);
        if let (Some(former), StartPolicy::From(start)) = (&former, group.start)
            && former.has_backlog
            && former.deleted <= start
        {
            let what = "had unfinished messages when it was deleted. It has returned, and starts after them";
            report(cx, Code::MessagesSkipped, &group, what);
        }
        let finisher = if former.and_then(|it| it.progress).is_some_and(|it| it.is_repeated(cx, group.start))
        {
            "it had finished before it was deleted"
        } else if default
            .and_then(|default| GroupProgress::find(cx, group.queue, default, group.start))
            .is_some()
        {
            "the default group has finished"
        } else {
            return false;
        };
        report(cx, Code::MessagesRepeated, &group, &format!("is new, and receives messages that {finisher}"));
        true
    }

    /// Reports a problem if a worker pops for a group that a newer one had replaced. The group last popped at `previous`.
    ///
    /// Only worker libraries are checked, because they poll without pause. A client that pops for several groups in turn
    /// would look the same.
    #[inline]
    pub(super) fn report_return(&self, cx: &Staging<'_>, pop: &Pop, id: GroupId, previous: LogTime) {
        if let Some(hints) = &pop.presence.hints
            && (previous <= self.changes.last_registration || previous.plus_seconds(ABSENT_SECONDS) <= cx.now)
            && report_successor(cx, id, previous).is_some()
        {
            hints.repeats.store(true, Ordering::Relaxed);
        }
    }
}

/// Reports a group that took over when this one stopped popping, and has finished messages that this one has not.
#[cold]
fn report_successor(cx: &Staging<'_>, id: GroupId, previous: LogTime) -> Option<()> {
    let group = cx.state.groups.get(&id)?;
    let groups = Some(&cx.state.queues.get(&group.queue)?.groups).filter(|it| it.len() <= SUCCESSORS_MAX)?;
    let absent_us = cx.now.0.saturating_sub(previous.0);
    let overlap_us = if absent_us >= ABSENT_SECONDS * 1_000_000 { OVERLAP_SECONDS * 1_000_000 } else { 0 };
    let stopped = cx.wall_of(cx.now).0.saturating_sub(absent_us + overlap_us);
    let newer = groups.values().filter(|other| **other > id).filter_map(|other| cx.state.groups.get(other));
    let successor = newer.filter(|other| other.created.0 >= stopped).find(|other| is_ahead(cx, other, id))?;
    let what =
        format!("has returned, and receives messages that the newer group {:?} has finished", successor.name);
    report(cx, Code::MessagesRepeated, group, &what);
    Some(())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::super::groups::GroupWork;
    use super::super::registration::{GroupStart, RegisterGroup};
    use super::*;
    use crate::broker::protocol::GroupChange;
    use crate::broker::protocol::pop::{Presence, StartRequest};
    use crate::broker::tests::bench::{Bench, named, pop};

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

    fn listed(bench: &Bench, code: Code) -> Vec<String> {
        let problems = bench.core.shared.meters.all.problems.current().into_iter();
        problems.filter(|it| it.code == code).map(|it| it.affected.group.unwrap()).collect()
    }

    fn reported(bench: &Bench) -> Vec<String> {
        listed(bench, Code::MessagesRepeated)
    }

    /// Finishes the available messages like a worker library that starts at new messages.
    fn work(bench: &mut Bench, group: &str) {
        let presence = Arc::new(Presence::new(None, None, Some(Arc::default())));
        bench.pass_ms(1);
        bench.pop(Pop { start: StartRequest::New, auto_ack: true, presence, ..named(group, pop("q")) });
    }

    #[test]
    fn a_group_that_returns_after_its_successor_has_worked_is_reported() {
        // How long both groups run together, how long the old one is then absent, and whether that is a rollback.
        for (overlap, absence, is_reported) in
            [(0, 1, true), (30, 60, true), (30, 5, false), (3600, 60, false)]
        {
            let mut bench = finished_by("old");
            work(&mut bench, "new");
            if overlap > 0 {
                bench.pass_ms(overlap * 1000);
                work(&mut bench, "old");
            }
            bench.push("q", "p", 1);
            work(&mut bench, "new");
            bench.pass_ms(absence * 1000);
            work(&mut bench, "old");
            assert_eq!(reported(&bench), Vec::from_iter(is_reported.then_some("old")), "{overlap} {absence}");
        }
    }

    #[test]
    fn a_deleted_group_is_reported_if_it_returns_after_its_backlog() {
        for (backlog, start, is_reported) in
            [(1, StartRequest::New, true), (1, StartRequest::All, false), (0, StartRequest::New, false)]
        {
            let mut bench = finished_by("g");
            (0..backlog).for_each(|_| drop(bench.push("q", "other", 1)));
            delete(&mut bench, "g");
            consume(&mut bench, "g", start);
            assert_eq!(listed(&bench, Code::MessagesSkipped), Vec::from_iter(is_reported.then_some("g")));
        }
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
