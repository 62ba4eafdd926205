//! What a queue has besides the messages that `export` and `replay` copy.

use comb::broker::state::State;
use comb::unstable::QueuePart;

use crate::export::Selection;
use crate::output::warn;
use crate::pending_timers;

/// Each part with the number of its items, if that is known.
pub(crate) struct LeftBehind(pub(crate) Vec<(QueuePart, Option<u64>)>);

/// The plural of a part's noun, and what its absence means for the target.
fn describe(part: QueuePart) -> (&'static str, &'static str) {
    match part {
        QueuePart::Messages => ("messages", ""),
        QueuePart::Timers => ("timers", " (delayed messages too; `replay` copies them)"),
        QueuePart::Schedules => ("schedules", ""),
        QueuePart::Options => ("queue options", ""),
        QueuePart::Policies => ("team policies", ""),
        QueuePart::Groups => (
            "consumer groups",
            " (so consumed messages are delivered again, and a group skips all copies unless its first pop has subscriptionMode=all)",
        ),
        QueuePart::Pauses => ("pauses", " (so the group or schedule runs)"),
        QueuePart::Limits => ("group limits", ""),
        QueuePart::FormerNames => ("former group names", ""),
        QueuePart::DeadLetters => ("dead letters", ""),
        QueuePart::Audiences => ("replays to one group", " (every group gets those messages)"),
        QueuePart::Contracts => ("contracts", " (and the evidence)"),
        QueuePart::Streams => ("streams", " (and the state)"),
        QueuePart::Traces => ("traces", ""),
        QueuePart::RemovedIds => ("removed messages' ids", " (so a resend is stored again)"),
    }
}

impl LeftBehind {
    pub(crate) fn of(state: &State, selection: &Selection, copies_timers: bool) -> LeftBehind {
        let count = |part| match part {
            QueuePart::Messages => Some(0),
            QueuePart::Timers if copies_timers => Some(0),
            QueuePart::Timers => Some(pending_timers::selected(state, selection).count() as u64),
            part => QueuePart::count(part, state, &selection.queue),
        };
        LeftBehind(QueuePart::ALL.map(|part| (part, count(part))).into())
    }

    /// Names it on standard error, unless nothing is known to be there.
    pub(crate) fn report(&self, queue: &str) {
        if self.0.iter().all(|(_, count)| count.unwrap_or(0) == 0) {
            return;
        }
        let phrase = |(part, count): &(QueuePart, Option<u64>)| {
            let (plural, note) = describe(*part);
            match count {
                None => Some(format!("any {plural}{note}")),
                Some(0) => None,
                Some(1) => Some(format!("1 {}{note}", part.noun())),
                Some(count) => Some(format!("{count} {plural}{note}")),
            }
        };
        warn(&format!(
            "not copied from queue {queue:?}: {}; `combctl config` copies settings, and `combctl backup` everything",
            self.0.iter().filter_map(phrase).collect::<Vec<_>>().join(", ")
        ));
    }
}
