//! The sweep over stored partitions. It loads only the zones whose ages say that something may be due.

use super::Retention;
use super::idle::empty_deadlines;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::NoRoom;
use crate::broker::staging::{Staging, View};
use crate::broker::state::expiry::Cutoffs;
use crate::broker::state::store::walk::PartitionWalk;
use crate::format::table::summary::Ages;
use crate::types::{LogTime, PartitionId, QueueId};

/// The pause before the next sweep for each partition that was loaded without effect, in microseconds.
const PAUSE_PER_PARTITION_US: u64 = 20;

/// The minimum pause between sweeps while a full backlog waits for them, in microseconds.
const URGENT_PAUSE_US: u64 = 100_000;

/// It runs beside the sweep over changed partitions, which it must not delay.
#[derive(Debug, Default)]
pub(super) struct StoredSweep {
    /// The zone that was reached.
    zone: Option<(QueueId, PartitionId)>,
    members: PartitionWalk,
    is_waiting: bool,
    /// The next sweep does not wait for its usual interval.
    is_urgent: bool,
    /// When the sweep last advanced. The pause counts from its end, so that a slow one cannot run all the time.
    advanced: LogTime,
    unchanged: u64,
    /// When the current or last sweep began, and the one before it.
    begun: LogTime,
    swept: LogTime,
}

impl StoredSweep {
    pub(super) fn new(now: LogTime) -> StoredSweep {
        StoredSweep { advanced: now, ..StoredSweep::default() }
    }

    /// Whether a sweep has begun since a time, and has ended. If none has begun, the next one is urgent.
    pub(super) fn sweep_since(&mut self, time: LogTime) -> bool {
        self.is_urgent |= self.begun < time;
        time <= if self.zone.is_none() { self.begun } else { self.swept }
    }
}

fn is_due(cx: View<'_>, queue: QueueId, ages: Ages) -> bool {
    cx.state.queues.get(&queue).is_some_and(|queue| {
        let cutoffs = Cutoffs::of(cx.state, queue, cx.now);
        let is_before = |age: Option<LogTime>, cutoff| age.is_some() && age < cutoff;
        is_before(ages.message, cutoffs.all)
            || is_before(ages.consumed, cutoffs.completed)
            || ages.empty.is_some_and(|pushed| empty_deadlines(cx.state, queue, pushed).0 < cx.now)
    })
}

impl Retention {
    /// Starts the next sweep soon, because expired messages of stored partitions may be filling a backlog.
    pub(in crate::broker) fn hurry_stored(&mut self) {
        self.stored.is_urgent = true;
    }

    pub(super) fn stored_due(&self, cx: View<'_>) -> Option<LogTime> {
        let sweep = &self.stored;
        let pause_us =
            cx.settings.retention_sweep_us.min(if sweep.is_urgent { URGENT_PAUSE_US } else { u64::MAX });
        match sweep.zone {
            None if !cx.state.store.is_used() => None,
            None => Some(sweep.advanced.plus_us(pause_us.max(sweep.unchanged * PAUSE_PER_PARTITION_US))),
            Some(_) if sweep.is_waiting && cx.state.store.is_loading() => None,
            Some(_) => self.can_look_up().then_some(cx.now),
        }
    }

    pub(super) fn sweep_stored(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        mut units: usize,
    ) -> Result<(), NoRoom> {
        if self.stored_due(cx.view()).is_none_or(|due| due > cx.now) {
            return Ok(());
        }
        if self.stored.zone.is_none() {
            self.stored = StoredSweep {
                zone: Some(Default::default()),
                begun: cx.now,
                swept: self.stored.begun,
                ..StoredSweep::new(cx.now)
            };
        }
        self.stored.advanced = cx.now;
        while units > 0
            && self.can_look_up()
            && let Some(zone) = self.stored.zone
        {
            let next = self.stored.members.try_load(cx.state).map_err(|wait| cx.state.store.prefetch(wait));
            self.stored.is_waiting = next.is_err();
            let Ok(next) = next else { break };
            if let Some(id) = next {
                self.visit(cx, keeper, id, &mut units)?;
                let is_unchanged = cx.state.note_swept(zone.0, id) && self.idle.last() != Some(&id);
                self.stored.unchanged += u64::from(is_unchanged);
                self.stored.members.advance();
                continue;
            }
            units -= 1;
            cx.state.end_zone_sweep(zone.0);
            let next = cx.state.zone_after(zone);
            self.stored.zone = next.map(|(zone, _)| zone);
            if let Some((zone, _)) = next.filter(|(zone, ages)| is_due(cx.view(), zone.0, *ages)) {
                self.stored.members = PartitionWalk::ascending(cx.state.begin_zone_sweep(zone));
            }
        }
        Ok(())
    }
}
