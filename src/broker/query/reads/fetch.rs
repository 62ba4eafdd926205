//! Fetches messages by offset, and holds the fetches that wait for messages.
//!
//! A fetch finds the runs from an offset on, for many partitions in one call, or waits until there are some. An append
//! finds the fetches that wait for its partition with two lookups, so a waiting fetch costs only memory.
//!
//! Invariants:
//! - Entries are read in order, each to its end or to a limit. What the limits leave out comes with the next call. At
//!   least one message is found if there is any.
//! - A waiting fetch has read each of its partitions to the end. An append to one of them wakes it, and it then reads
//!   all of them again.
//! - A fetch waits for partitions by name, so it sees one that is created meanwhile. Its queues exist, and it is woken
//!   when one of them is deleted.
//! - A fetch that was woken and did not find enough rests for a while, during which appends cost it nothing.
//! - Each entry counts as one poll against `limits.parked_polls`.
//!
//! `Waiting` never responds to a fetch. It wakes the fetch with its `FetchWork`, or with `()` if its client has left.

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::attribute::{FirstOffset, Owner};
use comb_storage::index::Lookup;
use comb_storage::types::{LogTime, Offset, PartitionId, QueueId};
use hashbrown::HashMap;
use smol_str::SmolStr;

use super::{Bounds, ReadFault, find_partition};
use crate::evidence::EvidenceKeeper;
use crate::protocol::BrokerError;
use crate::protocol::pop::{Piece, PopTicket};
use crate::protocol::step::{Caller, Interrupt, Wait};
use crate::reclaim::retention::Retention;
use crate::staging::feature::Feature;
use crate::staging::messages::Span;
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// Entries and runs that are looked at in one step: 100 ns each, or less.
const UNITS_PER_STEP: usize = 4096;

/// Entries whose rows are looked up together.
const AHEAD: usize = 256;

/// How long a fetch rests, in microseconds: so long, and so much more for each entry. Reading an entry takes less than a
/// microsecond, so all who wait together take a small part of the time.
const REST_US: (u64, u64) = (100_000, 400);

/// A place to read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchEntry {
    /// Queue name.
    pub queue: String,
    /// Partition name.
    pub partition: String,
    /// First offset.
    pub offset: Offset,
    /// Most bytes of stored messages, beyond the first.
    pub bytes: u64,
}

/// A read by offset.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// Its name.
    pub ticket: PopTicket,
    /// Where to read.
    pub entries: Arc<[FetchEntry]>,
    /// Most messages over all entries, at least 1.
    pub messages: u32,
    /// Most bytes of stored messages over all entries, beyond the first.
    pub bytes: u64,
    /// Bytes of messages that are worth an answer before the time is over.
    pub min_bytes: u64,
    /// Wait for them for at most so long, in microseconds; 0 answers at once.
    pub wait_us: u64,
}

/// What an entry found.
#[derive(Clone, Debug, Default)]
pub struct Fetched {
    /// Where the partition begins and ends.
    pub bounds: Bounds,
    /// Why there is nothing.
    pub fault: Option<ReadFault>,
    /// The messages, in offset order.
    pub pieces: Vec<Piece>,
}

/// A fetch being carried out.
#[derive(Debug)]
pub struct FetchWork {
    pub fetch: Fetch,
    /// The caller keeps no offsets, so the queue need not keep its idle partitions for it.
    pub(crate) is_inspection: bool,
    /// When it is answered with whatever is there. Set when it begins.
    pub(super) ends: Option<LogTime>,
    /// It waited, and something changed in one of its partitions.
    pub(super) woken: bool,
    /// What entries found so far.
    found: Vec<Fetched>,
    /// The entry that is being read.
    open: Option<Open>,
    /// What was taken so far.
    taken: Taken,
    /// Something is there that a limit left out, or an entry has a fault: waiting would bring nothing.
    complete: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Taken {
    messages: u32,
    /// Bytes that have to be read.
    bytes: u64,
    /// Bytes of the messages, about.
    wanted: u64,
}

/// An entry that is being read.
#[derive(Debug)]
struct Open {
    partition: PartitionId,
    next: Offset,
    pieces: Vec<Piece>,
    taken: Taken,
}

impl FetchWork {
    /// Work for this fetch.
    #[must_use]
    pub fn new(fetch: Fetch) -> FetchWork {
        FetchWork {
            fetch,
            is_inspection: false,
            ends: None,
            woken: false,
            found: Vec::new(),
            open: None,
            taken: Taken::default(),
            complete: false,
        }
    }

