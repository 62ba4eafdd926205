//! Every number of a survey and every meter against a look at each message.
//!
//! Method: random commands, time, retention, deletions and restarts from the log. After each of them the numbers are
//! compared with what is found by asking of every single message who has read it and who holds it, and with what the
//! answers said.

use std::collections::{BTreeMap, HashMap};

use comb_storage::format::delta::{CursorState, StartPolicy};
use comb_storage::format::run::RunForm;
use comb_storage::meters::Event::{self, *};
use comb_storage::types::{IdHash, Offset, PartitionId, QueueId, WallTime};
use proptest::prelude::*;

use crate::protocol::pop::{Pop, PopReply};
use crate::protocol::step::Caller;
use crate::protocol::{AckItem, AckStatus, Patch, Reference, SeekTo, Transaction, TransactionReply};
use crate::query::survey::{Counts, Survey, SurveyQuery, TakeSurvey};
use crate::queue::push::PushWork;
use crate::queue::tasks::DeleteQueue;
use crate::queue::transaction::TransactionWork;
use crate::tests::bench::{Bench, forget_group, named, pop, seek_group, waiting};
use crate::tests::journal::Staged;

const QUEUES: [&str; 2] = ["q", "r.s"];

const GROUPS: [&str; 2] = ["g", "h"];

/// What somebody does; numbers choose among what there is.
#[derive(Clone, Debug)]
enum Act {
    Push { queue: usize, partition: u8, messages: usize, repeat: bool, atomic: bool },
    Pop { queue: usize, group: usize, batch: u32, partitions: u32, auto: bool, wait: bool },
    Ack { held: usize, message: usize, status: AckStatus },
    Seek { queue: usize, group: usize, end: bool },
    Forget { group: usize },
    Limit { queue: usize, seconds: u32, completed: bool, wait: bool },
    Delete { queue: usize },
    Pass { seconds: u64 },
    Restart,
}

fn act() -> impl Strategy<Value = Act> {
    let status = prop::sample::select(vec![
        AckStatus::Completed,
        AckStatus::Completed,
        AckStatus::Failed,
        AckStatus::Retry,
        AckStatus::DeadLetter,
    ]);
    prop_oneof![
        6 => (0..2_usize, 0..3_u8, 1..5_usize, any::<bool>(), any::<bool>()).prop_map(
            |(queue, partition, messages, repeat, atomic)| Act::Push { queue, partition, messages, repeat, atomic }
        ),
        6 => (0..2_usize, 0..2_usize, 1..6_u32, 1..3_u32, prop::bool::weighted(0.2), any::<bool>()).prop_map(
            |(queue, group, batch, partitions, auto, wait)| Act::Pop { queue, group, batch, partitions, auto, wait }
        ),
        6 => (0..9_usize, 0..9_usize, status).prop_map(|(held, message, status)| Act::Ack { held, message, status }),
        1 => (0..2_usize, 0..2_usize, any::<bool>()).prop_map(|(queue, group, end)| Act::Seek { queue, group, end }),
        1 => (0..2_usize).prop_map(|group| Act::Forget { group }),
        1 => (0..2_usize, 0..200_u32, any::<bool>(), any::<bool>()).prop_map(
            |(queue, seconds, completed, wait)| Act::Limit { queue, seconds, completed, wait }
        ),
        1 => (0..2_usize).prop_map(|queue| Act::Delete { queue }),
        3 => prop::sample::select(vec![1, 30, 61, 400, 31 * 86_400]).prop_map(|seconds| Act::Pass { seconds }),
        1 => Just(Act::Restart),
    ]
}

/// Events by queue; `None` is the process.
type Tally = HashMap<Option<QueueId>, BTreeMap<usize, u64>>;

/// The state as a few plain numbers.
#[derive(Default)]
struct Look {
    /// Queue, first offset and next offset.
    partitions: HashMap<PartitionId, (QueueId, u64, u64)>,
    /// Where groups are.
    cursors: HashMap<(PartitionId, &'static str), u64>,
    letters: HashMap<QueueId, u64>,
}

struct Check {
    bench: Bench,
    tally: Tally,
    held: Vec<(String, PopReply)>,
    /// Polls by the queue that they name: they outlive it and may be served by the next one.
    parked: HashMap<Caller, usize>,
}

impl Check {
    fn count(&mut self, queue: Option<QueueId>, event: Event, more: u64) {
        for key in [None].into_iter().chain(queue.map(Some)) {
            *self.tally.entry(key).or_default().entry(event as usize).or_default() += more;
        }
    }

