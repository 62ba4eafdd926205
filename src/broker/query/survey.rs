//! Counts what there is: queues, partitions, groups, how far each got.
//!
//! Purpose: one walk over the state that answers every list of the admin plane, from offsets alone.
//!
//! Counting. Of a partition, `total` messages are kept. The slowest of its queue's groups has read up to some offset;
//! what is above and in no live lease is `pending`, what is in one is `processing`, the rest is completed. A group that
//! has not met a partition counts with the place where its policy makes it begin. Without any group everything that is
//! kept is pending. So the three are disjoint and their sum is `total`.
//!
//! Invariants:
//! - A walk takes bounded steps and lets other tasks run between them: a survey is no snapshot, each partition's
//!   numbers are of one instant.
//! - Payloads are never read. Times come from the index.
//!
//! Must not: change anything.

mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use comb_storage::format::delta::StartPolicy;
use comb_storage::index::Lookup;
use comb_storage::types::{LeaseId, Offset, PartitionId, QueueId, QueueOptions, WallTime};
use smol_str::SmolStr;

use super::disk_use::Weighing;
use crate::evidence::EvidenceKeeper;
use crate::evidence::view::{LedgerCounts, count_ledger};
use crate::protocol::step::{Interrupt, Wait};
use crate::reclaim::retention::Retention;
use crate::reclaim::retention::on_demand::first_kept;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::consumers::Consumer;
use crate::state::cursors::{LastRow, live_lease};
use crate::state::store::loads::PartitionWalk;
use crate::state::{Partition, Queue, State};

/// Pairs of partition and group looked at in one step: about 100 ns each.
const PAIRS_PER_STEP: usize = 1024;

/// Most looks into index files for the ages of groups: a scrape has a second for everything.
const LOOKUPS_MAX: usize = 256;

/// What to count.
#[derive(Clone, Debug, Default)]
pub struct SurveyQuery {
    /// This queue only.
    pub queue: Option<String>,
    /// Only this partition of `queue`. Every group then has a pair, even without a cursor or unread messages.
    pub partition: Option<String>,
    /// Queues of this namespace only.
    pub namespace: Option<String>,
    /// Queues of this task only.
    pub task: Option<String>,
    /// Count pending messages of this group instead of the slowest, and list no other group.
    pub group: Option<String>,
    /// Most rows of partitions, those with most pending messages first; 0 for none.
    pub partitions: usize,
    /// List groups.
    pub groups: bool,
    /// Most rows of pairs of partition and group, those that are furthest behind first; 0 for none.
    pub pairs: usize,
    /// Of those pairs only such whose first unread message is that many microseconds old. Where an index file has to be
    /// asked for its age, the oldest message of the partition in the same segment counts.
    pub unread_us: Option<u64>,
}

/// What was counted.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Queues, in the order of their creation.
    pub queues: Vec<QueueRow>,
    /// Partitions, most pending first.
    pub partitions: Vec<PartitionRow>,
    /// Groups by queue.
    pub groups: Vec<GroupRow>,
    /// Pairs with a cursor or unread messages, furthest behind first.
    pub pairs: Vec<PairRow>,
    /// Rows of partitions or pairs were left out for the limit.
    pub truncated: bool,
    /// The counts leave out a partition that could not be read.
    pub is_partial: bool,
    /// Traces of all queues, and the bytes that they take.
    pub traces: (u64, u64),
    /// Contracts and operations.
    pub ledger: LedgerCounts,
    /// Wall time at the start.
    pub began: WallTime,
    /// Wall time at the end.
    pub now: WallTime,
}

/// Numbers of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Kept.
    pub total: u64,
    /// Unread by the slowest group, and in no live lease.
    pub pending: u64,
    /// In a live lease of any group.
    pub processing: u64,
    /// Dead letters.
    pub dead_letters: u64,
}

impl Counts {
    /// Read by every group.
    #[must_use]
    pub fn completed(&self) -> u64 {
        self.total - self.pending - self.processing
    }

    /// Adds another's.
    pub fn add(&mut self, other: &Counts) {
        self.total += other.total;
        self.pending += other.pending;
        self.processing += other.processing;
        self.dead_letters += other.dead_letters;
    }
}

