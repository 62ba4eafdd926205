//! The end of a history: faults stop, requests end, a last start, and everything is read and compared.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use comb_broker::protocol::{AckCall, Open, Pop, PopReply, PopTarget, StartRequest};
use comb_broker::query::{LetterFilter, ListWork};
use comb_storage::format::entry::Entry;
use comb_storage::types::QUEUE_MODE_GROUP;

use crate::answers::{read, span};
use crate::changes::request;
use crate::failure::{Failure, Invariant, check};
use crate::oracle::claims::Claimed;
use crate::oracle::model::Lane;
use crate::oracle::{Named, SentAck, Word, reasons};
use crate::profile::{GROUPS, LATE, NEWEST, QUEUES};
use crate::requests::{Reply, Request, delivered};
use crate::world::World;

/// Longer than every lease, delay and window of a history.
const EVERYTHING_IS_OVER_US: u64 = 7_200_000_000;

/// Turns of storage in which a sweep goes over the few partitions of a history, rows looked up on the way.
const STEPS_OF_A_SWEEP: u32 = 40;

/// A reader that nobody was before.
const READER: &str = "reader";

impl World {
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.note(format_args!("the end"));
        if self.profile.memory_limit.take().is_some() {
            // The checks register further groups, which a full daemon rejects.
            self.die_and_start("the memory limit is lifted")?;
        }
        self.quiet_down()?;
        self.judge_all()?;
        self.audit()?;
        let violations = self.disk.tracker_violations();
        check(violations.is_empty(), Invariant::Durable, || violations.join("; "))
    }

    pub(crate) fn leave_behind(&mut self, dir: &Path) -> Result<usize, Box<dyn Error>> {
        self.begin()?;
        self.quiet_down()?;
        self.die("left behind");
        let files = self.disk.files();
        for path in &files {
            let to = dir.join(path.strip_prefix(&self.profile.settings.data)?);
            if let Some(parent) = to.parent() {
                std::fs::create_dir_all(parent)?;
            }
            std::fs::write(to, self.disk.contents(path).unwrap_or_default())?;
        }
        Ok(files.len())
    }

    /// Reads everything and compares.
    pub(crate) fn judge_all(&mut self) -> Result<(), Failure> {
        self.change_what_is_left()?;
        self.pass(EVERYTHING_IS_OVER_US);
        self.sweep()?;
        let read = self.drain(READER, None)?;
        let transactions = self.transactions.clone();
        let now = self.now();
        self.oracle.judge_contents(&read, &transactions, self.damaged, now)?;
        self.letters()?;
        for (group, name) in GROUPS.iter().enumerate() {
            match group {
                // What cannot be read cannot be acknowledged.
                NEWEST if self.damaged => continue,
                NEWEST => self.drain_newest()?,
                _ => {
                    self.drain(name, Some(group))?;
                }
            }
            if group != LATE {
                let now = self.now();
                self.oracle.judge_end(group, &read, now)?;
            }
        }
        self.judge_evidence()
    }

    /// Whether faults stop in the middle of what is going on or behind a crash, everything ends.
    fn quiet_down(&mut self) -> Result<(), Failure> {
        if self.chance.one_in(2) {
            self.stop_faults();
            self.run_dry()?;
        }
        self.calm_down()
    }

    /// Changes without an answer are asked for again.
    fn change_what_is_left(&mut self) -> Result<(), Failure> {
        for index in 0..QUEUES.len() {
            let Some(change) = self.oracle.model.queues.get(index).and_then(|queue| queue.change) else {
                continue;
            };
            match self.call(request(index, change, self.profile.queues))?.0 {
                Reply::DeleteQueue(_) => self.oracle.model.forget_queue(index),
                Reply::Group(reply) => {
                    let now = self.now();
                    self.oracle.moved(index, change, reply.changed, now);
                }
                reply => return Err(Failure::new(Invariant::Progress, format!("{change:?}: {reply:?}"))),
            }
        }
        Ok(())
    }

    /// Lets a sweep of retention go over everything.
    fn sweep(&mut self) -> Result<(), Failure> {
        self.pass(self.profile.settings.core.retention_sweep_us);
        for _ in 0..STEPS_OF_A_SWEEP {
            if let Some(process) = &mut self.process {
                while process.maintain() {}
            }
            self.step(false)?;
        }
        Ok(())
    }

    /// A pop whose answer arrives.
    fn take(&mut self, pop: Pop) -> Result<PopReply, Failure> {
        match delivered(self.call(Request::Pop(pop))?) {
            Reply::Pop(reply) => Ok(reply),
            reply => Err(Failure::new(Invariant::Progress, format!("a pop was answered {reply:?}"))),
        }
    }

    /// Reads everything that is left to a group, committed at delivery; where each lane begins and ends. `group`: its index, if
    /// it was used before.
    fn drain(&mut self, name: &str, group: Option<usize>) -> Result<BTreeMap<Lane, (u64, u64)>, Failure> {
        let mut ends: BTreeMap<Lane, (u64, u64)> = BTreeMap::new();
        for (index, queue) in QUEUES.iter().enumerate().take(self.profile.queues) {
            loop {
                let sent = self.now();
                let pop = Pop { group: name.to_owned(), ..everything(queue, group.unwrap_or_default()) };
                let reply = self.take(pop)?;
                if reply.claims.is_empty() {
                    break;
                }
                for claim in &reply.claims {
                    let lane = self.oracle.lane_of(claim.partition, index, &claim.partition_name)?;
                    let Some((first, last)) = span(claim) else { continue };
                    let begin = ends.get(&lane).map_or(first, |(begin, _)| *begin);
                    let expected = ends.insert(lane, (begin, last + 1)).map_or(0, |(_, end)| end);
                    match group {
                        None => {
                            self.oracle.is_there(lane, first)?;
                            check(expected <= first, Invariant::CursorOrder, || {
                                format!(
                                    "{name} got {first} of {} after {expected}",
                                    self.oracle.model.name(lane)
                                )
                            })?;
                            let now = self.now();
                            self.oracle.begins_at(lane, expected, first, now)?;
                        }
                        Some(group) => {
                            let now = self.now();
                            let claimed = Claimed {
                                command: 0,
                                lane,
                                group,
                                lease: None,
                                first,
                                last,
                                sent,
                                now,
                                seconds: 0,
                            };
                            self.oracle.claimed(&claimed)?;
                        }
                    }
                    let messages = self.read_claim(claim, lane)?;
                    if group.is_none() {
                        self.judge_kept(lane, first, last)?;
                    }
                    check(messages.is_some(), Invariant::AcknowledgedPush, || {
                        format!("{first} to {last} of {} cannot be read", self.oracle.model.name(lane))
                    })?;
                }
            }
        }
        Ok(ends)
    }

    /// Completes the newest message of every partition for the group that gets nothing else.
    fn drain_newest(&mut self) -> Result<(), Failure> {
        for (index, queue) in QUEUES.iter().enumerate().take(self.profile.queues) {
            loop {
                let sent = self.now();
                let pop = Pop {
                    open: Open { partitions: true, ..Open::default() },
                    conflation: true,
                    auto_ack: false,
                    ..everything(queue, NEWEST)
                };
                let reply = self.take(pop)?;
                if reply.claims.is_empty() {
                    break;
                }
                for claim in &reply.claims {
                    let lane = self.oracle.lane_of(claim.partition, index, &claim.partition_name)?;
                    let Some((first, last)) = span(claim) else { continue };
                    let (lease, now) = (reply.lease, self.now());
                    let claimed = Claimed {
                        command: 0,
                        lane,
                        group: NEWEST,
                        lease,
                        first,
                        last,
                        sent,
                        now,
                        seconds: 1,
                    };
                    self.oracle.claimed_newest(&claimed)?;
                    let messages = self.read_claim(claim, lane)?.unwrap_or_default();
                    let ack = SentAck {
                        lane,
                        group: NEWEST,
                        lease: lease.map_or(Named::Nothing, Named::Known),
                        items: messages.into_iter().map(|(_, text)| (text, Word::Completed)).collect(),
                    };
                    let items = self.wire_items(&ack, claim.partition);
                    let call = AckCall { group: GROUPS.get(NEWEST).copied().unwrap_or("").to_owned(), items };
                    self.oracle.acks_sent(0, std::slice::from_ref(&ack));
                    let (reply, _) = self.call(Request::Ack(call))?;
                    let Reply::Ack(verdicts) = reply else {
                        return Err(Failure::new(
                            Invariant::Progress,
                            format!("an ack was answered {reply:?}"),
                        ));
                    };
                    check(verdicts.iter().all(|one| one.conflated.is_some()), Invariant::Conflation, || {
                        format!(
                            "the newest message of {} was answered {verdicts:?}",
                            self.oracle.model.name(lane)
                        )
                    })?;
                    self.oracle.acks_answered(0, &[ack], &verdicts, now, false)?;
                }
            }
        }
        Ok(())
    }

    /// None of these messages is too old to be there.
    fn judge_kept(&self, lane: Lane, first: u64, last: u64) -> Result<(), Failure> {
        let places = &self.oracle.model.facts(lane).places;
        let swept = self.now() - self.profile.settings.core.retention_sweep_us;
        places.range(first..=last).try_for_each(|(_, number)| self.oracle.judge_kept(lane, *number, swept))
    }

    /// Every dead letter, with its copy.
    fn letters(&mut self) -> Result<(), Failure> {
        let mut all = Vec::new();
        loop {
            let query = ListWork::new(LetterFilter::default(), 100, all.len() as u64);
            let (reply, _) = self.call(Request::task(query, Reply::DeadLetters))?;
            let Reply::DeadLetters(page) = reply else {
                return Err(Failure::new(Invariant::DeadLetter, format!("a list was answered {reply:?}")));
            };
            let done = page.rows.is_empty();
            all.extend(page.rows);
            // A page ends where its copies grow too large, but it holds one row at least.
            if done {
                check(all.len() as u64 == page.total, Invariant::DeadLetter, || {
                    format!("{} rows of {}", all.len(), page.total)
                })?;
                break;
            }
        }
        let filter = LetterFilter { error: Some(reasons::LONG_END.to_owned()), ..LetterFilter::default() };
        let (found, _) = self.call(Request::task(ListWork::new(filter, 0, 0), Reply::DeadLetters))?;
        let long = all.iter().filter(|row| row.error.ends_with(reasons::LONG_END)).count() as u64;
        check(
            matches!(&found, Reply::DeadLetters(page) if page.total == long),
            Invariant::DeadLetter,
            || format!("{long} reasons are long, and a search for their end was answered {found:?}"),
        )?;
        let mut rows = Vec::new();
        for row in &all {
            reasons::judge(row, false)?;
            let queue = QUEUES.iter().position(|name| **name == *row.queue);
            let group = GROUPS.iter().position(|name| **name == *row.group);
            let (Some(queue), Some(group)) = (queue, group) else {
                return Err(Failure::new(Invariant::DeadLetter, format!("a row of nobody: {row:?}")));
            };
            let lane = self.oracle.lane_of(row.partition, queue, &row.partition_name)?;
            let mut judged = Ok(0);
            let read = read(&row.copy).and_then(|bytes| {
                let judge = |_, entry: &Entry<'_>| judged = self.oracle.delivered(lane, row.offset.0, entry);
                let (first, last) = (row.copy.first, row.copy.last);
                row.copy.run.messages(&bytes, first, last, judge).map_err(|damage| damage.to_string())
            });
            judged?;
            rows.push((lane, group, row.offset.0));
            if let Err(error) = read {
                self.isolated += 1;
                check(self.damaged, Invariant::DeadLetter, || format!("the copy of {row:?}: {error}"))?;
            }
        }
        let now = self.now();
        self.oracle.judge_letters(&rows, self.damaged, now)
    }
}

/// A pop that takes for good whatever is left to a group.
fn everything(queue: &str, group: usize) -> Pop {
    Pop {
        batch: 200,
        partitions: 4,
        auto_ack: true,
        start: if group == LATE { StartRequest::New } else { StartRequest::All },
        ..Pop::new(
            comb_broker::protocol::PopTicket(u64::MAX),
            PopTarget::Queue(queue.to_owned()),
            GROUPS.get(group).copied().unwrap_or("").to_owned(),
        )
    }
}

/// The group of callers that name none is the first.
const _: () = assert!(GROUPS.len() == 5 && QUEUE_MODE_GROUP.len() == GROUPS[0].len());
