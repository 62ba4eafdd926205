//! Tells the scrub which segments are in use.

use comb_storage::types::FileNumber;

use crate::staging::task::tasks;
use crate::state::State;

/// Finds the first segment in use with this number or a higher one.
pub struct FindSegment(pub FileNumber);

pub struct LiveSegment {
    pub number: FileNumber,
    /// These runs are durable when the caller gets the result.
    pub runs: u64,
    pub is_indexed: bool,
}

impl LiveSegment {
    pub fn first_from(state: &State, number: FileNumber) -> Option<LiveSegment> {
        let (number, segment) = state.index().segment_from(number)?;
        Some(LiveSegment { number, runs: state.index().runs_of(number), is_indexed: segment.is_indexed() })
    }
}

tasks! {
    impl Task for FindSegment => Option<LiveSegment> {
        |task, cx| Ok(LiveSegment::first_from(cx.state, task.0));
        const READ_ONLY: bool = true;
    }
}
