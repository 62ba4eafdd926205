//! Spreads bulk work over several steps of the storage thread when it takes long (`docs/adr/0069`).
//!
//! With partitions on disk, each kind of bulk work can take milliseconds, and a single push needs about five steps. A
//! *round* does each kind once, normally within one step. If a step takes too long, the round is interrupted, and the
//! following steps continue it. No kind is skipped, and commits, responses and single pushes advance in every step.

/// Maximum number of new tasks that are started in one pass, before the thread checks for I/O completions again.
pub(super) const TASKS_PER_STEP: usize = 4096;

/// Maximum time that a step spends on new tasks, and again on resumed ones. Each task is short, but many can arrive
/// together.
pub(super) const TASKS_US: u64 = 1000;

/// Maximum number of tasks that are resumed in one step, so that a push that wakes thousands of fetches does not delay
/// other requests.
pub(super) const RESUMED_PER_STEP: usize = 512;

/// A step that has taken this long starts no further kind of bulk work.
const STEP_US: u64 = 1000;

/// The kinds of bulk work, in the order of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BulkWork {
    Loads,
    NewTasks,
    Yielded,
    Resumed,
    Tables,
}

#[derive(Debug)]
pub(super) struct Turns {
    /// The kind of work with which an interrupted round continues.
    next: Option<BulkWork>,
    step_us: u64,
}

impl Turns {
    pub(super) fn new() -> Turns {
        // Simulated time does not pass within a step, so a limit of 0 is the only way to simulate interrupted rounds.
        #[cfg(feature = "sim")]
        if super::sim::RESIDENT.get() == Some(3) {
            return Turns { next: None, step_us: 0 };
        }
        Turns { next: None, step_us: STEP_US }
    }

    /// Whether a round is unfinished, so that the next step must follow without waiting for an event.
    pub(super) fn is_interrupted(&self) -> bool {
        self.next.is_some()
    }

    /// Whether the current step may do this kind of work. Every step must ask for every kind, in order. If `elapsed_us`
    /// is `None`, no new interruption begins.
    #[inline]
    pub(super) fn allows(&mut self, work: BulkWork, elapsed_us: Option<u64>) -> bool {
        if self.is_interrupted() {
            return self.next.take_if(|next| *next == work).is_some();
        }
        self.next = elapsed_us.is_some_and(|elapsed| elapsed >= self.step_us).then_some(work);
        self.next.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::BulkWork::{Loads, NewTasks, Resumed, Tables, Yielded};
    use super::*;

    const ROUND: [BulkWork; 5] = [Loads, NewTasks, Yielded, Resumed, Tables];

    /// The work of one step that is `elapsed` old when it reaches the first kind.
    fn step(turns: &mut Turns, mut elapsed: u64, cost: u64) -> Vec<BulkWork> {
        let runs = |work: &BulkWork| turns.allows(*work, Some(elapsed)).then(|| elapsed += cost).is_some();
        ROUND.into_iter().filter(runs).collect()
    }

    #[test]
    fn a_long_round_continues_where_it_stopped() {
        let mut turns = Turns::new();
        assert_eq!(step(&mut turns, 0, 100), ROUND);
        for part in ROUND.chunks(2) {
            assert_eq!(step(&mut turns, 0, 600), part);
            assert_eq!(turns.is_interrupted(), part != [Tables]);
        }
    }

    #[test]
    fn no_work_starves_when_every_step_is_late() {
        let mut turns = Turns::new();
        let done: Vec<_> = (0..12).flat_map(|_| step(&mut turns, 5000, 1)).collect();
        assert_eq!(done, ROUND.repeat(2));
    }
}
