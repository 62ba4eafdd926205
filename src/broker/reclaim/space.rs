//! Finds the segments to drop or compact, in steps that no request notices.
//!
//! Invariant: a segment is dropped only after each of its runs or stretches was examined. Counters only say where to look.
//!
//! Must not: decide what expires (`retention`), remove files (`engine`).

use comb_storage::engine::extraction::{SegmentNews, Stretch};
use comb_storage::format::delta::Delta;
use comb_storage::index::Weighed;
use comb_storage::meters::Debt;
use comb_storage::types::{FileNumber, LogTime};
use hashbrown::{HashMap, HashSet};

use super::batches::{Batches, Candidate};
use super::compaction::{CHECKED_PER_STEP, Compaction, FETCH_US, Mode, drop_segment};
use super::garbage::Garbage;
use super::liveness::{Stuck, counts, load_first};
use super::rounds::{Rounds, WORTHWHILE, Work};
use crate::staging::Staging;
use crate::state::journal::{DELTA_BYTES, Fit};

/// Time between two looks for something to do when the last one found nothing, in microseconds.
const LOOK_US: u64 = 1_000_000;

/// A segment that could not be read is left alone for so long, in microseconds.
const AGAIN_US: u64 = 600_000_000;

/// The messages of a segment are weighed again after so long, in microseconds, unless the mean size of those that went says that
/// few bytes are left: once in a sweep of retention, which takes some of them each time.
const WEIGH_US: u64 = 60_000_000;

/// On a full disk they are weighed again after so long.
const FULL_WEIGH_US: u64 = 5_000_000;

/// A segment that is being written is left when nothing in it counts and nothing was appended for so long.
const QUIET_US: u64 = 5_000_000;

/// So it is when hardly anything in it counts and so many messages do not: their rows take a megabyte of memory and more.
const DEAD_MANY: u64 = 10_000;

/// A segment with this many ids without messages is sealed too, so that their rows leave memory. It is not rewritten
/// only to move them, which would bring them back.
const BARE_MANY: u64 = 50_000;

/// A segment is rewritten when what counts in it takes less than one part in so many of its file.
pub(super) const SPARSE: u64 = 4;

/// A segment is rewritten as well when more than so much of its file is padding: one part in so many is packed. Groups
/// of one small message each fill a block with it.
const PADDED: u64 = 2;

/// That can wait until what is consumed soon is gone: so long after the last append, in microseconds.
pub(super) const PADDED_US: u64 = 600_000_000;

/// For this long after the disk was full, in microseconds, a segment is compacted as soon as that frees one part in `SPARSE`.
const SHORTAGE_US: u64 = 600_000_000;

/// On average at most one offloaded segment is compacted in this time, in microseconds. A failed read of one is repeated after it too.
const REMOTE_US: u64 = 2_000_000;

/// An offloaded segment is compacted when deleted partitions take one part in so many of it. After a queue was deleted,
/// such a segment, or a sparse local one with as much, does not wait for a batch.
const DELETED: u64 = 10;

/// The allowed segments exceed those that can wait for their batches to fill.
pub(crate) const NO_DEBT: Debt = Debt { amount: 0, allowed: 128, is_being_paid: false };

/// What is being done.
#[derive(Debug, Default)]
enum Task {
    #[default]
    Idle,
    /// Its stretches are being listed.
    Listing(Weighing),
    /// Its stretches are being checked.
    Checking(Weighing, std::vec::IntoIter<Stretch>),
    Compacting(Box<Compaction>),
}

/// What counts in a segment, as far as it was looked at.
#[derive(Debug, Default)]
struct Weighing {
    segment: FileNumber,
    /// Messages that counted before, by the index. Without any, the segment is dropped if that is right.
    known: u64,
    live: u64,
    bytes: u64,
    /// The messages and bytes of cold partitions, whether they are live or not.
    cold: (u64, u64),
    awaits_load: bool,
}

