//! Compaction on request, and the leader's part of a round of erasure (`docs/adr/0099`).
//!
//! A pass waits for the sweeps that remove what is already invisible: expired messages and keys, and unreachable stream
//! state. An erasure also removes the traces of deleted queues and partitions.
//! The pass then notes the segments that have deleted messages, and hands them to `Space` in batches. Whatever is deleted
//! later belongs to the next pass, so a pass ends under any load. A new leader repeats an unfinished round, and finds only
//! the segments that are still left.

use std::collections::BTreeSet;

use comb_storage::format::attribute::{DeletedAt, Erasure, Key, Owner};
use comb_storage::format::row::Space;
use comb_storage::problems::Code;
use comb_storage::types::{FileNumber, LogTime, PartitionId, Seq, WallTime};

use super::compaction::Mode;
use super::garbage::{BATCH_MAX, Garbage};
use super::retention::Retention;
use crate::protocol::step::{Interrupt, NoRoom};
use crate::staging::feature::Feature;
use crate::staging::task::tasks;
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::journal::DELTA_BYTES;
use crate::state::key_ranges::KeySearch;

/// How often a pass checks what it waits for, in microseconds.
const POLL_US: u64 = 50_000;

/// A pass skips its remaining segments when none of them could be compacted for this long.
const BLOCKED_US: u64 = 30_000_000;

/// Without erasure, a segment is compacted if that frees one part in so many.
pub(super) const WORTHWHILE: u64 = 20;

/// Maximum traces that one step examines.
const TRACES_PER_STEP: usize = 1024;

/// The schedule follows the wall clock, so it is checked at least this often.
const SCHEDULE_US: u64 = 10_000_000;

#[derive(Debug)]
enum Stage {
    Sweeping,
    /// The traces of this partition and the later ones are yet to be examined.
    Traces(PartitionId),
    /// The sweep of stream state has yet to begin, or is running.
    StreamsDue,
    Streams,
    /// The search for data whose key is missing, once it has begun.
    Keys(Option<KeySearch>),
    Swept,
    Compacting(BTreeSet<FileNumber>),
    /// The dropped files wait for checkpoints after this commit.
    Releasing(Seq),
}

#[derive(Debug)]
struct Pass {
    /// The round as it was requested, if this is an erasure.
    erasure: Option<Erasure>,
    /// The last request without erasure that this pass serves.
    request: u64,
    begun: LogTime,
    /// The same on the clock of keys.
    keys_until: WallTime,
    stage: Stage,
    blocked_since: Option<LogTime>,
    /// It has begun to free a full disk, and does not stop halfway.
    may_stop_pushes: bool,
    /// The corrupt segments whose losses the operator accepts.
    corrupt: BTreeSet<FileNumber>,
}

/// What a pass needs from `Space`.
pub(super) enum Work {
    Weigh(FileNumber),
    Compact(Vec<FileNumber>),
}

#[derive(Debug)]
pub struct Rounds {
    /// `log.erase_within_seconds`.
    pub(crate) within_seconds: u64,
    pass: Option<Pass>,
    due: Option<LogTime>,
    /// `Space` should call `advance` when it is idle.
    is_polling: bool,
    /// `Pass::corrupt` of the next pass.
    corrupt: BTreeSet<FileNumber>,
}

fn stored(state: &State) -> Erasure {
    state.erasure().unwrap_or_default()
}

/// Starts a compaction or an erasure, and returns its id.
pub struct RequestCompaction {
    pub erase: bool,
    /// The segments whose corrupt messages are given up.
    pub corrupt: Vec<FileNumber>,
}

tasks! {
    impl Task for RequestCompaction => u64 {
        |RequestCompaction { erase, corrupt }, cx, rounds: Rounds| {
            rounds.corrupt.extend(corrupt.iter().copied());
            rounds.request(cx, *erase)
        };
    }
}

impl Feature for Rounds {
    type Uses<'a> = &'a mut Retention;

    fn open(cx: View<'_>) -> Rounds {
        let due = cx.state.erasure().map(|_| cx.now);
        Rounds { within_seconds: 0, pass: None, due, is_polling: false, corrupt: BTreeSet::new() }
    }

