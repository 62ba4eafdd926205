//! Counts the newest dead letters by queue, consumer group and error text.

use std::sync::Arc;

use hashbrown::HashMap;
use xxhash_rust::xxh3::xxh3_128;

use super::{LetterFilter, UNITS_PER_STEP, Walk, origin, walk_letters};
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::staging::{Staging, task::Task};
use crate::broker::state::journal::Journal;
use crate::types::WallTime;

/// Enough for about 100,000 dead letters with short error texts.
const MAX_STEPS: usize = 100_000 / UNITS_PER_STEP + 2;
const MAX_GROUPS: usize = 10_000;

/// Identifies an error text, which can be empty or too long for a URL.
pub(in crate::broker) fn error_hash(text: &str) -> u128 {
    xxh3_128(text.as_bytes())
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ErrorKey {
    pub(crate) queue: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) hash: u128,
}

pub(crate) struct ErrorCount {
    pub(crate) text: Arc<str>,
    pub(crate) count: u64,
    pub(crate) last_failed: WallTime,
}

#[derive(Default)]
pub(crate) struct ErrorCounts {
    pub(crate) groups: HashMap<ErrorKey, ErrorCount>,
    /// Older dead letters were not counted.
    pub(crate) truncated: bool,
}

pub(crate) struct CountByError {
    walk: Walk,
    steps: usize,
    counts: ErrorCounts,
}

impl CountByError {
    pub(crate) fn new(filter: LetterFilter) -> CountByError {
        CountByError { walk: Walk::new(filter).reading_errors(), steps: 0, counts: ErrorCounts::default() }
    }
}

impl Walk {
    /// Makes long error texts shorten a step, as they do in a search.
    pub(in crate::broker) fn reading_errors(mut self) -> Walk {
        self.filter.error.get_or_insert_default();
        self
    }
}

impl Task for CountByError {
    type Output = ErrorCounts;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<ErrorCounts, Interrupt> {
        for letter in
            walk_letters(cx, &mut self.walk)?.iter().filter_map(|key| cx.state.dead_letters.get(key))
        {
            let Some((queue, _, group)) = origin(cx.state, letter) else { continue };
            let key = ErrorKey {
                queue: Arc::clone(&queue.name),
                group: Arc::clone(&group.name),
                hash: error_hash(&letter.error),
            };
            let newest =
                || ErrorCount { text: Arc::clone(&letter.error), count: 0, last_failed: letter.failed };
            self.counts.groups.entry(key).or_insert_with(newest).count += 1;
        }
        self.steps += 1;
        self.counts.truncated = !self.walk.is_over();
        if self.counts.truncated && self.steps < MAX_STEPS && self.counts.groups.len() < MAX_GROUPS {
            return Err(Block::Yield.into());
        }
        Ok(std::mem::take(&mut self.counts))
    }
}