/// A segment that is left alone.
#[derive(Debug)]
struct Left {
    since: LogTime,
    /// It could not be read, so the pause is long.
    is_broken: bool,
    until: LogTime,
    /// Messages that counted in it. Once none does, nothing has to be read or moved, and it is looked at again.
    live: u64,
}

/// The state of all this.
#[derive(Debug, Default)]
pub(crate) struct Space {
    task: Task,
    /// Segments that could not be read, or that found no room.
    left: HashMap<FileNumber, Left>,
    /// Offloaded segments without live messages whose ids the archive has lost. They are dropped as if those had expired.
    without_ids: HashSet<FileNumber>,
    looked: LogTime,
    /// `Index::changes` when it was looked last.
    changes: u64,
    /// When something is known to become free.
    due: Option<LogTime>,
    /// When the shortage that a full disk began ends.
    shortage_end: LogTime,
    /// Until when a fetch from the archive is awaited.
    paused: Option<LogTime>,
    /// When the next offloaded segment may be compacted.
    remote_due: LogTime,
    garbage: Garbage,
    /// When all garbage was last counted.
    surveyed: LogTime,
    /// When the current batch of low priority began, and when the next may begin while there are pushes.
    lazy_batch: (Option<LogTime>, LogTime),
    /// A number that each deletion of a queue raises, and the segment that was active after the last one.
    deletions: (u64, FileNumber),
    /// Tiering waits for the compaction of sparse segments up to this one.
    overdue: FileNumber,
    /// How many segments the log has grown by while at least as many local ones waited for compaction. A mass deletion
    /// therefore does not slow producers that compaction outpaces.
    debt: u64,
    /// The number of segments when `debt` was updated.
    segments: Option<u64>,
    /// The current batch depends on the archive.
    is_remote_batch: bool,
}

impl Space {
    pub(crate) fn debt(&self) -> Debt {
        let is_being_paid = matches!(self.task, Task::Compacting(_)) && !self.is_remote_batch;
        Debt { amount: self.debt, is_being_paid, ..NO_DEBT }
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.task, Task::Idle)
    }

    /// When there is something to do, if nothing else happens before.
    pub(crate) fn next_due(&self, changes: u64) -> Option<LogTime> {
        match &self.task {
            _ if self.paused.is_some() => self.paused,
            Task::Checking(weighing, stretches) if stretches.len() > 0 && !weighing.awaits_load => {
                Some(LogTime(0))
            }
            Task::Compacting(compaction) => compaction.due(),
            Task::Idle if changes != self.changes => {
                self.due.into_iter().chain([self.looked.plus_us(LOOK_US)]).min()
            }
            Task::Idle => self.due,
            // Answers, or a group commit that makes room, come by themselves.
            Task::Listing(_) | Task::Checking(..) => None,
        }
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        if let Task::Compacting(compaction) = &self.task { compaction.memory_bytes() } else { 0 }
    }
}

impl Space {
    /// One step.
    pub(crate) fn tend_space(&mut self, cx: &mut Staging<'_>, rounds: &mut Rounds) {
        if let Some(news) = cx.journal.take_segment_news() {
            self.take_news(cx, news);
        }
        self.paused.take_if(|until| *until <= cx.now);
        match std::mem::take(&mut self.task) {
            task if self.paused.is_some() => self.task = task,
            Task::Idle => self.look_for_work(cx, rounds),
            Task::Checking(weighing, stretches) => self.check(cx, weighing, stretches),
            Task::Compacting(compaction) => self.compact(cx, compaction),
            task @ Task::Listing(_) => self.task = task,
        }
        // The segments of a batch share their checkpoints.
        let drops_more = matches!(&self.task, Task::Compacting(compaction) if compaction.segments() > 1);
        let needs_commit = (!drops_more && cx.journal.hurry_removal()) || cx.journal.renewal_needs_commit();
        if needs_commit && cx.journal.fits(0, DELTA_BYTES) == Fit::Now {
            // Two checkpoints have to be taken at two groups; nobody else brings one now.
            let state = &*cx.state;
            let (queue, partition, group) = (state.next_queue(), state.next_partition(), state.next_group());
            cx.stage(&Delta::NextIds { queue, partition, group });
        }
    }

