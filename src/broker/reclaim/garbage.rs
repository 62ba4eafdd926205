//! Estimates what compaction would free, and keeps the local log within 1.5 times its live data (`docs/adr/0099`).
//!
//! Garbage is deleted messages and expired ids. Padding is not, so a copy has no garbage until something more is
//! deleted, and a wrong estimate cannot make compaction loop.

use comb_storage::engine::extraction::Stretch;
use comb_storage::index::Segment;
use comb_storage::types::{FileNumber, LogTime};
use hashbrown::HashMap;

use super::space::{PADDED_US, SPARSE};
use crate::staging::Staging;
use crate::state::age::{Cutoffs, is_swept};

/// At most one part in so many of the log is garbage.
const GARBAGE: u64 = 3;

/// Messages that expire within this time are not worth moving, in microseconds.
const SOON_US: u64 = 600_000_000;

/// Messages that were moved before wait until they fill this many segments.
const MOVED_SEGMENTS: u64 = 4;

/// A node without pushes moves them anyway if they take at most one part in so many of their segments.
const CHEAP: u64 = 16;

/// Maximum segments of a batch.
pub(super) const BATCH_MAX: usize = 32;

/// What the last weighing of a segment found, besides its live bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contents {
    /// The bytes of deleted queues and partitions.
    pub(super) deleted: u64,
    /// The bytes that expire soon, and when a sweep should have removed all of them.
    expiring: u64,
    expired: LogTime,
}

impl Contents {
    /// Adds a stretch of a segment, of which `live_bytes` are live if its partition is in memory.
    pub(super) fn add(&mut self, cx: &Staging<'_>, segment: FileNumber, stretch: &Stretch, live_bytes: u64) {
        let (state, id) = (&*cx.state, stretch.partition);
        let (queue, bytes) = match state.resident(id) {
            Some(partition) => (Some(partition.queue), if is_swept(partition) { live_bytes } else { 0 }),
            None => (state.store.queue_of(id), stretch.bytes),
        };
        let Some(queue) = queue.and_then(|queue| state.queues().get(&queue)) else {
            return self.deleted += stretch.bytes;
        };
        let sweep_us = cx.settings.retention_sweep_us;
        // Shortly after the log began, the cutoff for now would be clamped to 0.
        let then = cx.now.plus_us(SOON_US);
        if bytes > 0
            && let Some(cutoff) = Cutoffs::of(state, queue, then).latest().filter(|time| time.0 > 0)
            && let Some(early_us) = state.index().segment(segment).and_then(|it| cutoff.0.checked_sub(it.last_logged().0))
            // What is older than that is waiting for a consumer.
            && let Some(left_us) = (SOON_US + 2 * sweep_us).checked_sub(early_us)
        {
            (self.expiring, self.expired) =
                (self.expiring + bytes, self.expired.max(cx.now.plus_us(left_us)));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Garbage {
    pub(super) contents: HashMap<FileNumber, Contents>,
    /// Ids that were logged before this time have expired in every queue.
    pub(super) ids_since: LogTime,
}

impl Garbage {
    /// The bytes of a segment's runs that compaction would not copy.
    pub(super) fn bytes(&self, cx: &Staging<'_>, number: FileNumber, segment: &Segment) -> u64 {
        let (dead, ids) = segment.dead_bytes();
        let has_tombstones = cx.tombstones_since().is_some_and(|since| since <= segment.last_logged());
        if segment.last_logged() < self.ids_since && !has_tombstones {
            return dead + segment.id_bytes(segment.bare());
        }
        let deleted = self.contents.get(&number).filter(|_| !has_tombstones).map_or(0, |it| it.deleted);
        dead.saturating_sub(ids.saturating_mul(dead.saturating_sub(deleted)) / dead.max(1))
    }

    /// Publishes the reclaimable bytes. Returns the worst segments if there are too many, and when to look again.
    pub(super) fn worst(
        &self,
        cx: &Staging<'_>,
        is_usable: impl Fn(FileNumber) -> bool,
    ) -> (Vec<FileNumber>, Option<LogTime>) {
        let engine = &*cx.journal;
        let (mut total, mut reclaimable, mut lasting) = (0, 0, 0);
        let (mut candidates, mut moved, mut due) = (Vec::new(), Vec::new(), None::<LogTime>);
        for (number, segment) in cx.state.index().segments() {
            if !segment.is_indexed() || engine.tier().is_remote(number) {
                continue;
            }
            let packed = segment.packed_bytes().max(1);
            let garbage = self.bytes(cx, number, segment).min(packed);
            let stored = engine.compressed_bytes(number).unwrap_or_else(|| engine.file_bytes(number));
            let (freed, kept) = (stored.saturating_mul(garbage) / packed, packed - garbage);
            (total, reclaimable) = (total + stored - freed, reclaimable + freed);
            let contents = self.contents.get(&number).copied().unwrap_or_default();
            let ready = match segment.live() {
                1.. if 2 * contents.expiring >= segment.useful_bytes_max() => contents.expired,
                // A sparse segment first gets the time to fill a batch, which saves moves.
                _ if segment.useful_bytes_max() * SPARSE < packed && contents.deleted * GARBAGE < packed => {
                    segment.last_logged().plus_us(PADDED_US)
                }
                _ => cx.now,
            };
            if ready > cx.now {
                due = Some(due.map_or(ready, |due| due.min(ready)));
                continue;
            }
            (total, lasting) = (total + freed, lasting + freed);
            if garbage * GARBAGE > packed && is_usable(number) {
                let was_moved = segment.has_survivors() && contents.deleted * GARBAGE < packed;
                let list = if was_moved { &mut moved } else { &mut candidates };
                list.push((kept * 100 / packed, number, kept));
            }
        }
        engine.meters().rewrites.reclaimable_bytes.set(reclaimable);
        // The ends of a batch share segments with new messages. Chasing those ends would move the same messages forever.
        let (kept, count) = (moved.iter().map(|(.., kept)| kept).sum::<u64>(), moved.len() as u64);
        let pushed = cx.state.index().segments().map(|(_, segment)| segment.last_logged()).max();
        let is_cheap = count >= 3 && kept * CHEAP <= count * engine.segment_bytes();
        let quiet = pushed.filter(|_| is_cheap).map(|time| time.plus_us(PADDED_US));
        due = due.into_iter().chain(quiet.filter(|time| *time > cx.now)).min();
        if kept >= MOVED_SEGMENTS * engine.segment_bytes() || quiet.is_some_and(|time| time <= cx.now) {
            candidates.extend(moved);
        }
        candidates.sort_unstable();
        // Once the limit is exceeded, a batch fills a segment, so that its messages do not mix with short-lived ones.
        let mut room = if lasting * GARBAGE > total { engine.segment_bytes() / 4 * 3 } else { 0 };
        let batch = candidates.into_iter().take(BATCH_MAX).map_while(|(_, number, kept)| {
            (room > 0).then(|| room = room.saturating_sub(kept)).map(|()| number)
        });
        (batch.collect(), due)
    }
}
