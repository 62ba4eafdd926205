//! Counts pops and acks.

use super::ack::AckGroup;
use crate::broker::protocol::pop::{Pop, PopReply, PopTarget};
use crate::broker::protocol::{AckStatus, AckVerdict};
use crate::broker::staging::Staging;
use crate::meters::Event;

/// An ack call was carried out. `status`: what the client said about an item.
pub(super) fn count_acks(
    cx: &mut Staging<'_>,
    consumer: &str,
    groups: &[AckGroup],
    verdicts: &[AckVerdict],
    status: impl Fn(usize) -> Option<AckStatus>,
) {
    cx.meters.begin(Event::AckRequests);
    let rejected_before = cx.meters.all.flow.get(Event::AckRefused);
    count_acked(cx, groups, verdicts, status, Event::AckRequests);
    if cx.meters.all.flow.get(Event::AckRefused) > rejected_before {
        for group in groups {
            let rejected = group
                .items
                .iter()
                .filter(|item| !verdicts.get(**item).is_some_and(AckVerdict::success))
                .count();
            if rejected > 0 {
                cx.count_rejected_acks(group.partition, consumer, rejected as u64);
            }
        }
    }
    // What names no partition belongs to no queue.
    let addressed: usize = groups.iter().map(|group| group.items.len()).sum();
    cx.meters.all.flow.add(Event::AckRefused, (verdicts.len() - addressed) as u64);
}

pub(in crate::broker) fn count_acked(
    cx: &mut Staging<'_>,
    groups: &[AckGroup],
    verdicts: &[AckVerdict],
    status: impl Fn(usize) -> Option<AckStatus>,
    command: Event,
) {
    for group in groups {
        let (mut completed, mut failed, mut refused) = (0, 0, 0);
        for item in &group.items {
            let heard = verdicts.get(*item).is_some_and(AckVerdict::success);
            match status(*item) {
                _ if !heard => refused += 1,
                Some(AckStatus::Completed) => completed += 1,
                _ => failed += 1,
            }
        }
        let events =
            [(Event::AckCompleted, completed), (Event::AckFailed, failed), (Event::AckRefused, refused)];
        let queue = cx
            .state
            .loaded(group.partition)
            .map(|partition| partition.queue)
            .filter(|queue| cx.sees_queue(*queue));
        cx.meters.count_part(cx.state, queue, Some(command), &events);
    }
}

/// A pop was answered.
pub(super) fn count_pop(cx: &mut Staging<'_>, pop: &Pop, reply: &PopReply) {
    cx.meters.begin(Event::PopRequests);
    for claim in &reply.claims {
        let queue = cx.state.loaded(claim.partition).map(|partition| partition.queue);
        cx.meters.count_part(cx.state, queue, Some(Event::PopRequests), &[]);
    }
    if reply.claims.is_empty() {
        let queue = match &pop.target {
            PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => cx.state.queue_named(queue),
            PopTarget::Discovery { .. } => None,
        };
        let (queue, events) = (queue.map(|queue| queue.id), [(Event::PopEmpty, 1)]);
        cx.meters.count_part(cx.state, queue, Some(Event::PopRequests), &events);
    }
}
