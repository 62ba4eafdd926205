//! Messages looked at without being consumed: a page of the newest ones, or a single one.
//!
//! Purpose: a page is a merge of partitions by the time of their messages. Every run has a time that no other run of the
//! log has, so whole runs are taken or passed over. Where a window ends in a partition is found through the index.
//!
//! Invariants:
//! - Looking changes nothing, and payloads are not read here: a page says where its messages are.
//! - One step looks at a bounded number of partitions and runs. A page looks up no more than `PageLimits` allows.
//! - The messages of one slice have a status of one instant, the page as a whole has not.
//! - A page with a status filter has every message that may have that status. `service::messages` removes the others.
//!
//! Must not: know how a page is shown.

mod heads;
pub(crate) mod message;
pub(crate) mod removed_letters;
pub(crate) mod search;
pub(crate) mod standing;

use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

use comb_storage::index::{Lookup, Run};
use comb_storage::types::{GroupId, Offset, PartitionId, QUEUE_MODE_GROUP, QueueId, WallTime};
use hashbrown::HashMap;
use smol_str::SmolStr;

use self::heads::{Head, Heads};
use self::removed_letters::last_removal;
use self::standing::{Standing, Status, mark_at, standing_of};
use super::survey::queues_with;
use crate::protocol::BrokerError;
use crate::protocol::pop::Piece;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Partition, Queue, State};

/// What one step looks at: partitions, groups of them, runs. Some 100 ns each.
const UNITS_PER_STEP: usize = 1024;

/// Stretches of another status, and dead letters, that are passed over at once.
const STRETCHES_AT_ONCE: usize = 64;

/// Questions that are asked at once, so that the answers are still in memory when their turn comes.
const LOOKED_UP_AT_ONCE: usize = 64;

/// Partitions whose standing is remembered for their next run.
const STANDINGS_MAX: usize = 1024;

/// A window that does not say when it begins, in microseconds.
const WINDOW_US: u64 = 3_600_000_000;

/// Microseconds of a minute.
const MINUTE_US: u64 = 60_000_000;

/// A question for messages, newest first.
#[derive(Clone, Debug, Default)]
pub struct BrowseQuery {
    /// Of this queue only.
    pub queue: Option<String>,
    /// Of partitions of this name only.
    pub partition: Option<String>,
    /// Of queues of this namespace only.
    pub namespace: Option<String>,
    /// Of queues of this task only.
    pub task: Option<String>,
    /// With this status only.
    pub status: Option<Status>,
    /// Created at this time or later; an hour ago if it is not said.
    pub from: Option<WallTime>,
    /// Created before the minute of this time is over; now if it is not said.
    pub to: Option<WallTime>,
    /// Most messages.
    pub limit: u32,
    /// Messages to pass over.
    pub offset: u64,
    /// Continues a page below this message: its time, partition and offset.
    pub below: Option<(WallTime, PartitionId, Offset)>,
    /// Leaves out the messages that could have the status only through a replay.
    pub ignores_replays: bool,
}

/// Consecutive messages of one run that belong to a page.
#[derive(Clone, Debug)]
pub struct Slice {
    /// Queue name.
    pub queue: Arc<str>,
    /// Its namespace.
    pub namespace: String,
    /// Its task.
    pub task: String,
    /// Partition name.
    pub partition: SmolStr,
    /// The partition.
    pub partition_id: PartitionId,
    /// The offset of the first message in it.
    pub first: Offset,
    /// When the messages were created.
    pub created: WallTime,
    /// The messages. For a single one that has expired, it is the copy in its dead letter.
    pub piece: Piece,
    /// How far groups got in the partition.
    pub standing: Arc<Standing>,
    /// Those of the messages that are dead letters.
    pub dead: BTreeSet<Offset>,
}

impl Slice {
    /// The offsets of the messages, oldest first.
    pub fn offsets(&self) -> impl DoubleEndedIterator<Item = Offset> + use<> {
        (self.first.0..=self.first.0 + (self.piece.last.0 - self.piece.first.0)).map(Offset)
    }

    /// What the cursors and the existing dead letters show of one of the messages.
    #[must_use]
    pub fn cursor_status(&self, offset: Offset) -> Status {
        if self.dead.contains(&offset) { Status::DeadLetter } else { self.standing.cursor_status(offset) }
    }
}

