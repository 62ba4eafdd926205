//! Rejects appends that would exceed the `maxBacklog` of a queue.
//!
//! The backlog is measured in `staging::backlog`. This module adds what suspended pushes have reserved, subtracts what
//! the request itself acknowledges, and compares the sum with the limit. Duplicates are subtracted only if the request
//! would otherwise be rejected, because finding them takes time.

use std::collections::BTreeMap;
use std::ops::Add;

use comb_storage::problems::Code;
use comb_storage::types::{BacklogLimit, Offset, QueueId};

use super::plan::plan_all;
use crate::evidence::EvidenceKeeper;
use crate::protocol::error::BacklogFull;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, PushGroup};
use crate::reclaim::retention::Retention;
use crate::rules::create::options_on_use;
use crate::staging::Staging;
use crate::staging::backlog::{Reservation, Size};
use crate::state::age::Cutoffs;
use crate::state::cursors::CursorKey;

/// The maximum number of cursors and runs that one step examines to measure backlogs.
const STEP_BUDGET: usize = 4096;

fn exceeded(queue: &str, limit: BacklogLimit, backlog: Size, incoming: Size) -> Option<BacklogFull> {
    [
        ("messages", limit.messages, backlog.messages, incoming.messages),
        ("bytes", limit.bytes, backlog.bytes, incoming.bytes),
    ]
    .into_iter()
    .find(|(_, limit, backlog, incoming)| *limit > 0 && *incoming > 0 && backlog + incoming > *limit)
    .map(|(unit, limit, backlog, incoming)| BacklogFull {
        queue: queue.to_owned(),
        unit,
        backlog,
        incoming,
        limit,
        group: None,
        yields_to_timers: false,
    })
}

/// Raises the limit to `allowed`, but at most to twice its value.
///
/// Consumers that ack and push in one transaction never free capacity, and rejecting them would stop the queue. Due
/// timers may therefore add as much as those consumers have pushed meanwhile, and a transaction may replace what it
/// acks.
fn raised(limit: BacklogLimit, allowed: Size) -> BacklogLimit {
    let raise = |limit: u64, allowed: u64| allowed.clamp(limit, limit.saturating_mul(2));
    BacklogLimit {
        messages: raise(limit.messages, allowed.messages),
        bytes: raise(limit.bytes, allowed.bytes),
    }
}

fn limit_of(cx: &Staging<'_>, name: &str) -> BacklogLimit {
    let stored = cx.state.queue_named(name).map(|queue| queue.options.max_backlog);
    stored.unwrap_or_else(|| options_on_use(cx, name).max_backlog)
}

/// Rejects a delayed push that exceeds its queue's limit by itself. When due, it would hold back all later timers.
pub(crate) fn check_size(cx: &Staging<'_>, message: &PushGroup) -> Result<(), BrokerError> {
    let size = Size { messages: 1, bytes: message.entries.len() as u64 };
    let full = exceeded(&message.queue, limit_of(cx, &message.queue), Size::default(), size);
    full.map_or(Ok(()), |full| Err(BrokerError::BacklogFull(Box::new(full))))
}

