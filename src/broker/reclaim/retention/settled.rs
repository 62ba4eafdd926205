//! Cursors that remember a settled batch: most of them can become a number again.
//!
//! A completing acknowledgement leaves the lease in the cursor, so that its repeat is answered with success. The repeat
//! is found by its transaction ids; once nobody knows those, nothing asks for the lease any more, and a cursor takes a
//! fifth of the memory without it.
//!
//! Invariants:
//! - No answer changes by it.
//! - It is a record, like every change of a cursor: a checkpoint that is being taken in slices may be past the place
//!   where the cursor is then.
//! - One step looks at a bounded number of cursors; where none remembers anything, nothing is done.

use comb_storage::format::delta::{Cause, CursorDelta, CursorState, Delta};
use comb_storage::types::{LogTime, Offset};

use super::Retention;
use crate::protocol::step::NoRoom;
use crate::staging::{Staging, View};
use crate::state::journal::{DELTA_BYTES, Fit};

/// Time between two walks, in seconds: short against the least time for which ids are known.
const EVERY_SECONDS: u64 = 300;

/// Where the walk is.
#[derive(Debug, Default)]
pub(in crate::reclaim) struct Settled {
    /// Positions below this are to be looked at.
    below: Option<usize>,
    due: LogTime,
}

impl Settled {
    /// The first walk comes as late as any other.
    pub(crate) fn new(now: LogTime) -> Settled {
        Settled { below: None, due: now.plus_seconds(EVERY_SECONDS) }
    }
}

impl Retention {
    /// When `forget_settled` has something to do, if nothing happens before.
    pub(super) fn forget_due(&self, cx: View<'_>) -> Option<LogTime> {
        match self.settled.below {
            Some(_) => Some(cx.now),
            None => (cx.state.cursors().full_len() > 0).then_some(self.settled.due),
        }
    }

    /// Walks on over the cursors that know more than a number.
    pub(super) fn forget_settled(&mut self, cx: &mut Staging<'_>, units: &mut usize) -> Result<(), NoRoom> {
        let mut at = match self.settled.below {
            Some(below) => below,
            None if self.settled.due > cx.now => return Ok(()),
            None => usize::MAX,
        };
        // Downwards, as `state::Table` says: what is moved into a place was looked at.
        at = at.min(cx.state.cursors().full_len());
        while at > 0 && *units > 0 {
            self.settled.below = Some(at);
            if let Some(delta) = forgotten(cx, at - 1, units) {
                if cx.journal.fits(0, DELTA_BYTES) == Fit::Later {
                    return Err(NoRoom);
                }
                cx.stage(&Delta::Cursor(delta));
            }
            at -= 1;
        }
        self.settled.below = (at > 0).then_some(at);
        if at == 0 {
            self.settled.due = cx.now.plus_seconds(EVERY_SECONDS);
        }
        Ok(())
    }
}

/// The cursor at this position without what nobody asks for, if there is nothing else to it.
fn forgotten(cx: &Staging<'_>, position: usize, units: &mut usize) -> Option<CursorDelta> {
    *units -= 1;
    let ((partition, group), cursor) = cx.state.cursors().full_at(position)?;
    let state = CursorState { next: cursor.next, ..CursorState::default() };
    let rest = CursorState { settled: None, attempt_first: Offset(0), ..cursor };
    if rest != state || cursor == state {
        return None;
    }
    cx.state.groups().get(&group)?; // a deleted group's cursors go by themselves
    let known = cx.state.loaded(partition).filter(|known| !known.is_stored)?;
    if let Some(last) = cursor.next.0.checked_sub(1).map(Offset) {
        *units = units.saturating_sub(cx.state.queues().get(&known.queue)?.groups.len());
        if cx.state.knows_id(known, last, known.last_logged, cx.now) {
            return None;
        }
    }
    Some(CursorDelta { partition, group, cause: Cause::Forget, state })
}
