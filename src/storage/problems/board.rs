//! Problems that any thread can post. The board reads no clock, so deterministic code can use it.

use std::collections::BTreeMap;

use super::list::ROWS_PER_CODE;
use super::{Affected, Code, Problem};
use crate::sync::Mutex;

/// How long an event stays listed.
const EVENT_SECONDS: u64 = 300;

/// How long a loss or other harm stays listed.
const LOSS_SECONDS: u64 = 3600;

/// Each problem with its remaining seconds.
type Posts = BTreeMap<Code, BTreeMap<Affected, (Problem, u64)>>;

#[derive(Debug, Default)]
pub struct Board(Mutex<Posts>);

impl Board {
    /// Returns whether the problem is listed now and was not before.
    fn post(&self, problem: Problem, seconds: u64) -> bool {
        let mut posts = self.0.lock();
        let alike = posts.entry(problem.code).or_default();
        (alike.len() < ROWS_PER_CODE || alike.contains_key(&problem.affected))
            && alike.insert(problem.affected.clone(), (problem, seconds)).is_none()
    }

    /// Lists an event for five minutes after its last occurrence.
    pub fn note(&self, problem: Problem) {
        self.post(problem, EVENT_SECONDS);
    }

    /// Like `note_first`, but for an hour.
    pub fn note_harm(&self, problem: Problem) -> bool {
        self.post(problem, LOSS_SECONDS)
    }

    /// Lists a loss for an hour after its last occurrence. `cause` describes the total since it was first listed.
    pub fn note_loss(&self, problem: Problem, count: u64, cause: impl FnOnce(u64) -> String) {
        let earlier =
            self.0.lock().get(&problem.code).and_then(|alike| alike.get(&problem.affected)?.0.count);
        let total = earlier.unwrap_or(0) + count;
        self.post(Problem { cause: cause(total), ..problem.count(total) }, LOSS_SECONDS);
    }

    /// Lists a problem until it is cleared.
    pub fn raise(&self, problem: Problem) {
        self.post(problem, u64::MAX);
    }

    pub fn clear(&self, code: Code) {
        self.0.lock().remove(&code);
    }

    pub fn clear_if(&self, code: Code, is_resolved: impl Fn(&Problem) -> bool) {
        if let Some(alike) = self.0.lock().get_mut(&code) {
            alike.retain(|_, (problem, _)| !is_resolved(problem));
        }
    }

    /// Lets time pass.
    pub fn age(&self, seconds: u64) {
        for alike in self.0.lock().values_mut() {
            alike.retain(|_, (_, remaining)| {
                *remaining = remaining.saturating_sub(seconds);
                *remaining > 0
            });
        }
    }

    pub fn current(&self) -> Vec<Problem> {
        self.0.lock().values().flat_map(BTreeMap::values).map(|(problem, _)| problem.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_bounded_and_expire_while_states_stay() {
        let board = Board::default();
        (0..1000).for_each(|n| board.note(Code::TableFull.generic().subject(&n.to_string())));
        board.raise(Code::DiskLow.generic());
        board.age(EVENT_SECONDS - 1);
        assert_eq!(board.current().len(), ROWS_PER_CODE + 1);
        board.age(1);
        assert_eq!(board.current(), [Code::DiskLow.generic()]);
    }
}