/// How the partitions are read that a question is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mode {
    /// Callers that name no group read there.
    pub queue_mode: bool,
    /// Names of groups that read there.
    pub groups: u64,
}

/// A page of messages.
#[derive(Clone, Debug, Default)]
pub struct MessagePage {
    /// Newest first; inside a slice they are in the order of offsets, which is the other way round.
    pub slices: Vec<Slice>,
    /// How they are read.
    pub mode: Mode,
    /// It ended early for its size.
    pub truncated: bool,
    /// The part of the query's `offset` that the caller has to apply. Skipping stops at the first message that may
    /// turn out to have another status.
    pub unskipped: u64,
}

/// A page being made.
#[derive(Debug, Default)]
pub struct BrowseWork {
    pub(crate) query: BrowseQuery,
    /// The first and the last time of the window.
    window: (WallTime, WallTime),
    /// Queues whose partitions were not looked at yet; made at the first step.
    queues: Option<Vec<QueueId>>,
    open: Option<Open>,
    heads: Heads,
    /// The same, once all partitions were looked at.
    merge: BinaryHeap<Head>,
    is_merging: bool,
    /// Messages that are still to be passed over, and to be taken.
    left: (u64, u64),
    /// Names of groups that were seen to read.
    groups: BTreeSet<Arc<str>>,
    standings: HashMap<PartitionId, Arc<Standing>>,
    lookups: u64,
    bytes: u64,
    page: MessagePage,
}

/// A queue whose partitions are being looked at.
#[derive(Debug)]
struct Open {
    queue: QueueId,
    partitions: PartitionWalk,
    /// Groups that were not seen to read anything yet.
    unseen: Vec<GroupId>,
}

/// The next messages of a partition that belong to a page.
struct Next {
    low: Offset,
    high: Offset,
    /// The run that they are in. Nothing: there are none down to `low`, and there may be more below.
    run: Option<Run>,
    /// They may turn out to have another status than the wanted one.
    is_doubtful: bool,
}

impl BrowseWork {
    /// Work for this query.
    #[must_use]
    pub fn new(query: BrowseQuery) -> BrowseWork {
        BrowseWork { left: (query.offset, u64::from(query.limit)), query, ..BrowseWork::default() }
    }

    fn wanted(&self) -> u64 {
        self.left.0.saturating_add(self.left.1)
    }
}

/// A time window includes the whole of its last minute.
pub fn end_of_minute(time: WallTime) -> WallTime {
    WallTime((time.0 / MINUTE_US * MINUTE_US).saturating_add(MINUTE_US - 1))
}

/// Carries a page on.
pub(crate) fn browse(cx: &Staging<'_>, work: &mut BrowseWork) -> Result<MessagePage, Interrupt> {
    if work.queues.is_none() {
        // A clock that was set back does not hide what was pushed before.
        let now = cx.wall_of(cx.now).max(cx.state.last_stamp());
        let from = work.query.from.unwrap_or(WallTime(now.0.saturating_sub(WINDOW_US)));
        let to = work.query.below.map_or(end_of_minute(work.query.to.unwrap_or(now)), |(time, ..)| time);
        work.window = (from, to);
        let BrowseQuery { queue, namespace, task, .. } = &work.query;
        work.queues = Some(queues_with(cx, queue.as_deref(), namespace.as_deref(), task.as_deref()));
    }
    // An older standing would not know of a dead letter that has been removed since.
    work.standings.clear();
    let mut left = UNITS_PER_STEP;
    while left > 0 {
        if work.is_merging {
            cx.state.need_next(work.merge.iter().map(|head| head.partition))?;
            match merge_one(cx, work) {
                Ok(true) => return Ok(finish_page(work)),
                Ok(false) => left -= 1,
                Err(asked) => {
                    work.lookups += asked.len() as u64;
                    check_cost(cx, work.lookups)?;
                    return Err(Wait::Index(asked).into());
                }
            }
            continue;
        }
        left = left.saturating_sub(collect_one(cx, work)?);
        check_cost(cx, work.heads.unsure())?;
    }
    Err(Wait::Yield.into())
}

