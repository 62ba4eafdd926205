//! Finds the cause of long steps of the storage thread.
//!
//! With the log filter `comb::steps=debug`, the thread reads its CPU clock after each task and each kind of background
//! work. A step that has used much CPU time is logged with its longest part. Waiting and preemption do not count, so
//! the result holds on a busy machine too. Reading that clock is a system call, which is why this is off by default.
//!
//! In a virtual machine, the CPU clock can include a pause by the host. `running_us` excludes most of such a pause: a step
//! that has met `n` timer interrupts has run for less than `n + 1` of their periods.

use comb_storage::io::{thread_cpu_us, thread_ticks};

/// A step that has used this much CPU time is logged.
const LOGGED_US: u64 = 2000;

#[derive(Debug, Default)]
pub(super) struct StepTimer {
    /// `None` while the log filter excludes the messages.
    step: Option<StepTimes>,
    /// The count of `thread_ticks` when the step began.
    ticks: u64,
}

/// Readings of the thread's CPU clock, in microseconds.
#[derive(Debug, PartialEq, Eq)]
struct StepTimes {
    began: u64,
    part_began: u64,
    /// The duration and the name of the longest part so far.
    longest: (u64, &'static str),
}

impl StepTimes {
    fn new(now: u64) -> StepTimes {
        StepTimes { began: now, part_began: now, longest: (0, "") }
    }

    fn end_part(&mut self, name: &'static str, now: u64) {
        self.longest = self.longest.max((now.saturating_sub(self.part_began), name));
        self.part_began = now;
    }
}

impl StepTimer {
    /// Attributes the time since the previous call to the part with this name.
    #[inline]
    pub(super) fn end_part(&mut self, name: impl FnOnce() -> &'static str) {
        if let Some(step) = &mut self.step {
            end_part_now(step, name());
        }
    }

    /// Logs the step if it was long, and begins the next one.
    #[inline]
    pub(super) fn end_step(&mut self) {
        if tracing::enabled!(target: "comb::steps", tracing::Level::DEBUG) {
            self.log_and_restart();
        } else {
            self.step = None;
        }
    }

    #[cold]
    fn log_and_restart(&mut self) {
        let ticks = thread_ticks();
        if let Some(step) = &mut self.step {
            end_part_now(step, "responses");
            let (cpu_us, (part_us, part)) = (step.part_began.saturating_sub(step.began), step.longest);
            if cpu_us >= LOGGED_US {
                let bound = ticks.map(|(count, tick_us)| (count.saturating_sub(self.ticks) + 1) * tick_us);
                let running_us = bound.map_or(cpu_us, |bound| bound.min(cpu_us));
                tracing::debug!(target: "comb::steps", cpu_us, running_us, part_us, part, "long storage step");
            }
        }
        self.ticks = ticks.map_or(0, |(count, _)| count);
        self.step = Some(StepTimes::new(thread_cpu_us()));
    }
}

#[cold]
fn end_part_now(step: &mut StepTimes, name: &'static str) {
    step.end_part(name, thread_cpu_us());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_thread_meets_timer_interrupts() {
        let (before, tick_us) = thread_ticks().expect("Linux has this clock");
        assert!((1000..=10_000).contains(&tick_us), "{tick_us}");
        let began = thread_cpu_us();
        while thread_ticks().is_some_and(|(count, _)| count < before + 2) {
            assert!(thread_cpu_us() - began < 5_000_000, "the count does not rise");
        }
    }

    #[test]
    fn a_step_remembers_its_longest_part() {
        let mut step = StepTimes::new(100);
        for (name, now) in [("push", 400), ("checkpoint", 5400), ("responses", 5500)] {
            step.end_part(name, now);
        }
        assert_eq!(step, StepTimes { began: 100, part_began: 5500, longest: (5000, "checkpoint") });
    }
}
