//! Timestamps, their ages, and lease ids.

use std::cell::Cell;

use super::steady::{SteadyClock, TOLERANCE_US};
use super::{Staging, View};
use crate::broker::state::State;
use crate::broker::state::rows::Row;
use crate::format::attribute::Owner;
use crate::format::attribute::steady_clock::SINCE_FORMAT;
use crate::format::attribute::timer_clock::ClockAnchor;
use crate::io::Clock;
use crate::shards::mark_lease;
use crate::types::{Epoch, LeaseId, LogTime, WallTime};

/// The source of wall times and lease ids.
pub(in crate::broker) struct Stamps {
    clock: Clock,
    pub(in crate::broker) steady: SteadyClock,
    epoch: Epoch,
    leases_minted: u64,
    /// The newest stamp, which may not be in any record.
    last_minted: WallTime,
    /// The wall time of a step, so that the clock is read once.
    wall: Cell<(LogTime, WallTime)>,
}

impl Stamps {
    pub(in crate::broker) fn new(state: &State, clock: Clock, epoch: Epoch, now: LogTime) -> Stamps {
        let steady = SteadyClock::open(state, clock.clone(), now);
        Stamps { clock, steady, epoch, leases_minted: 0, last_minted: WallTime(0), wall: Cell::default() }
    }

    /// Whether the clocks need no comparison in this step.
    pub(in crate::broker) fn is_calm(&self, state: &State, now: LogTime) -> bool {
        self.steady.is_calm(now, self.last_minted.max(state.last_stamp))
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
        wall.max(WallTime(state.last_stamp.0 + 1))
    }
}

impl View<'_> {
    /// The clock of keys' deadlines.
    pub(in crate::broker) fn steady_now(self) -> WallTime {
        self.stamps.steady.now(self.moment())
    }

    /// When a timestamp was taken, according to the wall clock as it is set now. It differs only after a step.
    pub(in crate::broker) fn corrected(self, stamp: WallTime) -> WallTime {
        self.stamps.steady.corrected(stamp)
    }

    /// The time that has elapsed since a timestamp, in microseconds. Never subtract timestamps instead.
    pub(in crate::broker) fn age_us(self, stamp: WallTime) -> u64 {
        self.corrected(self.moment()).0.saturating_sub(self.corrected(stamp).0)
    }

    /// A key-value row for a response: its deadline is a wall time.
    pub(in crate::broker) fn shown(self, row: &mut Row) {
        let shown = row.deadline().map(|deadline| self.stamps.steady.wall_at(deadline));
        if shown != row.deadline() {
            *row = Row::new(row.key(), row.value(), row.version(), shown);
        }
    }
}

impl Staging<'_> {
    /// The number of this start of the daemon.
    pub(in crate::broker) fn epoch(&self) -> Epoch {
        self.stamps.epoch
    }

    /// A unique wall time after that of every record: the clock, or one microsecond after the last stamp.
    pub(in crate::broker) fn stamp(&mut self) -> WallTime {
        let last = self.stamps.last_minted.max(self.state.last_stamp);
        self.stamps.last_minted = WallTime(self.stamps.read_us().max(last.0 + 1));
        self.stamps.last_minted
    }

    /// The wall time of this step, after that of every record. Unlike `stamp`, it is not unique.
    pub(in crate::broker) fn moment(&self) -> WallTime {
        self.view().moment()
    }

    /// Compares the clocks. Returns by how much the wall clock has stepped, and by how much timestamps are ahead of it.
    pub(in crate::broker) fn observe_clocks(&mut self) -> (i64, u64) {
        self.stamps.steady.observe(self.now, self.stamps.last_minted.max(self.state.last_stamp))
    }

    /// Records a step of the wall clock, so that the next start does not count it as downtime. Takes `DELTA_BYTES`.
    pub(in crate::broker) fn anchor_timer_clock(&mut self) {
        let current = self.stamps.steady.timer_anchor(self.now);
        let skew = |anchor: &ClockAnchor| i128::from(anchor.wall.0) - i128::from(anchor.timer_us);
        let saved = self.state.attributes.get::<ClockAnchor>(Owner::Log);
        if saved.is_none_or(|saved| skew(saved).abs_diff(skew(&current)) > TOLERANCE_US.into()) {
            self.set_attribute(Owner::Log, current);
        }
    }

    /// Records both clocks. A cluster that still writes an older format gets only the timer clock.
    pub(in crate::broker) fn anchor_clocks(&mut self) {
        if !self.allows_format(SINCE_FORMAT) {
            return self.anchor_timer_clock();
        }
        self.set_attribute(Owner::Log, self.stamps.steady.timer_anchor(self.now));
        self.set_attribute(Owner::Log, self.stamps.steady.steady_anchor());
        self.stamps.steady.is_saved = true;
    }

    /// Wall time of a moment in log time, for display.
    pub(in crate::broker) fn wall_of(&self, time: LogTime) -> WallTime {
        let ahead = time.0.saturating_sub(self.now.0);
        WallTime(self.stamps.clock.wall_us().saturating_add(ahead))
    }

    /// A lease id that no other lease of this log has: a UUIDv7 whose free bits hold the epoch and a counter.
    pub(in crate::broker) fn mint_lease(&mut self) -> LeaseId {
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
pub(in crate::broker) fn minted_at(lease: LeaseId) -> u128 {
    (lease.0 >> 64 & 0xFFF) << 62 | (lease.0 & 0x3FFF_FFFF_FFFF_FFFF)
}