/// A queue.
#[derive(Clone, Debug)]
pub struct QueueRow {
    /// Identity.
    pub id: QueueId,
    /// Name.
    pub name: Arc<str>,
    /// Namespace.
    pub namespace: String,
    /// Task.
    pub task: String,
    /// When it was created.
    pub created: WallTime,
    /// Options.
    pub options: QueueOptions,
    /// Partitions.
    pub partitions: u64,
    /// Partitions with messages that are pending or processing.
    pub partitions_pending: u64,
    /// Messages.
    pub counts: Counts,
    /// Live leases of its partitions.
    pub leases: u64,
    /// Parts of segments that hold its messages.
    pub spans: u64,
    /// Bytes that its messages, dead letters and messages under review take in segments.
    pub bytes: u64,
    /// The part of `bytes` in messages that every consumer group has passed.
    pub consumed_bytes: u64,
    /// The part of `bytes` in the copies of dead letters.
    pub dead_letter_bytes: u64,
    /// Whether the group of the query is registered and gets newest messages only.
    pub conflating: bool,
    /// Whether `Survey::groups` has a group of this queue.
    pub has_group_rows: bool,
}

/// A partition.
#[derive(Clone, Debug)]
pub struct PartitionRow {
    /// Identity.
    pub id: PartitionId,
    /// Its queue.
    pub queue: Arc<str>,
    /// Name.
    pub name: SmolStr,
    /// When it was created.
    pub created: WallTime,
    /// Messages.
    pub counts: Counts,
    /// When the oldest kept message was pushed.
    pub oldest: Option<WallTime>,
    /// When the newest was.
    pub newest: Option<WallTime>,
    /// When the oldest was that the slowest group has not read.
    pub unread_since: Option<WallTime>,
    /// The first offset that the slowest group has not read.
    unread_from: Offset,
}

/// A group of a queue.
#[derive(Clone, Debug)]
pub struct GroupRow {
    /// Name.
    pub name: Arc<str>,
    /// Its queue.
    pub queue: Arc<str>,
    /// Partitions in which it has a cursor.
    pub cursors: u64,
    /// Partitions in which it has unread messages.
    pub lagging: u64,
    /// Unread messages.
    pub lag: u64,
    /// When its oldest unread message was pushed. Where more partitions than `LOOKUPS_MAX` need an index file for that, it can
    /// be the time of an older message in the same segment.
    pub unread_since: Option<WallTime>,
    /// Whether it ever read anything.
    pub consumed: bool,
    /// Where it begins.
    pub start: StartPolicy,
    /// When it was registered.
    pub created: WallTime,
    /// Newest messages only.
    pub conflating: bool,
}

/// A group's cursor in a partition.
#[derive(Clone, Debug)]
pub struct PairRow {
    /// The group.
    pub group: Arc<str>,
    /// The queue.
    pub queue: Arc<str>,
    /// The partition's name.
    pub partition: SmolStr,
    /// The partition.
    pub id: PartitionId,
    /// The first unread offset, which is also how many positions were retired.
    pub next: Offset,
    /// Unread messages.
    pub lag: u64,
    /// When the first of them was pushed.
    pub unread_since: Option<WallTime>,
    /// The live lease.
    pub lease: Option<LeaseId>,
}

/// Takes a whole survey at full speed.
#[derive(Debug, Default)]
pub struct TakeSurvey {
    query: SurveyQuery,
    survey: Survey,
    /// Queues that are not counted yet; made at the first step.
    queues: Option<std::vec::IntoIter<QueueId>>,
    open: Option<Open>,
    /// The partition that the query names, if it exists.
    named: Option<PartitionId>,
    /// What may be the oldest unread message of a group; an index file knows.
    unsure: Vec<Unsure>,
    /// Rows of partitions and pairs whose times are known.
    timed: (usize, usize),
    /// The number of times that are corrected. It is `None` until the rows are final.
    corrected: Option<usize>,
    /// Rows of unregistered groups without unread messages, which are left out at the end.
    idle_subscribers: BTreeSet<usize>,
}

/// The first unread message of a group in a partition.
#[derive(Debug)]
struct Unsure {
    /// Its group's row in the survey.
    row: usize,
    partition: PartitionId,
    offset: Offset,
    /// It was pushed then or later.
    not_before: WallTime,
}