    fn take_news(&mut self, cx: &mut Staging<'_>, news: SegmentNews) {
        match (news, &mut self.task) {
            (news, Task::Compacting(compaction)) => compaction.receive(news),
            (SegmentNews::Stretches(stretches), Task::Listing(asked)) => {
                let segment = asked.segment;
                let weighing = Weighing { segment, known: asked.known, ..Weighing::default() };

                self.garbage.contents.remove(&segment);
                self.task = match stretches {
                    Ok(stretches) => Task::Checking(weighing, stretches.into_iter()),
                    Err(error) if error.is_pending() => {
                        self.paused = Some(cx.now.plus_us(FETCH_US));
                        Task::Idle
                    }
                    Err(error) => self.give_up(cx, segment, &error.to_string()),
                };
            }
            _ => {} // of a task that was given up
        }
    }

    fn give_up(&mut self, cx: &Staging<'_>, segment: FileNumber, error: &str) -> Task {
        let is_lost = cx.tier.is_remote(segment) && cx.tier.fetcher.is_lost(segment);
        if is_lost && cx.state.index().live(segment) == 0 && self.without_ids.insert(segment) {
            return Task::Idle;
        }
        if cx.tier.is_remote(segment) && cx.tier.fetcher.is_failing(segment) {
            self.remote_due = cx.now.plus_us(REMOTE_US);
            return self.leave(cx, segment, 5 * REMOTE_US);
        }
        tracing::error!(
            "segment {segment} cannot be freed: {error}; retrying in ten minutes. If this persists, run `combctl verify`"
        );
        self.leave(cx, segment, AGAIN_US)
    }

    fn leave(&mut self, cx: &Staging<'_>, segment: FileNumber, pause_us: u64) -> Task {
        let left = Left {
            since: cx.now,
            is_broken: pause_us == AGAIN_US,
            until: cx.now.plus_us(pause_us),
            live: cx.state.index().live(segment),
        };
        self.left.insert(segment, left);
        Task::Idle
    }

