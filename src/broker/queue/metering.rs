//! Counts pushes and transactions.

use crate::broker::delivery::ack::AckSet;
use crate::broker::delivery::metering::count_acked;
use crate::broker::protocol::{AckStatus, AckVerdict, PushGroup, PushVerdict};
use crate::broker::staging::Staging;
use crate::meters::Event;

/// A push was carried out as far as there are verdicts.
pub(super) fn count_push(cx: &mut Staging<'_>, groups: &[PushGroup], verdicts: &[Vec<PushVerdict>]) {
    cx.meters.begin(Event::PushRequests);
    count_pushed(cx, groups, verdicts, Event::PushRequests);
}

fn count_pushed(cx: &mut Staging<'_>, groups: &[PushGroup], verdicts: &[Vec<PushVerdict>], command: Event) {
    for (group, verdicts) in groups.iter().zip(verdicts) {
        let queue = cx.state.queue_named(&group.queue).map(|queue| queue.id);
        let duplicates = verdicts.iter().filter(|verdict| verdict.duplicate).count() as u64;
        let stored = verdicts.len() as u64 - duplicates;
        let events = [(Event::PushMessages, stored), (Event::PushDuplicates, duplicates)];
        cx.meters.count_part(cx.state, queue, Some(command), &events);
    }
}

/// A transaction was committed.
pub(super) fn count_transaction<'a>(
    cx: &mut Staging<'_>,
    acks: (&[AckSet], &[AckVerdict]),
    status: impl Fn(usize) -> Option<AckStatus>,
    pushes: (&'a [PushGroup], &'a [Vec<PushVerdict>]),
) {
    cx.meters.begin(Event::Transactions);
    count_acked(cx, acks.0, acks.1, status, Event::Transactions);
    count_pushed(cx, pushes.0, pushes.1, Event::Transactions);
}