/// Checks all batches of a request against `maxBacklog`, and reserves their share. `moved` are the cursors that the
/// same commit advances. The messages of due timers (`are_timers`) get free capacity before those of producers.
pub(super) fn admit_backlog(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    batches: &[PushGroup],
    moved: impl IntoIterator<Item = (CursorKey, Offset)>,
    are_timers: bool,
) -> Result<Option<Reservation>, Interrupt> {
    let mut by_queue: BTreeMap<&str, Vec<&PushGroup>> = BTreeMap::new();
    batches.iter().for_each(|batch| by_queue.entry(&batch.queue).or_default().push(batch));
    let (moved, mut budget): (BTreeMap<CursorKey, Offset>, _) = (moved.into_iter().collect(), STEP_BUDGET);
    let mut admitted = BTreeMap::new();
    for (name, batches) in by_queue {
        let queue = cx.state.queue_named(name).map(|queue| queue.id);
        let limit = limit_of(cx, name);
        if limit == BacklogLimit::default() {
            continue;
        }
        let (mut used, mut freed, mut share) = (cx.backlogs.reserved(name), Size::default(), Size::default());
        if let Some(queue) = queue {
            let total;
            (total, freed) = cx.backlogs.measure(cx.state, queue, &moved, &mut budget)?;
            (used, share) = (used + total - freed, *cx.backlogs.timer_share(queue));
        }
        let sizes = batches
            .iter()
            .map(|batch| Size { messages: batch.items.len() as u64, bytes: batch.entries.len() as u64 });
        let mut incoming = sizes.fold(Size::default(), Size::add);
        // The queue's own consumers must not wait for due timers, because the timers wait for those consumers.
        let mut groups = moved.keys().filter_map(|(_, group)| cx.state.groups().get(group));
        let is_consumer = groups.any(|group| queue.is_some_and(|queue| queue == group.queue));
        let waiting = cx.backlogs.due_timers(name);
        let timers = waiting.filter(|_| !are_timers && !is_consumer);
        let raised = raised(limit, used + if are_timers { share } else { freed });
        let check = |incoming| {
            let over = exceeded(name, limit, used, incoming);
            over.filter(|_| exceeded(name, raised, used, incoming).is_some()).or_else(|| {
                let full = exceeded(name, limit, used + timers?, incoming)?;
                Some(BacklogFull { yields_to_timers: true, ..full })
            })
        };
        if check(incoming).is_some() {
            // The resend of a stored push must succeed even if the backlog is full.
            incoming = plan_all(cx, batches)?.iter().map(|plan| plan.added).fold(Size::default(), Size::add);
        }
        if let Some(mut full) = check(incoming) {
            if let Some(queue) = queue {
                full.group = cx.backlogs.holder(cx.state, queue, full.unit == "bytes");
                expire_backlog(cx, keeper, retention, queue)?;
            }
            cx.meters.all.policies.backlog_rejections.add(1);
            let holder =
                full.group.as_ref().map(|group| format!(", held by group {group:?}")).unwrap_or_default();
            let cause = format!(
                "queue {name:?} rejected a push in the last five minutes: maxBacklog is {} {}, and the backlog was {}{holder}",
                full.limit, full.unit, full.backlog
            );
            cx.meters.all.problems.note(Code::BacklogFull.because(cause).queue(name));
            return Err(BrokerError::BacklogFull(Box::new(full)).into());
        }
        if let Some(queue) = queue.filter(|_| are_timers || is_consumer) {
            *cx.backlogs.timer_share(queue) = match waiting {
                None => Size::default(),
                Some(_) if are_timers => share - incoming,
                Some(_) => share + incoming,
            };
        }
        admitted.insert(name.to_owned(), incoming);
    }
    Ok(cx.backlogs.reserve(admitted))
}

/// Removes expired messages from some partitions of a full backlog, and yields if there were any.
fn expire_backlog(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    queue: QueueId,
) -> Result<(), Wait> {
    let cutoff = cx.state.queues().get(&queue).and_then(|queue| Cutoffs::of(cx.state, queue, cx.now).all);
    let Some(cutoff) = cutoff else { return Ok(()) };
    for id in cx.backlogs.expiry_candidates(cx.state, queue, cutoff)? {
        retention.expire_before_read(cx, keeper, id, Offset(0))?;
    }
    if cx.backlogs.is_stale(queue) {
        return Err(Wait::Yield);
    }
    // Partitions on disk may hold expired messages too. There can be too many for a push to wait for, so the retention
    // sweep checks them soon, before the client retries.
    if cx.state.stored_older(queue, cutoff).next().is_some() {
        retention.hurry_stored();
    }
    Ok(())
}
