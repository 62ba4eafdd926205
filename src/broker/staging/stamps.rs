//! Timestamps, their ages, and lease ids.
//!
//! [`SteadyClock`] measures elapsed time, which a step of the wall clock does not change (`docs/adr/0060`). The timer
//! clock and the steady clock differ by a constant. Both follow the boot clock while the daemon runs. Wherever two
//! clocks are read, the order is such that a pause between the readings makes deadlines late, not early.

use std::cell::Cell;

use comb_storage::format::attribute::{ClockAnchor, Owner, STRETCHES_MAX, SteadyAnchor, Stretch};
use comb_storage::io::Clock;
use comb_storage::shards::mark_lease;
use comb_storage::types::{Epoch, LeaseId, LogTime, WallTime};

use super::{Staging, View};
use crate::state::State;
use crate::state::rows::Row;

/// A larger change of the difference to the wall clock is a step.
pub(super) const TOLERANCE_US: u64 = 10_000;

/// Timestamps that are further ahead of the wall clock advance slowly instead of standing still.
const AHEAD_US: u64 = 100_000;

/// By how much they are slower than elapsed time.
const SLOWDOWN: u64 = 4;

/// The source of wall times and lease ids.
pub(crate) struct Stamps {
    clock: Clock,
    pub(crate) steady: SteadyClock,
    epoch: Epoch,
    leases_minted: u64,
    /// The newest stamp, which may not be in any record.
    last_minted: WallTime,
    /// The wall time of a step, so that the clock is read once.
    wall: Cell<(LogTime, WallTime)>,
}

impl Stamps {
    pub(crate) fn new(state: &State, clock: Clock, epoch: Epoch, now: LogTime) -> Stamps {
        let steady = SteadyClock::open(state, clock.clone(), now);
        Stamps { clock, steady, epoch, leases_minted: 0, last_minted: WallTime(0), wall: Cell::default() }
    }

    /// Whether the clocks need no comparison in this step.
    pub(crate) fn is_calm(&self, state: &State, now: LogTime) -> bool {
        self.steady.is_calm(now, self.last_minted.max(state.last_stamp()))
    }

    /// The wall clock, unless timestamps are ahead of it.
    fn read_us(&self) -> u64 {
        self.clock.wall_us().max(self.steady.stamp_floor())
    }

    pub(super) fn moment(&self, state: &State, now: LogTime) -> WallTime {
        let wall = match self.wall.get() {
            (step, wall) if step == now => wall,
            _ => WallTime(self.read_us()),
        };
        self.wall.set((now, wall));
        wall.max(WallTime(state.last_stamp().0 + 1))
    }
}

impl View<'_> {
    /// The clock of keys' deadlines.
    pub(crate) fn steady_now(self) -> WallTime {
        self.stamps.steady.now(self.moment())
    }

    /// When a timestamp was taken, according to the wall clock as it is set now. It differs only after a step.
    pub(crate) fn corrected(self, stamp: WallTime) -> WallTime {
        self.stamps.steady.corrected(stamp)
    }

    /// The time that has elapsed since a timestamp, in microseconds. Never subtract timestamps instead.
    pub(crate) fn age_us(self, stamp: WallTime) -> u64 {
        self.corrected(self.moment()).0.saturating_sub(self.corrected(stamp).0)
    }

    /// A key-value row for a response: its deadline is a wall time.
    pub(crate) fn shown(self, row: &mut Row) {
        let shown = row.deadline().map(|deadline| self.stamps.steady.wall_at(deadline));
        if shown != row.deadline() {
            *row = Row::new(row.key(), row.value(), row.version(), shown);
        }
    }
}

