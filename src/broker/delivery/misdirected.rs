//! Recognizes an ack that lacks both its group and its lease, and so acts on the default group in place of another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::ack::{AckSet, find_id};
use super::repeats::{GROUPS_MAX, report};
use crate::broker::protocol::{AckItem, AckRefusal, Reference};
use crate::broker::rules::decide::{Found, Span};
use crate::broker::staging::Staging;
use crate::broker::state::{Partition, Queue};
use crate::format::delta::CursorState;
use crate::index::Lookup;
use crate::problems::Code;
use crate::types::{LogTime, QUEUE_MODE_GROUP};

/// Tells a request that one of its acks was accepted, but was probably meant for another group. `AckVerdict` is released
/// and cannot gain a field.
#[derive(Clone, Debug, Default)]
pub(crate) struct Misdirection(Arc<AtomicBool>);

impl Misdirection {
    /// Returns one if an ack names neither a group nor a lease.
    #[inline]
    pub(crate) fn watch<'a>(mut acks: impl Iterator<Item = (&'a str, &'a AckItem)>) -> Option<Misdirection> {
        acks.any(|(group, item)| item.lease == Reference::Absent && group == QUEUE_MODE_GROUP)
            .then(Self::default)
    }

    pub(in crate::broker) fn share(&self, sets: &mut [AckSet]) {
        sets.iter_mut().for_each(|set| set.misdirection = Some(self.clone()));
    }

    pub(super) fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_noted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Checks a leaseless ack for the default group, whose cursor is `cursor`. If this appends to `lookups`, the result is
/// incomplete. Where a correct program can send such an ack, it only raises a problem, and returns true.
///
/// # Errors
/// A named group holds the message, and nothing shows that the default group has received it. If it has, its lease is
/// over, and an ack that named that lease would be rejected too.
#[cold]
pub(super) fn check_nameless(
    cx: &Staging<'_>,
    (queue, partition): (&Queue, &Partition),
    cursor: &CursorState,
    (item, found): (&AckItem, Found),
    lookups: &mut Vec<Lookup>,
) -> Result<bool, AckRefusal> {
    let Some(hash) = item.hash else { return Ok(false) };
    let is_undelivered = match (found, cursor.lease) {
        (Found::In(offset), Some(lease)) => offset > lease.end,
        (Found::In(_), None) => cursor.attempts == 0,
        (Found::Below, _) => false,
        (Found::Nowhere, _) => return Ok(false),
    };
    let groups = queue.groups.values().take(GROUPS_MAX).filter_map(|id| cx.state.groups.get(id));
    let (default, named): (Vec<_>, Vec<_>) = groups.partition(|group| *group.name == *QUEUE_MODE_GROUP);
    let mut cursors =
        named.into_iter().filter_map(|group| Some((group, cx.state.cursor((partition.id, group.id))?)));
    let holder = cursors.clone().filter(|(_, held)| held.lease.is_some()).find(|(_, held)| {
        // At the earliest time, an expired lease counts too.
        let span = Span::of(held, LogTime(0));
        matches!(find_id(cx, partition, &span, (hash, 1), false, lookups).next(), Found::In(_))
    });
    match (holder, found) {
        (Some(_), _) if is_undelivered => return Err(AckRefusal::NoCursor),
        (Some((holder, _)), _) => {
            let cause = format!(
                "an ack without consumerGroup and leaseId went to the default group of queue {:?}, although the group {:?} \
                 holds its message; send both fields of the pop",
                queue.name, holder.name
            );
            let problem = Code::NameIgnored.because(cause).split_remedy().queue(&queue.name);
            let message = problem.message();
            if cx.meters.all.problems.note_first(problem) {
                tracing::warn!(code = Code::NameIgnored.name(), "{message}");
            }
        }
        (None, Found::In(offset))
            if is_undelivered && lookups.is_empty() && cursors.any(|(_, other)| other.next > offset) =>
        {
            let what = "has passed messages that it may never have received, because an ack named neither a consumerGroup nor a leaseId";
            default.into_iter().for_each(|default| report(cx, Code::MessagesSkipped, default, what));
        }
        (None, _) => return Ok(false),
    }
    Ok(true)
}
