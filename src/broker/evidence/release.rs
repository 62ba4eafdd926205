//! Shows and releases a group's lost interval: an operator accepts that the work in doubt may run.

use std::sync::Arc;

use super::keeper::MESSAGES_PER_TURN;
use super::privacy;
use super::restore::lost_since;
use super::stage::{ledger_room, stage_operation};
use super::view::record_bytes;
use crate::broker::operation::history;
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::steps::{Standing, Step};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::staging::task::{Task, tasks};
use crate::broker::state::journal::{DELTA_BYTES, Journal};
use crate::format::attribute::lost_interval::LostInterval;
use crate::format::ledger::Effect;
use crate::format::note::{self, Event, EventKind};
use crate::types::{GroupId, WallTime};

/// Finds when the unreleased lost interval of each group began.
pub(crate) struct LostIntervals(pub(crate) Vec<GroupId>);

tasks! {
    impl Task for LostIntervals => Vec<Option<WallTime>> {
        |task, cx| Ok(task.0.iter().map(|group| lost_since(cx.state, *group)).collect());
        const READ_ONLY: bool = true;
    }
}

/// Releases a group's lost interval. Repeating it finishes a release that a crash interrupted.
pub(crate) struct Release {
    group: GroupId,
    by: String,
    reason: String,
    next_row: u32,
    released: u64,
}

impl Release {
    pub(crate) fn new(group: GroupId, by: String, reason: String) -> Release {
        Release { group, by, reason, next_row: 0, released: 0 }
    }

    fn release_some(&mut self, cx: &mut Staging<'_, impl Journal>) -> Result<(), Wait> {
        let mut messages = 0;
        while messages < MESSAGES_PER_TURN {
            let Some((next_row, known)) = cx.state.ledger.operations.from(self.next_row).next() else {
                return Ok(());
            };
            messages += 1 + known.deliveries.len();
            if known.group == self.group
                && Standing::of(known) == Standing::Indeterminate
                && note::RESTORED.is_on(known)
            {
                let mut released = Arc::clone(known);
                let next = Arc::make_mut(&mut released);
                let event = Event::new(EventKind::Released, cx.moment()).decided(&self.by, &self.reason);
                history::record(next, Event { subject: cx.subject().unwrap_or_default().into(), ..event });
                note::RESTORED.remove(next);
                (next.effect, next.times.effect) = (Effect::Pending, cx.moment());
                (next.decided_by, next.reason) = (self.by.as_str().into(), self.reason.as_str().into());
                super::relay::settle(next, cx.moment());
                ledger_room(cx, record_bytes(&released))?;
                stage_operation(cx, released);
                self.released += 1;
            }
            self.next_row = next_row;
        }
        Err(Wait::Yield)
    }
}

impl Task for Release {
    /// The number of operations that were released.
    type Output = Result<u64, Refusal>;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<Self::Output, Interrupt> {
        let contract = cx.state.ledger.contract(self.group).and_then(|bound| bound.current());
        let Some((def, group)) = contract.zip(cx.state.groups.get(&self.group)) else {
            return Ok(Err(Refusal::GroupDeleted));
        };
        if let Err(refusal) =
            privacy::check(&def.contract, &Step::Reopen { reason: self.reason.clone(), by: self.by.clone() })
        {
            return Ok(Err(refusal));
        }
        // The mark goes first, so that no admission adds an operation behind the scan.
        ledger_room(cx, DELTA_BYTES)?;
        cx.remove_attribute::<LostInterval>(LostInterval::key(group.queue, &group.name));
        self.release_some(cx)?;
        Ok(Ok(self.released))
    }
}
