//! Space: segments that hold nothing that counts are dropped, and what counts in those that hold little moves on.
//!
//! Purpose: one segment at a time, in steps that no command notices.
//!
//! Invariants:
//! - What is dropped was looked at run by run, or stretch by stretch: counters only say where to look.
//! - Every message that counts is staged again before the record that drops its segment, so a crash in between finds
//!   both copies and takes the later one.
//! - An id that deduplication or an acknowledgement may still ask for is kept without its message.
//!
//! Must not: decide what expires (`retention`), remove files (`engine`).

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashMap;

use crate::broker::staging::Staging;
use crate::broker::state::State;
use crate::broker::state::cursors::live_lease;
use crate::broker::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::engine::commit::Engine;
use crate::engine::machine::Machine;
use crate::engine::space::{SegmentNews, Stretch};
use crate::format::delta::Delta;
use crate::format::run::{
    BARE_BYTES, Packing, RUN_HEADER_BYTES, RunForm, RunHeader, RunItem, Runs, put_bare,
};
use crate::index::Weighed;
use crate::index::runs::Place;
use crate::io::{Ring, Unavailable};
use crate::types::{FileNumber, LogTime, Offset, PartitionId};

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

/// Bytes that one step moves, about: a fraction of a group commit.
const MOVED_PER_STEP: u64 = 256 << 10;

/// Stretches that one step checks: about 50 µs.
const CHECKED_PER_STEP: usize = 512;

/// A segment is rewritten when what counts in it takes less than one part in so many of its file.
pub(super) const SPARSE: u64 = 4;

/// A segment is rewritten as well when more than so much of its file is padding: one part in so many is packed. Groups
/// of one small message each fill a block with it.
const PADDED: u64 = 2;

/// That can wait until what is consumed soon is gone: so long after the last append, in microseconds.
const PADDED_US: u64 = 600_000_000;

/// For this long after the disk was full, in microseconds, a segment is compacted as soon as that frees one part in `SPARSE`.
const SHORTAGE_US: u64 = 600_000_000;

/// At most one offloaded segment is compacted in this time, in microseconds. A failed read of one is repeated after it too.
const REMOTE_US: u64 = 2_000_000;

/// How long work pauses while its data is being fetched, in microseconds.
const FETCH_US: u64 = 20_000;

/// An offloaded segment is compacted when deleted partitions take one part in so many of it.
const DELETED: u64 = 10;

/// What is being done.
#[derive(Debug, Default)]
enum Task {
    #[default]
    Idle,
    /// Its stretches are being listed.
    Listing(Weighing),
    /// Its stretches are being checked.
    Checking(Weighing, std::vec::IntoIter<Stretch>),
    /// What counts in it moves on.
    Rewriting(Box<Rewriting>),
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

#[derive(Debug)]
struct Rewriting {
    segment: FileNumber,
    /// Where each body begins in the segment, and the body.
    frames: VecDeque<(u64, Bytes)>,
    /// Bytes of the first frame that are done.
    done: usize,
    /// Frames are on their way.
    asked: bool,
    /// There was no room for the next run: the next group commit, or the next segment, makes some.
    waits: bool,
    more: bool,
    /// Runs that were seen.
    runs: u64,
    moved: u64,
    bare: u64,
}

/// What becomes of a run whose segment goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Gone,
    Moved,
    /// Its ids stay.
    Bare,
}

/// A segment that is left alone.
#[derive(Debug)]
struct Left {
    until: LogTime,
    /// Messages that counted in it. Once none does, nothing has to be read or moved, and it is looked at again.
    live: u64,
}

/// Why a run does not move now.
enum Stuck {
    /// The next group commit, or the next segment, makes room.
    Later,
    /// The disk is full, and what is left of the last segment is too small.
    Full,
    /// It cannot be moved.
    Broken(String),
}

/// The state of all this.
#[derive(Debug, Default)]
pub(in crate::broker) struct Space {
    task: Task,
    /// Segments that could not be read, or that found no room.
    left: HashMap<FileNumber, Left>,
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
    /// The bytes of deleted partitions in the segments that were weighed.
    deleted: HashMap<FileNumber, u64>,
}

impl Space {
    /// When there is something to do, if nothing else happens before.
    pub(in crate::broker) fn next_due(&self, changes: u64) -> Option<LogTime> {
        match &self.task {
            _ if self.paused.is_some() => self.paused,
            Task::Checking(weighing, stretches) if stretches.len() > 0 && !weighing.awaits_load => {
                Some(LogTime(0))
            }

            Task::Rewriting(rewriting) if !rewriting.frames.is_empty() && !rewriting.waits => {
                Some(LogTime(0))
            }
            Task::Idle if changes != self.changes => Some(self.looked.plus_us(LOOK_US)),
            Task::Idle => self.due,
            // Answers, or a group commit that makes room, come by themselves.
            Task::Listing(_) | Task::Checking(..) | Task::Rewriting(_) => None,
        }
    }
}