    /// Whether it was woken in vain: appends came, and there is not enough yet.
    pub(super) fn is_short(&self) -> bool {
        self.woken && self.taken.wanted > 0
    }

    /// The end of each partition as it was when it was read.
    fn read_to(&self) -> impl Iterator<Item = Offset> {
        self.found.iter().map(|found| found.bounds.next)
    }

    /// The same from the beginning, with the same end. What was found is let go of: whoever waits keeps no bytes in
    /// memory.
    pub(super) fn anew(&self) -> FetchWork {
        FetchWork { ends: self.ends, is_inspection: self.is_inspection, ..FetchWork::new(self.fetch.clone()) }
    }
}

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
type Names = HashMap<SmolStr, BTreeSet<PopTicket>>;

/// The fetches that wait.
#[derive(Debug, Default)]
pub struct Waiting {
    fetches: HashMap<PopTicket, Waiter>,
    due: BTreeSet<(LogTime, PopTicket)>,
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
    /// Runs a fetch, which parks to wait for messages. `parked_pops` count towards the limit on long polls.
    pub(crate) fn fetch_messages(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        work: &mut FetchWork,
        parked_pops: usize,
    ) -> Result<Vec<Fetched>, Interrupt> {
        let ends = *work.ends.get_or_insert(cx.now.plus_us(work.fetch.wait_us));
        cx.state.need_named(work.fetch.entries.iter().map(|entry| (&*entry.queue, &*entry.partition)))?;
        let mut left = UNITS_PER_STEP;
        while let Some(entry) = work.fetch.entries.get(work.found.len()) {
            let Some(rest) = left.checked_sub(1) else { return Err(Wait::Yield.into()) };
            if work.open.as_ref().is_none_or(|open| open.pieces.is_empty())
                && let Some((_, Some(partition))) = find_partition(cx.state, &entry.queue, &entry.partition)
            {
                let (queue, partition) = (partition.queue, partition.id);
                if !work.is_inspection {
                    mark_fetched(cx, queue);
                }
                work.open = None;
                retention.expire_before_read(cx, keeper, partition, entry.offset)?;
            }
            let mut open = work.open.take();
            match fetch_entry(cx, entry, &work.fetch, work.taken, &mut open) {
                Ok(found) => {
                    if let Some(Open { next, taken, .. }) = open {
                        work.taken.messages += taken.messages;
                        work.taken.bytes = work.taken.bytes.saturating_add(taken.bytes);
                        work.taken.wanted = work.taken.wanted.saturating_add(taken.wanted);
                        work.complete |= next < found.bounds.next;
                    }
                    work.complete |= found.fault.is_some();
                    left = rest.saturating_sub(found.pieces.len());
                    work.found.push(found);
                }
                Err(lookup) => {
                    let mut asked = vec![lookup];
                    if open.as_ref().is_none_or(|open| open.pieces.is_empty()) {
                        look_ahead(cx.state, work, &mut asked);
                    }
                    work.open = open;
                    return Err(Wait::Index(asked).into());
                }
            }
        }
        // Without an entry there is nothing that could come.
        work.complete |= work.found.is_empty();
        if work.complete || work.taken.wanted >= work.fetch.min_bytes || ends <= cx.now {
            return Ok(std::mem::take(&mut work.found));
        }
        self.wait(cx, cx.caller, work, ends, parked_pops).and(Err(Interrupt::Parked))
    }

    /// The number of partitions that fetches wait for. Each counts as one long poll.
    pub(crate) fn entries(&self) -> usize {
        self.entries
    }

