//! Sends one kind of job to the maintenance thread, and counts the jobs whose outcomes have not arrived.

use std::sync::mpsc;

use super::maintenance::Job;

/// The jobs of one kind. Their outcomes arrive in the order in which the jobs were sent.
pub(super) struct JobStream<File> {
    jobs: mpsc::Sender<Job<File>>,
    unfinished: u64,
}

impl<File> JobStream<File> {
    pub(super) fn new(jobs: &mpsc::Sender<Job<File>>) -> JobStream<File> {
        JobStream { jobs: jobs.clone(), unfinished: 0 }
    }

    /// Queues a job. If the maintenance thread has stopped, the job is discarded.
    pub(super) fn send(&mut self, job: Job<File>) {
        self.unfinished += u64::from(self.jobs.send(job).is_ok());
    }

    /// Counts an outcome, and returns whether it belongs to the last job that was sent.
    pub(super) fn finish(&mut self) -> bool {
        self.unfinished = self.unfinished.saturating_sub(1);
        self.unfinished == 0
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.unfinished
    }
}
