//! The lookup thread: resolves batches of lookups against index files.

use std::collections::VecDeque;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use hashbrown::HashMap;

use super::files::{IndexFile, IndexFiles};
use super::{Answer, Ask, LookedUp, OPEN_MAX};
use crate::engine::start::Shared;
use crate::engine::{IndexReads, ReadError};
use crate::format::index::{RunRow, id_key};
use crate::index::runs::{Place, Run};
use crate::index::{Found, IdHit, Lookup, RUNS_PER_LOOKUP};
use crate::io::{Fs, Unavailable, Waker, receive_job};
use crate::log::files::Layout;
use crate::log::sealed::{IndexError, RunSearch};
use crate::meters::Meters;
use crate::types::{FileNumber, LogId, Offset, PartitionId};

/// The idle time after which mapped pages are released.
const IDLE: Duration = Duration::from_secs(2);

/// A batch of at most this many transaction id searches is run ahead of other work, because a push is waiting for it.
const URGENT_MAX: usize = 8;

/// Why a lookup has no result.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("{0}")]
    Index(#[from] IndexError),
    #[error("segment {segment} has no message {offset} of partition {partition}")]
    Missing { segment: FileNumber, partition: PartitionId, offset: Offset },
}

/// The state of the lookup thread: its open index files and the rebuilds of the current batch.
pub struct LookupWorker<F: Fs> {
    files: IndexFiles<F>,
    /// The outcome of each rebuild of the current batch. A file is rebuilt at most once per batch.
    rebuilds: HashMap<FileNumber, Result<(), String>>,
    meters: Arc<Meters>,
}

impl<F: Fs> LookupWorker<F> {
    /// Creates a worker for the index files of a data directory.
    #[must_use]
    pub fn new(fs: F, layout: Layout, log: LogId) -> LookupWorker<F> {
        let files = IndexFiles::new(fs, layout, log, OPEN_MAX);
        LookupWorker { files, rebuilds: HashMap::new(), meters: Arc::default() }
    }

    /// Sets the maximum number of open index files.
    pub fn set_open_max(&mut self, files: usize) {
        self.files.open_max = files;
    }

    /// Makes the worker count in the daemon's metrics, and read offloaded index files through its tier.
    pub(in crate::engine) fn connect(&mut self, shared: &Shared, reads: IndexReads) {
        (self.meters, self.files.tier) = (Arc::clone(&shared.meters), Arc::clone(&shared.tier));
        if reads == IndexReads::Mapped {
            self.files.enable_mapping();
        }
    }

    /// Serves requests until either channel is closed. It calls `waker` after each response.
    pub fn run(mut self, asks: &mpsc::Receiver<Ask>, answers: &mpsc::Sender<LookedUp>, waker: &Waker) {
        let send = |looked_up| answers.send(looked_up).map(|()| waker.wake());
        let mut later = VecDeque::new();
        while let Some(ask) = later.pop_front().or_else(|| self.receive(asks)) {
            let between =
                &mut |worker: &mut Self| worker.take_urgent(asks, &mut later, &|answer| drop(send(answer)));
            if self.work_with(ask, between).is_some_and(|looked_up| send(looked_up).is_err()) {
                return;
            }
        }
    }

    /// Serves the urgent requests that have arrived, and queues the others in `later`.
    fn take_urgent(
        &mut self,
        asks: &mpsc::Receiver<Ask>,
        later: &mut VecDeque<Ask>,
        send: &dyn Fn(LookedUp),
    ) {
        let is_urgent = |lookups: &[Lookup]| {
            lookups.len() <= URGENT_MAX
                && lookups.iter().all(|it| matches!(it, Lookup::Find { .. } | Lookup::Map { .. }))
        };
        // Take only the requests that have already arrived, so that the interrupted batch cannot starve.
        let arrived: Vec<_> = asks.try_iter().collect();
        for ask in arrived {
            match ask {
                Ask::Look { key, lookups } if is_urgent(&lookups) => {
                    send(LookedUp::Index(key, self.answer_all(&lookups, &mut |_| {})))
                }
                // Close the file now for the urgent requests that follow, and again later, because an earlier queued
                // request may reopen it.
                Ask::Forget(segment) => {
                    self.files.close(segment);
                    later.push_back(ask);
                }
                _ => later.push_back(ask),
            }
        }
    }