    fn id(&self, queue: usize) -> Option<QueueId> {
        self.bench.core.state.queue_named(QUEUES[queue]).map(|queue| queue.id)
    }

    /// Every message that was ever pushed: its time and the hash of its transaction id.
    fn messages(&self) -> HashMap<(PartitionId, u64), (WallTime, IdHash)> {
        let mut messages = HashMap::new();
        for staged in &self.bench.core.journal.log {
            if let Staged::Run(run, ids, _) = staged
                && run.form == RunForm::Pushed
            {
                for (offset, (hash, _)) in (run.base.0..).zip(ids) {
                    messages.insert((run.partition, offset), (run.created, *hash));
                }
            }
        }
        messages
    }

    /// The groups that are registered in a queue, or were in a deleted queue of its name.
    fn groups(&self, queue: QueueId) -> impl Iterator<Item = &'static str> {
        let state = &self.bench.core.state;
        let queue = &state.queues()[&queue];
        GROUPS
            .into_iter()
            .filter(|name| queue.groups.contains_key(*name) || state.subscribed_since(name, queue).is_some())
    }

    /// The first offset that a survey counted. It may leave out expired messages, depending on the index rows that
    /// are in memory, but no others.
    fn first_counted(&self, partition: PartitionId, total: u64) -> u64 {
        let core = &self.bench.core;
        let known = &core.state.partitions()[&partition];
        let (first, options) =
            (Offset(known.next.0 - total).max(known.start), &core.state.queues()[&known.queue].options);
        let limit = u64::from(options.retention_seconds.max(options.max_wait_seconds));
        for staged in &core.journal.log {
            if let Staged::Run(run, ..) = staged
                && run.partition == partition
                && (known.start..first).contains(&run.base)
            {
                assert!(limit > 0 && run.logged.plus_seconds(limit) < core.now, "{run:?} has not expired");
            }
        }
        first.0
    }

    /// Where a group is in a partition, found message by message where it has no cursor.
    fn position(&self, partition: PartitionId, group: &str) -> (u64, Option<CursorState>) {
        let state = &self.bench.core.state;
        let known = &state.partitions()[&partition];
        let Some(group) = state.queues()[&known.queue].groups.get(group) else {
            return (known.start.0, None);
        };
        let group = &state.groups()[group];
        if let Some(cursor) = state.cursors().get(&(partition, group.id)) {
            return (cursor.next.0.max(known.start.0), Some(cursor));
        }
        let StartPolicy::From(time) = group.start else { return (known.start.0, None) };
        let messages = self.messages();
        let first = (0..known.next.0).find(|offset| messages[&(partition, *offset)].0 >= time);
        (first.unwrap_or(known.next.0).max(known.start.0), None)
    }

    fn look(&self) -> Look {
        let state = &self.bench.core.state;
        let mut look = Look::default();
        for queue in state.queues().values() {
            look.letters.insert(queue.id, queue.letters.len() as u64);
            for partition in queue.partitions.values() {
                let known = &state.partitions()[&partition];
                look.partitions.insert(partition, (queue.id, known.start.0, known.next.0));
                for group in self.groups(queue.id) {
                    look.cursors.insert((partition, group), self.position(partition, group).0);
                }
            }
        }
        look
    }

    /// Counts what can be seen in the state: `acked` says that cursors moved because of acknowledgements.
    fn compare(&mut self, before: &Look, acked: bool) {
        let after = self.look();
        for (partition, (queue, start, next)) in &before.partitions {
            let is_there = after.partitions.get(partition);
            if !after.letters.contains_key(queue) {
                self.count(None, PartitionsDeleted, 1);
                continue;
            }
            self.count(Some(*queue), PartitionsDeleted, u64::from(is_there.is_none()));
            let now = is_there.map_or(*next, |(_, start, _)| *start); // only empty ones are deleted
            self.count(Some(*queue), ExpiredRetention, now - start);
            if now > *start {
                for group in self.groups(*queue).collect::<Vec<_>>() {
                    let next = before.cursors.get(&(*partition, group)).unwrap_or(start);
                    self.count(Some(*queue), ExpiredUnread, now.saturating_sub(*next));
                }
            }
        }
        for (partition, (queue, ..)) in &after.partitions {
            if !before.partitions.contains_key(partition) {
                self.count(Some(*queue), PartitionsCreated, 1);
            }
        }
        for (queue, letters) in &after.letters {
            self.count(Some(*queue), DeadLetters, letters - before.letters.get(queue).copied().unwrap_or(0));
        }
        for (key, next) in after.cursors.iter().filter(|_| acked) {
            let passed = next - before.cursors.get(key).copied().unwrap_or(*next);
            self.count(Some(after.partitions[&key.0].0), Processed, passed);
        }
        self.tally.retain(|queue, _| queue.is_none_or(|id| after.letters.contains_key(&id)));
    }

