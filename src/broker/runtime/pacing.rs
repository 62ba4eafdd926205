//! Delays the start of pushes while background work is behind (`docs/adr/0095`).
//!
//! Each push postpones the next one by its cost times the square of the pressure (see `debts`), which limits the total
//! rate of all producers. Delayed pushes wait in two FIFO lines: as in the task queue, single pushes have their own.

use std::collections::VecDeque;

use comb_storage::types::LogTime;

/// The pause for each unit of `Task::push_cost` when a debt is at its limit, in microseconds.
const UNIT_US: u64 = 64;
/// Maximum delay of a push, in microseconds. It is below any request timeout, and limits how long the lines can grow.
const DELAY_US_MAX: u64 = 400_000;
/// The next pause may begin up to this far in the past. Otherwise pauses that are shorter than a step would each last a
/// whole step.
const CREDIT_US: u64 = 1000;

struct PushLine<T> {
    /// Each push with its cost and its time of arrival.
    held: VecDeque<(T, u64, LogTime)>,
    next: LogTime,
}

impl<T> PushLine<T> {
    fn due(&self) -> Option<LogTime> {
        self.held.front().map(|(_, _, arrived)| self.next.min(arrived.plus_us(DELAY_US_MAX)))
    }
}

pub(super) struct Pacer<T> {
    /// The line of single pushes, and the line of all other pushes.
    lines: [PushLine<T>; 2],
    pressure: u64,
}

impl<T> Pacer<T> {
    pub(super) fn new() -> Pacer<T> {
        Pacer { lines: [(); 2].map(|()| PushLine { held: VecDeque::new(), next: LogTime(0) }), pressure: 0 }
    }

    pub(super) fn set_pressure(&mut self, pressure: u64) {
        self.pressure = pressure;
        if pressure == 0 {
            self.lines.iter_mut().for_each(|line| line.next = LogTime(0));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.lines.iter().map(|line| line.held.len()).sum()
    }

    /// Whether new pushes have to pass through `hold`.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.pressure > 0 || self.len() > 0
    }

    pub(super) fn due(&self) -> Option<LogTime> {
        self.lines.iter().filter_map(PushLine::due).min()
    }

    pub(super) fn hold(&mut self, push: T, cost: u64, is_single: bool, now: LogTime) {
        let [singles, batches] = &mut self.lines;
        if is_single { singles } else { batches }.held.push_back((push, cost, now));
    }

    /// The next push that may start, and for how many microseconds it was held.
    pub(super) fn release(&mut self, now: LogTime) -> Option<(T, u64)> {
        let line = self.lines.iter_mut().find(|line| line.due().is_some_and(|due| due <= now))?;
        let (push, cost, arrived) = line.held.pop_front()?;
        let start = line.next.clamp(LogTime(now.0.saturating_sub(CREDIT_US)), now);
        line.next = start.plus_us((cost * UNIT_US * self.pressure.pow(2) / 10_000).min(DELAY_US_MAX));
        #[cfg(feature = "sim")]
        super::sim::PRESSURE
            .set(super::sim::PRESSURE.get().map(|(it, delayed)| (it, delayed + u64::from(arrived < now))));
        Some((push, now.0.saturating_sub(arrived.0)))
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.lines.iter_mut().flat_map(|line| line.held.drain(..)).map(|(push, ..)| push)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: LogTime = LogTime(0);

    fn three_batches(pressure: u64, cost: u64) -> Pacer<u8> {
        let mut pacer = Pacer::new();
        pacer.set_pressure(pressure);
        (1..=3).for_each(|push| pacer.hold(push, cost, false, START));
        pacer
    }

    fn delays(pacer: &mut Pacer<u8>) -> Vec<(u8, u64)> {
        std::iter::from_fn(|| pacer.release(pacer.due()?)).collect()
    }

    #[test]
    fn delays_keep_the_order_and_grow_with_the_pressure_up_to_a_maximum() {
        assert_eq!(delays(&mut three_batches(50, 100)), [(1, 0), (2, 1600), (3, 3200)]);
        assert_eq!(delays(&mut three_batches(100, 100)), [(1, 0), (2, 6400), (3, 12_800)]);
        assert_eq!(delays(&mut three_batches(200, 100_000)), [(1, 0), (2, DELAY_US_MAX), (3, DELAY_US_MAX)]);
    }

    #[test]
    fn a_single_push_passes_held_batches_and_a_paid_debt_releases_them() {
        let mut pacer = three_batches(100, 100);
        assert_eq!([pacer.release(START), pacer.release(START)], [Some((1, 0)), None]);
        pacer.hold(9, 1, true, START);
        assert_eq!(pacer.release(START), Some((9, 0)));
        pacer.set_pressure(0);
        assert!(pacer.is_active(), "a new batch must not overtake the held ones");
        assert_eq!(delays(&mut pacer), [(2, 0), (3, 0)]);
        assert!(!pacer.is_active());
    }
}