fn check_cost(cx: &Staging<'_>, lookups: u64) -> Result<(), BrokerError> {
    let limit = cx.settings.pages.lookups;
    if lookups > limit { Err(BrokerError::PageTooCostly { limit }) } else { Ok(()) }
}

fn finish_page(work: &mut BrowseWork) -> MessagePage {
    let mut page = std::mem::take(&mut work.page);
    let queue_mode = work.groups.contains(QUEUE_MODE_GROUP);
    page.mode = Mode { queue_mode, groups: work.groups.len() as u64 - u64::from(queue_mode) };
    page
}

/// Looks at one partition, or opens a queue; what it cost.
fn collect_one(cx: &Staging<'_>, work: &mut BrowseWork) -> Result<usize, Wait> {
    let Some(open) = &mut work.open else {
        let next = work.queues.as_ref().and_then(|queues| cx.state.queues().get(queues.last()?));
        cx.state.need_named(next.map(|queue| &*queue.name).zip(work.query.partition.as_deref()))?;
        if let Some(queue) = next.filter(|_| work.query.partition.is_none()) {
            let readers =
                queue.groups.iter().filter(|(_, group)| cx.state.has_stored_cursor(queue.id, **group));
            work.groups.extend(readers.map(|(name, _)| Arc::clone(name)));
        }
        match work.queues.as_mut().and_then(Vec::pop) {
            Some(queue) => work.open = open_queue(cx.state, queue, work.query.partition.as_deref()),
            None => {
                work.merge = std::mem::take(&mut work.heads).into_merge();
                work.is_merging = true;
            }
        }
        return Ok(4);
    };
    // Cold partitions that are too old for the page are not loaded.
    let from = work.window.0.max(work.heads.oldest_needed(work.left.0.saturating_add(work.left.1)));
    let is_old = |id| {
        work.query.partition.is_none()
            && cx.state.cold_since(open.queue, id).is_some_and(|newest| newest < from)
    };
    if !open.partitions.peek().is_some_and(is_old) {
        open.partitions.load(cx.state)?;
    }
    Ok(collect_partition(cx, work))
}

fn collect_partition(cx: &Staging<'_>, work: &mut BrowseWork) -> usize {
    let Some(open) = &mut work.open else { return 1 };
    let queue = cx.state.queues().get(&open.queue);
    let Some((queue, id)) = queue.and_then(|queue| Some((queue, open.partitions.advance()?))) else {
        work.open = None;
        return 1;
    };
    let Some(partition) = cx.state.loaded(id) else { return 1 };
    let mut cost = 1 + open.unseen.len();
    let groups = &mut work.groups;
    open.unseen.retain(|group| {
        let reads = cx.state.cursor((id, *group)).is_some();
        let name = cx.state.groups().get(group).filter(|_| reads).map(|group| Arc::clone(&group.name));
        groups.extend(name);
        !reads
    });
    let (from, to) = work.window;
    if partition.start >= partition.next || partition.last_created < from || partition.created > to {
        return cost;
    }
    let newest = partition.last_created.min(to);
    let is_last = partition.last_created <= to;
    let resumed = work.query.below.filter(|(_, partition, _)| *partition == id).map(|(.., offset)| offset);
    let below = resumed.or(is_last.then_some(partition.next));
    let is_sure = is_last && resumed.is_none() && work.query.status.is_none();
    let mut head = Head { newest, is_sure, partition: id, below };
    if !head.is_sure {
        cost += queue.groups.len();
        match next_messages(cx, work, queue, partition, &head) {
            Ok(None) => return cost,
            Ok(Some(Next { high, run: Some(run), .. })) => {
                head = Head { newest: run.created, is_sure: true, below: Some(high), ..head };
            }
            Ok(Some(Next { run: None, .. })) | Err(_) => {}
        }
    }
    if head.newest >= from {
        work.heads.add(head, work.wanted());
    }
    cost
}

fn open_queue(state: &State, id: QueueId, partition: Option<&str>) -> Option<Open> {
    let queue = state.queues().get(&id)?;
    let partitions = match partition {
        Some(name) => state.loaded_named(queue, name).into_iter().collect(),
        None => queue.partitions.ids().clone(),
    };
    Some(Open {
        queue: id,
        partitions: PartitionWalk::descending(partitions),
        unseen: queue.groups.values().copied().collect(),
    })
}

