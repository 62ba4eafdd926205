//! Shorthands with which tests reach into a core.

use std::sync::{Arc, LazyLock};

use comb_storage::format::delta::Delta;
use comb_storage::io::{Clock, IdSource, Waker};
use comb_storage::types::{LogId, LogTime, Offset, WallTime};

use crate::delivery::Dispatcher;
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::{Pop, PopReply};
use crate::protocol::step::Interrupt;
use crate::query::reads::fetch::Waiting;
use crate::reclaim::retention::Retention;
use crate::runtime::core::Core;
use crate::runtime::features::Features;
use crate::runtime::handle::polls::PopTask;
use crate::runtime::handle::{Delivery, Handle};
use crate::staging::feature::{Feature, Uses};
use crate::staging::task::{Task, Wakeup};
use crate::staging::{Signal, Staging};
use crate::state::cursors::CursorKey;
use crate::state::journal::Journal;

/// Lends a pop to a `PopTask`, and marks its claims as delivered.
fn deliver(
    pop: &mut Pop,
    step: impl FnOnce(&mut PopTask) -> Result<Delivery, Interrupt>,
) -> Result<PopReply, Interrupt> {
    static HANDLE: LazyLock<Handle> = LazyLock::new(|| {
        let (waker, ids) = (Waker::new().expect("an eventfd"), IdSource::seeded(Clock::manual(0, 0).0, 0));
        Handle::new(1, 1, waker, Arc::default(), ids, LogId(0)).0
    });
    let mut task = PopTask(pop.clone(), HANDLE.clone());
    let result = step(&mut task);
    *pop = task.0;
    let (reply, guard) = result?.split();
    guard.delivered();
    Ok(reply)
}

impl Task for Pop {
    type Output = PopReply;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper, &'a mut Retention, &'a mut Waiting);

    fn step(&mut self, cx: &mut Staging<'_>, uses: Self::Uses<'_>) -> Result<PopReply, Interrupt> {
        deliver(self, |task| task.step(cx, uses))
    }

    fn wake(&mut self, wakeup: Wakeup) -> Result<PopReply, Interrupt> {
        deliver(self, |task| task.wake(wakeup))
    }
}

impl<J: Journal> Core<J> {
    pub(crate) fn sweep(&mut self) {
        self.sweep_timed(&mut Default::default());
    }

    pub(crate) fn take_signal(&mut self, matches: impl Fn(&Signal) -> bool) -> Option<Signal> {
        self.shared.signals.iter().position(matches).map(|at| self.shared.signals.remove(at))
    }

    pub(crate) fn run_step<T: Task>(&mut self, task: &mut T) -> Result<T::Output, Interrupt> {
        self.with(|cx, features| task.step(cx, Uses::take(&mut features.slots())))
    }

    pub(crate) fn stage(&mut self, delta: &Delta<'_>) {
        self.with(|cx, _| cx.stage(delta));
    }

    pub(crate) fn stamp(&mut self) -> WallTime {
        self.with(|cx, _| cx.stamp())
    }

    pub(crate) fn park_soon(&mut self, key: CursorKey, offset: Offset) {
        self.with(|cx, Features { keeper, .. }| keeper.park_soon(cx, key, offset));
    }

    pub(crate) fn sweep_in(&mut self, us: u64) {
        self.with(|cx, Features { retention, .. }| retention.sweep_in(cx, us));
    }

    pub(crate) fn claims_due(&self) -> Option<LogTime> {
        self.features.keeper.claims_due(self.view())
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.features.dispatcher.has_deferred(self.view())
    }

    pub(crate) fn parked_polls(&self) -> usize {
        self.features.dispatcher.parked_polls(&self.features.fetches)
    }

    pub(crate) fn traces_due(&self) -> Option<LogTime> {
        Feature::due(&self.features.traces, self.view())
    }
}
