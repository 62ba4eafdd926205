//! A thread for computation that runs only when a core has nothing else to do.

use std::cell::OnceCell;
use std::io;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

type Job = Box<dyn FnOnce() + Send>;

/// The thread starts with the first job. Nothing joins it, because it can starve; a job must hold no lock or file.
pub(crate) struct IdleThread {
    name: &'static str,
    jobs: OnceCell<mpsc::Sender<Job>>,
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
                let (sender, jobs) = mpsc::channel::<Job>();
                super::spawn(self.name, move || {
                    super::schedule::run_when_idle();
                    for job in jobs {
                        let (cpu, began) = (cpu_time(), Instant::now());
                        job();
                        std::thread::sleep(rest(cpu_time().saturating_sub(cpu), began.elapsed()));
                    }
                })?;
                self.jobs.get_or_init(|| sender)
            }
        };
        let (done, result) = mpsc::channel();
        // If the thread has ended, `done` is dropped.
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

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// The pause after a job. One that got less than half of a core has run in the short gaps of busy threads, which slows
/// them down even at idle priority. The thread then takes a tenth of a core.
fn rest(cpu: Duration, elapsed: Duration) -> Duration {
    if elapsed <= 2 * cpu {
        return Duration::ZERO;
    }
    (10 * cpu).saturating_sub(elapsed).min(Duration::from_secs(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_rests_only_if_it_competes_and_is_not_starved() {
        let rest =
            |cpu, elapsed| rest(Duration::from_millis(cpu), Duration::from_millis(elapsed)).as_millis();
        assert_eq!([rest(10, 11), rest(10, 25), rest(10, 500), rest(1000, 3000)], [0, 75, 0, 1000]);
    }
}
