//! Frees expired entries in bounded steps. Reads hide them from the moment that they expire.

use comb_storage::format::row::Space;
use comb_storage::types::LogTime;

use crate::protocol::step::NoRoom;
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};
use crate::state::rows::record_bytes;

/// Maximum entries removed in one step.
const BATCH: usize = 512;

/// The pause after a sweep, so that a trickle of expiries does not cause one fsync each.
const PAUSE_US: u64 = 100_000;

pub(crate) struct KeyExpiry {
    paused_until: LogTime,
}

impl KeyExpiry {
    /// Ends the pause, so that this step removes what has expired.
    pub(crate) fn resume(&mut self) {
        self.paused_until = LogTime(0);
    }
}

impl Feature for KeyExpiry {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> KeyExpiry {
        KeyExpiry { paused_until: cx.now }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        Some(cx.next_row_deadline(Space::KeyValue)?.max(self.paused_until))
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if cx.now < self.paused_until {
            return Ok(());
        }
        for _ in 0..BATCH {
            let first = cx.state.rows(Space::KeyValue).by_deadline().next();
            let Some(row) = first.filter(|row| row.is_due(cx.view().steady_now())).cloned() else {
                self.paused_until = LogTime(cx.now.0 + PAUSE_US);
                break;
            };
            cx.room(record_bytes(row.key().len(), 0))?;
            cx.remove_row(Space::KeyValue, row.key());
            cx.meters.all.tables.expired_keys.add(1);
        }
        Ok(())
    }
}
