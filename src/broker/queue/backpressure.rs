//! Rejects pushes that would exceed the backlog limit of a queue, and weighs pushes for pacing.

use std::ops::Add;

use super::push::plan_push;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::error::BacklogFull;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{PushGroup, RequestError};
use crate::broker::reclaim::retention::Retention;
use crate::broker::rules::create::options_on_use;
use crate::broker::staging::Staging;
use crate::broker::staging::backlog::{Reservation, Size};
use crate::broker::state::cursors::CursorKey;
use crate::broker::state::expiry::Cutoffs;
use crate::format::attribute::policy::BacklogLimit;
use crate::problems::Code;
use crate::sorted::SortedMap;
use crate::types::{Offset, QueueId};

/// Cursors and runs that one step examines.
const STEP_BUDGET: usize = 4096;

/// The `Task::push_cost` of these pushes: one unit for each partition and for each KiB.
pub(super) fn cost_of(pushes: &[PushGroup]) -> u64 {
    pushes.iter().map(|push| 1 + push.entries.len() as u64 / 1024).sum()
}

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

/// The limit for a request that may bring the backlog to `allowed`, which is at most twice the configured one.
///
/// Consumers that ack and push in one transaction never free capacity, and rejecting them would stop the queue. Due
/// timers may therefore add as much as those consumers have pushed meanwhile, and a transaction may replace what it acks.
fn raised(limit: BacklogLimit, allowed: Size) -> BacklogLimit {
    let raise = |limit: u64, allowed: u64| allowed.clamp(limit, limit.saturating_mul(2));
    BacklogLimit {
        messages: raise(limit.messages, allowed.messages),
        bytes: raise(limit.bytes, allowed.bytes),
    }
}

fn limit_of(cx: &Staging<'_>, name: &str) -> BacklogLimit {
    let stored = cx.state.queue_named(name).map(|queue| cx.state.policy(queue.id));
    stored.unwrap_or_else(|| options_on_use(cx, name).extensions).max_backlog
}

/// Rejects a message that exceeds its queue's limit by itself. As a timer, it would hold back all later ones.
pub(in crate::broker) fn check_size(cx: &Staging<'_>, message: &PushGroup) -> Result<(), RequestError> {
    let size = Size { messages: 1, bytes: message.entries.len() as u64 };
    let full = exceeded(&message.queue, limit_of(cx, &message.queue), Size::default(), size);
    full.map_or(Ok(()), |full| Err(RequestError::BacklogFull(Box::new(full))))
}

/// Checks all pushes of a request against `maxBacklog`. `moved` are the cursors that the same commit advances.
pub(super) fn admit_pushes(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    pushes: &[PushGroup],
    moved: impl IntoIterator<Item = (CursorKey, Offset)>,
) -> Result<Option<Reservation>, Interrupt> {
    admit(cx, keeper, retention, pushes, moved, false)
}

/// Like `admit_pushes`, for the messages of due timers, which get free capacity first.
pub(super) fn admit_timers(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    pushes: &[PushGroup],
) -> Result<Option<Reservation>, Interrupt> {
    admit(cx, keeper, retention, pushes, [], true)
}

fn admit(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    pushes: &[PushGroup],
    moved: impl IntoIterator<Item = (CursorKey, Offset)>,
    are_timers: bool,
) -> Result<Option<Reservation>, Interrupt> {
    if !cx.backlogs.has_limits {
        return Ok(None);
    }
    let mut by_queue: SortedMap<&str, Vec<&PushGroup>> = SortedMap::new();
    pushes.iter().for_each(|push| by_queue.entry(&push.queue).or_default().push(push));
    let (moved, mut budget): (SortedMap<CursorKey, Offset>, _) = (moved.into_iter().collect(), STEP_BUDGET);
    let mut admitted = SortedMap::new();
    for (name, pushes) in by_queue {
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
        let sizes = pushes
            .iter()
            .map(|push| Size { messages: push.items.len() as u64, bytes: push.entries.len() as u64 });
        let mut incoming = sizes.fold(Size::default(), Size::add);
        // The queue's own consumers must not wait for timers, which wait for them.
        let mut groups = moved.keys().filter_map(|(_, group)| cx.state.groups.get(group));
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
            incoming = without_duplicates(cx, &pushes)?;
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
            return Err(RequestError::BacklogFull(Box::new(full)).into());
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
    let cutoff = cx.state.queues.get(&queue).and_then(|queue| Cutoffs::of(cx.state, queue, cx.now).all);
    let Some(cutoff) = cutoff else { return Ok(()) };
    for id in cx.backlogs.expiry_candidates(cx.state, queue, cutoff)? {
        retention.expire_before_read(cx, keeper, id, Offset(0))?;
    }
    if cx.backlogs.is_stale(queue) {
        return Err(Wait::Yield);
    }
    // There may be too many other candidates for a push to wait for, so a sweep checks them before its retry.
    if cx.state.stored_older(queue, cutoff).next().is_some() {
        retention.hurry_stored();
    }
    Ok(())
}

/// The size of the new messages. The resend of a stored push must succeed even if the backlog is full.
fn without_duplicates(cx: &Staging<'_>, pushes: &[&PushGroup]) -> Result<Size, Wait> {
    let (mut size, mut lookups) = (Size::default(), Vec::new());
    for push in pushes {
        let mut plan = plan_push(cx, push);
        size = size + plan.size();
        lookups.append(&mut plan.asked);
    }
    if lookups.is_empty() { Ok(size) } else { Err(Wait::Index(lookups)) }
}
