//! Finds a copied message among those that its target has, also outside the deduplication window.
//!
//! A copy keeps its message id, so a stored message with the same transaction id and message id is the original or an
//! earlier copy. One with the same transaction id and a later message id is what a producer has sent again.

use comb_storage::index::{IdHit, IdQuery, Lookup};
use comb_storage::types::{LogTime, MessageId, Offset, PartitionId};

use crate::protocol::step::Wait;
use crate::protocol::{Original, PushGroup, PushVerdict};
use crate::queue::append::reserved;
use crate::staging::Staging;

/// Maximum messages with the same transaction id that one query returns.
const HITS_PER_QUERY: usize = 256;

/// A step ends when it has this many hits and lookups.
const WORK_PER_STEP: usize = 4096;

/// The clock of the machine that made a message id may be ahead by this much.
const SKEW_SECONDS: u64 = 86_400;

/// The searches of one step.
#[derive(Default)]
pub(crate) struct Effort {
    pub(crate) lookups: Vec<Lookup>,
    hits: usize,
    is_unfinished: bool,
}

impl Effort {
    /// Suspends the task unless every result of this step is final.
    pub(crate) fn finish(self) -> Result<(), Wait> {
        Wait::for_lookups(self.lookups)?;
        if self.is_unfinished { Err(Wait::Yield) } else { Ok(()) }
    }
}

/// The search for one message. It runs forward, so a later step examines only the messages stored since.
#[derive(Default)]
pub struct Search {
    /// Only the deduplication window can hold the message.
    is_recent: bool,
    partition: Option<PartitionId>,
    next: Offset,
    same: Option<PushVerdict>,
    later: Option<PushVerdict>,
}

impl Search {
    pub fn new(is_recent: bool) -> Search {
        Search { is_recent, ..Search::default() }
    }

    /// A stored message that has the transaction id and a later message id, as far as `find` has come.
    pub(crate) fn later(&self) -> Option<PushVerdict> {
        self.later
    }

    /// The pending timer, or the message of the partition `name`, that has both ids of a batch's only message. A removed
    /// message counts while it is in the deduplication window.
    pub(crate) fn find(
        &mut self,
        cx: &Staging<'_>,
        (message, name): (&PushGroup, &str),
        effort: &mut Effort,
    ) -> Result<Option<PushVerdict>, Wait> {
        let Some(item) = message.items.first() else { return Ok(None) };
        let mut timers = reserved::holders(cx, message, item.hash).filter_map(reserved::verdict);
        let known = self.same.or_else(|| timers.find(|timer| timer.id == item.id));
        let Some(queue) = cx.state.queue_named(&message.queue).filter(|_| known.is_none()) else {
            return Ok(known);
        };
        if effort.hits + effort.lookups.len() >= WORK_PER_STEP {
            effort.is_unfinished = true;
            return Ok(None);
        }
        let seconds = u64::from(queue.options.dedup_window_seconds);
        let window = if seconds == 0 { LogTime(u64::MAX) } else { cx.now.minus_seconds(seconds) };
        let partition = cx.state.partition_named(queue, name)?;
        let removed = cx.predecessors(queue, name, partition.map(|it| it.id), &mut effort.lookups);
        for id in removed.since(window) {
            let all = IdQuery { since: window, limit: usize::MAX, ..IdQuery::newest(id, item.hash) };
            let hits = cx.query_ids(&all, |_| false, &mut effort.lookups);
            if let Some(hit) = hits.iter().find(|hit| hit.id == item.id) {
                return Ok(Some(verdict(id, hit)));
            }
        }
        let Some(partition) = partition else { return Ok(None) };
        if self.partition.replace(partition.id) != Some(partition.id) {
            // An id that is not exempt from deduplication is looked up in the window anyway.
            self.next = if seconds > 0 && item.minted { Offset(0) } else { partition.start };
        }
        let since = if self.is_recent { window } else { window.min(earliest(cx, item.id)) };
        if self.next >= partition.next || since > partition.last_logged {
            return Ok(None);
        }
        let (offsets, asked) = (self.next..partition.next, effort.lookups.len());
        let newest = IdQuery::newest(partition.id, item.hash);
        let query = IdQuery { since, offsets, newest_first: false, limit: HITS_PER_QUERY, ..newest };
        let hits = cx.query_ids(&query, |hits| hits.iter().any(|hit| hit.id == item.id), &mut effort.lookups);
        for hit in hits.iter().filter(|hit| hit.offset >= partition.start || hit.logged >= window) {
            if hit.id == item.id {
                self.same = Some(verdict(partition.id, hit));
            } else if hit.id.0 > item.id.0 {
                self.later = Some(verdict(partition.id, hit));
            }
        }
        effort.hits += hits.len();
        if effort.lookups.len() == asked {
            self.next = hits.get(HITS_PER_QUERY - 1).map_or(partition.next, |last| last.offset.next());
        }
        // Hits in memory can end a query before it has read the earlier segments, but only if they have the message.
        effort.is_unfinished |= self.same.is_none() && self.next < partition.next;
        Ok(self.same)
    }
}

fn verdict(partition: PartitionId, hit: &IdHit) -> PushVerdict {
    PushVerdict { id: hit.id, offset: hit.offset, duplicate: true, original: Original::Stored(partition) }
}

/// A log time before which no message with this id can have been stored. Only a `UUIDv7` has a time.
fn earliest(cx: &Staging<'_>, id: MessageId) -> LogTime {
    let is_timed = (id.0 >> 76) & 0xF == 7;
    let age = (cx.wall_of(cx.now).0 / 1_000_000).saturating_sub((id.0 >> 80) as u64 / 1000);
    if is_timed { cx.now.minus_seconds(age + SKEW_SECONDS) } else { LogTime(0) }
}