    fn look_for_work(&mut self, cx: &mut Staging<'_>, rounds: &mut Rounds) {
        let now = cx.now;
        let changes = cx.state.index().changes();
        if cx.journal.is_full() {
            if self.shortage_end <= now {
                self.due = Some(now);
            }
            self.shortage_end = now.plus_us(SHORTAGE_US);
        }
        let is_short = now < self.shortage_end;
        let deletions = cx.state.next_queue().0.saturating_sub(cx.state.queues().len() as u64);
        if deletions != self.deletions.0 {
            self.deletions = (deletions, cx.journal.active_segment());
        }
        let overdue = cx.journal.tier().overdue();
        let is_due = std::mem::replace(&mut self.overdue, overdue) < overdue
            || rounds.take_turn()
            || self.due.is_some_and(|due| due <= now)
            || (changes != self.changes && self.looked.plus_us(LOOK_US) <= now);
        if !is_due {
            return;
        }
        self.left.retain(|_, left| left.until > now);
        self.without_ids.retain(|number| cx.state.index().segment(*number).is_some());
        self.garbage.contents.retain(|number, _| cx.state.index().segment(*number).is_some());
        let pushed = cx.state.index().segments().map(|(_, segment)| segment.last_logged()).max();
        let rests = pushed.unwrap_or_default().plus_us(QUIET_US);
        let (engine, rows_max) = (&mut *cx.journal, cx.memory.segment_rows_max());
        let horizons = cx.state.queues().values().map(|queue| queue.options.id_horizon_seconds());
        let horizon = horizons.max().unwrap_or(0);
        self.garbage.ids_since = now.minus_seconds(horizon);
        let mut due: Option<LogTime> = None;
        let mut wait = |time: LogTime| due = Some(due.map_or(time, |due| due.min(time)));
        // Weighing comes last: it gives nothing back by itself.
        let mut unknown = None;
        let (mut local_candidates, mut free_segment) = (0, None);
        // In a shortage: the segment whose compaction frees the most.
        let mut best: Option<(u64, FileNumber, u64)> = None;
        // On a full disk, even a small gain is better than rejected pushes.
        let worthwhile = if engine.is_full() && !engine.keeps_last_segment() { WORTHWHILE } else { SPARSE };
        let mut batches =
            Batches::new(engine.segment_bytes(), if is_short { 0 } else { engine.spare_bytes() });
        for (number, segment) in cx.state.index().segments() {
            if number == engine.active_segment() {
                let (live, messages) = (segment.live(), segment.messages());
                let is_empty = live == 0 && messages > 0;
                let is_waste = live * SPARSE < messages && messages - live >= DEAD_MANY;
                let quiet = segment.last_logged().plus_us(QUIET_US);
                let is_ids = segment.bare() >= BARE_MANY.max(live * SPARSE) && !engine.is_full();
                match is_empty || is_waste || is_ids {
                    true if quiet <= now => engine.roll_soon(),
                    true => wait(quiet),
                    false => {}
                }
                continue;
            }
            if !segment.is_indexed() {
                continue;
            }
            let live = segment.live();
            if let Some(left) = self.left.get(&number)
                && (live > 0 || left.live == 0)
            {
                wait(left.until);
                continue;
            }
            let is_remote = engine.tier().is_remote(number);
            // During an outage, local segments must get their turn.
            if is_remote && now < self.remote_due && engine.tier().fetcher.is_failing(number) {
                wait(self.remote_due);
                continue;
            }
            // Then nobody asks for an id in it any more.
            let free = segment.last_logged().plus_seconds(horizon).plus_us(1);
            let is_free = live == 0 && (free <= now || self.without_ids.contains(&number));
            if live == 0 && !is_free {
                wait(free);
            }
            let file_bytes = if is_remote { segment.packed_bytes() } else { engine.file_bytes(number) };
            // With little memory, segments are sealed by the size of their index. A copy of such a segment is no fuller.
            let is_ids =
                segment.bare() >= BARE_MANY && live == segment.messages() && free > now && !engine.is_full();
            // Expired ids are not copied.
            let bare = if free > now { segment.bare() } else { 0 };
            let expired_bytes = if free > now { 0 } else { segment.bare_bytes() };
            if bare > 0 {
                wait(free);
            }
            // The same if it was sealed by the number of its partitions.
            let runs =
                cx.state.index().runs_of(number) * live / (segment.messages() + segment.bare() - bare).max(1);
            let seals_early = cx.state.store.is_used() || (cx.state.is_crowded() && cx.state.can_page());
            let has_many = |parts: u64| seals_early && runs * parts >= cx.state.store.limits.resident as u64;
            let peak_bytes = segment.peak_bytes_of(live + bare);
            let is_dense = |parts: u64| is_ids || has_many(parts) || peak_bytes * parts >= rows_max;
            let is_sparse = |bytes: u64| (bytes - expired_bytes) * SPARSE < file_bytes && !is_dense(SPARSE);
            let has_survivors = segment.has_survivors();
            let is_padded = segment.packed_bytes() * PADDED < file_bytes
                && !is_dense(PADDED)
                && (is_short || !has_survivors);
            let settles = segment.last_logged().plus_us(PADDED_US);
            if is_padded && settles > now {
                wait(settles);
            }
            let is_light = is_sparse(segment.useful_bytes_max()) || (is_padded && settles <= now);
            let deleted_bytes = self.garbage.contents.get(&number).map_or(0, |it| it.deleted);
            let is_deleted = deleted_bytes * DELETED >= segment.packed_bytes();
            let is_light = is_light || (is_remote && is_deleted);
            let mut is_unknown = live > 0 && segment.is_lighter();
            if is_unknown {
                let pause_us = if is_short { FULL_WEIGH_US } else { WEIGH_US };
                let again = segment.weighed().map_or(now, |at| at.plus_us(pause_us));
                is_unknown = again <= now || (!is_light && is_sparse(segment.useful_bytes()));
                wait(again);
            }
            if is_free {
                free_segment = Some(number);
                break;
            }
            if is_unknown {
                unknown.get_or_insert(number);
            }
            let ids_bytes = if free > now { segment.ids_bytes_max() } else { 0 };
            let moved = segment.useful_bytes_max() - expired_bytes + ids_bytes;
            // Moved runs are stored uncompressed at first, so they can take more space than their segment frees.
            if is_short
                && engine.compressed_bytes(number).is_some_and(|stored| moved > stored - stored / SPARSE)
            {
                wait(self.shortage_end);
                continue;
            }
            let freed = segment.packed_bytes().saturating_sub(moved);
            let pays = freed * worthwhile >= file_bytes && peak_bytes <= rows_max - rows_max / SPARSE;
            if is_short && live > 0 && !is_light && pays && !is_remote {
                best = best.max(Some((freed, number, moved)));
            }
            if is_light {
                // Asking about a further segment could take one from the reserve without need.
                if is_short && batches.candidates() > 0 {
                    break;
                }
                if (is_remote && (now < self.remote_due || engine.is_full())) || !engine.can_move(moved) {
                    wait(now.plus_us(LOOK_US));
                    continue;
                }
                // Without pushes, no further segments are coming that it could wait for.
                let is_late = rests <= now || number <= self.overdue;
                if !is_late {
                    wait(rests);
                }
                local_candidates += u64::from(!is_remote);
                batches.add(Candidate {
                    segment: number,
                    message_bytes: (segment.useful_bytes() - segment.bare_bytes()).max(live),
                    id_bytes: moved,
                    has_survivors,
                    is_remote,
                    is_urgent: (is_late && !has_survivors)
                        || (number <= self.deletions.1 && (is_deleted || live == 0)),
                });
            }
        }
        if let Some(number) = free_segment {
            return self.begin(cx, Work::Weigh(number), Mode::default());
        }
        engine.meters().rewrites.waiting_segments.set(batches.candidates());
        let count = cx.state.index().segment_count();
        let before = self.segments.replace(count).unwrap_or(count);
        self.debt = (self.debt + count).saturating_sub(before).min(local_candidates);
        let is_usable =
            |number, begun| self.left.get(&number).is_none_or(|it| it.is_broken && it.since < begun);
        let mut work =
            batches.due().map(Work::Compact).or_else(|| rounds.advance(cx, &self.garbage, is_usable));
        // The worst segments are known only when all are weighed, but that may never end.
        let is_next = work.is_none() && unknown.is_none();
        if is_next || self.surveyed.plus_us(WEIGH_US) <= now {
            self.surveyed = now;
            let (worst, again) = self.garbage.worst(cx, |number| !self.left.contains_key(&number));
            again.into_iter().for_each(&mut wait);
            let allowed = self.shortage_end.max(self.lazy_batch.1.min(rests));
            match worst.is_empty() || work.is_some() {
                true => {}
                false if allowed > now => wait(allowed),
                false => (work, self.lazy_batch.0) = (Some(Work::Compact(worst)), Some(now)),
            }
        }
        let work = work.or(unknown.map(Work::Weigh)).or_else(|| {
            let (_, number, moved) = best?;
            wait(now.plus_us(LOOK_US));
            cx.journal.can_move(moved).then(|| Work::Compact(vec![number]))
        });
        if let Some(work) = work {
            return self.begin(cx, work, rounds.mode());
        }
        self.looked = now;
        self.changes = changes;
        self.due = due;
    }

