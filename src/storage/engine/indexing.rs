//! Tracks the sealed segments that still need an index file, and the background work on their filters.
//!
//! The index rows of a segment stay in memory until its index file is durable. When the seal of a segment is durable,
//! the segment enters this backlog. The broker takes it (`take_sealed`) and passes its rows to `write_index`, which
//! sends them to the maintenance thread. When the file is durable, the broker takes the segment again (`take_indexed`)
//! and may evict the rows. If the write fails, the rows stay in memory, and each later success retries one failed
//! segment. Nothing here needs to survive a crash, because recovery lists the segments that have no index file.
//!
//! *Filters* tell which sealed segments may contain a transaction id. The maintenance thread loads and merges them in
//! short steps. A follow-up step is queued only if no other step is, so that other jobs do not wait long.
//!
//! Invariant, asserted in release builds: segments are sealed once each, in ascending order.

use std::sync::{Arc, mpsc};

use super::id_maps::{FilterJob, FilterStatus};
use super::job_stream::JobStream;
use super::maintenance::Job;
use crate::index::rows::SegmentRows;
use crate::index::tiers::Tiers;
use crate::types::FileNumber;

/// The work on index files and filters that is waiting, running, or finished but not yet seen by the broker.
pub(super) struct IndexBacklog<File> {
    last_sealed: Option<FileNumber>,
    /// Sealed segments whose index file has not been requested yet.
    sealed: Vec<FileNumber>,
    index_jobs: JobStream<File>,
    /// Segments whose index file has become durable since the broker last asked.
    indexed: Vec<FileNumber>,
    /// Segments whose index file could not be written.
    failed: Vec<FileNumber>,
    /// The newest filters, until the broker takes them.
    filters: Option<Arc<Tiers>>,
    filter_jobs: JobStream<File>,
    filter_status: FilterStatus,
}

impl<File> IndexBacklog<File> {
    /// Creates a backlog with the segments that recovery found without an index file.
    pub(super) fn new(
        jobs: &mpsc::Sender<Job<File>>,
        sealed: Vec<FileNumber>,
        filter_status: FilterStatus,
    ) -> Self {
        IndexBacklog {
            last_sealed: None,
            sealed,
            index_jobs: JobStream::new(jobs),
            indexed: Vec::new(),
            failed: Vec::new(),
            filters: None,
            filter_jobs: JobStream::new(jobs),
            filter_status,
        }
    }

    /// Adds a segment whose seal has become durable.
    pub(super) fn note_sealed(&mut self, segment: FileNumber) {
        assert!(
            self.last_sealed < Some(segment),
            "invariant violated: segment {segment} was sealed out of order"
        );
        self.last_sealed = Some(segment);
        self.sealed.push(segment);
    }

    pub(super) fn take_sealed(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.sealed)
    }

    /// Queues the writing of an index file. If the maintenance thread has stopped, the rows stay in memory.
    pub(super) fn write_index(&mut self, segment: FileNumber, rows: Arc<SegmentRows>) {
        self.index_jobs.send(Job::Index { segment, rows });
    }

    /// The number of index files that are queued or being written.
    pub(super) fn writing(&self) -> u64 {
        self.index_jobs.unfinished()
    }

    /// Records a durable index file, and retries one segment that failed earlier. `filters` include the new segment.
    pub(super) fn note_indexed(&mut self, segment: FileNumber, filters: Arc<Tiers>) {
        self.index_jobs.finish();
        self.indexed.push(segment);
        self.sealed.extend(self.failed.pop());
        self.offer_filters(Some(filters));
    }

    pub(super) fn note_failed(&mut self, segment: FileNumber) {
        self.index_jobs.finish();
        self.failed.push(segment);
    }

    pub(super) fn take_indexed(&mut self) -> Vec<FileNumber> {
        std::mem::take(&mut self.indexed)
    }

    pub(super) fn send_filter_job(&mut self, job: FilterJob) {
        self.filter_jobs.send(Job::Filters(job));
    }

    /// Records the end of a filter step, and queues the next one if there is `more` work and no step is queued.
    pub(super) fn note_filter_step(&mut self, filters: Option<Arc<Tiers>>, status: FilterStatus, more: bool) {
        if self.filter_jobs.finish() && more {
            self.send_filter_job(FilterJob::Step);
        }
        self.filter_status = status;
        self.offer_filters(filters);
    }

    /// Keeps new filters for the broker. Older ones that it never took are freed on the maintenance thread.
    fn offer_filters(&mut self, filters: Option<Arc<Tiers>>) {
        if let Some(unused) = filters.and_then(|filters| self.filters.replace(filters)) {
            self.send_filter_job(FilterJob::Free(unused));
        }
    }

    pub(super) fn take_filters(&mut self) -> Option<Arc<Tiers>> {
        self.filters.take()
    }

    pub(super) fn filter_status(&self) -> &FilterStatus {
        &self.filter_status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backlog(sealed: &[u64]) -> (IndexBacklog<()>, mpsc::Receiver<Job<()>>) {
        let (sender, jobs) = mpsc::channel();
        (
            IndexBacklog::new(&sender, sealed.iter().copied().map(FileNumber).collect(), Default::default()),
            jobs,
        )
    }

    #[test]
    fn a_failed_index_is_retried_after_the_next_success() {
        let (mut backlog, jobs) = backlog(&[1]);
        backlog.note_sealed(FileNumber(2));
        for segment in backlog.take_sealed() {
            backlog.write_index(segment, Arc::default());
        }
        assert_eq!((backlog.writing(), jobs.try_iter().count()), (2, 2));
        backlog.note_failed(FileNumber(1));
        assert!(backlog.take_sealed().is_empty());
        backlog.note_indexed(FileNumber(2), Arc::default());
        assert_eq!(backlog.writing(), 0);
        assert_eq!(backlog.take_indexed(), [FileNumber(2)]);
        assert_eq!(backlog.take_sealed(), [FileNumber(1)]);
    }

    #[test]
    fn a_follow_up_step_is_queued_only_if_no_other_step_is() {
        let (mut backlog, jobs) = backlog(&[]);
        backlog.send_filter_job(FilterJob::Step);
        backlog.send_filter_job(FilterJob::Step);
        backlog.note_filter_step(None, FilterStatus::default(), true);
        assert_eq!(jobs.try_iter().count(), 2);
        backlog.note_filter_step(None, FilterStatus::default(), true);
        assert_eq!(jobs.try_iter().count(), 1);
    }

    #[test]
    fn filters_that_were_never_taken_are_freed_by_the_maintenance_thread() {
        let (mut backlog, jobs) = backlog(&[]);
        let (old, new) = (Arc::new(Tiers::default()), Arc::new(Tiers::default()));
        backlog.note_filter_step(Some(Arc::clone(&old)), FilterStatus::default(), false);
        backlog.note_filter_step(Some(Arc::clone(&new)), FilterStatus::default(), false);
        assert!(
            matches!(jobs.try_recv(), Ok(Job::Filters(FilterJob::Free(freed))) if Arc::ptr_eq(&freed, &old))
        );
        assert!(backlog.take_filters().is_some_and(|taken| Arc::ptr_eq(&taken, &new)));
    }

    #[test]
    #[should_panic(expected = "sealed out of order")]
    fn a_second_seal_of_a_segment_is_detected() {
        let (mut backlog, _jobs) = backlog(&[]);
        backlog.note_sealed(FileNumber(2));
        backlog.note_sealed(FileNumber(2));
    }
}