/// The queue that is being counted.
#[derive(Debug)]
struct Open {
    row: QueueRow,
    /// Partitions that are not counted yet.
    partitions: PartitionWalk,
    groups: BTreeMap<Consumer, GroupRow>,
    /// The keys of `groups`, each with the row of its cursor in the previous partition.
    readers: Vec<(Consumer, LastRow)>,
    /// Whether the ledger concerns one of them. Otherwise most cursors need no closer look.
    has_ledger: bool,
    weighing: Weighing,
}

impl TakeSurvey {
    #[must_use]
    pub fn new(query: SurveyQuery) -> TakeSurvey {
        TakeSurvey { query, ..TakeSurvey::default() }
    }
}

tasks! {
    impl Task for TakeSurvey => Survey {
        |work, cx, keeper: EvidenceKeeper, retention: Retention| survey(cx, keeper, retention, work);
        const READ_ONLY: bool = true;
    }
}

/// Runs one step of a survey.
fn survey(
    cx: &mut Staging<'_>,
    keeper: &EvidenceKeeper,
    retention: &Retention,
    work: &mut TakeSurvey,
) -> Result<Survey, Interrupt> {
    if work.corrected.is_some() {
        return correct_times(cx, work);
    }
    if work.queues.is_none() {
        let SurveyQuery { queue, partition, namespace, task, .. } = &work.query;
        if let (Some(queue), Some(partition)) = (queue, partition) {
            cx.check_owner(|parts| parts.partition(queue, partition))?;
            if let Some(queue) = cx.state.queue_named(queue) {
                work.named = cx.state.partition_named(queue, partition)?.map(|found| found.id);
            }
        }
        let queues = queues_with(cx, queue.as_deref(), namespace.as_deref(), task.as_deref());
        // Otherwise, each list would be copied in the steps in which it grows.
        work.survey.queues.reserve(queues.len());
        if work.query.groups && work.query.group.is_none() && queue.is_none() {
            work.survey.groups.reserve(cx.state.groups().len());
        }
        (work.queues, work.survey.began) = (Some(queues.into_iter()), cx.wall_of(cx.now));
    }
    let mut left = PAIRS_PER_STEP;
    while left > 0 {
        if let Some(open) = &mut work.open {
            open.weighing.finish_partition(cx.state, open.partitions.upcoming(), &mut left)?;
            // The unreadable partitions of one queue must not fail the listings of all the others.
            let next = match work.query.queue {
                Some(_) => open.partitions.load(cx.state)?,
                None => open.partitions.try_load(cx.state).map_err(Wait::optional)?,
            };
            if let Some(partition) = next {
                let known = cx.state.resident(partition);
                work.survey.is_partial |= known.is_none() && cx.state.is_cold(partition);
                let count = |known| {
                    count_partition(
                        cx,
                        keeper,
                        retention,
                        known,
                        &work.query,
                        open,
                        (&mut work.survey, &mut work.unsure),
                    )
                };
                let looks = match known.map(count) {
                    None => 0,
                    Some(Ok(looks)) => looks,
                    Some(Err(lookup)) => {
                        let following =
                            open.partitions.upcoming().iter().rev().filter_map(|id| cx.state.resident(*id));
                        let state = &*cx.state;
                        let positions = following
                            .flat_map(|it| open.groups.keys().map(move |group| state.position(it, *group)));
                        return Err(Wait::look_ahead(lookup, positions).into());
                    }
                };
                left = left.saturating_sub(1 + looks);
                open.partitions.advance();
                trim(cx.state, &mut work.survey, &work.query, 2);
            } else if open.weighing.begin_internal(cx.state) {
                left = left.saturating_sub(2);
            } else if let Some(Open { row, groups, weighing, .. }) = work.open.take() {
                let Weighing { bytes, consumed_bytes, dead_letter_bytes, .. } = weighing;
                let mut row = QueueRow { bytes, consumed_bytes, dead_letter_bytes, ..row };
                for (consumer, group) in groups.into_iter().filter(|_| work.query.groups) {
                    if consumer.id().is_none() && group.lag == 0 && work.named.is_none() {
                        work.idle_subscribers.insert(work.survey.groups.len());
                    } else {
                        row.has_group_rows = true;
                    }
                    work.survey.groups.push(group);
                }
                work.survey.queues.push(row);
            }
            continue;
        }
        let Some(queue) = work.queues.as_mut().and_then(Iterator::next) else {
            trim(cx.state, &mut work.survey, &work.query, 1);
            return finish_survey(cx, work);
        };
        left = left.saturating_sub(6);
        work.open = cx.state.queues().get(&queue).map(|queue| open_queue(cx.state, queue, &work.query));
        match &mut work.open {
            Some(open) if work.query.partition.is_some() => {
                open.partitions = PartitionWalk::descending(work.named.into_iter().collect());
                open.weighing = Weighing::default();
            }
            Some(open) => stored::begin(cx, &work.query, open),
            None => {}
        }
    }
    Err(Wait::Yield.into())
}

