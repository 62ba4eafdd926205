//! Reads the selected messages on all cores, and hands them out in order.
//!
//! The calling thread finds runs in the indexes and deals them to the workers in turn, so it collects the results in
//! the same turn. A fixed number of jobs is in flight.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc;
use std::thread;

use comb_broker::encryption::Keyring;
use comb_broker::state::{State, load_named, load_partitions, only_recipient};
use comb_cluster::archive::RemoteSegments;
use comb_storage::engine::Layout;
use comb_storage::format::file_header::FileKind;
use comb_storage::types::{FileNumber, Offset, PartitionId, WallTime};

use super::earlier::EarlierIds;
use super::order::{Finder, LogOrder, PartitionOrder, Pieces};
use super::render::{Outcome, Piece, Renderer};
use super::stretches::{Part, Stretches};
use super::timers::{line_of, stored_timers};
use super::{Marks, Order, Selection, StoredQueue};
use crate::directory::Directory;
use crate::directory::messages::Messages;
use crate::directory::partitions::{Loading, load_only};
use crate::failure::{Failure, failure};
use crate::output::progress::Progress;
use crate::output::warn;
use crate::sorter::{buffer_bytes, temporary_bytes};

/// A job ends with the run that brings it to this size.
const JOB_BYTES: u64 = 512 << 10;

const JOBS_PER_WORKER: usize = 3;

/// Where a line is in its source. No two lines have the same order, and it does not change while they are retained.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The id of its partition and its offset. A timer comes after all of these.
    pub(crate) order: (u64, u64),
    /// When the message was stored, or the timer was set.
    pub(crate) time: WallTime,
}

/// An exported message or timer.
pub(crate) struct Exported<'a> {
    pub(crate) partition: &'a str,
    /// `None` for a timer.
    pub(crate) offset: Option<Offset>,
    /// A time at which the partition existed.
    pub(crate) seen: WallTime,
    pub(crate) position: Position,
    /// An earlier message may be missing, because it is unreadable.
    pub(crate) follows_loss: bool,
    pub(crate) line: &'a str,
}

