//! Shorthands with which tests reach into a core.

use crate::broker::protocol::step::Interrupt;
use crate::broker::runtime::core::Core;
use crate::broker::runtime::features::Features;
use crate::broker::staging::feature::{Feature, Uses};
use crate::broker::staging::task::Task;
use crate::broker::state::cursors::CursorKey;
use crate::broker::state::journal::Journal;
use crate::format::delta::Delta;
use crate::types::{LogTime, Offset, WallTime};

impl<J: Journal> Core<J> {
    pub(in crate::broker) fn run_step<T: Task>(&mut self, task: &mut T) -> Result<T::Output, Interrupt> {
        self.with(|cx, features| task.step(cx, Uses::take(&mut features.slots())))
    }

    pub(in crate::broker) fn stage(&mut self, delta: &Delta<'_>) {
        self.with(|cx, _| cx.stage(delta));
    }

    pub(in crate::broker) fn stamp(&mut self) -> WallTime {
        self.with(|cx, _| cx.stamp())
    }

    pub(in crate::broker) fn park_soon(&mut self, key: CursorKey, offset: Offset) {
        self.with(|cx, Features { keeper, .. }| keeper.park_soon(cx, key, offset));
    }

    pub(in crate::broker) fn sweep_in(&mut self, us: u64) {
        self.with(|cx, Features { retention, .. }| retention.sweep_in(cx, us));
    }

    pub(in crate::broker) fn claims_due(&self) -> Option<LogTime> {
        self.features.keeper.claims_due(self.view())
    }

    pub(in crate::broker) fn has_deferred(&self) -> bool {
        self.features.dispatcher.has_deferred(self.view())
    }

    pub(in crate::broker) fn parked_polls(&self) -> usize {
        self.features.dispatcher.parked_polls(&self.features.fetches)
    }

    pub(in crate::broker) fn traces_due(&self) -> Option<LogTime> {
        Feature::due(&self.features.traces, self.view())
    }
}