/// The queues that match whatever is given, in the order of their creation.
pub(crate) fn queues_with(
    cx: &Staging<'_>,
    queue: Option<&str>,
    namespace: Option<&str>,
    task: Option<&str>,
) -> Vec<QueueId> {
    let state = &*cx.state;
    let fits = |asked: Option<&str>, known: &str| asked.is_none_or(|asked| asked == known);
    // One without a name is the broker's own.
    let matches = |queue: &&Queue| {
        !queue.name.is_empty()
            && fits(namespace, &queue.namespace)
            && fits(task, &queue.task)
            && cx.sees(&queue.name)
    };
    let mut queues: Vec<QueueId> = match queue {
        Some(name) => state.queue_named(name).filter(matches).map(|queue| queue.id).into_iter().collect(),
        None => state.queues().values().filter(matches).map(|queue| queue.id).collect(),
    };
    queues.sort();
    queues
}

fn open_queue(state: &State, queue: &Queue, query: &SurveyQuery) -> Open {
    let asked = |name: &str| query.group.as_deref().is_none_or(|group| group == name);
    let groups: BTreeMap<Consumer, GroupRow> = state
        .consumers(queue)
        .filter_map(|consumer| {
            let (name, start) = state.describe(consumer).filter(|(name, _)| asked(name))?;
            let group = consumer.id().and_then(|id| state.groups().get(&id));
            let row = GroupRow {
                name,
                queue: Arc::clone(&queue.name),
                cursors: 0,
                lagging: 0,
                lag: 0,
                unread_since: None,
                consumed: false,
                start,
                created: group.map_or(queue.created, |group| group.created),
                conflating: group.is_some_and(|group| group.conflating),
            };
            Some((consumer, row))
        })
        .collect();
    Open {
        row: QueueRow {
            id: queue.id,
            name: Arc::clone(&queue.name),
            namespace: queue.namespace.clone(),
            task: queue.task.clone(),
            created: queue.created,
            options: queue.options.clone(),
            partitions: queue.partitions.len() as u64,
            partitions_pending: 0,
            counts: Counts { dead_letters: state.letters_in_queue(queue), ..Counts::default() },
            leases: 0,
            spans: 0,
            bytes: 0,
            consumed_bytes: 0,
            dead_letter_bytes: 0,
            conflating: query.group.is_some() && groups.values().any(|group| group.conflating),
            has_group_rows: false,
        },
        partitions: PartitionWalk::default(),
        readers: groups.keys().map(|consumer| (*consumer, LastRow::default())).collect(),
        has_ledger: groups.keys().filter_map(|consumer| consumer.id()).any(|id| state.ledger().concerns(id)),
        groups,
        weighing: Weighing::new(state, queue),
    }
}

/// When the first message from an offset on was pushed; nothing if there is none.
fn pushed_at(state: &State, partition: &Partition, offset: Offset) -> Result<Option<WallTime>, Lookup> {
    match state.runs(partition, offset).next() {
        // A partition knows the times of its last message and of its very first one.
        Some(Err(Lookup::Runs { from, .. })) if from.next() == partition.next => {
            Ok(Some(partition.last_created))
        }
        // Metrics must not depend on an index in the archive. The span's first message is at most one segment older.
        Some(Err(Lookup::Runs { segment, from, .. }))
            if from == Offset(0) || state.index().is_unreadable(segment) =>
        {
            Ok(partition.spans.holding(from).map(|span| span.first_created))
        }
        run => run.map(|run| run.map(|run| run.created)).transpose(),
    }
}

