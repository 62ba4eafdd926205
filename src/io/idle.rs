//! A thread for computation that runs only when a core has nothing else to do.

use std::cell::OnceCell;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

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
                    jobs.into_iter().for_each(|job| job());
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
