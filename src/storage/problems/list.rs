//! A bounded list that keeps the worst problems of each code, and counts the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Code, Problem, Severity};

pub(super) const ROWS_PER_CODE: usize = 100;

#[derive(Clone, Default)]
struct Alike {
    worst: Vec<Problem>,
    omitted: u64,
}

#[derive(Clone, Default)]
pub struct List(BTreeMap<(Severity, Code), Alike>);

impl List {
    /// Adds a problem, unless one with the same code and the same affected things is listed.
    pub fn add(&mut self, problem: Problem) {
        let Alike { worst, omitted } = self.0.entry((problem.severity, problem.code)).or_default();
        let size = |problem: &Problem| Reverse((problem.seconds, problem.count));
        let at = worst.partition_point(|it| (size(it), &it.affected) <= (size(&problem), &problem.affected));
        if at < ROWS_PER_CODE && worst.iter().any(|it| it.affected == problem.affected) {
            return;
        }
        worst.insert(at, problem);
        *omitted += u64::from(worst.len() > ROWS_PER_CODE);
        worst.truncate(ROWS_PER_CODE);
    }

    /// Counts a problem of a queue as omitted if `add` would omit it, and returns whether it did. That saves its texts.
    pub fn omits(&mut self, code: Code, queue: &str, count: u64) -> bool {
        let Some(Alike { worst, omitted }) = self.0.get_mut(&(code.severity(), code)) else { return false };
        let is_omitted = worst.get(ROWS_PER_CODE - 1).is_some_and(|last| {
            (Reverse((last.seconds, last.count)), last.affected.queue.as_deref())
                < (Reverse((None, Some(count))), Some(queue))
        });
        *omitted += u64::from(is_omitted);
        is_omitted
    }

    /// Most severe first.
    pub fn rows(&self) -> impl Iterator<Item = &Problem> {
        self.0.values().flat_map(|alike| &alike.worst)
    }

    pub fn omitted(&self, code: Code) -> u64 {
        self.0.get(&(code.severity(), code)).map_or(0, |alike| alike.omitted)
    }

    /// One row for each code, without names or numbers.
    pub fn generic(&self) -> Vec<Problem> {
        self.0.keys().map(|(_, code)| code.generic()).collect()
    }
}

impl Extend<Problem> for List {
    fn extend<T: IntoIterator<Item = Problem>>(&mut self, problems: T) {
        problems.into_iter().for_each(|problem| self.add(problem));
    }
}
