//! Sends lines to their shards, each request with the progress that the shard reaches with it.
//!
//! One request is in flight at a time, in the order of the lines, so that the order within a partition is kept.

use std::collections::{BTreeMap, HashMap};
use std::thread;
use std::time::{Duration, Instant};

use comb_broker::encryption::Keyring;
use serde_json::json;

use super::destination::{Destination, Verdict};
use super::letter_replays::{self, Repeated};
use super::line::{Item, Line};
use super::plan::Plan;
use super::progress::CopyProgress;
use super::setup::Setup;
use super::{Part, Target};
use crate::export::{Position, with_raw};
use crate::failure::{Code, Failure, bail, failure};
use crate::output::{Output, warn};

/// The daemon's limit on the items of a request.
const ITEMS_MAX: usize = 1000;

/// Maximum size of a request with more than one item, until the target rejects one as too large.
const REQUEST_BYTES: usize = 4 << 20;

/// Only this many of the lines that are not stored are named.
const NAMED_MAX: u64 = 10;

#[derive(Default)]
pub(super) struct Counts {
    stored: u64,
    duplicates: u64,
    /// The lines that were not stored, although the target lacks them.
    conflicts: u64,
}

impl Counts {
    /// Prints the summary, and returns whether the target has every line.
    pub(super) fn print(&self, output: &Output) -> Result<bool, Failure> {
        let Counts { stored, duplicates, conflicts } = *self;
        let (mut json, mut text) = (
            json!({"stored": stored, "duplicates": duplicates}),
            format!("stored: {stored}, there already: {duplicates}"),
        );
        if conflicts > 0 {
            (json["conflicts"], text) = (conflicts.into(), format!("{text}, not stored: {conflicts}"));
        }
        output.print(&json, &format!("{text}\n"))?;
        Ok(conflicts == 0)
    }
}

/// A line that waits to be stored.
struct Waiting {
    json: String,
    is_timer: bool,
    /// `None` if the progress must not pass it.
    order: Option<(u64, u64)>,
    name: String,
}

/// The part of a copy that goes to one shard of one queue.
struct Stream {
    /// The text of the progress that the shard has.
    stored: Option<String>,
    /// The progress before this run, and after the last request.
    earlier: CopyProgress,
    progress: CopyProgress,
    waiting: Vec<Waiting>,
}

pub(super) struct Sender<'a> {
    destination: &'a Destination,
    target: &'a Target,
    plans: BTreeMap<String, Plan>,
    streams: BTreeMap<(String, u8), Stream>,
    /// Whether a group reads a queue, by their names.
    readers: HashMap<(String, String), bool>,
    /// What a line of the input is called.
    unit: &'static str,
    /// The number and the size of the waiting lines.
    waiting: (usize, usize),
    /// Maximum size of a request. It shrinks when the target rejects one as too large.
    request_bytes: usize,
    began: Instant,
    sent: u64,
    counts: Counts,
}