/// Counts one partition; how much there was to look at. Nothing is counted if something has to be looked up first.
fn count_partition(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    retention: &Retention,
    partition: &Partition,
    query: &SurveyQuery,
    open: &mut Open,
    (survey, unsure): (&mut Survey, &mut Vec<Unsure>),
) -> Result<usize, Lookup> {
    // Expired messages that the sweep has not removed yet are not delivered, so they are not counted.
    let unexpired = retention.first_unexpired(cx, partition);
    let queue = cx.state.queues().get(&partition.queue);
    let start = queue.map_or(partition.start, |queue| first_kept(cx, keeper, queue, partition, unexpired));
    // Without rows for groups, a cursor needs a closer look only if it has a lease or has passed parked messages.
    let needs_all = query.groups || query.pairs > 0 || open.groups.len() == 1;
    let (ledger, mut cursors, mut lowest) = (cx.state.ledger(), Vec::new(), None::<Offset>);
    let has_ledger = open.has_ledger;
    for (at, (consumer, last)) in open.readers.iter().enumerate() {
        if !(needs_all || has_ledger) {
            let key = consumer.id().map(|id| (partition.id, id));
            if lowest == Some(unexpired) {
                // Once a group has read nothing, no other can be slower.
                if !key.is_some_and(|key| cx.state.has_lease(key)) {
                    continue;
                }
            } else if let Some(next) = key.and_then(|key| cx.state.idle_offset(key, last)) {
                lowest = Some(lowest.map_or(next, |lowest| lowest.min(next)).max(unexpired));
                continue;
            }
        }
        let mut cursor = cx.state.position(partition, *consumer)?;
        let id = consumer.id().filter(|_| has_ledger);
        let has_contract = id.is_some_and(|id| ledger.contract(id).is_some());
        cursor.next = cursor.next.max(if has_contract { start } else { unexpired });
        lowest = Some(lowest.map_or(cursor.next, |lowest| lowest.min(cursor.next)));
        let has_parked = |id| cx.state.unresolved(partition.id, id, cursor.next).next().is_some();
        if needs_all || cursor.lease.is_some() || id.is_some_and(has_parked) {
            cursors.push((survey.groups.len() + at, *consumer, cursor));
        }
    }
    let expired = (unexpired.0 - partition.start.0).min(PAIRS_PER_STEP as u64) as usize;
    let mut looks = cursors.len() + (open.groups.len() - cursors.len() + expired) / 8;
    let total = partition.next.0.saturating_sub(start.0);
    let is_read = query.group.is_some() || queue.is_some_and(|queue| !queue.groups.is_empty());
    let slowest = lowest.filter(|_| is_read).unwrap_or(start);
    let mut unread = partition.next.0.saturating_sub(slowest.0);
    let delay_us = queue.map_or(0, intended_delay_us);
    let is_only_group = open.groups.len() == 1;
    let mut leased: Vec<(u64, u64)> = Vec::new();
    let mut parked_offsets = BTreeSet::new();
    for (at, consumer, cursor) in &cursors {
        let lease = live_lease(cursor, cx.now);
        let end = lease.map_or(cursor.next, |lease| lease.end.next().min(partition.next));
        leased.push((cursor.next.0, end.0));
        open.row.leases += u64::from(lease.is_some());
        // The cursor has passed parked messages, but they are outstanding until their operation is resolved.
        let parked: Vec<_> = consumer
            .id()
            .into_iter()
            .flat_map(|id| cx.state.unresolved(partition.id, id, cursor.next))
            .collect();
        let parked_since = parked.iter().map(|message| message.since).min();
        parked_offsets.extend(parked.iter().map(|message| message.offset));
        looks += parked.len();
        let stored = consumer.id().is_some_and(|id| cx.state.cursor((partition.id, id)).is_some());
        let Some(row) = open.groups.get_mut(consumer) else { continue };
        let (foreign, marks) = cx.state.count_foreign(partition.id, &row.name, cursor.next);
        looks += marks / 8;
        if is_only_group && is_read {
            unread -= foreign;
        }
        let lag = partition.next.0.saturating_sub(cursor.next.0 + foreign) + parked.len() as u64;
        row.cursors += u64::from(stored);
        row.consumed |= stored && cursor.next > Offset(0);
        if lag > 0 {
            row.lagging += 1;
            row.lag += lag;
            row.unread_since = row.unread_since.into_iter().chain(parked_since).min();
        }
        // No unread message is older than the first one of its segment: most need no closer look.
        let span = partition.spans.holding(cursor.next).filter(|_| lag > 0);
        let not_before = span.map(|span| span.first_created);
        let due = consumer.id().and_then(|id| cx.state.postponed_until(partition, id, cursor));
        if let Some(due) = due.filter(|_| lag > 0) {
            row.unread_since = row.unread_since.into_iter().chain((due <= cx.moment()).then_some(due)).min();
        } else if query.groups
            && let Some(not_before) = not_before
            && row.unread_since.is_none_or(|since| not_before < since)
        {
            looks += 1;
            match pushed_at(cx.state, partition, cursor.next) {
                Ok(since) => row.unread_since = row.unread_since.into_iter().chain(since).min(),
                Err(_) if unsure.len() < LOOKUPS_MAX => {
                    unsure.push(Unsure {
                        row: *at,
                        partition: partition.id,
                        offset: cursor.next,
                        not_before,
                    });
                }
                Err(_) => row.unread_since = Some(not_before),
            }
        }
        let mut is_old = |least: u64| {
            looks += 1;
            let since = due.or_else(|| pushed_at(cx.state, partition, cursor.next).unwrap_or(not_before));
            let since = since.into_iter().chain(parked_since).min();
            since.is_some_and(|since| cx.view().age_us(since) >= least.saturating_add(delay_us))
        };
        if query.pairs > 0
            && (stored || lag > 0 || query.partition.is_some())
            && query.unread_us.is_none_or(|least| lag > 0 && is_old(least))
        {
            survey.pairs.push(PairRow {
                group: Arc::clone(&row.name),
                queue: Arc::clone(&row.queue),
                partition: partition.name.clone(),
                id: partition.id,
                next: cursor.next,
                lag,
                unread_since: parked_since,
                lease: lease.map(|lease| lease.id),
            });
        }
    }
    let unread = unread + parked_offsets.range(start..slowest.max(start)).count() as u64;
    let processing = union(leased);
    let dead_letters = cx.state.letters_in_partition(partition.id);
    let counts = Counts { total, pending: unread - processing, processing, dead_letters };
    open.row.counts.add(&Counts { dead_letters: 0, ..counts });
    open.row.partitions_pending += u64::from(unread > 0);
    open.row.spans += partition.spans.iter().len() as u64;
    open.weighing.begin(partition.id, slowest);
    if query.partitions > 0 {
        survey.partitions.push(PartitionRow {
            id: partition.id,
            queue: Arc::clone(&open.row.name),
            name: partition.name.clone(),
            created: partition.created,
            counts,
            oldest: None,
            newest: (total > 0).then_some(partition.last_created),
            unread_since: None,
            unread_from: slowest,
        });
    }
    Ok(looks)
}