    fn due(&self, _: View<'_>) -> Option<LogTime> {
        self.due
    }

    #[inline]
    fn maintain(&mut self, cx: &mut Staging<'_>, retention: Self::Uses<'_>) -> Result<(), NoRoom> {
        if self.due.map_or(self.within_seconds > 0, |due| due <= cx.now) {
            self.tend(cx, retention)
        } else {
            Ok(())
        }
    }
}

impl Rounds {
    fn request(&mut self, cx: &mut Staging<'_>, erase: bool) -> Result<u64, Interrupt> {
        self.due = Some(cx.now);
        let (now, erasure) = (cx.wall_of(cx.now), stored(cx.state));
        if !erase {
            // An id is a time, so that a client can tell that a restart has forgotten its request.
            let requests = &mut *cx.meters.all.erasure.requests.lock();
            requests.requested = now.0.max(requests.requested + 1);
            return Ok(requests.requested);
        }
        cx.room(DELTA_BYTES)?;
        cx.set_attribute(
            Owner::Log,
            Erasure { requested: erasure.requested + 1, requested_at: now, ..erasure },
        );
        cx.meters.all.erasure.requested.set(erasure.requested + 1);
        Ok(erasure.requested + 1)
    }

    /// Requests rounds by the schedule, and takes a pass up to its compaction.
    fn tend(&mut self, cx: &mut Staging<'_>, retention: &mut Retention) -> Result<(), NoRoom> {
        let (now, mut erasure, is_on) = (cx.wall_of(cx.now), stored(cx.state), self.within_seconds > 0);
        // Data that is deleted just after one round has begun leaves with the next, so two must fit in the deadline.
        let interval_us = self.within_seconds * 1_000_000 / if erasure.skipped > 0 { 8 } else { 2 };
        let wait_us = interval_us.saturating_sub(now.0.abs_diff(erasure.requested_at.0));
        if is_on && wait_us == 0 && erasure.requested == erasure.compacted {
            (erasure.requested, erasure.requested_at) = (erasure.requested + 1, now);
        }
        erasure.enabled = is_on.then(|| erasure.enabled.map_or(now, |time| time.min(now)));
        erasure.purged = erasure.purged.max(cx.meters.all.erasure.erased.lock().round);
        if erasure != stored(cx.state) {
            cx.room(DELTA_BYTES)?;
            cx.set_attribute(Owner::Log, erasure);
        }
        let (erasure, requests) = (stored(cx.state), cx.meters.all.erasure.requests.lock().clone());
        let pending = Some(erasure).filter(|it| it.requested > it.compacted);
        if self.pass.is_none() && (pending.is_some() || requests.requested > requests.finished) {
            let (request, begun) = (requests.requested, cx.now);
            let (keys_until, stage) = (cx.view().steady_now(), Stage::Sweeping);
            let (erasure, blocked_since, may_stop_pushes) = (pending, None, false);
            let corrupt = std::mem::take(&mut self.corrupt);
            self.pass = Some(Pass {
                erasure,
                request,
                begun,
                keys_until,
                stage,
                blocked_since,
                may_stop_pushes,
                corrupt,
            });
        }
        if let Some(pass @ Pass { stage: Stage::Sweeping, .. }) = &mut self.pass
            && retention.sweep_since(cx.view(), pass.begun)
            // The messages of a deleted queue count as live until its remains are freed.
            && !cx.state.has_remains()
            && cx.state.rows(Space::KeyValue).next_deadline().is_none_or(|next| next > pass.keys_until)
        {
            pass.stage =
                if pass.erasure.is_some() { Stage::Traces(PartitionId(0)) } else { Stage::StreamsDue };
        }
        if let Some(pass) = &mut self.pass
            && let Stage::Traces(next) = &mut pass.stage
            && remove_orphaned_traces(cx, next)?
        {
            pass.stage = Stage::StreamsDue;
        }
        if let Some(pass) = &mut self.pass
            && let Stage::Keys(search) = &mut pass.stage
        {
            if !cx.review_missing_keys(search.get_or_insert_with(|| cx.begin_key_review())) {
                self.due = Some(cx.now);
                return Ok(());
            }
            pass.stage = Stage::Swept;
        }
        self.is_polling = self.pass.is_some();
        self.due = match self.is_polling || erasure.purged < erasure.compacted {
            true => Some(cx.now.plus_us(POLL_US)),
            false => is_on.then(|| cx.now.plus_us(wait_us.clamp(POLL_US, SCHEDULE_US))),
        };
        Ok(())
    }