impl Staging<'_> {
    /// The number of this start of the daemon.
    pub(crate) fn epoch(&self) -> Epoch {
        self.stamps.epoch
    }

    /// A unique wall time after that of every record: the clock, or one microsecond after the last stamp.
    pub(crate) fn stamp(&mut self) -> WallTime {
        let last = self.stamps.last_minted.max(self.state.last_stamp());
        self.stamps.last_minted = WallTime(self.stamps.read_us().max(last.0 + 1));
        self.stamps.last_minted
    }

    /// The wall time of this step, after that of every record. Unlike `stamp`, it is not unique.
    pub(crate) fn moment(&self) -> WallTime {
        self.view().moment()
    }

    /// Compares the clocks. Returns by how much the wall clock has stepped, and by how much timestamps are ahead of it.
    pub(crate) fn observe_clocks(&mut self) -> (i64, u64) {
        self.stamps.steady.observe(self.now, self.stamps.last_minted.max(self.state.last_stamp()))
    }

    /// Records a step of the wall clock, so that the next start does not count it as downtime. Takes `DELTA_BYTES`.
    pub(crate) fn anchor_timer_clock(&mut self) {
        let current = self.stamps.steady.timer_anchor(self.now);
        let skew = |anchor: &ClockAnchor| i128::from(anchor.wall.0) - i128::from(anchor.timer_us);
        let saved = self.state.attributes().get::<ClockAnchor>(Owner::Log);
        if saved.is_none_or(|saved| skew(saved).abs_diff(skew(&current)) > TOLERANCE_US.into()) {
            self.set_attribute(Owner::Log, current);
        }
    }

    /// Records both clocks.
    pub(crate) fn anchor_clocks(&mut self) {
        self.set_attribute(Owner::Log, self.stamps.steady.timer_anchor(self.now));
        self.set_attribute(Owner::Log, self.stamps.steady.steady_anchor());
        self.stamps.steady.is_saved = true;
    }

    /// Wall time of a moment in log time, for display.
    pub(crate) fn wall_of(&self, time: LogTime) -> WallTime {
        let ahead = time.0.saturating_sub(self.now.0);
        WallTime(self.stamps.clock.wall_us().saturating_add(ahead))
    }

    /// A lease id that no other lease of this log has: a UUIDv7 whose free bits hold the epoch and a counter.
    pub(crate) fn mint_lease(&mut self) -> LeaseId {
        let stamps = &mut *self.stamps;
        stamps.leases_minted += 1;
        let ms = u128::from(stamps.read_us() / 1000) & 0xFFFF_FFFF_FFFF;
        let epoch = u128::from(stamps.epoch.0) & 0xFFFF_FFFF; // 32 bits
        let count = u128::from(stamps.leases_minted) & 0x3FF_FFFF_FFFF; // 42 bits
        let free = epoch << 42 | count; // 74 bits: 12 in rand_a, 62 in rand_b
        let bits = ms << 80 | 0x7 << 76 | (free >> 62) << 64 | 0b10 << 62 | (free & 0x3FFF_FFFF_FFFF_FFFF);
        self.state.assignment().map_or(LeaseId(bits), |own| mark_lease(LeaseId(bits), own.shard))
    }
}

/// Orders leases by when they were taken, whatever the clock said.
pub(crate) fn minted_at(lease: LeaseId) -> u128 {
    (lease.0 >> 64 & 0xFFF) << 62 | (lease.0 & 0x3FFF_FFFF_FFFF_FFFF)
}

pub(crate) struct SteadyClock {
    clock: Clock,
    boot_id: u64,
    /// Readings at the start: the boot, timer and steady clocks.
    opened: (u64, u64, u64),
    /// Wall time minus steady time, as of the last step.
    skew_us: i64,
    /// Never empty. Both times ascend.
    stretches: Vec<Stretch>,
    /// Wall time minus log time at the last comparison, unless timestamps were ahead.
    calm_offset_us: Option<i64>,
    /// The latest result of `now`.
    latest: Cell<u64>,
    /// Whether a step has been seen, in this process or an earlier one.
    pub(crate) has_history: bool,
    /// Whether the log has this process's readings and stretches.
    pub(crate) is_saved: bool,
}

fn difference(one: u64, other: u64) -> i64 {
    one.wrapping_sub(other).cast_signed()
}

impl SteadyClock {
    pub(super) fn open(state: &State, clock: Clock, now: LogTime) -> SteadyClock {
        let (boot_id, wall_us) = (clock.boot_id(), clock.wall_us());
        let saved = state.attributes().get::<SteadyAnchor>(Owner::Log);
        let by_boot = saved.filter(|saved| saved.boot_id == boot_id && boot_id != 0).and_then(|saved| {
            Some(saved.timer_us.saturating_add(clock.boot_us().checked_sub(saved.boot_us)?))
        });
        let timer_us = state.attributes().get::<ClockAnchor>(Owner::Log).map_or(wall_us, |anchor| {
            // The boot clock is an upper bound in case the wall clock was set forward, and log time a lower one.
            let by_wall = anchor.timer_us.saturating_add(wall_us.saturating_sub(anchor.wall.0));
            let by_log = anchor.timer_us.saturating_add(now.0.saturating_sub(anchor.log.0));
            by_wall.min(by_boot.unwrap_or(u64::MAX)).max(by_log)
        });
        let steady_us = saved.map_or(wall_us, |saved| {
            saved.steady_us.saturating_add_signed(difference(timer_us, saved.timer_us))
        });
        let first = Stretch { steady_us, stamp: WallTime(wall_us), is_slow: false };
        SteadyClock {
            opened: (clock.boot_us(), timer_us, steady_us),
            skew_us: saved.map_or(0, |saved| difference(saved.wall.0, saved.steady_us)),
            stretches: saved.map_or_else(|| vec![first], |saved| saved.stretches.clone()),
            calm_offset_us: None,
            latest: Cell::new(0),
            has_history: saved.is_some(),
            is_saved: false,
            boot_id,
            clock,
        }
    }

    fn running_us(&self) -> u64 {
        self.clock.boot_us().saturating_sub(self.opened.0)
    }

    /// The clock of timers' due times.
    pub(crate) fn timer_us(&self) -> u64 {
        self.opened.1.saturating_add(self.running_us())
    }

    fn steady_us(&self) -> u64 {
        self.opened.2.saturating_add(self.running_us())
    }