    /// When the first of them goes on.
    pub(crate) fn next_due(&self) -> Option<LogTime> {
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
    pub(crate) fn index_entries(&self) -> usize {
        self.fetches.len() + self.due.len() + self.queues.len() + self.entries
    }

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
    pub(crate) fn wake_readers(&mut self, cx: &mut Staging<'_>, partition: PartitionId) {
        if self.queues.is_empty() {
            return;
        }
        let Some(known) = cx.state.resident(partition) else { return };
        let names = self.queues.get(&known.queue);
        let Some(woken) = names.and_then(|names| names.get(&known.name)).cloned() else { return };
        woken.into_iter().for_each(|ticket| self.resume(cx, ticket, true));
    }

    /// Wakes who waits for partitions of a queue, if it is gone.
    pub(crate) fn wake_readers_of(&mut self, cx: &mut Staging<'_>, queue: QueueId) {
        if !cx.state.queues().contains_key(&queue)
            && let Some(names) = self.queues.get(&queue)
        {
            let woken: BTreeSet<PopTicket> = names.values().flatten().copied().collect();
            woken.into_iter().for_each(|ticket| self.resume(cx, ticket, true));
        }
    }

    /// Goes on with fetches whose time has come.
    pub(crate) fn end_fetches(&mut self, cx: &mut Staging<'_>) {
        while let Some((due, ticket)) = self.due.first().copied()
            && due <= cx.now
        {
            self.resume(cx, ticket, false);
        }
    }

    /// Ends all of them: the daemon stops.
    pub(crate) fn end_all_fetches(&mut self, cx: &mut Staging<'_>) {
        while let Some((_, ticket)) = self.due.first().copied() {
            if let Some(waiter) = self.fetches.get_mut(&ticket) {
                waiter.work.ends = Some(LogTime(0));
            }
            self.resume(cx, ticket, false);
        }
    }

    /// The client of a fetch left. Whoever keeps the other end of its answer learns that it can let go of it.
    pub(crate) fn forget_fetch(&mut self, cx: &mut Staging<'_>, ticket: PopTicket) {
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

/// Records that a queue has a reader by offset. A read must not wait for disk space, so a later fetch may have to store it.
fn mark_fetched(cx: &mut Staging<'_>, id: QueueId) {
    if let Some(queue) = cx.state.queue_mut(id) {
        queue.is_read_by_offset = true;
    }
    if cx.state.attributes().get::<FirstOffset>(Owner::Queue(id)).is_none() && cx.room(DELTA_BYTES).is_ok() {
        cx.set_attribute(Owner::Queue(id), FirstOffset(Offset(0)));
    }
}

/// Reads an entry, from where `open` stands if it was begun. `taken`: what the entries before it took.
fn fetch_entry(
    cx: &Staging<'_>,
    entry: &FetchEntry,
    fetch: &Fetch,
    taken: Taken,
    open: &mut Option<Open>,
) -> Result<Fetched, Lookup> {
    let fault = |fault, bounds| Ok(Fetched { bounds, fault: Some(fault), pieces: Vec::new() });
    let Some((_, partition)) = find_partition(cx.state, &entry.queue, &entry.partition) else {
        return fault(ReadFault::UnknownQueue, Bounds::default());
    };
    let bounds = Bounds::of(partition);
    let Some(partition) = partition else { return Ok(Fetched { bounds, ..Fetched::default() }) };
    if open.as_ref().is_none_or(|open| open.partition != partition.id) {
        // A new reader starts at 0, and cannot know that the partition was created at a later offset.
        let is_new = entry.offset == Offset(0)
            && bounds.start <= cx.state.first_offset(partition.queue, &partition.name);
        let next = if is_new { bounds.start } else { entry.offset };
        if next < bounds.start || next > bounds.next {
            return fault(ReadFault::OffsetOutOfRange, bounds);
        }
        *open = Some(Open { partition: partition.id, next, pieces: Vec::new(), taken: Taken::default() });
    }
    let Some(open) = open else { unreachable!("it was put there") };
    let bytes = entry.bytes.min(fetch.bytes.saturating_sub(taken.bytes));
    loop {
        let messages = fetch.messages - taken.messages - open.taken.messages;
        let room = bytes.saturating_sub(open.taken.bytes);
        if messages == 0 || room == 0 {
            break;
        }
        let must = open.pieces.is_empty();
        let runs = cx.state.runs(partition, open.next);
        let span = Span::gather(runs, open.next, |_| true, (messages, room), must)?;
        let Some(last) = span.last() else { break };
        open.next = last.next();
        open.taken.messages += span.messages;
        open.taken.bytes = open.taken.bytes.saturating_add(span.bytes);
        open.taken.wanted = open.taken.wanted.saturating_add(span.wanted_bytes());
        open.pieces.extend(cx.pieces(partition.id, &span));
    }
    Ok(Fetched { bounds, fault: None, pieces: std::mem::take(&mut open.pieces) })
}

/// Adds what the entries behind the next one will ask for first, so that not each of them waits by itself.
fn look_ahead(state: &State, work: &FetchWork, asked: &mut Vec<Lookup>) {
    let behind = work.fetch.entries.get(work.found.len() + 1..).unwrap_or_default();
    for entry in behind.iter().take(AHEAD) {
        if let Some((_, Some(partition))) = find_partition(state, &entry.queue, &entry.partition)
            && (partition.start..partition.next).contains(&entry.offset)
        {
            state.index().missing(partition.id, &partition.spans, entry.offset, 1, asked);
        }
    }
}