    fn popped(&mut self, queue: Option<QueueId>, group: &str, auto: bool, reply: PopReply) {
        self.count(queue, PopRequests, 1);
        self.count(queue, PopEmpty, u64::from(reply.claims.is_empty()));
        for claim in &reply.claims {
            let messages: u64 = claim.pieces.iter().map(|piece| piece.last.0 - piece.first.0 + 1).sum();
            self.count(queue, PopMessages, messages);
            self.count(queue, Processed, if auto { messages } else { 0 });
        }
        if reply.lease.is_some() {
            self.held.push((group.to_owned(), reply));
        }
    }

    /// Polls that were answered since.
    fn take_answers(&mut self) {
        for (caller, reply) in self.bench.answers() {
            let queue = self.parked.remove(&caller).unwrap();
            self.popped(self.id(queue), GROUPS[0], false, reply);
        }
    }

    fn act(&mut self, act: &Act) {
        if !self.parked.is_empty() && matches!(act, Act::Ack { .. } | Act::Seek { .. } | Act::Forget { .. }) {
            // A poll that the act wakes could expire messages, which `compare` cannot tell from the cursor's move.
            self.bench.core.sweep_in(0);
            self.act(&Act::Pass { seconds: 0 });
        }
        let before = self.look();
        let mut acked = false;
        match act {
            Act::Push { queue, partition, messages, repeat, atomic } => {
                let (mut group, _) =
                    self.bench.group_of(QUEUES[*queue], &format!("p{partition}"), &vec![1; *messages]);
                let end = group.items.last().unwrap().end;
                if *repeat {
                    let first = group.items[0];
                    group.items.push(crate::protocol::PushItem { repeat_of: Some(0), end, ..first });
                }
                let verdicts = if *atomic {
                    let transaction = Transaction { pushes: vec![group], ..Transaction::default() };
                    let reply = self.bench.run_task(TransactionWork::new(transaction, &[]));
                    let TransactionReply::Committed { pushes, .. } = reply else { panic!("{reply:?}") };
                    pushes
                } else {
                    self.bench.run_task(PushWork::new(vec![group])).verdicts
                };
                let id = self.id(*queue);
                self.count(id, if *atomic { Transactions } else { PushRequests }, 1);
                let duplicates = verdicts[0].iter().filter(|verdict| verdict.duplicate).count();
                self.count(id, PushDuplicates, duplicates as u64);
                self.count(id, PushMessages, (verdicts[0].len() - duplicates) as u64);
            }
            Act::Pop { queue, group, batch, partitions, auto, wait } => {
                let (batch, partitions, auto_ack) = (*batch, *partitions, *auto);
                let pop = Pop { batch, partitions, auto_ack, ..named(GROUPS[*group], pop(QUEUES[*queue])) };
                // Who waits is the first group, and always takes a lease.
                let pop = if *wait { waiting(named(GROUPS[0], Pop { auto_ack: false, ..pop })) } else { pop };
                let (group, auto) = (pop.group.clone(), pop.auto_ack);
                match self.bench.start(pop) {
                    Ok(reply) => self.popped(self.id(*queue), &group, auto, reply),
                    Err(caller) => _ = self.parked.insert(caller, *queue),
                }
            }
            Act::Ack { held, message, status } => {
                acked = true;
                let Some((group, reply)) = self.held.get(held % self.held.len().max(1)) else { return };
                let (group, claim) = (group.clone(), &reply.claims[held % reply.claims.len()]);
                let (first, last) = (claim.pieces[0].first.0, claim.pieces.last().unwrap().last.0);
                let offset = first + *message as u64 % (last - first + 1);
                let item = AckItem {
                    hash: Some(self.messages()[&(claim.partition, offset)].1),
                    partition: Reference::Id(claim.partition),
                    status: *status,
                    lease: reply.lease.map_or(Reference::Absent, Reference::Id),
                    error: None,
                    evidence: None,
                    delivered: None,
                };
                let queue = self.bench.core.state.partitions().get(&claim.partition).map(|known| known.queue);
                let queue = queue.filter(|id| self.bench.core.state.queues().contains_key(id));
                let verdicts = self.bench.try_acks(&group, vec![item]);
                let event = match (verdicts[0].success(), status) {
                    (false, _) => AckRefused,
                    (true, AckStatus::Completed) => AckCompleted,
                    (true, _) => AckFailed,
                };
                self.count(queue, AckRequests, 1);
                self.count(queue, event, 1);
            }
            Act::Seek { queue, group, end } => {
                let to = if *end { SeekTo::End } else { SeekTo::Time(WallTime(0)) };
                self.bench.run_task(seek_group(GROUPS[*group], QUEUES[*queue], None, to));
            }
            Act::Forget { group } => {
                self.bench.run_task(forget_group(GROUPS[*group], None));
            }
            Act::Limit { queue, seconds, completed, wait } => {
                self.bench.options(QUEUES[*queue], |configure| {
                    let options = &mut configure.options;
                    let limit = |on: bool| Patch::Set(if on { *seconds } else { 0 });
                    options.retention_enabled = Patch::Set(true);
                    options.retention_seconds = limit(!completed && !wait);
                    options.completed_retention_seconds = limit(*completed);
                    options.max_wait_seconds = limit(*wait);
                    options.retry_limit = Patch::Set(1);
                });
            }
            Act::Delete { queue } => {
                self.bench.run_task(DeleteQueue { queue: QUEUES[*queue].to_owned(), force: false });
            }
            Act::Pass { seconds } => self.bench.pass_us(seconds * 1_000_000),
            Act::Restart => {
                let bench = std::mem::replace(&mut self.bench, Bench::new());
                self.bench = bench.recover();
                self.tally.clear();
                self.parked.clear();
            }
        }
        self.take_answers();
        self.compare(&before, acked);
    }