    /// The clock of keys' deadlines. It is derived from the timestamp `moment` if that agrees with the boot clock, so
    /// that a key normally expires exactly its TTL after the time of its write.
    pub(super) fn now(&self, moment: WallTime) -> WallTime {
        let (measured, derived) = (self.steady_us(), moment.0.saturating_add_signed(-self.skew_us));
        let now = if measured.abs_diff(derived) <= TOLERANCE_US { derived } else { measured };
        self.latest.set(self.latest.get().max(now));
        WallTime(self.latest.get())
    }

    /// What the wall clock shows at a steady time, unless it steps again.
    fn wall_at(&self, steady: WallTime) -> WallTime {
        WallTime(steady.0.saturating_add_signed(self.skew_us))
    }

    /// The lowest value for a new timestamp.
    fn stamp_floor(&self) -> u64 {
        self.stretches.last().filter(|last| last.is_slow).map_or(0, |last| {
            last.stamp.0.saturating_add(self.steady_us().saturating_sub(last.steady_us) / SLOWDOWN)
        })
    }

    /// When a timestamp was taken, according to the wall clock as it is set now.
    pub(crate) fn corrected(&self, stamp: WallTime) -> WallTime {
        let next = self.stretches.partition_point(|stretch| stretch.stamp <= stamp).max(1);
        let Some(stretch) = self.stretches.get(next - 1) else { return stamp };
        let end_us = match self.stretches.get(next) {
            Some(next) => next.steady_us,
            None if stretch.is_slow => self.steady_us(),
            None => return stamp,
        };
        let since_us = difference(stamp.0, stretch.stamp.0);
        let rate = if stretch.is_slow && since_us > 0 { SLOWDOWN.cast_signed() } else { 1 };
        self.wall_at(WallTime(
            stretch.steady_us.saturating_add_signed(since_us.saturating_mul(rate)).min(end_us),
        ))
    }

    /// Whether `observe` would find nothing. It reads one clock, and relies on log time for the other.
    pub(super) fn is_calm(&self, now: LogTime, last_stamp: WallTime) -> bool {
        let wall_us = self.clock.wall_us();
        self.calm_offset_us
            .is_some_and(|offset_us| difference(wall_us, now.0).abs_diff(offset_us) <= TOLERANCE_US / 2)
            && last_stamp.0 < wall_us + AHEAD_US
    }

    /// Compares the clocks. Returns by how much the wall clock has stepped, and by how much timestamps are ahead of it.
    pub(super) fn observe(&mut self, now: LogTime, last_stamp: WallTime) -> (i64, u64) {
        let (steady_us, wall_us) = (self.steady_us(), self.clock.wall_us());
        let step_us = difference(wall_us, steady_us).saturating_sub(self.skew_us);
        let has_stepped = step_us.unsigned_abs() > TOLERANCE_US;
        let floor = self.stamp_floor().max(last_stamp.0 + 1);
        let ahead_us = floor.saturating_sub(wall_us);
        self.calm_offset_us = None;
        // A pause between the two readings looks like a step.
        if has_stepped && self.steady_us() - steady_us > TOLERANCE_US / 2 {
            return (0, ahead_us);
        }
        if has_stepped {
            self.skew_us = difference(wall_us, steady_us);
            (self.has_history, self.is_saved) = (true, false);
        }
        let was_slow = self.stretches.last().is_some_and(|last| last.is_slow);
        let is_slow = ahead_us > if was_slow { 0 } else { AHEAD_US };
        if is_slow != was_slow || (has_stepped && !is_slow) {
            let stamp = if is_slow { WallTime(floor) } else { self.wall_at(WallTime(steady_us)) };
            // No timestamp was taken in a stretch that begins after this one.
            self.stretches.retain(|stretch| stretch.stamp < stamp);
            self.stretches.drain(..self.stretches.len().saturating_sub(STRETCHES_MAX - 1));
            self.stretches.push(Stretch { steady_us, stamp, is_slow });
            (self.has_history, self.is_saved) = (true, false);
        }
        self.calm_offset_us = (!is_slow).then(|| difference(self.wall_at(WallTime(steady_us)).0, now.0));
        (if has_stepped { step_us } else { 0 }, ahead_us)
    }

    /// The record that lets the next start continue the timer clock.
    pub(crate) fn timer_anchor(&self, now: LogTime) -> ClockAnchor {
        ClockAnchor { timer_us: self.timer_us(), wall: WallTime(self.clock.wall_us()), log: now }
    }

    /// The same for the steady clock.
    fn steady_anchor(&self) -> SteadyAnchor {
        let (running_us, (boot_us, timer_us, steady_us)) = (self.running_us(), self.opened);
        let steady_us = steady_us.saturating_add(running_us);
        SteadyAnchor {
            boot_id: self.boot_id,
            boot_us: boot_us + running_us,
            timer_us: timer_us.saturating_add(running_us),
            steady_us,
            wall: self.wall_at(WallTime(steady_us)),
            stretches: self.stretches.clone(),
        }
    }
}
