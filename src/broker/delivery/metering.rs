//! Updates the meters for pops and acks.

use comb_storage::meters::Event;
use comb_storage::types::QueueId;

use super::ack::AckSet;
use crate::protocol::pop::{Pop, PopReply, PopTarget};
use crate::protocol::{AckStatus, AckVerdict};
use crate::staging::Staging;

/// Counts a finished ack request. `status` returns the status that the client sent for the ack at a position.
pub(super) fn count_acks(
    cx: &mut Staging<'_>,
    consumer: &str,
    sets: &[AckSet],
    verdicts: &[AckVerdict],
    status: impl Fn(usize) -> Option<AckStatus>,
) {
    cx.meters.begin(Event::AckRequests);
    let rejected_before = cx.meters.all.flow.get(Event::AckRefused);
    count_acked(cx, sets, verdicts, status, Event::AckRequests);
    if cx.meters.all.flow.get(Event::AckRefused) > rejected_before {
        for set in sets {
            let rejected = set
                .items
                .iter()
                .filter(|item| !verdicts.get(**item).is_some_and(AckVerdict::success))
                .count();
            if rejected > 0 {
                cx.count_rejected_acks(set.partition, consumer, rejected as u64);
            }
        }
    }
    // Acks that were rejected for a missing or malformed id belong to no queue, and count only in the totals.
    let addressed: usize = sets.iter().map(|set| set.items.len()).sum();
    cx.meters.all.flow.add(Event::AckRefused, (verdicts.len() - addressed) as u64);
}

/// Counts the completed, failed and rejected acks of a request for their queues. `command` is the kind of request.
pub(crate) fn count_acked(
    cx: &mut Staging<'_>,
    sets: &[AckSet],
    verdicts: &[AckVerdict],
    status: impl Fn(usize) -> Option<AckStatus>,
    command: Event,
) {
    for set in sets {
        let (mut completed, mut failed, mut refused) = (0, 0, 0);
        for item in &set.items {
            let accepted = verdicts.get(*item).is_some_and(AckVerdict::success);
            match status(*item) {
                _ if !accepted => refused += 1,
                Some(AckStatus::Completed) => completed += 1,
                _ => failed += 1,
            }
        }
        let events =
            [(Event::AckCompleted, completed), (Event::AckFailed, failed), (Event::AckRefused, refused)];
        let queue = cx
            .state
            .loaded(set.partition)
            .map(|partition| partition.queue)
            .filter(|queue| cx.sees_queue(*queue));
        cx.meters.count_part(cx.state, queue, Some(command), &events);
    }
}

/// Counts a finished pop for the queues that it claimed from, or as an empty pop.
pub(super) fn count_pop(cx: &mut Staging<'_>, pop: &Pop, reply: &PopReply) {
    cx.meters.begin(Event::PopRequests);
    for claim in &reply.claims {
        let queue = cx.state.loaded(claim.partition).map(|partition| partition.queue);
        cx.meters.count_part(cx.state, queue, Some(Event::PopRequests), &[]);
    }
    if reply.claims.is_empty() {
        let queue = named_queue(cx, pop);
        cx.meters.count_part(cx.state, queue, Some(Event::PopRequests), &[(Event::PopEmpty, 1)]);
    }
}

/// The queue that a pop names, if it exists. A discovery pop names none.
pub(super) fn named_queue(cx: &Staging<'_>, pop: &Pop) -> Option<QueueId> {
    let (PopTarget::Queue(name) | PopTarget::Partition { queue: name, .. }) = &pop.target else {
        return None;
    };
    cx.state.queue_named(name).map(|queue| queue.id)
}
