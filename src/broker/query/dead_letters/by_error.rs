//! Counts the newest dead letters by queue, consumer group and error text.

use std::sync::Arc;

use comb_storage::format::reason;
use comb_storage::types::WallTime;
use hashbrown::HashMap;

use super::{LetterFilter, Walk, origin, walk_letters};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;

/// Enough for 100,000 dead letters, or fewer if long error texts are searched.
const MAX_UNITS: usize = 100_000;
const MAX_GROUPS: usize = 10_000;

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ErrorKey {
    pub queue: Arc<str>,
    pub group: Arc<str>,
    pub hash: u128,
}

pub struct ErrorCount {
    /// At least the first `reason::PREFIX_CHARACTERS` of the text.
    pub text: Arc<str>,
    pub count: u64,
    pub last_failed: WallTime,
}

#[derive(Default)]
pub struct ErrorCounts {
    pub groups: HashMap<ErrorKey, ErrorCount>,
    /// Older dead letters were not counted.
    pub truncated: bool,
}

pub struct CountByError {
    walk: Walk,
    counts: ErrorCounts,
}

impl CountByError {
    pub fn new(filter: LetterFilter) -> CountByError {
        CountByError { walk: Walk::new(filter).reading_errors(), counts: ErrorCounts::default() }
    }
}

impl Task for CountByError {
    type Output = ErrorCounts;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<ErrorCounts, Interrupt> {
        // The limit also ends a search that reads one batch of reasons after another without a match.
        let keys = if self.walk.units < MAX_UNITS { walk_letters(cx, &mut self.walk)? } else { Vec::new() };
        for letter in keys.iter().filter_map(|key| cx.state.letter(key)) {
            let Some((queue, _, group)) = origin(cx.state, letter) else { continue };
            let (hash, error) = self.walk.error_of(cx, letter);
            let key = ErrorKey { queue: Arc::clone(&queue.name), group: Arc::clone(&group.name), hash };
            let newest = || ErrorCount {
                text: reason::prefix(&error).map_or_else(|| Arc::clone(&error), Arc::from),
                count: 0,
                last_failed: letter.failed,
            };
            self.counts.groups.entry(key).or_insert_with(newest).count += 1;
        }
        self.counts.truncated = !self.walk.is_over();
        if self.counts.truncated && self.walk.units < MAX_UNITS && self.counts.groups.len() < MAX_GROUPS {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.counts))
    }
}
