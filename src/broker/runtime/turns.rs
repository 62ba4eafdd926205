//! Spreads the bulk work of one step over several steps when it takes long (`docs/adr/0069`).
//!
//! A single push waits for about five steps. With partitions on disk, each kind of bulk work can take milliseconds. The
//! kinds keep their order and their shares; commits, responses and single pushes advance between them.

/// Tasks taken between two looks at the disk.
pub(super) const TASKS_PER_STEP: usize = 4096;

/// Maximum time for one kind of tasks in a step: each is bounded, but many expensive ones can arrive together.
pub(super) const TASKS_US: u64 = 1000;

/// Fetches that waited and go on in one step, so that an append that thousands wait for holds nobody up.
pub(super) const RESUMED_PER_STEP: usize = 512;

/// A step that has taken this long begins no further kind of work.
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
    /// Where an interrupted round continues.
    next: Option<BulkWork>,
    step_us: u64,
}

impl Turns {
    pub(super) fn new() -> Turns {
        // Simulated time does not pass within a step.
        #[cfg(feature = "sim")]
        if super::sim::RESIDENT.get() == Some(3) {
            return Turns { next: None, step_us: 0 };
        }
        Turns { next: None, step_us: STEP_US }
    }

    /// Whether the next step must follow at once.
    pub(super) fn is_interrupted(&self) -> bool {
        self.next.is_some()
    }

    /// Whether this step does the work. Every step asks for every kind, in order. Without a time, no round is interrupted.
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