    fn receive(&self, asks: &mpsc::Receiver<Ask>) -> Option<Ask> {
        if self.files.has_mapped() {
            match asks.recv_timeout(IDLE) {
                Ok(ask) => return Some(ask),
                Err(_) => self.files.release_mapped(),
            }
        }
        receive_job(asks)
    }

    /// Serves one request on the calling thread. `Ask::Forget` has no response.
    pub fn work(&mut self, ask: Ask) -> Option<LookedUp> {
        self.work_with(ask, &mut |_| {})
    }

    /// Like `work`, and calls `between` before each lookup.
    fn work_with(&mut self, ask: Ask, between: &mut dyn FnMut(&mut Self)) -> Option<LookedUp> {
        match ask {
            Ask::Look { key, lookups } => {
                self.rebuilds.clear();
                let answers = self.answer_all(&lookups, between);
                self.files.finish_batch();
                Some(LookedUp::Index(key, answers))
            }
            Ask::Unpack { key, message } => Some(LookedUp::Entry(key, message.entry())),
            Ask::Forget(segment) => {
                self.files.close(segment);
                None
            }
        }
    }

    /// Runs a batch. Lookups for consecutive runs are combined into the result of the first, so that the storage thread
    /// handles one result per partition instead of one per segment.
    fn answer_all(&mut self, mut lookups: &[Lookup], between: &mut dyn FnMut(&mut Self)) -> Vec<Answer> {
        self.meters.steps.lookups.add(lookups.len() as u64);
        let (mut answers, mut runs) = (Vec::new(), Vec::new());
        while let Some(&lookup) = lookups.split_off_first() {
            between(self);
            let found = match lookup {
                Lookup::Runs { segment, partition, from } => {
                    runs.clear();
                    self.append_runs(segment, partition, from, &mut runs).map(|()| {
                        while lookups.first().is_some_and(|next| self.join(partition, *next, &mut runs)) {
                            lookups.split_off_first();
                        }
                        Found::Runs(runs.clone())
                    })
                }
                Lookup::Created { segment, partition, base, end, time } => self.read(segment, |file, _| {
                    let missing = LookupError::Missing { segment, partition, offset: base };
                    let first = file.first_created(&file.span(partition, base)?.ok_or(missing)?, time)?;
                    Ok(Found::Created(first.map_or(end, |row| row.base.clamp(base, end))))
                }),
                Lookup::Map { map, partition, hash } => {
                    self.meters.steps.index_pages.add(1);
                    let key = id_key(partition, hash);
                    Ok(self.files.search_map(map, key).map_or(Found::UnreadableMap, Found::Segments))
                }
                Lookup::Find { segment, partition, hash } => self.read(segment, |file, _| {
                    if file.content().offloaded().is_some() && !file.has_partition(partition)? {
                        return Ok(Found::Ids(Default::default()));
                    }
                    let ids = file.find(partition, hash)?.into_iter();
                    Ok(Found::Ids(ids.map(|(offset, id, logged)| IdHit { offset, id, logged }).collect()))
                }),
            };
            answers.push((lookup, found));
        }
        answers
    }

    /// Extends `runs`, which belong to the partition `owner`, so that they also satisfy the lookup `next`. Returns
    /// whether they do.
    fn join(&mut self, owner: PartitionId, next: Lookup, runs: &mut Vec<Run>) -> bool {
        let Lookup::Runs { segment, partition, from } = next else { return false };
        let Some(last) = runs.last().copied().filter(|_| partition == owner) else {
            return false;
        };
        if from == last.end() {
            return self.append_runs(segment, partition, from, runs).is_ok();
        }
        let holder = runs.get(runs.partition_point(|run| run.end() <= from));
        holder.is_some_and(|run| run.base <= from && run.place.segment == segment)
    }

