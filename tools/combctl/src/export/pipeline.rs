//! Reads the selected messages on all cores, and hands them out in partition and offset order.
//!
//! The calling thread finds runs in the indexes and deals them to the workers in turn, so it collects the results in
//! the same turn. A fixed number of jobs is in flight.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc;
use std::thread;

use comb::broker::state::State;
use comb::encryption::Keyring;
use comb::types::Offset;

use super::earlier::EarlierIds;
use super::render::{Outcome, Piece, Renderer};
use super::{Selection, Stretch, stretches};
use crate::directory::Directory;
use crate::failure::Failure;
use crate::messages::Messages;
use crate::output::warn;
use crate::progress::Progress;

/// A job ends with the run that brings it to this size.
const JOB_BYTES: u64 = 512 << 10;

const JOBS_PER_WORKER: usize = 3;

/// No job is started while the runs in flight are this large.
const IN_FLIGHT_BYTES: u64 = 128 << 20;

/// An exported message.
pub(crate) struct Exported<'a> {
    pub(crate) partition: &'a str,
    pub(crate) offset: Offset,
    pub(crate) line: &'a str,
}

/// Hands out the selected messages. With `keys` they are decrypted. Returns how many are corrupt; each of those is
/// named on standard error.
///
/// # Errors
/// There is no such queue or partition, a file is unavailable, or `each` fails. All earlier messages were handed out.
pub(crate) fn each_message(
    directory: &mut Directory,
    selection: &Selection,
    keys: Option<&Keyring>,
    progress: &Progress,
    mut each: impl FnMut(&Exported<'_>) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    // One partition can have messages in every segment.
    let open_max = (comb::io::raise_file_limit().unwrap_or(u64::MAX) / 4).clamp(16, 2048) as usize;
    let mut messages = directory.messages();
    messages.set_open_max(open_max);
    let stretches = stretches(directory, &mut messages, selection)?;
    let total = stretches.iter().map(|stretch| stretch.end.0 - stretch.first.0).sum();
    let renderer = Renderer::new(directory, &selection.queue, keys, open_max);
    let (mut earlier, state) = (EarlierIds::new(directory), &mut directory.state);
    let mut planner =
        Planner { stretches: &stretches, next: Offset(0), losses: Losses::new(&selection.queue) };
    let mut losses = Losses::new(&selection.queue);
    thread::scope(|scope| {
        let spawn = |_| {
            let ((jobs, inbox), (outbox, results)) = (mpsc::channel::<Vec<Piece<'_>>>(), mpsc::channel());
            let renderer = &renderer;
            let work = move || _ = inbox.into_iter().try_for_each(|job| outbox.send(renderer.render(&job)));
            thread::Builder::new().spawn_scoped(scope, work).map(|_| (jobs, results))
        };
        let workers = (0..thread::available_parallelism().map_or(1, usize::from))
            .map(spawn)
            .collect::<Result<Vec<_>, _>>()?;
        let (mut turns, mut in_flight) = (workers.iter().cycle(), VecDeque::new());
        let (mut planned, mut done) = (Ok(()), 0);
        loop {
            while planned.is_ok()
                && !planner.stretches.is_empty()
                && in_flight.len() < JOBS_PER_WORKER * workers.len()
                && in_flight.iter().map(|(_, bytes)| bytes).sum::<u64>() < IN_FLIGHT_BYTES
                && let Some((jobs, results)) = turns.next()
            {
                let mut job = Vec::new();
                planned = planner.fill(&mut messages, state, &mut job);
                in_flight.push_back((results, job.iter().map(Piece::bytes).sum::<u64>()));
                // If the worker has ended, its missing result is reported below.
                let _ = jobs.send(job);
            }
            let Some((results, _)) = in_flight.pop_front() else {
                return planned.map(|()| losses.count + planner.losses.count);
            };
            for (stretch, offset, outcome) in
                results.recv().map_err(|_| Failure::Plain("a reader thread failed".into()))?
            {
                let partition = &*stretch.name;
                match outcome {
                    Outcome::Line { mut line, ids } => {
                        losses.flush();
                        if earlier.is_repeat(&mut messages, state, stretch, ids)? {
                            super::mark_repeat(&mut line);
                        }
                        each(&Exported { partition, offset, line: &line })?;
                    }
                    Outcome::Lost(cause) => losses.add(partition, offset.0..offset.0 + 1, cause),
                    Outcome::Failed(error) => return Err(error),
                }
                done += 1;
                if done % 64 == 0 {
                    progress.set(done, total);
                }
            }
        }
    })
}

/// Names lost messages on standard error, in one line for consecutive messages with the same cause.
struct Losses<'a> {
    queue: &'a str,
    count: u64,
    pending: Option<(&'a str, Range<u64>, String)>,
}

impl<'a> Losses<'a> {
    fn new(queue: &'a str) -> Self {
        Losses { queue, count: 0, pending: None }
    }

    fn add(&mut self, partition: &'a str, offsets: Range<u64>, cause: String) {
        self.count += offsets.end - offsets.start;
        match &mut self.pending {
            Some((name, range, why)) if (*name, range.end, &*why) == (partition, offsets.start, &cause) => {
                range.end = offsets.end
            }
            _ => {
                self.flush();
                self.pending = Some((partition, offsets, cause));
            }
        }
    }

    fn flush(&mut self) {
        if let Some((partition, offsets, cause)) = self.pending.take() {
            let (noun, verb) =
                if offsets.end - offsets.start == 1 { ("message", "is") } else { ("messages", "are") };
            let (offsets, queue) = (crate::unreadable::span(&offsets), self.queue);
            warn(&format!("{noun} {offsets} of partition {partition} of queue {queue} {verb} lost: {cause}"));
        }
    }
}

impl Drop for Losses<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The part of the selection that is in no job yet.
struct Planner<'a> {
    stretches: &'a [Stretch],
    next: Offset,
    /// The messages that were skipped because their index is lost too.
    losses: Losses<'a>,
}

impl<'a> Planner<'a> {
    fn fill(
        &mut self,
        messages: &mut Messages,
        state: &mut State,
        job: &mut Vec<Piece<'a>>,
    ) -> Result<(), Failure> {
        let mut bytes = 0;
        while bytes < JOB_BYTES
            && let Some((stretch, rest)) = self.stretches.split_first()
        {
            let next = self.next.max(stretch.first);
            let run =
                if next < stretch.end { messages.run(state, stretch.partition, next) } else { Ok(None) };
            if let Err(Failure::Lost(cause)) = &run
                && let Some(span) =
                    state.partitions.get(&stretch.partition).and_then(|it| it.spans.holding(next))
            {
                self.next = span.end().min(stretch.end);
                self.losses.add(&stretch.name, next.0..self.next.0, cause.clone());
                self.losses.flush();
                continue;
            }
            let Some(run) = run?.filter(|run| run.base < stretch.end) else {
                (self.stretches, self.next) = (rest, Offset(0));
                continue;
            };
            let piece = Piece {
                stretch,
                run,
                first: next.max(run.base),
                last: Offset(run.end().min(stretch.end).0 - 1),
            };
            bytes += piece.bytes();
            job.push(piece);
            self.next = run.end();
        }
        Ok(())
    }
}