impl Space {
    /// One step.
    pub(in crate::broker) fn tend_space(&mut self, cx: &mut Staging<'_, Engine<impl Ring>>) {
        for news in cx.journal.take_segment_news() {
            self.take_news(cx, news);
        }
        self.paused.take_if(|until| *until <= cx.now);
        match std::mem::take(&mut self.task) {
            task if self.paused.is_some() => self.task = task,
            Task::Idle => self.look_for_work(cx),
            Task::Checking(weighing, stretches) => self.check(cx, weighing, stretches),
            Task::Rewriting(rewriting) => self.rewrite(cx, rewriting),
            task @ Task::Listing(_) => self.task = task,
        }
        if cx.journal.hurry_removal() && cx.journal.fits(0, DELTA_BYTES) == Fit::Now {
            // Two checkpoints have to be taken at two groups; nobody else brings one now.
            let state = &*cx.state;
            let (queue, partition, group) = (state.next_queue, state.next_partition, state.next_group);
            cx.stage(&Delta::NextIds { queue, partition, group });
        }
    }

    fn take_news(&mut self, cx: &mut Staging<'_, Engine<impl Ring>>, news: SegmentNews) {
        match (news, &mut self.task) {
            (SegmentNews::Listed { segment, stretches }, Task::Listing(asked))
                if asked.segment == segment =>
            {
                let weighing = Weighing { segment, known: asked.known, ..Weighing::default() };

                self.deleted.remove(&segment);
                self.task = match stretches {
                    Ok(stretches) => Task::Checking(weighing, stretches.into_iter()),
                    Err(error) => self.give_up(cx, segment, &error),
                };
            }
            (SegmentNews::Collected { segment, frames, more }, Task::Rewriting(rewriting))
                if rewriting.segment == segment =>
            {
                rewriting.asked = false;
                rewriting.more = more;
                match frames {
                    Ok(frames) if frames.is_empty() && more => self.paused = Some(cx.now.plus_us(FETCH_US)),
                    Ok(frames) => rewriting.frames.extend(frames),
                    Err(error) => self.task = self.give_up(cx, segment, &error),
                }
            }
            _ => {} // of a task that was given up
        }
    }

