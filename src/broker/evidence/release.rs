//! Releases a group's lost interval: an operator accepts that its held work may continue.

use std::sync::Arc;

use comb_storage::format::attribute::{LostInterval, Owner, Undelivered};
use comb_storage::format::ledger::{Event, EventKind, Place, Settlement};
use comb_storage::types::GroupId;

use super::keeper::{EvidenceKeeper, MESSAGES_PER_TURN};
use super::lost_interval::count::UndeliveredCount;
use super::lost_interval::period;
use super::lost_interval::report::{HeldGroup, ShowLoss};
use super::lost_interval::waiting::{has_handoffs_in_doubt, lost_since};
use super::stage::{ledger_room, stage_operation};
use super::view::record_bytes;
use super::{privacy, relay};
use crate::operation::held;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::protocol::evidence::ContractQuery;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::journal::DELTA_BYTES;

/// Releases a group's lost interval. Repeating it finishes a release that a crash interrupted.
pub struct Release {
    group: GroupId,
    by: String,
    reason: String,
    /// Counts the held work again, which must have one of these revisions. `None` once it has, or if none was named.
    preview: Option<(ShowLoss, String)>,
    next_row: u32,
    released: Released,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Released {
    pub operations: u64,
    /// Those that only the later commits of a restore's source knew. Nothing delivers them until their push is repeated.
    pub without_message: u64,
}

impl Release {
    pub fn new(group: GroupId, by: String, reason: String) -> Release {
        Release { group, by, reason, preview: None, next_row: 0, released: Released::default() }
    }

    /// Makes the release depend on a comma-separated list of revisions. `names` are those of the group.
    pub fn only_if(self, names: ContractQuery, revisions: Option<&str>) -> Release {
        Release { preview: revisions.map(|list| (ShowLoss::new(names, true), list.to_owned())), ..self }
    }

    fn release_some(&mut self, cx: &mut Staging<'_>) -> Result<(), Wait> {
        let mut messages = 0;
        while messages < MESSAGES_PER_TURN {
            let Some((next_row, known)) = cx.state.ledger().operations.from(self.next_row).next() else {
                return Ok(());
            };
            messages += 1 + known.deliveries.len();
            if known.group == self.group && held::is_held(known) {
                let event = Event::new(EventKind::Released, cx.moment()).decided(&self.by, &self.reason);
                let event = Event { subject: cx.subject().unwrap_or_default().into(), ..event };
                let mut released = held::release(known, event);
                relay::settle(&mut released, cx.moment());
                ledger_room(cx, record_bytes(&released) + DELTA_BYTES)?;
                period::extend(cx);
                let has_message = released.deliveries.iter().any(|delivery| delivery.place != Place::Passed);
                self.released.operations += 1;
                self.released.without_message +=
                    u64::from(released.settlement == Settlement::Open && !has_message);
                stage_operation(cx, Arc::new(released));
            }
            self.next_row = next_row;
        }
        Err(Wait::Yield)
    }
}

impl Task for Release {
    type Output = Result<Released, Rejection>;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        keeper.finish_holding(cx)?;
        // The count ends in the step that removes the mark, so no work can be held in between.
        if let Some((count, revisions)) = &mut self.preview {
            let current =
                count.step(cx, keeper)?.groups.first().map_or_else(|| "none".to_owned(), HeldGroup::revision);
            if !revisions.split(',').any(|revision| revision == current) {
                return Ok(Err(Rejection::StalePreview));
            }
            self.preview = None;
        }
        let contract = cx.state.ledger().current(self.group);
        let Some((def, group)) = contract.zip(cx.state.groups().get(&self.group)) else {
            return Ok(Err(Rejection::GroupDeleted));
        };
        if let Err(refusal) =
            privacy::check(&def.contract, &Step::Reopen { reason: self.reason.clone(), by: self.by.clone() })
        {
            return Ok(Err(refusal));
        }
        // The mark goes first, so that no admission adds an operation behind the scan.
        ledger_room(cx, 3 * DELTA_BYTES)?;
        let mark = LostInterval::key(group.queue, &group.name);
        // Acknowledged handoffs are not counted, and an older release did not count the undelivered messages.
        let is_uncounted = has_handoffs_in_doubt(cx.state, self.group)
            || (period::latest(cx.state).is_none() && lost_since(cx.state, self.group).is_some());
        if is_uncounted || UndeliveredCount::of(cx.state, self.group).at_most(cx.state) > 0 {
            period::extend(cx);
        }
        cx.remove_attribute::<LostInterval>(mark);
        if period::latest(cx.state).is_some() {
            let released = Undelivered { messages: 0, counted_at: cx.state.last_stamp() };
            cx.set_attribute(Owner::Group(self.group), released);
        }
        self.release_some(cx)?;
        Ok(Ok(self.released))
    }
}