    /// Whether a pass waits for a new sweep of stream state, which the caller then begins.
    pub(crate) fn begin_stream_sweep(&mut self) -> bool {
        let due = self.pass.as_mut().filter(|pass| matches!(pass.stage, Stage::StreamsDue));
        due.map(|pass| pass.stage = Stage::Streams).is_some()
    }

    pub(crate) fn end_stream_sweep(&mut self) {
        if let Some(pass @ Pass { stage: Stage::Streams, .. }) = &mut self.pass {
            pass.stage = Stage::Keys(None);
        }
    }

    /// Whether a pass has asked for a turn since the last call.
    pub(super) fn take_turn(&mut self) -> bool {
        std::mem::take(&mut self.is_polling)
    }

    pub(super) fn mode(&self) -> Mode {
        let mode =
            |pass: &Pass| Mode { is_erasing: pass.erasure.is_some(), accepts_loss: !pass.corrupt.is_empty() };
        self.pass.as_ref().map(mode).unwrap_or_default()
    }

    /// Continues a pass while no compaction runs. `is_usable` says whether a segment has not failed since a time.
    pub(super) fn advance(
        &mut self,
        cx: &mut Staging<'_>,
        garbage: &Garbage,
        is_usable: impl Fn(FileNumber, LogTime) -> bool,
    ) -> Option<Work> {
        let pass = self.pass.as_mut()?;
        let (erases, begun) = (pass.erasure.is_some(), pass.begun);
        let active = cx.journal.active_segment();
        if let Stage::Swept = pass.stage {
            let targets = cx.state.index().segments().filter(|(number, segment)| {
                let has_deleted = segment.live() < segment.messages();
                match erases {
                    _ if pass.corrupt.contains(number) => !cx.tier.is_remote(*number),
                    true => has_deleted,
                    false if !pass.corrupt.is_empty() => false,
                    false => {
                        !cx.tier.is_remote(*number)
                            && (has_deleted || (segment.bare() > 0 && *number != active))
                    }
                }
            });
            let targets: BTreeSet<_> = targets.map(|(number, _)| number).collect();
            cx.journal.meters().erasure.requests.lock().segments = targets.len() as u64;
            pass.stage = Stage::Compacting(targets);
        }
        if let Stage::Compacting(targets) = &mut pass.stage {
            pass.may_stop_pushes |= cx.journal.is_full() && !cx.journal.keeps_last_segment();
            let keeps_last = !pass.may_stop_pushes && cx.journal.keeps_last_segment();
            if targets.contains(&active) && !keeps_last {
                cx.journal.roll_soon();
                if cx.journal.is_full() && targets.len() == 1 {
                    cx.journal.want_relief();
                }
            }
            let thrift = (!erases && pass.corrupt.is_empty()).then_some((garbage, begun));
            let work = next_work(cx, targets, (thrift, keeps_last), |it| is_usable(it, begun));
            let skipped = targets.len() as u64;
            let before =
                std::mem::replace(&mut cx.journal.meters().erasure.requests.lock().remaining, skipped);
            pass.blocked_since.take_if(|_| skipped != before);
            let is_blocked =
                work.is_none() && pass.blocked_since.get_or_insert(cx.now).plus_us(BLOCKED_US) <= cx.now;
            if work.is_some() || (skipped > 0 && !is_blocked) || cx.room(DELTA_BYTES).is_err() {
                return work;
            }
            if let Some(first) = targets.first() {
                tracing::error!(
                    "{skipped} segments could not be compacted, starting with segment {first}; check the free disk \
                     space and the archive, and run `combctl verify`"
                );
            }
            if let Some(round) = pass.erasure {
                let erasure = stored(cx.state);
                let covers = if skipped == 0 { round.requested_at } else { erasure.covers };
                cx.set_attribute(
                    Owner::Log,
                    Erasure { compacted: round.requested, skipped, covers, ..erasure },
                );
            }
            pass.stage = Stage::Releasing(cx.journal.staged());
        }
        // An erasure takes its checkpoints on every member instead.
        if let Stage::Releasing(seq) = pass.stage
            && (erases || cx.journal.renew_after(seq))
        {
            let requests = &mut *cx.journal.meters().erasure.requests.lock();
            if !pass.corrupt.is_empty() && requests.remaining == 0 {
                // A cause that remains is reported again.
                cx.journal.meters().problems.clear(Code::UnreadableMessage);
                cx.journal.meters().problems.clear(Code::CompressionFailing);
            }
            (requests.finished, requests.skipped) = (pass.request, std::mem::take(&mut requests.remaining));
            self.pass = None;
        }
        None
    }
}

