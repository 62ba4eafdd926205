//! Finds the cause of long steps of the storage thread.
//!
//! With the log filter `comb::steps=debug`, the thread reads its CPU clock after each task and each kind of background
//! work. A step that has used much CPU time is logged with its longest part. Waiting and preemption do not count, so
//! the result holds on a busy machine too. Reading that clock is a system call, which is why this is off by default.

use crate::io::thread_cpu_us;

/// A step that has used this much CPU time is logged.
const LOGGED_US: u64 = 2000;

#[derive(Debug, Default)]
pub(super) struct StepTimer {
    /// `None` while the log filter excludes the messages.
    step: Option<StepTimes>,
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
        if let Some(step) = &mut self.step {
            end_part_now(step, "responses");
            let (cpu_us, (part_us, part)) = (step.part_began.saturating_sub(step.began), step.longest);
            if cpu_us >= LOGGED_US {
                tracing::debug!(target: "comb::steps", cpu_us, part_us, part, "long storage step");
            }
        }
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
    fn a_step_remembers_its_longest_part() {
        let mut step = StepTimes::new(100);
        for (name, now) in [("push", 400), ("checkpoint", 5400), ("responses", 5500)] {
            step.end_part(name, now);
        }
        assert_eq!(step, StepTimes { began: 100, part_began: 5500, longest: (5000, "checkpoint") });
    }
}