    fn begin(&mut self, cx: &mut Staging<'_>, work: Work, mode: Mode) {
        self.task = match work {
            Work::Weigh(segment) => {
                cx.journal.list(segment);
                Task::Listing(Weighing {
                    segment,
                    known: cx.state.index().live(segment),
                    ..Weighing::default()
                })
            }
            Work::Compact(segments) => {
                self.is_remote_batch = segments.iter().any(|segment| cx.journal.tier().is_remote(*segment));
                if self.is_remote_batch {
                    self.remote_due = cx.now.plus_us(REMOTE_US * segments.len() as u64);
                }
                Task::Compacting(Compaction::new(segments, mode))
            }
        };
    }

    fn check(
        &mut self,
        cx: &mut Staging<'_>,
        mut weighing: Weighing,
        mut stretches: std::vec::IntoIter<Stretch>,
    ) {
        let segment = weighing.segment;
        weighing.awaits_load = false;
        for _ in 0..CHECKED_PER_STEP {
            // A weight is an estimate, so partitions are loaded only before the segment is dropped.
            match load_first(
                cx.state,
                stretches
                    .as_slice()
                    .iter()
                    .map(|stretch| stretch.partition)
                    .take_while(|_| weighing.known == 0),
            ) {
                Ok(()) => {}
                Err(Stuck::Broken(error)) => return self.task = self.give_up(cx, segment, &error),
                Err(_) => {
                    weighing.awaits_load = true;
                    break;
                }
            }
            let Some(stretch) = stretches.next() else { break };
            if cx.state.is_cold(stretch.partition) {
                weighing.cold =
                    (weighing.cold.0 + stretch.end.0 - stretch.base.0, weighing.cold.1 + stretch.bytes);
            }
            let live = counts(cx, segment, &stretch);
            weighing.live += live;
            let bytes = stretch.bytes * live / (stretch.end.0 - stretch.base.0).max(1);
            self.garbage.contents.entry(segment).or_default().add(cx, segment, &stretch, bytes);
            weighing.bytes += bytes;
        }
        self.due = Some(cx.now); // there may be more to do right away
        let is_to_go = weighing.known == 0 && weighing.live == 0;
        let counted = cx.state.index().live(segment);
        if stretches.len() > 0 || (is_to_go && !drop_segment(cx, segment, counted)) {
            self.task = Task::Checking(weighing, stretches);
        } else if !is_to_go {
            let index = cx.state.index_mut();
            if weighing.known == 0 {
                index.set_live(segment, weighing.live);
            }
            // If messages ceased to count meanwhile, it is lighter than that.
            let live = if weighing.known == 0 { weighing.live } else { weighing.known };
            let (cold_messages, cold_bytes) = weighing.cold;
            let cold_bytes =
                cold_bytes * live.saturating_sub(weighing.live).min(cold_messages) / cold_messages.max(1);
            index.set_weighed(segment, Weighed { live, bytes: weighing.bytes + cold_bytes, at: cx.now });
        }
    }

    fn compact(&mut self, cx: &mut Staging<'_>, mut compaction: Box<Compaction>) {
        // A full disk needs each segment back before the next one takes space.
        let is_abandoned = cx.journal.is_full() && compaction.segments() > 1;
        self.task = match if is_abandoned { Ok(true) } else { compaction.step(cx) } {
            Ok(false) => return self.task = Task::Compacting(compaction),
            Ok(true) => Task::Idle,
            Err((segment, Stuck::Broken(error))) => self.give_up(cx, segment, &error),
            // Other segments may be free to go meanwhile.
            Err((segment, _)) => {
                cx.journal.want_relief();
                self.leave(cx, segment, LOOK_US)
            }
        };
        if let Some(begun) = self.lazy_batch.0.take() {
            self.lazy_batch.1 = cx.now.plus_us(3 * (cx.now.0 - begun.0));
        }
        self.due = Some(cx.now);
    }
}