/// Removes some traces of partitions that no longer exist, from `next` on, and returns whether none is left. A partition
/// with traces is never removed as idle, so each of these was deleted on request.
fn remove_orphaned_traces(cx: &mut Staging<'_>, next: &mut PartitionId) -> Result<bool, NoRoom> {
    let mut left = TRACES_PER_STEP;
    while let Some(id) = cx.state.traces().first_partition(*next) {
        if left == 0 {
            return Ok(false);
        }
        if cx.state.resident(id).is_some() || cx.state.is_cold(id) {
            (*next, left) = (PartitionId(id.0 + 1), left - 1);
            continue;
        }
        cx.room(2 * DELTA_BYTES)?;
        let mut times = cx.state.traces().times_of(id);
        times.truncate(left);
        left -= times.len();
        let key = Key::new(Owner::Log, id.0.into());
        cx.set_attribute(key, DeletedAt(times.pop().unwrap_or_default()));
        cx.remove_attribute::<DeletedAt>(key);
    }
    Ok(true)
}

/// Removes the targets that are done, and chooses the next ones. With `thrift`, a segment that has lost messages is first
/// weighed after that time, and then kept if it has little garbage. With `keeps_last`, no segment is taken from the reserve.
fn next_work(
    cx: &mut Staging<'_>,
    targets: &mut BTreeSet<FileNumber>,
    (thrift, keeps_last): (Option<(&Garbage, LogTime)>, bool),
    is_usable: impl Fn(FileNumber) -> bool,
) -> Option<Work> {
    let (mut batch, mut bytes, mut after) = (Vec::new(), 0, FileNumber(0));
    // A batch can take two segments before it frees any.
    let is_short = cx.journal.is_full() || cx.journal.spare_bytes() < 2 * cx.journal.segment_bytes();
    let batch_max = if is_short { 1 } else { BATCH_MAX };
    while batch.len() < batch_max
        && bytes < cx.journal.segment_bytes()
        && let Some(&number) = targets.range(after.next()..).next()
    {
        after = number;
        let Some(segment) = cx.state.index().segment(number) else {
            targets.remove(&number);
            continue;
        };
        if !segment.is_indexed() || !is_usable(number) {
            continue;
        }
        if let Some((garbage, begun)) = thrift {
            if segment.live() > 0 && segment.is_lighter() && segment.weighed() < Some(begun) {
                return Some(Work::Weigh(number));
            }
            if garbage.bytes(cx, number, segment) * WORTHWHILE < segment.packed_bytes() {
                targets.remove(&number);
                continue;
            }
        }
        let moved = segment.useful_bytes() + segment.dead_bytes().1;
        let would_stop_pushes = keeps_last && !cx.journal.has_room_to_move(moved);
        if !would_stop_pushes && cx.journal.can_move(moved) {
            batch.push(number);
            bytes += moved;
        }
    }
    (!batch.is_empty()).then_some(Work::Compact(batch))
}
