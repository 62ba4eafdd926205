//! A thread for computation that runs only when a core has nothing else to do.

use std::cell::OnceCell;
use std::io;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::thread_cpu_us;

type IdleJob = Box<dyn FnOnce() + Send>;

/// While other threads need the CPU, this thread uses between 1/`DIVISOR_MAX` and 1/`DIVISOR_MIN` of a core.
const DIVISOR_MIN: u32 = 5;
const DIVISOR_MAX: u32 = 80;

/// A thread with idle priority, which starts with its first job. It can starve, so it is never joined, and a job must
/// not hold a lock or a file.
pub(crate) struct IdleThread {
    name: &'static str,
    jobs: OnceCell<mpsc::Sender<IdleJob>>,
}

impl IdleThread {
    pub(crate) fn new(name: &'static str) -> IdleThread {
        IdleThread { name, jobs: OnceCell::new() }
    }

    /// Waits for the result of a job for as long as `keep_waiting` succeeds.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
        keep_waiting: impl Fn() -> io::Result<()>,
    ) -> io::Result<T> {
        let jobs = match self.jobs.get() {
            Some(jobs) => jobs,
            None => {
                let (sender, jobs) = mpsc::channel::<IdleJob>();
                super::spawn(self.name, move || {
                    super::schedule::run_when_idle();
                    let mut divisor = DIVISOR_MIN;
                    while let Some(job) = super::receive_job(&jobs) {
                        let (cpu, began) = (thread_cpu_us(), Instant::now());
                        job();
                        let used = Duration::from_micros(thread_cpu_us().saturating_sub(cpu));
                        std::thread::sleep(rest(&mut divisor, used, began.elapsed()));
                    }
                })?;
                self.jobs.get_or_init(|| sender)
            }
        };
        let (done, result) = mpsc::channel();
        // If the thread has ended, the job and its sender `done` are dropped, which ends the wait below.
        drop(jobs.send(Box::new(move || drop(done.send(job())))));
        loop {
            match result.recv_timeout(Duration::from_millis(50)) {
                Err(mpsc::RecvTimeoutError::Timeout) => keep_waiting()?,
                result => {
                    return result
                        .map_err(|_| io::Error::other(format!("the thread {} has ended", self.name)));
                }
            }
        }
    }
}

/// Computes the pause after a job. A job that got less than half of a core has run in the short gaps of busy threads,
/// which slows them down even at idle priority. Each such job halves the thread's share of a core, and each other job
/// doubles it, so that only a lasting load causes long pauses.
fn rest(divisor: &mut u32, cpu: Duration, elapsed: Duration) -> Duration {
    if elapsed <= 2 * cpu {
        *divisor = (*divisor / 2).max(DIVISOR_MIN);
        return Duration::ZERO;
    }
    *divisor = (*divisor * 2).min(DIVISOR_MAX);
    (*divisor * cpu).saturating_sub(elapsed).min(Duration::from_secs(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_rests_longer_the_more_it_competes_unless_it_is_starved() {
        let mut divisor = DIVISOR_MIN;
        let mut rest = |elapsed| {
            rest(&mut divisor, Duration::from_millis(10), Duration::from_millis(elapsed)).as_millis()
        };
        assert_eq!([11, 25, 11, 25].map(&mut rest), [0, 75, 0, 75]);
        assert_eq!([25, 25, 25, 25, 900].map(&mut rest), [175, 375, 775, 775, 0]);
        assert_eq!([11, 11, 11, 11, 25].map(&mut rest), [0, 0, 0, 0, 75]);
    }
}