    fn survey(&mut self) -> Survey {
        let query = SurveyQuery { partitions: 1000, pairs: 1000, groups: true, ..SurveyQuery::default() };
        self.bench.run_task(TakeSurvey::new(query))
    }

    /// What a look at each message says about a partition, and how far each group is behind: in messages, and since when.
    fn scan(
        &self,
        partition: PartitionId,
        first: u64,
    ) -> (Counts, BTreeMap<&'static str, (u64, Option<WallTime>)>) {
        let state = &self.bench.core.state;
        let known = &state.partitions()[&partition];
        let groups = self.groups(known.queue);
        let places: Vec<_> = groups.map(|group| (group, self.position(partition, group))).collect();
        let mut counts = Counts::default();
        let messages = self.messages();
        let mut behind: BTreeMap<_, _> = places.iter().map(|(group, _)| (*group, (0, None))).collect();
        for offset in first..known.next.0 {
            assert!(known.spans.holding(Offset(offset)).is_some(), "message {offset} is kept and nowhere");
            let held = |(next, cursor): &(u64, Option<CursorState>)| {
                let lease = cursor.and_then(|cursor| cursor.lease);
                lease.is_some_and(|lease| {
                    lease.expires >= self.bench.core.now && (*next..=lease.end.0).contains(&offset)
                })
            };
            let unread = places.is_empty() || places.iter().any(|(_, (next, _))| *next <= offset);
            let processing = places.iter().any(|(_, place)| held(place));
            counts.total += 1;
            counts.processing += u64::from(processing);
            counts.pending += u64::from(unread && !processing);
            for (group, (next, _)) in &places {
                if *next <= offset {
                    let (lag, since) = behind.entry(*group).or_default();
                    *lag += 1;
                    since.get_or_insert(messages[&(partition, offset)].0);
                }
            }
        }
        let letters = state.dead_letters().values().filter(|letter| letter.partition == partition);
        counts.dead_letters = letters.count() as u64;
        (counts, behind)
    }

