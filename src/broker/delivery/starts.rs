//! Warns when a client names a start that does not apply, because its group keeps the one of its registration.

use super::Dispatcher;
use super::repeats::{examined, offsets_from, report};
use crate::broker::protocol::pop::{Notice, Pop, StartRequest};
use crate::broker::staging::Staging;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::{Group, Partition};
use crate::format::delta::StartPolicy;
use crate::problems::Code;
use crate::types::{GroupId, QUEUE_MODE_GROUP, WallTime};

/// A start that is this far after the registration was given as a time in the future.
const CLOCK_SKEW_US: u64 = 60_000_000;

/// How the start of a group differs from the wanted one, whatever messages the queue has.
fn difference(group: &Group, wanted: StartRequest) -> Option<Notice> {
    match (group.start, wanted) {
        (StartPolicy::From(_), StartRequest::All) => Some(Notice::StartsLater),
        (StartPolicy::From(start), StartRequest::From(time)) if time < start => Some(Notice::StartsLater),
        (StartPolicy::All, StartRequest::New | StartRequest::Arrived(_)) => Some(Notice::StartsEarlier),
        (StartPolicy::From(start), StartRequest::New | StartRequest::Arrived(_))
            if start.0 > group.created.0 + CLOCK_SKEW_US =>
        {
            Some(Notice::StartsLater)
        }
        _ => None,
    }
}

/// The difference between a group's start and the wanted one, if it decides about retained messages. Those that the default
/// group has finished do not count as left out, because a named group often continues its work.
pub(super) fn effective_difference(cx: &Staging<'_>, group: &Group, wanted: StartRequest) -> Option<Notice> {
    let default = cx.state.queues.get(&group.queue)?.groups.get(QUEUE_MODE_GROUP);
    let differs_in = |it: &Partition| match group.start {
        StartPolicy::From(start) => {
            let time = if let StartRequest::From(time) = wanted { time } else { WallTime(0) };
            let finished =
                default.and_then(|id| cx.state.resident_cursor((it.id, *id))).unwrap_or_default().next;
            offsets_from(cx, it, start).0 > offsets_from(cx, it, time).1.max(it.start).max(finished)
        }
        StartPolicy::All => cx
            .state
            .position(it, Consumer::Registered(group.id))
            .is_ok_and(|own| own.next < offsets_from(cx, it, group.created).0),
    };
    let is_ahead =
        matches!(group.start, StartPolicy::From(start) if start.0 > cx.wall_of(cx.now).0 + CLOCK_SKEW_US);
    // An operator may have set a later start, which is no mistake of a client that asks for new messages.
    let wants_older =
        matches!(wanted, StartRequest::All | StartRequest::From(_)) || group.start == StartPolicy::All;
    difference(group, wanted)
        .filter(|_| is_ahead || (wants_older && examined(cx, group.queue).any(differs_in)))
}

impl Dispatcher {
    /// Warns the first pop, and each worker, that names another start than its group has. It is a problem only if the group has
    /// popped without that wish, because an operator may have chosen its start. A contract has its own start, which the
    /// worker libraries compare when they register.
    #[inline]
    pub(super) fn report_start(
        &mut self,
        cx: &Staging<'_>,
        pop: &Pop,
        id: GroupId,
        is_starting: bool,
        has_popped: bool,
    ) {
        if pop.presence.names_start
            && let Some(group) =
                cx.state.groups.get(&id).filter(|group| difference(group, pop.start).is_some())
            && let is_first = self.controls.note_other_start(cx, id)
            && (is_first || is_starting)
            && cx.state.ledger.contract(id).is_none()
            && let Some(notice) = effective_difference(cx, group, pop.start)
        {
            pop.presence.notify(notice);
            if is_first && has_popped && notice == Notice::StartsLater {
                let what = "keeps the start of its first pop, so the earlier start that a pop now asks for does not give it the \
                            older messages";
                report(cx, Code::MessagesSkipped, group, what);
            }
        }
    }
}
