//! Timestamps and lease ids.

use std::cell::Cell;

use super::{Staging, View};
use crate::broker::state::State;
use crate::broker::state::journal::Journal;
use crate::io::Clock;
use crate::types::{Epoch, LeaseId, LogTime, WallTime};

/// The source of wall times and lease ids.
pub(in crate::broker) struct Stamps {
    clock: Clock,
    epoch: Epoch,
    leases_minted: u64,
    /// The newest stamp, which may not be in any record.
    last_minted: WallTime,
    /// The wall time of a step, so that the clock is read once.
    wall: Cell<(LogTime, WallTime)>,
}

impl Stamps {
    pub(in crate::broker) fn new(clock: Clock, epoch: Epoch) -> Stamps {
        Stamps { clock, epoch, leases_minted: 0, last_minted: WallTime(0), wall: Cell::default() }
    }

    pub(super) fn moment(&self, state: &State, now: LogTime) -> WallTime {
        let wall = match self.wall.get() {
            (step, wall) if step == now => wall,
            _ => WallTime(self.clock.wall_us()),
        };
        self.wall.set((now, wall));
        wall.max(WallTime(state.last_stamp.0 + 1))
    }
}

impl View<'_> {
    /// For a feature that keeps its own time.
    pub(in crate::broker) fn clock(&self) -> &Clock {
        &self.stamps.clock
    }
}

impl<J: Journal> Staging<'_, J> {
    /// The number of this start of the daemon.
    pub(in crate::broker) fn epoch(&self) -> Epoch {
        self.stamps.epoch
    }

    /// A unique wall time after that of every record: the clock, or one microsecond after the last stamp.
    pub(in crate::broker) fn stamp(&mut self) -> WallTime {
        let last = self.stamps.last_minted.max(self.state.last_stamp);
        self.stamps.last_minted = WallTime(self.stamps.clock.wall_us().max(last.0 + 1));
        self.stamps.last_minted
    }

    /// The wall time of this step, after that of every record. Unlike `stamp`, it is not unique.
    pub(in crate::broker) fn moment(&self) -> WallTime {
        self.view().moment()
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
        let ms = u128::from(stamps.clock.wall_us() / 1000) & 0xFFFF_FFFF_FFFF;
        let epoch = u128::from(stamps.epoch.0) & 0xFFFF_FFFF; // 32 bits
        let count = u128::from(stamps.leases_minted) & 0x3FF_FFFF_FFFF; // 42 bits
        let free = epoch << 42 | count; // 74 bits: 12 in rand_a, 62 in rand_b
        let bits = ms << 80 | 0x7 << 76 | (free >> 62) << 64 | 0b10 << 62 | (free & 0x3FFF_FFFF_FFFF_FFFF);
        LeaseId(bits)
    }
}

/// Orders leases by when they were taken, whatever the clock said.
pub(in crate::broker) fn minted_at(lease: LeaseId) -> u128 {
    (lease.0 >> 64 & 0xFFF) << 62 | (lease.0 & 0x3FFF_FFFF_FFFF_FFFF)
}