/// Looks up the times of the rows that are shown, and those that nothing in memory told.
fn finish_survey(cx: &Staging<'_>, work: &mut TakeSurvey) -> Result<Survey, Interrupt> {
    let mut left = PAIRS_PER_STEP;
    let created = |id: PartitionId, offset: Offset| -> Result<Option<WallTime>, Lookup> {
        let Some(partition) = cx.state.resident(id) else { return Ok(None) };
        if offset >= partition.next {
            return Ok(None);
        }
        pushed_at(cx.state, partition, offset)
    };
    // The oldest first: it may settle the others.
    work.unsure.sort_by_key(|unsure| std::cmp::Reverse(unsure.not_before));
    while let Some(Unsure { row, partition, offset, not_before }) = work.unsure.last() {
        cx.state.need_next(work.unsure.iter().rev().map(|unsure| unsure.partition))?;
        if let Some(row) = work.survey.groups.get_mut(*row)
            && row.unread_since.is_none_or(|since| *not_before < since)
        {
            row.unread_since = row.unread_since.into_iter().chain(created(*partition, *offset)?).min();
        }
        work.unsure.pop();
    }
    while let Some([row, later @ ..]) = work.survey.partitions.get_mut(work.timed.0..) {
        cx.state.need_next([&*row].into_iter().chain(&*later).map(|row| row.id))?;
        let times = |row: &PartitionRow| Ok((created(row.id, Offset(0))?, created(row.id, row.unread_from)?));
        (row.oldest, row.unread_since) =
            times(row).map_err(|lookup| Wait::look_ahead(lookup, later.iter().map(times)))?;
        work.timed.0 += 1;
        left -= 1;
        if left == 0 {
            return Err(Wait::Yield.into());
        }
    }
    while let Some([row, later @ ..]) = work.survey.pairs.get_mut(work.timed.1..) {
        cx.state.need_next([&*row].into_iter().chain(&*later).map(|row| row.id))?;
        let time = |row: &PairRow| created(row.id, row.next);
        let since = time(row).map_err(|lookup| Wait::look_ahead(lookup, later.iter().map(time)))?;
        row.unread_since = row.unread_since.into_iter().chain(since).min();
        work.timed.1 += 1;
        left -= 1;
        if left == 0 {
            return Err(Wait::Yield.into());
        }
    }
    let mut rows = 0..;
    work.survey.groups.retain(|_| rows.next().is_some_and(|row| !work.idle_subscribers.contains(&row)));
    work.survey.traces = (cx.state.traces().len() as u64, cx.state.traces().bytes());
    work.survey.ledger = count_ledger(cx);
    work.survey.now = cx.wall_of(cx.now);
    correct_times(cx, work)
}