    /// Appends consecutive runs of one segment to `runs`, starting with the one that contains `from`.
    fn append_runs(
        &mut self,
        segment: FileNumber,
        partition: PartitionId,
        from: Offset,
        runs: &mut Vec<Run>,
    ) -> Result<(), ReadError> {
        let before = runs.len();
        self.read(segment, |file, search| {
            runs.truncate(before);
            let mut push = |row: &RunRow| runs.push(run_of(segment, row));
            if search.runs(file, (partition, from), RUNS_PER_LOOKUP, &mut push)? > 0 {
                return Ok(());
            }
            // The fast search can miss if the segment has several copies of a run. The spans section identifies the
            // right one.
            let missing = || LookupError::Missing { segment, partition, offset: from };
            let rows = file.runs(&file.span(partition, from)?.ok_or_else(missing)?, from, RUNS_PER_LOOKUP)?;
            rows.first().filter(|row| row.base <= from).ok_or_else(missing)?;
            rows.iter().for_each(push);
            Ok(())
        })
    }

    /// Runs a query on an index file. If it fails, the file is rebuilt and the query runs again.
    fn read<T>(
        &mut self,
        segment: FileNumber,
        mut query: impl FnMut(&IndexFile<F>, &mut RunSearch) -> Result<T, LookupError>,
    ) -> Result<T, ReadError> {
        let LookupWorker { files, rebuilds, meters, .. } = self;
        let mut attempt = |files: &mut IndexFiles<F>| {
            let (file, search) = files.get(segment)?;
            let before = file.pages_read();
            let result = query(file, search);
            meters.steps.index_pages.add(file.pages_read() - before);
            result
        };
        attempt(files).or_else(|error| {
            if let LookupError::Index(IndexError::Io(error)) = &error
                && let Some(cause) = Unavailable::of(error)
            {
                return Err(ReadError::Remote(cause.clone()));
            }
            if files.tier.repair(segment) {
                let cause = format!("the index of segment {segment} is being fetched again");
                return Err(ReadError::Remote(Unavailable::Failed(cause)));
            }
            let rebuilt = rebuilds.entry(segment).or_insert_with(|| {
                tracing::warn!("rebuilding the index of segment {segment}: {error}");
                files.rebuild(segment).map_err(|error| error.to_string())
            });
            let result = rebuilt.clone().and_then(|()| attempt(files).map_err(|error| error.to_string()));
            result.map_err(|error| {
                ReadError::Failed(format!("{}: {error}", files.layout.index(segment).display()))
            })
        })
    }
}

fn run_of(segment: FileNumber, row: &RunRow) -> Run {
    let &RunRow { base, count, bytes, packing, created, logged, position, .. } = row;
    Run { base, count, bytes, packing, created, logged, place: Place { segment, position: position.into() } }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::io::OsFs;
    use crate::types::IdHash;

    #[test]
    fn a_short_search_overtakes_long_batches() {
        let directory = tempfile::tempdir().unwrap();
        let worker = LookupWorker::new(OsFs::buffered(), Layout::new(directory.path()), LogId(1));
        let ((ask, asks), (answer, answers)) = (mpsc::channel(), mpsc::channel());
        let find = Lookup::Find { segment: FileNumber(1), partition: PartitionId(1), hash: IdHash(1) };
        for (key, count) in [(1, 50), (2, 9), (3, 2)] {
            ask.send(Ask::Look { key, lookups: vec![find; count] }).unwrap();
        }
        drop(ask);
        worker.run(&asks, &answer, &Waker::new().unwrap());
        let sizes = answers.try_iter().map(|answer| match answer {
            LookedUp::Index(key, answers) => (key, answers.len()),
            LookedUp::Entry(..) => unreachable!(),
        });
        assert_eq!(sizes.collect::<Vec<_>>(), [(3, 2), (1, 50), (2, 9)]);
    }
}
