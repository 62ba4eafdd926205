//! Fetches that wait for messages.
//!
//! Purpose: an append finds who waits for its partition with two look-ups; a waiting fetch costs memory only.
//!
//! Invariants:
//! - Whoever waits has read every partition to its end. Woken, it reads all of them anew.
//! - A fetch waits for partitions by name, so that it sees one that is created meanwhile; its queues exist. It is woken
//!   when one of them is deleted.
//! - A fetch that was woken and did not find enough rests for a while: appends cost it nothing then, however many come.
//! - Each entry counts as one poll against `limits.parked_polls`.
//!
//! Must not: answer. A fetch is woken with its `FetchWork`, or with `()` if its client has left.

use hashbrown::HashMap;
use smol_str::SmolStr;

use super::fetch::{FetchEntry, FetchWork};
use super::{Bounds, find_partition};
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::pop::PopTicket;
use crate::broker::protocol::step::{Caller, Interrupt, Wait};
use crate::broker::staging::feature::Feature;
use crate::broker::staging::{Staging, View};
use crate::sorted::SortedSet;
use crate::types::{LogTime, Offset, PartitionId, QueueId};

/// How long a fetch rests, in microseconds: so long, and so much more for each entry. Reading an entry takes less than a
/// microsecond, so all who wait together take a small part of the time.
const REST_US: (u64, u64) = (100_000, 400);

/// A fetch that waits.
#[derive(Debug)]
struct Waiter {
    caller: Caller,
    work: FetchWork,
    /// When it goes on in any case.
    due: LogTime,
    /// The queue of each entry; none while it rests.
    queues: Vec<QueueId>,
}

/// Who waits, by partition.
type Names = HashMap<SmolStr, SortedSet<PopTicket>>;

/// The fetches that wait.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    fetches: HashMap<PopTicket, Waiter>,
    due: SortedSet<(LogTime, PopTicket)>,
    queues: HashMap<QueueId, Names>,
    entries: usize,
}

impl Feature for Waiting {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> Waiting {
        Waiting::default()
    }
}

impl Waiting {
    /// The number of partitions that fetches wait for. Each counts as one long poll.
    pub(in crate::broker) fn entries(&self) -> usize {
        self.entries
    }

    /// When the first of them goes on.
    pub(in crate::broker) fn next_due(&self) -> Option<LogTime> {
        self.due.first().map(|(time, _)| *time)
    }

    fn insert(&mut self, waiter: Waiter) {
        let fetch = &waiter.work.fetch;
        for (entry, queue) in fetch.entries.iter().zip(&waiter.queues) {
            let names = self.queues.entry(*queue).or_default();
            names.entry_ref(entry.partition.as_str()).or_default().insert(fetch.ticket);
        }
        self.entries += fetch.entries.len();
        self.due.insert((waiter.due, fetch.ticket));
        self.fetches.insert(fetch.ticket, waiter);
    }

    fn remove(&mut self, ticket: PopTicket) -> Option<Waiter> {
        let waiter = self.fetches.remove(&ticket)?;
        let entries = &waiter.work.fetch.entries;
        self.due.remove(&(waiter.due, ticket));
        self.entries -= entries.len();
        for (entry, queue) in entries.iter().zip(&waiter.queues) {
            let Some(names) = self.queues.get_mut(queue) else { continue };
            if let Some(waiters) = names.get_mut(entry.partition.as_str()) {
                waiters.remove(&ticket);
                if waiters.is_empty() {
                    names.remove(entry.partition.as_str());
                }
            }
            if names.is_empty() {
                self.queues.remove(queue);
            }
        }
        Some(waiter)
    }

    /// Entries of every index: for tests of what is kept.
    #[cfg(test)]
    pub(in crate::broker) fn index_entries(&self) -> usize {
        self.fetches.len() + self.due.len() + self.queues.len() + self.entries
    }
}

impl Waiting {
    /// Puts a fetch aside that read everything there was.
    pub(super) fn wait(
        &mut self,
        cx: &Staging<'_>,
        caller: Caller,
        work: &mut FetchWork,
        ends: LogTime,
        parked_pops: usize,
    ) -> Result<(), Interrupt> {
        let entries = work.fetch.entries.len();
        let limit = cx.settings.parked_polls;
        if (parked_pops + self.entries + entries) as u64 > u64::from(limit) {
            return Err(BrokerError::TooManyPolls { limit }.into());
        }
        let fresh = work.anew();
        if work.is_short() {
            let due = cx.now.plus_us(REST_US.0 + REST_US.1 * entries as u64).min(ends);
            self.insert(Waiter { caller, work: fresh, due, queues: Vec::new() });
            return Ok(());
        }
        let queue_of = |(entry, end): (&FetchEntry, Offset)| {
            let (queue, partition) = find_partition(cx.state, &entry.queue, &entry.partition)?;
            (Bounds::of(partition).next == end).then_some(queue.id)
        };
        let queues: Option<Vec<QueueId>> =
            work.fetch.entries.iter().zip(work.read_to()).map(queue_of).collect();
        let Some(queues) = queues else {
            // More came, or a queue went, since the first entries were read: nobody would wake it for that.
            *work = fresh;
            return Err(Wait::Yield.into());
        };
        self.insert(Waiter { caller, work: fresh, due: ends, queues });
        Ok(())
    }

    /// Messages came or went in a partition.
    pub(in crate::broker) fn wake_readers(&mut self, cx: &mut Staging<'_>, partition: PartitionId) {
        if self.queues.is_empty() {
            return;
        }
        let Some(known) = cx.state.resident(partition) else { return };
        let names = self.queues.get(&known.queue);
        let Some(woken) = names.and_then(|names| names.get(&known.name)).cloned() else { return };
        woken.into_iter().for_each(|ticket| self.resume(cx, ticket, true));
    }

    /// Wakes who waits for partitions of a queue, if it is gone.
    pub(in crate::broker) fn wake_readers_of(&mut self, cx: &mut Staging<'_>, queue: QueueId) {
        if !cx.state.queues.contains_key(&queue)
            && let Some(names) = self.queues.get(&queue)
        {
            let woken: SortedSet<PopTicket> = names.values().flatten().copied().collect();
            woken.into_iter().for_each(|ticket| self.resume(cx, ticket, true));
        }
    }

    /// Goes on with fetches whose time has come.
    pub(in crate::broker) fn end_fetches(&mut self, cx: &mut Staging<'_>) {
        while let Some((due, ticket)) = self.due.first().copied()
            && due <= cx.now
        {
            self.resume(cx, ticket, false);
        }
    }

    /// Ends all of them: the daemon stops.
    pub(in crate::broker) fn end_all_fetches(&mut self, cx: &mut Staging<'_>) {
        while let Some((_, ticket)) = self.due.first().copied() {
            if let Some(waiter) = self.fetches.get_mut(&ticket) {
                waiter.work.ends = Some(LogTime(0));
            }
            self.resume(cx, ticket, false);
        }
    }

    /// The client of a fetch left. Whoever keeps the other end of its answer learns that it can let go of it.
    pub(in crate::broker) fn forget_fetch(&mut self, cx: &mut Staging<'_>, ticket: PopTicket) {
        if let Some(waiter) = self.remove(ticket) {
            cx.wake(waiter.caller, ());
        }
    }

    fn resume(&mut self, cx: &mut Staging<'_>, ticket: PopTicket, woken: bool) {
        let Some(Waiter { caller, mut work, .. }) = self.remove(ticket) else { return };
        work.woken = woken;
        cx.wake(caller, work);
    }
}