/// Hands out the decrypted lines of the selected messages, and then those of the timers. Returns how many messages are
/// corrupt or were passed over by a resumed run; those are named on standard error.
///
/// # Errors
/// There is no such queue or partition, a file is unavailable, or `each` fails. All earlier lines were handed out.
pub(crate) fn each_line(
    directory: &mut Directory,
    source @ (selection, stored): (&Selection, &StoredQueue),
    order: Order,
    keys: &Keyring,
    progress: &Progress,
    mut each: impl FnMut(&Exported<'_>) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    // The output that a run resumes has the description.
    let description = stored.description.clone().filter(|_| selection.after.is_none());
    let (mut marks, is_live) =
        (Marks { description, is_encrypted: stored.is_encrypted }, directory.live.is_some());
    // A timer creates its queue and its partition only when it fires.
    let has_only_timers = !stored_timers(&directory.state, selection)?.is_empty()
        && match &selection.partition {
            Some(name) => load_named(&mut directory.state, &selection.queue, name)?.is_none(),
            None => stored.description.is_none(),
        };
    let lost = match has_only_timers {
        true => 0,
        false => read_all(directory, source, (order, keys), &mut marks, progress, &mut each)
            .map_err(|failure| explain_removal(failure, is_live))?,
    };
    for (position, timer) in stored_timers(&directory.state, selection)? {
        let (mut line, partition) = (line_of(&timer, position.time, keys)?, timer.partition);
        marks.add_to(&mut line, &[]);
        each(&Exported {
            partition,
            offset: None,
            seen: position.time,
            position,
            follows_loss: lost > 0,
            line: &line,
        })?;
    }
    Ok(lost)
}

/// The cursors of the tracked groups in the partition of the last line.
#[derive(Default)]
struct Cursors<'a> {
    partition: Option<PartitionId>,
    next: Vec<(&'a str, Offset)>,
}

impl<'a> Cursors<'a> {
    fn finished_by(
        &mut self,
        (stored, order): (&'a StoredQueue, Order),
        (messages, state): (&mut Messages, &mut State),
        (id, offset): (PartitionId, Offset),
    ) -> Result<Vec<&'a str>, Failure> {
        if stored.finished > 0 && self.partition.replace(id) != Some(id) {
            // The search for runs is ahead, and may have released the partition. In partition order it needs the others.
            if order == Order::Log { load_only(state, &[id]) } else { load_partitions(state, &[id]) }?;
            let cursors = stored
                .tracked
                .iter()
                .map(|(name, reader)| Ok((&**name, reader.cursor(messages, state, id)?)));
            self.next = cursors.collect::<Result<_, Failure>>()?;
        }
        Ok(self.next.iter().filter(|(_, next)| offset < *next).map(|(name, _)| *name).collect())
    }
}

/// A running daemon removes the files that it has compacted.
fn explain_removal(failure: Failure, is_live: bool) -> Failure {
    match failure {
        Failure::File { path, .. } if is_live && !path.exists() => failure!(
            "the daemon removed {} while it was read, which is no damage; try again, or export with --url",
            path.display()
        ),
        failure => failure,
    }
}

fn read_all(
    directory: &mut Directory,
    (selection, stored): (&Selection, &StoredQueue),
    (order, keys): (Order, &Keyring),
    marks: &mut Marks,
    progress: &Progress,
    mut each: impl FnMut(&Exported<'_>) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    // One partition can have messages in every segment.
    let open_max = (comb_storage::io::raise_file_limit().unwrap_or(u64::MAX) / 4).clamp(16, 2048) as usize;
    let mut messages = directory.messages();
    messages.set_open_max(open_max);
    let stretches = Stretches::new(directory, selection)?;
    let is_counted = selection.copied.is_some() || selection.is_unchecked();
    let preceding = is_counted.then(|| stretches.preceding(&mut messages, &mut directory.state));
    let late = stretches.late(&mut messages, &mut directory.state)?;
    let preceding = preceding.transpose()?.unwrap_or(0);
    let passed = if selection.is_quiet { 0 } else { selection.report_passed(preceding, late) };
    let mut seen = selection.after.as_ref().and_then(|after| after.seen).unwrap_or_default();
    let pieces: &mut dyn Pieces = match order {
        Order::Log => &mut LogOrder::new(stretches, &mut messages, &mut directory.state)?,
        Order::Partition => {
            let archives = RemoteSegments::dependencies(&directory.layout).unwrap_or_default();
            let offloaded = archives.into_values().flat_map(|archive| archive.segments).collect();
            &mut PartitionOrder::new(stretches, offloaded, temporary_bytes())
        }
    };
    let renderer = Renderer::new(directory, &selection.queue, keys, open_max);
    let (mut removals, mut cursors) = (Removals::new(directory), Cursors::default());
    let (mut earlier, state) = (EarlierIds::default(), &mut directory.state);
    let (mut losses, mut unindexed) = (Losses::new(selection), Losses::new(selection));
    thread::scope(|scope| {
        let spawn = |_| {
            let ((jobs, inbox), (outbox, results)) = (mpsc::channel::<Vec<Piece>>(), mpsc::channel());
            let renderer = &renderer;
            let work = move || _ = inbox.into_iter().try_for_each(|job| outbox.send(renderer.render(&job)));
            thread::Builder::new().spawn_scoped(scope, work).map(|_| (jobs, results))
        };
        let workers = (0..thread::available_parallelism().map_or(1, usize::from))
            .map(spawn)
            .collect::<Result<Vec<_>, _>>()?;
        let (mut turns, mut in_flight) = (workers.iter().cycle(), VecDeque::new());
        let mut has_more = Ok(true);
        loop {
            while matches!(has_more, Ok(true))
                && in_flight.len() < JOBS_PER_WORKER * workers.len()
                && in_flight.iter().map(|(_, bytes)| bytes).sum::<u64>() < 2 * buffer_bytes() as u64
                && let Some((jobs, results)) = turns.next()
            {
                let (mut job, mut checked) = (Vec::new(), Ok(()));
                let lost = &mut |Part { stretch, offsets, segment, .. }: &Part, cause: String| {
                    checked = std::mem::replace(&mut checked, Ok(())).and_then(|()| removals.check(*segment));
                    if checked.is_ok() {
                        unindexed.add(&stretch.name, offsets.start.0..offsets.end.0, cause);
                        unindexed.flush();
                    }
                };
                has_more = fill(&mut job, pieces, &mut Finder { messages: &mut messages, state, lost });
                checked?;
                in_flight.push_back((results, job.iter().map(Piece::bytes).sum::<u64>()));
                // If the worker has ended, its missing result is reported below.
                let _ = jobs.send(job);
            }
            let Some((results, _)) = in_flight.pop_front() else {
                return has_more.map(|_| losses.count + unindexed.count + passed);
            };
            for (stretch, offset, outcome) in
                results.recv().map_err(|_| failure!("a reader thread failed"))?
            {
                let partition = &*stretch.name;
                match outcome {
                    Outcome::Line { mut line, ids, created } => {
                        losses.flush();
                        // In log order, this would hold the ids of all partitions at once.
                        if order == Order::Partition
                            && earlier.is_repeat(&mut messages, state, &stretch, ids)?
                        {
                            super::add_field(&mut line, "repeatsId", &true.into());
                        }
                        if let Some(group) = only_recipient(state, stretch.partition, offset) {
                            super::mark_recipient(&mut line, group);
                        }
                        seen = seen.max(stretch.last_pushed);
                        let place = (stretch.partition, offset);
                        marks.add_to(
                            &mut line,
                            &cursors.finished_by((stored, order), (&mut messages, state), place)?,
                        );
                        let position = Position { order: (stretch.partition.0, offset.0), time: created };
                        let follows_loss = losses.count + unindexed.count > 0;
                        each(&Exported {
                            partition,
                            offset: Some(offset),
                            seen,
                            position,
                            follows_loss,
                            line: &line,
                        })?;
                    }
                    Outcome::Lost { segment, cause } => {
                        removals.check(segment)?;
                        losses.add(partition, offset.0..offset.0 + 1, cause);
                    }
                    Outcome::Failed(error) => return Err(error),
                }
            }
            let (done, total) = pieces.progress();
            progress.set(done, total);
        }
    })
}

/// Tells a lost segment from one that a running daemon has compacted. Skipping the messages of the latter would report
/// them as lost, and a repeated copy would store them out of order.
struct Removals {
    /// The directory, if a daemon runs on it.
    live: Option<Layout>,
    last_checked: Option<FileNumber>,
}

impl Removals {
    fn new(directory: &Directory) -> Removals {
        Removals { live: directory.live.as_ref().map(|_| directory.layout.clone()), last_checked: None }
    }

    /// Fails if a segment with a loss is missing, and the daemon no longer needs it.
    fn check(&mut self, segment: FileNumber) -> Result<(), Failure> {
        let Some(layout) = self.live.as_ref().filter(|_| self.last_checked != Some(segment)) else {
            return Ok(());
        };
        let path = layout.path(FileKind::Segment, segment);
        if path.exists() {
            return Ok(());
        }
        self.last_checked = Some(segment);
        let current = Loading::Paged.during(|| Directory::open(layout.root()))?;
        let is_needed = current.state.index().segments().any(|(needed, _)| needed == segment);
        if is_needed { Ok(()) } else { Err(Failure::file(&path, 0, "it was removed")) }
    }
}

/// Names lost messages on standard error, in one line for consecutive messages with the same cause.
struct Losses<'a> {
    selection: &'a Selection,
    count: u64,
    pending: Option<(String, Range<u64>, String)>,
}

impl<'a> Losses<'a> {
    fn new(selection: &'a Selection) -> Self {
        Losses { selection, count: 0, pending: None }
    }

    fn add(&mut self, partition: &str, offsets: Range<u64>, cause: String) {
        self.count += offsets.end - offsets.start;
        match &mut self.pending {
            Some((name, range, why))
                if (name.as_str(), range.end, &*why) == (partition, offsets.start, &cause) =>
            {
                range.end = offsets.end
            }
            _ => {
                self.flush();
                self.pending = Some((partition.to_owned(), offsets, cause));
            }
        }
    }

    fn flush(&mut self) {
        if let Some((partition, offsets, cause)) = self.pending.take().filter(|_| !self.selection.is_quiet) {
            let (noun, verb) =
                if offsets.end - offsets.start == 1 { ("message", "is") } else { ("messages", "are") };
            let (offsets, queue) = (crate::corruption::unreadable::span(&offsets), &self.selection.queue);
            warn(&format!("{noun} {offsets} of partition {partition} of queue {queue} {verb} lost: {cause}"));
        }
    }
}

impl Drop for Losses<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Adds the next pieces to a job, and returns whether there may be more.
fn fill(job: &mut Vec<Piece>, pieces: &mut dyn Pieces, finder: &mut Finder<'_>) -> Result<bool, Failure> {
    let mut bytes = 0;
    while bytes < JOB_BYTES {
        let Some(piece) = pieces.next(finder)? else { return Ok(false) };
        bytes += piece.bytes();
        job.push(piece);
    }
    Ok(true)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_is_missing_beside_a_daemon_is_reported_as_removed() {
        let home = tempfile::tempdir().unwrap();
        let is_removal = |path: &std::path::Path, is_live| {
            explain_removal(Failure::file(path, 0, "unreadable"), is_live).to_string().contains("try again")
        };
        let missing = home.path().join("1.idx");
        assert!(is_removal(&missing, true) && !is_removal(&missing, false) && !is_removal(home.path(), true));
    }
}
