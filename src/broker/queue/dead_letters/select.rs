//! Selects the oldest dead letters that match a filter, at a cost in proportion to the selection.
//!
//! A walk goes from the newest dead letter to the oldest. The selection therefore divides the time into windows, and
//! walks one after another, from the oldest, until it has enough. It then counts the later matches if that needs no reads.

use std::collections::VecDeque;

use comb_storage::types::WallTime;

use crate::protocol::step::{Interrupt, Wait};
use crate::query::dead_letters::{LetterFilter, Walk, is_countable, skip_letters, walk_letters};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::letters::LetterKey;

/// Maximum stored dead letters in a window. The windows double up to this size.
const WINDOW_ROWS_MAX: u64 = 8192;

/// The result of [`SelectLetters`].
#[derive(Debug, Default)]
pub struct Selection {
    /// Oldest first.
    pub keys: VecDeque<LetterKey>,
    /// When the oldest match that is not in `keys` failed.
    pub next: Option<WallTime>,
    /// The number of matches. If the filter has to read each dead letter and the limit is not 0, the search ends soon
    /// after it has found `next`, and there may be more.
    pub matched: u64,
}

/// Finds the oldest dead letters that match a filter.
pub struct SelectLetters {
    /// Its `from` is the start of the next window.
    filter: LetterFilter,
    limit: usize,
    window_rows: u64,
    window: Option<Window>,
    selection: Selection,
}

struct Window {
    walk: Walk,
    /// The oldest matches so far, oldest first.
    oldest: VecDeque<LetterKey>,
    /// The number of matches that are still wanted. With 0, the window only counts.
    wanted: usize,
}

impl SelectLetters {
    /// With a limit of 0, it only counts.
    pub fn new(filter: LetterFilter, limit: usize) -> SelectLetters {
        SelectLetters { filter, limit, window_rows: 128, window: None, selection: Selection::default() }
    }

    fn next_window(&mut self, cx: &Staging<'_>) -> Option<Window> {
        // Later failures are left, so that a message which fails again is not replayed twice.
        let (from, end) = (self.filter.from.unwrap_or(WallTime(0)), self.filter.end(cx.state));
        let wanted = if self.limit == 0 { 0 } else { self.limit + 1 - self.selection.keys.len() };
        if from >= end || (wanted == 0 && self.limit > 0 && !is_countable(cx, &self.filter)) {
            return None;
        }
        let is_indexed = self.filter.id.is_some() || self.filter.transaction.is_some();
        let to = cx.state.store.letters.time_after_rows(from, self.window_rows);
        let to = to.filter(|_| wanted > 0 && !is_indexed).map_or(end, |to| to.min(end));
        let walk = Walk::new(LetterFilter { to: Some(to), ..self.filter.clone() });
        (self.filter.from, self.filter.to) = (Some(to), Some(end));
        self.window_rows = (2 * self.window_rows).min(WINDOW_ROWS_MAX);
        Some(Window { walk, oldest: VecDeque::new(), wanted })
    }
}

impl Task for SelectLetters {
    type Output = Selection;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Selection, Interrupt> {
        if self.window.is_none() {
            self.window = self.next_window(cx);
        }
        let selection = &mut self.selection;
        let Some(Window { walk, oldest, wanted }) = &mut self.window else {
            selection.next = selection.keys.get(self.limit).map(|(failed, _)| *failed);
            selection.keys.truncate(self.limit);
            return Ok(std::mem::take(selection));
        };
        if *wanted == 0 {
            selection.matched += skip_letters(cx, walk, u64::MAX)?;
        }
        for key in walk_letters(cx, walk)? {
            selection.matched += 1;
            oldest.push_front(key);
        }
        oldest.truncate(*wanted);
        if walk.is_over() {
            selection.keys.append(oldest);
            self.window = None;
        }
        Err(Wait::Yield.into())
    }
}