    fn give_up(&mut self, cx: &Staging<'_, Engine<impl Ring>>, segment: FileNumber, error: &str) -> Task {
        if Unavailable::from_text(error) == Unavailable::Pending {
            self.paused = Some(cx.now.plus_us(FETCH_US));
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

    fn leave(&mut self, cx: &Staging<'_, Engine<impl Ring>>, segment: FileNumber, pause_us: u64) -> Task {
        let left = Left { until: cx.now.plus_us(pause_us), live: cx.state.index.live(segment) };
        self.left.insert(segment, left);
        Task::Idle
    }

    fn look_for_work(&mut self, cx: &mut Staging<'_, Engine<impl Ring>>) {
        let now = cx.now;
        let changes = cx.state.index.changes();
        if cx.journal.is_full() {
            if self.shortage_end <= now {
                self.due = Some(now);
            }
            self.shortage_end = now.plus_us(SHORTAGE_US);
        }
        let is_short = now < self.shortage_end;
        let is_due = self.due.is_some_and(|due| due <= now)
            || (changes != self.changes && self.looked.plus_us(LOOK_US) <= now);
        if !is_due {
            return;
        }
        self.left.retain(|_, left| left.until > now);
        let (engine, rows_max) = (&mut cx.journal, cx.memory.segment_rows_max());
        let horizons = cx.state.queues.values().map(|queue| queue.options.id_horizon_seconds());
        let horizon = horizons.max().unwrap_or(0);
        let mut due: Option<LogTime> = None;
        let mut wait = |time: LogTime| due = Some(due.map_or(time, |due| due.min(time)));
        // Weighing comes last: it gives nothing back by itself.
        let mut unknown = None;
        // In a shortage: the segment whose compaction frees the most.
        let mut best: Option<(u64, FileNumber, u64)> = None;
        for (number, segment) in cx.state.index.segments() {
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
            let is_free = live == 0 && free <= now;
            if live == 0 && !is_free {
                wait(free);
            }
            let file_bytes = if is_remote { segment.packed_bytes() } else { engine.file_bytes(number) };
            // With little memory, segments are sealed by the size of their index. A copy of such a segment is no fuller.
            let is_ids =
                segment.bare() >= BARE_MANY && live == segment.messages() && free > now && !engine.is_full();
            if is_ids {
                wait(free);
            }
            // The same if it was sealed by the number of its partitions.
            let runs = cx.state.index.runs_of(number) * live / segment.messages().max(1);
            let seals_early = cx.state.store.is_used() || (cx.state.is_crowded() && cx.state.can_page());
            let has_many = |parts: u64| seals_early && runs * parts >= cx.state.store.limits.resident as u64;
            let is_dense =
                |parts: u64| is_ids || has_many(parts) || segment.live_peak_bytes() * parts >= rows_max;
            let is_sparse = |bytes: u64| bytes * SPARSE < file_bytes && !is_dense(SPARSE);
            let is_padded = segment.packed_bytes() * PADDED < file_bytes && !is_dense(PADDED);
            let settles = segment.last_logged().plus_us(PADDED_US);
            if is_padded && settles > now {
                wait(settles);
            }
            let is_light = is_sparse(segment.useful_bytes_max()) || (is_padded && settles <= now);
            let is_light = is_light
                || (is_remote
                    && self.deleted.get(&number).is_some_and(|bytes| bytes * DELETED >= file_bytes));
            let mut is_unknown = live > 0 && segment.is_lighter() && !is_light;
            if is_unknown {
                let pause_us = if is_short { FULL_WEIGH_US } else { WEIGH_US };
                let again = segment.weighed().map_or(now, |at| at.plus_us(pause_us));
                is_unknown = again <= now || is_sparse(segment.useful_bytes());
                wait(again);
            }
            if is_free {
                engine.list(number);
                self.task = Task::Listing(Weighing { segment: number, known: 0, ..Weighing::default() });
                return;
            }
            if is_unknown {
                unknown.get_or_insert((number, live));
            }
            let ids_bytes = if free > now { segment.ids_bytes_max() } else { 0 };
            let moved = segment.useful_bytes_max() + ids_bytes;
            // Moved runs are stored uncompressed at first, so they can take more space than their segment frees.
            if is_short
                && engine.compressed_bytes(number).is_some_and(|stored| moved > stored - stored / SPARSE)
            {
                wait(self.shortage_end);
                continue;
            }
            let freed = segment.packed_bytes().saturating_sub(moved);
            let pays =
                freed * SPARSE >= file_bytes && segment.live_peak_bytes() <= rows_max - rows_max / SPARSE;
            if is_short && live > 0 && !is_light && pays && !is_remote {
                best = best.max(Some((freed, number, moved)));
            }
            if is_light {
                if (is_remote && (now < self.remote_due || engine.is_full())) || !engine.can_move(moved) {
                    wait(now.plus_us(LOOK_US));
                    continue;
                }
                if is_remote {
                    self.remote_due = now.plus_us(REMOTE_US);
                }
                self.task = begin_rewrite(engine, number);
                return;
            }
        }
        if let Some((segment, known)) = unknown {
            engine.list(segment);
            self.task = Task::Listing(Weighing { segment, known, ..Weighing::default() });
            return;
        }
        if let Some((_, number, moved)) = best {
            if engine.can_move(moved) {
                self.task = begin_rewrite(engine, number);
                return;
            }
            wait(now.plus_us(LOOK_US));
        }
        self.looked = now;
        self.changes = changes;
        self.due = due;
    }

    /// How many messages of a stretch count. A lease over offsets that are gone counts as one: the ids are asked for.
    fn counts(&self, cx: &Staging<'_, Engine<impl Ring>>, segment: FileNumber, stretch: &Stretch) -> u64 {
        let state = &*cx.state;
        let Stretch { partition, base, end, .. } = *stretch;
        let Some(partition) = state.partitions.get(&partition) else { return 0 };
        if !state.queues.contains_key(&partition.queue) {
            return 0;
        }
        let here = partition.spans.overlap(segment, base.max(partition.start), end);
        if partition.dead_letters_of().is_some() {
            return if here == 0 { 0 } else { state.count_copies(partition.id, base..end) };
        }
        if here > 0 { here } else { u64::from(self.is_leased(cx, partition.id, base, end)) }
    }

    /// Whether a live lease is over offsets that are gone.
    fn is_leased(
        &self,
        cx: &Staging<'_, Engine<impl Ring>>,
        partition: PartitionId,
        base: Offset,
        end: Offset,
    ) -> bool {
        let state = &*cx.state;
        let Some(known) = state.partitions.get(&partition) else { return false };
        let Some(queue) = state.queues.get(&known.queue) else { return false };
        queue.groups.values().any(|group| {
            let cursor = state.cursors.get(&(partition, *group));
            let lease = cursor.and_then(|cursor| live_lease(&cursor, cx.now).map(|lease| (cursor, lease)));
            lease.is_some_and(|(cursor, lease)| cursor.next < end && lease.end >= base)
        })
    }

    fn check(
        &mut self,
        cx: &mut Staging<'_, Engine<impl Ring>>,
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
            let live = self.counts(cx, segment, &stretch);
            weighing.live += live;
            let queue = cx.state.partitions.get(&stretch.partition).map(|partition| partition.queue);
            if !cx.state.is_cold(stretch.partition)
                && queue.is_none_or(|queue| !cx.state.queues.contains_key(&queue))
            {
                *self.deleted.entry(segment).or_default() += stretch.bytes;
            }
            weighing.bytes += stretch.bytes * live / (stretch.end.0 - stretch.base.0).max(1);
        }
        self.looked = LogTime(0); // there may be more to do right away
        let is_to_go = weighing.known == 0 && weighing.live == 0;
        if stretches.len() > 0 || (is_to_go && !self.drop_segment(cx, segment)) {
            self.task = Task::Checking(weighing, stretches);
        } else if !is_to_go {
            let index = &mut cx.state.index;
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

    /// Drops a segment in which nothing counts. `false`: there is no room for the record now.
    fn drop_segment(&mut self, cx: &mut Staging<'_, Engine<impl Ring>>, segment: FileNumber) -> bool {
        if cx.journal.fits(0, DELTA_BYTES) == Fit::Later {
            return false;
        }
        cx.stage(&Delta::SegmentsDropped { first: segment, last: segment });
        cx.journal.drop_segment(segment);
        self.deleted.remove(&segment);
        true
    }

    fn rewrite(&mut self, cx: &mut Staging<'_, Engine<impl Ring>>, mut rewriting: Box<Rewriting>) {
        rewriting.waits = false;
        let mut moved = 0;
        while moved < MOVED_PER_STEP
            && let Some((_, body)) = rewriting.frames.front()
        {
            let rest = body.slice(rewriting.done..);
            let Some(item) = Runs::new(&rest).next() else {
                rewriting.frames.pop_front();
                rewriting.done = 0;
                continue;
            };
            let item = match item {
                Ok(item) => item,
                Err(error) => {
                    self.task = self.give_up(cx, rewriting.segment, &error.to_string());
                    return;
                }
            };
            let bodies = [&rest].into_iter().chain(rewriting.frames.iter().skip(1).map(|(_, body)| body));
            let upcoming =
                bodies.flat_map(|body| Runs::new(body).map_while(Result::ok)).map(|run| run.header.partition);
            match load_first(cx.state, upcoming).and_then(|()| self.move_run(cx, rewriting.segment, &item)) {
                Ok((fate, bytes)) => {
                    moved += bytes;
                    rewriting.moved += if fate == Fate::Moved { bytes } else { 0 };
                    rewriting.bare += if fate == Fate::Bare { bytes } else { 0 };
                }
                // Others may be free to go meanwhile. An answer that is under way must not be taken for one of the next try.
                Err(Stuck::Full) if !rewriting.asked => {
                    cx.journal.want_relief();
                    self.task = self.leave(cx, rewriting.segment, LOOK_US);
                    return;
                }
                Err(Stuck::Later | Stuck::Full) => {
                    rewriting.waits = true;
                    break;
                }
                Err(Stuck::Broken(error)) => {
                    self.task = self.give_up(cx, rewriting.segment, &error);
                    return;
                }
            }
            rewriting.done += RUN_HEADER_BYTES + item.entries.len();
            rewriting.runs += 1;
        }
        let segment = rewriting.segment;
        if rewriting.more && !rewriting.asked && rewriting.frames.len() < 2 {
            rewriting.asked = true;
            cx.journal.collect(segment, false);
        }
        let is_done = rewriting.frames.is_empty() && !rewriting.more && !rewriting.asked;
        let known = cx.state.index.runs_of(segment);
        if is_done && rewriting.runs < known {
            // Its end was lost, which looks like the end of a file that was left without a seal.
            let error = format!(
                "it is truncated: it has {} runs of messages, but its index lists {known}",
                rewriting.runs
            );
            self.task = self.give_up(cx, segment, &error);
            return;
        }
        if is_done && self.drop_segment(cx, segment) {
            self.looked = LogTime(0); // there may be more to do right away
            let Rewriting { moved, bare, .. } = *rewriting;
            tracing::info!(%segment, moved, bare, "compacted a segment");
            return;
        }
        self.task = Task::Rewriting(rewriting);
    }

    fn fate(&self, cx: &Staging<'_, Engine<impl Ring>>, segment: FileNumber, run: &RunHeader) -> Fate {
        let state = &*cx.state;
        let Some(partition) = state.partitions.get(&run.partition) else {
            // Tombstones, and the ids that they lead to. Those of a deleted queue cannot be told from them.
            let is_needed = cx.tombstones_since().is_some_and(|since| run.logged >= since);
            return if is_needed { Fate::Bare } else { Fate::Gone };
        };
        let Some(queue) = state.queues.get(&partition.queue) else { return Fate::Gone };
        // Elsewhere is a later copy.
        let is_here = partition.spans.overlap(segment, run.base, run.end()) > 0;
        if partition.dead_letters_of().is_some() {
            let copy = state.first_copy(run.partition, run.base..run.end());
            return if is_here && copy.is_some() { Fate::Moved } else { Fate::Gone };
        }
        if run.form != RunForm::Bare && run.end() > partition.start {
            return if is_here { Fate::Moved } else { Fate::Gone };
        }
        let horizon = queue.options.id_horizon_seconds();
        let is_known = run.logged >= cx.now.minus_seconds(horizon)
            || self.is_leased(cx, run.partition, run.base, run.end());
        if is_known { Fate::Bare } else { Fate::Gone }
    }

    /// Stages a run again, or its ids, if they count. What became of it, and the bytes that it took.
    fn move_run(
        &mut self,
        cx: &mut Staging<'_, Engine<impl Ring>>,
        segment: FileNumber,
        item: &RunItem<'_>,
    ) -> Result<(Fate, u64), Stuck> {
        let fate = self.fate(cx, segment, &item.header);
        let mut ids = Vec::new();
        item.ids(&mut ids).map_err(|error| Stuck::Broken(error.to_string()))?;
        let bare = bare_entries(&ids);
        let (form, packing, entries) = match fate {
            Fate::Gone => return Ok((fate, 0)),
            Fate::Moved => (RunForm::Moved, item.header.packing, item.entries),
            Fate::Bare => (RunForm::Bare, Packing::NONE, bare.as_slice()),
        };
        let bytes = (RUN_HEADER_BYTES + entries.len()) as u64;
        match cx.journal.fits(bytes, 0) {
            // On a full disk it goes where dead letters may go, because it gives back more than it takes.
            Fit::Now | Fit::Full { copies: true, .. } => {}
            Fit::Later => return Err(Stuck::Later),
            Fit::Full { .. } => return Err(Stuck::Full),
            Fit::TooLarge { limit } => {
                let error = format!(
                    "a run of {bytes} bytes exceeds the commit size limit of {limit} (limits.atomic_group_bytes)"
                );
                return Err(Stuck::Broken(error));
            }
        }
        let length = u32::try_from(entries.len()).expect("a run in memory is below 4 GiB");
        let run = RunHeader { form, packing, bytes: length, ..item.header };
        let place: Place = Engine::stage_run(cx.journal, &run, &[entries]);
        if let Err(error) = cx.state.apply_run(&run, &ids, place) {
            unreachable!("a run that was there must apply again: {error}: {run:?}");
        }
        Ok((fate, bytes))
    }
}

/// Has the first of these partitions loaded if it is cold, and some of the others with it.
fn load_first(state: &State, ids: impl Iterator<Item = PartitionId>) -> Result<(), Stuck> {
    let mut ids = ids.peekable();
    match state.store.is_used().then(|| ids.peek().copied()).flatten().filter(|id| state.is_cold(*id)) {
        None => Ok(()),
        Some(id) if state.store.is_unreadable(id) => {
            Err(Stuck::Broken(format!("partition {id} cannot be loaded")))
        }
        Some(_) if state.store.is_loading() => Err(Stuck::Later),
        Some(_) => state.need_next(ids).map_err(|_| Stuck::Later),
    }
}

fn begin_rewrite(engine: &mut Engine<impl Ring>, segment: FileNumber) -> Task {
    engine.collect(segment, true);
    Task::Rewriting(Box::new(Rewriting {
        segment,
        frames: VecDeque::new(),
        done: 0,
        asked: true,
        waits: false,
        more: true,
        runs: 0,
        moved: 0,
        bare: 0,
    }))
}

fn bare_entries(ids: &[(crate::types::IdHash, crate::types::MessageId)]) -> Vec<u8> {
    let mut entries = Vec::with_capacity(ids.len() * BARE_BYTES);
    for (hash, id) in ids {
        put_bare(*hash, *id, &mut entries);
    }
    entries
}