/// Corrects some of the times that callers subtract from `now`, and returns the survey after the last.
fn correct_times(cx: &Staging<'_>, work: &mut TakeSurvey) -> Result<Survey, Interrupt> {
    const ROWS_PER_STEP: usize = 8 * PAIRS_PER_STEP;
    let done = work.corrected.unwrap_or(0);
    work.corrected = Some(done + ROWS_PER_STEP);
    let Survey { partitions, groups, pairs, now, .. } = &mut work.survey;
    let rows = partitions.len() + groups.len() + pairs.len();
    let times = partitions.iter_mut().map(|row| (&row.queue, &mut row.unread_since));
    let times = times.chain(groups.iter_mut().map(|row| (&row.queue, &mut row.unread_since)));
    let times = times.chain(pairs.iter_mut().map(|row| (&row.queue, &mut row.unread_since)));
    for (queue, since) in times.skip(done).take(ROWS_PER_STEP) {
        let Some(since) = since else { continue };
        let (pushed, delay_us) =
            (cx.view().corrected(*since), cx.state.queue_named(queue).map_or(0, intended_delay_us));
        *since = WallTime(pushed.0 + delay_us).min(*now).max(pushed);
    }
    if done + ROWS_PER_STEP < rows {
        return Err(Wait::Yield.into());
    }
    Ok(std::mem::take(&mut work.survey))
}

/// How long a queue withholds every message on purpose. Lag begins after that.
fn intended_delay_us(queue: &Queue) -> u64 {
    let window = queue.options.capped_window_seconds();
    u64::from(queue.options.delayed_processing_seconds.max(window)) * 1_000_000
}

/// Offsets covered by any of the spans.
fn union(mut spans: Vec<(u64, u64)>) -> u64 {
    spans.sort();
    let (mut covered, mut upto) = (0, 0);
    for (from, to) in spans {
        let from = from.max(upto);
        if to > from {
            covered += to - from;
            upto = to;
        }
    }
    covered
}

/// Sorts rows and leaves out what is beyond the limits, once there are `slack` times as many.
fn trim(state: &State, survey: &mut Survey, query: &SurveyQuery, slack: usize) {
    if slack == 1 || survey.partitions.len() >= query.partitions.saturating_mul(slack).max(1) {
        survey.partitions.sort_by_key(|row| (std::cmp::Reverse(row.counts.pending), row.id));
        survey.truncated |= survey.partitions.len() > query.partitions;
        survey.partitions.truncate(query.partitions);
    }
    if slack == 1 || survey.pairs.len() >= query.pairs.saturating_mul(slack).max(1) {
        // A failing partition stays in the list, however small its lag is.
        survey.pairs.sort_by_cached_key(|row| {
            let group = state.queue_named(&row.queue).and_then(|queue| queue.groups.get(&row.group));
            (
                !group.is_some_and(|group| state.is_failing((row.id, *group))),
                std::cmp::Reverse(row.lag),
                row.id,
            )
        });
        survey.truncated |= survey.pairs.len() > query.pairs;
        survey.pairs.truncate(query.pairs);
        survey.pairs.sort_by_key(|row| (std::cmp::Reverse(row.lag), row.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_leases_count_once() {
        assert_eq!(union(vec![(5, 8), (0, 3), (2, 6), (9, 9)]), 8);
        assert_eq!(union(vec![(0, 10), (2, 4), (20, 21)]), 11);
        assert_eq!(union(Vec::new()), 0);
    }
}