/// Takes or passes over the newest messages that are left. Whether the page is whole.
///
/// # Errors
/// What has to be looked up first.
fn merge_one(cx: &Staging<'_>, work: &mut BrowseWork) -> Result<bool, Vec<Lookup>> {
    let Some(head) = work.merge.pop() else { return Ok(true) };
    let after = match merge_head(cx, work, &head) {
        Ok(after) => after,
        Err(lookup) => {
            let asked = others_asked(cx, work, lookup);
            work.merge.push(head);
            return Err(asked);
        }
    };
    if let Some(after) = after.filter(|after| after.newest >= work.window.0) {
        work.merge.push(after);
    }
    Ok(work.left.1 == 0 || work.page.truncated)
}

/// Goes on with one partition, whose head is the newest; its next head, if there may be more.
fn merge_head(cx: &Staging<'_>, work: &mut BrowseWork, head: &Head) -> Result<Option<Head>, Lookup> {
    let Some(partition) = cx.state.loaded(head.partition) else { return Ok(None) };
    let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(None) };
    let Some(next) = next_messages(cx, work, queue, partition, head)? else { return Ok(None) };
    let Some(run) = next.run else {
        return Ok(Some(Head { below: Some(next.low), is_sure: false, ..*head }));
    };
    if run.created < work.window.0 {
        return Ok(None);
    }
    let others = work.merge.peek().map_or(WallTime(0), |head| head.newest);
    if run.created < others {
        return Ok(Some(Head { newest: run.created, is_sure: true, below: Some(next.high), ..*head }));
    }
    let low = next.low.max(run.base);
    if next.is_doubtful {
        work.page.unskipped += std::mem::take(&mut work.left.0);
    }
    take_slice(cx, work, queue, partition, &run, (low, next.high))?;
    let newest = if low > run.base { run.created } else { WallTime(run.created.0.saturating_sub(1)) };
    Ok(Some(Head { newest, is_sure: false, below: Some(low), ..*head }))
}

/// Takes messages of a run into the page, or passes over them.
fn take_slice(
    cx: &Staging<'_>,
    work: &mut BrowseWork,
    queue: &Queue,
    partition: &Partition,
    run: &Run,
    (low, high): (Offset, Offset),
) -> Result<(), Lookup> {
    let count = high.0 - low.0;
    if work.left.0 >= count {
        work.left.0 -= count;
        return Ok(());
    }
    let standing = standing_in(cx, work, queue, partition)?;
    if work.standings.len() >= STANDINGS_MAX {
        work.standings.clear();
    }
    work.standings.insert(partition.id, Arc::clone(&standing));
    // A page ends early where its messages grow too large, and shows some of one run at least.
    work.bytes += run.read_bytes();
    if !work.page.slices.is_empty() && work.bytes > cx.settings.pages.bytes {
        work.page.truncated = true;
        return Ok(());
    }
    let end = Offset(high.0 - std::mem::take(&mut work.left.0));
    let first = low.max(Offset(end.0.saturating_sub(work.left.1)));
    work.left.1 -= end.0 - first.0;
    let (mark, _) = mark_at(cx.state, partition.id, first);
    work.page.slices.push(Slice {
        queue: Arc::clone(&queue.name),
        namespace: queue.namespace.clone(),
        task: queue.task.clone(),
        partition: partition.name.clone(),
        partition_id: partition.id,
        first,
        created: run.created,
        piece: cx.piece(partition.id, run, first, Offset(end.0 - 1)),
        standing: mark.map(|group| Arc::new(standing.under_mark(group))).unwrap_or(standing),
        dead: cx.state.dead_offsets(partition.id, first..end).into_iter().collect(),
    });
    Ok(())
}

