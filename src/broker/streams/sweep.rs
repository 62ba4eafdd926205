//! Frees the state of reset or deleted queries and of deleted partitions, in bounded steps.

use comb_storage::format::row::Space;
use comb_storage::format::stream::{STATE, StateId};
use comb_storage::types::LogTime;

use super::queries::Stream;
use super::source;
use crate::protocol::step::NoRoom;
use crate::reclaim::rounds::Rounds;
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};
use crate::state::rows::record_bytes;

/// Rows removed and partitions skipped in one step.
const UNITS_PER_STEP: usize = 256;
/// The time between passes. They find the state of deleted queues.
const INTERVAL_SECONDS: u64 = 60;

pub struct StreamSweep {
    next_pass: LogTime,
    /// The key after which the current pass continues.
    position: Option<Vec<u8>>,
}

impl StreamSweep {
    /// Starts a pass, after the current one if there is one.
    pub(super) fn start_soon(&mut self) {
        self.next_pass = LogTime(0);
    }
}

impl Feature for StreamSweep {
    type Uses<'a> = &'a mut Rounds;

    fn open(cx: View<'_>) -> StreamSweep {
        StreamSweep { next_pass: cx.now, position: None }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        let due = if self.position.is_some() { cx.now } else { self.next_pass.max(cx.now) };
        (!cx.state.rows(Space::Streams).is_empty()).then_some(due)
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, rounds: Self::Uses<'_>) -> Result<(), NoRoom> {
        if self.position.is_none() && (rounds.begin_stream_sweep() || self.next_pass <= cx.now) {
            self.position = Some(STATE.to_vec());
            self.next_pass = cx.now.plus_seconds(INTERVAL_SECONDS);
        }
        let Some(position) = &mut self.position else { return Ok(()) };
        for _ in 0..UNITS_PER_STEP {
            let Some(row) = cx.state.rows(Space::Streams).scan(STATE, Some(position)).next().cloned() else {
                self.position = None;
                rounds.end_stream_sweep();
                break;
            };
            let live = StateId::split(row.key()).filter(|(id, partition, _)| {
                Stream::with_id(cx, id.query).is_some_and(|stream| stream.query().state == *id)
                    && (cx.state.is_cold(*partition) || source(cx, *partition).is_some())
            });
            if let Some((id, partition, _)) = live {
                *position = id.end_of(partition);
            } else {
                cx.room(record_bytes(row.key().len(), 0))?;
                cx.remove_row(Space::Streams, row.key());
            }
        }
        Ok(())
    }
}
