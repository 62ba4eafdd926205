//! Finds stored messages without consuming them.

use std::sync::Arc;
use std::time::Duration;

use comb_broker::delivery::ReadRecipients;
pub(crate) use comb_broker::delivery::Recipients;
pub(crate) use comb_broker::protocol::PopTicket;
pub(crate) use comb_broker::query::{
    Bounds, BrowseQuery, ChangedEntry, ChangedPartition, ChangedQuery, Fetch, FetchEntry, Fetched, Message,
    Mode, Position, ReadFault, Reader, SearchStage, Slice, Standing, Status, TimeQuery, end_of_minute,
};
use comb_broker::query::{BrowseWork, Changed, ChangedWork, MessageWork, Stage, TimeFound, TimesWork};
use comb_broker::timers::{FindTimers, Pending};
use comb_storage::types::{IdHash, Offset, PartitionId};

use super::fate::Fate;
use super::replay_trail::Tracker;
use super::{Error, ErrorKind, Service};

/// A filtered page gives up after this many candidates that had another status.
const MISMATCHES_MAX: usize = 10_000;

/// The candidates of each round after the first.
const ROUND_MESSAGES: u32 = 1000;

/// A page of messages with their fates.
#[derive(Default)]
pub(crate) struct Listing {
    /// Newest first, each with the fates of those of its messages that belong to the page, oldest first.
    pub(crate) slices: Vec<(Arc<Slice>, Vec<Fate>)>,
    pub(crate) mode: Mode,
    /// It ended early for its size.
    pub(crate) is_truncated: bool,
    /// The status filter reached its limit, so older matches may be missing.
    pub(crate) is_incomplete: bool,
    bytes: u64,
}

impl Listing {
    /// Adds a message that is older than all others. Returns false if it would make the page too large.
    fn add(&mut self, fate: Fate, bytes_max: u64) -> bool {
        let slice = Arc::clone(&fate.message().slice);
        match self.slices.last_mut() {
            Some((last, fates)) if Arc::ptr_eq(last, &slice) => fates.push(fate),
            last => {
                self.bytes += slice.piece.run.read_bytes();
                if last.is_some() && self.bytes > bytes_max {
                    return false;
                }
                self.slices.push((slice, vec![fate]));
            }
        }
        true
    }
}

impl Service {
    /// Lists messages, newest first. The broker selects the candidates for a status, and their fates decide.
    ///
    /// If too many have another status, a filter for work that is still open continues with the messages whose own
    /// cursors or dead letters match. It then omits only originals whose replays match, and those are listed themselves.
    pub(crate) async fn browse(&self, mut query: BrowseQuery) -> Result<Listing, Error> {
        let (mut listing, mut tracker) = (Listing::default(), Tracker::for_page(self));
        let (mut left, mut mismatches) = (query.limit, 0);
        loop {
            let can_narrow = query.status >= Some(Status::Pending) && !query.ignores_replays;
            let is_exhausted = match self.run(BrowseWork::new(query.clone())).await {
                // Candidates need lookups that the query itself does not ask for.
                Err(error)
                    if error.kind() == ErrorKind::InvalidInput && (can_narrow || query.below.is_some()) =>
                {
                    true
                }
                page => {
                    let page = page?;
                    if query.below.is_none() {
                        listing.mode = page.mode;
                    }
                    query.offset = page.unskipped;
                    query.below = page.slices.last().map(|it| (it.created, it.partition_id, it.first));
                    let slices: Vec<_> = page.slices.into_iter().rev().map(Arc::new).collect();
                    let fates = tracker.fates(&slices).await?;
                    let (count, wanted) = (fates.len(), left);
                    for fate in fates.into_iter().rev() {
                        if left == 0 || listing.is_truncated {
                            break;
                        } else if query.status.is_some_and(|status| status != fate.status()) {
                            mismatches += 1;
                        } else if query.offset > 0 {
                            query.offset -= 1;
                        } else {
                            listing.is_truncated = !listing.add(fate, self.config.limits.page_bytes.into());
                            left -= 1;
                        }
                    }
                    listing.is_truncated |= page.truncated && left > 0 && (wanted - left) as usize == count;
                    if left == 0 || listing.is_truncated || (count < query.limit as usize && !page.truncated)
                    {
                        break;
                    }
                    query.limit = ROUND_MESSAGES;
                    mismatches >= MISMATCHES_MAX || tracker.is_late()
                }
            };
            if is_exhausted {
                listing.is_incomplete = true;
                if !can_narrow {
                    break;
                }
                (query.ignores_replays, mismatches) = (true, 0);
            }
        }
        listing.slices.iter_mut().for_each(|(_, fates)| fates.reverse());
        Ok(listing)
    }

    /// The pending timers and delayed pushes with a transaction id.
    pub(crate) async fn timers_with_id(
        &self,
        query: BrowseQuery,
        hash: IdHash,
    ) -> Result<Vec<Pending>, Error> {
        self.run(FindTimers::new(query, hash)).await
    }

    pub(crate) async fn message(
        &self,
        partition: PartitionId,
        transaction_id: &str,
    ) -> Result<Option<Message>, Error> {
        let hash = self.id_hash(transaction_id)?;
        self.run(MessageWork::new(partition, hash)).await
    }

    pub(crate) async fn message_at(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<Message>, Error> {
        self.run(MessageWork::at(partition, offset)).await
    }

    pub(crate) async fn search(&self, stage: SearchStage) -> Result<Stage, Error> {
        self.run(stage).await
    }

    /// Identifies a fetch while it waits.
    pub(crate) fn fetch_ticket(&self) -> Result<PopTicket, Error> {
        Ok(self.handle()?.next_ticket())
    }

    /// Locates messages by offset, and waits for them if the fetch asks for that.
    pub(crate) async fn fetch(&self, fetch: Fetch, is_inspection: bool) -> Result<Vec<Fetched>, Error> {
        self.within(Duration::from_micros(fetch.wait_us), self.handle()?.read_by_offset(fetch, is_inspection))
            .await
    }

    /// For each entry of a fetch, its messages that were replayed to one group.
    pub(crate) async fn recipients(&self, found: &[Fetched]) -> Result<Vec<Recipients>, Error> {
        let range = |entry: &Fetched| {
            let ends = entry.pieces.first().zip(entry.pieces.last());
            ends.map_or_else(Default::default, |(first, last)| {
                (first.run.partition, first.first..last.last.next())
            })
        };
        self.run(ReadRecipients(found.iter().map(range).collect())).await
    }

    pub(crate) async fn offsets_at(&self, queries: Vec<TimeQuery>) -> Result<Vec<TimeFound>, Error> {
        self.run(TimesWork::new(queries)).await
    }

    pub(crate) async fn changed_partitions(&self, query: ChangedQuery) -> Result<Changed, Error> {
        self.run(ChangedWork::new(query)).await
    }
}