/// The newest messages of a partition that are left and may have the wanted status; nothing if there are none.
fn next_messages(
    cx: &Staging<'_>,
    work: &BrowseWork,
    queue: &Queue,
    partition: &Partition,
    head: &Head,
) -> Result<Option<Next>, Lookup> {
    let below = match head.below {
        Some(below) => below,
        None => cx.created_from(partition, WallTime(work.window.1.0 + 1))?,
    };
    let below = below.min(partition.next);
    if below <= partition.start {
        return Ok(None);
    }
    let has_replays = || {
        !work.query.ignores_replays
            && (cx.state.has_marks(partition.id) || last_removal(cx.state, queue).is_some())
    };
    let certain = |low, high| Next { low, high, run: None, is_doubtful: false };
    let next = match work.query.status {
        None => {
            Some(certain(mark_at(cx.state, partition.id, Offset(below.0 - 1)).1.max(partition.start), below))
        }
        Some(Status::DeadLetter) if !has_replays() => {
            cx.state.last_dead(partition.id, partition.start, below).map(|dead| certain(dead, dead.next()))
        }
        Some(status) => {
            let standing = standing_in(cx, work, queue, partition)?;
            stretch_with(cx, partition, &standing, (status, work.query.ignores_replays), below)
        }
    };
    match next {
        Some(next) if next.low < next.high => {
            let run = cx.run_before(partition, Offset(next.high.0 - 1))?;
            Ok(run.map(|run| Next { run: Some(run), ..next }))
        }
        next => Ok(next),
    }
}

/// An offset from which on all messages are newer than a time. It is too high if the exact one would need a lookup.
fn newer_from(cx: &Staging<'_>, partition: &Partition, time: WallTime) -> Offset {
    if time >= partition.last_created {
        return partition.next;
    }
    cx.created_from(partition, WallTime(time.0 + 1)).unwrap_or_else(|lookup| match lookup {
        Lookup::Created { end, .. } => end,
        _ => partition.next,
    })
}

/// The newest messages below an offset that may have a status. An empty stretch says how far was looked.
///
/// A message's real status is never less than the one that its cursors show. Where the two can differ, every message
/// with a lesser status is therefore a candidate.
fn stretch_with(
    cx: &Staging<'_>,
    partition: &Partition,
    standing: &Standing,
    (status, ignores_replays): (Status, bool),
    below: Offset,
) -> Option<Next> {
    let certain_from =
        standing.doubtful_until(status).map_or(Offset(0), |time| newer_from(cx, partition, time));
    let mut high = below;
    for _ in 0..STRETCHES_AT_ONCE {
        if high <= partition.start {
            return None;
        }
        let last = Offset(high.0 - 1);
        let (mark, marked_from) = mark_at(cx.state, partition.id, last);
        let marked = mark.map(|group| standing.under_mark(group));
        let standing = marked.as_ref().unwrap_or(standing);
        let floor = if last < certain_from { partition.start } else { certain_from.max(partition.start) };
        let low = standing.same_down_to(last).max(marked_from).max(floor);
        let is_doubtful = last < certain_from || (mark.is_some() && status <= Status::Uncertain);
        let shown = standing.cursor_status(last);
        let is_candidate = shown == status || (is_doubtful && shown < status && !ignores_replays);
        let found = |low, high, is_doubtful| Some(Next { low, high, run: None, is_doubtful });
        match cx.state.last_dead(partition.id, low, high) {
            Some(dead) if status == Status::DeadLetter && (dead == last || !is_candidate) => {
                return found(dead, dead.next(), false);
            }
            _ if !is_candidate => high = low,
            Some(dead) if dead == last => high = dead,
            dead => return found(dead.map_or(low, Offset::next), high, is_doubtful),
        }
    }
    Some(Next { low: high, high, run: None, is_doubtful: false })
}

fn standing_in(
    cx: &Staging<'_>,
    work: &BrowseWork,
    queue: &Queue,
    partition: &Partition,
) -> Result<Arc<Standing>, Lookup> {
    match work.standings.get(&partition.id) {
        Some(standing) => Ok(Arc::clone(standing)),
        None => standing_of(cx, queue, partition).map(Arc::new),
    }
}

/// What the next partitions need to have looked up as well, so that not each of them waits for itself.
fn others_asked(cx: &Staging<'_>, work: &BrowseWork, lookup: Lookup) -> Vec<Lookup> {
    let most = usize::try_from(work.wanted()).unwrap_or(usize::MAX).min(LOOKED_UP_AT_ONCE);
    let others = work.merge.iter().take(most).filter_map(|head| {
        let partition = cx.state.resident(head.partition)?;
        let queue = cx.state.queues().get(&partition.queue)?;
        next_messages(cx, work, queue, partition, head).err()
    });
    let mut asked = vec![lookup];
    asked.extend(others.filter(|other| *other != lookup));
    asked
}
