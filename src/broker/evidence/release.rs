//! Shows and releases a group's lost interval: an operator accepts that the work in doubt may run.

use std::sync::Arc;

use super::notes::Note;
use super::privacy;
use super::steps::{Refusal, Standing, Step};
use super::view::record_bytes;
use crate::broker::core::{Block, Core};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::broker::task::{Interrupt, Task};
use crate::format::attribute::lost_interval::LostInterval;
use crate::format::ledger::Effect;
use crate::types::{GroupId, WallTime};

/// Finds when the unreleased lost interval of each group began.
pub(crate) struct LostIntervals(pub(crate) Vec<GroupId>);

impl Task for LostIntervals {
    type Output = Vec<Option<WallTime>>;
    const READ_ONLY: bool = true;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        Ok(self.0.iter().map(|group| core.lost_since(*group)).collect())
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

    fn release_some<J: Journal>(&mut self, core: &mut Core<J>) -> Result<(), Block> {
        let mut messages = 0;
        while messages < super::MESSAGES_PER_TURN {
            let Some((next_row, known)) = core.state.ledger.operations.from(self.next_row).next() else {
                return Ok(());
            };
            messages += 1 + known.deliveries.len();
            if known.group == self.group
                && Standing::of(known) == Standing::Indeterminate
                && Note::Restored.is_on(known)
            {
                let mut released = Arc::clone(known);
                let next = Arc::make_mut(&mut released);
                Note::Restored.remove(next);
                (next.effect, next.times.effect) = (Effect::Pending, core.moment());
                (next.decided_by, next.reason) = (self.by.as_str().into(), self.reason.as_str().into());
                core.ledger_room(record_bytes(&released))?;
                core.stage_operation(released);
                self.released += 1;
            }
            self.next_row = next_row;
        }
        Err(Block::Yield)
    }
}

impl Task for Release {
    /// The number of operations that were released.
    type Output = Result<u64, Refusal>;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        let contract = core.state.ledger.contract(self.group).and_then(|bound| bound.current());
        let Some((def, group)) = contract.zip(core.state.groups.get(&self.group)) else {
            return Ok(Err(Refusal::GroupDeleted));
        };
        if let Err(refusal) =
            privacy::check(&def.contract, &Step::Reopen { reason: self.reason.clone(), by: self.by.clone() })
        {
            return Ok(Err(refusal));
        }
        // The mark goes first, so that no admission adds an operation behind the scan.
        core.ledger_room(DELTA_BYTES)?;
        core.remove_attribute::<LostInterval>(LostInterval::key(group.queue, &group.name));
        self.release_some(core)?;
        Ok(Ok(self.released))
    }
}