    fn check(&mut self) {
        let survey = self.survey();
        // A survey without rows for groups skips most of the work for each cursor.
        let totals = |survey: &Survey| Vec::from_iter(survey.queues.iter().map(|it| (it.counts, it.leases)));
        assert_eq!(totals(&self.bench.run_task(TakeSurvey::new(SurveyQuery::default()))), totals(&survey));
        let state = &self.bench.core.state;
        assert_eq!(survey.queues.len(), state.queues().len());
        for row in &survey.queues {
            let queue = &state.queues()[&row.id];
            let (mut all, mut pending, mut behind) = (Counts::default(), 0, BTreeMap::new());
            for partition in queue.partitions.values() {
                let shown = survey.partitions.iter().find(|row| row.id == partition).unwrap();
                let (counts, groups) =
                    self.scan(partition, self.first_counted(partition, shown.counts.total));
                assert_eq!(shown.counts, counts, "partition {partition}");
                all.add(&counts);
                pending += u64::from(counts.pending + counts.processing > 0);
                for (group, (lag, since)) in groups {
                    let (all, oldest) = behind.entry(group).or_insert((0, None));
                    *all += lag;
                    *oldest = (*oldest).into_iter().chain(since).min();
                }
            }
            assert_eq!((row.counts, row.partitions_pending), (all, pending), "{}", row.name);
            assert_eq!(row.partitions, queue.partitions.len() as u64);
            for (name, behind) in behind {
                let shown =
                    survey.groups.iter().find(|known| *known.name == *name && known.queue == row.name);
                let shown = shown.map(|row| (row.lag, row.unread_since));
                let is_listed = behind.0 > 0 || queue.groups.contains_key(name);
                assert_eq!(shown, is_listed.then_some(behind), "{name} in {}", row.name);
            }
        }
        let meters = &self.bench.core.shared.meters;
        let kinds = [ExpiredRetention, ExpiredCompleted, ExpiredWait];
        for (queue, events) in &self.tally {
            let counted = |event: Event| match queue {
                Some(queue) => meters.counted(*queue, event),
                None => meters.all.flow.get(event),
            };
            for event in [
                PushRequests,
                PushMessages,
                PushDuplicates,
                PopRequests,
                PopMessages,
                PopEmpty,
                AckRequests,
                AckCompleted,
                AckFailed,
                AckRefused,
                Processed,
                DeadLetters,
                Transactions,
                PartitionsCreated,
                PartitionsDeleted,
                ExpiredUnread,
            ] {
                let expected = events.get(&(event as usize)).copied().unwrap_or(0);
                assert_eq!(counted(event), expected, "{event:?} of {queue:?}");
            }
            let expired: u64 = kinds.into_iter().map(counted).sum();
            assert_eq!(expired, events.get(&(ExpiredRetention as usize)).copied().unwrap_or(0), "{queue:?}");
            assert_eq!(expired > 0, counted(Expirations) > 0);
        }
        assert_eq!(meters.all.parked.get(), self.parked.len() as u64);
    }

    /// Everything is read and completed; then nothing is pending.
    fn drain(&mut self) {
        self.bench.pass_us(700_000_000); // leases end
        self.take_answers();
        self.held.clear();
        for queue in QUEUES {
            for group in GROUPS {
                loop {
                    let pop = Pop { batch: 100, partitions: 9, ..named(group, pop(queue)) };
                    let reply = self.bench.pop(pop);
                    if reply.claims.is_empty() {
                        break;
                    }
                    self.bench.complete(group, &reply);
                }
            }
        }
        let survey = self.survey();
        for row in survey.queues {
            assert_eq!((row.counts.pending, row.counts.processing, row.partitions_pending), (0, 0, 0));
        }
        assert!(
            survey.groups.iter().all(|row| row.lag == 0 && row.lagging == 0 && row.unread_since.is_none())
        );
    }
}

/// The list is short, and others have more messages.
#[test]
fn a_partition_that_stands_still_is_listed_whatever_the_others_have() {
    let mut bench = Bench::new();
    bench.push("q", "read", 1);
    let reply = bench.pop(pop("q"));
    bench.complete("g", &reply);
    bench.push("q", "stuck", 1);
    bench.pass_us(61_000_000);
    for partition in ["read", "a", "b", "c"] {
        bench.push("q", partition, 5);
    }
    let to = SeekTo::Time(WallTime(0));
    let seek = |partition: &str| seek_group("g", "q", Some(partition), to);
    for partition in ["stuck", "a", "b", "c"] {
        bench.run_task(seek(partition));
    }
    let mut listed = |least_us: u64| {
        let query = SurveyQuery { pairs: 2, unread_us: Some(least_us), ..SurveyQuery::default() };
        let survey = bench.run_task(TakeSurvey::new(query));
        let names: Vec<String> = survey.pairs.iter().map(|row| row.partition.to_string()).collect();
        (names.join(" "), survey.truncated)
    };
    assert_eq!(listed(60_000_000), ("stuck".to_owned(), false));
    assert_eq!(listed(62_000_000), (String::new(), false));
    assert!(listed(0).1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::effort::cases(300), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_number_is_what_a_look_at_each_message_says(acts in prop::collection::vec(act(), 1..50)) {
        let mut check =
            Check { bench: Bench::new(), tally: Tally::new(), held: Vec::new(), parked: HashMap::new() };
        for act in &acts {
            check.act(act);
            check.check();
        }
        check.drain();
    }
}