impl<'a> Sender<'a> {
    /// Prepares the target queues.
    pub(super) fn begin(
        destination: &'a Destination,
        target: &'a Target,
        mut plans: BTreeMap<String, Plan>,
        unit: &'static str,
    ) -> Result<Sender<'a>, Failure> {
        let mut streams = BTreeMap::new();
        for (queue, plan) in &mut plans {
            Setup { destination, target, queue, plan }.before_messages()?;
            for (shard, (stored, progress)) in std::mem::take(&mut plan.shards) {
                let stream = Stream { stored, earlier: progress.clone(), progress, waiting: Vec::new() };
                streams.insert((queue.clone(), shard), stream);
            }
        }
        let (readers, waiting, counts) = Default::default();
        let (request_bytes, began) = (REQUEST_BYTES, Instant::now());
        Ok(Sender {
            destination,
            target,
            plans,
            streams,
            readers,
            unit,
            waiting,
            request_bytes,
            began,
            sent: 0,
            counts,
        })
    }

    /// Adds a line unless an earlier run has stored it. The progress passes it only if it `follows_all` lines before it.
    pub(super) fn add(
        &mut self,
        line: &Line<'_>,
        keys: &Keyring,
        (position, follows_all): (Position, bool),
        name: String,
    ) -> Result<(), Failure> {
        let (queue, is_timer) = (self.target.queue_for(&line.queue), line.timer_key.is_some());
        let plan =
            self.plans.get(queue).ok_or_else(|| failure!("the input has changed while it was read"))?;
        if is_timer && !self.target.wants(Part::Timers) {
            return Ok(());
        }
        let mut item = Item::of(line, keys, plan)?;
        let shard = item.route(self.destination, (queue, line), &name);
        let key = (queue.to_owned(), shard);
        let stream = self.streams.get(&key).ok_or_else(|| failure!("the map of the shards has changed"))?;
        if stream.earlier.copied.contains(plan.summary.extent, position) {
            self.counts.duplicates += 1;
            return Ok(());
        }
        // Another queue may be read by other groups, which then all get the message.
        if let Some(group) = item.only_for_group.filter(|_| queue != line.queue) {
            let reads = self.readers.entry((queue.to_owned(), group.to_owned()));
            item.only_for_group
                .take_if(|_| !*reads.or_insert_with(|| self.destination.has_group(queue, group)));
        }
        let changes_kind = stream.waiting.last().is_some_and(|last| last.is_timer != is_timer);
        let is_lost_here = plan.is_restored && queue == line.queue && !(plan.is_move && plan.is_fresh);
        let (lost_since, json) = (plan.lost_since, item.to_json());
        let letter = letter_replays::letter_of(&line.transaction_id).filter(|_| is_lost_here);
        if changes_kind || letter.is_some() || self.waiting.1 + json.len() > self.request_bytes {
            self.flush()?;
        }
        if let Some(letter) = letter {
            match letter_replays::repeat((self.destination, shard), letter, (line, &item), lost_since)? {
                Repeated::Harmless => {}
                Repeated::Done(verdict) => {
                    self.count(&key, verdict, &name);
                    return Ok(());
                }
                Repeated::Differently(what) => {
                    self.conflict(
                        &key,
                        &name,
                        &format!("it replays a dead letter that the target has {what}"),
                    );
                    return Ok(());
                }
            }
        }
        self.waiting = (self.waiting.0 + 1, self.waiting.1 + json.len());
        let waiting = Waiting { json, is_timer, order: follows_all.then_some(position.order), name };
        self.streams.entry(key).and_modify(|stream| stream.waiting.push(waiting));
        let batch =
            self.target.batch.map_or(self.target.rate.map_or(ITEMS_MAX, |_| 100), |batch| batch as usize);
        if self.waiting.0 >= batch.min(ITEMS_MAX) { self.flush() } else { Ok(()) }
    }

    fn count(&mut self, key: &(String, u8), verdict: Verdict, name: &str) {
        let cause = match verdict {
            Verdict::Stored => return self.counts.stored += 1,
            Verdict::Differs => {
                "the target has another message or timer under its transaction id or key; to store a message beside it, \
                 import it with \"repeatsId\":true"
            }
            // The target has finished and removed what an earlier run has stored.
            Verdict::Unreadable
                if !self.plans.get(&key.0).is_some_and(|plan| plan.is_continued && plan.is_fresh) =>
            {
                "the target has its id, but that message is removed or unreadable; use --into with another queue, or wait \
                 until the id of a removed one has left dedupWindowSeconds"
            }
            Verdict::Duplicate | Verdict::Unreadable => return self.counts.duplicates += 1,
        };
        self.conflict(key, name, cause);
    }

    fn conflict(&mut self, key: &(String, u8), name: &str, cause: &str) {
        self.counts.conflicts += 1;
        self.streams.get_mut(key).into_iter().for_each(|stream| stream.progress.conflicts += 1);
        if self.counts.conflicts <= NAMED_MAX {
            warn(&format!("{} {name} is not stored: {cause}", self.unit));
        }
    }

    /// Sends items together with a progress, and returns their verdicts. The progress counts only if they are stored.
    fn send(
        &mut self,
        key @ (queue, shard): &(String, u8),
        items: &[Waiting],
        change: impl FnOnce(&mut CopyProgress, &Plan),
    ) -> Result<Vec<Verdict>, Failure> {
        let (plan, stream) =
            self.plans.get(queue).zip(self.streams.get_mut(key)).expect("every stream has a plan");
        let mut progress =
            CopyProgress { request: uuid::Uuid::now_v7().to_string(), ..stream.progress.clone() };
        change(&mut progress, plan);
        let text = json!(progress).to_string();
        let head = json!({"queue": queue, "copyId": plan.id, "previous": stream.stored, "progress": text, "fresh": plan.is_empty});
        let list: Vec<_> = items.iter().map(|item| &*item.json).collect();
        let request = with_raw(&head, "items", &format!("[{}]", list.join(",")));
        let response = match self.destination.send(*shard, &request, items.len()) {
            Err(failure) if failure.code() == Code::QueueNotConfigured => self
                .destination
                .create(queue)
                .and_then(|()| self.destination.send(*shard, &request, items.len())),
            response => response,
        };
        let verdicts = response?.results.unwrap_or_else(|| vec![Verdict::Stored; items.len()]);
        if verdicts.len() != items.len() {
            bail!("the response does not confirm every message of the request");
        }
        (stream.stored, stream.progress) = (Some(text), progress);
        Ok(verdicts)
    }

    /// Stores the waiting lines, in as many requests as the target's limits need.
    fn flush(&mut self) -> Result<(), Failure> {
        self.waiting = (0, 0);
        let streams = self.streams.iter_mut().filter(|(_, stream)| !stream.waiting.is_empty());
        let all: Vec<_> =
            streams.map(|(key, stream)| (key.clone(), std::mem::take(&mut stream.waiting))).collect();
        for (key, waiting) in all {
            let mut rest = waiting.as_slice();
            while let [first, ..] = rest {
                let mut bytes = 0;
                let fitting = rest.iter().take_while(|item| {
                    bytes += item.json.len();
                    bytes <= self.request_bytes
                });
                let (items, later) = rest.split_at(fitting.count().max(1));
                let end = items.iter().filter_map(|item| item.order).next_back();
                let advance = |progress: &mut CopyProgress, plan: &Plan| {
                    end.into_iter().for_each(|end| progress.copied.add(plan.summary.extent, end));
                };
                match self.send(&key, items, advance) {
                    Ok(verdicts) => items
                        .iter()
                        .zip(verdicts)
                        .for_each(|(it, verdict)| self.count(&key, verdict, &it.name)),
                    Err(Failure::TooLarge(_)) if items.len() > 1 => {
                        self.request_bytes = items.iter().map(|item| item.json.len()).sum::<usize>() / 2;
                        continue;
                    }
                    Err(failure) => {
                        let more = if items.len() > 1 {
                            format!(" and the next {}", items.len() - 1)
                        } else {
                            String::new()
                        };
                        bail!("{} {}{more}: {failure}", self.unit, first.name);
                    }
                }
                (rest, self.sent) = (later, self.sent + items.len() as u64);
                if let Some(rate) = self.target.rate {
                    let due = Duration::from_secs_f64(self.sent as f64 / f64::from(rate));
                    thread::sleep(due.saturating_sub(self.began.elapsed()));
                }
            }
        }
        Ok(())
    }

    /// Stores the last lines and completes the queues. `read` says whether the source has delivered all its lines.
    pub(super) fn finish(mut self, read: Result<bool, Failure>) -> Result<Counts, Failure> {
        if let Err(failure) = read.and_then(|is_complete| self.complete(is_complete)) {
            let stored = self.counts.stored;
            bail!(
                "{failure}; this run has stored {stored} message(s), and repeating it continues after them"
            );
        }
        if let earlier @ 1.. = self.streams.values().map(|stream| stream.earlier.conflicts).sum::<u64>() {
            warn(&format!(
                "an earlier run has named {earlier} message(s) that it could not store; to retry them, add --again"
            ));
            self.counts.duplicates = self.counts.duplicates.saturating_sub(earlier);
            self.counts.conflicts += earlier;
        }
        Ok(self.counts)
    }

    fn complete(&mut self, is_complete: bool) -> Result<(), Failure> {
        self.flush()?;
        for (queue, plan) in &self.plans {
            Setup { destination: self.destination, target: self.target, queue, plan }.after_messages()?;
        }
        let begun = self.streams.iter().filter(|(_, stream)| stream.stored.is_some());
        for key in begun.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.send(&key, &[], |progress, plan| {
                progress.is_finished = true;
                if is_complete {
                    progress.copied.add(plan.summary.extent, (u64::MAX, u64::MAX));
                }
            })?;
        }
        Ok(())
    }
}
