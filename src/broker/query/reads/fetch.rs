//! Messages by offset.
//!
//! Purpose: find the runs from an offset on, for many partitions in one call, or wait until there are some.
//!
//! Invariants:
//! - Entries are read in their order, each to its end or to a limit. What the limits leave out comes with the next call:
//!   at least one message is found if there is any.
//! - Who waits is woken by each append to one of his partitions, and reads all of them anew.

use std::sync::Arc;

use super::{Bounds, ReadFault, find_partition};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::pop::{Piece, PopTicket};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::query::reads::waiting::Waiting;
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::staging::span::Span;
use crate::broker::state::State;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::attribute::Owner;
use crate::format::attribute::partitions::FirstOffset;
use crate::index::Lookup;
use crate::types::{LogTime, Offset, PartitionId, QueueId};

/// Entries and runs that are looked at in one step: 100 ns each, or less.
const UNITS_PER_STEP: usize = 4096;

/// Entries whose rows are looked up together.
const AHEAD: usize = 256;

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
    pub(in crate::broker) fetch: Fetch,
    /// The caller keeps no offsets, so the queue need not keep its idle partitions for it.
    pub(in crate::broker) is_inspection: bool,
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
    pub(super) fn read_to(&self) -> impl Iterator<Item = Offset> {
        self.found.iter().map(|found| found.bounds.next)
    }

    /// The same from the beginning, with the same end. What was found is let go of: whoever waits keeps no bytes in
    /// memory.
    pub(super) fn anew(&self) -> FetchWork {
        FetchWork { ends: self.ends, is_inspection: self.is_inspection, ..FetchWork::new(self.fetch.clone()) }
    }
}

impl Waiting {
    /// Runs a fetch, which parks to wait for messages. `parked_pops` count towards the limit on long polls.
    pub(in crate::broker) fn fetch_messages(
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
}

/// Records that a queue has a reader by offset. A read must not wait for disk space, so a later fetch may have to store it.
fn mark_fetched(cx: &mut Staging<'_>, id: QueueId) {
    if let Some(queue) = cx.state.queues.get_mut(&id) {
        queue.is_read_by_offset = true;
    }
    if cx.state.attributes.get::<FirstOffset>(Owner::Queue(id)).is_none()
        && cx.allows_format(FirstOffset::SINCE_FORMAT)
        && cx.room(DELTA_BYTES).is_ok()
    {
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
            state.index.missing(partition.id, &partition.spans, entry.offset, 1, asked);
        }
    }
}
